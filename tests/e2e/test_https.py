"""HTTPS on a real node: certificate rotation under load, and the CLI."""

import asyncio
import os
import ssl
import subprocess
import sys
import time

import aiohttp
import pytest

from tests.certificates import DAY_S
from tests.e2e.cluster import free_ports, wait_until
from tests.e2e.https_node import HttpsNode

CLIENTS = 8
PAUSE_S = 0.4


@pytest.fixture(scope="module")
def https(tmp_path_factory):
    """One node for all tests of this file."""
    with HttpsNode(tmp_path_factory.mktemp("https")) as node:
        yield node


def _raftreg(*words, **environ):
    done = subprocess.run(
        [sys.executable, "-m", "raftreg", *words],
        env={"PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(sys.path)} | environ,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return done.returncode, done.stdout, done.stderr


def test_no_request_is_lost_while_certificates_are_replaced(https):
    """Three times, by signal, by request and by changed files; half of the clients connect anew each time."""
    seen, errors, served = [], [], set()

    async def client(number, until):
        connector = aiohttp.TCPConnector(ssl=https.tls(), force_close=number % 2 == 0)
        async with aiohttp.ClientSession(f"https://localhost:{https.port}", connector=connector) as session:
            while time.monotonic() < until[0]:
                try:
                    async with session.put(f"/v1/kv/load/{number}", data=b"x") as answer:
                        seen.append((await answer.read()).strip())
                except (aiohttp.ClientError, OSError) as error:
                    errors.append(repr(error))

    def note_served():
        served.add(ssl.get_server_certificate(("localhost", https.port)))
        time.sleep(PAUSE_S)

    def replace(until):
        try:
            note_served()
            https.replace("second")
            https.reload()
            note_served()
            https.replace("third")
            assert 200 == https.node.put("/v1/agent/reload").status
            note_served()
            changed = https.node.said().count("certificate for HTTPS until")
            https.replace("fourth")
            wait_until("a look at the files", lambda: https.node.said().count("HTTPS until") > changed)
            note_served()
        finally:
            until[0] = 0.0

    async def scenario():
        until = [time.monotonic() + 60]
        load = [asyncio.create_task(client(number, until)) for number in range(CLIENTS)]
        await asyncio.to_thread(replace, until)
        await asyncio.gather(*load)

    asyncio.run(scenario())
    assert [] == errors
    assert {b"true"} == set(seen)
    assert len(seen) > 200
    assert 4 == len(served)


def test_mismatched_key_and_certificate_are_rejected_on_reload(https):
    good = https.files.key.read_text()
    https.files.key.write_text(https.authority.issue("other").key.read_text())
    answer = https.node.put("/v1/agent/reload")
    https.files.key.write_text(good)
    assert 500 == answer.status
    assert "the old certificate for HTTPS stays in use: the key " in answer.text
    assert (
        0
        == _raftreg("kv", "list", "--http-addr", f"https://localhost:{https.port}", CONSUL_CACERT=https.ca)[0]
    )


def test_commands_work_over_https(https):
    address = f"localhost:{https.port}"
    named = {"RAFTREG_HTTP_ADDR": f"https://{address}"}
    code, shown, _ = _raftreg("status", "--ca-file", https.ca, **named)
    assert (0, True) == (code, "Certificate until" in shown)
    switched = {"CONSUL_HTTP_SSL": "true", "CONSUL_HTTP_ADDR": address, "RAFTREG_CACERT": https.ca}
    assert 0 == _raftreg("kv", "put", "a", "b", **switched)[0]
    assert (0, "b\n") == _raftreg("kv", "get", "a", CONSUL_HTTP_SSL_VERIFY="false", **named)[:2]
    by_name = {"CONSUL_CACERT": https.ca, "CONSUL_TLS_SERVER_NAME": "elsewhere"}
    for environ, said in (
        (named, "Pass the CA certificate with `--ca-file`"),
        (named | by_name, "is for another name"),
        ({"RAFTREG_HTTP_ADDR": address}, "to an HTTPS server; write https:// before the address"),
        (
            {"RAFTREG_HTTP_ADDR": f"https://127.0.0.1:{https.node.http}"},
            "That port serves plain HTTP. Use `http://`",
        ),
    ):
        code, _, told = _raftreg("kv", "get", "a", **environ)
        assert (1, 1) == (code, len(told.splitlines()))
        assert said in told


def test_run_keeps_a_service_registered_over_https(https):
    options = ["--http-addr", f"https://localhost:{https.port}", "--ca-file", https.ca]
    (port,) = free_ports(1)
    program = (
        f"import socket; server = socket.create_server(('127.0.0.1', {port}))\nwhile True: server.accept()"
    )
    command = [sys.executable, "-m", "raftreg", "run", "--service", "web", "--port", str(port), *options]
    running = subprocess.Popen(
        [*command, "--drain", "0s", "--", sys.executable, "-c", program],
        env={"PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.DEVNULL,
    )
    try:
        assert 0 == _raftreg("services", "wait", "web", "--timeout", "30s", *options)[0]
    finally:
        running.terminate()
        running.wait(30)
    assert [] == https.node.get("/v1/health/service/web").json()


def test_certificate_expiry_appears_in_status_and_metrics(https):
    good = https.files.certificate.read_text(), https.files.key.read_text()
    soon = https.authority.issue("soon", days=9.5)
    https.files.certificate.write_text(soon.certificate.read_text())
    https.files.key.write_text(soon.key.read_text())
    https.reload()
    status = https.node.status()
    metrics = https.node.get("/metrics").text
    https.files.certificate.write_text(good[0])
    https.files.key.write_text(good[1])
    https.reload()
    assert any("expires on " in warning and ", in 9 days" in warning for warning in status["Warnings"])
    name = "raftreg_certificate_expiration_timestamp_seconds "
    (line,) = [line for line in metrics.splitlines() if line.startswith(name)]
    assert abs(float(line.removeprefix(name)) - time.time() - 9.5 * DAY_S) < 600
    assert not any("expires on" in warning for warning in https.node.status()["Warnings"])

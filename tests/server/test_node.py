"""Starting and stopping an in-memory node, and its startup errors."""

import base64
import errno
import gc
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.config import load
from raftreg.consensus.storage.disk import RealDisk
from raftreg.errors import StartRefused
from raftreg.formats.addresses import Address
from raftreg.runtime import logs, startup
from raftreg.runtime.startup import holder_of
from raftreg.server import node as server
from tests.certificates import Authority
from tests.dev_node import DevNode
from tests.e2e.cluster import finish_get, free_ports, request, start_get

pytestmark = pytest.mark.real_time


def test_a_node_in_memory_serves_and_stops() -> None:
    with DevNode() as node:
        assert 200 == request(node.port, "GET", "/readyz").status
        assert "true" == request(node.port, "PUT", "/v1/kv/key", b"value").text
        assert b"value" == request(node.port, "GET", "/v1/kv/key?raw").body
    with pytest.raises(ConnectionRefusedError):
        request(node.port, "GET", "/readyz")
    assert [] == node.fatal


def test_stop_completes_blocking_queries() -> None:
    with DevNode() as node:
        index = request(node.port, "PUT", "/v1/kv/key", b"value").headers["x-consul-index"]
        waiting = start_get(node.port, f"/v1/kv/key?index={index}&wait=60s")
        assert 200 == request(node.port, "GET", "/v1/kv/key").status
    assert finish_get(waiting).startswith("HTTP/1.1 200 ")


def test_status_reports_the_node_and_an_optional_digest() -> None:
    with DevNode(node="n7") as node:
        status = request(node.port, "GET", "/v1/raftreg/status?digest").json()
    assert ("n7", "leader", "n7", True) == tuple(status[key] for key in ("Node", "Role", "Leader", "Ready"))
    assert status["StateDigest"]


def test_non_loopback_http_warning_appears_in_status_and_web_ui() -> None:
    for host, expected in (("127.0.0.1", False), ("0.0.0.0", True)):
        with DevNode(http=f"{host}:0") as node:
            shown = CliRunner().invoke(raftreg, ["status", "--http-addr", node.address])
            page = request(node.port, "GET", "/v1/raftreg/status").text
        for text in (shown.stdout, page):
            assert expected == ("HTTP on 0.0.0.0:0 can be reached from other machines" in text)


def test_one_port_cannot_serve_http_and_https(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    files = Authority(tmp_path).issue("web")
    address = f"127.0.0.1:{port}"
    flags = {"http": address, "https": address, "tls-cert-file": str(files[0]), "tls-key-file": str(files[1])}
    with (
        pytest.raises(StartRefused, match="is the address of --http too: choose another port"),
        DevNode(**flags),
    ):
        pass


def test_port_in_use_names_the_process_that_holds_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        with pytest.raises(StartRefused) as caught, DevNode(http=f"127.0.0.1:{port}"):
            pass
        named = holder_of(port)
    assert f"HTTP (--http): 127.0.0.1:{port} is taken" in str(caught.value)
    assert not sys.platform.startswith("linux") or str(named).startswith(f"process {os.getpid()} ")


def _missing_address(monkeypatch: pytest.MonkeyPatch, failures: int) -> None:
    """Make the name late.test fail to resolve this many times, and then resolve to loopback."""
    resolve, attempts = socket.getaddrinfo, iter(range(failures))

    def late(host: str, *more: Any, **named: Any) -> Any:
        if host == "late.test" and next(attempts, None) is not None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return resolve("127.0.0.1" if host == "late.test" else host, *more, **named)

    monkeypatch.setattr(socket, "getaddrinfo", late)
    monkeypatch.setattr(startup, "ADDRESS_WAIT_S", 0.01)
    monkeypatch.setattr(startup, "_ADDRESS_RETRY_S", 0.002)


def test_a_node_waits_for_a_name_that_resolves_late(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    _missing_address(monkeypatch, 3)
    startup.wait_for_addresses({"HTTP": Address("late.test", port)})
    (warning,) = caplog.messages
    assert "late.test" in warning


@pytest.mark.parametrize("host", ["192.0.2.1", "late.test"])
@pytest.mark.parametrize("listener", ["http", "https", "raft", "dns", "xds", "nacos"])
def test_a_missing_address_gives_an_exit_code_that_is_restarted(
    listener: str,
    host: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    flags = {"node": "n1", "data-dir": str(tmp_path), "http": "127.0.0.1:0", "dns": "off", "acl": "deny"}
    with socket.create_server(("127.0.0.1", 0)) as free:
        flags |= {"raft": f"127.0.0.1:{free.getsockname()[1]}", listener: f"{host}:9848"}
    config = load(flags, {"RAFTREG_CLUSTER_KEY": base64.b64encode(b"k" * 32).decode()})
    _missing_address(monkeypatch, 1000)
    assert 75 == _exit_code(config, monkeypatch)
    assert (True, []) == (f"(--{listener})" in caplog.messages[-1], list(tmp_path.iterdir()))


def _exit_code(config, monkeypatch):
    """Run a node that fails to start in this process."""
    # These would change the test process.
    for owner, name in (
        (logs, "configure"),
        (sys, "setswitchinterval"),
        (gc, "freeze"),
        (gc, "set_threshold"),
        (server, "tune_malloc"),
    ):
        monkeypatch.setattr(owner, name, lambda *_, **__: None)
    monkeypatch.setattr(server, "RETRY_PAUSE_S", 0.0)
    return server.run(config)


def _single_node(data_dir, **flags):
    raft = f"127.0.0.1:{free_ports(1)[0]}"
    common = {"node": "n1", "data-dir": str(data_dir), "http": "127.0.0.1:0", "dns": "off", "raft": raft}
    return load(common | {"peers": f"n1={raft}"} | flags, {})


@pytest.mark.parametrize(("number", "code"), [(errno.ENOSPC, 75), (errno.EDQUOT, 75), (errno.EACCES, 1)])
def test_a_start_on_a_full_disk_is_retried(number, code, tmp_path, monkeypatch, caplog):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(RealDisk, "write", fail)
    assert code == _exit_code(_single_node(tmp_path), monkeypatch)
    assert os.strerror(number) in caplog.messages[-1]


@pytest.mark.parametrize(("has_run", "code"), [(True, 75), (False, 1)])
def test_a_missing_certificate_is_retried_unless_the_node_is_new(
    has_run, code, tmp_path, monkeypatch, caplog
):
    if has_run:
        (tmp_path / "log").mkdir()
        (tmp_path / "log" / "segment").touch()
    late = str(tmp_path / "late.pem")
    files = {"https": "127.0.0.1:0", "tls-cert-file": late, "tls-key-file": late}
    assert code == _exit_code(_single_node(tmp_path, **files), monkeypatch)
    assert "late.pem cannot be read" in caplog.messages[-1]


def test_non_local_address_is_rejected() -> None:
    with pytest.raises(StartRefused, match="is not an address of this machine"), DevNode(http="192.0.2.1:1"):
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code", "said"),
    [("Fatal('the disk lied')", 70, "the disk lied"), ("StartRefused('not wanted')", 1, "not wanted")],
)
def test_a_fatal_error_ends_the_process_with_one_line(error: str, code: int, said: str) -> None:
    """The exit code is 70 for a violated invariant, and 1 for an operator's mistake."""
    program = (
        "from raftreg import logs, server; from raftreg.errors import Fatal, StartRefused;"
        f"logs.configure('info', as_json=False, in_background=True); server.end_process({error})"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=False
    )
    assert code == ended.returncode
    assert 1 == len(ended.stderr.splitlines())
    assert said in ended.stderr


def test_logs_are_json_lines_on_request() -> None:
    program = (
        "import logging; from raftreg import logs; logs.configure('info', as_json=True);"
        "log = logging.getLogger('raftreg.x')\n"
        "try: 1 / 0\n"
        "except ZeroDivisionError: log.exception('two\\nlines', extra={'term': 3})"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=30
    )
    (line,) = ended.stderr.splitlines()
    event = json.loads(line)
    assert ("error", "x", "two\nlines", 3) == tuple(
        event[key] for key in ("level", "source", "message", "term")
    )
    assert "ZeroDivisionError" in event["exception"]


def test_text_logs_are_one_line_per_event() -> None:
    program = (
        "import logging; from raftreg import logs; logs.configure('info', as_json=False);"
        "log = logging.getLogger('raftreg.x')\n"
        "try: 1 / 0\n"
        "except ZeroDivisionError: log.exception('two\\nlines', extra={'term': 3})"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=30
    )
    (line,) = ended.stderr.splitlines()
    assert "ERROR   x: two\\nlines term=3 | Traceback" in line
    assert line.endswith("ZeroDivisionError: division by zero")

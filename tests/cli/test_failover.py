"""How commands choose a node and fail over to the next."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftreg.cli.common.environment import client_for
from raftreg.cli.common.transport import Client, Timeouts, Unreachable
from raftreg.client.environment import parse_node
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address
from tests.cli.test_cli import Runner, Stranger
from tests.dev_node import DevNode
from tests.web_server import WebServer

NOBODY = "127.0.0.1:1"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10.0.0.1:80", Address("10.0.0.1", 80)),
        ("10.0.0.1", Address("10.0.0.1", 8500)),
        ("localhost", Address("localhost", 8500)),
        ("http://localhost", Address("localhost", 80)),
        ("http://n1:8500/", Address("n1", 8500)),
        ("[::1]", Address("::1", 8500)),
        ("[::1]:81", Address("::1", 81)),
        ("18001", Address("127.0.0.1", 18001)),
    ],
)
def test_address_defaults_to_port_8500_and_localhost(text: str, expected: Address) -> None:
    assert expected == parse_node(text)


@pytest.mark.parametrize("text", ["18001:80", "70000", "ftp://h", "unix:///run/consul.sock", "a b", ""])
def test_invalid_address_is_rejected(text: str) -> None:
    """A resolver would read a bare number as 0.0.70.81."""
    with pytest.raises(ConfigError):
        parse_node(text)


def test_command_fails_over_to_the_next_node() -> None:
    with DevNode(node="n1") as node:
        both = f"{NOBODY}, {node.address}"
        assert "stored a\n" == Runner(both).output("kv", "put", "a", "1")
        alone = Runner(NOBODY)
        assert "1\n" == alone.output("kv", "get", "a", "--http-addr", both)
        assert "1\n" == alone.output("--http-addr", both, "kv", "get", "a")
        assert "n1" in alone.output("--http-addr", both, "status")
        assert "consul" in alone.output("services", "--http-addr", both, "list")
    assert f"none of {NOBODY}, {node.address} responds" in Runner(both).failure("kv", "get", "a")


def test_slow_name_server_does_not_hold_up_the_next_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resolving a stopped container's name can take 10 s, and `raftreg run` must not wait for that."""
    resolve, asked = socket.getaddrinfo, threading.Event()
    may_fail = threading.Event()
    has_failed = threading.Event()

    def slowly(host: str, *rest: Any, **named: Any) -> Any:
        if host == "stopped":
            asked.set()
            may_fail.wait(60)
            has_failed.set()
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return resolve(host, *rest, **named)

    monkeypatch.setattr(socket, "getaddrinfo", slowly)
    with Stranger(b"true") as well:
        client = Client(Address("stopped", 8500), parse_node(well.address))
        assert client.call("PUT", "/v1/kv/a", body=b"1").json() is True
        assert asked.is_set()
        assert not has_failed.is_set()
        may_fail.set()


def test_node_without_a_leader_is_tried_last() -> None:
    with Stranger(b"No cluster leader", status=500) as lost, Stranger(b"true") as well:
        client = Client(parse_node(lost.address), parse_node(well.address))
        assert client.call("PUT", "/v1/kv/a", body=b"1").json() is True
        assert client.call("PUT", "/v1/kv/b", body=b"1").json() is True
        keys = [headers["Idempotency-Key"] for headers in lost.seen + well.seen]
        assert (1, 2, 2) == (len(lost.seen), len(well.seen), len(set(keys)))
        with pytest.raises(Unreachable):
            Client(parse_node(NOBODY)).call("PUT", "/v1/kv/a")


def test_unresponsive_node_is_hedged_without_a_timeout() -> None:
    with Stranger(b"false", delay_s=3.0) as silent, Stranger(b"true") as well:
        client = Client(parse_node(silent.address), parse_node(well.address))
        assert client.call("PUT", "/v1/kv/a", body=b"1").json() is True
        assert client.get("/v1/kv/a").json() is True
        (first,), (second, _) = silent.seen, well.seen
        assert first["Idempotency-Key"] == second["Idempotency-Key"]
        assert well.address == str(client.address)


def test_blocking_and_node_local_requests_are_not_hedged() -> None:
    with Stranger(b"true", delay_s=0.6) as slow, Stranger(b"true") as well:
        client = Client(parse_node(slow.address), parse_node(well.address))
        client.put("/v1/agent/service/register", {"Name": "web"})
        client.get("/v1/kv/a", {"index": 7})
        assert (2, 0) == (len(slow.seen), len(well.seen))


@pytest.mark.parametrize("status", [429, 502, 503])
def test_server_error_is_retried_at_the_next_node(status: int) -> None:
    with Stranger(b"busy", status=status) as busy, Stranger(b"true") as well:
        assert Client(parse_node(busy.address), parse_node(well.address)).get("/v1/kv/a").json() is True
        said = f"{busy.address} returned {status}: busy"
        assert said == Runner(busy.address).failure("kv", "get", "a")
        assert said == Runner(f"{NOBODY},{busy.address}").failure("kv", "get", "a")


def test_waiting_for_a_leader_is_reported() -> None:
    with Stranger(b'""', delay_s=2.0) as silent:
        runner = Runner(silent.address)
        told = "has no leader: waiting for an election"
        assert (
            f"{told}; --stale reads this node's local state without waiting"
            in runner.run("kv", "list").stderr
        )
        assert f"{told}\n" in runner.run("kv", "list", "--stale").stderr


def test_the_wait_for_a_leader_is_reported_once(capsys, monkeypatch) -> None:
    """`raftreg lock` sends many requests at a time during one outage."""
    monkeypatch.setattr("raftreg.cli.common.transport.WAITING_S", 0.05)
    with Stranger(b'""', delay_s=0.3) as silent, ThreadPoolExecutor() as pool:
        client = Client(parse_node(silent.address))
        list(pool.map(client.get, ["/v1/kv/a"] * 3))
        time.sleep(1.0)
    assert 1 == capsys.readouterr().err.count("has no leader")


def test_a_node_that_lacks_a_route_is_skipped() -> None:
    with Stranger(b"", status=404) as old, Stranger(b"true") as new:
        client = Client(parse_node(old.address), parse_node(new.address))
        assert 200 == client.call("GET", "/v1/raftreg/kv/diff/a", accept=(200, 404)).status


def test_a_missing_object_is_not_sought_at_other_nodes() -> None:
    with Stranger(b"", status=404, headers={"X-Consul-Index": "3"}) as first, Stranger(b"true") as second:
        client = Client(parse_node(first.address), parse_node(second.address))
        assert 404 == client.call("GET", "/v1/raftreg/kv/value/a", accept=(200, 404)).status


def test_a_foreign_server_is_skipped_or_named(node: DevNode) -> None:
    with WebServer() as foreign:
        assert "stored b\n" == Runner(f"{foreign.address},{node.address}").output("kv", "put", "b", "1")
        assert "1\n" == Runner(node.address).output("kv", "get", "b")
        assert f"{foreign.address} is not a registry node" in Runner(foreign.address).failure(
            "kv", "get", "b"
        )


def test_each_address_of_a_name_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo
    with Stranger(b"No cluster leader", status=503) as lost, Stranger(b"true") as well:
        # Both servers listen on 127.0.0.1, so connections to the name's two addresses are redirected.
        ports = {"127.0.0.2": lost.port, "127.0.0.3": well.port, "registry.test": lost.port}
        monkeypatch.setattr(
            socket, "getaddrinfo", lambda host, _, *rest: resolve("127.0.0.1", ports[host], *rest)
        )
        monkeypatch.setattr("raftreg.cli.common.transport.resolve_all", lambda _: ["127.0.0.2", "127.0.0.3"])
        client = Client(Address("registry.test", 8500))
        assert client.get("/v1/kv/a").json() is True
    assert "registry.test:8500" == well.seen[0]["Host"]
    assert (Address("registry.test", 8500),) == client.addresses


def test_abandoned_write_resets_its_connection():
    """After an ordinary close, the kernel would resend a lost request, which could undo a later write."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = Client(Address(*server.getsockname()), patience=Timeouts(answer_s=0.2, tells=False))
        with pytest.raises(Unreachable):
            client.call("PUT", "/v1/kv/mode", body=b"old")
        connection, _ = server.accept()
        with connection, connection.makefile("rb") as stream, pytest.raises(ConnectionResetError):
            stream.read()


def test_address_without_a_scheme_beside_an_https_one_causes_a_warning(capsys):
    client_for("https://a:8501,https://b:8501")
    assert "" == capsys.readouterr().err
    client_for("https://a:8501,b:8501")
    assert "unencrypted" in capsys.readouterr().err

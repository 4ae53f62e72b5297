"""Which requests the audit log records, and with which fields."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftreg.model.acl import ANONYMOUS
from raftreg.runtime.logs import Tap
from tests.dev_node import DevNode
from tests.dns.messages import make_query
from tests.e2e.cluster import Reply, request, wait_until

pytestmark = pytest.mark.real_time

SECRET = "5e5e5e5e-1111-4222-8333-444444444444"
FIELDS = ["time", "id", "node", "accessor", "remote", "method", "path", "needs", "decision", "status"]


class Audited:
    """A node with ACLs and an audit log."""

    def __init__(self, node: DevNode, file: Path) -> None:
        self.node, self.file = node, file

    def ask(self, method: str, path: str, body: bytes | None = None, **headers: str) -> Reply:
        """One request, without a token unless it is given."""
        return request(self.node.port, method, path, body, **headers)

    def events(self) -> list[dict[str, Any]]:
        """All events so far."""
        return [json.loads(line) for line in self.file.read_text().splitlines()]

    def event(self, reply: Reply) -> dict[str, Any]:
        """Return the event that has the response's request ID."""
        found = wait_until(
            "the event is written",
            lambda: [one for one in self.events() if one["id"] == reply.headers["x-request-id"]] or None,
        )
        assert 1 == len(found)
        assert FIELDS == list(found[0])
        return found[0]


@pytest.fixture(scope="module")
def audited(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Audited]:
    folder = tmp_path_factory.mktemp("audit")
    token, file = folder / "token", folder / "audit.log"
    token.write_text(SECRET)
    token.chmod(0o600)
    flags = {"acl": "deny", "acl-management-token-file": str(token), "audit-file": str(file), "node": "n1"}
    with DevNode(**flags) as node:
        ready = Audited(node, file)
        wait_until(
            "the first token exists",
            lambda: ready.ask("PUT", "/v1/kv/first", b"x", X_Consul_Token=SECRET).status == 200,
        )
        yield ready


CASES = {
    "a write": ("PUT", "/v1/kv/app/x?cas=0", SECRET, 'key:write "app/x"', "allow", 200),
    "a write without the right": ("PUT", "/v1/kv/app/x", "", 'key:write "app/x"', "deny", 403),
    "a read without the right": ("GET", "/v1/kv/app/x", "", 'key:read "app/x"', "deny", 403),
    "a list of which nothing is shown": ("GET", "/v1/kv/fir?recurse", "", 'key:read "first"', "deny", 404),
    "a request about access control": ("GET", "/v1/acl/policies", SECRET, "acl:read", "allow", 200),
    "a malformed read": ("GET", "/v1/kv/first?index=x", SECRET, "", "allow", 400),
    "a method that is not there": ("PUT", "/v1/status/leader", SECRET, "", "allow", 405),
}


@pytest.mark.parametrize(
    ("method", "path", "secret", "needs", "decision", "status"), CASES.values(), ids=CASES
)
def test_writes_denials_and_acl_requests_are_logged(
    audited: Audited, method: str, path: str, secret: str, needs: str, decision: str, status: int
) -> None:
    event = audited.event(audited.ask(method, path, b"{}", X_Consul_Token=secret))
    known = audited.ask("GET", "/v1/acl/token/self", X_Consul_Token=SECRET).json()["AccessorID"]
    expected = {
        "node": "n1",
        "accessor": known if secret else ANONYMOUS,
        "remote": "127.0.0.1",
        "method": method,
        "path": path.partition("?")[0],
        "needs": needs,
        "decision": decision,
        "status": status,
    }
    assert expected == {name: event[name] for name in expected}


def test_every_key_of_a_transaction_is_named_or_counted(audited: Audited) -> None:
    def needs(keys: list[str]) -> list[str]:
        body = json.dumps([{"KV": {"Verb": "set", "Key": key}} for key in keys]).encode()
        return audited.event(audited.ask("PUT", "/v1/txn", body, X_Consul_Token=SECRET))["needs"].split(", ")

    keys = [f"many/{number}" for number in range(128)]
    assert [f'key:write "{key}"' for key in keys] == needs(keys)
    *named, rest = needs([key + "x" * 150 for key in keys])
    assert f"and {len(keys) - len(named)} more" == rest


def test_oversized_body_is_logged_as_rejected(audited: Audited) -> None:
    reply = audited.ask("PUT", "/v1/kv/large", bytes(600_000), X_Consul_Token=SECRET)
    assert 413 == audited.event(reply)["status"]


def test_reads_are_not_logged_by_default(audited: Audited) -> None:
    assert "x-request-id" not in audited.ask("GET", "/v1/kv/first", X_Consul_Token=SECRET).headers
    assert 404 == audited.ask("GET", "/v1/kv/none", X_Consul_Token=SECRET).status
    audited.event(audited.ask("PUT", "/v1/kv/last", b"x", X_Consul_Token=SECRET))
    assert not [one for one in audited.events() if one["path"] in ("/v1/kv/none", "/v1/catalog/nodes")]


def test_reads_are_logged_when_enabled(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    with DevNode(**{"audit-file": str(file), "audit": "all"}) as node:
        event = Audited(node, file).event(request(node.port, "GET", "/v1/catalog/nodes?pretty"))
    assert ("/v1/catalog/nodes", "", "", "allow") == tuple(
        event[name] for name in ("path", "accessor", "needs", "decision")
    )


@pytest.mark.parametrize(
    ("given", "is_taken"),
    [
        ("order-77/a.b:c=", True),
        ("a" * 128, True),
        ("a" * 129, False),
        ('a"b', False),
        ("a b", False),
        (SECRET, False),
    ],
)
def test_safe_request_id_is_accepted_and_echoed(audited: Audited, given: str, is_taken: bool) -> None:
    reply = audited.ask("PUT", "/v1/kv/id", b"x", X_Consul_Token=SECRET, X_Request_Id=given)
    assert is_taken == (reply.headers["x-request-id"] == given)
    assert 200 == audited.event(reply)["status"]


def test_the_id_is_returned_without_an_audit_log_too() -> None:
    """On the first request and on later ones of the same form."""
    with DevNode() as node:
        for number in ("1", "2", "2"):
            reply = request(node.port, "GET", "/v1/kv/a", X_Request_Id=number)
            assert number == reply.headers["x-request-id"]


def test_dns_queries_denied_by_acls_are_logged(audited: Audited) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(10)
        client.sendto(make_query("n1.node.consul"), ("127.0.0.1", audited.node.dns_port))
        client.sendto(make_query("nothing.service.consul"), ("127.0.0.1", audited.node.dns_port))
        client.recv(2000)
        client.recv(2000)
    found = wait_until(
        "it is written", lambda: [one for one in audited.events() if one["method"] == "DNS"] or None
    )
    expected = {
        "accessor": ANONYMOUS,
        "remote": "127.0.0.1",
        "path": "n1.node.consul",
        "needs": 'node:read "n1"',
        "decision": "deny",
        "status": 3,
    }
    assert [expected] == [{name: one[name] for name in expected} for one in found]


def test_reload_reopens_the_audit_log(audited: Audited) -> None:
    moved = audited.file.with_name("moved")
    audited.file.rename(moved)
    audited.file.mkdir()
    refused = audited.ask("PUT", "/v1/agent/reload", X_Consul_Token=SECRET)
    assert (500, True) == (refused.status, "the old audit file stays in use" in refused.text)
    audited.file.rmdir()
    assert 200 == audited.ask("PUT", "/v1/agent/reload", X_Consul_Token=SECRET).status
    assert 0o600 == audited.file.stat().st_mode & 0o777
    moved.replace(audited.file)


def test_secrets_and_values_are_never_logged(audited: Audited) -> None:
    value = b"what-nobody-may-know"
    session = audited.ask("PUT", "/v1/session/create", b"{}", X_Consul_Token=SECRET).json()["ID"]
    secrets = [SECRET, session, value.decode()]
    asked = [
        audited.ask("PUT", f"/v1/kv/v?acquire={session}&token={SECRET}", value),
        audited.ask("PUT", f"/v1/kv/v%3Ftoken={SECRET}", value, X_Consul_Token=SECRET),
        audited.ask("GET", f"/v1/acl/info/{SECRET}"),
        audited.ask("PUT", f"/v1/acl/clone/{SECRET}", Authorization=f"Bearer {SECRET}"),
        audited.ask("GET", f"/v1/acl/token/{SECRET}", X_Consul_Token=SECRET),
        audited.ask("PUT", f"/v1/session/destroy/{session}", X_Consul_Token=SECRET),
        audited.ask("PUT", f"/v1/session/renew/{session}", X_Consul_Token=SECRET, X_Request_Id=SECRET),
        audited.ask("PUT", f"/v1/agent/token/{SECRET}", b"{}", X_Consul_Token=SECRET),
    ]
    for reply in asked:
        audited.event(reply)
    text = audited.file.read_text()
    assert [] == [secret for secret in secrets if secret in text]


@pytest.mark.parametrize(
    "path",
    [
        f"/v1/kv/a&token={SECRET}",
        f"/v1/kv/a%3FToken%3D{SECRET}",
        f"/v1/kv/{SECRET.upper()}",
        f"/v1/kv/{SECRET.replace('-', '%2D')}",
        f"/v1/kv/{'x' * 30}{SECRET}",
        f"/v1/kv/{'x' * 170}{SECRET}",
        f"/v1/acl/{SECRET}",
        f"/{SECRET}",
        f"/v1/catalog/nodes?dc={SECRET}",
        f"/v1/catalog/nodes?filter={SECRET}",
    ],
)
def test_a_misplaced_secret_is_reported_nowhere(audited: Audited, path: str) -> None:
    """Not in the log, the missing permissions, the audit log or the error response."""
    lines: list[str] = []
    with Tap("debug", lines.append):
        reply = audited.ask("GET", path)
    audited.event(audited.ask("PUT", "/v1/kv/last", b"x", X_Consul_Token=SECRET))
    missing = audited.ask("GET", "/v1/raftreg/acl/missing", X_Consul_Token=SECRET)
    assert reply.status >= 400
    assert 200 == missing.status
    for text in (*lines, repr(reply), repr(missing), audited.file.read_text()):
        assert SECRET[:8] not in text.lower()


@pytest.mark.parametrize(
    "head", [f"GET /?token={SECRET} x HTTP/1.1", f"GET / HTTP/1.1\r\nX-Consul-Token: {SECRET}\x01"]
)
def test_the_response_to_malformed_http_quotes_no_secret(audited: Audited, head: str) -> None:
    """aiohttp writes that response itself."""
    with socket.create_connection(("127.0.0.1", audited.node.port), timeout=20) as connection:
        connection.sendall(f"{head}\r\n\r\n".encode())
        with connection.makefile("rb") as stream:
            response = stream.read().decode()
    assert (True, False) == (" 400 " in response, SECRET in response)

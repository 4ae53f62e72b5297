"""`raftreg intention`, and what its changes leave in the audit log and the event stream."""

import json

import pytest

from raftreg.cli.common.transport import Client
from raftreg.cli.watches.events import _line
from raftreg.formats.addresses import Address
from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import request, wait_until

pytestmark = pytest.mark.slow


def test_commands_change_and_explain_intentions(tmp_path):
    audit = tmp_path / "audit.log"
    with DevNode(**{"audit-file": str(audit)}) as node:
        cli = Runner(node.address)
        assert "raftreg mesh enable" in cli.failure("intention", "list")
        client = Client(Address("127.0.0.1", node.port))
        client.put("/v1/connect/ca/configuration", {"Provider": "consul"})
        denied = cli.run("intention", "check", "web", "db")
        assert (1, "Denied. No intention matches, so the call is denied.\n") == (
            denied.exit_code,
            denied.stdout,
        )
        cli.output("intention", "deny", "web", "db", "--description", "orders")
        cli.output("intention", "deny", "*", "db")
        assert "allow web => db\n" == cli.output("intention", "allow", "web", "db")
        rows = [line.split() for line in cli.output("intention", "list").splitlines()[1:]]
        assert [["web", "db", "allow", "9", "orders"], ["*", "db", "deny", "8", "-"]] == rows
        assert "ALLOW default/web => default/db" in cli.output("intention", "check", "web", "db")
        cli.output("intention", "delete", "web", "db")
        assert "no such intention" in cli.failure("intention", "delete", "web", "db")
        checked = json.loads(cli.run("intention", "check", "web", "db", "--json").stdout)
        assert (False, True) == (checked["Allowed"], "DENY default/* =>" in checked["Reason"])
        assert 2 == cli.run("intention", "allow", "we b", "db").exit_code
        wait_until("the change is audited", lambda: "/intentions/exact/web/db/allow" in audit.read_text())
        events = client.get("/v1/raftreg/activity", {"kind": "intention"}).rows()
        lines = [" ".join(_line(event, event).split()[2:]) for event in events[:2]]
        assert lines[0].startswith("intention delete web => db")
        assert lines[1].startswith("intention set web => db allow")


def test_the_audit_log_records_denied_calls_as_denied_and_allowed_ones_as_reads(tmp_path):
    audit = tmp_path / "audit.log"
    with DevNode(**{"audit-file": str(audit)}) as node:
        client = Client(Address("127.0.0.1", node.port))
        client.put("/v1/connect/ca/configuration", {"Provider": "consul"})
        Runner(node.address).output("intention", "allow", "web", "db")
        uri = client.get("/v1/agent/connect/ca/leaf/web").table("ServiceURI")["ServiceURI"]
        for caller in (uri, uri.replace(".consul", ".other"), uri.replace("/web", "/api")):
            body = json.dumps({"Target": "db", "ClientCertURI": caller}).encode()
            assert request(node.port, "POST", "/v1/agent/connect/authorize", body).status == 200
        wait_until("the last call is audited", lambda: "/authorize/api/db" in audit.read_text())
    events = [json.loads(line) for line in audit.read_text().splitlines() if "/authorize" in line]
    calls = [(event["path"].partition("/authorize/")[2], event["decision"]) for event in events]
    assert calls == [("web/db", "deny"), ("api/db", "deny")]


def test_commands_show_that_a_service_is_not_enforcing(tmp_path):
    audit = tmp_path / "audit.log"
    commands = ("intention check web db", "intention deny web db", "intention list", "explain db", "doctor")
    with DevNode(**{"audit-file": str(audit)}) as node:
        cli = Runner(node.address)
        cli.run("mesh", "enable")
        cli.run("services", "register", "db", "--port", "80")
        for mode in ("audit", "enforce"):
            cli.output("intention", mode, "db")
            for command in commands:
                assert (mode == "audit") == ("not enforcing" in cli.run(*command.split()).output), command
            mistyped = cli.run("intention", "enforce", "dbb")
            assert (mode == "audit") == ("Still in audit mode: db." in mistyped.stderr)
        assert 2 == cli.run("intention", "audit", "*").exit_code
        wait_until("the change is audited", lambda: "/mesh/mode/db/audit" in audit.read_text())


def test_a_node_without_the_route_is_too_old_for_audit_mode(cli, monkeypatch):
    monkeypatch.setattr("raftreg.cli.mesh.intention._MODE_PATH", "/v1/raftreg/of-a-later-release")
    result = cli.run("intention", "audit", "db")
    assert 1 == result.exit_code
    assert "too old for audit mode" in result.stderr

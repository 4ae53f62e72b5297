"""Service definition files in Consul's formats."""

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from tests.cli.test_cli import Runner
from tests.e2e.cluster import request
from tests.interop.acl_cluster import closed

pytestmark = pytest.mark.quick

HCL = """
# Two instances of one service.
service {
  name = "shop"  /* each has
                    an id */
  id   = "shop-1"
  port = 8080
  address = "10.0.0.7"
  tags = ["blue", "v1",]
  meta { Version = "1.2" }
  enable_tag_override = true
  weights { passing = 3 warning = 1 }
  tagged_addresses { lan { address = "10.0.0.7" port = 8080 } }
  check {
    id = "shop-alive"
    ttl = "30s"
    status = "passing"
    deregister_critical_service_after = "90m"
  }
}
service { name = "shop" id = "shop-2" address = "10.0.0.8" }
"""
TOML = """
[[services]]
name = "shop"
id = "shop-1"
port = 8080
address = "10.0.0.7"
tags = ["blue", "v1"]
meta = { Version = "1.2" }
enable_tag_override = true
weights = { passing = 3, warning = 1 }
tagged_addresses = { lan = { address = "10.0.0.7", port = 8080 } }
checks = [{ id = "shop-alive", ttl = "30s", status = "passing", deregister_critical_service_after = "90m" }]

[[services]]
name = "shop"
id = "shop-2"
address = "10.0.0.8"
"""
JSON = json.dumps(
    {
        "services": [
            {
                "Name": "shop",
                "ID": "shop-1",
                "Port": 8080,
                "Address": "10.0.0.7",
                "Tags": ["blue", "v1"],
                "Meta": {"Version": "1.2"},
                "EnableTagOverride": True,
                "Weights": {"Passing": 3, "Warning": 1},
                "TaggedAddresses": {"lan": {"Address": "10.0.0.7", "Port": 8080}},
                "Check": {
                    "CheckID": "shop-alive",
                    "TTL": "30s",
                    "Status": "passing",
                    "DeregisterCriticalServiceAfter": "90m",
                },
            },
            {"name": "shop", "id": "shop-2", "address": "10.0.0.8"},
        ]
    },
    indent=2,
)


def registered(cli: Runner) -> list[dict[str, Any]]:
    """What is known of the service, without what every registration changes."""
    found = json.loads(cli.output("services", "find", "shop", "--json"))
    for instance in found:
        for record in (instance["Service"], *instance["Checks"]):
            del record["CreateIndex"], record["ModifyIndex"]
    return list(found)


@pytest.mark.parametrize("save", ["plain", "mark", "crlf"])
def test_all_three_file_formats_are_equivalent(cli: Runner, tmp_path: Path, save: str) -> None:
    results = []
    for suffix, text in ((".hcl", HCL), (".toml", TOML), (".json", JSON), ("", HCL)):
        content = text.replace("\n", "\r\n" if save == "crlf" else "\n").encode()
        file = tmp_path / f"shop{suffix}"
        file.write_bytes(b"\xef\xbb\xbf" + content if save == "mark" else content)
        assert "registered shop-1\nregistered shop-2\n" == cli.output("services", "register", str(file))
        results.append(registered(cli))
        assert "deregistered shop-1\nderegistered shop-2\n" == cli.output("services", "deregister", str(file))
        assert "registered shop-1\nregistered shop-2\n" == cli.output(
            "services", "register", "-", given=content
        )
        assert registered(cli) == results[-1]
        cli.output("services", "deregister", "-", given=content)
    first = results[0][0]
    assert ({"Version": "1.2"}, 3) == (first["Service"]["Meta"], first["Service"]["Weights"]["Passing"])
    assert "shop-alive" in [check["CheckID"] for check in first["Checks"]]
    assert all(result == results[0] for result in results)


def test_repeated_services_in_json_are_all_registered(cli: Runner) -> None:
    """As repeated blocks of HCL are, in any case."""
    text = b'{"service": {"name": "a"}, "service": {"name": "b"}, "Service": {"name": "c"}}'
    assert "registered a\nregistered b\nregistered c\n" == cli.output("services", "register", "-", given=text)


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("a.json", b'{"service":{"name":"x","prot":80}}', 'unknown key "prot": did you mean port?'),
        ("a.hcl", b'service { name = "x" check { intervall = "1s" } }', 'service.check: unknown key "intervall"'),
        ("a.json", b'{"service":{"name":"x"}', "is not valid JSON: Expecting"),
        ("a.hcl", b'service {\n  name = x\n}', "line 2: expected a value, got x; strings need"),
        ("a.toml", b"[service]\nname = x", "is not valid TOML: Invalid value (at line 2"),
        ("a.json", b'{"services":[]}', "a.json defines no service"),
        ("a.json", b"\n", "a.json is empty"),
        ("a.json", b'{"service":{"port":80}}', "service: name is missing"),
        ("a.json", b'{"service":{"name":" x"}}', 'service.name: expected letters, digits and hyphens, got " x"'),
        ("a.json", b'{"service":{"name":"x","port":1,"port":2}}', "port is set twice"),
        ("a.hcl", b'service { name = "x" port = 1 Port = 2 }', 'service.Port is set twice'),
        ("a.json", b"[]", "expected an object at the top level"),
        ("a.json", b'{"service":null}', "service: expected an object, got null"),
        ("a.json", '{"service":{}}'.encode("utf-16"), "is text in UTF-16: save it as UTF-8"),
        ("a.json", '{"service":{}}'.encode("utf-16-le"), "save it as UTF-8"),
        ("a.json", b'{"service":\n{"name":"\xfc"}}', "is not valid UTF-8 in line 2: save it as UTF-8"),
        ("a.json", None, "cannot be read: No such file or directory"),
        ("a.json", b'{"service":{"name":"x","port":"80"}}', 'service.port: expected a whole number without quotes'),
    ],
)  # fmt: skip
def test_errors_name_the_file_and_the_cause(
    cli: Runner, tmp_path: Path, name: str, content: bytes | None, said: str
) -> None:
    if content is not None:
        (tmp_path / name).write_bytes(content)
    assert said in cli.failure("services", "register", str(tmp_path / name))
    assert 1 == cli.run("services", "find", "x").exit_code


def test_argument_is_a_name_when_service_options_are_given(
    cli: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program is often called as its service: `web --port 80` beside a file `web` registers web."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "prog").write_bytes(b"\x7fELF")
    assert "registered prog\n" == cli.output("services", "register", "prog", "--port", "80")
    assert "prog is not valid UTF-8" not in cli.run("services", "register", "prog", "--port", "0").stderr
    assert "prog is not valid HCL" in cli.failure("services", "register", "prog")
    result = cli.run("services", "register", "web.json", "--port", "80")
    assert (2, True) == (result.exit_code, "put the options in the file" in result.stderr)
    assert "deregistered prog\n" == cli.output("services", "deregister", "prog")


def test_multiple_files_are_validated_together(cli: Runner, tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / f"{name}.json").write_text(f'{{"service": {{"name": "{name}"}}}}')
    files = [str(tmp_path / "one.json"), str(tmp_path / "two.json")]
    assert "none.json cannot be read" in cli.failure(
        "services", "register", *files, str(tmp_path / "none.json")
    )
    assert 1 == cli.run("services", "find", "one").exit_code
    assert "registered one\nregistered two\n" == cli.output("services", "register", *files)
    cli.output("services", "deregister", "one")
    result = cli.run("services", "deregister", *files)
    assert (1, "deregistered two\n") == (result.exit_code, result.stdout)
    assert 'no such ID "one"' in result.stderr


def test_api_request_body_is_accepted_as_a_file(cli: Runner, tmp_path: Path) -> None:
    (tmp_path / "payload.json").write_text('{"ID": "api-1", "Name": "api", "Check": {"TTL": "30s"}}')
    assert "registered api-1\n" == cli.output("services", "register", str(tmp_path / "payload.json"))


def _register(cli, **service):
    result = cli.run("services", "register", "-", given=json.dumps({"service": service}).encode())
    assert 0 == result.exit_code, result.stderr
    return result.stderr


def _check_ids(node, name):
    return {check["CheckID"] for check in request(node.port, "GET", f"/v1/health/checks/{name}").json()}


def test_a_new_definition_replaces_only_the_checks_of_the_old_one(cli, node):
    _register(cli, name="edit", checks=[{"ttl": "1m"}, {"id": "old one", "name": "old", "ttl": "1m"}])
    separate = {"Name": "disk", "ServiceID": "edit", "TTL": "1m"}
    request(node.port, "PUT", "/v1/agent/check/register", json.dumps(separate).encode())
    cli.output("maint", "--enable", "--service", "edit")
    warnings = _register(cli, name="edit", check={"ttl": "2m"})
    assert {"service:edit", "disk", "_service_maintenance:edit"} == _check_ids(node, "edit")
    assert "removed the check old one" in warnings
    assert "edit keeps the check disk" in warnings
    assert "maintenance" not in warnings


def test_of_another_programs_checks_only_the_unnamed_ones_are_replaced(cli, node):
    checks = [{"TTL": "1m"}, {"CheckID": "service:other", "Name": "heartbeat", "TTL": "1m"}]
    request(
        node.port,
        "PUT",
        "/v1/agent/service/register",
        json.dumps({"Name": "other", "Checks": checks}).encode(),
    )
    _register(cli, name="other")
    assert {"service:other"} == _check_ids(node, "other")


@pytest.mark.slow
def test_replacing_checks_needs_only_service_write_and_spares_another_hosts_instance():
    with closed('service "web" { policy = "write" }') as node:

        def register(address, *checks):
            body = json.dumps({"Name": "web", "Address": address, "Checks": checks}).encode()
            path = "/v1/agent/service/register?replace-defined-checks"
            with closing(HTTPConnection("127.0.0.1", node.port, source_address=(address, 0))) as connection:
                connection.request("PUT", path, body, {"X-Consul-Token": node.token})
                return connection.getresponse().headers["X-Raftreg-Removed-Checks"]

        for address in ("127.0.0.2", "127.0.0.3", "127.0.0.3"):
            assert register(address, {"TTL": "1m"}) is None
        assert "service:web" == register("127.0.0.3")
        assert 1 == len(node.call("GET", "/v1/health/checks/web"))


def test_a_change_of_tags_keeps_the_checks_and_names_them(cli, node):
    cli.output("services", "register", "tagged", "--ttl", "1m")
    assert "keeps the check service:tagged" in cli.run("services", "register", "tagged", "--tag", "a").stderr
    assert {"service:tagged"} == _check_ids(node, "tagged")


def test_a_repeated_request_does_not_remove_the_checks_of_a_later_definition(cli, node):
    path = "/v1/agent/service/register?replace-defined-checks"
    request(node.port, "PUT", path, b'{"Name": "late"}', Idempotency_Key="first")
    _register(cli, name="late", check={"ttl": "1m"})
    request(node.port, "PUT", path, b'{"Name": "late"}', Idempotency_Key="first")
    assert {"service:late"} == _check_ids(node, "late")


def test_a_rejected_definition_does_not_stop_the_others(cli, tmp_path):
    script = 'check { args = ["true"] interval = "10s" }'
    for name, check in (("dir-a", script), ("dir-b", ""), ("dir-c", script)):
        (tmp_path / f"{name}.hcl").write_text(f'service {{ name = "{name}" {check} }}')
    result = cli.run("services", "register", str(tmp_path))
    assert 1 == result.exit_code
    assert "registered dir-b\n" == result.stdout
    assert "dir-a.hcl" in result.stderr
    assert "dir-c.hcl" in result.stderr
    assert "service dir-b: skipped" in Runner("127.0.0.1:1").run("services", "register", str(tmp_path)).stderr

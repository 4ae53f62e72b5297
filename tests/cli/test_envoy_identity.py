"""The commands for sidecars with an identity: `envoy bootstrap --service`, `run --mesh` and `explain --from`."""

import json

import pytest

from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import request


@pytest.fixture
def fresh():
    """A node of its own, because the mesh cannot be disabled again."""
    with DevNode() as found:
        yield found


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--service a/b", "--service"),
        ("--service *", "--service"),
        ("--inbound 21000 --app 80", "require --service"),
        ("--service db --inbound 21000", "require each other"),
        ("--service db --inbound host:21000 --app 80", "--inbound"),
        ("--service db --inbound 21000 --app 0", "--app"),
        ("--service db --inbound 0 --app 80", "port 0"),
        ("--service db --inbound 9001 --app 80", "different ports"),
        ("--service db --inbound 21000 --app 9901", "different ports"),
        ("--service db --certs certs", "requires --grpc-client"),
        ("--service db --grpc-client", "requires --certs"),
    ],
)
def test_bootstrap_rejects_a_bad_identity(node, cli, words, message):
    result = cli.run("envoy", "bootstrap", "--xds", node.address, *words.split())
    assert (2, "", True) == (result.exit_code, result.stdout, message in result.stderr)


@pytest.mark.slow
def test_the_commands_name_the_remedy_while_the_mesh_is_disabled(cli, monkeypatch):
    run = ("run", "--mesh", "--service", "db", "--port", "80", "--", "true")
    monkeypatch.setattr("shutil.which", lambda _: None)
    assert "needs Envoy" in cli.run(*run).stderr
    monkeypatch.setattr("shutil.which", lambda _: "/bin/false")
    assert "raftreg mesh enable" in cli.run(*run).stderr
    assert "raftreg mesh enable" in cli.run("envoy", "bootstrap", "--service", "db").stderr
    assert "raftreg mesh enable" in cli.output("explain", "consul", "--from", "web")


@pytest.mark.slow
def test_explain_names_the_rule_and_the_plain_instances_and_doctor_a_bad_sidecar(fresh):
    cli = Runner(fresh.address)

    def explain():
        return cli.output("explain", "db", "--from", "web")

    cli.run("mesh", "enable")
    for name, sidecar_port in (("secure", 21000), ("plain", 0), ("bad", 70_000)):
        service = {"Name": "db", "ID": name, "Port": 80 + len(name)}
        if sidecar_port:
            check = {"TTL": "1h", "Status": "passing"}
            service["Connect"] = {"SidecarService": {"Port": sidecar_port, "Check": check}}
        assert (
            200
            == request(fresh.port, "PUT", "/v1/agent/service/register", json.dumps(service).encode()).status
        )
    assert [
        "web => db: denied because no intention matches",
        "  mutual TLS: secure",
        "  plain text, where intentions do not apply: plain",
    ] == explain().splitlines()[-3:]
    cli.output("intention", "allow", "*", "db")
    assert "web => db: allowed by the intention * => db" in explain()
    assert "Invalid from" in cli.failure("explain", "db", "--from", "a/b")
    assert "sidecar 'bad-sidecar-proxy' is skipped" in cli.run("doctor").stdout


@pytest.mark.slow
def test_explain_follows_a_name_that_has_no_instances(fresh):
    cli = Runner(fresh.address)
    cli.run("mesh", "enable")
    for path, body in (
        ("/v1/agent/service/register", {"Name": "db", "Port": 80}),
        ("/v1/config", {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "db"}}),
    ):
        assert 200 == request(fresh.port, "PUT", path, json.dumps(body).encode()).status
    assert "web => db: denied" in cli.output("explain", "alias", "--from", "web")
    native = json.dumps({"Name": "db", "Port": 80, "Connect": {"Native": True}}).encode()
    request(fresh.port, "PUT", "/v1/agent/service/register", native)
    assert "plain text: only from proxyless gRPC clients" in cli.output("explain", "alias", "--from", "web")
    assert "no such service" in cli.failure("explain", "nobody", "--from", "web")
    assert "no such instance" in cli.failure("explain", "db", "nobody", "--from", "web")


@pytest.mark.parametrize(("listen", "is_exposed"), [("0.0.0.0:9001", True), ("[::1]:9001", False)])
def test_bootstrap_warns_if_other_machines_can_use_the_identity(node, cli, listen, is_exposed):
    result = cli.run("envoy", "bootstrap", "--xds", node.address, "--service", "web", "--listen", listen)
    assert (0, is_exposed) == (result.exit_code, "can call as web" in result.stderr)

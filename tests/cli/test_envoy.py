"""`raftreg envoy bootstrap` prints a configuration with all nodes."""

import json

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.xds.envoy import SOURCES
from tests.cli.test_cli import Runner
from tests.e2e.cluster import request


def nodes_in(text):
    """The addresses of the registry in a configuration."""
    (cluster,) = json.loads(text)["static_resources"]["clusters"]
    assert "xds" == cluster["name"]
    (place,) = cluster["load_assignment"]["endpoints"]
    sockets = [one["endpoint"]["address"]["socket_address"] for one in place["lb_endpoints"]]
    return [f"{one['address']}:{one['port_value']}" for one in sockets], cluster


def test_bootstrap_lists_all_nodes_discovered_from_one(node, cli):
    body = {"Node": "n9", "Address": "10.0.0.9"}
    body["Service"] = {"Service": "consul", "ID": "consul", "Meta": {"http": "10.0.0.9:8500"}}
    request(node.port, "PUT", "/v1/catalog/register", json.dumps(body).encode())
    found, _ = nodes_in(cli.output("envoy", "bootstrap"))
    assert {node.address, "10.0.0.9:8500"} <= set(found)


def test_explicit_nodes_are_used_without_being_contacted():
    """Envoy may reach other addresses than this machine does."""
    text = Runner("n1.example:8500,10.0.0.2:8500").output("envoy", "bootstrap", "--listen", "[::1]:80")
    found, cluster = nodes_in(text)
    assert (["n1.example:8500", "10.0.0.2:8500"], "STRICT_DNS") == (found, cluster["type"])
    assert "V4_PREFERRED" == cluster["dns_lookup_family"]
    document = json.loads(text)
    assert "[::1]:80" == document["node"]["metadata"]["listen"]
    assert dict.fromkeys(("cds_config", "lds_config"), SOURCES["rest"]) == document["dynamic_resources"]


def test_https_nodes_get_a_tls_configuration():
    names = ("--ca-file", "ca.pem", "--client-cert", "me.pem", "--client-key", "me.key")
    text = Runner("https://n1.example,https://10.0.0.2").output("envoy", "bootstrap", *names)
    tls = nodes_in(text)[1]["transport_socket"]["typed_config"]["common_tls_context"]
    assert {"filename": "ca.pem"} == tls["validation_context"]["trusted_ca"]
    expected = tls["validation_context"]["match_typed_subject_alt_names"]
    assert [("DNS", "n1.example"), ("IP_ADDRESS", "10.0.0.2")] == [
        (one["san_type"], one["matcher"]["exact"]) for one in expected
    ]
    assert {"filename": "me.key"} == tls["tls_certificates"][0]["private_key"]


def test_the_token_itself_is_not_printed(tmp_path):
    """Other users of the machine can read the options of Envoy."""
    (tmp_path / "token").write_text("treasure\n")
    words = ("envoy", "bootstrap", "--http-addr", "10.0.0.1,10.0.0.2")
    for environ, place in (
        ({"CONSUL_HTTP_TOKEN": "treasure"}, {"environment_variable": "CONSUL_HTTP_TOKEN"}),
        ({"RAFTREG_HTTP_TOKEN_FILE": f"{tmp_path}/token"}, {"filename": f"{tmp_path}/token"}),
    ):
        result = CliRunner(env=environ).invoke(raftreg, words)
        assert "treasure" not in result.stdout
        (secret,) = json.loads(result.stdout)["static_resources"]["secrets"]
        assert place == secret["generic_secret"]["secret"]


def test_bootstraps_point_to_the_xds_port():
    cli = Runner("127.0.0.1:1")
    document = json.loads(cli.output("envoy", "bootstrap", "--xds", "10.0.0.1:8502,10.0.0.2:8502"))
    assert "GRPC" == document["dynamic_resources"]["ads_config"]["api_type"]
    assert SOURCES["ads"] == document["dynamic_resources"]["cds_config"]
    text = cli.run("envoy", "bootstrap", "--grpc-client", "--xds", "10.0.0.1:8502,10.0.0.2:8502").stdout
    servers = [one["server_uri"] for one in json.loads(text)["xds_servers"]]
    assert ["ipv4:10.0.0.1:8502,10.0.0.2:8502", "10.0.0.1:8502", "10.0.0.2:8502"] == servers


@pytest.mark.parametrize(
    ("nodes", "warnings"),
    [
        ("consul.service.consul:8502", []),
        ("10.0.0.1:8502", ["Go and Java clients stay with 10.0.0.1:8502"]),
        ("a:8502,b:8502", ["--xds consul.service.consul:8502"]),
        ("https://consul.service.consul:8502", ["trust store"]),
    ],
)
def test_grpc_bootstrap_warns_of_what_go_and_java_cannot_do(nodes, warnings):
    """They fail over only between the addresses of one name, and Java ignores the CA file."""
    result = Runner("127.0.0.1:1").run("envoy", "bootstrap", "--grpc-client", "--xds", nodes)
    assert json.loads(result.stdout)["xds_servers"]
    assert all(text in line for text, line in zip(warnings, result.stderr.splitlines(), strict=True))


def test_https_scheme_enables_tls_for_xds(monkeypatch):
    monkeypatch.setenv("RAFTREG_HTTP_TOKEN", "treasure")
    files = ("--ca-file", "ca.pem", "--client-cert", "me.pem", "--client-key", "me.key")
    words = ("envoy", "bootstrap", "--xds", "https://10.0.0.1:8502,https://10.0.0.2:8502", *files)
    cli = Runner("127.0.0.1:1")
    socket = nodes_in(cli.output(*words))[1]["transport_socket"]
    assert "envoy.transport_sockets.tls" == socket["name"]
    document = json.loads(cli.run(*words, "--grpc-client").stdout)
    config = {
        "ca_certificate_file": "ca.pem",
        "certificate_file": "me.pem",
        "private_key_file": "me.key",
    }
    assert [("10.0.0.1:8502", config), ("10.0.0.2:8502", config)] == [
        (one["server_uri"], one["channel_creds"][0]["config"]) for one in document["xds_servers"]
    ]
    assert {"token": "treasure"} == document["node"]["metadata"]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("--listen", "web:80"), "expected an IP address"),
        (("--admin", "nowhere"), "write host:port"),
        (("--grpc-client",), "--xds HOST:PORT"),
        (("--xds", "a"), "write host:port"),
        (("--xds", "ftp://a:1"), "expected HOST:PORT or https://HOST:PORT"),
        (("--xds", "https://a:1", "--grpc-client", "--tls-server-name", "b"), "use that name in --xds"),
        (("--http-addr", "https://a,http://b"), "use https:// for all of them"),
    ],
)
def test_invalid_address_is_a_one_line_error(words, text):
    result = Runner("127.0.0.1:1").run("envoy", "bootstrap", *words)
    assert (2, 1) == (result.exit_code, len(result.stderr.splitlines()))
    assert text in result.stderr

"""Enabling ACLs on a running cluster: bootstrap, a list of who would be denied, then default deny."""

import http.client
import json
import logging
import socket

import pytest

from tests.conformance.dns_client import ask
from tests.dev_node import DevNode

pytestmark = pytest.mark.real_time

SECRET = "cccccccc-2222-3333-4444-555555555555"


def call(node, method, path, body=None, token="", **headers):
    """Status, headers and body of one request."""
    connection = http.client.HTTPConnection("127.0.0.1", node.port, timeout=10)
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    if token:
        named["X-Consul-Token"] = token
    data = body if isinstance(body, str | None) else json.dumps(body)
    connection.request(method, path, data, named)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, response.headers, text


@pytest.fixture
def node():
    """A node in memory without access control."""
    with DevNode(node="n1") as started:
        yield started


def test_acls_are_enabled_in_three_steps_without_disruption(node):
    assert 401 == call(node, "PUT", "/v1/acl/bootstrap")[0]
    assert {"Mode": "off", "Minimum": "off", "Bootstrapped": False, "ResetIndex": 0} == json.loads(
        call(node, "GET", "/v1/raftreg/acl")[2]
    )
    admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap?mode=allow")[2])["SecretID"]
    assert 403 == call(node, "PUT", "/v1/acl/bootstrap?mode=allow")[0]
    policy = {"Name": "app", "Rules": 'key_prefix "app/" { policy = "write" }'}
    call(node, "PUT", "/v1/acl/policy", policy, admin)
    token = {"Description": "the app", "Policies": [{"Name": "app"}]}
    app = json.loads(call(node, "PUT", "/v1/acl/token", token, admin)[2])["SecretID"]

    large = {"Name": "large", "Rules": "# " + "x" * 20_000}
    assert 413 == call(node, "PUT", "/v1/acl/policy", large, admin)[0]

    assert 200 == call(node, "PUT", "/v1/kv/app/x", "1", app)[0]
    assert 200 == call(node, "PUT", "/v1/kv/other", "1", app)[0]
    assert 200 == call(node, "GET", "/v1/kv/app/x")[0]
    call(node, "GET", "/v1/health/service/consul")
    ask(("127.0.0.1", node.dns_port), "n1.node.consul", "A")
    assert 403 == call(node, "GET", "/v1/kv/app/x", None, SECRET)[0]
    rows = json.loads(call(node, "GET", "/v1/raftreg/acl/missing", None, admin)[2])
    found = {(row["Who"], row["Needs"]): row["Count"] for row in rows}
    assert 1 == found["127.0.0.1", "a token that exists"]
    assert 1 == found["the app", 'key:write "other"']
    assert 1 == found["127.0.0.1", 'key:read "app/x"']
    assert 2 == found["127.0.0.1", 'node:read "n1"'], "over HTTP and over DNS"
    assert 200 == call(node, "DELETE", "/v1/raftreg/acl/missing", None, admin)[0]
    assert [] == json.loads(call(node, "GET", "/v1/raftreg/acl/missing", None, admin)[2])

    assert 403 == call(node, "PUT", "/v1/raftreg/acl/mode", {"Mode": "deny"}, app)[0]
    assert 200 == call(node, "PUT", "/v1/raftreg/acl/mode", {"Mode": "deny"}, admin)[0]
    status, headers, text = call(node, "PUT", "/v1/kv/other", "2", app)
    assert (403, "Permission denied", 'key:write "other"') == (status, text, headers["X-Raftreg-Missing"])
    assert "deny" == headers["X-Consul-Default-ACL-Policy"]
    assert "NXDOMAIN" == ask(("127.0.0.1", node.dns_port), "n1.node.consul", "A")["rcode"]
    assert 200 == call(node, "PUT", "/v1/kv/app/x", "2", app)[0]


def test_filtered_header_is_sent_only_to_real_tokens(node):
    admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap?mode=allow")[2])["SecretID"]
    token = {"NodeIdentities": [{"NodeName": "web", "Datacenter": "dc1"}]}
    web = json.loads(call(node, "PUT", "/v1/acl/token", token, admin)[2])["SecretID"]
    call(node, "PUT", "/v1/raftreg/acl/mode", {"Mode": "deny"}, admin)
    told = [
        call(node, "GET", "/v1/catalog/nodes", None, one)[1].get("X-Consul-Results-Filtered-By-ACLs")
        for one in (web, "", admin)
    ]
    assert ["true", None, None] == told


def test_agent_endpoints_set_the_filtered_header(node):
    admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap?mode=allow")[2])["SecretID"]
    service = {"Name": "db", "Check": {"TTL": "9s"}}
    assert 200 == call(node, "PUT", "/v1/agent/service/register", service, admin)[0]
    assert 200 == call(node, "PUT", "/v1/event/fire/deploy", "", admin)[0]
    some = json.loads(call(node, "PUT", "/v1/acl/token", {}, admin)[2])["SecretID"]
    call(node, "PUT", "/v1/raftreg/acl/mode", {"Mode": "deny"}, admin)
    for path in ("agent/members", "agent/services", "agent/checks", "event/list"):
        answers = [call(node, "GET", f"/v1/{path}", None, one) for one in (some, "", admin)]
        told = [headers.get("X-Consul-Results-Filtered-By-ACLs") for _, headers, _ in answers]
        assert ["true", None, None] == told, path
        assert [0, 0, 1] == [len(json.loads(text)) for _, _, text in answers], path


def test_dns_runs_a_prepared_query_with_its_own_token(node):
    """As over HTTP: clients need no right on what it finds, nor on the query."""
    admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap?mode=allow")[2])["SecretID"]
    service = {"Name": "db", "Port": 5432, "Address": "10.1.2.3"}
    assert 200 == call(node, "PUT", "/v1/agent/service/register", service, admin)[0]
    identity = {"ServiceIdentities": [{"ServiceName": "db"}]}
    token = json.loads(call(node, "PUT", "/v1/acl/token", identity, admin)[2])
    for name, secret in (("own", token["SecretID"]), ("bare", ""), ("lost", SECRET)):
        query = {"Name": name, "Token": secret, "Service": {"Service": "db"}}
        assert 200 == call(node, "POST", "/v1/query", query, admin)[0]
    call(node, "PUT", "/v1/raftreg/acl/mode", {"Mode": "deny"}, admin)

    def rcode(name):
        return ask(("127.0.0.1", node.dns_port), f"{name}.query.consul", "A")["rcode"]

    assert ["NOERROR", "NXDOMAIN", "SERVFAIL"] == [rcode(name) for name in ("own", "bare", "lost")]
    assert 1 == len(json.loads(call(node, "GET", "/v1/query/own/execute")[2])["Nodes"])
    call(node, "DELETE", f"/v1/acl/token/{token['AccessorID']}", None, admin)
    assert "SERVFAIL" == rcode("own")

    # A query without a token needs the permissions for its result, but none on the query.
    anonymous = "/v1/acl/token/00000000-0000-0000-0000-000000000002"
    assert 200 == call(node, "PUT", anonymous, identity, admin)[0]
    assert "NOERROR" == rcode("bare")
    assert 200 == call(node, "POST", "/v1/query", {"Name": "eu.db", "Service": {"Service": "db"}}, admin)[0]
    assert "NOERROR" == rcode("db"), "NXDOMAIN for the parent would hide eu.db from resolvers"


def test_acl_mode_cannot_go_below_a_members_minimum():
    with DevNode(node="n1", acl="allow") as node:
        admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap")[2])["SecretID"]
        status, _, text = call(node, "PUT", "/v1/raftreg/acl/mode", {"Mode": "off"}, admin)
        assert (409, True) == (status, "acl = allow" in text)


def test_default_token_applies_to_requests_without_one(node):
    admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap?mode=allow")[2])["SecretID"]
    call(node, "PUT", "/v1/raftreg/acl/mode", {"Mode": "deny"}, admin)
    assert [] == json.loads(call(node, "GET", "/v1/catalog/nodes")[2])
    token = {"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}
    dns = json.loads(call(node, "PUT", "/v1/acl/token", token, admin)[2])["SecretID"]
    assert 404 == call(node, "PUT", "/v1/agent/token/nope", {"Token": dns}, admin)[0]
    assert 200 == call(node, "PUT", "/v1/agent/token/default", {"Token": dns}, admin)[0]
    assert 1 == len(json.loads(call(node, "GET", "/v1/catalog/nodes")[2]))
    assert "<hidden>" == json.loads(call(node, "GET", "/v1/acl/token/self")[2])["SecretID"]
    assert "NOERROR" == ask(("127.0.0.1", node.dns_port), "n1.node.consul", "A")["rcode"]
    call(node, "PUT", "/v1/agent/token/default", {"Token": SECRET}, admin)
    assert "SERVFAIL" == ask(("127.0.0.1", node.dns_port), "n1.node.consul", "A")["rcode"]


def test_token_ids_and_secrets_keep_their_case(node):
    secret, accessor = "DDDDDDDD-2222-3333-4444-555555555555", "00000000-DEAD-BEEF-0000-000000000000"
    admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap?mode=allow", {"BootstrapSecret": secret})[2])
    assert secret == admin["SecretID"]
    made = call(node, "PUT", "/v1/acl/token", {"AccessorID": accessor, "SecretID": secret[::-1]}, secret)
    assert 500 == made[0], "not a UUID"
    assert 200 == call(node, "PUT", "/v1/acl/token", {"AccessorID": accessor}, secret)[0]
    assert (
        accessor == json.loads(call(node, "GET", f"/v1/acl/token/{accessor}", None, secret)[2])["AccessorID"]
    )


def send_bytes(node, data):
    """Send raw bytes and wait for a response."""
    with socket.create_connection(("127.0.0.1", node.port), timeout=10) as connection:
        connection.sendall(data.encode())
        connection.recv(1000)


def put_in_bodies(node, token, admin):
    """Send a secret in both valid and invalid bodies."""
    bodies = {
        "acl/token": ({"SecretID": token, "x": 1}, f'{{"SecretID": "{token}"', f'{{"{token}": 1}}'),
        "acl/bootstrap": ({"BootstrapSecret": token}, {"BootstrapSecret": f"{token}0"}),
        "acl/policy": ({"Name": "x", "Rules": f'key "{token}" {{'},),
        "agent/service/register": ({"Name": "w", "Token": token, "Port": "x"}, {"Name": "w", "Token": token}),
        "agent/check/register": ({"Name": "w", "Token": token, "TTL": "x"},),
        "catalog/register": ({"Node": "x", "WriteRequest": {"Token": token}}, f'{{"Node": "{token}",,'),
        "txn": ([{"KV": {"Verb": token}}],),
    }
    for path, row in bodies.items():
        for body in row:
            call(node, "PUT", f"/v1/{path}", body, admin)
    call(node, "POST", "/v1/query", {"Token": token, "Service": {"Service": 1}}, admin)
    call(node, "POST", "/v1/acl/login", {"AuthMethod": "x", "BearerToken": token})


def test_no_secret_is_logged(node, caplog):
    """Wherever a client puts it, also by mistake."""
    caplog.set_level(logging.DEBUG)
    admin = json.loads(call(node, "PUT", "/v1/acl/bootstrap?mode=allow")[2])["SecretID"]
    call(node, "PUT", "/v1/acl/token", {"SecretID": SECRET}, admin)
    for token in (SECRET, admin, "dddddddd-2222-3333-4444-555555555555"):
        for path in (
            f"/v1/kv/a?token={token}",
            f"/v1/kv/a?cas=1&acquire=x&token={token}",
            f"/v1/nope?token={token}",
        ):
            call(node, "PUT", path, "x", Authorization=f"Bearer {token}")
        for path in ("info", "destroy", "clone", "token", "policy", "nope", "%74oken"):
            call(node, "GET", f"/v1/acl/{path}/{token}", None, token)
            call(node, "PUT", f"/v1/acl/{path}/{token}", {}, admin)
        call(node, "PUT", f"/v1/agent/token/{token}", {"Token": token}, admin)
        call(node, "PUT", "/v1/agent/token/default", {token: ""}, admin)
        put_in_bodies(node, token, admin)
        for line in (
            f"GET /v1/kv/a?token={token} HTTP/1.1\r\nX Consul: {token}",
            f"GET http://x/v1/kv/a?token={token} HTTP/1.1\r\nX-Consul-Token: {token}\r\nContent-Length: x",
            f"GET /v1/kv/a?token={token} HTTP/7\r\nHost: {token}",
            f"{token} / HTTP/1.1",
        ):
            send_bytes(node, f"{line}\r\n\r\n")
    assert "rejected a request" in caplog.text
    assert [] == [
        line for line in caplog.text.splitlines() if any(one in line for one in (SECRET, admin, "dddddddd"))
    ]

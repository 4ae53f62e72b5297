"""`explain` shows the registrations that the node rejected, to tokens that may read them."""

import json

from tests.e2e.cluster import request
from tests.interop.acl_cluster import closed

REGISTER = "/v1/agent/service/register"


def test_the_command_shows_them_with_and_without_instances(node, cli):
    """The client's text cannot control the terminal."""
    body = {"Name": "unlucky", "ID": "unlucky\x1b[2J", "Port": "x"}
    reason = request(node.port, "PUT", REGISTER, json.dumps(body).encode()).text.strip()
    missing = cli.run("explain", "unlucky")
    assert 1 == missing.exit_code
    assert 400 == json.loads(cli.run("explain", "unlucky", "--json").stdout)["Rejected"][0]["Status"]
    request(node.port, "PUT", REGISTER, b'{"Name": "unlucky"}')
    for text in (missing.stdout, cli.output("explain", "unlucky")):
        assert "rejected the registration of unlucky" in text
        assert "from 127.0.0.1" in text
        assert f"400 {reason}" in text
        assert "\x1b" not in text


def test_they_need_read_permission_on_the_service_and_the_node():
    """A registration without a token is among them."""
    with closed('service "web" { policy = "read" }\nnode "n1" { policy = "read" }') as node:

        def rejected(name, token):
            reply = request(node.port, "GET", f"/v1/raftreg/explain/{name}", X_Consul_Token=token)
            return [row["Status"] for row in reply.json().get("Rejected", ())]

        for name in ("web", "db"):
            assert 403 == request(node.port, "PUT", REGISTER, json.dumps({"Name": name}).encode()).status
        node.call("PUT", "/v1/acl/policy", {"Name": "web", "Rules": 'service "web" { policy = "read" }'})
        no_nodes = node.call("PUT", "/v1/acl/token", {"Policies": [{"Name": "web"}]})["SecretID"]
        assert [403] == rejected("web", node.token)
        assert [] == rejected("db", node.token) == rejected("web", no_nodes) == rejected("web", "")

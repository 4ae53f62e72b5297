"""Real clients of Nacos's HTTP API against three nodes with default deny."""

import pytest

from tests.clients.installed import needs
from tests.clients.nacos.site import Site, ports, register
from tests.clients.private_network import isolated
from tests.clients.test_nacos import METADATA
from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.timeout(900)

LIBRARIES = [pytest.param(name, marks=needs(name)) for name in ("nacos-1.4.2", "nacos-node")]
KEY = "kv/nacos/public/DEFAULT_GROUP/app.yml"


@pytest.mark.parametrize("name", LIBRARIES)
@isolated
def test_library_uses_services_and_configurations(tmp_path, name):
    site = Site(tmp_path)
    client = site.hosts.library(name, site.token)
    register(client, "web", port=80, weight=0.25, metadata=METADATA)
    register(client, "web", port=81, ephemeral=False)
    assert METADATA == site.passing("web")[0]["Meta"]
    found = sorted((one["weight"], one["ephemeral"]) for one in client("instances", "web"))
    assert ([(0.25, True), (1, False)], ["web"]) == (found, client("services"))
    assert client("subscribe", "web") is True
    client.wait_for("service web", lambda hosts: ports(hosts) == [80, 81])
    with site.timed("a change of instances"):
        assert client("deregister", "web", {"ip": client.address, "port": 81, "ephemeral": False}) is True
        client.wait_for("service web", lambda hosts: ports(hosts) == [80])

    # The token is in the body, which is large enough to arrive after the headers.
    content = "a: 端口 + 100%;\n" * 2000
    assert (None, True) == (client("get", "app.yml"), client("publish", "app.yml", content))
    assert content == site.api("GET", f"{KEY}?raw") == client("get", "app.yml")
    assert client("listen", "app.yml") is True
    for value in ("a: 2", "a: 3"):
        with site.timed("a change of a configuration"):
            site.api("PUT", KEY, value)
            client.wait_for("config app.yml", value.__eq__)
    assert (True, None) == (client("remove", "app.yml"), client("get", "app.yml"))

    site.api("PUT", "agent/service/deregister/" + site.passing("web")[0]["ID"])
    assert [80] == [
        one["Port"] for one in wait_until("a beat registers it", lambda: site.passing("web") or None)
    ]
    if name == "nacos-1.4.2":
        assert client("update", "web", {"ip": client.address, "port": 80, "enabled": False}) is True
        assert [] == site.passing("web")

    anonymous = site.hosts.library(name)
    assert anonymous("register", "web", {"ip": "10.0.0.9", "port": 1}).startswith("error")
    assert anonymous("get", "app.yml").startswith("error")
    site.assert_no_secret_is_logged()


@pytest.mark.parametrize("name", LIBRARIES)
@isolated
def test_instance_lives_as_long_as_its_process_sends_beats(tmp_path, name):
    site = Site(tmp_path)
    clients = [site.hosts.library(name, site.token, "dev") for _ in range(2)]
    for client in clients:
        register(client, "web", port=80)
    [before, _] = site.api("GET", "health/checks/dev--DEFAULT_GROUP--web")
    with site.timed("the removal of a killed process"):
        next(one for one in clients if one.address not in before["ServiceID"]).process.kill()
        wait_until(
            "it is gone", lambda: len(site.api("GET", "catalog/service/dev--DEFAULT_GROUP--web")) == 1, 60
        )
    assert [before] == site.api("GET", "health/checks/dev--DEFAULT_GROUP--web")


@needs("nacos-go")
@isolated
def test_go_client_registers_persistent_instances_over_http(tmp_path):
    site = Site(tmp_path)
    client, other = (site.hosts.library("nacos-go", site.token) for _ in range(2))
    register(client, "db", port=5432, ephemeral=False)
    client.process.kill()
    assert other("subscribe", "db") is True
    other.wait_for("service db", lambda hosts: [one["ephemeral"] for one in hosts] == [False])
    assert other("deregister", "db", {"ip": client.address, "port": 5432, "ephemeral": False}) is True
    assert [] == site.passing("db")
    assert 2 == sum(
        log.read_text().count('"/nacos/v1/ns/instance/db"') for log in tmp_path.glob("*.audit.log")
    )

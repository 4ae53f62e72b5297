"""Real clients of Nacos's HTTP API against three nodes with default deny."""

import json
import subprocess
from contextlib import suppress

import pytest

from tests.e2e.cluster import request, wait_until
from tests.interop.installed import PROMETHEUS, needs
from tests.interop.nacos.site import Site, ports, register
from tests.interop.private_network import isolated
from tests.interop.test_nacos import METADATA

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
    assert {80: METADATA, 81: {}} == {one["Port"]: one["Meta"] for one in site.passing("web")}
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
    logs, path = list(tmp_path.glob("*.audit.log")), '"/nacos/v1/ns/instance/db"'
    wait_until("both are in the audit log", lambda: sum(log.read_text().count(path) for log in logs) == 2)


@needs("prometheus")
@isolated
def test_prometheus_discovers_instances(tmp_path):
    site = Site(tmp_path)
    query = f"serviceName=web&ip=10.0.0.2&port=80&ephemeral=false&metadata=a.b%3Dc&accessToken={site.token}"
    assert "ok" == site.reader.request("POST", f"/nacos/v1/ns/instance?{query}").text
    discovery = {"url": "http://127.0.0.1:8501/nacos/prometheus", "refresh_interval": "1s"}
    discovery["basic_auth"] = {"username": "nacos", "password": site.token}
    # Dropped targets are listed, but not scraped.
    job = {"job_name": "nacos", "http_sd_configs": [discovery], "relabel_configs": [{"action": "drop"}]}
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))

    def targets():
        with suppress(OSError, ValueError):
            return request(9090, "GET", "/api/v1/targets").json()["data"]["droppedTargets"] or None

    with subprocess.Popen([PROMETHEUS, "--web.listen-address=127.0.0.1:9090"], cwd=tmp_path) as process:
        try:
            [labels] = [target["discoveredLabels"] for target in wait_until("a target", targets)]
        finally:
            process.kill()
    assert ("10.0.0.2:80", "c") == (labels["__address__"], labels["a_b"])

"""The Eureka client hudl/fargo against three nodes with default deny. test_outages.py has its failover."""

import pytest

from tests.interop.installed import needs
from tests.interop.nacos.site import Site
from tests.interop.private_network import isolated


@pytest.mark.parametrize("encoding", ["xml", "json"])
@needs("fargo")
@isolated
def test_fargo_enables_and_disables_an_instance(tmp_path, encoding):
    site = Site(tmp_path)
    client = site.hosts.library("fargo", site.token, options=[encoding])
    instance = {"ip": client.address, "port": 80, "status": "STARTING"}
    assert (True, True) == (client("register", "web", instance), client("subscribe", "web"))
    for status in ("STARTING", "UP", "OUT_OF_SERVICE", "UP"):
        assert client("status", "web", instance | {"status": status}) is True
        client.wait_for("service web", [{"id": f"i-{client.address}", "port": 80, "status": status}].__eq__)
        assert (status == "UP") == bool(site.passing("web"))

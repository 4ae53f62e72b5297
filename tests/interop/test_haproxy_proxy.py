"""HAProxy 2.6 as the local proxy of a host, with the configuration from the manual."""

from pathlib import Path

from raftreg.versions import HOSTS
from tests.e2e.cluster import Cluster, request, wait_until
from tests.interop.haproxy import local_proxy, status
from tests.interop.installed import needs


@needs("haproxy")
def test_hosts_keep_their_instances_when_their_node_fails(trio: Cluster, tmp_path: Path) -> None:
    """Two hosts use one ID through their proxies. After a failover, each still reaches only its own instance."""
    wait_until("the feature level is raised", lambda: trio["n1"].status()["FeatureLevel"] >= HOSTS)
    with local_proxy(trio, "127.0.0.2", tmp_path) as one, local_proxy(trio, "127.0.0.3", tmp_path) as two:
        for port in (one, two):
            body = b'{"Name": "web", "Check": {"TTL": "10m"}}'
            assert 200 == status(port, "PUT", "/v1/agent/service/register", body)
        assert ["n1", "n1"] == [row["Node"] for row in trio["n2"].get("/v1/catalog/service/web").json()]
        trio["n1"].kill()
        wait_until(
            "a heartbeat arrives", lambda: status(two, "PUT", "/v1/agent/check/pass/service:web") == 200
        )
        removal = "/v1/agent/service/deregister/web"
        wait_until("the first host is gone", lambda: status(one, "PUT", removal) == 404)
        assert 404 == status(one, "PUT", "/v1/agent/check/fail/service:web")
        own = request(two, "GET", "/v1/agent/services").json()
        assert {"web": "127.0.0.3"} == {key: row["Address"] for key, row in own.items()}
        assert "passing" == request(two, "GET", "/v1/agent/checks").json()["service:web"]["Status"]

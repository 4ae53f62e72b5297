"""What clients see of real nodes that are restarted, killed or paused."""

import json
import signal
import time

from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, wait_until


def populate(cluster):
    """Give each node an instance with an address, one without, and a lock. Return the sessions by node."""
    nodes = cluster.running()
    wait_until("the level", lambda: {LEVEL_MAX} == {node.status()["FeatureLevel"] for node in nodes})
    sessions = {}
    for node in nodes:
        check = {"TTL": "10m", "Status": "passing"}
        for service in ({"Name": "web", "Address": "192.0.2.1", "Check": check}, {"Name": "local"}):
            body = json.dumps(service | {"ID": f"{service['Name']}-{node.name}"}).encode()
            assert 200 == node.put("/v1/agent/service/register", body).status
        session = sessions[node.name] = node.put("/v1/session/create", b'{"TTL": "5m"}').json()["ID"]
        assert node.put(f"/v1/kv/locks/{node.name}?acquire={session}").json() is True
    return sessions


def passing(node, name):
    return sorted(row["Node"]["Node"] for row in node.get(f"/v1/health/service/{name}?passing").json())


def holders(node):
    return {
        row["Key"].removeprefix("locks/"): row.get("Session")
        for row in node.get("/v1/kv/locks/?recurse").json()
    }


def lookup(node):
    reply = node.get("/v1/health/service/web")
    return reply.json(), reply.headers["x-consul-index"]


def test_rolling_restart_changes_no_lookup_and_loses_no_lock(cluster):
    sessions, before = populate(cluster), lookup(cluster["n1"])
    for node in cluster.running():
        node.signal(signal.SIGTERM)
        assert 0 == node.wait()
        other = cluster.leader(other_than=node.name)
        others = sorted(cluster.nodes.keys() - {node.name})
        wait_until("its machine leaves lookups", lambda: passing(other, "local") == others)  # noqa: B023
        assert others == passing(other, "consul")
        assert [node.name] == [
            one["Name"] for one in other.get("/v1/agent/members").json() if one["Status"] != 1
        ]
        critical = {
            (one["Node"], one["ServiceName"]) for one in other.get("/v1/health/state/critical").json()
        }
        assert {(node.name, "consul"), (node.name, "local")} == critical
        assert before == lookup(other)
        cluster.start(node.name)
        wait_until("it is back", lambda: len(passing(other, "consul")) == 3)  # noqa: B023
    assert (before, sessions) == (lookup(cluster["n1"]), holders(cluster["n1"]))


def test_lost_member_keeps_only_renewed_sessions_and_gets_its_instance_back(tmp_path):
    with Cluster(tmp_path, **{"member-grace": "6s", "read-timeout": "3s"}) as cluster:
        cluster.start()
        sessions, n1, n3 = populate(cluster), cluster["n1"], cluster["n3"]
        idle = n3.put("/v1/session/create", b'{"TTL": "5m"}').json()["ID"]
        n3.kill()

        def is_lost():
            assert 200 == n1.put(f"/v1/session/renew/{sessions['n3']}").status
            return any(one["CheckID"] == "serfHealth" for one in n1.get("/v1/health/state/critical").json())

        wait_until("n3 is lost", is_lost)
        assert (sessions, []) == (holders(n1), n1.get(f"/v1/session/info/{idle}").json())
        assert ["n1", "n1", "n2"] == passing(n1, "web")
        cluster.start("n3")
        wait_until("its instance is back", lambda: passing(n1, "web") == ["n1", "n2", "n3"])


def test_ttl_check_survives_a_pause_of_its_only_node(tmp_path):
    with Cluster(tmp_path, size=1) as cluster:
        cluster.start()
        node = cluster["n1"]
        body = json.dumps({"Name": "web", "Check": {"TTL": "2s", "Status": "passing"}}).encode()
        assert 200 == node.put("/v1/agent/service/register", body).status
        node.signal(signal.SIGSTOP)
        time.sleep(3)
        node.signal(signal.SIGCONT)
        time.sleep(0.3)
        assert ["n1"] == passing(node, "web")
        wait_until("the TTL expires", lambda: not passing(node, "web"))

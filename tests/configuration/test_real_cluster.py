"""Histories and rollouts on real processes, through `kill -9`."""

import http.client
import json

import pytest

from tests.configuration.center import BASE
from tests.e2e.cluster import wait_until
from tests.kept_cluster import KeptCluster


def call(address, method, target, body=b""):
    connection = http.client.HTTPConnection(address.removeprefix("http://"), timeout=20)
    try:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        connection.request(method, target if target.startswith("/") else BASE + target, data)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@pytest.mark.slow
def test_histories_and_rollouts_survive_kills():
    with KeptCluster(3) as cluster:
        nodes = dict(zip(("n1", "n2", "n3"), cluster.addresses.split(","), strict=True))
        wait_until("the rule", lambda: 200 == call(nodes["n1"], "PUT", "rules/app/", {"Format": "json"})[0])
        for number, address in enumerate([*nodes.values()] * 5):
            assert [400, 200] == [
                call(address, "PUT", "/v1/kv/app/a", body)[0] for body in (b"{", b"%d" % number)
            ]
        for name in ("w1", "w2"):
            check = {"CheckID": name, "TTL": "10m", "Status": "passing"}
            service = {"ID": name, "Name": "web", "Address": f"192.0.2.{name[1]}", "Check": check}
            assert 200 == call(nodes[cluster.leader], "PUT", "/v1/agent/service/register", service)[0]
        rollout = {
            "Service": "web",
            "Percent": 50,
            "Grace": "200ms",
            "Changes": [{"Key": "app/a", "Value": "99"}],
        }
        assert 200 == call(nodes["n1"], "POST", "rollouts", rollout)[0]

        killed = cluster.kill("leader")
        other = next(address for name, address in nodes.items() if name != killed)
        wait_until("the node", lambda: 200 == call(other, "GET", f"/v1/health/node/{killed}")[0])
        wait_until(
            "the absence", lambda: killed.encode() in call(other, "GET", "/v1/health/state/critical")[1]
        )
        assert [b"99", b"14"] == [
            call(other, "GET", f"value/app/a?raw&instance={one}")[1] for one in ("w1", "w2")
        ]
        assert 200 == call(other, "PUT", "/v1/agent/check/fail/w1")[0]
        wait_until("the rollback", lambda: b"14" == call(other, "GET", "value/app/a?raw&instance=w1")[1])

        history = call(other, "GET", "history/app/a")
        assert 11 == len(json.loads(history[1]))
        cluster.stop_all()
        cluster.start()
        assert [history] * 3 == [call(address, "GET", "history/app/a") for address in nodes.values()]

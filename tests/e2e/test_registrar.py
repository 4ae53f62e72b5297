"""Services survive the failure of the node through which they were registered."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from raftreg.versions import LEVEL_MAX
from tests.checks.application import Application
from tests.e2e.cluster import Cluster, Node, Reply, request, wait_until
from tests.failures import DeadlineMissed

POLL_S = 0.02
# The documented time is 2 s. The rest is for a busy machine.
TAKEOVER_S = 10.0


def put(node: Node, path: str, document: object = None) -> Reply:
    """One PUT that succeeds."""
    reply = node.put(path, b"" if document is None else json.dumps(document).encode())
    assert 200 == reply.status, reply.text
    return reply


def register(
    node: Node, name: str, *, address: str = "", check: dict[str, Any], service_id: str = ""
) -> None:
    """Register a service with a check at a node."""
    document = {"Name": name, "ID": service_id or name, "Port": 80, "Address": address, "Check": check}
    put(node, "/v1/agent/service/register", document)


def places(node: Node, name: str, query: str = "?passing") -> list[str]:
    """On which nodes the instances of a service are."""
    return [row["Node"]["Node"] for row in node.get(f"/v1/health/service/{name}{query}").json()]


def is_lost(node: Node, name: str) -> bool:
    """Whether the one instance of a service is there, and does not pass."""
    return ([], 1) == (places(node, name), len(places(node, name, "")))


class Watcher:
    """Polls one node every 20 ms for a service's passing instances, and records incomplete results."""

    def __init__(self, node: Node, name: str, instances: int) -> None:
        self.path = f"/v1/health/service/{name}?passing"
        self.port = node.http
        self.instances = instances
        self.answers = 0
        self.gaps: list[str] = []
        self.over = threading.Event()
        self.thread = threading.Thread(target=self._watch)

    def _watch(self) -> None:
        while not self.over.wait(POLL_S):
            reply = request(self.port, "GET", self.path)
            self.answers += 1
            if reply.status != 200 or len(reply.json()) != self.instances:
                self.gaps.append(f"{time.monotonic():.3f}: {reply.status} {reply.text}")


@contextmanager
def watched(nodes: list[Node], **instances: int) -> Iterator[list[Watcher]]:
    """Watch services at nodes meanwhile, and assert that each always has so many instances."""
    watchers = [Watcher(node, name, number) for node in nodes for name, number in instances.items()]
    for watcher in watchers:
        watcher.thread.start()
    try:
        yield watchers
    finally:
        for watcher in watchers:
            watcher.over.set()
        for watcher in watchers:
            watcher.thread.join()
        assert [] == [gap for watcher in watchers for gap in watcher.gaps]


def wait_for_level(cluster: Cluster) -> None:
    wait_until(
        "the level", lambda: {LEVEL_MAX} == {node.status()["FeatureLevel"] for node in cluster.running()}
    )


def seconds_until(what: str, since: float, probe: Callable[[], bool]) -> float:
    """The seconds from `since` until the condition holds."""
    wait_until(what, probe)
    return time.monotonic() - since


@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_services_with_their_own_address_survive_their_registration_node(
    cluster: Cluster, leads: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    wait_for_level(cluster)
    lost = cluster.leader() if leads else cluster.followers()[0]
    others = [node for node in cluster.running() if node is not lost]
    with Application() as app:
        url = f"http://127.0.0.1:{app.server_port}"
        register(lost, "probed", address="10.0.0.9", check={"HTTP": f"{url}/one", "Interval": "1s"})
        register(lost, "beating", address="10.0.0.8", check={"TTL": "60s", "Status": "passing"})
        register(lost, "here", check={"TTL": "60s", "Status": "passing"})
        for number, node in enumerate(cluster.running()):
            check = {"HTTP": f"{url}/many", "Interval": "1s"}
            register(node, "many", address=f"10.0.1.{number}", check=check, service_id=f"many-{number}")
        wait_until("all pass", lambda: len(places(others[0], "many")) == 3)
        wait_until(
            "all pass", lambda: places(others[0], "probed") == places(others[1], "here") == [lost.name]
        )
        with watched(others, probed=1, beating=1, many=3) as watchers:
            lost.kill()
            killed = time.monotonic()
            times = app.times["/one"]
            asked = len(times)
            critical_s = [
                seconds_until("what was on it fails", killed, lambda node=node: is_lost(node, "here"))  # type: ignore[misc]
                for node in others
            ]
            wait_until("it is probed on", lambda: len(times) > asked)
            probed_s = times[asked] - killed
            lost.start()
            wait_until("it is back", lost.is_ready)
            wait_until("its host is well again", lambda: places(others[0], "here") == [lost.name])
            asked, since = len(times), time.monotonic()
            wait_until("it is probed on", lambda: len(times) >= asked + 3)
            interval_s = (times[-1] - since) / (len(times) - asked)
        with capsys.disabled():
            print(f"\ncritical after {max(critical_s):.2f} s, probed on after {probed_s:.2f} s", end=" ")
        assert all(watcher.answers > 20 for watcher in watchers)
        for node in cluster.running():
            assert [lost.name] == places(node, "probed"), "nothing is stolen or doubled"
            assert 3 == len(places(node, "many"))
        assert interval_s > 0.6, "one node probes it, not two"
        if max(*critical_s, probed_s) > TAKEOVER_S:
            raise DeadlineMissed(f"the other nodes did not take over within {TAKEOVER_S:g} s")


def test_service_id_works_at_every_node(cluster: Cluster) -> None:
    wait_for_level(cluster)
    first, second, third = cluster.running()
    register(first, "web", address="10.0.0.9", check={"TTL": "60s"})
    put(second, "/v1/agent/check/pass/service:web?note=well")
    assert [first.name] == places(third, "web")
    put(third, "/v1/agent/check/update/service:web", {"Status": "warning", "Output": "hm"})
    assert [] == places(first, "web")
    register(second, "web", address="10.0.0.9", check={"TTL": "60s"})
    assert ([second.name], ["web"]) == (
        places(third, "web", ""),
        list(first.get("/v1/agent/services").json()),
    )
    (row,) = third.get("/v1/health/checks/web").json()
    assert ("warning", "hm") == (row["Status"], row["Output"])
    register(third, "web", address="10.0.0.7", check={"TTL": "60s"})
    assert [third.name] == places(first, "web", ""), "the host has replaced its instance"
    put(first, "/v1/agent/service/deregister/web")
    assert [] == places(third, "web", "")

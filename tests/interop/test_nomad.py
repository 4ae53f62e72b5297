"""Nomad 1.11 deploys a job on five clients, while an observer compares its allocations with the catalog."""

import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from tests.e2e.cluster import Cluster, Node, wait_until
from tests.interop.installed import needs
from tests.interop.managed import MANAGEMENT_TOKEN, MODES, call, isolated_cluster
from tests.interop.network import needs_namespace
from tests.interop.nomad_cluster import CLIENTS, JWKS_URL, Nomad, fetch, nomad_cluster

pytestmark = [pytest.mark.slow_client, needs("nomad", "haproxy"), needs_namespace()]

JOB = Path(__file__).with_name("nomad") / "web.nomad.hcl"
OBSERVED_S = (
    150  # five of Nomad's periodic syncs, in which a client removes the services that it does not know
)
GONE_WITHIN_S = 5
SERVICES = ("web", "worker")
_ALLOCATION = re.compile(r"_nomad-task-([0-9a-f-]{36})-")


class Observer:
    """Queries the nodes in turn, and records healthy allocations that are missing and stopped ones that are listed."""

    def __init__(self, cluster: Cluster, nomad: Nomad) -> None:
        self.problems: list[str] = []
        self.lookups = 0
        self.stopped: dict[str, float] = {}
        self.done = Event()
        self._nodes = list(cluster.nodes.values())
        self._nomad = nomad

    def run(self) -> None:
        """Observe until `done` is set."""
        while not self.done.wait(0.5):
            self._nodes.append(self._nodes.pop(0))
            healthy, started = self._healthy(), time.monotonic()
            listed = {name: _lookup(self._nodes[0], name) for name in SERVICES}
            healthy &= self._healthy()
            for name, passing in listed.items():
                if passing is None:
                    continue
                self.lookups += 1
                where = f"{time.strftime('%X')} {name} at {self._nodes[0].name}"
                self.problems += [
                    f"{where}: {one} is missing or fails" for one in healthy if not passing.get(one)
                ]
                self.problems += [
                    f"{where}: {one} is still listed"
                    for one in passing
                    if started - self.stopped.get(one, started) > GONE_WITHIN_S
                ]

    def _healthy(self) -> set[str]:
        allocations = self._nomad.get("job/web/allocations")
        for one in allocations:
            if one["TaskStates"] and one["TaskStates"]["server"]["State"] == "dead":
                self.stopped.setdefault(one["ID"], time.monotonic())
        return {
            one["ID"]
            for one in allocations
            if one["DesiredStatus"] == "run" and (one["DeploymentStatus"] or {}).get("Healthy")
        }


def _lookup(node: Node, name: str) -> dict[str, bool] | None:
    """Map the listed allocations to whether they pass. Return None while the node is down or has no leader."""
    try:
        reply = node.get(f"/v1/health/service/{name}", X_Consul_Token=MANAGEMENT_TOKEN)
    except OSError:
        return None
    if reply.status >= 500:
        return None
    return {
        _ALLOCATION.match(row["Service"]["ID"])[1]: all(
            check["Status"] == "passing" for check in row["Checks"]
        )
        for row in reply.json()
    }


def _wait(what: str, probe: Callable[[], Any]) -> Any:
    """Like `wait_until`, but slowly and patiently: Nomad takes seconds for each step."""
    return wait_until(what, lambda: probe() or time.sleep(0.5), 150)


def _submit(nomad: Nomad, release: str, canaries: int = 0) -> None:
    variables = {"release": release, "canaries": canaries, "python": sys.executable}
    nomad.run(
        "job", "run", "-detach", *(f"-var={name}={value}" for name, value in variables.items()), str(JOB)
    )


def _deployment(nomad: Nomad, version: int, healthy: int) -> dict[str, Any] | None:
    """Return the deployment of this job version once it has that many healthy allocations."""
    found = nomad.get("job/web/deployment")
    if not found or found["JobVersion"] != version:
        return None
    assert "failed" != found["Status"], [one["TaskStates"] for one in nomad.get("job/web/allocations")]
    return found if found["TaskGroups"]["web"]["HealthyAllocs"] >= healthy else None


def _tags(node: Node) -> list[list[str]]:
    return sorted(row["Service"]["Tags"] for row in call(node, "health/service/web?passing"))


def _check_deployed(nomad: Nomad, version: int, release: str) -> None:
    _wait(f"{release} is deployed", lambda: _deployment(nomad, version, len(CLIENTS)))
    _wait(f"only {release} is listed", lambda: _tags(nomad.node) == [["live", release]] * len(CLIENTS))


def _check_templates(node: Node, greeting: str) -> None:
    """Each task's file follows a key and the list of instances."""
    call(node, "kv/web/greeting", greeting.encode())
    instances = [f"{row['ServiceAddress']}:{row['ServicePort']}" for row in call(node, "catalog/service/web")]
    expected = {greeting, *instances}
    _wait(
        "templates are rendered",
        lambda: all(set(fetch(f"http://{one}/page").split()) == expected for one in instances),
    )


def _check_canary(nomad: Nomad) -> None:
    _submit(nomad, "v2", canaries=1)
    deployment = _wait("the canary is healthy", lambda: _deployment(nomad, 1, 1))
    assert [["canary", "v2"]] + [["live", "v1"]] * len(CLIENTS) == _tags(nomad.node)
    nomad.run("deployment", "promote", "-detach", deployment["ID"])
    _check_deployed(nomad, 1, "v2")


def _check_update_with_leader_kill(cluster: Cluster, nomad: Nomad, leader: Node) -> None:
    """The update finishes on two nodes. The killed one is in the load balancers, but no client's only node."""
    _submit(nomad, "v3")
    _wait("the update is under way", lambda: _deployment(nomad, 2, 1))
    _wait(f"{leader.name} leads", lambda: _lead(leader))
    leader.kill()
    _check_deployed(nomad, 2, "v3")
    cluster.start(leader.name)


def _lead(node: Node) -> bool:
    """Return whether the node leads. If it does not, request a transfer of leadership to it."""
    if call(node, "raftreg/status")["Leader"] == node.name:
        return True
    node.request("POST", f"/v1/operator/raft/transfer-leader?id={node.name}", X_Consul_Token=MANAGEMENT_TOKEN)
    return False


def _logins(node: Node) -> int:
    return len(call(node, "acl/tokens?authmethod=nomad-workloads"))


def _scenario(mode: str, folder: Path) -> Observer:
    with isolated_cluster(folder, mode) as cluster:
        leader, *followers = cluster.running()
        _wait(f"{leader.name} leads", lambda: _lead(leader))
        with nomad_cluster(cluster, followers, mode, folder) as nomad, ThreadPoolExecutor() as pool:
            if mode == "deny":
                nomad.run("setup", "consul", "-y", f"-jwks-url={JWKS_URL}")
            call(nomad.node, "kv/web/greeting", b"hello")
            _submit(nomad, "v1")
            _check_deployed(nomad, 0, "v1")
            assert set(CLIENTS) == {row["ServiceAddress"] for row in call(nomad.node, "catalog/service/web")}
            observer, end = Observer(cluster, nomad), time.monotonic() + OBSERVED_S
            observing = pool.submit(observer.run)
            try:
                _check_templates(nomad.node, "hi")
                # The allocations of the next releases log in with JWTs that a new key signed.
                nomad.run("operator", "root", "keyring", "rotate", "-now")
                assert 2 == len(json.loads(fetch(JWKS_URL))["keys"])
                _check_canary(nomad)
                _check_update_with_leader_kill(cluster, nomad, leader)
                _check_templates(nomad.node, "bye")
                time.sleep(max(0, end - time.monotonic()))
                assert mode == "off" or _logins(nomad.node) >= len(CLIENTS)
                nomad.run("job", "stop", "-detach", "web")
                _wait("all tasks have stopped", lambda: len(observer.stopped) == 3 * len(CLIENTS))
                time.sleep(GONE_WITHIN_S + 2)
            finally:
                observer.done.set()
                print(*observer.problems, sep="\n")
            observing.result()
            assert {"consul", "nomad", "nomad-client"} == set(call(nomad.node, "catalog/services"))
            assert len(CLIENTS) == len(call(nomad.node, "health/service/nomad-client?passing"))
            return observer


@pytest.fixture(scope="module")
def scenarios(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, Future[Observer]]]:
    """The selected ACL modes run at the same time, each in its own thread and namespace."""
    modes = [item.callspec.params["mode"] for item in request.session.items if item.path == request.path]
    with ThreadPoolExecutor() as pool:
        yield {mode: pool.submit(_scenario, mode, tmp_path_factory.mktemp(mode)) for mode in modes}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("mode", MODES)
def test_the_catalog_follows_the_allocations(scenarios: dict[str, Future[Observer]], mode: str) -> None:
    """Through a canary, a key rotation and a rolling update with a leader kill, the catalog lists exactly what runs."""
    observer = scenarios[mode].result()
    print(f"{observer.lookups} lookups")
    assert [] == observer.problems
    assert observer.lookups >= 50

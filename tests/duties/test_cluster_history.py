"""The leader's history of recent samples and elections."""

from dataclasses import replace

from raftreg import __version__
from raftreg.duties.cluster_history import STATS_CALL, VIEW_CALL, ClusterDuty, NodeStatsDuty
from raftreg.state.commands import KVSet, LevelRaise
from raftreg.versions import LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test


@async_test(run)
async def test_view_reports_samples_elections_and_members(node: Node, *, monkeypatch):
    registry, now = node.registry, 100.0
    monkeypatch.setattr(registry.clock, "now", lambda: now)
    duty = ClusterDuty(registry)
    registry.on_leader_call(VIEW_CALL, duty.on_view)
    registry.on_leader_call(STATS_CALL, duty.on_figures)
    await registry.write(LevelRaise(LEVEL_MAX))
    await NodeStatsDuty(registry, lambda: 7).step()
    await duty.step()
    for number in range(3):
        await registry.write(KVSet(str(number), b""))
    now += 2.0
    await duty.step()
    status = registry.consensus.status()
    now += 0.3
    monkeypatch.setattr(registry.consensus, "status", lambda: replace(status, leader_name=None))
    await duty.step()
    now += 0.2
    monkeypatch.setattr(registry.consensus, "status", lambda: replace(status, leader_name="n2", term=5))
    await duty.step()
    now += 4.0
    monkeypatch.setattr(registry.consensus, "status", lambda: replace(status, leader_name="n2", term=7))
    await duty.step()
    found = (await node.get("/v1/raftreg/cluster")).json
    (member,) = found["Members"]
    assert ("n1", "voter", True, 0) == tuple(member[name] for name in ("Name", "Role", "Alive", "Lag"))
    assert (__version__, 0, 7) == tuple(member[name] for name in ("Version", "SnapshotIndex", "DiskFree"))
    sample, _ = found["Samples"]
    assert (2.0, 0) == (sample["Writes"], sample["Lag"])
    assert 0 <= sample["CommitP50Ms"] <= sample["CommitP99Ms"] < 1000
    assert [] == (await node.get("/v1/raftreg/cluster?samples=0")).json["Samples"]
    assert found["Samples"][-1:] == (await node.get("/v1/raftreg/cluster?samples=1")).json["Samples"]
    first, second, again = found["Elections"]
    assert ("n1", None, None) == (first["Leader"], first["Before"], first["GapMs"])
    assert ("n2", "n1", 5, 200) == (second["Leader"], second["Before"], second["Term"], second["GapMs"])
    assert ("n2", "n2", 7, 4000) == (again["Leader"], again["Before"], again["Term"], again["GapMs"])


@async_test(run)
async def test_a_member_whose_connection_has_just_closed_is_not_alive(node: Node, *, monkeypatch):
    status = node.registry.consensus.status()
    killed = replace(status.peers[0], id="n2", name="n2", connected=False, last_contact_s=0.1)
    monkeypatch.setattr(
        node.registry.consensus, "status", lambda: replace(status, peers=(*status.peers, killed))
    )
    assert [True, False] == [member["Alive"] for member in ClusterDuty(node.registry).view()["Members"]]


LAGS = {"n2": 1, "n3": 0}


@async_test(run)
async def test_each_sample_has_the_lag_of_each_other_member_that_has_responded(node: Node, *, monkeypatch):
    registry = node.registry
    await registry.write(KVSet("a", b""))
    status = registry.consensus.status()
    own = status.peers[0]
    behind = [
        replace(own, id=f"{name}.x", name=name, match_index=status.last_index - lag)
        for name, lag in LAGS.items()
    ]
    dead = replace(own, id="n4.x", name="n4", match_index=0, last_contact_s=None)
    monkeypatch.setattr(registry.consensus, "status", lambda: replace(status, peers=(own, *behind, dead)))
    duty = ClusterDuty(registry)
    monkeypatch.setattr(registry.clock, "now", lambda: 1e9)
    await duty.step()
    *_, greatest, lags = duty.view()["Samples"][0]
    assert (max(LAGS.values()), LAGS) == (greatest, lags)
    assert [0, 1, 0, None] == [member["Lag"] for member in duty.view()["Members"]]


@async_test(run)
async def test_restarted_node_inherits_the_leaders_history(node: Node):
    registry = node.registry
    await registry.write(LevelRaise(LEVEL_MAX))
    duty = ClusterDuty(registry)
    duty._samples.append([2000, 1.0, None, None, None, {}])
    duty._elections.extend([[1900, 7, "n2", None, None]])
    samples = [[time, 5.0, None, None, 0, {}] for time in (1000, 2000, 3000)]
    elections = [[500, 6, "n1", None, None], [800, 7, "n2", "n1", 90]]

    async def view(caller: str, payload: object) -> object:
        return {"Samples": samples, "Elections": elections}

    async def figures(caller: str, payload: object) -> object:
        return None

    registry.on_leader_call(VIEW_CALL, view)
    registry.on_leader_call(STATS_CALL, figures)
    figures_duty = NodeStatsDuty(registry, lambda: 7, duty.take_over)
    await figures_duty.step()
    samples.clear()
    await figures_duty.step()
    assert [1000, 2000] == [row[0] for row in duty.view()["Samples"]]
    assert elections == duty.view()["Elections"]


@async_test(run)
async def test_a_follower_adopts_the_failover_time_of_each_new_leader(node: Node):
    """Otherwise it would report its own measurement once it leads."""
    await node.registry.write(LevelRaise(LEVEL_MAX))
    follower, term = ClusterDuty(node.registry), node.registry.consensus.status().term
    leaders_view = {"Term": term - 1, "Samples": [], "Elections": []}

    async def view(caller: str, payload: object) -> object:
        return leaders_view

    node.registry.on_leader_call(VIEW_CALL, view)
    node.registry.on_leader_call(STATS_CALL, follower.on_figures)
    duty = NodeStatsDuty(node.registry, lambda: 7, follower.take_over)
    await duty.step()
    follower._elections.append([830, term, "n2", "n1", 120])
    leaders_view |= {"Term": term, "Elections": [[800, term, "n2", "n1", 90]]}
    await duty.step()
    assert [[800, term, "n2", "n1", 90]] == follower.view()["Elections"]


@async_test(run)
async def test_a_follower_copies_the_leaders_commit_latencies_and_lags(node: Node):
    await node.registry.write(LevelRaise(LEVEL_MAX))
    leader, follower = ClusterDuty(node.registry), ClusterDuty(node.registry)
    leader._samples.append([2300, 5.0, 1.5, 4.0, 3, {"n2": 3}])
    follower._samples.extend([time, 5.0, None, None, None, {}] for time in (1000, 2000))
    node.registry.on_leader_call(STATS_CALL, leader.on_figures)
    await NodeStatsDuty(node.registry, lambda: 7, on_samples=follower.copy_latencies).step()
    assert [[None, None, None, {}], [1.5, 4.0, 3, {"n2": 3}]] == [
        row[2:] for row in follower.view()["Samples"]
    ]

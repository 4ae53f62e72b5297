"""A step of a rollout passes only on evidence, and instances are chosen by identity."""

import asyncio
from functools import partial

import pytest

from raftreg.duties.checks import CheckDuty
from raftreg.duties.messages import Heartbeat
from raftreg.errors import NoLeader
from raftreg.model import SERF_HEALTH, Check, Node, Probe, Service
from raftreg.registry import rollout_fetches
from raftreg.state.commands import AbsenceSet, CheckUpdate, Deregister, LevelRaise, Move, Register
from raftreg.state.configuration.rollout_targets import TargetFetch
from raftreg.state.configuration.rollouts import KeyChange, Rollout, RolloutEnd, RolloutFetch, RolloutStart
from raftreg.state.outages import TTL_EXPIRED
from raftreg.versions import HEALTH_ONLY_ROLLOUTS, OUTAGE_EVIDENCE, ROLLOUT_EVIDENCE
from tests.asynchronous import async_test
from tests.configuration.center import run
from tests.configuration.test_rollouts import (
    CHANGES,
    NEW,
    OLD,
    Leader,
    fetch,
    prepare,
    start,
    state_of,
    write,
)
from tests.state.restores import restore_commands

run_at_level_8 = partial(run, level=ROLLOUT_EVIDENCE - 1)


async def status(center, rollout, node="c"):
    return (await center.ok("GET", f"rollouts/{rollout['ID']}", node=node)).json


async def add_host(center, number, service="api", instance="api"):
    name = f"h{number}"
    await write(
        center, Register(name, Node(name, "", f"198.51.100.{number}"), Service(name, instance, service))
    )


async def read_from(center, number, instance):
    """Return app/a as the host with that number gets it."""
    target = f"/v1/raftreg/kv/value/app/?recurse&instance={instance}"
    rows = (await center.ask("c", "GET", target, client=f"198.51.100.{number}")).json
    return "old" if [row["Key"] for row in rows] == list(OLD) else "new"


@async_test(run)
async def test_the_wait_begins_when_every_key_was_fetched(center, *, monkeypatch):
    await prepare(center)
    rollout, leader = await start(center, Steps=[25], Wait="10s"), Leader(center, "a", monkeypatch)
    for query in ("", "instance=w3", "instance=w2&peek"):
        await center.values(query)
    await leader.after(100)
    (listed,) = (await center.ok("GET", "rollouts")).json
    assert listed["Waiting"].startswith('the instance "w2" has not fetched the new values')
    for key in "ac":
        await center.ok("GET", f"value/app/{key}?instance=w2")
    await leader.after(100)
    found = await status(center, rollout)
    assert 'the instance "w2" has not fetched the key "app/b"' in found["Waiting"]
    assert [("w2", None, None)] == [
        (one["Instance"], one["Version"], one["FetchedAt"]) for one in found["Targets"]
    ]
    assert 404 == (await center.call("GET", "value/app/b?instance=w2")).status
    await leader.after(9)
    (target,) = (await status(center, rollout))["Targets"]
    assert (rollout["CreateIndex"], "healthy", "192.0.2.2") == (
        target["Version"],
        target["Health"],
        target["Address"],
    )
    await leader.after(1)
    found = await status(center, rollout)
    assert ("promoted", target | {"Health": None}) == (found["Status"], found["Targets"][0])


@async_test(run)
async def test_a_health_only_rollout_needs_health_but_no_fetches(center, *, monkeypatch):
    await prepare(center)
    leader = Leader(center, "a", monkeypatch)
    failing = await start(center, Steps=[25], Wait="10s", HealthOnly=True)
    await write(center, Deregister("c", "w2"))
    await leader.after(10)
    assert "aborted" == (await status(center, failing))["Status"]
    rollout = await start(center, Steps=[25], Wait="10s", HealthOnly=True)
    assert "fetches are not required" in (await status(center, rollout))["Waiting"]
    await leader.after(10)
    assert "all steps passed on health alone" == (await status(center, rollout))["Reason"]
    assert NEW == await center.values()


@async_test(partial(run, level=HEALTH_ONLY_ROLLOUTS - 1))
async def test_a_health_only_rollout_needs_its_feature_level(center):
    await prepare(center)
    body = {"Service": "web", "Changes": CHANGES, "Steps": [50], "HealthOnly": True}
    assert f"feature level {HEALTH_ONLY_ROLLOUTS}" in (await center.call("POST", "rollouts", body)).text
    await start(center, Steps=[50], HealthOnly=False)


@async_test(run)
async def test_a_step_that_waits_long_for_a_fetch_names_the_options(center, *, monkeypatch):
    await prepare(center)
    rollout = await start(center, Steps=[25])
    began_s = (center.state.times.of(rollout["ModifyIndex"]) or 0) / 1000
    monkeypatch.setattr(center.contexts["c"].clock, "wall", lambda: began_s + 1)
    assert "--health-only" not in (await status(center, rollout))["Waiting"]
    monkeypatch.setattr(center.contexts["c"].clock, "wall", lambda: began_s + 60)
    waiting = (await status(center, rollout))["Waiting"]
    assert "--health-only" in waiting
    assert "--fetch" in waiting


@async_test(run)
async def test_fetches_share_a_write_and_are_written_once(center):
    await prepare(center)
    await start(center, Percent=100)
    index = center.state.index
    for _ in range(3):
        await asyncio.gather(*(fetch(center, f"w{number}") for number in (2, 3, 4, 5)))
    assert index + 1 == center.state.index


@async_test(run)
async def test_a_fetch_is_recorded_after_a_failed_write(center, *, monkeypatch):
    await prepare(center)
    rollout, reporter = await start(center, Percent=1), center.contexts["b"].registry.fetches
    working = reporter._write

    async def fail_once(command):
        reporter._write = working
        raise NoLeader("no leader")

    reporter._write = fail_once
    monkeypatch.setattr(rollout_fetches, "_RETRY_S", 0)
    await fetch(center, "w2")
    assert (await status(center, rollout))["Targets"][0]["Version"]


@async_test(run)
async def test_failures_restart_the_timer_and_add_up(center, *, monkeypatch):
    await prepare(center)
    rollout, leader = (
        await start(center, Steps=[10], Wait="10s", Grace="5s"),
        Leader(center, "a", monkeypatch),
    )
    await fetch(center, "w2")
    for _ in range(2):
        await leader.after(9)
        await write(center, CheckUpdate("c", "w2", "critical", ""))
        await leader.after(2)
        await write(center, CheckUpdate("c", "w2", "passing", ""))
    await leader.after(9)
    assert "running" == (await state_of(center, rollout))[0]
    await write(center, CheckUpdate("c", "w2", "critical", ""))
    await leader.after(1)
    assert "aborted" == (await state_of(center, rollout))[0]


@async_test(run)
async def test_a_failure_between_two_polls_restarts_the_timer(center, *, monkeypatch):
    await prepare(center)
    rollout, leader = await start(center, Steps=[10], Wait="10s"), Leader(center, "a", monkeypatch)
    await fetch(center, "w2")
    await leader.after(9)
    # Status changes have a resolution of a millisecond.
    await asyncio.sleep(0.005)
    for result in ("critical", "passing"):
        await write(center, CheckUpdate("c", "w2", result, ""))
    await leader.after(9)
    assert "running" == (await state_of(center, rollout))[0]
    await leader.after(1)
    assert "promoted" == (await state_of(center, rollout))[0]


@pytest.mark.parametrize(
    ("fault", "repair"),
    [
        (AbsenceSet("c", True), AbsenceSet("c", False)),
        (CheckUpdate("c", SERF_HEALTH, "critical", ""), CheckUpdate("c", SERF_HEALTH, "passing", "")),
        (CheckUpdate("c", "w2", "unknown", ""), CheckUpdate("c", "w2", "passing", "")),
    ],
)
@async_test(run)
async def test_unknown_health_holds_the_step_without_aborting(center, *, fault, repair, monkeypatch):
    await prepare(center)
    rollout, leader = await start(center, Steps=[10], Wait="10s"), Leader(center, "a", monkeypatch)
    await fetch(center, "w2")
    await leader.after(9)
    await write(center, fault)
    await leader.after(100)
    assert "has unknown health" in (await status(center, rollout))["Waiting"]
    await write(center, repair)
    await leader.after(9)
    assert "running" == (await state_of(center, rollout))[0]
    await leader.after(1)
    assert "promoted" == (await state_of(center, rollout))[0]


@async_test(run)
async def test_heartbeats_through_other_members_let_the_step_pass(center, *, monkeypatch):
    await prepare(center)
    await write(center, LevelRaise(OUTAGE_EVIDENCE))
    check = Check("c", "w2", "w2", "passing", service_id="w2", probe=Probe("ttl", ttl_s=600))
    await write(center, Register("c", checks=(check,)))
    rollout = await start(center, Steps=[10], Wait="10s")
    leader = Leader(center, "a", monkeypatch)
    await fetch(center, "w2")
    await write(center, AbsenceSet("c", True))
    await leader.after(100)
    assert "has unknown health" in (await status(center, rollout))["Waiting"]
    checks = CheckDuty(center.contexts["a"].registry, lambda: None)
    await checks.on_heartbeat("b", Heartbeat("c", "w2", "passing", "").payload())
    await leader.after(11)
    assert "promoted" == (await state_of(center, rollout))[0]


@pytest.mark.parametrize(("has_failed_over", "expected"), [(True, "aborted"), (False, "running")])
@async_test(run)
async def test_a_moved_instance_that_falls_silent_aborts(center, *, has_failed_over, expected, monkeypatch):
    """Without a heartbeat through another member, the client may be healthy and know only the lost one."""
    await prepare(center)
    await write(center, LevelRaise(OUTAGE_EVIDENCE))
    check = Check("c", "w2", "w2", "passing", service_id="w2", probe=Probe("ttl", ttl_s=600))
    for command in (Register("c", checks=(check,)), AbsenceSet("c", True), Move("c", "b", ("w2",))):
        await write(center, command)
    rollout = await start(center, Steps=[10], Wait="10s")
    leader = Leader(center, "a", monkeypatch)
    if has_failed_over:
        checks = CheckDuty(center.contexts["a"].registry, lambda: None)
        await checks.on_heartbeat("b", Heartbeat("b", "w2", "passing", "").payload())
    index = center.state.catalog.host("b").checks["w2"].modify_index
    await write(center, CheckUpdate("b", "w2", "critical", TTL_EXPIRED, expected_modify_index=index))
    await leader.after(100)
    assert (expected, ["w2"]) == await state_of(center, rollout)


@async_test(run)
async def test_a_restore_discards_the_fetches(center, *, monkeypatch):
    await prepare(center)
    rollout = await start(center, Steps=[10], Wait="1s")
    await fetch(center, "w2")
    late = TargetFetch(rollout["ID"], "w2", b"\7", "w2", "", center.state.index)
    backup = b"".join(center.state.freeze_archive()())
    for command in (*restore_commands(backup, chunk_size=len(backup)), RolloutFetch((late,))):
        await write(center, command)
    leader = Leader(center, "a", monkeypatch)
    await leader.after(100)
    assert "has not fetched" in (await status(center, rollout))["Waiting"]
    await fetch(center, "w2")
    await leader.after(1)
    assert "promoted" == (await state_of(center, rollout))[0]


@async_test(run)
async def test_hosts_with_the_same_id_are_separate_instances(center, *, monkeypatch):
    await prepare(center)
    for number in range(10):
        await add_host(center, number)
    reply = await center.call(
        "POST",
        "rollouts",
        {"Service": "api", "Instances": ["api"], "Changes": [{"Key": "app/a", "Value": "2"}]},
    )
    assert (400, True) == (reply.status, '"api~h0"' in reply.text)
    rollout, leader = (
        await start(center, Service="api", Steps=[10, 30], Wait="1s"),
        Leader(center, "a", monkeypatch),
    )
    assert ["api~h0"] == rollout["Instances"]
    assert ["old"] * 10 == [await read_from(center, number, "api") for number in range(1, 11)]
    await leader.after(100)
    assert ("running", ["api~h0"]) == await state_of(center, rollout)
    await write(center, Deregister("h9"))
    assert "new" == await read_from(center, 0, "api")
    await leader.after(1)
    assert ("running", ["api~h0", "api~h1", "api~h2"]) == await state_of(center, rollout)
    assert ["new", "old"] == [await read_from(center, 99, f"api~h{number}") for number in (2, 3)]
    await write(center, Deregister("h2"))
    await leader.after(3)
    assert 'the instance "api~h2" is gone' == (await status(center, rollout))["Reason"]


@pytest.mark.parametrize("service", ["api", "other"])
@async_test(run)
async def test_an_instance_that_joins_with_the_same_id_gets_nothing(center, *, service, monkeypatch):
    await prepare(center)
    await add_host(center, 1)
    rollout, leader = (
        await start(center, Service="api", Steps=[10], Wait="1s"),
        Leader(center, "a", monkeypatch),
    )
    assert (["api"], "new") == (rollout["Instances"], await read_from(center, 99, "api"))
    await add_host(center, 2, service)
    assert ["old", "old"] == [await read_from(center, number, "api") for number in (2, 99)]
    await leader.after(100)
    assert "must read with instance=api~h1" in (await status(center, rollout))["Waiting"]
    assert "new" == await read_from(center, 1, "api")
    await leader.after(1)
    assert "promoted" == (await state_of(center, rollout))[0]


@async_test(run_at_level_8)
async def test_steps_wait_for_the_feature_level(center, *, monkeypatch):
    await prepare(center)
    body = {"Service": "web", "Steps": [10], "Changes": [{"Key": "app/x", "Value": "2"}]}
    assert 409 == (await center.call("POST", "rollouts", body)).status
    changes = tuple(KeyChange(key, NEW.get(key)) for key in ("app/a", "app/b", "app/c"))
    await write(center, RolloutStart(Rollout("r", "web", changes, (), 10, (10, 50), 1.0)))
    rollout, leader = {"ID": "r"}, Leader(center, "a", monkeypatch)
    await fetch(center, "w2")
    await leader.after(100)
    assert "needs feature level 9" in (await status(center, rollout))["Waiting"]
    assert not center.state.kv_rollouts.targets
    await write(center, LevelRaise(ROLLOUT_EVIDENCE))
    await fetch(center, "w2")
    await leader.after(1)
    assert ("running", ["w2", "w3"]) == await state_of(center, rollout)


@async_test(run)
async def test_a_purge_removes_values_from_the_reasons_of_earlier_releases(center):
    await prepare(center)
    rollout = await start(center, Percent=1)
    await write(
        center, RolloutEnd(rollout["ID"], False, "invalid value for key \"app/a\": 'secret' is too long")
    )
    await center.ok("DELETE", "history/app/a")
    assert 'invalid value for key "app/a"' == (await status(center, rollout))["Reason"]


@async_test(run_at_level_8)
async def test_older_feature_levels_replay_an_unchanged_write_as_an_abort(center):
    await prepare(center)
    rollout = await start(center, Percent=1)
    await center.set("app/a", OLD["app/a"])
    assert "aborted" == (await state_of(center, rollout))[0]


async def roll_back_beside_a_rollout(center):
    await prepare(center)
    await center.rule("app2/")
    below = await start(center, Percent=1)
    beside = await start(center, Percent=1, Changes=[{"Key": "app2/a", "Value": "2"}])
    reply = await center.call("POST", "rollback", {"Prefix": "app/", "To": center.state.index})
    assert "running" == (await state_of(center, beside))[0]
    return below, reply


@async_test(run)
async def test_a_rollback_of_a_prefix_aborts_the_rollouts_below_it(center):
    rollout, reply = await roll_back_beside_a_rollout(center)
    assert ([], [rollout["ID"]]) == (reply.json["Keys"], reply.json["AbortedRollouts"])
    assert ("aborted", OLD) == ((await state_of(center, rollout))[0], await center.values("instance=w2"))


@async_test(run_at_level_8)
async def test_a_rollback_names_a_rollout_that_the_feature_level_cannot_abort(center):
    rollout, reply = await roll_back_beside_a_rollout(center)
    assert (409, True) == (reply.status, rollout["ID"] in reply.text)

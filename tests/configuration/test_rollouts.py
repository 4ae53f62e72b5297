"""Staged rollouts, and the leader's duty that advances and aborts them."""

import asyncio

import pytest

from raftreg.duties.rollouts import RolloutDuty
from raftreg.model import SERF_HEALTH, Check, Service
from raftreg.state.commands import CheckUpdate, Deregister, Register, Rehome
from raftreg.state.host_checks import as_host_check
from tests.asynchronous import async_test
from tests.configuration.center import run

OLD = {"app/a": b"1", "app/b": b"1"}
NEW = {"app/a": b"2", "app/c": b"3"}
CHANGES = [
    {"Key": "app/a", "Value": "2"},
    {"Key": "app/b", "Delete": True},
    {"Key": "app/c", "Base64": "Mw=="},
]


async def write(center, command):
    await center.contexts["a"].registry.write(command)


async def prepare(center):
    """Instances w1 to w5 on node c, of which w1 is critical."""
    await center.rule(Format="json")
    for key, value in OLD.items():
        await center.set(key, value)
    for name in ("w1", "w2", "w3", "w4", "w5"):
        check = Check("c", name, name, "critical" if name == "w1" else "passing", service_id=name)
        service = Service("c", name, "web", address=f"192.0.2.{name[1]}")
        await write(center, Register("c", service=service, checks=(check,)))


async def start(center, **fields):
    return (await center.ok("POST", "rollouts", {"Service": "web", "Changes": CHANGES, **fields})).json


async def fetch(center, *instances):
    for instance in instances:
        assert NEW == await center.values(f"instance={instance}")


async def state_of(center, rollout):
    found = (await center.ok("GET", f"rollouts/{rollout['ID']}")).json
    return found["Status"], found["Instances"]


class Leader:
    """The rollout duty of a node, on a clock that the test moves."""

    def __init__(self, center, name, monkeypatch):
        self.now, registry = 0.0, center.contexts[name].registry
        monkeypatch.setattr(registry.clock, "now", lambda: self.now)
        self._duty = RolloutDuty(registry, lambda: None)

    async def after(self, seconds):
        await self._duty.step()
        self.now += seconds
        await self._duty.step()


@async_test(run)
async def test_only_chosen_instances_read_the_new_values_until_promotion(center):
    await prepare(center)
    rollout = await start(center, Percent=26, Who="alice", Why="faster")
    assert (["w2", "w3"], list("abc")) == (rollout["Instances"], [key[4:] for key in rollout["Keys"]])
    assert [NEW, OLD, OLD] == [await center.values(query) for query in ("instance=w2", "instance=w4", "")]
    assert 404 == (await center.call("GET", "value/app/b?instance=w2")).status
    reply = await center.ok("POST", f"rollouts/{rollout['ID']}/promote")
    assert ("promoted", NEW) == (reply.json["Status"], await center.values())
    for key in rollout["Keys"]:
        newest = (await center.history(key))[0]
        assert [reply.json["ModifyIndex"], "promote", "alice", "faster"] == [
            newest[name] for name in ("Index", "Kind", "Who", "Why")
        ]
    assert 409 == (await center.call("POST", f"rollouts/{rollout['ID']}/abort")).status
    assert 404 == (await center.call("POST", "rollouts/unknown/abort")).status


@pytest.mark.parametrize("target", ["app/a?raw", "app/?recurse"])
@async_test(run)
async def test_start_and_abort_wake_the_chosen_instances_only(center, *, target):
    await prepare(center)

    async def watch(instance):
        first = await center.ok("GET", f"value/{target}&instance={instance}")
        index = first.headers["X-Consul-Index"]
        task = asyncio.create_task(center.ok("GET", f"value/{target}&instance={instance}&index={index}"))
        await asyncio.sleep(0.01)
        return first.text, task

    (old, chosen), (_, other) = await watch("w2"), await watch("w3")
    rollout = await start(center, Instances=["w2"])
    assert old != (await chosen).text
    _, chosen = await watch("w2")
    await center.ok("POST", f"rollouts/{rollout['ID']}/abort")
    assert (old, False) == ((await chosen).text, other.done())
    other.cancel()


@pytest.mark.parametrize(
    ("method", "target", "body", "status"),
    [
        ("PUT", "/v1/kv/app/a", b"5", "aborted"),
        ("PUT", "/v1/kv/app/a?flags=1", b"1", "aborted"),
        ("PUT", "/v1/kv/app/a", b"1", "running"),
        ("DELETE", "/v1/kv/app/c", None, "running"),
        ("DELETE", "/v1/kv/app/c?recurse", None, "running"),
        (
            "PUT",
            "/v1/txn",
            [{"KV": {"Verb": "set", "Key": key, "Value": "MQ=="}} for key in ("app/a", "app/x")],
            "running",
        ),
        ("PUT", "/v1/kv/app/a?cas=1", b"5", "running"),
        ("PUT", "/v1/kv/app/other", b"5", "running"),
        ("PUT", "/v1/txn", [{"KV": {"Verb": "delete-cas", "Key": "app/a", "Index": 1}}], "running"),
        ("DELETE", "/v1/kv/app?recurse", None, "aborted"),
        ("POST", "rollback", {"Prefix": "app/", "To": 1}, "aborted"),
        ("DELETE", "rules/app/", None, "aborted"),
    ],
)
@async_test(run)
async def test_a_write_that_changes_a_staged_key_aborts(center, *, method, target, body, status):
    await prepare(center)
    rollout = await start(center, Instances=["w2"])
    await center.call(method, target, body)
    assert status == (await state_of(center, rollout))[0]


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"Percent": 50}, 409),
        ({}, 400),
        ({"Percent": 101}, 400),
        ({"Steps": [50, 10]}, 400),
        ({"Percent": 5, "Instances": ["w2"]}, 400),
        ({"Percent": 5, "Changes": [{"Key": "app/x", "Value": "{"}]}, 400),
        ({"Percent": 5, "Changes": [{"Key": "app/x"}]}, 400),
        ({"Percent": 5, "Changes": [{"Key": "no-rule", "Value": "1"}]}, 400),
        ({"Percent": 5, "Changes": [{"Key": "app/x", "Value": "1"}], "Service": "none"}, 400),
        ({"Instances": ["w9"], "Changes": [{"Key": "app/x", "Value": "1"}]}, 400),
    ],
)
@async_test(run)
async def test_invalid_and_conflicting_rollouts_are_rejected(center, *, fields, status):
    await prepare(center)
    await start(center, Instances=["w2"])
    reply = await center.call("POST", "rollouts", {"Service": "web", "Changes": CHANGES, **fields})
    assert (status, 1) == (reply.status, len((await center.ok("GET", "rollouts")).json))


@async_test(run)
async def test_the_last_100_and_all_running_rollouts_are_kept(center):
    await prepare(center)
    first = await start(center, Percent=1, Changes=[{"Key": "app/x", "Value": "1"}])
    for _ in range(102):
        await center.ok("POST", f"rollouts/{(await start(center, Percent=1))['ID']}/abort")
    assert (100, "running") == (len(center.state.kv_rollouts.rollouts), (await state_of(center, first))[0])


@async_test(run)
async def test_steps_keep_their_instances_and_a_new_leader_restarts_the_timer(center, *, monkeypatch):
    await prepare(center)
    rollout, old = await start(center, Steps=[10, 75], Wait="60s"), Leader(center, "a", monkeypatch)
    await fetch(center, "w2")
    await old.after(59)
    assert ("running", ["w2"]) == await state_of(center, rollout)
    await write(center, CheckUpdate("c", "w1", "passing", ""))
    await old.after(1)
    await fetch(center, "w1", "w3", "w4")
    await old.after(59)
    center.cluster.elect("b")
    new = Leader(center, "b", monkeypatch)
    await old.after(100)
    await new.after(59)
    assert ("running", ["w1", "w2", "w3", "w4"]) == await state_of(center, rollout)
    await new.after(1)
    assert ("promoted", NEW) == ((await state_of(center, rollout))[0], await center.values())


@pytest.mark.parametrize(
    "fault",
    [
        CheckUpdate("c", "w2", "critical", ""),
        Deregister("c", "w2"),
        Register("b", checks=(as_host_check(Check("b", "disk", "disk"), "192.0.2.2"),)),
    ],
)
@async_test(run)
async def test_an_unhealthy_instance_holds_the_step_and_aborts_after_the_grace(center, *, fault, monkeypatch):
    await prepare(center)
    rollout, leader = await start(center, Steps=[10], Wait="1s"), Leader(center, "a", monkeypatch)
    await write(center, fault)
    await leader.after(2.5)
    assert NEW == await center.values("instance=w2")
    await leader.after(0.5)
    assert OLD == await center.values("instance=w2")
    assert '"w2"' in (await center.ok("GET", f"rollouts/{rollout['ID']}")).json["Reason"]


@async_test(run)
async def test_an_instance_whose_raftreg_node_failed_is_not_unhealthy(center, *, monkeypatch):
    await prepare(center)
    rollout, leader = await start(center, Instances=["w2"]), Leader(center, "a", monkeypatch)
    await write(center, Register("b", service=Service("b", "w2", "other", address="192.0.2.77")))
    for command in (CheckUpdate("c", SERF_HEALTH, "critical", ""), Rehome("c", "b")):
        await write(center, command)
        await leader.after(10)
    assert ("running", ["w2"]) == await state_of(center, rollout)


@async_test(run)
async def test_values_that_a_newer_rule_rejects_are_not_promoted(center, *, monkeypatch):
    await prepare(center)
    rollout = await start(center, Steps=[10], Wait="1s")
    await fetch(center, "w2")
    await center.rule(Schema={"maximum": 1})
    assert 400 == (await center.call("POST", f"rollouts/{rollout['ID']}/promote")).status
    await Leader(center, "a", monkeypatch).after(1)
    assert ("aborted", OLD) == ((await state_of(center, rollout))[0], await center.values())
    assert 'invalid value for key "app/a"' == center.state.kv_rollouts.rollouts[rollout["ID"]].reason

"""The leader's check duty: TTLs, deregistration of critical services, and aliases."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from raftreg.duties.check_changes import CHANGED_MAX, CheckChangeTracker
from raftreg.duties.checks import OUTPUT_MAX, CheckDuty
from raftreg.duties.deadlines import AT_ONCE_MAX
from raftreg.duties.messages import Heartbeat
from raftreg.duties.ttl import OUTPUT_SYNC_S
from raftreg.errors import NotLeader, Refused
from raftreg.model import Service
from raftreg.state.commands import CheckUpdate, Deregister
from raftreg.state.queries import NodeServices
from tests.asynchronous import async_test
from tests.duties.in_memory import DutyStage, alias_check, ttl_check

WEB = Service("n1", "web", "web", port=80)


class Scene(DutyStage[CheckDuty]):
    """A stage with the duty on it."""

    def __init__(self) -> None:
        super().__init__(CheckDuty)

    async def beat(self, check_id: str, status: str, output: str = "") -> None:
        """A heartbeat from node n2."""
        await self.duty.on_heartbeat("n2", Heartbeat("n1", check_id, status, output).payload())


def run(scenario: Callable[[Scene], Awaitable[None]]) -> None:
    """Run a scenario on a fresh scene."""

    async def main() -> None:
        scene = Scene()
        await scene.consensus.start()
        await scenario(scene)

    asyncio.run(main())


@async_test(run)
async def test_ttl_expires_after_its_time_and_not_before(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    assert 10.0 >= await scene.at(0) > 0
    scene.clock.time = 1009.0
    index = scene.registry.state.index
    await scene.beat("c", "passing")
    assert index == scene.registry.state.index
    await scene.at(18.9)
    assert "passing" == scene.check("n1", "c").status
    await scene.at(19.1)
    check = scene.check("n1", "c")
    assert ("critical", "TTL expired") == (check.status, check.output)


@async_test(run)
async def test_expiry_includes_the_latest_output_and_is_written_once(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    await scene.beat("c", "passing", "all well")
    await scene.at(11)
    expected = "TTL expired (last output before timeout follows): all well"
    assert expected == scene.check("n1", "c").output
    index = scene.registry.state.index
    for time in range(12, 100, 5):
        await scene.at(time)
    assert (index, expected) == (scene.registry.state.index, scene.check("n1", "c").output)


@async_test(run)
async def test_heartbeat_with_a_changed_status_is_written_to_the_log(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    await scene.at(11)
    await scene.beat("c", "passing", "back")
    check = scene.check("n1", "c")
    assert ("passing", "back") == (check.status, check.output)
    await scene.at(12)
    await scene.at(21)
    assert "passing" == scene.check("n1", "c").status


@async_test(run)
async def test_changed_output_alone_is_written_after_five_minutes(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 1000))
    await scene.at(0)
    for time in (1, 100, 200):
        scene.clock.time = 1000.0 + time
        await scene.beat("c", "passing", f"at {time}")
    assert "" == scene.check("n1", "c").output
    scene.clock.time = 1001.0 + OUTPUT_SYNC_S
    await scene.beat("c", "passing", "newest")
    assert "newest" == scene.check("n1", "c").output


@async_test(run)
async def test_new_reason_of_a_failure_is_written_once_it_lasts(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 1000))
    await scene.at(0)
    await scene.beat("c", "critical", "starting")
    for time, output in ((20, "at 20"), (40, "at 40"), (60, "database is down"), (65, "database is down")):
        scene.clock.time = 1000.0 + time
        await scene.beat("c", "critical", output)
    assert "starting" == scene.check("n1", "c").output
    scene.clock.time = 1070.0
    await scene.beat("c", "critical", "database is down")
    assert "database is down" == scene.check("n1", "c").output


@async_test(run)
async def test_new_leader_grants_a_full_ttl(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    scene.consensus.role = "follower"
    await scene.at(50)
    assert "passing" == scene.check("n1", "c").status
    scene.consensus.role = "leader"
    await scene.at(60)
    await scene.at(69)
    assert "passing" == scene.check("n1", "c").status
    await scene.at(71)
    assert "critical" == scene.check("n1", "c").status


@async_test(run)
async def test_replicated_status_change_restarts_the_ttl(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    scene.clock.time = 1009.0
    woken = scene.woken
    for status in ("warning", "passing", "warning"):
        await scene.registry.write(CheckUpdate("n1", "c", status, ""))
    assert woken + 1 == scene.woken
    await scene.at(9)
    await scene.at(18)
    assert "warning" == scene.check("n1", "c").status


@async_test(run)
async def test_removed_checks_are_forgotten(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    await scene.registry.write(Deregister("n1", check_id="c"))
    index = scene.registry.state.index
    await scene.at(11)
    assert index == scene.registry.state.index
    with pytest.raises(Refused) as caught:
        await scene.beat("c", "passing")
    assert 'CheckID "c" does not have associated TTL' == caught.value.text


@async_test(run)
async def test_malformed_heartbeats_are_rejected(scene: Scene) -> None:
    for payload in (None, [], ["n1", "c", "passing"], ["n1", "c", "passing", 1], {"node": "n1"}):
        with pytest.raises(Refused):
            await scene.duty.on_heartbeat("n2", payload)
    malformed: tuple[object, ...] = (None, {}, [None], ["n1"], [["n1"]], [["n1", "c", "d"]], [["n1", 1]])
    for again in malformed:
        with pytest.raises(Refused):
            await scene.duty.on_again("n2", again)


@async_test(run)
async def test_reregistration_restarts_all_timers(scene: Scene) -> None:
    failing = ttl_check("f", 10_000, status="critical", service_id="web", reap_s=60)
    await scene.register("n1", ttl_check("c", 10), failing, service=WEB)
    await scene.at(0)
    await scene.at(9)
    await scene.duty.on_again("n2", [["n1", "c"], ["n1", "gone"]])
    await scene.at(18)
    assert "passing" == scene.check("n1", "c").status
    await scene.at(20)
    assert "critical" == scene.check("n1", "c").status
    await scene.at(50)
    await scene.duty.on_again("n2", [["n1", "f"]])
    await scene.at(109)
    assert "critical" == scene.check("n1", "f").status
    await scene.at(111)
    assert () == (scene.registry.local(NodeServices("n1")).value or ((), None))[1]


@async_test(run)
async def test_critical_service_is_deregistered_after_its_delay(scene: Scene) -> None:
    check = ttl_check("c", 10_000, status="critical", service_id="web", reap_s=60)
    await scene.register("n1", check, service=WEB)
    await scene.at(0)
    await scene.registry.write(CheckUpdate("n1", "c", "passing", ""))
    await scene.at(50)
    await scene.registry.write(CheckUpdate("n1", "c", "critical", ""))
    await scene.at(51)
    await scene.at(110)
    found = scene.registry.local(NodeServices("n1")).value
    assert found is not None
    assert 1 == len(found[1])
    await scene.at(112)
    found = scene.registry.local(NodeServices("n1")).value
    assert found is not None
    assert () == found[1]


@async_test(run)
async def test_alias_has_the_worst_status_of_its_service(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 1000, service_id="web"), service=WEB)
    other = Service("n1", "other", "other")
    await scene.register("n1", alias_check("a", "other", AliasService="web"), service=other)
    seen = []
    for time, status in enumerate(("passing", "warning", "critical"), start=1):
        await scene.registry.write(CheckUpdate("n1", "c", status, "why"))
        await scene.at(time)
        alias = scene.check("n1", "a")
        seen.append((alias.status, alias.output))
    expected = [
        ("passing", "All checks passing."),
        ("warning", 'Aliased check "c" failing: why'),
        ("critical", 'Aliased check "c" failing: why'),
    ]
    assert expected == seen
    await scene.registry.write(Deregister("n1", service_id="web"))
    await scene.at(9)
    alias = scene.check("n1", "a")
    assert ("critical", "Service web could not be found on node n1") == (alias.status, alias.output)


@async_test(run)
async def test_alias_follows_the_instance_at_the_same_address(scene: Scene) -> None:
    web, side = Service("", "web", "web", address="10.1.0.1"), Service("", "s", "s", address="10.1.0.1")
    await scene.register("n1", alias_check("a", "s", AliasService="web"), service=side)
    seen = []

    async def look(time: float) -> None:
        await scene.at(time)
        seen.append(scene.check("n1", "a").output)

    await look(1)
    await scene.register("n2", ttl_check("c2", 1000, service_id="web"), service=web)
    await look(2)
    elsewhere = replace(web, address="10.1.0.2")
    await scene.register("n1", ttl_check("c1", 1000, service_id="web", status="warning"), service=elsewhere)
    await scene.registry.write(CheckUpdate("n2", "c2", "critical", "why"))
    await look(3)
    await scene.registry.write(Deregister("n2", service_id="web"))
    await scene.register("n3", ttl_check("c3", 1000, service_id="web"), service=web)
    await look(4)
    await scene.registry.write(Deregister("n3", service_id="web"))
    await look(5)
    expected = [
        "Service web could not be found on node n1",
        "All checks passing.",
        'Aliased check "c2" failing: why',
        "All checks passing.",
        'Aliased check "c1" failing: ',
    ]
    assert expected == seen


def test_thousands_of_aliases_are_evaluated_over_several_loop_iterations() -> None:

    async def scenario(scene: Scene) -> None:
        count = 2 * CHANGED_MAX + 1
        await scene.register(
            "n1", *(alias_check(f"a{number}", "", AliasNode="n2") for number in range(count))
        )
        turns = 0

        async def others() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        await scene.at(1)
        await scene.register("n2", ttl_check("c", 1000))
        counting = asyncio.create_task(others())
        await scene.duty._process_changes()
        counting.cancel()
        assert turns > 1

    run(scenario)


@async_test(run)
async def test_alias_follows_another_node(scene: Scene) -> None:
    await scene.register("n2")
    await scene.register("n1", alias_check("a", "", AliasNode="N2"))
    await scene.at(1)
    assert ("passing", "No checks found.") == (
        scene.check("n1", "a").status,
        scene.check("n1", "a").output,
    )
    await scene.register("n2", ttl_check("c", 1000, status="warning"))
    await scene.at(2)
    assert "warning" == scene.check("n1", "a").status


@async_test(run)
async def test_failed_expiry_is_retried(scene: Scene, *, monkeypatch: pytest.MonkeyPatch) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    write = scene.registry.write

    async def refuse(command: object, *, as_leader: bool) -> object:
        raise Refused(500, "not now")

    monkeypatch.setattr(scene.registry, "write", refuse)
    await scene.at(11)
    monkeypatch.setattr(scene.registry, "write", write)
    await scene.at(12)
    assert "critical" == scene.check("n1", "c").status


@pytest.mark.slow
@async_test(run)
async def test_only_silent_checks_among_thousands_expire(scene: Scene) -> None:
    await scene.register("n1", *(ttl_check(f"c{number}", 10) for number in range(3000)))
    await scene.at(0)
    scene.clock.time = 1009.0
    for number in range(0, 3000, 2):
        await scene.beat(f"c{number}", "passing")
    steps = 1
    while not await scene.at(11):
        steps += 1
    assert steps > 1500 // AT_ONCE_MAX  # yields to the event loop and leaves room for writes
    statuses = [scene.check("n1", f"c{number}").status for number in range(3000)]
    assert ["passing", "critical"] * 1500 == statuses


@async_test(run)
async def test_reaping_spares_a_service_that_recovered_meanwhile(scene: Scene) -> None:
    check = ttl_check("c", 10_000, status="critical", service_id="web", reap_s=60)
    await scene.register("n1", check, service=WEB)
    await scene.at(0)
    scene.clock.time = 1061.0
    for status, output in (("critical", "still"), ("passing", "")):
        recovery = CheckUpdate("n1", "c", status, output)
        writing = asyncio.create_task(scene.registry.write(recovery))
        await asyncio.sleep(0)  # in flight before the duty runs
        await scene.at(61)
        assert (await writing).value is True
        found = scene.registry.local(NodeServices("n1")).value
        assert found is not None
        assert 1 == len(found[1]), output
    await scene.registry.write(CheckUpdate("n1", "c", "critical", ""))
    await scene.at(62)
    await scene.at(123)
    found = scene.registry.local(NodeServices("n1")).value
    assert found is not None
    assert () == found[1]


@async_test(run)
async def test_deposed_leader_rejects_heartbeats(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    scene.consensus.role = "follower"
    with pytest.raises(NotLeader):
        await scene.beat("c", "passing")


@async_test(run)
async def test_heartbeat_overrides_an_expiry_in_flight(scene: Scene) -> None:
    await scene.register("n1", ttl_check("c", 10))
    await scene.at(0)
    scene.clock.time = 1010.1
    stepping = asyncio.create_task(scene.duty.step())
    await asyncio.sleep(0)
    await asyncio.sleep(0)  # the expiry waits for its batch
    assert "passing" == scene.check("n1", "c").status
    await scene.beat("c", "passing", "just in time")
    await stepping
    assert "passing" == scene.check("n1", "c").status
    await scene.at(12)
    await scene.at(20)
    assert "passing" == scene.check("n1", "c").status
    await scene.at(31)
    assert "critical" == scene.check("n1", "c").status


@async_test(run)
async def test_followers_do_not_accumulate_changes(scene: Scene) -> None:
    seen = CheckChangeTracker(scene.registry)
    scene.registry.on_topics(seen.on_topics)

    async def come_and_go(count: int) -> int:
        for number in range(count):
            await scene.register(f"{number}-{count}")
            await scene.registry.write(Deregister(f"{number}-{count}"))
        return len(seen._dirty)

    assert 0 == await come_and_go(20)
    list(seen.differences())  # This node led for a while.
    seen.forget()
    assert 0 == await come_and_go(30)


@async_test(run)
async def test_mutual_aliases_converge(scene: Scene) -> None:
    await scene.register("n1", alias_check("x", ""), alias_check("y", ""))
    time = 0.0
    for _ in range(1000):
        time += 0.5
        index = scene.registry.state.index
        await scene.at(time)
        if time > 1 and index == scene.registry.state.index:
            break
    else:
        raise AssertionError(f"never at rest: {len(scene.check('n1', 'x').output)} bytes of output")
    assert OUTPUT_MAX == len(scene.check("n1", "x").output)


@async_test(run)
async def test_new_leader_scans_thousands_of_checks_over_several_loop_iterations(scene: Scene) -> None:
    count = 2 * CHANGED_MAX + 1
    await scene.register("n1", *(ttl_check(f"c{number}", 10) for number in range(count)))
    parts = [len(found.changed) for found in CheckChangeTracker(scene.registry).differences()]
    assert (CHANGED_MAX, count) == (max(parts), sum(parts))

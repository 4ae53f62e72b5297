"""When DeregisterCriticalServiceAfter is suspended: many silent instances, or a failed registration node."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable

import pytest
from msgspec.structs import replace

from raftreg.duties.checks import CheckDuty
from raftreg.duties.deregistration import accept_scale_down
from raftreg.duties.messages import Heartbeat
from raftreg.duties.node_health import ALIVE, LOST
from raftreg.model import SERF_HEALTH, SILENT_SINCE, Check, Probe, Service
from raftreg.state import State
from raftreg.state.commands import CheckUpdate, Deregister, LevelRaise, Register, Rehome
from raftreg.state.instance_lookup import checks_called
from raftreg.state.silence import WINDOW_S, RemovalHold, is_monitored, mark_of
from raftreg.versions import REMOVAL_HOLDS, SCALE_DOWN
from tests.asynchronous import async_test
from tests.duties.in_memory import Stage

NODES = ("n1", "n2", "n3")
TTL = Probe("ttl", ttl_s=10, deregister_after_s=60)
HTTP = Probe("http", interval_s=10, deregister_after_s=60)


class Scene(Stage):
    """Three members, and instances web-N with a check c-N. Those in `alive` send a heartbeat every five seconds."""

    def __init__(self, percent: float | None) -> None:
        super().__init__()
        self.consensus.peers = tuple(self.peer(name, 0.0) for name in NODES)
        self.alive: set[int] = set()
        self._percent = percent
        self.elect()

    def elect(self) -> None:
        """Replace the duty by one that knows only the replicated state."""
        self.duty = CheckDuty(self.registry, lambda: None, self._percent)
        self.registry.on_topics(self.duty.on_topics)

    async def add(
        self,
        count: int,
        node: str = "n1",
        probe: Probe = TTL,
        status: str = "passing",
        address: str = "10.1.0.1",
    ) -> None:
        for number in range(count):
            service = Service(node, f"web-{number}", "web", address=address)
            check = Check(
                node, f"c-{number}", "c", status, service_id=service.id, type=probe.kind, probe=probe
            )
            await self.registry.write(
                Register(node, None, service, (check,), moves=True, keep_status=(check.id,))
            )

    def check_of(self, number: int) -> Check:
        ((_, check),) = checks_called(self.registry.state.catalog, f"c-{number}")
        return check

    async def beat(self, numbers: Iterable[int], status: str = "passing") -> None:
        for check in map(self.check_of, numbers):
            await self.duty.on_heartbeat("n1", Heartbeat(check.node, check.id, status, "").payload())

    async def probe(self, numbers: Iterable[int], status: str) -> None:
        for check in map(self.check_of, numbers):
            await self.registry.write(CheckUpdate(check.node, check.id, status, "probed", check.modify_index))

    async def wait(self, seconds: int) -> None:
        await self.duty.step()
        for _ in range(seconds):
            self.clock.time += 1
            if self.clock.time % 5 == 0:
                await self.beat(self.alive)
            await self.duty.step()

    async def fail(self, node: str, to: str = "n1") -> None:
        await self.registry.write(Rehome(node, to))
        await self.registry.write(CheckUpdate(node, SERF_HEALTH, "critical", LOST))

    async def revive(self, node: str) -> None:
        await self.registry.write(CheckUpdate(node, SERF_HEALTH, "passing", ALIVE))

    async def remove(self, node: str) -> None:
        self.consensus.peers = tuple(peer for peer in self.consensus.peers if peer.name != node)
        await self.registry.write(Deregister(node))

    @property
    def registered(self) -> int:
        return sum(len(ids) for _, ids in self.registry.state.catalog.instances("web"))

    async def expect_full_delay(self, before: int, after: int) -> None:
        await self.wait(58)
        assert before == self.registered
        await self.wait(5)
        assert after == self.registered


def run(
    scenario: Callable[[Scene], Awaitable[None]], percent: float | None = 30.0, level: int = REMOVAL_HOLDS
) -> None:
    async def main() -> None:
        scene = Scene(percent)
        await scene.consensus.start()
        await scene.registry.write(LevelRaise(level))
        for name in NODES:
            await scene.register(name, Check(name, SERF_HEALTH, "serf", "passing", output=ALIVE))
        await scenario(scene)

    asyncio.run(main())


@pytest.mark.parametrize("new_leader", [False, True])
@async_test(run)
async def test_mass_silence_suspends_removals_and_its_end_restarts_the_delay(
    scene: Scene, *, new_leader: bool
) -> None:
    """30 of 40 miss their heartbeats. After 28 resume, the other two get their full delay."""
    await scene.add(40)
    scene.alive = set(range(30, 40))
    await scene.wait(30)
    if new_leader:
        scene.elect()
    await scene.wait(145)
    assert (40, RemovalHold(30, 40)) == (scene.registered, scene.duty.holds.current())
    assert "critical" == scene.check_of(0).status
    scene.alive = set(range(2, 40))
    await scene.beat(scene.alive)
    assert scene.duty.holds.current() is None
    await scene.expect_full_delay(40, 38)


@pytest.mark.parametrize(
    ("instances", "silent", "percent", "is_held"),
    [
        (9, 9, 30.0, False),
        (10, 10, 30.0, True),
        (40, 12, 30.0, False),
        (40, 13, 30.0, True),
        (40, 20, 50.0, False),
        (40, 40, None, False),
    ],
)
def test_removal_hold_threshold_counts_failed_probes(
    instances: int, silent: int, percent: float | None, is_held: bool
) -> None:
    """Instances without a TTL or probe are not in the total."""

    async def scenario(scene: Scene) -> None:
        await scene.add(instances, probe=HTTP)
        for number in range(50):
            await scene.register("n1", service=Service("n1", f"unchecked-{number}", "unchecked"))
        await scene.probe(range(silent), "critical")
        await scene.wait(70)
        assert instances - (0 if is_held else silent) == scene.registered

    run(scenario, percent)


@pytest.mark.parametrize("cause", ["check/fail", "maintenance", "no heartbeat ever", "no probe ever"])
@async_test(run)
async def test_other_failures_do_not_count(scene: Scene, *, cause: str) -> None:
    """Not even after the TTL has expired too."""
    status = "critical" if cause.endswith("ever") else "passing"
    await scene.add(20, probe=HTTP if cause == "no probe ever" else TTL, status=status)
    await scene.wait(2)
    if cause == "check/fail":
        for number in range(20):
            await scene.registry.write(CheckUpdate("n1", f"c-{number}", "critical", "TTL expired"))
    elif cause == "no probe ever":
        await scene.probe(range(20), "critical")
    elif cause == "maintenance":
        await scene.register(
            "n1",
            *(Check("n1", f"m-{n}", "m", service_id=f"web-{n}", type="maintenance") for n in range(20)),
        )
    await scene.wait(75)
    assert 0 == scene.registered


@async_test(run)
async def test_an_instance_that_reports_a_failure_is_no_longer_silent(scene: Scene) -> None:
    """Its first check/fail is written although the status is unchanged. Later ones are not."""
    await scene.add(11)
    await scene.wait(20)
    await scene.beat([0], "critical")
    assert RemovalHold(10, 11) == scene.duty.holds.current()
    index = scene.registry.state.index
    await scene.beat([0], "critical")
    assert index == scene.registry.state.index


@async_test(run)
async def test_the_hold_ends_after_an_hour_even_with_a_new_leader(scene: Scene) -> None:
    """The hour counts from the failure, not from the election."""
    await scene.add(10, probe=HTTP)
    await scene.probe(range(10), "critical")
    scene.clock.time += WINDOW_S - 100
    scene.elect()
    await scene.wait(100)
    await scene.expect_full_delay(10, 0)


@async_test(run)
async def test_periodic_registrations_do_not_end_the_hold(scene: Scene) -> None:
    """A sync tool registers some of the instances again, whose probes still fail."""
    await scene.add(12, probe=HTTP)
    await scene.probe(range(12), "critical")
    await scene.add(6, probe=HTTP)
    await scene.wait(70)
    assert (12, RemovalHold(12, 12)) == (scene.registered, scene.duty.holds.current())


@async_test(run)
async def test_a_hold_that_began_under_a_wrong_clock_ends_an_hour_after_its_correction(scene: Scene) -> None:
    """A single node cannot notice that its clock is a year ahead."""
    await scene.add(10, probe=HTTP)
    scene.clock.wall = lambda: scene.clock.time + 365 * 86_400
    await scene.probe(range(10), "critical")
    del scene.clock.wall
    await scene.revive("n1")
    await scene.wait(70)
    assert RemovalHold(10, 10) == scene.duty.holds.current()
    scene.clock.time += WINDOW_S
    await scene.expect_full_delay(10, 0)


@pytest.mark.slow
@async_test(run)
async def test_the_counts_match_the_records_after_any_change_and_after_a_snapshot(scene: Scene) -> None:
    """Random registrations, moves and results are compared with a recount."""
    chance, state, most = random.Random(1), scene.registry.state, 0
    for _ in range(1500):
        scene.clock.time += 1
        node, service_id = chance.choice(NODES), f"web-{chance.randrange(6)}"
        check_id, probe = f"c-{chance.randrange(8)}", chance.choice([None, TTL, HTTP, Probe("alias")])
        service = Service(node, service_id, "web", address="10.1.0.1")
        check = Check(node, check_id, "c", "passing", service_id=service_id, probe=probe)
        old = state.catalog.hosts[node].checks.get(check_id, check)
        commands = [
            Register(node, None, service, (check,), chance.random() < 0.2, chance.random() < 0.5),
            CheckUpdate(node, check_id, chance.choice(["critical", "passing"]), "", old.modify_index),
            Deregister(node, service_id=service_id),
            Deregister(node, check_id=check_id),
            Rehome(node, chance.choice(NODES)),
        ]
        await scene.registry.write(chance.choices(commands, [8, 16, 1, 1, 1])[0])
        checks = [one for host in state.catalog.all_hosts() for one in host.listed_checks]
        expected = (
            len({(one.node, one.service_id) for one in checks if is_monitored(one)}),
            len({(one.node, one.service_id) for one in checks if mark_of(one, SILENT_SINCE)}),
        )
        copies = [state]
        if expected[1] > most:
            most = expected[1]
            copies.append(State())
            copies[1].load(state.dump())
        for index in (copy.catalog.silence for copy in copies):
            assert expected == (index.monitored, index.silent(scene.clock.wall()))
    assert most >= 3


@async_test(run, level=REMOVAL_HOLDS - 1)
async def test_records_have_no_marks_below_the_feature_level(scene: Scene) -> None:
    """Older releases must reach the same state from the same Raft log."""
    await scene.add(1, "n2")
    await scene.fail("n2")
    await scene.wait(20)
    check, service = scene.check_of(0), scene.registry.state.catalog.hosts["n1"].services["web-0"]
    assert ("critical", None, None) == (check.status, check.definition, service.extra)


@pytest.mark.parametrize("address", ["10.1.0.1", ""], ids=["moves", "stays"])
@pytest.mark.parametrize("new_leader", [False, True])
@async_test(run, percent=None)
async def test_the_delay_starts_when_the_registration_node_returns(
    scene: Scene, *, address: str, new_leader: bool
) -> None:
    """Whether the record moved or not, and even with hold-removals-above off."""
    await scene.add(1, "n2", address=address)
    await scene.wait(2)
    await scene.fail("n2")
    await scene.wait(30)
    if new_leader:
        scene.elect()
    await scene.wait(200)
    assert ("n1" if address else "n2", "critical") == (scene.check_of(0).node, scene.check_of(0).status)
    await scene.revive("n2")
    await scene.expect_full_delay(1, 0)


@async_test(run)
async def test_the_delay_starts_when_the_registration_node_is_removed(scene: Scene) -> None:
    """A second move does not change which node counts."""
    await scene.add(1, "n2")
    await scene.fail("n2", to="n3")
    await scene.wait(100)
    # The node that has the record fails and returns meanwhile.
    await scene.fail("n3")
    await scene.revive("n3")
    await scene.wait(100)
    await scene.remove("n2")
    await scene.expect_full_delay(1, 0)


@async_test(run)
async def test_the_next_node_counts_once_the_registration_node_is_removed(scene: Scene) -> None:
    """The client can no longer use its first node."""
    await scene.add(1, "n2")
    await scene.fail("n2", to="n3")
    await scene.remove("n2")
    await scene.fail("n3")
    await scene.wait(100)
    assert 1 == scene.registered


@pytest.mark.parametrize("silent_s", [0, 100])
@async_test(run)
async def test_an_instance_that_passed_through_another_node_is_removed_as_usual(
    scene: Scene, *, silent_s: int
) -> None:
    """One write records that, also if the status never changed. A new leader knows it."""
    await scene.add(1, "n2")
    await scene.fail("n2")
    await scene.wait(silent_s)
    index = scene.registry.state.index
    await scene.beat([0, 0, 0])
    assert index + 1 == scene.registry.state.index
    scene.elect()
    await scene.wait(10)
    await scene.expect_full_delay(1, 0)


@async_test(run)
async def test_an_instance_that_registers_through_another_node_is_removed_as_usual(scene: Scene) -> None:
    """The new registration replaces the name of the failed node."""
    await scene.add(1, "n2")
    await scene.fail("n2")
    await scene.wait(100)
    await scene.add(1, "n1")
    await scene.duty.on_again("n1", [["n1", "c-0"]])
    await scene.expect_full_delay(1, 0)


@pytest.mark.parametrize("recovers", [False, True])
@async_test(run)
async def test_a_second_outage_of_the_registration_node_holds_too(scene: Scene, *, recovers: bool) -> None:
    """The record has moved, but the client still uses its first node."""
    await scene.add(1, "n2")
    await scene.fail("n2")
    await scene.wait(30)
    if recovers:
        # The heartbeat arrives through n2 before the leader reports that n2 is back.
        await scene.beat([0])
    await scene.revive("n2")
    await scene.wait(5)
    await scene.fail("n2")
    scene.elect()
    await scene.wait(200)
    assert 1 == scene.registered


@pytest.mark.parametrize(("before_s", "left"), [(1, 1), (2, 0)])
@async_test(run)
async def test_only_a_failure_after_that_of_the_node_is_held(
    scene: Scene, *, before_s: int, left: int
) -> None:
    """The leader reports the node a second after it failed, so a TTL that expired just before counts."""
    await scene.add(1, "n2", replace(TTL, ttl_s=1))
    await scene.wait(1 + before_s)
    await scene.fail("n2")
    await scene.wait(70)
    assert left == scene.registered


@async_test(run)
async def test_an_accepted_scale_down_ends_the_hold_only_for_those_silent_now(scene: Scene) -> None:
    """It survives a new leader and a repeated registration."""
    await scene.registry.write(LevelRaise(SCALE_DOWN))
    await scene.add(100)
    scene.alive = set(range(70, 100))
    await scene.wait(80)
    assert (70, 0) == (await accept_scale_down(scene.registry), await accept_scale_down(scene.registry))
    await scene.add(70)
    scene.elect()
    await scene.expect_full_delay(100, 30)
    scene.alive = set()
    await scene.wait(90)
    assert (RemovalHold(30, 30), 30) == (scene.duty.holds.current(), scene.registered)


@async_test(run)
async def test_a_changed_percentage_applies_to_running_timers(scene: Scene) -> None:
    await scene.add(20)
    await scene.wait(80)
    scene.duty.holds.percent = None
    await scene.expect_full_delay(20, 0)

"""serfHealth, moving services off failed nodes, a node's own record, and failing duties."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import pytest

from raftreg.duties import Duties
from raftreg.duties.node_health import ALIVE, LOST, LivenessDuty, OwnNodeDuty
from raftreg.duties.supervisor import DutyWorker
from raftreg.errors import NoLeader, Refused
from raftreg.model import HTTP_META, SERF_HEALTH, SERVER_SERVICE, Check, Service, Session
from raftreg.registry import ReadOptions
from raftreg.state import Topic
from raftreg.state.commands import (
    FORGOTTEN,
    CheckUpdate,
    Deregister,
    LevelRaise,
    Register,
    SessionCreate,
    refusal_of,
)
from raftreg.state.placement import MOVED_MAX
from raftreg.state.queries import NodeServices, ServiceNodes, Sessions
from raftreg.versions import INSTANCES
from tests.asynchronous import async_test
from tests.duties.in_memory import Stage

ID = "11111111-2222-3333-4444-555555555555"


class Scene(Stage):
    """Three members, all registered, n1 leading."""

    def __init__(self) -> None:
        super().__init__()
        self.duty = LivenessDuty(self.registry, lost_after_s=1.0)
        self.hear(n2=0.0, n3=0.0)

    def hear(self, **last_contact_s: float | None) -> None:
        """Set how long ago the members were last seen."""
        heard = {"n1": None, **last_contact_s}
        self.consensus.peers = tuple(self.peer(name, seconds) for name, seconds in heard.items())

    async def at(self, time: float) -> None:
        """Move the clock to so many seconds after the start and take a step."""
        self.clock.time = 1000.0 + time
        await self.duty.step()

    def health(self) -> list[str]:
        """serfHealth of n1, n2 and n3."""
        return [self.check(name, SERF_HEALTH).status for name in ("n1", "n2", "n3")]

    def places(self, name: str) -> list[str]:
        """On which nodes a service is."""
        return [node.name for node, _ in self.registry.local(ServiceNodes(name)).value]


def run(scenario: Callable[[Scene], Awaitable[None]]) -> None:
    """Run a scenario on a fresh scene."""

    async def main() -> None:
        scene = Scene()
        await scene.consensus.start()
        for name in ("n1", "n2", "n3"):
            await scene.register(
                name, Check(name, SERF_HEALTH, "Serf Health Status", status="passing", output=ALIVE)
            )
        await scenario(scene)

    asyncio.run(main())


@async_test(run)
async def test_silent_member_turns_critical_and_recovers(scene: Scene) -> None:
    await scene.at(0)
    scene.hear(n2=0.9, n3=0.0)
    await scene.at(5)
    assert ["passing"] * 3 == scene.health()
    scene.hear(n2=1.1, n3=0.0)
    await scene.at(6)
    assert (["passing", "critical", "passing"], LOST) == (
        scene.health(),
        scene.check("n2", SERF_HEALTH).output,
    )
    index = scene.registry.state.index
    await scene.at(7)
    assert index == scene.registry.state.index
    scene.hear(n2=0.0, n3=0.0)
    await scene.at(8)
    assert (["passing"] * 3, ALIVE) == (scene.health(), scene.check("n2", SERF_HEALTH).output)


@async_test(run)
async def test_new_leader_has_a_grace_period_before_marking_members_failed(scene: Scene) -> None:
    scene.hear(n2=None, n3=None)
    scene.consensus.role = "follower"
    await scene.at(0)
    await scene.at(50)
    scene.consensus.role = "leader"
    await scene.at(60)
    await scene.at(60.9)
    assert ["passing"] * 3 == scene.health()
    await scene.at(61.1)
    assert ["passing", "critical", "critical"] == scene.health()


@async_test(run)
async def test_thousands_of_services_move_in_several_commands(scene: Scene) -> None:
    await scene.registry.write(LevelRaise(INSTANCES))
    names = [f"s{number:03d}" for number in range(2 * MOVED_MAX + 1)]
    for name in names:
        service = Service("n2", name, "web", address="10.1.1.1")
        check = Check("n2", f"c-{name}", "c", status="passing", service_id=name)
        await scene.registry.write(Register("n2", service=service, checks=(check,)))
    leans = (f"c-{names[0]}", f"c-{names[-1]}")
    await scene.registry.write(SessionCreate(Session("s", "n2", node_checks=leans)))
    before = scene.registry.state.index
    scene.hear(n2=5.0, n3=0.0)
    await scene.at(0)
    await scene.at(5)
    assert {"n1", "n3"} == set(scene.places("web"))
    assert before + 3 <= scene.registry.state.index
    assert ["n1"] == [session.node for session in scene.registry.local(Sessions()).value]


@async_test(run)
async def test_services_with_their_own_address_move_to_the_least_loaded_node(scene: Scene) -> None:
    away = Service("n2", "away", "away", address="10.0.0.9", port=1)
    check = Check("n2", "service:away", "c", status="passing", service_id="away")
    await scene.register("n2", check, service=away)
    await scene.register("n2", service=Service("n2", "here", "here"))
    await scene.register("n3", service=Service("n3", "x", "x"))
    await scene.at(0)
    scene.hear(n2=2.0, n3=0.0)
    seen: list[tuple[list[str], str]] = []
    scene.registry.on_topics(
        lambda _: seen.append((scene.places("away"), scene.check("n2", SERF_HEALTH).status))
    )
    await scene.at(5)
    assert [(["n1"], "passing"), (["n1"], "critical")] == seen
    assert (["n1"], ["n2"]) == (scene.places("away"), scene.places("here"))
    assert "passing" == scene.check("n1", "service:away").status
    index = scene.registry.state.index
    await scene.at(6)
    assert index == scene.registry.state.index


@async_test(run)
async def test_restored_nodes_of_another_cluster_leave_the_catalog(scene: Scene) -> None:
    scene.hear(n2=0.0, n3=0.0)
    server = Service("old", SERVER_SERVICE, SERVER_SERVICE, meta={HTTP_META: "10.0.0.8:8500"})
    serf = Check("old", SERF_HEALTH, "Serf Health Status", status="passing", output=ALIVE)
    await scene.register("old", serf, service=server)
    await scene.register("old", service=Service("old", "web", "web", address="10.1.1.1"))
    mine = Service("ext", SERVER_SERVICE, SERVER_SERVICE)
    await scene.register("ext", replace(serf, node="ext"), service=mine)
    await scene.at(0)
    assert scene.registry.state.catalog.host("old") is None
    assert "passing" == scene.check("ext", SERF_HEALTH).status
    assert "old" not in scene.places("web")
    assert 1 == len(scene.places("web"))


@async_test(run)
async def test_removed_member_leaves_the_catalog_after_a_leader_change(scene: Scene) -> None:
    server = Service("n3", SERVER_SERVICE, SERVER_SERVICE, meta={HTTP_META: "10.0.0.3:8500"})
    await scene.register("n3", service=server)
    scene.hear(n2=0.0)
    scene.consensus.members_committed = False
    await scene.at(0)
    assert ["n3"] == scene.places(SERVER_SERVICE)
    scene.consensus.members_committed = True
    await scene.at(1)
    assert [] == scene.places(SERVER_SERVICE)


@async_test(run)
async def test_own_record_is_written_once_and_restored_if_deleted(scene: Scene) -> None:
    await scene.registry.write(Deregister("n1"))
    duty = OwnNodeDuty(scene.registry, node_id=ID, address="10.0.0.1", raft_port=8300)
    await duty.step()
    ((node, service),) = scene.registry.local(ServiceNodes("consul")).value
    assert ("n1", ID, "10.0.0.1", 8300) == (node.name, node.id, node.address, service.port)
    index = scene.registry.state.index
    await duty.step()
    assert index == scene.registry.state.index
    await scene.registry.write(CheckUpdate("n1", SERF_HEALTH, "critical", LOST))
    await scene.registry.write(Deregister("n1", service_id="consul"))
    await duty.step()
    assert (["n1"], "critical") == (scene.places("consul"), scene.check("n1", SERF_HEALTH).status)


@async_test(run)
async def test_a_new_incarnation_takes_over_the_name(scene: Scene) -> None:
    for node_id in (ID, ID.replace("1", "2")):
        duty = OwnNodeDuty(scene.registry, node_id=node_id, address="10.0.0.1", raft_port=8300)
        await duty.step()
    ((node, _),) = scene.registry.local(ServiceNodes("consul")).value
    assert ID.replace("1", "2") == node.id


@async_test(run)
async def test_a_rejected_registration_does_not_remove_the_own_health_check(scene: Scene) -> None:
    await OwnNodeDuty(scene.registry, node_id=ID, address="10.0.0.1", raft_port=8300).step()
    write = scene.registry.write

    async def reject(command):
        if isinstance(command, Register):
            raise Refused(500, FORGOTTEN)
        return await write(command)

    scene.registry.write = reject
    with pytest.raises(Refused):
        await OwnNodeDuty(scene.registry, node_id=ID, address="10.0.0.2", raft_port=8300).step()
    assert "passing" == scene.check("n1", SERF_HEALTH).status


class FailingDuty:
    """A duty that fails in each way before it succeeds."""

    name = "failing"

    def __init__(self) -> None:
        self.steps = 0
        self.worked = asyncio.Semaphore(0)

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        """Fail as expected, then as a bug would, then work."""
        self.steps += 1
        if self.steps == 1:
            raise NoLeader("none")
        if self.steps == 2:
            raise refusal_of(500, FORGOTTEN)
        if self.steps == 3:
            raise KeyError("a bug")
        self.worked.release()
        return 60.0


@pytest.mark.real_time
def test_failing_duty_is_logged_and_retried(caplog: pytest.LogCaptureFixture) -> None:

    async def scenario(scene: Scene) -> None:
        duty, worker = FailingDuty(), DutyWorker()
        task = asyncio.create_task(worker.run(duty))
        await duty.worked.acquire()
        worker.wake()
        await duty.worked.acquire()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    with caplog.at_level(logging.INFO, "raftreg.duties"):
        run(scenario)
    (record,) = [record for record in caplog.records if record.exc_info]
    assert "failing: a step failed" in record.getMessage()


@async_test(run)
async def test_duties_start_and_stop(scene: Scene) -> None:
    await scene.registry.write(Deregister("n1"))
    duties = Duties(scene.registry, node_id=ID, address="10.0.0.1", raft_port=8300)
    await duties.start()
    while scene.registry.local(NodeServices("n1")).value is None:
        await scene.registry.read(
            NodeServices("n1"), ReadOptions(index=scene.registry.state.index, wait_s=10)
        )
    await duties.stop()
    assert ([], {asyncio.current_task()}) == (duties._tasks, asyncio.all_tasks())

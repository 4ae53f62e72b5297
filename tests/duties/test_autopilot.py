"""Autopilot: the leader's automatic membership changes."""

import asyncio
from dataclasses import replace

import pytest

from raftreg.consensus import MemberChange, PendingNodeStatus, Status
from raftreg.duties.autopilot import AutopilotDuty, AutopilotOptions, MemberWatch, next_step
from raftreg.duties.node_health import LivenessDuty, OwnNodeDuty
from raftreg.model import Autopilot
from raftreg.registry import MemberChangeRequest, Registry
from raftreg.state.queries import Nodes
from tests.asynchronous import async_test
from tests.fake_members import MemberCluster, peer, run, stranger, view

DEFAULT = Autopilot()
CLEANUP = Autopilot(cleanup_dead_servers=True)
THREE = (peer("a"), peer("b"), peer("c"))
LEARNER = peer("d", voter=False, caught_up=True)


def decide(
    status: Status,
    settings: Autopilot = DEFAULT,
    *,
    rejoin: bool = False,
    admit: bool = False,
    called: tuple[str, ...] = (),
    after_s: float = 100.0,
) -> MemberChange | None:
    """The step that a leader takes after observing the same state for that long."""
    watch = MemberWatch(0.0)
    for tenth in range(round(after_s * 10) + 1):
        watch.look(status, tenth / 10)
    return next_step(status, settings, watch, after_s, AutopilotOptions(rejoin, admit, called))


def test_learner_is_promoted_after_the_stabilization_time() -> None:
    status = view(*THREE, LEARNER)
    assert decide(status, after_s=9.9) is None
    assert MemberChange("promote", "d.1") == decide(status, after_s=10.0)
    quick = Autopilot(server_stabilization_ns=1_000_000_000)
    assert MemberChange("promote", "d.1") == decide(status, quick, after_s=1.0)


def test_promotion_is_faster_with_an_even_number_of_voters() -> None:
    status = view(*THREE[:2], LEARNER)
    assert decide(status, after_s=2.9) is None
    assert MemberChange("promote", "d.1") == decide(status, after_s=3.0)
    quick = Autopilot(server_stabilization_ns=1_000_000_000)
    assert MemberChange("promote", "d.1") == decide(status, quick, after_s=1.0)


@pytest.mark.parametrize(
    "learner",
    [
        replace(LEARNER, standby=True),
        replace(LEARNER, caught_up=False),
        replace(LEARNER, connected=False),
        peer("d", voter=False, caught_up=True, silent_s=2),
    ],
)
def test_standbys_and_lagging_learners_are_not_promoted(learner: object) -> None:
    assert decide(view(*THREE, learner)) is None  # type: ignore[arg-type]  # a PeerStatus


@pytest.mark.parametrize(("lapse_s", "promoted_at"), [(1.0, 10.0), (3.0, 18.0)])
def test_lagging_restarts_the_stabilization_time(lapse_s: float, promoted_at: float) -> None:
    watch, well = MemberWatch(0.0), view(*THREE, LEARNER)
    behind = view(*THREE, replace(LEARNER, caught_up=False))
    for now in range(30):
        status = behind if 5 <= now < 5 + lapse_s else well
        watch.look(status, now)
        if next_step(status, DEFAULT, watch, now, AutopilotOptions()) is not None:
            assert promoted_at == now
            return
    raise AssertionError("never promoted")


def test_no_change_while_a_member_set_is_uncommitted() -> None:
    assert decide(replace(view(*THREE, LEARNER), members_committed=False)) is None


WIPED = view(*THREE[:2], peer("c", silent_s=40), strangers=(stranger("c"),))


def test_wiped_member_is_replaced_if_enabled() -> None:
    assert MemberChange("replace", "c.9", "c.1") == decide(WIPED, rejoin=True)
    assert decide(WIPED) is None
    standby = view(*THREE, peer("d", voter=False, standby=True, silent_s=40), strangers=(stranger("d"),))
    assert MemberChange("replace", "d.9", "d.1", True) == decide(standby, rejoin=True)


@pytest.mark.parametrize(
    "status",
    [
        view(*THREE[:2], peer("c", silent_s=29), strangers=(stranger("c"),)),
        view(*THREE[:2], peer("c", silent_s=40), strangers=(stranger("c", connected_s=1),)),
        view(*THREE[:2], peer("c", silent_s=40), strangers=(stranger("d"),)),
        view(*THREE, peer("d", silent_s=2), peer("e", silent_s=40), strangers=(stranger("e"),)),
        view(*THREE, LEARNER, peer("e", silent_s=40), strangers=(stranger("e"),)),
    ],
    ids=[
        "not silent for long",
        "does not stay",
        "another name",
        "another is silent",
        "one catches up already",
    ],
)
def test_replacement_waits_until_the_cluster_is_stable(status: Status) -> None:
    for after_s in (5.0, 100.0):
        step = decide(status, rejoin=True, after_s=after_s)
        assert step is None or step.kind == "promote"


def test_new_node_is_added_as_a_learner_if_enabled() -> None:
    waits = (stranger("d"),)
    assert MemberChange("add", "d.9") == decide(view(*THREE, strangers=waits), admit=True)
    assert decide(view(*THREE, strangers=waits)) is None
    assert (
        decide(view(*THREE, replace(LEARNER, caught_up=False), strangers=(stranger("e"),)), admit=True)
        is None
    )
    assert MemberChange("add", "e.9") == decide(view(*THREE, LEARNER, strangers=(stranger("e"),)), admit=True)


@pytest.mark.parametrize(
    "waiting",
    [stranger("c"), stranger("C"), stranger("d", connected_s=1), replace(stranger("d"), was_removed=True)],
    ids=["name of a member", "in capitals", "does not stay", "removed and not restarted"],
)
def test_removed_nodes_and_names_of_dead_members_are_not_auto_added(waiting: PendingNodeStatus) -> None:
    assert decide(view(*THREE[:2], peer("c", silent_s=40), strangers=(waiting,)), admit=True) is None


def test_auto_added_nodes_are_promoted_in_pairs() -> None:
    fifth = replace(LEARNER, id="e.1", name="e")
    assert decide(view(*THREE, LEARNER), admit=True) is None
    assert MemberChange("promote", "d.1") == decide(view(*THREE, LEARNER), admit=True, called=("d.1",))
    assert MemberChange("promote", "d.1") == decide(view(*THREE, LEARNER, fifth), admit=True)
    assert MemberChange("promote", "e.1") == decide(view(*THREE, peer("d"), fifth), admit=True, after_s=3.0)


@async_test(run)
async def test_leader_remembers_nodes_that_an_operator_added(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    cluster.strangers = {"d.9": stranger("d"), "e.9": stranger("e")}
    await registries["b"].membership.change(MemberChangeRequest("add", "d"))
    await registries["b"].membership.change(MemberChangeRequest("add", "e", standby=True))
    assert {"d.9"} == registries["a"].membership.called


def test_new_leader_restarts_the_timers() -> None:
    for c in (
        replace(peer("c", silent_s=40), connected=True),
        replace(peer("c", silent_s=2), last_contact_s=None),
    ):
        status = view(*THREE[:2], c, strangers=(stranger("c"),))
        assert decide(status, rejoin=True, after_s=29.0) is None
        assert MemberChange("replace", "c.9", "c.1") == decide(status, rejoin=True, after_s=30.0)
    assert MemberChange("replace", "c.9", "c.1") == decide(WIPED, rejoin=True, after_s=0.0)


FIVE = (*THREE, peer("d"), peer("e", silent_s=40))


def test_dead_members_are_removed_if_enabled() -> None:
    assert MemberChange("remove", "e.1") == decide(view(*FIVE), CLEANUP)
    assert decide(view(*FIVE)) is None
    learner = view(*THREE, peer("d", voter=False, silent_s=40))
    assert MemberChange("remove", "d.1") == decide(learner, CLEANUP)


@pytest.mark.parametrize(
    ("status", "settings"),
    [
        (view(*THREE[:2], peer("c", silent_s=40)), CLEANUP),
        (view(*FIVE), replace(CLEANUP, min_quorum=5)),
        (view(*THREE[:2], *(peer(name, silent_s=40) for name in "cde")), CLEANUP),
        (view(*THREE, peer("d"), peer("e", silent_s=29)), CLEANUP),
    ],
    ids=["three stay three", "minimum", "most are dead", "not silent for long"],
)
def test_dead_members_stay_if_needed_for_the_minimum_or_most_are_dead(
    status: Status, settings: Autopilot
) -> None:
    assert decide(status, settings, after_s=39.0) is None


@async_test(run)
async def test_only_the_leader_takes_steps_and_retries_rejected_ones(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    cluster.members["d.1"] = LEARNER
    patient = AutopilotDuty(registries["a"])
    assert 0 < await patient.step()
    assert 0 < await AutopilotDuty(registries["b"]).step()
    assert [] == cluster.changes
    now = registries["a"].clock.now()
    patient._watch = MemberWatch(now - 11)
    for second in range(12):
        patient._watch.look(cluster.nodes["a"].status(), now - 11 + second)
    assert 0.0 == await patient.step()
    assert [MemberChange("promote", "d.1")] == cluster.changes


def test_leader_logs_each_pending_node_once_with_the_command_to_run(caplog: pytest.LogCaptureFixture) -> None:

    async def scenario(cluster: MemberCluster, registries: dict[str, Registry]) -> None:
        cluster.members["b.1"] = peer("b", silent_s=2)
        cluster.strangers = {"b.9": stranger("b"), "d.9": stranger("d")}
        for auto in (False, True):
            duty = AutopilotDuty(registries["a"], rejoin=auto, admit=auto)
            await duty.step()
            await duty.step()

    with caplog.at_level("INFO", "raftreg.duties.autopilot"):
        run(scenario)
    assert [
        (
            "WARNING",
            "b is back with an empty data directory. To readmit it, run `raftreg operator raft replace b`.",
        ),
        ("INFO", "d is waiting to be added. Run `raftreg operator raft add d`."),
        ("INFO", "b is back with an empty data directory: it will replace its old member soon"),
        ("INFO", "d will be added automatically"),
        ("INFO", "autopilot: add d.9"),
    ] == [(record.levelname, record.getMessage()) for record in caplog.records]


@async_test(run)
async def test_a_removed_member_leaves_the_catalog(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    for name, registry in registries.items():
        duty = OwnNodeDuty(
            registry,
            node_id=f"0000000{name}",
            address="127.0.0.1",
            raft_port=1,
            http_address=f"{name}:80",
        )
        await duty.step()
    foreign = OwnNodeDuty(
        registries["a"], node_id="00000009", address="127.0.0.1", raft_port=1, http_address="f:80"
    )
    foreign._node = replace(foreign._node, name="foreign")
    foreign._service = replace(foreign._service, node="foreign")
    foreign._check = replace(foreign._check, node="foreign")
    await foreign.step()
    liveness = LivenessDuty(registries["a"], 1.0)
    await liveness.step()
    cluster.carry_out(MemberChange("remove", "c.1"))
    await liveness.step()
    await asyncio.sleep(0)
    assert ["a", "b"] == [node.name for node in registries["a"].local(Nodes()).value]

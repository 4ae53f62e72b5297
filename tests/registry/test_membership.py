"""Membership changes requested at any node: name resolution, retries and errors."""

import asyncio
from dataclasses import replace

import pytest

from raftreg.consensus import MemberChange
from raftreg.errors import NoLeader, OutcomeUnknown, Refused
from raftreg.registry import MemberChangeRequest, Registry, advice_on, warnings_about, warnings_on
from raftreg.registry.member_selection import resolve, voter_called
from raftreg.registry.membership import is_done
from tests.asynchronous import async_test
from tests.fake_members import UUID, MemberCluster, peer, run, stranger, view

THREE = (peer("a"), peer("b"), peer("c"))


@pytest.mark.parametrize("node", ["a", "b"])
@async_test(run)
async def test_change_can_be_requested_at_any_node(
    cluster: MemberCluster, registries: dict[str, Registry], *, node: str
) -> None:
    cluster.strangers["d.9"] = stranger("d")
    added = await registries[node].membership.change(MemberChangeRequest("add", "d"))
    assert ("d.9", True, ()) == (added.member, added.done, added.warnings)
    promoted = await registries[node].membership.change(MemberChangeRequest("promote", "d"))
    assert warnings_about(4) == list(promoted.warnings)
    removed = await registries[node].membership.change(MemberChangeRequest("remove", "c:1"))
    assert ("c.1", True) == (removed.member, removed.done)
    steps = [MemberChange("add", "d.9"), MemberChange("promote", "d.9"), MemberChange("remove", "c.1")]
    assert steps == cluster.changes


@pytest.mark.parametrize("standby", [False, True])
def test_concurrent_add_with_another_role_does_not_count_as_done(standby: bool) -> None:
    step = MemberChange("add", "d.9", standby=standby)
    for voter, is_one, done in (
        (False, standby, True),
        (False, not standby, False),
        (True, False, not standby),
    ):
        there = peer("d", incarnation="9", voter=voter, standby=is_one)
        assert done == is_done(view(*THREE, there), step)
    assert not is_done(view(*THREE), step)


@pytest.mark.parametrize("fault", ["hand over", "lost", "dropped"])
@pytest.mark.parametrize(
    "wish",
    [
        MemberChangeRequest("remove", "a"),
        MemberChangeRequest("add", "d"),
        MemberChangeRequest("replace", "c", "d"),
        MemberChangeRequest("promote", "e"),
    ],
)
@async_test(run)
async def test_change_is_retried_at_the_next_leader_and_applied_once(
    cluster: MemberCluster, registries: dict[str, Registry], *, wish: MemberChangeRequest, fault: str
) -> None:
    cluster.strangers["d.9"] = stranger("d")
    cluster.members["e.1"] = peer("e", voter=False)
    cluster.change_faults = [fault]
    await registries["b"].membership.change(wish)
    assert 1 == len(cluster.changes)
    assert [] == cluster.change_faults


@async_test(run)
async def test_add_and_promote_are_idempotent(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    for wish in (MemberChangeRequest("add", "b"), MemberChangeRequest("promote", "b.1")):
        changed = await registries["c"].membership.change(wish)
        assert ("b.1", False) == (changed.member, changed.done)
    assert [] == cluster.changes


def test_uncommitted_change_is_not_reported_as_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftreg.registry.membership._COMMIT_WAIT_S", 0.05)

    async def scenario(cluster: MemberCluster, registries: dict[str, Registry]) -> None:
        cluster.is_committed = False
        with pytest.raises(Refused, match="not committed"):
            await registries["c"].membership.change(MemberChangeRequest("add", "b"))
        assert [] == cluster.changes

    run(scenario)


@pytest.mark.real_time
@async_test(run)
async def test_change_without_a_leader_times_out_without_effect(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    cluster.elect(None)
    with pytest.raises(NoLeader):
        await registries["a"].membership.change(MemberChangeRequest("remove", "c"))
    assert [] == cluster.changes


@pytest.mark.real_time
@async_test(run)
async def test_repeated_leader_loss_reports_an_unknown_outcome(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    cluster.change_faults = ["dropped"] * 1000
    with pytest.raises(OutcomeUnknown):
        await registries["a"].membership.change(MemberChangeRequest("remove", "c"))


@pytest.mark.parametrize(("asked", "leader"), [("", "b"), ("c", "c"), ("c.1", "c"), ("a", "a")])
@async_test(run)
async def test_leadership_is_transferred_to_the_named_or_any_voter(
    cluster: MemberCluster, registries: dict[str, Registry], *, asked: str, leader: str
) -> None:
    assert leader == await registries["c"].membership.transfer(asked)
    assert leader == cluster.leader
    assert (0 if leader == "a" else 1) == cluster.transfers


@async_test(run)
async def test_leave_is_idempotent_and_works_on_the_leader(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    cluster.change_faults = ["hand over"]
    await registries["a"].membership.leave()
    await registries["a"].membership.leave()
    assert [MemberChange("remove", "a.1")] == cluster.changes


@async_test(run)
async def test_every_node_returns_the_leaders_view(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    cluster.strangers["d.9"] = stranger("d")
    seen = await registries["c"].membership.view()
    assert cluster.nodes["a"].status() == seen.status
    assert 5 == seen.status.peers[0].match_index


@pytest.mark.parametrize("which", ["c", "C", f"c.{UUID}", "c:1", "01234567-89ab-cdef-0123-456789abcdef"])
def test_member_is_found_by_name_id_address_or_uuid(which: str) -> None:
    status = view(*THREE[:2], peer("c", incarnation=UUID))
    assert MemberChange("remove", f"c.{UUID}") == resolve(status, MemberChangeRequest("remove", which))


def test_live_member_is_not_replaced_by_a_node_with_its_name() -> None:
    status = view(*THREE, strangers=(stranger("A"), stranger("c"), stranger("d")))
    for wish in (
        MemberChangeRequest("replace", "a"),
        MemberChangeRequest("replace", "a.1", "A.9"),
        MemberChangeRequest("replace", "c"),
    ):
        with pytest.raises(Refused) as refused:
            resolve(status, wish)
        assert 409 == refused.value.status
        assert "is still running, so it cannot be replaced" in refused.value.text
        assert (
            "is a second process with the same name. Stop it, or start it with another `--node`."
            in refused.value.text
        )
    text = (
        "a is already running. A.9 at A:9 is a second process with the same name. Stop it, or start it with "
    )
    assert f"{text}another `--node`." in advice_on(status)


LOST = view(*THREE[:2], peer("c", silent_s=40), strangers=(stranger("c"), stranger("d")))


def test_replace_defaults_to_the_pending_node_with_the_same_name() -> None:
    assert MemberChange("replace", "c.9", "c.1") == resolve(LOST, MemberChangeRequest("replace", "c"))
    assert MemberChange("replace", "d.9", "c.1", True) == resolve(
        LOST, MemberChangeRequest("replace", "c", "d", standby=True)
    )


def test_member_names_stay_unique() -> None:
    status = view(
        *THREE[:2], peer("c", silent_s=40), peer("e", silent_s=40), strangers=(stranger("E"), stranger("c"))
    )
    text = "E.9 has the same name as the member e.1. Replace that member instead, "
    text += "or start the new node with another `--node`."
    with pytest.raises(Refused) as refused:
        resolve(status, MemberChangeRequest("replace", "c", "E.9"))
    assert (409, text) == (refused.value.status, refused.value.text)
    assert MemberChange("replace", "E.9", "e.1") == resolve(status, MemberChangeRequest("replace", "e"))


def test_replacement_inherits_the_standby_role_by_default() -> None:
    gone = peer("s", voter=False, silent_s=40, standby=True), peer("l", voter=False, silent_s=40)
    status = view(*THREE, *gone, strangers=(stranger("s"), stranger("l"), stranger("d")))
    for wish, member, standby in (
        (MemberChangeRequest("replace", "s"), "s.9", True),
        (MemberChangeRequest("replace", "s", "d"), "d.9", True),
        (MemberChangeRequest("replace", "s", standby=False), "s.9", False),
        (MemberChangeRequest("replace", "l"), "l.9", False),
        (MemberChangeRequest("replace", "l", standby=True), "l.9", True),
    ):
        assert MemberChange("replace", member, f"{wish.which}.1", standby) == resolve(status, wish)


@pytest.mark.parametrize(
    ("wish", "status", "text"),
    [
        (MemberChangeRequest("add", ""), 400, "No node was specified"),
        (
            MemberChangeRequest("add", "x"),
            404,
            'No node "x" is waiting to be added (pending: c, d). Start the node with an empty data',
        ),
        (
            MemberChangeRequest("add", "c"),
            409,
            "c is already a member, with another data directory (c.1). If that directory is lost",
        ),
        (MemberChangeRequest("promote", "x"), 404, 'There is no member "x". The members are a, b, c.'),
        (MemberChangeRequest("promote", "d"), 404, "Cannot promote d: it is not a member yet. Add it first."),
        (MemberChangeRequest("remove", "d"), 404, "Cannot remove d: it is not a member. Stop its process"),
        (
            MemberChangeRequest("remove", "b"),
            409,
            "Removing b would endanger the quorum, because other voters are down (c)",
        ),
        (
            MemberChangeRequest("replace", "c", "x"),
            404,
            'No node "x" is waiting to replace c (pending: c, d). Start the node',
        ),
        (
            MemberChangeRequest("replace", "b", "d"),
            409,
            "Removing b would endanger the quorum, because other voters are down (c)",
        ),
        (
            MemberChangeRequest("replace", "b", force=True),
            404,
            'No node "b" is waiting to replace b (pending: c, d)',
        ),
        (
            MemberChangeRequest("replace", "c", "b"),
            409,
            "b is already a member. Once it is a voter, run `raftreg operator raft remove c`.",
        ),
    ],
)
def test_errors_list_the_valid_choices(wish: MemberChangeRequest, status: int, text: str) -> None:
    with pytest.raises(Refused) as refused:
        resolve(LOST, wish)
    assert status == refused.value.status
    assert refused.value.text.startswith(text), refused.value.text


def test_ambiguous_name_is_rejected_with_both_ids() -> None:
    status = view(*THREE, peer("c", incarnation="2", voter=False))
    with pytest.raises(Refused, match=r'"c" matches several nodes \(c\.1, c\.2\)\. Pass the ID'):
        resolve(status, MemberChangeRequest("remove", "c"))
    assert MemberChange("remove", "c.2") == resolve(status, MemberChangeRequest("remove", "c.2"))


def test_removing_a_live_voter_needs_force() -> None:
    assert MemberChange("remove", "c.1") == resolve(LOST, MemberChangeRequest("remove", "c"))
    assert MemberChange("remove", "b.1") == resolve(LOST, MemberChangeRequest("remove", "b", force=True))
    assert MemberChange("replace", "d.9", "b.1") == resolve(
        LOST, MemberChangeRequest("replace", "b", "d", force=True)
    )
    learner = view(*THREE[:2], peer("c", silent_s=40), peer("d", voter=False))
    assert MemberChange("remove", "d.1") == resolve(learner, MemberChangeRequest("remove", "d"))


def test_transfer_to_a_learner_is_rejected() -> None:
    with pytest.raises(Refused, match="c is a learner and cannot become the leader"):
        voter_called(view(*THREE[:2], peer("c", voter=False)), "c")


def test_advice_names_the_command_to_run() -> None:
    text = "\n".join(advice_on(LOST))
    assert "raftreg operator raft replace c`.\n" in text
    assert text.endswith("`raftreg operator raft add d`.")
    assert "raftreg operator raft replace c NEW" not in text  # It is there again, so that one line is enough.
    text = "\n".join(advice_on(view(*THREE[:2], peer("c", silent_s=40))))
    assert "raftreg operator raft replace c NEW" in text
    assert [] == advice_on(view(*THREE)) == advice_on(view(*THREE, leads=False))


def test_advice_on_lost_quorum_lists_the_missing_voters() -> None:
    lost = (peer("b", silent_s=40), peer("c", silent_s=40), peer("d", voter=False))
    assert [
        "There is no leader: b, c are down, and a quorum needs 2 of 3 voters. "
        "Restart the nodes that are down. If their data is lost, stop a surviving node and run "
        "`raftreg recover --data-dir DIR`."
    ] == advice_on(view(peer("a"), *lost, leads=False))


def test_advice_on_lost_quorum_suggests_no_command_that_needs_quorum() -> None:
    lost = (peer("b", silent_s=40), peer("c", silent_s=40), peer("d", voter=False))
    waiting = tuple(stranger(name) for name in ("B", "c", "d", "e"))
    no_leader, back, second = advice_on(view(peer("a"), *lost, strangers=waiting, leads=False))
    assert no_leader.startswith("There is no leader: b, c are down")
    assert (
        "b, c came back with an empty data directory, and cannot vote. Restart with the original disks. "
        "If those are lost, stop a surviving node and run `raftreg recover --data-dir DIR`."
    ) == back
    assert second.startswith("d is already running. d.9")


def test_non_member_gives_advice_only_about_itself() -> None:
    seen = view(*THREE, strangers=(stranger("d"), stranger("c")), me="e", leads=False)
    assert [
        "This node is not a member of cluster c1. To add it, run `raftreg operator raft add e`."
    ] == advice_on(seen)
    removed = replace(view(*THREE, leads=False), removed=True)
    assert [
        "This node was removed from cluster c1. Stop it, or add it again with `raftreg operator raft add a`."
    ] == advice_on(removed)


def test_even_or_small_voter_count_gives_a_warning() -> None:
    assert [] == warnings_about(3) + warnings_about(5)
    assert ["The cluster has one voter, and stops if that node fails."] == warnings_about(1)
    assert warnings_about(2)[0].startswith("The cluster has 2 voters, and stops if either fails")
    assert warnings_about(6)[0].startswith(
        "The cluster has 6 voters, which tolerate no more failures than 5."
    )
    assert warnings_about(2) == warnings_on(view(*THREE[:2], peer("c", voter=False)))
    starting = replace(view(*THREE[:2]), role="starting")
    assert [] == warnings_on(starting) + warnings_on(view()) + warnings_on(view(*THREE[:2], me="e"))


@pytest.mark.real_time
@async_test(run)
async def test_add_waits_for_a_node_that_is_about_to_connect(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    asyncio.get_running_loop().call_later(0.1, lambda: cluster.strangers.update({"d.9": stranger("d")}))
    assert "d.9" == (await registries["b"].membership.change(MemberChangeRequest("add", "d"))).member


@async_test(run)
async def test_waiting_add_does_not_block_other_leader_messages(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:

    async def answer(caller: str, payload: object) -> object:
        return payload

    registries["a"].on_leader_call("renewal", answer)
    changing = [
        asyncio.ensure_future(registries["b"].membership.change(MemberChangeRequest("add", "d")))
        for _ in range(2)
    ]
    renewing = asyncio.ensure_future(registries["b"].tell_leader("renewal", 7))
    await asyncio.wait([*changing, renewing], return_when=asyncio.FIRST_COMPLETED)
    assert [False, False, True] == [task.done() for task in (*changing, renewing)]
    cluster.strangers["d.9"] = stranger("d")
    assert ["d.9", "d.9"] == [changed.member for changed in await asyncio.gather(*changing)]


@async_test(run)
async def test_non_member_fails_immediately_with_advice(
    cluster: MemberCluster, registries: dict[str, Registry]
) -> None:
    del cluster.members["c.1"]
    membership = registries["c"].membership
    text = "This node is not a member of cluster c1. To add it, run `raftreg operator raft add c`."
    for asked in (
        membership.change(MemberChangeRequest("add", "c")),
        membership.transfer(),
        membership.view(),
    ):
        with pytest.raises(Refused) as refused:
            await asked
        assert (409, f"{text} Send this request to a member (a, b).") == (
            refused.value.status,
            refused.value.text,
        )
    assert [text] == advice_on(cluster.nodes["c"].status())

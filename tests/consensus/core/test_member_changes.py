"""Membership changes, as deterministic schedules over several engines."""

import logging
from pathlib import Path
from typing import Any

import pytest

from raftreg.consensus import MemberChange
from raftreg.consensus.core.member import Member
from raftreg.consensus.messages import APPEND_ENTRIES
from raftreg.consensus.storage.raft_log import MembersEntry
from tests.consensus.nets import Net
from tests.fake_clock import FakeClock


@pytest.fixture
def trio(tmp_path: Path, clock: FakeClock) -> Net:
    """a leads b and c."""
    return Net(tmp_path, clock, "abc").led_by("a")


# -- nothing before an entry of the own term: the flaw of 2015 --
def _schedule_of_2015(tmp_path: Path, clock: FakeClock) -> tuple[Net, list[bool | str], bool]:
    """An uncommitted promotion of an older term, then a removal by a leader that committed nothing in its own term.

    Returns what the removal gave at 2, and whether 1 can be elected afterwards by the voters of the promotion.
    """
    net = Net(tmp_path, clock, "1234").led_by("1")
    net.join("1", "5")
    net.cut_off("12", "13", "14", "52", "53", "54")
    net.change("1", "promote", "5")
    net.run(0.05)
    net.hold()
    net.forget_leader("2", "3", "4")
    net.engines["2"].election.deadline = 0.0
    while not net.engines["2"].member.leading:
        net.step()
        # Its first entry reaches no other node.
        net.queue = [item for item in net.queue if item[2][0] != APPEND_ENTRIES]
    net.cut_off("24", "34", "23")
    net.queue.clear()
    net.mend("23")
    heard = net.engines["2"].read_index  # 3 voted for it just now, so 2 knows that it is alive.
    heard.heard("3", heard.stamp())
    heard.heard("4", heard.stamp())
    outcome = net.change("2", "remove", "1")
    net.hold()
    net.run(0.05)
    net.isolate("2")
    net.isolate("3")
    net.mend("14", "54", "15")
    net.kill("1")
    net.start("1")
    return net, outcome, net.elect("1") or net.elect("1")


def test_leader_rejects_changes_until_it_commits_in_its_term(tmp_path: Path, clock: FakeClock) -> None:
    net, outcome, _ = _schedule_of_2015(tmp_path, clock)
    assert 1 == len(outcome)
    assert "has not committed an entry of its own term" in str(outcome[0])
    assert {"1", "2", "3", "4"} == net.voters("2")


def test_without_the_commit_rule_two_disjoint_majorities_form(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Member, "settled", property(lambda member: member.leading))
    net, outcome, won = _schedule_of_2015(tmp_path, clock)
    assert [True] == outcome
    assert won
    assert set("12345") == net.voters("1")


# -- removal --
def test_removed_member_receives_no_more_entries(trio: Net) -> None:
    outcome = trio.change("a", "remove", "c")
    trio.run(0.1)
    assert [True] == outcome
    assert set("ab") == trio.voters("a") == trio.voters("b")
    assert set("abc") == trio.voters("c")


def test_removed_member_learns_of_it_and_causes_no_elections(trio: Net) -> None:
    trio.change("a", "remove", "c")
    trio.run(0.1)
    term = trio.engines["a"].member.term
    trio.hold()
    trio.engines["c"].election.deadline = 0.0
    trio.run(2)
    assert ["a"] == trio.leaders()
    assert term == trio.engines["a"].member.term
    assert trio.engines["c"].member.removed
    trio.kill("a")
    trio.forget_leader("b")
    trio.engines["c"].election.deadline = 0.0
    trio.run(1, until=lambda: False)
    assert not trio.engines["c"].member.leading
    assert term == trio.engines["c"].member.term


def test_only_current_voters_campaign(trio: Net) -> None:
    trio.join("a", "l")
    trio.start("s")
    asked: set[str] = set()

    def note(source: str, target: str, message: list[Any]) -> bool:
        asked.update({source} if message[0] in ("P", "V") else ())
        return True

    raft = trio.engines["b"]
    raft.member.receive_members(MembersEntry(1, 99, raft.member.members.step(_removal("b"))))
    trio.loses = note
    for member in "bcls":
        trio.engines[member].election.deadline = 0.0
    trio.run(1)
    assert {"c"} <= asked <= {"a", "c"}


def test_removal_notice_older_than_the_local_member_set_is_ignored(trio: Net) -> None:
    raft = trio.engines["b"]
    without = raft.member.members.step(_removal("b"))
    raft.member.receive_members(MembersEntry(0, 0, without))
    assert not raft.member.removed
    raft.member.receive_members(MembersEntry(0, 2, without))
    assert raft.member.removed


def test_newer_member_set_overrides_a_removal_notice(trio: Net) -> None:
    raft = trio.engines["b"]
    without, placed = raft.member.members.step(_removal("b")), raft.member.committed_members
    raft.member.receive_members(MembersEntry(0, 2, without))
    raft.member.receive_members(MembersEntry(0, 3, placed.members))
    assert not raft.member.removed
    raft.member.receive_members(MembersEntry(0, 4, without))
    assert raft.member.removed
    trio.start("d")
    outcome = trio.change("a", "add", "d")
    trio.run(0.1)
    assert [True] == outcome
    assert not raft.member.removed


def _removal(member: str) -> MemberChange:
    return MemberChange("remove", member)


def test_readded_member_starts_with_no_match_index(trio: Net) -> None:
    trio.change("a", "remove", "c")
    trio.run(0.1)
    trio.isolate("c")
    outcome = trio.change("a", "add", "c")
    trio.run(0.1)
    assert [True] == outcome
    assert 0 == trio.engines["a"].member.match_index("c")
    assert "has not caught up" in str(trio.change("a", "promote", "c"))


def test_removing_the_leader_transfers_leadership_first(trio: Net) -> None:
    outcome = trio.change("a", "remove", "a")
    assert str(outcome[0]).startswith("HandingOver: this leader is being removed")
    # Not until the transfer has finished.
    assert str(trio.change("a", "remove", "b")[0]).startswith("HandingOver: ")
    trio.run(0.1)
    (leader,) = trio.leaders()
    assert leader != "a"
    assert set("abc") == trio.voters("a")
    outcome = trio.change(leader, "remove", "a")
    trio.run(0.1)
    assert [True] == outcome
    assert "a" not in trio.voters(leader)


def test_leader_without_a_successor_cannot_be_removed(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "ab").led_by("a")
    net.kill("b")
    (refusal,) = net.change("a", "remove", "a")
    assert "no other voter can take over; b is not connected" in str(refusal)
    net.run(0.1)
    assert set("ab") == net.voters("a")


def test_the_last_voter_cannot_be_removed(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "a").led_by("a")
    (refusal,) = net.change("a", "remove", "a")
    assert "a is the last voter: add another node and promote it first" == refusal
    net.start("b")
    (refusal,) = net.change("a", "replace", "b", "a")
    assert "the last voter" in str(refusal)


def test_removal_that_would_lose_quorum_is_rejected(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "abcde").led_by("a")
    net.kill("d")
    net.kill("e")
    net.run(0.4)
    (refusal,) = net.change("a", "remove", "c")
    assert "too few of the 4 voters would be alive, because these are down: d, e" in str(refusal)
    outcome = net.change("a", "remove", "d")
    net.run(0.1)
    assert [True] == outcome


# -- one at a time, rollback, restarts --
def test_second_change_is_rejected_until_the_first_commits(trio: Net) -> None:
    trio.unsynced |= {"b", "c"}
    outcome = trio.change("a", "remove", "c")
    trio.run(0.02)
    (refusal,) = trio.change("a", "remove", "b")
    assert "another change of members (entry 3) is not committed yet" in str(refusal)
    assert [] == outcome
    trio.unsynced.clear()
    trio.run(0.1)
    assert [True] == outcome


def test_follower_rejects_membership_changes(trio: Net) -> None:
    assert ["NotLeader: this node is not the leader"] == trio.change("b", "remove", "c")


def test_truncation_reverts_an_uncommitted_member_set(trio: Net) -> None:
    trio.isolate("a")
    outcome = trio.change("a", "remove", "c")
    trio.run(0.02)
    assert set("ab") == trio.voters("a")
    trio.forget_leader("a")
    assert trio.elect("b")
    trio.put("b", b"z")
    trio.run(0.1)
    trio.cut.clear()
    trio.run(0.3)
    assert [False] == outcome
    assert set("abc") == trio.voters("a")
    assert 1 == trio.engines["a"].member.log.latest.index
    trio.run(0.3)
    assert [b"z"] == trio.machines["a"].applied


def test_an_uncommitted_set_survives_a_restart(trio: Net) -> None:
    trio.join("a", "d")
    trio.isolate("c")
    trio.isolate("d")
    outcome = trio.change("a", "promote", "d")
    trio.run(0.02)
    for member in ("b", "a"):
        before = trio.engines[member].member.members
        assert set("abcd") == before.voters
        trio.kill(member)
        assert before == trio.start(member).member.members
        assert trio.engines[member].member.commit_index < trio.engines[member].member.log.latest.index
    assert True not in outcome


def test_after_compaction_the_set_comes_from_the_snapshot(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "abc", entries=10).led_by("a")
    net.grow("a", "d")
    for number in range(40):
        net.put("a", b"%d" % number)
        net.run(0.02)
    net.kill("b")
    raft = net.start("b")
    assert raft.member.log.first > 10
    assert set("abcd") == net.voters("b")
    net.grow("a", "e")
    net.run(0.3)
    assert set("abcde") == net.voters("e")
    assert net.machines["a"].applied == net.machines["e"].applied
    assert net.elect("e")


# -- learners --
def test_learner_counts_towards_no_quorum(trio: Net) -> None:
    trio.join("a", "l")
    trio.isolate("b")
    trio.isolate("c")
    leader = trio.engines["a"]
    committed, outcome, read = leader.member.commit_index, trio.put("a", b"x"), []  # type: ignore[var-annotated]  # ints
    leader.read_index.ask(read.append, confirm=True)
    trio.run(0.1)
    assert trio.engines["l"].member.log.last == leader.member.log.last > committed
    assert leader.member.log.last == leader.member.match_index("l")
    assert committed == leader.member.commit_index
    assert ([], []) == (outcome, read)
    trio.run(0.5)
    assert not leader.member.leading
    assert [None] == read
    trio.engines["l"].election.deadline = 0.0
    trio.run(1)
    assert not trio.engines["l"].member.leading
    assert leader.member.term == trio.engines["l"].member.term


def test_a_learner_that_has_not_caught_up_is_not_promoted(trio: Net) -> None:
    trio.start("l")
    trio.isolate("l")
    trio.change("a", "add", "l")
    trio.run(0.1)
    assert ["l has not caught up: it acknowledged nothing yet; try again when it has"] == trio.change(
        "a", "promote", "l"
    )
    trio.cut.clear()
    trio.run(0.3)
    assert trio.engines["a"].progress.caught_up("l")
    outcome = trio.change("a", "promote", "l")
    trio.run(0.1)
    assert [True] == outcome


def test_unresponsive_learner_is_not_caught_up(trio: Net) -> None:
    trio.join("a", "l")
    assert trio.engines["a"].progress.caught_up("l")
    trio.isolate("l")
    trio.run(0.4)
    assert not trio.engines["a"].progress.caught_up("l")


def test_learner_with_slow_rounds_is_not_caught_up(trio: Net) -> None:
    trio.join("a", "l")
    trio.unsynced.add("l")
    for _ in range(4):
        trio.put("a", b"x")
        trio.run(0.4)
        trio.put("a", b"x")
        trio.run(0.01)
        trio.sync("l")
        trio.put("a", b"x")
        trio.run(0.01)
        assert not trio.engines["a"].progress.caught_up("l")
    trio.unsynced.clear()
    trio.run(0.2)
    assert trio.engines["a"].progress.caught_up("l")


def test_new_second_voter_votes_before_it_knows_of_its_promotion(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "a").led_by("a")
    net.join("a", "l")
    net.isolate("l")
    outcome = net.change("a", "promote", "l")
    net.run(0.02)
    assert [] == outcome
    assert net.engines["a"].member.commit_index < net.engines["a"].member.log.last
    assert {"a"} == net.voters("l")
    net.kill("a")
    net.cut.clear()
    net.start("a")
    assert net.elect("a")
    net.run(0.3)
    assert set("al") == net.voters("l")
    assert net.engines["a"].member.commit_index == net.engines["a"].member.log.last


def test_promoted_learner_keeps_its_match_index(trio: Net) -> None:
    trio.join("a", "l")
    before = trio.engines["a"].member.match_index("l")
    trio.change("a", "promote", "l")
    assert before == trio.engines["a"].member.match_index("l") == trio.engines["a"].member.log.last - 1


# -- one and two voters --
def test_dead_one_of_two_voters_is_removed_once_the_survivor_syncs(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "ab").led_by("a")
    net.kill("b")
    net.unsynced.add("a")
    outcome = net.change("a", "remove", "b")
    net.run(0.05)
    assert [] == outcome
    assert ["a"] == net.leaders()
    net.unsynced.clear()
    net.run(0.05)
    assert [True] == outcome
    written = net.put("a", b"y")
    net.run(0.05)
    assert [(1, True)] == written


def test_single_voter_with_learners_commits_on_its_own_sync(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "a").led_by("a")
    net.join("a", "l")
    net.unsynced.add("a")
    written = net.put("a", b"x")
    net.run(0.05)
    assert [] == written
    net.unsynced.clear()
    net.kill("l")
    net.run(0.05)
    assert [(1, True)] == written


def test_own_vote_elects_only_a_single_voter(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "a").led_by("a")
    net.grow("a", "b")
    net.kill("a")
    net.start("a")
    net.isolate("a")
    assert not net.elect("a")
    net.cut.clear()
    assert net.elect("a")


# -- replacing --
def _amnesia(tmp_path: Path, clock: FakeClock, newcomer: str) -> tuple[Net, bool]:
    """a and c committed x, b lags, c loses its disk, a is cut off. Returns whether b can be elected then."""
    net = Net(tmp_path, clock, ["a.1", "b.1", "c.1"]).led_by("a.1")
    net.isolate("b.1")
    written = net.put("a.1", b"x")
    net.run(0.1)
    assert [(1, True)] == written
    net.kill("c.1")
    net.disks.pop("c.1")
    net.cut.clear()
    net.start(newcomer, directory="wiped")
    net.isolate("a.1")
    return net, net.elect("b.1")


def test_reusing_the_id_of_a_wiped_member_would_lose_a_write(tmp_path: Path, clock: FakeClock) -> None:
    net, won = _amnesia(tmp_path, clock, "c.1")
    assert won
    net.run(0.1)
    assert [] == net.machines["b.1"].applied


def test_wiped_member_is_pending_until_it_replaces_its_old_id(tmp_path: Path, clock: FakeClock) -> None:
    net, won = _amnesia(tmp_path, clock, "c.2")
    assert not won
    assert not net.elect("c.2")
    net.cut.clear()
    net.led_by("a.1").run(0.2)
    outcome = net.change("a.1", "replace", "c.2", "c.1")
    net.run(0.3)
    assert [True] == outcome
    assert frozenset({"c.2"}) == net.engines["b.1"].member.members.learners
    outcome = net.change("a.1", "promote", "c.2")
    net.run(0.2)
    assert [True] == outcome
    assert [b"x"] == net.machines["c.2"].applied
    assert {"a.1", "b.1", "c.2"} == net.voters("b.1")


# -- what an operator sees --
def test_member_set_entries_carry_the_known_addresses(trio: Net) -> None:
    trio.addresses = {"a": "10.0.0.1:1", "c": "10.0.0.3:1", "x": "10.0.0.9:1"}
    trio.start("d")
    trio.change("a", "add", "d")
    trio.run(0.2)
    assert (("a", "10.0.0.1:1"), ("c", "10.0.0.3:1")) == trio.engines["b"].member.members.addresses
    trio.addresses = {"d": "10.0.0.4:1", "a": "10.0.0.1:2"}
    trio.change("a", "remove", "c")
    trio.run(0.2)
    assert (("a", "10.0.0.1:2"), ("d", "10.0.0.4:1")) == trio.engines["b"].member.members.addresses


def test_changes_are_logged_on_append_and_on_commit(
    tmp_path: Path, clock: FakeClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    net = Net(tmp_path, clock, ["a.1"]).led_by("a.1")
    net.start("b.1")
    net.change("a.1", "add", "b.1", standby=True)
    net.run(0.3)
    net.change("a.1", "promote", "b.1")
    net.run(0.3)
    said = caplog.messages
    assert "adding b.1 as a standby, entry 3: voters a; standbys b" in said
    assert 2 == said.count("entry 4 is committed: voters a, b")
    assert "with 2 voters both are needed for every write: promote a third soon (leader: a)" in said

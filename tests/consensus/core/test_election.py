"""Elections: pre-vote, fast failover and leadership transfer."""

from pathlib import Path

import pytest

from raftreg.consensus.members import Members
from raftreg.consensus.messages import (
    APPEND_ENTRIES,
    NEWER_TERM,
    PONG,
    PREVOTE_GRANTED,
    REQUEST_PREVOTE,
    REQUEST_VOTE,
    TIMEOUT_NOW,
    VOTE_GRANTED,
)
from tests.consensus import rpc
from tests.consensus.fake_engines import Host, app
from tests.fake_clock import FakeClock

NO_OP = b"\x01"


def test_term_does_not_increase_without_a_pre_vote_majority(host: Host) -> None:
    for _ in range(20):
        host.clock.time += 1
        host.raft.tick()
    assert 0 == host.raft.member.term


def test_pre_vote_is_denied_to_a_shorter_log(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1), (app(b"x"), 1)])
    host.clock.time += 1
    host.sent.clear()
    host.raft.receive("c", rpc.request_prevote(round=1, term=2, last_index=2, last_term=1))
    assert [] == host.kinds()
    host.raft.receive("c", rpc.request_prevote(round=2, term=2, last_index=3, last_term=1))
    assert rpc.prevote_granted(round=2) == host.last(PREVOTE_GRANTED)


def test_pre_vote_is_denied_while_the_leader_is_alive(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.raft.receive("c", rpc.request_prevote(round=1, term=2, last_index=99, last_term=1))
    assert PREVOTE_GRANTED not in host.kinds()


def test_pre_vote_from_an_old_term_gets_the_current_term(host: Host) -> None:
    host.append("b", 5, 1, 0, [(NO_OP, 5)])
    host.raft.receive("c", rpc.request_prevote(round=1, term=5, last_index=99, last_term=4))
    assert rpc.newer_term(term=5) == host.last(NEWER_TERM)


def test_closed_leader_connection_triggers_an_early_election(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.clock.time += 0.05
    host.raft.replication.peer_down("b")
    assert host.raft.election.deadline - host.clock.time < 0.02


@pytest.mark.parametrize(("body", "silence_s"), [([(NO_OP, 1)], 0.12), ([], 0.165)])
def test_election_timeout_is_shorter_right_after_entries(
    host: Host, body: list[tuple[bytes, int]], silence_s: float
) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.append("b", 1, 2, 1, body)
    for after_s, kinds in ((-0.001, []), (0.015, [REQUEST_PREVOTE, REQUEST_PREVOTE])):
        host.clock.time = host.raft.election.leader_contact + silence_s + after_s
        host.sync()
        host.sent.clear()
        host.raft.tick()
        host.raft.tick()
        assert kinds == host.kinds()


def test_paused_follower_waits_for_one_more_heartbeat(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    asked = []
    for later_s in (0.5, 0.055, 0.5):
        host.clock.time += later_s
        host.sync()
        host.sent.clear()
        host.raft.election.held_up(later_s)
        host.raft.tick()
        asked.append(host.kinds())
    assert [[], [], [REQUEST_PREVOTE, REQUEST_PREVOTE]] == asked


def test_one_early_heartbeat_follows_the_last_entries(host: Host) -> None:
    host.lead().settle()
    host.propose(b"x")
    host.raft.tick()
    assert host.raft.next_deadline() - host.clock.time <= 0.016 + 1e-9
    told = []
    for _ in range(3):
        host.clock.time += 0.016
        host.sent.clear()
        host.raft.tick()
        told.append(host.kinds())
    assert [[APPEND_ENTRIES, APPEND_ENTRIES], [], []] == told


def test_losing_another_follower_does_not_affect_the_election_timer(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    before = host.raft.election.deadline
    host.raft.replication.peer_down("c")
    assert before == host.raft.election.deadline


def test_first_election_starts_as_soon_as_a_majority_is_connected(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "new", clock, connect=False)
    assert host.raft.election.deadline - clock.time > 0.1
    host.raft.replication.peer_up("b")
    assert host.raft.election.deadline - clock.time < 0.05


def test_new_connection_triggers_no_election_once_a_leader_is_known(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    before = host.raft.election.deadline
    host.raft.replication.peer_down("c")
    host.raft.replication.peer_up("c")
    assert before == host.raft.election.deadline


def test_node_that_cannot_persist_its_vote_does_not_campaign(host: Host) -> None:
    host.raft.election.cannot_lead = True
    host.clock.time += 1
    host.raft.tick()
    assert REQUEST_PREVOTE not in host.kinds()


def test_transfer_waits_until_the_target_has_caught_up(host: Host) -> None:
    host.lead().settle()
    host.propose(b"x")
    host.raft.tick()
    host.sync()
    assert "b" == host.raft.election.transfer_leadership()
    host.raft.tick()
    assert TIMEOUT_NOW not in host.kinds()
    host.ack("b")
    host.raft.tick()
    assert ("b", rpc.timeout_now(term=host.raft.member.term)) == next(
        sent for sent in host.sent if sent[1][0] == TIMEOUT_NOW
    )


def test_transfer_target_campaigns_without_pre_vote(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.raft.receive("b", rpc.timeout_now(term=1))
    host.raft.tick()
    host.sync()
    assert rpc.request_vote(term=2, last_index=2, last_term=1, forced=True) == host.last(REQUEST_VOTE)


def test_transfer_from_a_non_leader_or_another_term_is_ignored(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.raft.receive("c", rpc.timeout_now(term=1))
    host.raft.receive("b", rpc.timeout_now(term=0))
    host.raft.tick()
    assert 1 == host.raft.member.term


def test_leader_stays_if_no_follower_can_take_over(host: Host) -> None:
    host.lead()
    assert host.raft.election.transfer_leadership() is None


def test_failed_transfer_is_abandoned_after_an_election_timeout(host: Host, clock: FakeClock) -> None:
    host.lead().settle()
    host.propose(b"x")
    host.raft.election.transfer_leadership()
    for _ in range(8):
        clock.time += 0.05
        host.ack("c", index=2)
        host.raft.tick()
    assert host.raft.election.transfer is None
    assert host.propose(b"y") == []


def test_later_commit_notice_does_not_cancel_a_transfer(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1), (app(b"x"), 1)])
    host.raft.receive("b", rpc.timeout_now(term=1))
    host.raft.receive("b", rpc.commit(term=1, index=3))
    host.raft.receive(
        "b", rpc.append_entries(stamp=8, term=1, commit=3, prev_index=3, prev_term=1, entries=[])
    )
    host.raft.tick()
    host.sync()
    assert rpc.request_vote(term=2, last_index=3, last_term=1, forced=True) == host.last(REQUEST_VOTE)


def test_transfer_request_expires_with_its_term(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.raft.receive("b", rpc.timeout_now(term=1))
    host.raft.receive("c", rpc.newer_term(term=2))
    host.raft.tick()
    assert 2 == host.raft.member.term


def test_node_that_cannot_persist_its_vote_ignores_a_transfer(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.raft.election.cannot_lead = True
    host.raft.receive("b", rpc.timeout_now(term=1))
    host.raft.tick()
    assert 1 == host.raft.member.term


def test_leader_with_full_disk_transfers_once_a_target_is_available(host: Host) -> None:
    host.lead()
    host.raft.election.cannot_lead = True
    host.raft.tick()
    assert host.raft.election.transfer is None
    host.ack("b")
    host.raft.tick()
    host.raft.tick()
    assert ("b", rpc.timeout_now(term=host.raft.member.term)) == next(
        sent for sent in host.sent if sent[1][0] == TIMEOUT_NOW
    )


def test_heartbeat_cancels_a_campaign_in_pre_vote(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.sync()
    host.clock.time += 1
    host.raft.tick()
    host.sent.clear()
    host.raft.receive("c", rpc.prevote_granted(round=host.raft.election.round))
    host.raft.receive("b", rpc.ping(term=1, stamp=77))
    host.raft.tick()
    host.sync()
    assert [PONG] == host.kinds()


def test_leader_with_a_hung_disk_transfers_leadership(host: Host) -> None:
    host.lead().settle()
    host.propose(b"x")
    host.sent.clear()
    for _ in range(50):
        host.clock.time += 0.05
        host.raft.tick()
        host.ack("b")
        host.ack("c")
    assert TIMEOUT_NOW in host.kinds()


def hang(host: Host, seconds: float, followers: str, lag_s: float = 0.0) -> None:
    """Append an entry that the leader cannot persist. The followers acknowledge it after `lag_s`."""
    before = host.raft.member.log.last
    host.raft.tick()
    host.propose(b"x")
    host.sent.clear()
    for step in range(round(seconds / 0.05)):
        host.clock.time += 0.05
        host.raft.tick()
        for member in "bc":
            host.ack(member, None if member in followers and step * 0.05 >= lag_s else before)


@pytest.mark.parametrize(
    ("seconds", "followers", "lag_s", "transfers"),
    [
        (2.6, "bc", 2.4, False),
        (5, "bc", 2.5, False),
        (8, "bc", 2.5, True),
        (30, "b", 0, False),
        (30, "", 0, False),
    ],
)
def test_hung_leader_transfers_only_if_a_quorum_is_much_faster(
    host: Host, *, seconds: float, followers: str, lag_s: float, transfers: bool
) -> None:
    hang(host.lead().settle(), seconds, followers, lag_s)
    assert transfers == (TIMEOUT_NOW in host.kinds())
    assert transfers or host.raft.election.transfer is None


@pytest.mark.parametrize(
    ("calm_s", "seconds", "counts"),
    [(0, 3, []), (0, 4.5, [2]), (11, 2.5, [1])],
    ids=["backs off", "dead", "helped"],
)
def test_leader_backs_off_after_a_transfer_for_a_slow_disk(
    host: Host, calm_s: float, seconds: float, counts: list[int]
) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.raft.receive("b", [*rpc.timeout_now(term=1), 1])
    host.raft.tick()
    host.sync()
    host.raft.receive("b", rpc.vote_granted(term=2))
    host.raft.tick()
    host.sync()
    for _ in range(1 + round(calm_s / 0.1)):
        host.clock.time += 0.1
        host.settle().ack("c")
    hang(host, seconds, "bc")
    assert counts == sorted({message[2] for _, message in host.sent if message[0] == TIMEOUT_NOW})


def test_slow_disk_does_not_trigger_a_transfer(host: Host) -> None:
    host.lead().settle()
    for step in range(200):
        host.clock.time += 0.05
        if step < 100:
            host.propose(b"x")
        if step % 20 == 0:
            host.sync()
        host.raft.tick()
        host.ack("b")
    assert TIMEOUT_NOW not in host.kinds()


def test_transfer_is_aborted_when_the_target_disconnects(host: Host) -> None:
    host.lead().settle()
    host.ack("c")
    transferee = host.raft.election.transfer_leadership()
    assert transferee == "c"
    host.raft.replication.peer_down("c")
    host.raft.tick()
    assert "b" == host.raft.election.transfer_leadership()


def test_concurrent_pre_candidates_yield_to_the_greater_id(host: Host) -> None:
    host.clock.time += 1
    host.raft.tick()
    round_ = host.raft.election.round
    host.raft.receive("c", rpc.request_prevote(round=1, term=1, last_index=1, last_term=0))
    host.raft.receive("b", rpc.prevote_granted(round=round_))
    host.raft.tick()
    assert rpc.prevote_granted(round=1) == host.last(PREVOTE_GRANTED)
    assert 0 == host.raft.member.term


def test_voting_for_another_node_cancels_own_campaign(host: Host) -> None:
    host.clock.time += 1
    host.raft.tick()
    host.raft.receive("b", rpc.prevote_granted(round=host.raft.election.round))
    host.raft.receive("c", rpc.request_vote(term=1, last_index=1, last_term=0, forced=False))
    host.raft.tick()
    host.sync()
    assert 1 == host.raft.member.term
    assert REQUEST_VOTE not in host.kinds()


def test_write_commits_in_two_leader_steps_without_a_tick(host: Host) -> None:
    raft = host.lead().settle().raft
    outcome = host.propose(b"x")
    raft.advance()
    host.sync()
    assert (raft.is_steady, raft.can_advance, outcome) == (True, False, [])
    host.ack("b")
    assert raft.can_advance
    raft.advance()
    assert [b"x"] == host.machine.applied
    host.ack("c")
    assert (raft.at_rest, raft.can_advance) == (True, False)


def test_leader_is_idle_only_when_nothing_is_pending(host: Host) -> None:
    host.lead().settle()
    host.raft.tick()
    assert host.raft.at_rest
    host.propose(b"x")
    assert not host.raft.at_rest
    host.raft.tick()
    host.sync()
    assert not host.raft.at_rest
    host.ack("b")
    assert not host.raft.at_rest
    host.raft.tick()
    assert host.raft.at_rest
    host.raft.read_index.ask(lambda index: None, True)
    assert not host.raft.at_rest


def campaign_unsynced(host: Host) -> None:
    """Campaign with b's pre-vote, leaving the own vote unsynced."""
    host.clock.time += 1
    host.raft.tick()
    host.raft.receive("b", rpc.prevote_granted(round=host.raft.election.round))
    host.raft.tick()


def test_candidate_keeps_its_term_until_its_vote_is_durable(host: Host) -> None:
    campaign_unsynced(host)
    host.sent.clear()
    for _ in range(50):
        host.clock.time += 0.1
        host.raft.tick()
    assert (1, []) == (host.raft.member.term, host.kinds())
    host.sync()
    assert [REQUEST_VOTE, REQUEST_VOTE] == host.kinds()
    host.clock.time += 0.9 * host.raft.member.timing.election_min_s
    host.raft.tick()
    assert REQUEST_PREVOTE not in host.kinds()
    host.clock.time += host.raft.member.timing.election_max_s
    host.raft.tick()
    assert REQUEST_PREVOTE in host.kinds()


def test_fast_disk_does_not_delay_the_next_campaign(host: Host) -> None:
    campaign_unsynced(host)
    host.clock.time += 0.001
    host.sync()
    assert host.raft.election.deadline - host.clock.time <= 0.05


def test_candidate_with_an_unsynced_vote_joins_no_other_election(host: Host) -> None:
    host.clock.time += 1
    host.raft.receive("c", rpc.request_vote(term=1, last_index=1, last_term=0, forced=False))
    for _ in range(50):
        host.clock.time += 0.1
        host.raft.tick()
    host.raft.receive("b", rpc.request_prevote(round=1, term=2, last_index=1, last_term=0))
    assert [] == host.kinds()
    host.sync()
    host.raft.receive("b", rpc.request_prevote(round=2, term=2, last_index=1, last_term=0))
    assert [VOTE_GRANTED, PREVOTE_GRANTED] == host.kinds()
    assert host.raft.election.deadline - host.clock.time > 0.99 * host.raft.member.timing.election_min_s


@pytest.mark.parametrize("sync_s", [0.2, 0.31, 1.0])
def test_single_voter_is_elected_despite_a_slow_disk(tmp_path: Path, clock: FakeClock, sync_s: float) -> None:
    host = Host(tmp_path / "a", clock, members=Members("test", frozenset({"a"})))
    steps = 0
    while not host.raft.member.leading and steps < 400:
        steps += 1
        clock.time += 0.01
        host.raft.tick()
        if steps % round(sync_s / 0.01) == 0:
            host.sync()
    assert host.raft.member.leading
    assert 1 == host.raft.member.term

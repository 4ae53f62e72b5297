"""Regression schedules for each way in which plain pysyncobj loses or duplicates a write."""

import os
import pickle
from pathlib import Path
from typing import Any

import pytest

from raftreg.consensus import messages as m
from raftreg.consensus.core.raft import APPLIED_S, SHORT_BYTES
from raftreg.consensus.messages import ACK, APPEND_ENTRIES, PONG, REQUEST_VOTE, VOTE_GRANTED
from raftreg.errors import Fatal, NewerFormat, NotLeader, Overloaded
from raftreg.runtime.memory import LARGE_BYTES
from tests.consensus import rpc
from tests.consensus.fake_engines import CLUSTER, Host, MemoryLog, app
from tests.fake_clock import FakeClock

NO_OP = b"\x01"
TEN = [(NO_OP, 1)] + [(app(b"%d" % number), 1) for number in range(3, 13)]


def test_append_is_acked_only_when_durable(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN)
    assert ACK not in host.kinds()
    host.sync()
    assert rpc.ack(term=1, next_index=13, reset=False, success=True, stamp=7) == host.last(ACK)


def test_vote_is_sent_only_when_durable(host: Host) -> None:
    host.clock.time += 1
    host.raft.receive("b", rpc.request_vote(term=5, last_index=10, last_term=0, forced=False))
    assert VOTE_GRANTED not in host.kinds()
    host.sync()
    assert rpc.vote_granted(term=5) == host.last(VOTE_GRANTED)


def test_votes_are_requested_only_when_own_vote_is_durable(host: Host) -> None:
    host.clock.time += 1
    host.raft.tick()
    host.raft.receive("b", rpc.prevote_granted(round=host.raft.election.round))
    host.raft.tick()
    assert REQUEST_VOTE not in host.kinds()
    host.sync()
    assert REQUEST_VOTE in host.kinds()


def test_duplicate_append_does_not_truncate_the_log(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN)
    host.append("b", 1, 1, 0, TEN[:3])
    host.sync()
    assert 12 == host.raft.member.log.last
    assert 5 == host.last(ACK)[2]


def test_commit_index_is_capped_at_the_matched_prefix(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN)
    host.append("c", 2, 4, 1, [], commit=12)
    assert 4 == host.raft.member.commit_index
    host.sync()
    assert [2, 5] == host.last(ACK)[1:3]


def test_conflicting_entry_replaces_the_tail(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN)
    host.append("c", 2, 4, 1, [(NO_OP, 2)], commit=5)
    assert (5, 2) == (host.raft.member.log.last, host.raft.member.log.term_at(5))


def test_conflict_after_a_large_entry_replaces_the_tail(host: Host) -> None:
    large = app(bytes(3 << 19))
    host.append("b", 1, 1, 0, [(NO_OP, 1), (large, 1), (large, 1), (large, 1)])
    host.append("c", 2, 3, 1, [(NO_OP, 2)])
    assert (4, 2) == (host.raft.member.log.last, host.raft.member.log.term_at(4))


def test_conflict_below_the_commit_index_is_fatal(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN, commit=12)
    with pytest.raises(Fatal, match="conflicts with ours at 5"):
        host.append("c", 2, 4, 1, [(NO_OP, 2)])


def test_ack_from_another_term_does_not_commit(host: Host) -> None:
    host.lead()
    before = host.raft.member.commit_index
    host.ack("b", term=host.raft.member.term - 1)
    host.raft.tick()
    assert before == host.raft.member.commit_index


def test_entry_is_not_committed_until_durable_on_the_leader(host: Host) -> None:
    host.lead().settle()
    outcome = host.propose(b"x")
    host.ack("b")
    host.raft.tick()
    assert [] == outcome
    host.sync()
    host.raft.tick()
    assert [(1, True)] == outcome


def test_a_single_voter_commits_only_what_is_durable(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock, members=type(CLUSTER)("test", frozenset({"a"})))
    clock.time += 1
    host.raft.tick()
    host.raft.tick()
    assert not host.raft.member.leading
    host.sync()
    host.raft.tick()
    assert host.raft.member.leading
    outcome = host.propose(b"x")
    host.raft.tick()
    assert [] == outcome
    host.sync()
    host.raft.tick()
    assert [(1, True)] == outcome


def test_exception_in_apply_is_fatal(host: Host) -> None:
    host.lead().settle()
    host.propose(b"BOOM")
    host.raft.tick()
    host.sync()
    host.ack("b")
    with pytest.raises(Fatal, match="boom"):
        host.raft.tick()


def test_a_live_leader_ignores_vote_requests(host: Host) -> None:
    host.lead().settle()
    host.raft.receive("c", rpc.request_vote(term=99, last_index=1, last_term=0, forced=False))
    assert host.raft.member.leading


def test_follower_ignores_vote_requests_while_its_leader_is_alive(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN)
    host.clock.time += 0.09
    host.raft.receive("c", rpc.request_vote(term=9, last_index=99, last_term=9, forced=False))
    host.sync()
    assert VOTE_GRANTED not in host.kinds()
    host.clock.time += 0.1
    host.raft.receive("c", rpc.request_vote(term=9, last_index=99, last_term=9, forced=False))
    host.sync()
    assert rpc.vote_granted(term=9) == host.last(VOTE_GRANTED)


def test_broken_connection_does_not_shorten_the_lease(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN)
    host.raft.replication.peer_down("b")
    host.clock.time += 0.02
    host.raft.receive("c", rpc.request_vote(term=9, last_index=99, last_term=9, forced=False))
    host.sync()
    assert VOTE_GRANTED not in host.kinds()
    host.clock.time += 0.02
    host.raft.receive("c", rpc.request_vote(term=9, last_index=99, last_term=9, forced=False))
    host.sync()
    assert rpc.vote_granted(term=9) == host.last(VOTE_GRANTED)


def test_leader_without_a_quorum_steps_down(host: Host) -> None:
    host.lead().settle()
    host.clock.time += 0.35
    host.raft.tick()
    assert not host.raft.member.leading


def test_duplicate_vote_counts_once(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock, members=type(CLUSTER)("test", frozenset("abcde")))
    clock.time += 1
    host.raft.tick()
    for voter in "bc":
        host.raft.receive(voter, rpc.prevote_granted(round=host.raft.election.round))
    host.raft.tick()
    host.sync()
    for _ in range(3):
        host.raft.receive("b", rpc.vote_granted(term=host.raft.member.term))
    host.raft.tick()
    assert not host.raft.member.leading


def test_votes_and_acks_of_non_members_are_ignored(host: Host) -> None:
    host.clock.time += 1
    host.raft.tick()
    host.raft.receive("b", rpc.prevote_granted(round=host.raft.election.round))
    host.raft.tick()
    host.sync()
    host.raft.receive("z", rpc.vote_granted(term=host.raft.member.term))
    host.raft.tick()
    assert not host.raft.member.leading


class _Bomb:
    def __reduce__(self) -> tuple[Any, ...]:
        return (os.abort, ())


def test_nothing_from_the_network_is_unpickled(host: Host) -> None:
    bomb = pickle.dumps(_Bomb())
    kinds = (b"\x00", b"\x02", b"\x03")
    host.append("b", 1, 1, 0, [(NO_OP, 1)] + [(kind + bomb, 1) for kind in kinds], commit=5)
    host.raft.tick()
    assert (2, []) == (host.raft.member.applied_index, host.machine.applied)
    for kind in kinds:
        with pytest.raises(NewerFormat, match="an entry of kind"):
            host.raft._apply(kind + bomb)


def test_pending_proposals_of_a_deposed_leader_end_as_unknown(host: Host) -> None:
    host.lead().settle()
    outcome = host.propose(b"x")
    host.append("c", 9, 2, 1, [(NO_OP, 9)])
    assert [(None, False)] == outcome
    assert (0, {}) == (host.raft.pending_bytes, host.raft.pending)


def test_follower_rejects_proposals(host: Host) -> None:
    with pytest.raises(NotLeader):
        host.propose(b"x")


def test_proposals_are_rejected_with_too_many_bytes_in_flight(host: Host) -> None:
    host.lead().settle()
    for _ in range(16):
        host.propose(bytes(4 << 20))
    with pytest.raises(Overloaded):
        host.propose(bytes(4 << 20))


def test_rejection_backtracks_one_term_per_round_trip(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.append("b", 2, 2, 1, [(app(b"%d" % number), 2) for number in range(50)])
    host.append("c", 3, 40, 3, [])
    host.sync()
    assert rpc.ack(term=3, next_index=3, reset=True, success=False, stamp=7) == host.last(ACK)


def test_a_stale_rejection_is_ignored(host: Host) -> None:
    host.lead().settle()
    stamp = host.raft.read_index.last_stamp
    host.raft.receive(
        "c", rpc.ack(term=host.raft.member.term, next_index=2, reset=True, success=False, stamp=stamp)
    )
    host.raft.tick()
    after = host.raft.member.next_index("c")
    host.raft.receive(
        "c", rpc.ack(term=host.raft.member.term, next_index=1, reset=True, success=False, stamp=stamp)
    )
    assert after == host.raft.member.next_index("c")


def test_an_ack_never_moves_the_next_index_back(host: Host) -> None:
    host.lead().settle()
    for number in range(5):
        host.propose(b"%d" % number)
    host.raft.tick()
    before = host.raft.member.next_index("b")
    host.ack("b", index=3)
    assert before == host.raft.member.next_index("b")


def test_replication_resumes_after_a_full_send_buffer(host: Host) -> None:
    host.lead().settle()
    host.refusing = {"b"}
    first = host.raft.member.log.last + 1
    for number in range(3):
        host.propose(b"%d" % number)
    host.raft.tick()
    host.refusing = set()
    host.sent.clear()
    host.raft.replication.relieve({"b"})
    host.raft.tick()
    sent = next(message for member, message in host.sent if member == "b" and message[0] == APPEND_ENTRIES)
    assert (first - 1, 3) == (sent[4], len(sent[6]))


def test_commit_notice_does_not_commit_a_stale_tail(host: Host) -> None:
    host.append("b", 1, 1, 0, TEN)
    host.append("c", 2, 4, 1, [])
    host.raft.receive("c", rpc.commit(term=2, index=12))
    assert 4 == host.raft.member.commit_index


def test_the_log_survives_a_restart(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock)
    host.append("b", 3, 1, 0, TEN)
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records))
    assert (12, 3) == (again.raft.member.log.last, again.raft.member.term)


def test_a_member_votes_once_per_term_across_restarts(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock)
    clock.time += 1
    host.raft.receive("b", rpc.request_vote(term=5, last_index=10, last_term=0, forced=False))
    host.sync()
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records))
    clock.time += 1
    again.raft.receive("c", rpc.request_vote(term=5, last_index=10, last_term=0, forced=False))
    again.sync()
    assert VOTE_GRANTED not in again.kinds()


def test_follower_with_a_slow_disk_sends_keepalives(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    assert [] == host.kinds()  # The sync may finish soon.
    host.clock.time += 2 * host.raft.member.timing.heartbeat_s
    host.append("b", 1, 2, 1, [])
    assert [("b", rpc.pong(term=1, stamp=7))] == host.sent
    host.sync()
    assert rpc.ack(term=1, next_index=3, reset=False, success=True, stamp=7) == host.last(ACK)
    host.append("b", 1, 2, 1, [])
    assert [PONG, ACK, ACK] == host.kinds()


def test_idle_time_does_not_count_as_disk_latency(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    host.sync()
    host.sent.clear()
    host.clock.time += 2 * host.raft.member.timing.heartbeat_s
    host.append("b", 1, 2, 1, [(app(b"x"), 1)])
    assert [] == host.kinds()


def test_restarted_member_denies_votes_for_one_lease_period(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock)
    host.raft.receive("b", rpc.request_vote(term=5, last_index=10, last_term=0, forced=False))
    host.sync()
    assert VOTE_GRANTED not in host.kinds()


def test_acks_are_coalesced_while_the_disk_is_full(host: Host) -> None:
    host.append("b", 1, 1, 0, [(NO_OP, 1)])
    for stamp in range(100, 200):
        host.raft.receive(
            "b", rpc.append_entries(stamp=stamp, term=1, commit=1, prev_index=2, prev_term=1, entries=[])
        )
    assert 1 == len(host.raft.member._held)
    host.sync()
    assert [rpc.ack(term=1, next_index=3, reset=False, success=True, stamp=199)] == [
        message for _, message in host.sent if message[0] == ACK
    ]


def test_rejection_from_a_longer_log_stays_within_the_leaders_log(host: Host) -> None:
    host.lead().settle()
    raft = host.raft
    raft.receive(
        "c",
        rpc.ack(
            term=raft.member.term, next_index=50, reset=True, success=False, stamp=raft.read_index.last_stamp
        ),
    )
    host.sent.clear()
    raft.tick()
    append = next(message for member, message in host.sent if member == "c" and message[0] == APPEND_ENTRIES)
    assert [raft.member.log.last, raft.member.term] == append[4:6]


def test_rejection_below_the_match_index_resumes_at_the_match_index(host: Host) -> None:
    host.lead().settle()
    for number in range(6):
        host.propose(b"%d" % number)
    host.raft.tick()
    host.sync()
    host.ack("c", index=4)
    host.raft.receive(
        "c",
        rpc.ack(
            term=host.raft.member.term,
            next_index=2,
            reset=True,
            success=False,
            stamp=host.raft.read_index.last_stamp,
        ),
    )
    assert 5 == host.raft.member.next_index("c")


def test_slow_apply_yields_to_the_event_loop(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    apply = host.machine.apply

    def slow(index: int, data: bytes) -> object:
        host.clock.time += APPLIED_S
        return apply(index, data)

    monkeypatch.setattr(host.machine, "apply", slow)
    host.append("b", 1, 1, 0, [(app(b"%d" % number), 1) for number in range(3)], commit=4)
    for applied in (1, 2, 3):
        host.raft.tick()
        assert applied == len(host.machine.applied)


def test_large_entry_is_decoded_in_its_own_loop_iteration(host: Host) -> None:
    host.append("b", 1, 1, 0, [(app(b"x"), 1), (app(bytes(LARGE_BYTES)), 1), (app(b"y"), 1)], commit=4)
    turns = []
    for _ in range(2):
        host.raft.tick()
        turns.append((len(host.machine.prepared), len(host.machine.applied)))
    assert [(1, 1), (1, 3)] == turns


@pytest.mark.parametrize(
    ("data", "is_called", "told_first"),
    [(bytes(SHORT_BYTES + 1), False, True), (b"x", True, True), (b"x", False, False)],
    ids=["long", "awaited", "short"],
)
def test_leader_sends_commit_index_in_the_iteration_that_applies_it(
    host: Host, monkeypatch: pytest.MonkeyPatch, data: bytes, is_called: bool, told_first: bool
) -> None:
    host.lead().settle()
    host.raft.is_called = lambda: is_called
    host.propose(data)
    host.raft.tick()
    host.sync()
    host.sent.clear()
    told: list[list[str]] = []
    monkeypatch.setattr(host.machine, "apply", lambda index, data: told.append(host.kinds()))
    host.ack("b")
    host.raft.tick()
    assert [[m.COMMIT, m.COMMIT] if told_first else []] == told
    assert [m.COMMIT, m.COMMIT] == host.kinds()

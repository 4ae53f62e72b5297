"""ReadIndex and leader leases."""

from pathlib import Path

from raftreg.consensus.messages import PING, PONG, TIMEOUT_NOW
from tests.consensus import rpc
from tests.consensus.fake_engines import CLUSTER, Host
from tests.fake_clock import FakeClock


def asked(host: Host, confirm: bool = False) -> list[int | None]:
    """Request a read index. The result is appended to the returned list."""
    answers: list[int | None] = []
    host.raft.read_index.ask(answers.append, confirm)
    return answers


def test_a_follower_has_no_read_index(host: Host) -> None:
    assert [None] == asked(host)


def test_a_new_leader_waits_for_its_no_op(host: Host) -> None:
    host.lead()
    assert [None] == asked(host)


def test_read_index_is_confirmed_by_a_majority_of_pongs(host: Host) -> None:
    host.lead().settle()
    index = host.raft.member.commit_index
    answers = asked(host, confirm=True)
    host.raft.tick()
    ping = host.last(PING)
    assert [] == answers
    host.raft.receive("b", [PONG, *ping[1:]])
    assert [index] == answers


def test_concurrent_reads_share_one_round(host: Host) -> None:
    host.lead().settle()
    host.sent.clear()
    answers = [asked(host, confirm=True) for _ in range(50)]
    host.raft.tick()
    assert 2 == host.kinds().count(PING)
    host.raft.receive("c", [PONG, *host.last(PING)[1:]])
    assert [[host.raft.member.commit_index]] * 50 == answers


def test_reply_to_an_earlier_message_does_not_confirm_a_read(host: Host) -> None:
    host.lead().settle()
    early = host.raft.read_index.ping()
    answers = asked(host, confirm=True)
    host.raft.tick()
    host.raft.receive("b", [PONG, *early[1:]])
    assert [] == answers


def test_a_pong_of_another_term_confirms_nothing(host: Host) -> None:
    host.lead().settle()
    answers = asked(host, confirm=True)
    host.raft.tick()
    _, term, stamp = host.last(PING)
    host.raft.receive("b", rpc.pong(term=term - 1, stamp=stamp))
    assert [] == answers


def test_lease_read_needs_no_ping_until_the_lease_expires(host: Host) -> None:
    host.lead().settle()
    host.ack("b")
    assert [host.raft.member.commit_index] == asked(host)
    host.clock.time += 0.025
    assert [] == asked(host)


def test_process_pause_expires_the_lease(host: Host) -> None:
    host.lead().settle()
    host.raft.tick()
    stamp = host.raft.read_index.stamp()
    host.clock.time += 5
    host.raft.receive(
        "b", rpc.ack(term=host.raft.member.term, next_index=2, reset=False, success=True, stamp=stamp)
    )
    assert not host.raft.read_index.lease_holds()


def test_lease_is_dropped_during_leadership_transfer(host: Host) -> None:
    """Votes for the target ignore the lease."""
    host.lead().settle()
    assert host.raft.read_index.lease_holds()
    assert "b" == host.raft.election.transfer_leadership()
    host.raft.tick()
    assert TIMEOUT_NOW in host.kinds()
    assert not host.raft.read_index.lease_holds()


def test_lease_survives_a_transfer_that_never_started(host: Host) -> None:
    host.lead().settle()
    committed = host.raft.member.log.last
    host.propose(b"x")
    assert "b" == host.raft.election.transfer_leadership()
    while host.raft.election.transfer is not None:
        host.clock.time += 0.02
        host.raft.tick()
        host.ack("b", committed)
    assert host.raft.member.leading
    assert TIMEOUT_NOW not in host.kinds()
    host.raft.read_index.ask(lambda index: None, True)
    host.raft.tick()
    host.ack("b")
    assert host.raft.read_index.lease_holds()


def test_reads_of_a_deposed_leader_fail(host: Host) -> None:
    host.lead().settle()
    answers = asked(host, confirm=True)
    host.append("c", 9, 2, 1, [(b"\x01", 9)])
    assert [None] == answers


def test_learners_do_not_confirm_reads(tmp_path: Path, clock: FakeClock) -> None:
    members = type(CLUSTER)("test", frozenset("abc"), frozenset("l"))
    host = Host(tmp_path / "a", clock, members=members).lead().settle()
    answers = asked(host, confirm=True)
    host.raft.tick()
    host.raft.receive("l", [PONG, *host.last(PING)[1:]])
    assert [] == answers

"""Mutants that break the replication protocol."""

from collections.abc import Callable
from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.core.member import Member
from raftreg.consensus.core.progress import AckedPrefix
from raftreg.consensus.core.replication import Replication
from raftreg.consensus.core.snapshot_transfer import SnapshotTransfer
from raftreg.consensus.runner.leader_calls import LeaderCalls
from raftreg.registry import writes
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches


def _not_held(*kinds: str) -> Callable[..., bool]:
    original = Member.send_when_durable

    def send(own: Member, member: str | None, message: Any) -> bool:
        if member is not None and message[0] in kinds:
            return own.send(member, message)
        return original(own, member, message)

    return send


@mutant("votes-not-held", "votes")
def _votes_not_held(patches: Patches) -> None:
    """Votes and vote requests are sent before they are durable."""
    patches.put(Member, "send_when_durable", _not_held(m.VOTE_GRANTED, m.REQUEST_VOTE))


@mutant("acks-not-held", "power")
def _acks_not_held(patches: Patches) -> None:
    """Acks are sent before the entries are durable."""
    patches.put(Member, "send_when_durable", _not_held(m.ACK))


@mutant("stale-acks", "stale")
def _stale_acks(patches: Patches) -> None:
    """An ack of an earlier term counts."""
    original = Replication.on_ack

    def on_ack(replication: Replication, peer: str, message: list[Any]) -> None:
        kind, term, *rest = message
        original(replication, peer, [kind, max(term, replication.member.term), *rest])

    patches.put(Replication, "on_ack", on_ack)
    patches.put(writes, "GATHERED_BYTES_MAX", 0)  # One entry per write, so that more acks are in flight.


def _whole_append(replication: Replication, append: dict[str, Any], entries: list[Any], commit: int) -> None:
    append.update(entries=entries, commit_index=commit)
    replication._ack_cap = append["prevLogIdx"] + len(entries) + 1


@mutant("matching-tail-truncated", "narrow")
def _matching_tail(patches: Patches) -> None:
    """An append that overlaps matching entries truncates them and appends them again."""
    patches.put(Replication, "_trim_entries", _whole_append)


@mutant("ack-cap", "long-tail")
def _ack_cap(patches: Patches) -> None:
    """An ack covers the follower's whole log, not only the entries that the append verified."""
    original = Replication._trim_entries

    def narrow(replication: Replication, append: dict[str, Any], entries: list[Any], commit: int) -> None:
        original(replication, append, entries, commit)
        replication._ack_cap = None

    patches.put(Replication, "_trim_entries", narrow)


@mutant("commit-cap", "tails")
def _commit_cap(patches: Patches) -> None:
    """A follower applies the leader's commit index to entries that it has not matched with the leader's."""
    original = Replication.on_append

    def on_append(replication: Replication, peer: str, message: list[Any]) -> None:
        original(replication, peer, message)
        _, _, term, commit, *_ = message
        replication._verified_term = term
        replication._verified_index = 1 << 60
        replication.on_commit(peer, [m.COMMIT, term, commit])

    patches.put(Replication, "on_append", on_append)


@mutant("rejection-filter", "long-tail")
def _rejection_filter(patches: Patches) -> None:
    """Stale rejections move the leader's next index for a follower back."""
    original = Replication.on_ack

    def on_ack(replication: Replication, peer: str, message: list[Any]) -> None:
        for follower in replication.progress.followers.values():
            follower.rejected_stamp = 0
        replication.progress.of(peer).acked = AckedPrefix(term=0, next_index=1)
        original(replication, peer, message)

    patches.put(Replication, "on_ack", on_ack)


@mutant("questions-counted-from-one", "answer-to-the-dead")
def _request_numbers_reused(patches: Patches) -> None:
    """Request numbers restart with each process, which then accepts replies meant for its predecessor."""
    original = LeaderCalls.__init__

    def init(calls: LeaderCalls, *parts: Any) -> None:
        original(calls, *parts)
        calls._number = 0

    patches.put(LeaderCalls, "__init__", init)


@mutant("snapshot-commits-tail", "tails")
def _snapshot_commits_tail(patches: Patches) -> None:
    """A snapshot message advances a follower's commit index over its own unverified entries."""
    original = SnapshotTransfer.on_install_snapshot
    made = Replication.__init__
    replications: dict[int, Replication] = {}

    def init(replication: Replication, *parts: Any) -> None:
        made(replication, *parts)
        replications[id(replication.transfer)] = replication

    def on_install_snapshot(transfer: SnapshotTransfer, peer: str, message: list[Any]) -> None:
        original(transfer, peer, message)
        member = transfer.member
        term = message[1]
        index = message[2]
        if term == member.term and not member.leading:
            replication = replications[id(transfer)]
            replication._verified_term = term
            replication._verified_index = 1 << 60
            replication.on_commit(peer, [m.COMMIT, term, index])

    patches.put(Replication, "__init__", init)
    patches.put(SnapshotTransfer, "on_install_snapshot", on_install_snapshot)

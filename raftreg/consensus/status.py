"""The status of a node and its peers."""

from typing import TYPE_CHECKING

from raftreg import versions
from raftreg.clock import Clock
from raftreg.consensus import PeerStatus, Role, Status
from raftreg.consensus.cluster.address_book import AddressBook
from raftreg.consensus.members import name_of
from raftreg.formats.addresses import Address

if TYPE_CHECKING:
    from raftreg.consensus.cluster.cluster_peers import ClusterPeers
    from raftreg.consensus.core.raft import Raft
    from raftreg.consensus.environment import Transport
    from raftreg.consensus.settings import RaftSettings

_ROLES: tuple[Role, ...] = ("follower", "candidate", "leader")  # pysyncobj's numbers 0, 1, 2


def starting_status(settings: "RaftSettings", member_id: str, too_old: str) -> Status:
    """Return the status of a node that has no cluster yet."""
    peers = tuple(
        PeerStatus("", name, str(Address(*address)), True, False, None)
        for name, address in sorted(settings.peers.items())
    )
    return Status(
        id=member_id,
        name=settings.name,
        role="starting",
        term=0,
        leader_id=None,
        leader_name=None,
        leader_address=None,
        commit_index=0,
        applied_index=0,
        last_index=0,
        durable_index=0,
        snapshot_index=0,
        cluster_id="",
        leader_contact_s=0.0,
        peers=peers,
        too_old=too_old,
    )


def _contact_s(raft: "Raft", now: float) -> float:
    return 0.0 if raft.member.leading else now - raft.election.leader_contact


def known_leader(raft: "Raft", settings: "RaftSettings", now: float) -> str | None:
    """Return the leader's member id, or None if it is unknown or was silent for two election timeouts."""
    return raft.member.leader if _contact_s(raft, now) <= 2 * settings.election_timeout_max_s else None


def status_of(
    cluster_peers: "ClusterPeers",
    wires: "Transport",
    settings: "RaftSettings",
    book: AddressBook,
    clock: Clock,
    too_old: str,
) -> Status:
    """Return the status of a node that has a cluster. A non-member reports the members that a peer sent.

    `too_old` is the message of a peer that rejected this node's release.
    """
    raft = cluster_peers.runner.raft
    now = clock.now()
    leader = known_leader(raft, settings, now)
    return Status(
        id=raft.member.id,
        name=settings.name,
        role="leader" if raft.member.leading else _ROLES[raft.member.role],
        term=raft.member.term,
        leader_id=leader,
        leader_name=None if leader is None else name_of(leader),
        leader_address=None if leader is None else book.text(leader),
        commit_index=raft.member.commit_index,
        applied_index=raft.member.applied_index,
        last_index=raft.member.log.last,
        durable_index=raft.member.log.durable,
        snapshot_index=raft.snapshotter.durable_index,
        cluster_id=raft.member.members.cluster_id,
        leader_contact_s=_contact_s(raft, now),
        peers=_peers(cluster_peers, wires, book, now),
        members_index=raft.member.log.latest.index,
        members_committed=raft.member.log.latest.index <= raft.member.commit_index,
        removed=cluster_peers.removed,
        strangers=cluster_peers.strangers(),
        former=frozenset(map(name_of, raft.member.log.former)),
        level=raft.machine.level(),
        too_old=raft.newer.text or too_old,
    )


def _peers(
    cluster_peers: "ClusterPeers", transport: "Transport", address_book: AddressBook, now: float
) -> tuple[PeerStatus, ...]:
    raft = cluster_peers.runner.raft
    members = cluster_peers.shown
    found = []
    own = (versions.LEVEL_MIN, versions.LEVEL_MAX)
    for member in sorted(members.all):
        me = member == raft.member.id
        heard = now if me else transport.last_heard(member)
        found.append(
            PeerStatus(
                id=member,
                name=name_of(member),
                address=address_book.text(member),
                voter=member in members.voters,
                connected=me or raft.progress.is_connected(member),
                last_contact_s=None if heard is None else max(0.0, now - heard),
                match_index=raft.member.match_index(member),
                caught_up=(me or raft.progress.caught_up(member)) if raft.member.leading else None,
                standby=member in members.standbys,
                levels=own if me else cluster_peers.levels_of(member),
            )
        )
    return tuple(found)

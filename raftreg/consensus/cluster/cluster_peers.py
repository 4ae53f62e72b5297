"""Decides which peers a node with a cluster accepts and dials, and exchanges configurations with them."""

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from raftreg import versions
from raftreg.consensus import PendingNodeStatus
from raftreg.consensus import messages as m
from raftreg.consensus.cluster import succession
from raftreg.consensus.cluster.address_book import AddressBook
from raftreg.consensus.cluster.admission import Admission, others_in_force
from raftreg.consensus.cluster.bootstrap import FORGETFUL, pending_node_rejection, refusal, what_to_run
from raftreg.consensus.cluster.identity import DataDir
from raftreg.consensus.cluster.peer_clocks import PeerClocks
from raftreg.consensus.cluster.peer_histories import PeerHistories
from raftreg.consensus.members import Members, name_of, same_name
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.network.handshake import TOO_OLD, Hello
from raftreg.consensus.runner.runner import RaftRunner
from raftreg.consensus.settings import RaftSettings
from raftreg.consensus.storage.atomic_files import OLD_COPY_HINT
from raftreg.consensus.storage.raft_log import MembersEntry
from raftreg.errors import NewerFormat
from raftreg.structs import FrozenStruct

_log = logging.getLogger(__name__)

# --- The message that carries a committed configuration and the addresses of its members
#
# It is advisory: the receiver learns which peers to dial, which of them must admit it (`admission`), and whether it was
# removed. Votes and commits are counted only by the configuration in the receiver's own log. So a deposed or slow
# sender can at worst keep a process passive for a while.


class MembersNotice(FrozenStruct, frozen=True):
    """A committed configuration, and in `in_use` the sender's active one if that is newer.

    `in_use` may never commit, or may be committed without the sender knowing, because it has restarted since.
    """

    committed: MembersEntry
    addresses: Mapping[str, str]
    in_use: MembersEntry | None = None


def notice(told: MembersNotice) -> list[Any]:
    """Encode the notice as a message."""
    later = () if told.in_use is None else _pack_entry(told.in_use)
    return [m.MEMBERS, *_pack_entry(told.committed), dict(told.addresses), *later]


def _pack_entry(entry: MembersEntry) -> tuple[int, int, bytes]:
    return entry.term, entry.index, entry.members.encode()


def _entry(term: Any, index: Any, entry: Any) -> MembersEntry:
    members = Members.decode(entry)
    if members is None:
        raise ValueError("not a member set")
    return MembersEntry(int(term), int(index), members)


def read_notice(message: list[Any]) -> MembersNotice | None:
    """Decode a notice. Log a warning and return None if it cannot be read."""
    try:
        _, term, index, entry, addresses, *later = message
        committed = _entry(term, index, entry)
        texts = {str(key): str(text) for key, text in addresses.items()}
        return MembersNotice(committed, texts, _entry(*later) if later else None)
    except (ValueError, TypeError, AttributeError, NewerFormat) as error:
        _log.warning("cannot decode a configuration from a peer: %s; does it run a newer raftreg?", error)
        return None


LOG_END = "log-end"  # the key in `Hello.advertise` for the index of the last log entry
REMOVED = "removed"  # the key in `Hello.advertise` of a process that was a member and was removed
OBJECTIONS_ELECTIONS = 3.0  # how long missing voters may object, in maximum election timeouts
_TIME_MESSAGES = (m.REQUEST_TIME, m.TIME)
Work = Callable[[], object]


class PeerActions(FrozenStruct, frozen=True):
    """Callbacks for the network and the clock. `later(seconds, work)` runs `work` after a delay."""

    send: Callable[[str, list[Any]], bool]
    reset: Callable[[str], None]
    aim: Callable[[Iterable[DialTarget]], None]
    later: Callable[[float, Work], object]
    now: Callable[[], float]


class ClusterPeers:
    """Decides which peers, members or pending nodes, may connect to this node, and sends them membership changes."""

    def __init__(
        self,
        settings: RaftSettings,
        data_dir: DataDir,
        runner: RaftRunner,
        book: AddressBook,
        outside: PeerActions,
        clocks: PeerClocks | None = None,
    ) -> None:
        self.runner = runner
        self._clocks = clocks
        self._settings = settings
        self._data_dir = data_dir
        self._address_book = book
        self._callbacks = outside
        self._own_id = data_dir.identity.member_id
        self._connected_peers: dict[str, tuple[Hello, float]] = {}  # connected peers, and since when
        self._processes: dict[str, str] = {}  # member -> nonce of its last active process
        self._member_nonces: dict[str, str] = {}  # the same, for processes that were members
        self._began = runner.raft.election.leader_contact  # changes when a leader contacts this process
        # The configurations that connected peers use, where those are not known to be committed.
        self._peer_configs: dict[str, MembersEntry] = {}
        # The notice that was last sent to all connected peers.
        self._last_notice: tuple[tuple[int, int], MembersEntry | None] | None = None
        self._logged_status: str | None = None  # the membership status that was logged last
        self.histories = PeerHistories(runner, outside.send, lambda: self.newest.members)
        admit_wait_s = OBJECTIONS_ELECTIONS * settings.election_timeout_max_s
        self.admission = Admission(
            self._own_id,
            lambda: self.newest.members,
            outside.send,
            data_dir.count_start,
            self.histories.admit,
            lambda work: outside.later(admit_wait_s, work),
            is_new=data_dir.identity.starts == 1,
            others=lambda: others_in_force(
                self.newest,
                runner.raft.member.log,
                runner.raft.member.commit_index,
                self._peer_configs.values(),
            ),
        )

    # -- configurations in effect --
    @property
    def newest(self) -> MembersEntry:
        """The newest configuration that this node knows: the latest in its log, or a later one that a peer sent."""
        raft = self.runner.raft
        return raft.member.received_members or raft.member.log.latest

    @property
    def committed(self) -> MembersEntry:
        """The newest committed configuration that this node knows, by its log or from a peer."""
        raft = self.runner.raft
        return raft.member.received_members or raft.member.committed_members

    @property
    def known(self) -> frozenset[str]:
        """The IDs in all configurations that are or may become active, and this node's own ID."""
        raft = self.runner.raft
        in_use = raft.member.members
        committed = raft.member.committed_members.members
        return self.newest.members.all | in_use.all | committed.all | {self._own_id}

    @property
    def removed(self) -> bool:
        """Whether this node is a member according to its own log, but a later committed configuration excludes it."""
        raft = self.runner.raft
        return raft.member.removed and self._own_id in raft.member.members.all

    @property
    def was_removed(self) -> bool:
        """Whether this process was removed from the cluster while it ran. False after a restart."""
        served = self.runner.raft.election.leader_contact != self._began
        return served and self._own_id not in self.newest.members.all

    @property
    def shown(self) -> Members:
        """The members shown to operators: the active configuration, or on a non-member the newest known one."""
        own = self.runner.raft.member.members
        newest = self.newest.members
        return own if self._own_id in newest.all & own.all else newest

    def strangers(self) -> tuple[PendingNodeStatus, ...]:
        """Return the pending nodes (connected, but not members), sorted by name."""
        members = self.shown.all
        now = self._callbacks.now()
        return tuple(
            PendingNodeStatus(
                member,
                name_of(member),
                self._address_book.text(member),
                now - since,
                was_removed=REMOVED in hello.advertise or self._member_nonces.get(member) == hello.nonce,
            )
            for member, (hello, since) in sorted(self._connected_peers.items())
            if member not in members
        )

    def addresses(self) -> dict[str, str]:
        """Return the known addresses of members and pending nodes."""
        return self._address_book.texts(self.known | set(self._connected_peers))

    def is_member_address(self, address: tuple[str, int] | None) -> bool:
        return address is not None and address in map(self._address_book.of, self.newest.members.all)

    # -- accepting peers --
    def judge(self, hello: Hello) -> str | None:
        """Return the reason to reject a peer, or None to accept it. Raises Diverged."""
        identity = self._data_dir.identity
        succession.check_spared_cluster(identity, self.newest.members, hello)
        why = succession.predecessor_rejection(identity, hello)
        why = why or refusal(self.runner.raft.member.members.cluster_id, self._settings.name, hello)
        if why is None and hello.member_id not in self.known:
            why = pending_node_rejection(hello, {*self._connected_peers, self._own_id}, self.known)
        return why or self._level_rejection(hello) or self._lost_state_rejection(hello)

    def _level_rejection(self, hello: Hello) -> str | None:
        """Return a rejection if a process does not support the cluster's feature level."""
        level = self.runner.raft.machine.level()
        why = versions.level_mismatch_text(hello.name, hello.levels, level)
        return why if why is None or hello.levels[1] >= level else TOO_OLD + why

    def levels_of(self, member: str) -> tuple[int, int] | None:
        """Return the feature levels that a peer supports, or None if it is not connected."""
        met = self._connected_peers.get(member)
        return None if met is None else met[0].levels

    def _lost_state_rejection(self, hello: Hello) -> str | None:
        """Return a rejection if a process has lost votes or acknowledgements that its member gave."""
        stale = self._lost_entries_error(hello) or self._data_dir.judge_starts(hello)
        return None if stale is None else FORGETFUL + stale

    def _lost_entries_error(self, hello: Hello) -> str | None:
        """Return a rejection if a restarted process lacks committed entries that it acknowledged to this leader.

        A copy taken while the previous process ran has the expected start count, so only this check detects it.
        """
        raft = self.runner.raft
        end = hello.advertise.get(LOG_END, "")
        is_same_process = self._processes.get(hello.member_id) == hello.nonce
        if not raft.member.leading or not end.isdecimal() or is_same_process:
            return None
        acked_commit = min(raft.progress.acked_index(hello.member_id), raft.member.commit_index)
        if int(end) >= acked_commit:
            return None
        return (
            f"The Raft log of {hello.member_id} ends at entry {end}, but the node had acknowledged entry "
            f"{acked_commit}. Its data directory is an old copy, or its disk lost synced writes. "
            f"{OLD_COPY_HINT}"
        )

    # -- connections --
    def met(self, hello: Hello) -> None:
        """Register a peer after both sides have accepted each other."""
        member = hello.member_id
        self._connected_peers[member] = hello, self._callbacks.now()
        self._address_book.heard(hello)
        if hello.cluster_id is None:
            self._callbacks.send(member, [m.GENESIS, self._data_dir.identity.genesis])
        else:
            self._learn_predecessors(hello)
            self._callbacks.send(member, self._members_notice())
            if self._clocks is not None:
                self._clocks.met(hello)
            self.histories.met(member)  # before `admission` sends JOIN
            self.admission.met(hello)
        self.take_aim()

    def _learn_predecessors(self, hello: Hello) -> None:
        predecessors = tuple(hello.advertise.get(succession.PREDECESSORS, "").split())
        if predecessors and not self._data_dir.identity.predecessors:
            self._data_dir.note_predecessors(predecessors)

    def lost(self, member: str) -> None:
        """Remove a peer whose connection ended."""
        self._connected_peers.pop(member, None)
        self._peer_configs.pop(member, None)
        self.admission.lost(member)
        self.histories.lost(member)
        if self._clocks is not None:
            self._clocks.lost(member)
        if self.runner.raft.progress.is_connected(member):
            self.runner.peer_down(member)
        self.take_aim()

    def received(self, member: str, message: list[Any]) -> None:
        """Handle a message of a connected process."""
        kind = message[0]
        if kind == m.MEMBERS:
            self._on_notice(member, message)
        elif kind == m.HISTORY:
            self.histories.received(member, message)
        elif kind in _TIME_MESSAGES and self._clocks is not None:
            self._clocks.received(member, message)
        elif self.runner.raft.progress.is_connected(member):
            self.runner.receive(member, message)
        elif kind == m.JOIN:
            self._on_join(member)

    def _on_join(self, member: str) -> None:
        """Handle a peer's `JOIN`. It is checked again, because the cluster may have changed since it connected."""
        hello = self.admission.hello_of(member)
        if (
            hello is None
            or self._level_rejection(hello) is not None
            or self._lost_state_rejection(hello) is not None
        ):
            self._callbacks.reset(member)  # It gets the rejection when it reconnects.
            return
        self._data_dir.peer_book.note(hello)
        self._processes[member] = hello.nonce
        self._note_member_nonces()
        self.admission.joins(member)

    def _note_member_nonces(self) -> None:
        members = self.newest.members.all
        self._member_nonces |= {peer: nonce for peer, nonce in self._processes.items() if peer in members}

    # -- exchanging configurations --
    def _members_notice(self) -> list[Any]:
        committed = self.committed  # This may come from a peer: each node passes it on, member or not.
        addresses = self._address_book.texts(committed.members.all)
        return notice(MembersNotice(committed, addresses, self._uncommitted_config))

    @property
    def _uncommitted_config(self) -> MembersEntry | None:
        """The active configuration, if it is newer than the newest one known to be committed."""
        in_use = self.runner.raft.member.log.latest
        return in_use if in_use.place > self.committed.place else None

    def tell(self, member: str) -> None:
        """Send a peer the newest committed configuration, so that a removed node stops campaigning."""
        self._callbacks.send(member, self._members_notice())

    def _on_notice(self, member: str, message: list[Any]) -> None:
        notice = read_notice(message)
        raft = self.runner.raft
        if notice is not None and notice.committed.members.cluster_id == raft.member.members.cluster_id:
            self._address_book.told(notice.addresses)
            self._peer_configs.pop(member, None)
            if notice.in_use is not None and member in self._connected_peers:
                self._peer_configs[member] = notice.in_use
            raft.member.receive_members(notice.committed)
            self.changed()
        self.admission.spoke(member)
        self._log_membership()

    def changed(self) -> None:
        """Update the peers after the feature level or any configuration (active, committed or received) changed."""
        self._address_book.hinted(self.newest.members)
        if self._clocks is not None:
            self._clocks.set_voters(self._own_id, self.newest.members.voters)
        retained = self.known | set(self._connected_peers)
        self._address_book.keep(retained)
        self._data_dir.peer_book.keep(retained)
        self._processes = {member: nonce for member, nonce in self._processes.items() if member in retained}
        self._note_member_nonces()
        announced = self.committed.place, self._uncommitted_config
        if announced != self._last_notice:
            self._last_notice = announced
            for member, (hello, _) in list(self._connected_peers.items()):
                if hello.cluster_id is not None:
                    self.tell(member)
        for member, (hello, _) in list(self._connected_peers.items()):
            if self._level_rejection(hello) is not None:
                # The level was raised; it gets the rejection when it reconnects.
                self._callbacks.reset(member)
        self.admission.look()
        self.take_aim()
        if self._logged_status is not None:
            self._log_membership()

    def take_aim(self) -> None:
        """Dial the members and, while none is connected, the configured addresses too.

        A single voter also does this: it may be running on a copy or on another cluster's data, which those peers
        detect.
        """
        members = self.newest.members.all - {self._own_id}
        settings = self._settings
        of = self._address_book.of
        addresses = [(member, of(member)) for member in sorted(members)]
        targets = [DialTarget(name_of(member), address, member) for member, address in addresses if address]
        if members.isdisjoint(self._connected_peers):
            names = {target.name.lower() for target in targets}
            targets += [DialTarget(*peer) for peer in settings.peers.items() if peer[0].lower() not in names]
            targets += [DialTarget("", address) for address in settings.join]
        self._callbacks.aim(target for target in targets if not same_name(target.name, settings.name))

    # -- logging --
    def _log_membership(self) -> None:
        """Log this node's membership status whenever it changes."""
        newest = self.newest.members
        name = self._settings.name
        if self._own_id in newest.all:
            standing = "is a voter" if self._own_id in newest.voters else "is a learner"
        elif self.removed:
            standing = "was removed"
        else:
            standing = "is not a member"
        if standing == self._logged_status or (self._logged_status is None and self._own_id in newest.all):
            self._logged_status = standing
            return
        self._logged_status = standing
        text = f"this node {standing} of cluster {newest.cluster_id}".replace("removed of", "removed from")
        if self._own_id in newest.all:
            _log.info(text)
        else:
            names = ", ".join(sorted(map(name_of, newest.all)))
            _log.warning(
                "%s (%s). To add it, run `%s`.", text, names, what_to_run(name, self._own_id, newest.all)
            )

"""Handles the transport's events about peers: connections, rejections and messages.

A node without a cluster bootstraps one or waits for a genesis. After that, `ClusterPeers` decides.
"""

import logging
from collections.abc import Callable

from raftreg.consensus import messages as m
from raftreg.consensus.cluster.address_book import RAFT, AddressBook
from raftreg.consensus.cluster.bootstrap import FORGETFUL, NOT_ADMITTED, Bootstrap, refusal_without_cluster
from raftreg.consensus.cluster.cluster_peers import LOG_END, REMOVED, ClusterPeers, PeerActions, Work
from raftreg.consensus.cluster.identity import DataDir
from raftreg.consensus.cluster.peer_clocks import PeerClocks
from raftreg.consensus.cluster.succession import HAS_LEADER, PREDECESSORS, SUPERSEDED, retirement
from raftreg.consensus.cluster.waiting import JoinStatus
from raftreg.consensus.members import name_of, same_name
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.network.handshake import TOO_OLD, UNPROVED, Hello
from raftreg.consensus.runner.runner import RaftRunner
from raftreg.consensus.settings import RaftSettings
from raftreg.consensus.status import known_leader
from raftreg.consensus.storage.disk import SyncFailed
from raftreg.errors import StartRefused

_log = logging.getLogger(__name__)


class Peers:
    """Implements `raftreg.consensus.network.transport.Delegate`. `cluster_peers` is set once the genesis is known."""

    def __init__(
        self,
        settings: RaftSettings,
        data_dir: DataDir,
        outside: PeerActions,
        adopt: Callable[[bytes, bool], None],
        guarded: Callable[[Work], None],
        on_fatal: Callable[[BaseException], None],
        clocks: PeerClocks | None = None,
    ) -> None:
        """`adopt` is called with the genesis, and with whether this node created it."""
        self.settings = settings
        self.data_dir = data_dir
        self.cluster_peers: ClusterPeers | None = None
        self.book = AddressBook(settings.peers, data_dir.peer_book.addresses)
        self._callbacks = outside
        self._adopt = adopt
        self._clocks = clocks
        self._run_or_exit = guarded
        self._on_fatal = on_fatal
        self._bootstrap = Bootstrap(settings.name, data_dir.identity.member_id, settings.peers)
        self.waiting = JoinStatus(self._bootstrap, outside.now)
        self._refused_by: set[str] = set()
        self.too_old = ""  # a peer's rejection of this node's release, until a peer accepts it
        data_dir.advertise[RAFT] = settings.reached_at
        self.book.heard(data_dir.hello())

    def begun(self, runner: RaftRunner) -> None:
        """Start connecting according to the configuration, now that the node has a cluster as a member or pending
        node.
        """
        self.cluster_peers = ClusterPeers(
            self.settings, self.data_dir, runner, self.book, self._callbacks, self._clocks
        )
        self.cluster_peers.changed()

    def act_together(self, member_id: str) -> bool:
        """Return whether this process and a connected peer are both active, so that they exchange Raft messages."""
        return self.cluster_peers is not None and self.cluster_peers.runner.raft.progress.is_connected(
            member_id
        )

    # -- first start --
    def take_aim(self) -> None:
        """Dial the members or, without a cluster, all configured addresses."""
        if self.cluster_peers is not None:
            self.cluster_peers.take_aim()
            return
        targets = [DialTarget(name, address) for name, address in self.settings.peers.items()]
        self._callbacks.aim([*targets, *(DialTarget("", address) for address in self.settings.join)])

    def try_genesis(self) -> None:
        """Bootstrap the cluster if this node's name sorts first and all peers are connected."""
        if self.cluster_peers is not None:
            return
        genesis = self._bootstrap.genesis()
        if genesis is not None:
            _log.info("all peers are connected: bootstrapping the cluster")
            self._adopt(genesis, True)
        else:
            _log.info("first start, %s", self.waiting)

    # -- transport events --
    def own_hello(self) -> Hello:
        """Return this node's hello, with its current last log index."""
        if self.cluster_peers is not None:
            raft = self.cluster_peers.runner.raft
            advertise = self.data_dir.advertise
            advertise[LOG_END] = str(raft.member.log.last)
            advertise.pop(REMOVED, None)
            if self.cluster_peers.was_removed:
                advertise[REMOVED] = "true"
            advertise.pop(HAS_LEADER, None)
            if known_leader(raft, self.settings, self._callbacks.now()) is not None:
                advertise[HAS_LEADER] = "true"
            if self.data_dir.identity.predecessors:
                advertise[PREDECESSORS] = " ".join(self.data_dir.identity.predecessors)
        return self.data_dir.hello()

    def judge(self, hello: Hello) -> str | None:
        """Return the reason to reject a peer, or None to accept it."""
        verdict: list[str | None] = [f"{self.settings.name} is shutting down"]
        self._run_or_exit(lambda: verdict.append(self._rejection_for(hello)))
        return verdict[-1]

    def _rejection_for(self, hello: Hello) -> str | None:
        if self.cluster_peers is None:
            settings = self.settings
            # A node with --join accepts the members of any cluster, whatever its --peers.
            joins = bool(settings.join) and hello.cluster_id is not None
            why = refusal_without_cluster(settings.name, () if joins else settings.peers, hello)
            if why is not None:
                self.waiting.refused(hello, why)
            return why
        return self.cluster_peers.judge(hello)

    def connected(self, hello: Hello) -> None:
        """Register a peer after both sides have accepted each other."""
        self.too_old = ""
        self._run_or_exit(lambda: self._on_connect(hello))

    def _on_connect(self, hello: Hello) -> None:
        if self.cluster_peers is None:
            self._bootstrap.met(hello)
            self.try_genesis()
        else:
            self.cluster_peers.met(hello)

    def disconnected(self, member_id: str, refused_by_kernel: bool) -> None:
        """Remove a peer whose connection ended."""
        self._run_or_exit(lambda: self._on_disconnect(member_id))

    def _on_disconnect(self, member_id: str) -> None:
        self._bootstrap.lost(member_id)
        if self.cluster_peers is not None:
            self.cluster_peers.lost(member_id)

    def received(self, member_id: str, message: list[object]) -> None:
        """Handle a message of a peer whose hello was accepted."""
        try:  # `_run_or_exit`, inlined because this runs for every message.
            if message[0] == m.GENESIS:
                self._take_genesis(member_id, message)
            elif self.cluster_peers is not None:
                self.cluster_peers.received(member_id, message)
        except BaseException as error:
            self._on_fatal(error)

    def _take_genesis(self, member_id: str, message: list[object]) -> None:
        if self.cluster_peers is None and isinstance(message[1], bytes):
            self._adopt(message[1], False)
        else:
            # The peer connected before this node had the genesis, so the handshake must be repeated.
            self._callbacks.reset(member_id)

    def turn_done(self) -> None:
        """Let Raft process the messages that arrived in one socket read."""
        if self.cluster_peers is not None:
            self.cluster_peers.runner.go_on()

    def told_refused(self, name: str, text: str, address: tuple[str, int] | None = None) -> None:
        """Handle a rejection by a peer.

        The process exits with that message when no peer is left that might admit it.

        It exits immediately if a peer proves that it runs on a stale copy, even if others admitted it: they may not
        have seen the newer process, and its vote could make them lose acknowledged writes. The directory is marked, so
        that it does not start again.
        """
        self.waiting.told(name, text, address)
        if text.startswith(FORGETFUL):
            message = f"{name} rejected this node: {text[len(FORGETFUL) :]}"
            self._mark_unusable(message)
            self._on_fatal(StartRefused(message))
        elif text.startswith(SUPERSEDED) and self._is_member_address(address):
            self._on_fatal(retirement(text))
        elif text.removeprefix(UNPROVED).startswith(TOO_OLD):
            self.too_old = f"{name} rejected this node: {text.removeprefix(UNPROVED)[len(TOO_OLD) :]}"
        elif text.startswith(NOT_ADMITTED) and self._is_final(name):
            self._on_fatal(StartRefused(f"{name} rejected this node: {text[len(NOT_ADMITTED) :]}"))

    def _is_member_address(self, address: tuple[str, int] | None) -> bool:
        return self.cluster_peers is not None and self.cluster_peers.is_member_address(address)

    def _is_final(self, name: str) -> bool:
        """Return whether a permanent rejection leaves no peer that might admit this node.

        Never true for a recovered node that is still alone: nodes of the abandoned cluster reject it when they come
        back, but it is the one that must keep serving.
        """
        if self.cluster_peers is None:
            # Only peers that were to make a cluster with this node count. Others may still have one to join.
            return self._bootstrap.named and any(same_name(name, peer) for peer in self.settings.peers)
        voters = self.cluster_peers.newest.members.voters
        identity = self.data_dir.identity
        is_recovered_alone = identity.recovered and voters == {identity.member_id}
        if self.cluster_peers.admission.was_admitted or is_recovered_alone:
            return False
        self._refused_by.add(name.lower())
        named = {one.lower() for one in (*map(name_of, voters), *self.settings.peers)}
        others = named - {self.settings.name.lower()}
        return 2 * len(self._refused_by & others) > len(others)

    def _mark_unusable(self, message: str) -> None:
        try:
            self.data_dir.condemn(message)
        except (StartRefused, SyncFailed) as error:
            _log.error("%s: not marked as an old copy: %s", self.data_dir.path, error)

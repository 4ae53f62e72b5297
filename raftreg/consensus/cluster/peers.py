"""The peers of a node: the delegate of its transport.

Without a cluster the node bootstraps one, or waits for the genesis of one. Afterwards `ClusterPeers` decides.
"""

import logging
from collections.abc import Callable

from raftreg.consensus import messages as m
from raftreg.consensus.cluster.address_book import RAFT, AddressBook
from raftreg.consensus.cluster.bootstrap import FORGETFUL, NOT_ADMITTED, Bootstrap, refusal_without_cluster
from raftreg.consensus.cluster.cluster_peers import LOG_END, REMOVED, ClusterPeers, PeerActions, Work
from raftreg.consensus.cluster.identity import DataDir
from raftreg.consensus.cluster.peer_clocks import PeerClocks
from raftreg.consensus.cluster.waiting import Waiting
from raftreg.consensus.members import name_of, same_name
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.network.handshake import TOO_OLD, UNPROVED, Hello
from raftreg.consensus.runner.runner import RaftRunner
from raftreg.consensus.settings import RaftSettings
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
        """`adopt` is called with the genesis, and whether this node made it or received it."""
        self.settings, self.data_dir = settings, data_dir
        self.cluster_peers: ClusterPeers | None = None
        self.book = AddressBook(settings.peers, data_dir.peer_book.addresses)
        self._outside, self._adopt, self._clocks = outside, adopt, clocks
        self._guarded, self._on_fatal = guarded, on_fatal
        self._bootstrap = Bootstrap(settings.name, data_dir.identity.member_id, settings.peers)
        self.waiting = Waiting(self._bootstrap, outside.now)
        self._refused_by: set[str] = set()
        self.too_old = ""  # the refusal of a peer because of this node's release, until a peer accepts it
        data_dir.advertise[RAFT] = settings.reached_at
        self.book.heard(data_dir.hello())

    def begun(self, runner: RaftRunner) -> None:
        """Begin to connect by the configuration: the node has a cluster, as a member or a stranger."""
        self.cluster_peers = ClusterPeers(
            self.settings, self.data_dir, runner, self.book, self._outside, self._clocks
        )
        self.cluster_peers.changed()

    def act_together(self, member_id: str) -> bool:
        """Return whether this process and that of a connected peer both act, so that messages may pass."""
        return self.cluster_peers is not None and self.cluster_peers.runner.raft.progress.is_connected(
            member_id
        )

    # -- first start -----------------------------------------------------------------------------------------------
    def take_aim(self) -> None:
        """Dial the members; without a cluster, all addresses that the operator gave."""
        if self.cluster_peers is not None:
            self.cluster_peers.take_aim()
            return
        targets = [DialTarget(name, address) for name, address in self.settings.peers.items()]
        self._outside.aim([*targets, *(DialTarget("", address) for address in self.settings.join)])

    def try_genesis(self) -> None:
        """Make the cluster if it is this node's turn and all peers are connected."""
        if self.cluster_peers is not None:
            return
        genesis = self._bootstrap.genesis()
        if genesis is not None:
            _log.info("all peers are here: making the cluster")
            self._adopt(genesis, True)
        else:
            _log.info("first start, %s", self.waiting)

    # -- delegate of the transport ---------------------------------------------------------------------------------
    def own_hello(self) -> Hello:
        """Return the hello of this node, with the present end of its log."""
        if self.cluster_peers is not None:
            self.data_dir.advertise[LOG_END] = str(self.cluster_peers.runner.raft.member.log.last)
            self.data_dir.advertise.pop(REMOVED, None)
            if self.cluster_peers.was_removed:
                self.data_dir.advertise[REMOVED] = "true"
        return self.data_dir.hello()

    def judge(self, hello: Hello) -> str | None:
        """Return None to accept a peer, else a refusal."""
        verdict: list[str | None] = [f"{self.settings.name} is ending"]
        self._guarded(lambda: verdict.append(self._judge(hello)))
        return verdict[-1]

    def _judge(self, hello: Hello) -> str | None:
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
        """Register a peer: each side accepted the other."""
        self.too_old = ""
        self._guarded(lambda: self._connected(hello))

    def _connected(self, hello: Hello) -> None:
        if self.cluster_peers is None:
            self._bootstrap.met(hello)
            self.try_genesis()
        else:
            self.cluster_peers.met(hello)

    def disconnected(self, member_id: str, refused_by_kernel: bool) -> None:
        """Remove a peer whose connection ended."""
        self._guarded(lambda: self._disconnected(member_id))

    def _disconnected(self, member_id: str) -> None:
        self._bootstrap.lost(member_id)
        if self.cluster_peers is not None:
            self.cluster_peers.lost(member_id)

    def received(self, member_id: str, message: list[object]) -> None:
        """Handle a message of a peer whose hello was accepted."""
        try:  # This does what `_guarded` does, without its calls, because it runs for each message.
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
            # The peer connected before this node had the genesis: both hellos are needed anew.
            self._outside.reset(member_id)

    def turn_done(self) -> None:
        """Let Raft handle the messages of one read."""
        if self.cluster_peers is not None:
            self.cluster_peers.runner.go_on()

    def told_refused(self, name: str, text: str, address: tuple[str, int] | None = None) -> None:
        """Handle the refusal of a peer. When no peer may let this node in, the process ends with that text.

        It ends at once if a peer proves that it runs on an old copy, although others let it in. These may not have met
        its newer process, and with its vote they could lose acknowledged writes. The node marks the directory, so that
        it does not start again.
        """
        self.waiting.told(name, text, address)
        if text.startswith(FORGETFUL):
            said = f"{name} refused this node: {text[len(FORGETFUL) :]}"
            self._condemn(said)
            self._on_fatal(StartRefused(said))
        elif text.removeprefix(UNPROVED).startswith(TOO_OLD):
            self.too_old = f"{name} refused this node: {text.removeprefix(UNPROVED)[len(TOO_OLD) :]}"
        elif text.startswith(NOT_ADMITTED) and self._is_final(name):
            self._on_fatal(StartRefused(f"{name} refused this node: {text[len(NOT_ADMITTED) :]}"))

    def _is_final(self, name: str) -> bool:
        """Return whether no peer is left that might let this node in, after a refusal that waiting does not end.

        A recovered node that is still alone never counts as refused. The nodes that were given up with the former
        cluster refuse it wherever they come back, but it is the one that has to serve.
        """
        if self.cluster_peers is None:
            # Only peers that were to make a cluster with this node count. Others may still have one to join.
            return self._bootstrap.named and any(same_name(name, peer) for peer in self.settings.peers)
        voters, identity = self.cluster_peers.newest.members.voters, self.data_dir.identity
        if self.cluster_peers.admission.was_let_in or (identity.recovered and voters == {identity.member_id}):
            return False
        self._refused_by.add(name.lower())
        named = {one.lower() for one in (*map(name_of, voters), *self.settings.peers)}
        others = named - {self.settings.name.lower()}
        return 2 * len(self._refused_by & others) > len(others)

    def _condemn(self, said: str) -> None:
        try:
            self.data_dir.condemn(said)
        except (StartRefused, SyncFailed) as error:
            _log.error("%s: not marked as an old copy: %s", self.data_dir.path, error)

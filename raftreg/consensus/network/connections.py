"""Decides which connection to each peer is used. It neither listens nor dials."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

from msgspec.structs import replace

from raftreg.addresses import Address
from raftreg.clock import Clock
from raftreg.consensus.cluster.address_book import RAFT
from raftreg.consensus.cluster.bootstrap import FORGETFUL
from raftreg.consensus.members import same_name
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connection import LARGE_BYTES, Connection, DialTarget
from raftreg.consensus.network.frames import frame_pieces
from raftreg.consensus.network.handshake import CHALLENGE_BYTES, DIALER, UNPROVED, Handshake, Hello
from raftreg.consensus.network.handshake_limit import HandshakeLimit
from raftreg.consensus.network.log_once import LogOnce
from raftreg.consensus.network.releases import QUESTION
from raftreg.consensus.network.secure_channel import NOT_ENCRYPTED, TLS_BEGINS, PeerRefused, SecureChannel

logger = logging.getLogger("raftreg.consensus.network.transport")

SEND_LIMIT_BYTES = 8 << 20
STRANGERS_MAX = 64
KEEPALIVE_S = 0.4
SILENCE_S = 2.0
ALIVE_S = 1.0  # A member that sent something within this time is alive, if another process claims its id.
# If the member still sends so long after the other process came, it did not just die.
RIVALRY_S = 2.0
# How many disconnected members are remembered. A node that starts on empty directories again and again makes many.
REMEMBERED_MAX = 256


T = TypeVar("T")


class Delegate(Protocol):
    """What the node does with its connections. The transport calls this on the event loop. No method may raise."""

    def own_hello(self) -> Hello:
        """Return the hello of this node. The transport asks for it anew for each connection."""
        ...

    def judge(self, hello: Hello) -> str | None:
        """Return None to accept a peer that proved to hold the cluster key, else a refusal of one line for it."""
        ...

    def connected(self, hello: Hello) -> None:
        """Begin to exchange messages with that process.

        If it does not know its own host, its address in `hello` has the host from which it connected.
        """
        ...

    def disconnected(self, member_id: str, refused_by_kernel: bool) -> None:
        """Note that the connection is gone.

        `refused_by_kernel`: the peer closed it, so its process has probably ended.
        """
        ...

    def received(self, member_id: str, message: list[Any]) -> None:
        """Handle one message."""
        ...

    def turn_done(self) -> None:
        """Called after all messages of one read were delivered."""
        ...

    def told_refused(self, name: str, text: str, address: tuple[str, int] | None = None) -> None:
        """Note that a peer refuses this node. `address` is where this node dialed it, None if the peer dialed.

        The text begins with "unproved: " if the peer did not prove to hold the cluster key.
        """
        ...


class Connections:
    """Implements `ConnectionOwner`. It calls `on_change` with the name of a peer whose connection came or went."""

    def __init__(
        self,
        delegate: Delegate,
        clock: Clock,
        name: str,
        keys: ClusterKeys,
        on_change: Callable[[str], None],
    ) -> None:
        self.live: dict[str, Connection] = {}
        self.connections: set[Connection] = set()
        self.notices = LogOnce()
        self.stopping = False
        self.keys = keys
        self._delegate = delegate
        self._clock = clock
        self._name = name
        self._on_change = on_change
        self._strangers: dict[Connection, None] = {}  # accepted but not live yet, oldest first
        self._limit = HandshakeLimit(clock.now)
        self._heard: dict[str, float] = {}  # when members that are not connected last sent something
        self._rivals: dict[str, tuple[str, float]] = {}  # member -> nonce of a second process, when it came
        self._unflushed: list[Connection] = []
        self._large_ones: deque[Connection] = deque()  # that have much to write
        # The last large message of this turn, and its frame in pieces. Mostly all members get the same one.
        self._large: tuple[Sequence[Any], list[bytes]] | None = None
        self._last_number = 0
        self._swept_at = clock.now()

    # For the transport.

    def send(self, member_id: str, message: Sequence[Any]) -> bool:
        """See `TcpTransport.send`."""
        if not self.has_room(member_id):
            return False
        if self._large is not None and self._large[0] == message:
            frame = self._large[1]
        else:
            frame = frame_pieces(message)
            if len(frame) > 1:
                self._large = message, frame
        connection = self.live[member_id]
        for piece in frame:
            connection.send(piece)
        return True

    def has_room(self, member_id: str) -> bool:
        """Return whether `send` would take a message for that member."""
        connection = self.live.get(member_id)
        return connection is not None and connection.waiting_bytes() <= SEND_LIMIT_BYTES

    def last_heard(self, member_id: str) -> float | None:
        """Return when that member last sent something, on the clock. None if it never was connected."""
        connection = self.live.get(member_id)
        return self._heard.get(member_id) if connection is None else connection.heard

    def retire(self, connection: Connection, *, by_peer: bool) -> None:
        """Stop using a connection."""
        connection.drop()
        hello = connection.peer
        if hello is None or self.live.get(hello.member_id) is not connection:
            return
        del self.live[hello.member_id]
        _remember(self._heard, hello.member_id, connection.heard)
        if not self.stopping:
            logger.debug("the connection with %s is gone", hello.name)
            self._delegate.disconnected(hello.member_id, by_peer)
            self._on_change(hello.name)

    def sweep(self) -> None:
        """Send keepalives on quiet connections, and close those whose peer was silent for too long.

        Of connections that a cluster key opened which was replaced, close one, so that the leader keeps a majority.
        Called every KEEPALIVE_S.
        """
        now = self.now()
        # After a pause of this process, the data that waits in its sockets comes first.
        stalled = now - self._swept_at > 3 * KEEPALIVE_S
        self._swept_at = now
        for connection in list(self.live.values()):
            if now - connection.heard > SILENCE_S and not stalled:
                assert connection.peer is not None
                self.notices.say(
                    connection.peer.name,
                    f"{connection.peer.name} was silent for {SILENCE_S:g} s: closing the connection",
                )
                self.retire(connection, by_peer=False)
            elif not connection.wrote:
                connection.ping()
            connection.wrote = False
        accepted = self.keys.accepted or (b"",)
        outdated = [connection for connection in self.live.values() if connection.key not in accepted]
        for connection in outdated[:1]:
            self.retire(connection, by_peer=False)

    # For connections (ConnectionOwner).

    def now(self) -> float:
        """Return the time on the node's clock."""
        return self._clock.now()

    def connection_opened(self, connection: Connection) -> None:
        """Register the connection. Close the oldest ones that are not live if they are too many."""
        self.connections.add(connection)
        if self.stopping:
            connection.drop()
        elif connection.role != DIALER:
            while len(self._strangers) >= STRANGERS_MAX:
                oldest = next(iter(self._strangers))
                del self._strangers[oldest]
                self.notices.say(
                    "strangers", "too many connections that say nothing: closing the oldest of them"
                )
                oldest.drop()
            self._strangers[connection] = None

    def accept(self, connection: Connection, data: bytes) -> SecureChannel | None:
        """Return a TLS channel, or None for a node without a key and for releases that do not encrypt."""
        if not self.keys.accepted:
            return None
        if data[0] == TLS_BEGINS:
            if not self._limit.take(connection.remote_host):
                raise PeerRefused("too many connections that did not prove the cluster key")
            return SecureChannel(self.keys.context(accepts=True), accepts=True)
        if data[0] == 0 and self.keys.plain_served:
            return None
        if data != QUESTION:
            raise PeerRefused(NOT_ENCRYPTED)
        connection.drop()  # That is the answer.
        return None

    def begin_handshake(self, connection: Connection) -> Handshake:
        """Return a handshake with a new challenge and the present hello of this node."""
        own = self._delegate.own_hello()
        first, *others = self.keys.accepted or (b"",)
        challenge = self._clock.token(CHALLENGE_BYTES)
        return Handshake(
            connection.role,
            own,
            first,
            challenge,
            lambda hello: self._judge(connection, own, hello),
            others,
        )

    def connection_proved(self, connection: Connection) -> bool:
        """Return False for a dialed connection if the same process of the peer is connected already."""
        assert connection.peer is not None
        live = self.live.get(connection.peer.member_id)
        return (
            connection.role != DIALER
            or live is None
            or live.peer is None
            or live.peer.nonce != connection.peer.nonce
        )

    def use_number(self, connection: Connection) -> int | None:
        """Return the next number if this node is the arbiter: the one with the greater name."""
        assert connection.peer is not None
        if self._name < connection.peer.name:
            return None
        self._last_number += 1
        return self._last_number

    def connection_live(self, connection: Connection) -> str | None:
        """Replace an older connection to the same member. Refuse a second process on a copied data directory."""
        hello = connection.peer
        assert hello is not None
        if (refusal := self._copied(hello)) is not None:
            return refusal
        self._strangers.pop(connection, None)
        if connection.role != DIALER:
            self._limit.give_back(connection.remote_host)
        older = self.live.get(hello.member_id)
        if older is not None and older.peer is not None:
            if older.peer.nonce == hello.nonce and older.number > connection.number:
                connection.drop()
                return None
            self.retire(older, by_peer=False)
        self.live[hello.member_id] = connection
        self.notices.forget(hello.name)
        logger.debug("connected with %s (%s)", hello.member_id, connection.remote)
        self._delegate.connected(_located(hello, connection.remote_host))
        self._on_change(hello.name)
        return None

    def connection_refused(self, connection: Connection, text: str) -> None:
        """Log the refusal."""
        who, shown = self._who(connection)
        self._notice(who, f"refused {shown}: {text}")

    def connection_told(self, connection: Connection, text: str, *, authentic: bool) -> None:
        """Log the refusal, and report it to the node, unless an unproved caller sent it."""
        who, shown = self._who(connection)
        self._notice(who, f"{shown} refused this node: {text}")
        if not self.stopping and (authentic or connection.role == DIALER):
            address = None if connection.target is None else connection.target.address
            self._delegate.told_refused(who, text if authentic else UNPROVED + text, address)

    def not_answered(self, target: DialTarget) -> None:
        """Log that a peer refuses this node and does not say why, and report it to the node."""
        address = str(Address(*target.address))
        who, shown = (target.name, f"{target.name} ({address})") if target.name else (address, address)
        why = "no answer, as to nodes without its cluster key"
        self._notice(who, f"{shown} refused this node: {why}")
        if not self.stopping:
            self._delegate.told_refused(who, UNPROVED + why, target.address)

    def connection_failed(self, connection: Connection, text: str) -> None:
        """Log the failure. Without a known peer, log it once for each address."""
        who, shown = self._who(connection)
        if connection.peer is not None or connection.target is not None:
            self._notice(who, f"closed the connection with {shown}: {text}")
        else:
            self._notice(
                who, f"closed a connection from {shown}, which is no raftreg node: {text}", same="stranger"
            )

    def connection_message(self, connection: Connection, message: list[Any]) -> None:
        """Pass the message to the delegate."""
        assert connection.peer is not None
        self._delegate.received(connection.peer.member_id, message)

    def turn_done(self) -> None:
        """Pass the call to the delegate."""
        self._delegate.turn_done()

    def connection_closed(self, connection: Connection, *, by_peer: bool) -> None:
        """Forget the connection, and report it to the delegate if it was in use."""
        self.connections.discard(connection)
        self._strangers.pop(connection, None)
        self.retire(connection, by_peer=by_peer)

    def flush_soon(self, connection: Connection) -> None:
        """Flush this connection with all others at the end of this turn of the event loop.

        Measured against a write for each message: 2 us later in a quiet cluster. With ten messages in a turn it takes a
        third less CPU.
        """
        if not self._unflushed:
            asyncio.get_running_loop().call_soon(self.flush)
        self._unflushed.append(connection)

    def flush(self) -> None:
        """Write the queued frames of all connections, but large ones of one connection in each turn of the loop."""
        if self._unflushed:
            connections, self._unflushed, self._large = self._unflushed, [], None
            for connection in connections:
                if connection.queued_bytes < LARGE_BYTES:
                    connection.flush()
                else:
                    self._large_ones.append(connection)
                    if len(self._large_ones) == 1:
                        asyncio.get_running_loop().call_soon(self._flush_large)

    def _flush_large(self) -> None:
        self._large_ones.popleft().flush()
        if self._large_ones:
            asyncio.get_running_loop().call_soon(self._flush_large)

    # Inside.

    def _judge(self, connection: Connection, own: Hello, hello: Hello) -> str | None:
        if same_name(hello.name, own.name):
            if hello.nonce == own.nonce:
                return f"this address leads back to {own.name} itself: check --peers or --join"
            return f"another process calls itself {own.name} too: names must differ, and not only in case"
        target = connection.target
        if target is not None and target.name and not same_name(hello.name, target.name):
            return f"{Address(*target.address)} was dialed as {target.name}, but {hello.name} answers: check --peers"
        return self._copied(hello) or self._delegate.judge(hello)

    def _copied(self, hello: Hello) -> str | None:
        """Return a refusal if another process with the same member id is connected and alive.

        The first process may have died just now. Until that is ruled out, the refusal lets the second one try again.
        """
        connection = self.live.get(hello.member_id)
        if connection is None or connection.peer is None or connection.peer.nonce == hello.nonce:
            return None
        if self.now() - connection.heard > ALIVE_S:
            return None
        nonce, came = self._rivals.get(hello.member_id, ("", 0.0))
        if nonce != hello.nonce:
            came = self.now()
            _remember(self._rivals, hello.member_id, (hello.nonce, came))
        return (FORGETFUL if connection.heard - came > RIVALRY_S else "") + (
            f"{hello.member_id} is connected already from {connection.remote}: two processes run on copies of one data "
            "directory. Stop the one that runs on the copy, and delete the copy"
        )

    def _who(self, connection: Connection) -> tuple[str, str]:
        """Return the subject of log lines, and how to show it. The port of a caller varies, so it is left out."""
        name = (connection.target and connection.target.name) or (connection.peer and connection.peer.name)
        remote = connection.remote if connection.role == DIALER else connection.remote.rpartition(":")[0]
        return (name, f"{name} ({remote})") if name else (remote, remote)

    def _notice(self, subject: str, text: str, *, same: str | None = None) -> None:
        if not self.stopping:
            self.notices.say(subject, text, same=same)


def _remember(table: dict[str, T], member: str, value: T) -> None:
    """Set the value of a member. If the table is too large, drop the entry that was set longest ago."""
    table.pop(member, None)
    table[member] = value
    if len(table) > REMEMBERED_MAX:
        del table[next(iter(table))]


def _located(hello: Hello, host: str) -> Hello:
    """Return the hello with the host of its connection in the address, if the process gave only a port."""
    colon, port = hello.advertise.get(RAFT, "").rpartition(":")[1:]
    if not host or f"{colon}{port}" != hello.advertise.get(RAFT) or not port.isdecimal():
        return hello
    return replace(hello, advertise={**hello.advertise, RAFT: str(Address(host, int(port)))})

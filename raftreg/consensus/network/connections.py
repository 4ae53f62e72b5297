"""Decides which connection to each peer is used. It neither listens nor dials."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from raftreg.clock import Clock
from raftreg.consensus.cluster.address_book import RAFT
from raftreg.consensus.cluster.bootstrap import FORGETFUL
from raftreg.consensus.members import same_name
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connection import LARGE_BYTES, Connection, DialTarget
from raftreg.consensus.network.frames import frame_chunks
from raftreg.consensus.network.handshake import (
    CHALLENGE_BYTES,
    DIALER,
    PLAINTEXT_PROBE,
    UNPROVED,
    Handshake,
    Hello,
)
from raftreg.consensus.network.log_once import LogOnce
from raftreg.consensus.network.secure_channel import NOT_ENCRYPTED, TLS_BEGINS, PeerRefused, SecureChannel
from raftreg.formats.addresses import Address
from raftreg.runtime.lru_cache import put_bounded

logger = logging.getLogger("raftreg.consensus.network.transport")

# --- Rate limit for unauthenticated TLS handshakes, each of which costs up to 2 ms of CPU

BURST = 16.0
PER_SECOND = 10.0
# Global limits, because one client may have many addresses.
ALL_BURST = 32.0
ALL_PER_SECOND = 40.0
ADDRESSES_MAX = 256


class HandshakeLimit:
    """Token buckets, one per address and one global. Handshakes that authenticate are refunded."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._token_buckets: dict[str, tuple[float, float]] = {}  # address -> (tokens, last update)
        self._global_bucket = ALL_BURST, now()

    def take(self, host: str) -> bool:
        """Take a token for the address. Return False if it is rate-limited."""
        now = self._now()
        mine = _refill_bucket(self._token_buckets.pop(host, (BURST, now)), now, BURST, PER_SECOND)
        global_tokens = _refill_bucket(self._global_bucket, now, ALL_BURST, ALL_PER_SECOND)
        is_allowed = mine >= 1.0 and global_tokens >= 1.0
        self._token_buckets[host] = mine - is_allowed, now
        self._global_bucket = global_tokens - is_allowed, now
        if len(self._token_buckets) > ADDRESSES_MAX:
            del self._token_buckets[next(iter(self._token_buckets))]
        return is_allowed

    def give_back(self, host: str) -> None:
        """Refund the token of a peer that authenticated."""
        if host in self._token_buckets:
            left, when = self._token_buckets[host]
            self._token_buckets[host] = left + 1.0, when
        self._global_bucket = self._global_bucket[0] + 1.0, self._global_bucket[1]


def _refill_bucket(state: tuple[float, float], now: float, burst: float, per_second: float) -> float:
    left, when = state
    return min(burst, left + (now - when) * per_second)


SEND_LIMIT_BYTES = 8 << 20
PENDING_HANDSHAKES_MAX = 64
KEEPALIVE_S = 0.4
SILENCE_S = 2.0
# When another process claims a member's id, the member counts as alive if heard from within this time.
ALIVE_S = 1.0
# If the member is still sending this long after the second process appeared, it was not a restart.
RIVALRY_S = 2.0
# Limit on remembered disconnected members. Each start on an empty data directory creates a new member id.
REMEMBERED_MAX = 256


class Delegate(Protocol):
    """The node's callbacks for connection events. They run on the event loop and must not raise."""

    def own_hello(self) -> Hello:
        """Return this node's hello. Called for each new connection."""

    def judge(self, hello: Hello) -> str | None:
        """Return None to accept an authenticated peer, or a one-line reason for rejecting it."""

    def connected(self, hello: Hello) -> None:
        """A peer connected. If it advertised no host, `hello` contains the connection's remote host."""

    def disconnected(self, member_id: str, refused_by_kernel: bool) -> None:
        """The connection is gone. `refused_by_kernel` means that the peer closed it, so it has probably exited."""

    def received(self, member_id: str, message: list[Any]) -> None: ...

    def turn_done(self) -> None:
        """Called after all messages of one read were delivered."""

    def told_refused(self, name: str, text: str, address: tuple[str, int] | None = None) -> None:
        """A peer rejected this node. `address` is the dialed address, or None for an inbound connection.

        `text` starts with "unproved: " if the peer did not authenticate with the cluster key.
        """


class Connections:
    """Implements `ConnectionOwner`. Calls `on_change` with a peer's name when it connects or disconnects."""

    def __init__(
        self, delegate: Delegate, clock: Clock, name: str, keys: ClusterKeys, on_change: Callable[[str], None]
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
        self._pending: dict[Connection, None] = {}  # accepted but not live yet, oldest first
        self._limit = HandshakeLimit(clock.now)
        self._last_message_at: dict[str, float] = {}  # last message time of disconnected members
        # member id -> (nonce of a second process, first seen)
        self._duplicates: dict[str, tuple[str, float]] = {}
        self._unflushed: list[Connection] = []
        self._large_writers: deque[Connection] = deque()  # connections with large pending writes
        # The last large message of this loop iteration and its encoded chunks. Usually all members get the same one.
        self._last_large_frame: tuple[Sequence[Any], list[bytes]] | None = None
        self._last_number = 0
        self._swept_at = clock.now()

    # For the transport.

    def send(self, member_id: str, message: Sequence[Any]) -> bool:
        if not self.has_room(member_id):
            return False
        if self._last_large_frame is not None and self._last_large_frame[0] == message:
            frame = self._last_large_frame[1]
        else:
            frame = frame_chunks(message)
            if len(frame) > 1:
                self._last_large_frame = message, frame
        connection = self.live[member_id]
        for chunk in frame:
            connection.send(chunk)
        return True

    def has_room(self, member_id: str) -> bool:
        """Return whether `send` would accept a message for the member."""
        connection = self.live.get(member_id)
        return connection is not None and connection.waiting_bytes() <= SEND_LIMIT_BYTES

    def last_heard(self, member_id: str) -> float | None:
        """Return the time of the member's last message, or None if it was never connected."""
        connection = self.live.get(member_id)
        return self._last_message_at.get(member_id) if connection is None else connection.heard

    def retire(self, connection: Connection, *, by_peer: bool) -> None:
        connection.drop()
        hello = connection.peer
        if hello is None or self.live.get(hello.member_id) is not connection:
            return
        del self.live[hello.member_id]
        put_bounded(self._last_message_at, hello.member_id, connection.heard, REMEMBERED_MAX)
        if not self.stopping:
            logger.debug("the connection with %s is gone", hello.name)
            self._delegate.disconnected(hello.member_id, by_peer)
            self._on_change(hello.name)

    def sweep(self) -> None:
        """Send keepalives on idle connections and close those that timed out. Called every KEEPALIVE_S.

        Also closes one connection that uses a removed cluster key: only one, so that the leader keeps its quorum.
        """
        now = self.now()
        # After this process stalled, read the data buffered in its sockets before timing out any peer.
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
        return self._clock.now()

    def connection_opened(self, connection: Connection) -> None:
        """Register the connection. If too many inbound handshakes are pending, close the oldest."""
        self.connections.add(connection)
        if self.stopping:
            connection.drop()
        elif connection.role != DIALER:
            while len(self._pending) >= PENDING_HANDSHAKES_MAX:
                oldest = next(iter(self._pending))
                del self._pending[oldest]
                self.notices.say("strangers", "too many pending handshakes: closing the oldest connections")
                oldest.drop()
            self._pending[connection] = None

    def accept(self, connection: Connection, data: bytes) -> SecureChannel | None:
        """Return a TLS channel, or None for a node without a key and for releases that do not encrypt."""
        if not self.keys.accepted:
            return None
        if data[0] == TLS_BEGINS:
            if not self._limit.take(connection.remote_host):
                raise PeerRefused("too many connections that did not prove the cluster key")
            return SecureChannel(self.keys.context(accepts=True), accepts=True)
        if data[0] == 0 and self.keys.allows_plaintext:
            return None
        if data != PLAINTEXT_PROBE:
            raise PeerRefused(NOT_ENCRYPTED)
        connection.drop()  # Closing tells the prober that this release encrypts.
        return None

    def begin_handshake(self, connection: Connection) -> Handshake:
        own = self._delegate.own_hello()
        first, *others = self.keys.accepted or (b"",)
        challenge = self._clock.token(CHALLENGE_BYTES)
        return Handshake(
            connection.role,
            own,
            first,
            challenge,
            lambda hello: self._rejection_for(connection, own, hello),
            others,
        )

    def connection_proved(self, connection: Connection) -> bool:
        """Return False for a dialed connection if the same process of the peer is connected already."""
        assert connection.peer is not None
        live = self.live.get(connection.peer.member_id)
        if connection.role != DIALER or live is None or live.peer is None:
            return True
        return live.peer.nonce != connection.peer.nonce

    def use_number(self, connection: Connection) -> int | None:
        """Return the next connection number if this node has the greater name, else None."""
        assert connection.peer is not None
        if self._name < connection.peer.name:
            return None
        self._last_number += 1
        return self._last_number

    def connection_live(self, connection: Connection) -> str | None:
        """Replace an older connection to the same member. Reject a second process on a copied data directory."""
        hello = connection.peer
        assert hello is not None
        if (refusal := self._duplicate_id_error(hello)) is not None:
            return refusal
        self._pending.pop(connection, None)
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
        self._delegate.connected(_with_remote_host(hello, connection.remote_host))
        self._on_change(hello.name)
        return None

    def connection_refused(self, connection: Connection, text: str) -> None:
        who, label = self._peer_label(connection)
        self._log_once(who, f"refused {label}: {text}")

    def connection_told(self, connection: Connection, text: str, *, authentic: bool) -> None:
        """Log the rejection and report it to the node, unless it came from an unauthenticated inbound connection."""
        who, label = self._peer_label(connection)
        self._log_once(who, f"{label} rejected this node: {text}")
        if not self.stopping and (authentic or connection.role == DIALER):
            address = None if connection.target is None else connection.target.address
            self._delegate.told_refused(who, text if authentic else UNPROVED + text, address)

    def not_answered(self, target: DialTarget) -> None:
        """Log and report that a peer closes connections without giving a reason."""
        address = str(Address(*target.address))
        who, label = (target.name, f"{target.name} ({address})") if target.name else (address, address)
        why = "no response; the cluster key may be missing or wrong"
        self._log_once(who, f"{label} rejected this node: {why}")
        if not self.stopping:
            self._delegate.told_refused(who, UNPROVED + why, target.address)

    def connection_failed(self, connection: Connection, text: str) -> None:
        """Log the failure. Without a known peer, log it once for each address."""
        who, label = self._peer_label(connection)
        if connection.peer is not None or connection.target is not None:
            self._log_once(who, f"closed the connection with {label}: {text}")
        else:
            self._log_once(
                who, f"closed a connection from {label}, which is not a raftreg node: {text}", same="stranger"
            )

    def connection_message(self, connection: Connection, message: list[Any]) -> None:
        assert connection.peer is not None
        self._delegate.received(connection.peer.member_id, message)

    def turn_done(self) -> None:
        self._delegate.turn_done()

    def connection_closed(self, connection: Connection, *, by_peer: bool) -> None:
        """Forget the connection, and report it to the delegate if it was in use."""
        self.connections.discard(connection)
        self._pending.pop(connection, None)
        self.retire(connection, by_peer=by_peer)

    def flush_soon(self, connection: Connection) -> None:
        """Flush this connection, with all others, at the end of this event loop iteration.

        Compared with one write per message, this adds 2 us in an idle cluster and saves a third of the CPU time at ten
        messages per iteration.
        """
        if not self._unflushed:
            asyncio.get_running_loop().call_soon(self.flush)
        self._unflushed.append(connection)

    def flush(self) -> None:
        """Write all queued frames. Connections with large writes are flushed one per event loop iteration."""
        if self._unflushed:
            connections = self._unflushed
            self._unflushed = []
            self._last_large_frame = None
            for connection in connections:
                if connection.queued_bytes < LARGE_BYTES:
                    connection.flush()
                else:
                    self._large_writers.append(connection)
                    if len(self._large_writers) == 1:
                        asyncio.get_running_loop().call_soon(self._flush_large)

    def _flush_large(self) -> None:
        self._large_writers.popleft().flush()
        if self._large_writers:
            asyncio.get_running_loop().call_soon(self._flush_large)

    def _rejection_for(self, connection: Connection, own: Hello, hello: Hello) -> str | None:
        if same_name(hello.name, own.name):
            if hello.nonce == own.nonce:
                return f"this address leads back to {own.name} itself: check --peers or --join"
            return f"another process calls itself {own.name} too: names must differ, and not only in case"
        target = connection.target
        if target is not None and target.name and not same_name(hello.name, target.name):
            return f"{Address(*target.address)} was dialed as {target.name}, but {hello.name} responded: check --peers"
        return self._duplicate_id_error(hello) or self._delegate.judge(hello)

    def _duplicate_id_error(self, hello: Hello) -> str | None:
        """Return a rejection reason if another live process with the same member id is connected.

        The first process may have just died. Until that is ruled out, the rejection allows the second one to retry.
        """
        connection = self.live.get(hello.member_id)
        if connection is None or connection.peer is None or connection.peer.nonce == hello.nonce:
            return None
        if self.now() - connection.heard > ALIVE_S:
            return None
        nonce, first_seen_at = self._duplicates.get(hello.member_id, ("", 0.0))
        if nonce != hello.nonce:
            first_seen_at = self.now()
            put_bounded(self._duplicates, hello.member_id, (hello.nonce, first_seen_at), REMEMBERED_MAX)
        return (FORGETFUL if connection.heard - first_seen_at > RIVALRY_S else "") + (
            f"{hello.member_id} is connected already from {connection.remote}: two processes run on copies of one data "
            "directory. Stop the one that runs on the copy, and delete the copy"
        )

    def _peer_label(self, connection: Connection) -> tuple[str, str]:
        """Return the peer's key for log deduplication and its display name. Ephemeral ports are omitted."""
        name = (connection.target and connection.target.name) or (connection.peer and connection.peer.name)
        remote = connection.remote if connection.role == DIALER else connection.remote.rpartition(":")[0]
        return (name, f"{name} ({remote})") if name else (remote, remote)

    def _log_once(self, subject: str, text: str, *, same: str | None = None) -> None:
        if not self.stopping:
            self.notices.say(subject, text, same=same)


def _with_remote_host(hello: Hello, host: str) -> Hello:
    """Fill in the connection's remote host if the peer advertised only a port."""
    colon, port = hello.advertise.get(RAFT, "").rpartition(":")[1:]
    if not host or f"{colon}{port}" != hello.advertise.get(RAFT) or not port.isdecimal():
        return hello
    return replace(hello, advertise={**hello.advertise, RAFT: str(Address(host, int(port)))})

"""The TCP transport between cluster nodes.

Guarantees:

* `received` is called only for peers that hold the cluster key and that `judge` accepted, and never for a closed or
  replaced connection. Messages on one connection arrive in order.
* At most one connection per member is used. If both sides dial, they agree on one (see `handshake`).
* A process that claims the id of a connected, live member is rejected: it runs on a copied data directory.
* Garbage, invalid lengths and peers without the key each cost one short-lived connection and one log line.

Delivery is not guaranteed: `send` only reports whether the message was queued. Traffic is not encrypted without a
cluster key, or with releases that do not encrypt.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

from raftreg.clock import Clock
from raftreg.consensus.members import same_name
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connection import Connection, DialTarget, connection_factory
from raftreg.consensus.network.connections import KEEPALIVE_S, Connections, Delegate
from raftreg.consensus.network.dialer import Dialer
from raftreg.consensus.network.handshake import Hello, accepts_plaintext
from raftreg.errors import StartRefused
from raftreg.formats.addresses import Address

__all__ = ["Delegate", "Hello", "TcpTransport"]

STOP_S = 0.5


class TcpTransport:
    def __init__(
        self,
        delegate: Delegate,
        clock: Clock,
        *,
        name: str,
        listen: tuple[str, int],
        key: bytes | ClusterKeys,
    ) -> None:
        """`key` is b"" if there is no cluster key. No peer is dialed until `aim` is called."""
        keys = key if isinstance(key, ClusterKeys) else ClusterKeys([key])
        self._clock = clock
        self._name = name
        self._listen = listen
        self._targets: list[DialTarget] = []
        self._exchange = Connections(delegate, clock, name, keys, self.redial)
        self._server: asyncio.Server | None = None
        self._dialers: dict[str, tuple[Dialer, asyncio.Task[None]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start listening and dialing. Raises StartRefused if the address cannot be bound."""
        loop = asyncio.get_running_loop()
        host, port = self._listen
        try:
            self._server = await loop.create_server(
                connection_factory(self._exchange, loop, None), host, port
            )
        except OSError as error:
            has_errno = error.errno is not None and error.errno > 0  # Resolver errors are negative.
            text = os.strerror(error.errno or 0) if has_errno else error.strerror or str(error)
            raise StartRefused(
                f"cannot listen on {host}:{port} for other nodes: {text}. "
                f"Find the process that uses it (`ss -ltnp sport = :{port}`), or choose another --raft address."
            ) from error
        self._begin(self._sweep())
        self.aim(self._targets)

    async def stop(self) -> None:
        """Send the queued messages and close everything. The delegate gets no more calls."""
        exchange = self._exchange
        exchange.stopping = True
        for task in self._tasks:
            task.cancel()
        self._dialers.clear()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        closing = [connection.gone for connection in exchange.connections]
        for connection in list(exchange.connections):
            connection.close()
        if closing:
            await asyncio.wait(closing, timeout=STOP_S)
        for connection in list(exchange.connections):
            connection.drop()
        exchange.live.clear()

    def send(self, member_id: str, message: Sequence[Any]) -> bool:
        """Queue a non-empty message. Return False if the member is disconnected or its send buffer is full.

        Raises ValueError if the message exceeds 16 MiB or msgpack cannot encode it.
        """
        return self._exchange.send(member_id, message)

    def flush(self) -> None:
        """Write queued messages now instead of at the end of this loop iteration. Large ones follow later."""
        self._exchange.flush()

    def has_room(self, member_id: str) -> bool:
        """Return whether `send` would accept a message for the member."""
        return self._exchange.has_room(member_id)

    def connected(self) -> set[str]:
        """Return the ids of the members with a live connection."""
        return set(self._exchange.live)

    def last_heard(self, member_id: str) -> float | None:
        """Return the time of the member's last message, or None if it was never connected."""
        return self._exchange.last_heard(member_id)

    def bound_port(self) -> int:
        """Return the listening port, which the OS chooses if 0 was configured."""
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    def reset(self, member_id: str) -> None:
        """Close the connection to a member. The dialer soon makes a new one."""
        connection = self._exchange.live.get(member_id)
        if connection is not None:
            self._exchange.retire(connection, by_peer=False)

    def aim(self, targets: Iterable[DialTarget]) -> None:
        """Set the peers to dial. Existing connections stay open."""
        self._targets = [target for target in targets if not same_name(target.name, self._name)]
        if self._server is None or self._exchange.stopping:
            return
        by_key = {target.key: target for target in self._targets}
        for key in set(self._dialers) - set(by_key):
            self._dialers.pop(key)[1].cancel()
        for key, target in by_key.items():
            existing = self._dialers.get(key)
            if existing is None:
                dialer = Dialer(self, target, self._factory, lesser=self._name < target.name)
                self._dialers[key] = dialer, self._begin(dialer.run())
            elif existing[0].target != target:
                existing[0].target = target
                existing[0].changed()

    def _factory(self, target: DialTarget, plain: bool) -> Callable[[], Connection]:
        return connection_factory(self._exchange, asyncio.get_running_loop(), target, plain=plain)

    def _begin(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def redial(self, name: str) -> None:
        """Dial the named peer now, skipping any backoff, unless it is connected."""
        for dialer, _ in self._dialers.values():
            if not dialer.target.name or same_name(dialer.target.name, name):
                dialer.changed()

    # For dialers (Switchboard).

    def is_up(self, target: DialTarget) -> bool:
        live = self._exchange.live
        if target.member_id is not None:
            return target.member_id in live
        if target.name:
            return any(
                connection.peer is not None and same_name(connection.peer.name, target.name)
                for connection in live.values()
            )
        return any(connection.target == target for connection in live.values())

    def jitter(self) -> float:
        return self._clock.uniform(0.8, 1.2)

    async def goes_plain(self, target: DialTarget) -> bool:
        """Return whether that peer runs a release that does not encrypt. Raises OSError if it cannot be reached."""
        keys = self._exchange.keys
        return bool(keys.accepted) and keys.allows_plaintext and await accepts_plaintext(target.address)

    def not_answered(self, target: DialTarget) -> None:
        self._exchange.not_answered(target)

    def dial_failed(self, target: DialTarget, text: str) -> None:
        address = str(Address(*target.address))
        where = f"{target.name} at {address}" if target.name else address
        self._exchange.notices.say(target.name or address, f"cannot reach {where}: {text}; retrying")

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            self._exchange.sweep()

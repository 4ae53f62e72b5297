"""Messages between the nodes of a cluster, over TCP.

What is guaranteed
    * `received` is called only for peers that hold the cluster key and that `judge` accepted. It is never called for a
      connection that was closed or replaced. Messages of one connection come in the order of sending.
    * At most one connection per member is used. When both sides dialed, both use the same one: that with the greatest
      number (see `handshake`, "use").
    * A process that claims the id of a member that is connected and alive is refused: it runs on a copied data
      directory.
    * Random bytes, wrong lengths and peers without the key cost one short-lived connection each, and one line in the
      log.
What is not
    * Delivery: `send` says only whether a connection had room.
    * Encryption without a cluster key, and with releases that do not encrypt: see `handshake`.

`aim` sets the peers to dial and their addresses. Each attempt resolves the address anew.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

from raftreg.addresses import Address
from raftreg.clock import Clock
from raftreg.consensus.members import same_name
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connection import Connection, DialTarget, connection_factory
from raftreg.consensus.network.connections import KEEPALIVE_S, Connections, Delegate
from raftreg.consensus.network.dialer import Dialer
from raftreg.consensus.network.handshake import Hello
from raftreg.consensus.network.releases import answers_plain
from raftreg.errors import StartRefused

__all__ = ["Delegate", "Hello", "TcpTransport"]

STOP_S = 0.5


class TcpTransport:
    """The connections of one node."""

    def __init__(
        self,
        delegate: Delegate,
        clock: Clock,
        *,
        name: str,
        listen: tuple[str, int],
        key: bytes | ClusterKeys,
    ) -> None:
        """`key` is b"" without a cluster key. The node dials no peer before `aim`."""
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
        """Listen, and begin to dial. Raises StartRefused if this node cannot listen on the address."""
        loop = asyncio.get_running_loop()
        host, port = self._listen
        try:
            self._server = await loop.create_server(
                connection_factory(self._exchange, loop, None), host, port
            )
        except OSError as error:
            known = error.errno is not None and error.errno > 0  # Negative ones are the resolver's.
            text = os.strerror(error.errno or 0) if known else error.strerror or str(error)
            raise StartRefused(
                f"cannot listen on {host}:{port} for other nodes: {text}. "
                f"Find who uses it (`ss -ltnp sport = :{port}`), or choose another --raft address."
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
        """Send a non-empty message. Return False if the member is not connected, or too much waits for it already.

        Raises ValueError for a message above 16 MiB, or one that msgpack does not take.
        """
        return self._exchange.send(member_id, message)

    def flush(self) -> None:
        """Write what `send` took in this turn now, not at its end. Large messages follow in the next turns."""
        self._exchange.flush()

    def has_room(self, member_id: str) -> bool:
        """Return whether `send` would take a message for that member now."""
        return self._exchange.has_room(member_id)

    def connected(self) -> set[str]:
        """Return the ids of the members with a live connection."""
        return set(self._exchange.live)

    def last_heard(self, member_id: str) -> float | None:
        """Return when that member last sent something, on the clock. None if it never was connected."""
        return self._exchange.last_heard(member_id)

    def bound_port(self) -> int:
        """Return the port on which this node listens, for when the system chose it."""
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    def reset(self, member_id: str) -> None:
        """Close the connection to a member. The dialer soon makes a new one."""
        connection = self._exchange.live.get(member_id)
        if connection is not None:
            self._exchange.retire(connection, by_peer=False)

    def aim(self, targets: Iterable[DialTarget]) -> None:
        """Dial these peers from now on, and no others. Existing connections stay."""
        self._targets = [target for target in targets if not same_name(target.name, self._name)]
        if self._server is None or self._exchange.stopping:
            return
        wanted = {target.key: target for target in self._targets}
        for key in set(self._dialers) - set(wanted):
            self._dialers.pop(key)[1].cancel()
        for key, target in wanted.items():
            known = self._dialers.get(key)
            if known is None:
                dialer = Dialer(self, target, self._factory, lesser=self._name < target.name)
                self._dialers[key] = dialer, self._begin(dialer.run())
            elif known[0].target != target:
                known[0].target = target
                known[0].changed()

    def _factory(self, target: DialTarget, plain: bool) -> Callable[[], Connection]:
        return connection_factory(self._exchange, asyncio.get_running_loop(), target, plain=plain)

    def _begin(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def redial(self, name: str) -> None:
        """Dial a peer of that name now, if it is not connected, without waiting for the next attempt."""
        for dialer, _ in self._dialers.values():
            if not dialer.target.name or same_name(dialer.target.name, name):
                dialer.changed()

    # For dialers (Switchboard).

    def is_up(self, target: DialTarget) -> bool:
        """Return whether a live connection leads to that peer."""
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
        """Return a factor between 0.8 and 1.2."""
        return self._clock.uniform(0.8, 1.2)

    async def goes_plain(self, target: DialTarget) -> bool:
        """Return whether that peer runs a release that does not encrypt. Raises OSError if it cannot be reached."""
        keys = self._exchange.keys
        return bool(keys.accepted) and keys.plain_served and await answers_plain(target.address)

    def not_answered(self, target: DialTarget) -> None:
        """Report that the peer closes connections without an answer."""
        self._exchange.not_answered(target)

    def dial_failed(self, target: DialTarget, text: str) -> None:
        """Log once that the peer could not be reached."""
        address = str(Address(*target.address))
        where = f"{target.name} at {address}" if target.name else address
        self._exchange.notices.say(target.name or address, f"cannot reach {where}: {text}; trying on")

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            self._exchange.sweep()

"""Notices a node that hangs. On its own connection, a watch cannot tell that from a result that does not change."""

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftreg.client.failover import KnownNode, KnownNodes
from raftreg.clock import Clock

# A node is pinged after this long without any response. That is just above the default interval of heartbeats, so a
# registered program needs no pings.
_QUIET_S: Final = 3.4
_LATE_S: Final = 0.5  # After this time, a second node is pinged too.
_OVERLOAD_S: Final = (
    0.2  # A timer that is this late shows that the program itself is too busy to judge a node.
)
_PING_TIMEOUT_S: Final = 10.0


class NodeMonitor:
    """Pings the quiet nodes at which a client's watches wait. It belongs to one event loop."""

    def __init__(
        self, nodes: KnownNodes, clock: Clock, ping: Callable[[KnownNode], Coroutine[Any, Any, bool]]
    ) -> None:
        self._nodes = nodes
        self._clock = clock
        self._ping = ping
        self._waits: dict[Callable[[], object], KnownNode] = {}
        self._ping_at: WeakKeyDictionary[KnownNode, float] = WeakKeyDictionary()
        self._task: asyncio.Task[None] | None = None

    def postpone_ping(self, node: KnownNode) -> None:
        """Call this after any response of the node."""
        self._ping_at[node] = self._clock.now() + _QUIET_S

    @contextmanager
    def waiting_at(self, node: KnownNode, give_up: Callable[[], object]) -> Iterator[None]:
        """Call `give_up` if the node hangs during the block."""
        self._waits[give_up] = node
        if self._task is None or self._task.done():
            self._task = Context().run(asyncio.create_task, self._run(), name="raftreg: node monitor")
        try:
            yield
        finally:
            self._waits.pop(give_up, None)

    async def close(self) -> None:
        if self._task is not None and not self._task.get_loop().is_closed():
            self._task.cancel()

    async def _run(self) -> None:
        while self._waits:
            node = min(self._waits.values(), key=self._seconds_until_ping)
            remaining_s = self._seconds_until_ping(node)
            if remaining_s > 0:
                await asyncio.sleep(remaining_s)
                continue
            self.postpone_ping(node)
            if await self._hangs(node):
                for give_up in [one for one, place in self._waits.items() if place is node]:
                    del self._waits[give_up]
                    give_up()

    def _seconds_until_ping(self, node: KnownNode) -> float:
        return self._ping_at.get(node, -math.inf) - self._clock.now()

    async def _hangs(self, node: KnownNode) -> bool:
        """Return whether another node overtakes a late one. Silence alone may be this program's own overload."""
        other = next((one for one in self._nodes.in_order() if one is not node), None)
        if other is None:
            return False
        began = self._clock.now()
        own_ping = asyncio.create_task(self._ping(node))
        pings = [own_ping]
        try:
            await asyncio.wait(pings, timeout=_LATE_S)
            is_overloaded = self._clock.now() - began > _LATE_S + _OVERLOAD_S
            if not own_ping.done() and not is_overloaded:
                other_ping = asyncio.create_task(self._ping(other))
                pings.append(other_ping)
                await asyncio.wait(pings, timeout=_LATE_S, return_when=asyncio.FIRST_COMPLETED)
                if other_ping.done() and other_ping.result() and not own_ping.done():
                    return True
            # Cancelling a ping closes its connection. When everything is slow, new TLS handshakes would make it worse.
            await asyncio.wait(pings, timeout=_PING_TIMEOUT_S)
            return False
        finally:
            if not own_ping.get_loop().is_closed():
                for ping in pings:
                    ping.cancel()

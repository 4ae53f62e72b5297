"""The session behind a lock, and how long its holder may rely on it.

The session has a TTL but no health checks, so a node failure does not end it. The registry never expires a session
before a full TTL after its last confirmed renewal. The holder measures from when it sent that renewal and gives up
earlier, so it stops before another program can acquire the lock. It also watches the key, because a lock can be deleted
or released while its session lives on.
"""

import asyncio
import json
import math
import os
from collections.abc import Awaitable, Callable
from typing import Final

from raftreg.client.core.transport import Requests
from raftreg.client.errors import Unavailable
from raftreg.client.failover import RegistryRequest
from raftreg.client.keys.lock_keys import (
    RENEWALS_PER_TTL,
    RETRY_S,
    VALID_TTL_RATIO,
    WATCH_S,
    WATCH_TIMEOUT_S,
)
from raftreg.client.supervision import WatchState, describe_failure

_FAILOVER_S: Final = 1.0  # a failure that the next retry overcomes is not an outage
_RENEWAL_TIMEOUT_S_MAX: Final = 8.0  # so that a long TTL does not delay the report of an outage

_Step = Callable[[], Awaitable[None]]


class LockSession:
    """A session that renews itself. Once it is no longer valid, it never becomes valid again."""

    def __init__(self, requests: Requests, key: str, ttl_s: float, state: WatchState) -> None:
        self.id = ""
        self.requests = requests
        self._clock = requests.clock
        self.key = key
        self._ttl_s = ttl_s
        self._state = state
        self._pid = os.getpid()
        self._renewed_at = -math.inf  # when the last successful renewal was sent
        self._seen_at = math.inf  # when a node last showed the key as held; infinite before it is acquired
        self._index = 0  # for the next blocking query on the key
        self._has_ended = False
        self.is_given_up = False  # whether the program is releasing the lock because a signal ends it
        self._failing: set[_Step] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._on_loss: Callable[[str], None] | None = None

    @property
    def is_valid(self) -> bool:
        """Whether the session is guaranteed to exist. Any thread may read this. A forked child never owns it."""
        return not self._has_ended and self._remaining_s() > 0 and self._pid == os.getpid()

    def creation_request(self, lock_delay_s: float) -> RegistryRequest:
        body = {"Name": self.key, "TTL": f"{self._ttl_s:g}s", "Checks": [], "LockDelay": f"{lock_delay_s:g}s"}
        return RegistryRequest("PUT", "/v1/session/create", body=json.dumps(body).encode())

    async def create(self, timeout_s: float) -> None:
        """Create the session and start renewing it."""
        sent_at = self._clock.now()
        reply = await self.requests.send(self.creation_request(lock_delay_s=0), timeout_s)
        self.id = str(reply.json()["ID"])
        self._renewed_at = sent_at
        self._start(self._renew)
        self._tasks.append(asyncio.create_task(self._expire(), name=f"raftreg: lock {self.key}"))

    def monitor(self, index: int, on_loss: Callable[[str], None]) -> None:
        """Watch the key, which this session acquired at `index`. `on_loss` is called once, with the reason."""
        self._index = index
        self._seen_at = self._clock.now()
        self._on_loss = on_loss
        self._start(self._watch_key)

    def stop(self) -> None:
        """Stop renewing and watching. The session remains in the registry."""
        self._has_ended = True
        for task in self._tasks:
            task.cancel()

    async def destroy(self, timeout_s: float) -> None:
        """Stop, and end the session in the registry, which releases its key."""
        self.stop()
        if self.id:
            await self.requests.send(RegistryRequest("PUT", f"/v1/session/destroy/{self.id}"), timeout_s)

    def _remaining_s(self) -> float:
        """Return how long the holder may still rely on the lock. That takes both a renewal and a read of the key."""
        return min(self._renewed_at, self._seen_at) + self._ttl_s * VALID_TTL_RATIO - self._clock.now()

    def _start(self, step: _Step) -> None:
        # Unlike other watches, these must not restart in a forked child, which does not hold the lock.
        self._tasks.append(asyncio.create_task(self._repeat(step), name=f"raftreg: lock {self.key}"))

    async def _repeat(self, step: _Step) -> None:
        """Repeat a step after any outcome. The lock is healthy only while both of its steps succeed."""
        while self.is_valid:
            try:
                await step()
            except Exception as error:
                if not self.is_valid:
                    return  # After a pause of this program, a timeout would blame the network for the loss.
                self._failing.add(step)
                self._state.fail(error, grace_s=_FAILOVER_S)
                await asyncio.sleep(RETRY_S)
            else:
                self._failing.discard(step)
                is_holding = self._on_loss is not None and not self._has_ended
                if is_holding and not self._failing:
                    self._state.confirm()

    async def _expire(self) -> None:
        while (remaining_s := self._remaining_s()) > 0:  # noqa: ASYNC110  # Each renewal moves the deadline.
            await asyncio.sleep(remaining_s)
        cause = self._state.failure or "If this program was paused or its event loop was blocked, raise `ttl`"
        self._lose(f"It could not be renewed and verified within its TTL. {describe_failure(cause)}")

    async def _renew(self) -> None:
        interval_s = self._ttl_s / RENEWALS_PER_TTL
        await asyncio.sleep(self._renewed_at + interval_s - self._clock.now())
        if not self.is_valid:
            return
        request = RegistryRequest("PUT", f"/v1/session/renew/{self.id}", accept=(200, 404))
        sent_at = self._clock.now()
        reply = await self.requests.send(request, min(interval_s, _RENEWAL_TIMEOUT_S_MAX))
        if reply.status == 404:
            self._lose("Its session has ended.")
        elif self.is_valid:
            self._renewed_at = sent_at

    async def _watch_key(self) -> None:
        """Run one query on the key, and give up the lock if this session no longer holds it."""
        began = self._clock.now()
        index = self._index
        # After a failure, the next read does not block, so that it fails over to the other nodes.
        self._index = 0
        request = RegistryRequest("GET", f"/v1/kv/{self.key}", accept=(200, 404))
        began_in_loop_time = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(WATCH_TIMEOUT_S):
                reply = await self.requests.watch(request, index, WATCH_S)
        except TimeoutError:
            self.requests.drop_idle_connections(began_in_loop_time)
            raise Unavailable(request.what, WATCH_TIMEOUT_S, tuple(request.tries.values())) from None
        if not self.is_valid:
            return
        if reply.status == 404 or reply.json()[0].get("Session") != self.id:
            self._lose("Its key was deleted or released, or its session has ended.")
            return
        self._seen_at = self._clock.now()
        self._index = reply.index
        if reply.index in (0, index):  # A node that is stopping responds at once, so do not spin.
            await asyncio.sleep(began + RETRY_S - self._clock.now())

    def _lose(self, reason: str) -> None:
        self.stop()
        if self._on_loss is not None and not self.is_given_up:
            self._on_loss(reason)

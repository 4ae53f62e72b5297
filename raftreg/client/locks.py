"""Distributed locks with fencing tokens.

A lock's session has a TTL but no health checks, so a node failure does not release it. The registry never expires a
session before a full TTL after its last confirmed renewal. The holder measures from when it sent that renewal and gives
up earlier, so its body is cancelled before another program can acquire the lock. It also watches the key, because a
lock can be deleted or released while its session lives on.
"""

import asyncio
import json
import logging
from types import TracebackType
from typing import Final, Self

from raftreg.client.errors import Busy, LockLost
from raftreg.client.failover import RegistryRequest
from raftreg.client.kv import entry_of
from raftreg.client.lock_keys import (
    RENEWALS_PER_TTL,
    RETRY_S,
    SEMAPHORE_FLAG,
    VALID_TTL_RATIO,
    WATCH_S,
    WATCH_TIMEOUT_S,
    acquire_error,
    acquire_operations,
    semaphore_conflict,
)
from raftreg.client.records import Entry
from raftreg.client.transport import Requests
from raftreg.errors import RaftregError, Refused

log = logging.getLogger("raftreg.client")

_NO_SESSION: Final = "invalid session"  # in the error of a transaction
_PAUSE_S: Final = 0.1
_RELEASE_S: Final = 2.0  # timeout for the release; after that the TTL frees the lock


class Lock:
    """A distributed lock, held for the duration of an `async with` block."""

    def __init__(
        self, requests: Requests, key: str, ttl_s: float, wait_s: float | None, timeout_s: float
    ) -> None:
        self._requests, self.key, self._ttl_s, self._wait_s = requests, key, ttl_s, wait_s
        self._clock, self._timeout_s = requests.clock, timeout_s
        self._session = ""
        self._token: int | None = None
        self._valid_until = 0.0
        self._renew_task: asyncio.Task[None] | None = None
        self._watch_task: asyncio.Task[None] | None = None
        self._body: asyncio.Task[object] | None = None
        self._cancellations = 0
        self._cancelled = False  # whether this lock cancelled the body

    @property
    def held(self) -> bool:
        """Whether the lock is still guaranteed to be held."""
        return self._token is not None and self._clock.now() < self._valid_until

    @property
    def token(self) -> int:
        """The fencing token, which increases with each holder. Raises LockLost if the lock is lost.

        A store that rejects lower tokens is safe from stale holders.
        """
        if self._token is None or not self.held:
            raise LockLost(self.key)
        return self._token

    async def __aenter__(self) -> Self:
        try:
            if self._wait_s is None:
                await self._acquire()
            else:
                await self._acquire_within(self._wait_s)
            if not self.held:
                raise LockLost(self.key)
        except BaseException:
            await self._end()
            raise
        self._body, self._cancelled = asyncio.current_task(), False
        self._cancellations = self._body.cancelling() if self._body is not None else 0
        task_name = f"raftreg: watch {self.key}"
        self._watch_task = asyncio.create_task(self._watch(self._token or 0), name=task_name)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        was_held, self._token = self.held, None
        if was_held:
            await self._end()
            return
        self._stop_tasks()
        is_own_cancel = self._cancelled and isinstance(error, asyncio.CancelledError)
        if self._cancelled and self._body is not None:
            # As in asyncio.timeout: an outside cancellation must still propagate.
            is_own_cancel = self._body.uncancel() <= self._cancellations and is_own_cancel
        if error is None or is_own_cancel:
            raise LockLost(self.key) from error

    async def _acquire_within(self, wait_s: float) -> None:
        """Acquire the lock, or raise Busy after `wait_s`. At least one attempt is made."""
        deadline = self._clock.now() + wait_s
        holder = await self._try()
        if holder is None:
            return
        try:
            async with asyncio.timeout(max(0.0, deadline - self._clock.now())):
                await self._acquire(holder)
        except TimeoutError:
            raise Busy(self.key, holder.text) from None

    async def _acquire(self, holder: Entry | None = None) -> None:
        holder = holder or await self._try()
        while holder is not None:
            request = RegistryRequest("GET", f"/v1/kv/{self.key}", accept=(200, 404))
            index = holder.modify_index
            while holder is not None and holder.session is not None:
                reply = await self._requests.watch(request, index)
                index = reply.index
                holder = entry_of(reply.json()[0]) if reply.status == 200 else None
            # A lock delay may block a lock that has no holder.
            await asyncio.sleep(_PAUSE_S * self._clock.uniform(0.0, 1.0))
            holder = await self._try()

    async def _try(self) -> Entry | None:
        """Try once to acquire the lock. Return None on success, otherwise the key's entry.

        Raises Refused if the key belongs to a semaphore, or if a rule or the ACLs do not allow the lock.
        """
        # The session may have ended while this program waited, for example while no node responded.
        if self._clock.now() >= self._valid_until:
            await self._begin()
        entry = await self._read()
        if entry.flags == SEMAPHORE_FLAG:
            raise Refused(409, semaphore_conflict(self.key))
        if entry.session is None:
            body = json.dumps(acquire_operations(self.key, self._session, entry.modify_index)).encode()
            request = RegistryRequest("PUT", "/v1/txn", body=body, accept=(200, 409))
            reply = await self._requests.send(request, self._timeout_s)
            errors = reply.json()["Errors"] if reply.status == 409 else []
            if problem := acquire_error(self.key, errors):
                raise Refused(409, problem)
            if errors and errors[0]["What"].startswith(_NO_SESSION):
                self._valid_until = 0.0
                return await self._try()
            entry = await self._read()
        if entry.session != self._session:
            return entry
        self._token = entry.modify_index
        return None

    async def _read(self) -> Entry:
        """Return the entry of the key; an empty one with index 0 if it does not exist."""
        request = RegistryRequest("GET", f"/v1/kv/{self.key}", accept=(200, 404))
        found = await self._requests.send(request, self._timeout_s)
        return entry_of(found.json()[0]) if found.status == 200 else Entry(self.key, b"", 0)

    async def _begin(self) -> None:
        """Create a session and start renewing it."""
        body = {"Name": self.key, "TTL": f"{self._ttl_s:g}s", "Checks": [], "LockDelay": "0s"}
        sent_at = self._clock.now()
        request = RegistryRequest("PUT", "/v1/session/create", body=json.dumps(body).encode())
        reply = await self._requests.send(request, self._timeout_s)
        self._session = str(reply.json()["ID"])
        self._valid_until = sent_at + self._ttl_s * VALID_TTL_RATIO
        if self._renew_task is not None:
            self._renew_task.cancel()
        self._renew_task = asyncio.create_task(self._renew(), name=f"raftreg: lock {self.key}")

    async def _renew(self) -> None:
        """Renew the session until it is lost. Then cancel the body."""
        request = RegistryRequest("PUT", f"/v1/session/renew/{self._session}", accept=(200, 404))
        interval_s = self._ttl_s / RENEWALS_PER_TTL
        while (left_s := self._valid_until - self._clock.now()) > 0:
            due_s = left_s - self._ttl_s * VALID_TTL_RATIO + interval_s
            await asyncio.sleep(min(left_s, max(RETRY_S, due_s)))
            sent_at = self._clock.now()
            if sent_at >= self._valid_until:
                break
            try:
                async with asyncio.timeout(self._valid_until - sent_at):
                    reply = await self._requests.send(request, interval_s)
            except TimeoutError:
                break
            except RaftregError as failure:
                log.warning("the lock %s is not renewed: %s", self.key, failure)
                continue
            if reply.status == 404:
                break
            self._valid_until = sent_at + self._ttl_s * VALID_TTL_RATIO
        self._mark_lost()

    async def _watch(self, index: int) -> None:
        """Watch the key, and cancel the body if the session loses it or it cannot be read for a TTL."""
        seen_at = self._clock.now()
        while (began := self._clock.now()) < seen_at + self._ttl_s * VALID_TTL_RATIO:
            request, previous = RegistryRequest("GET", f"/v1/kv/{self.key}", accept=(200, 404)), index
            try:
                async with asyncio.timeout(WATCH_TIMEOUT_S):
                    reply = await self._requests.watch(request, index, WATCH_S)
                if reply.status == 404 or reply.json()[0].get("Session") != self._session:
                    break
                index, seen_at = reply.index, self._clock.now()
            except (TimeoutError, RaftregError) as failure:
                log.warning("the lock %s cannot be read: %s", self.key, str(failure) or "no response")
                # A read that does not block fails over to other nodes.
                index = 0
            if index in (0, previous):
                await asyncio.sleep(max(0.0, began + RETRY_S - self._clock.now()))
        self._mark_lost()

    def _mark_lost(self) -> None:
        self._valid_until = 0.0
        self._stop_tasks()
        if self._token is not None and self._body is not None and not self._cancelled:
            self._cancelled = True
            self._body.cancel()

    def _stop_tasks(self) -> None:
        for task in (self._renew_task, self._watch_task):
            if task is not None:
                task.cancel()

    async def _end(self) -> None:
        """Destroy the session, which releases the lock."""
        self._stop_tasks()
        self._valid_until = 0.0
        if self._session:
            request = RegistryRequest("PUT", f"/v1/session/destroy/{self._session}")
            try:
                await self._requests.send(request, _RELEASE_S)
            except RaftregError as failure:
                log.warning("cannot release the lock %s, so it expires with its TTL: %s", self.key, failure)

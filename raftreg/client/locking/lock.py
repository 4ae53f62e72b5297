"""Distributed locks with fencing tokens. `session` explains why two holders never overlap."""

import asyncio
import copy
import json
import logging
import os
from contextlib import AbstractAsyncContextManager, ExitStack, aclosing, nullcontext, suppress
from numbers import Real
from types import TracebackType
from typing import Final, Literal, Self

from raftreg.client.core.blocking_queries import REJECTION_GRACE_S, responses
from raftreg.client.core.transport import Requests
from raftreg.client.errors import Busy, LockLost, Unavailable, Unknown
from raftreg.client.failover import RegistryRequest
from raftreg.client.keys.kv import entry_of
from raftreg.client.keys.lock_keys import (
    SEMAPHORE_FLAG,
    acquire_error,
    acquire_operations,
    is_mistakable_for_a_lock,
    is_only_a_lock,
    names_this_process,
    release_operations,
    semaphore_conflict,
    too_large_to_lock,
)
from raftreg.client.locking.cancellation import LossCancellation
from raftreg.client.locking.session import LockSession
from raftreg.client.locking.termination import holding_sessions
from raftreg.client.process.blocks import run_to_completion
from raftreg.client.records import Entry, plain_text
from raftreg.client.supervision import WatchState
from raftreg.errors import Denied, RaftregError, Refused

log = logging.getLogger("raftreg.client")

# The nodes' limits for the TTL of a session.
_TTL_S_MIN: Final = 10
_TTL_S_MAX: Final = 24 * 3600
_NO_SESSION: Final = "invalid session"  # in the error of a transaction
_PAUSE_S: Final = 0.1
_RELEASE_S: Final = 2.0  # timeout for each step of the release; after that the TTL frees the lock
_CLEANUP_S: Final = 0.25  # the same after a loss, when the registry is probably unreachable


def check_lock_arguments(key: object, ttl: object, wait: object = None) -> None:
    """Raise ValueError for an argument with which no lock can be acquired."""
    if not isinstance(key, str) or not key:
        raise ValueError(f"`key` must be a string that is not empty, not {key!r}")
    if not isinstance(ttl, Real) or not _TTL_S_MIN <= float(ttl) <= _TTL_S_MAX:
        raise ValueError(f"`ttl` must be between {_TTL_S_MIN} and {_TTL_S_MAX} seconds, not {ttl!r}")
    if not isinstance(wait, Real | None):
        raise ValueError(f"`wait` must be a number of seconds, or None for no limit, not {wait!r}")


class Turns:
    """Admits the tasks or threads that share one lock object, one at a time."""

    def __init__(self, caller: Literal["task", "thread"]) -> None:
        self._caller = caller
        self._mutex = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self.current: Lock | None = None

    @property
    def is_taken(self) -> bool:
        return self._mutex.locked()

    async def take(self, lock: "Lock", deadline: float | None) -> None:
        """Wait for the previous turns to end. Raises Busy at the deadline."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            if self.is_taken:
                raise RuntimeError(f'this object for the lock "{lock.key}" is in use in another event loop')
            self._mutex = asyncio.Lock()
            self._loop = loop
        try:
            async with asyncio.timeout_at(deadline):
                await self._mutex.acquire()
        except TimeoutError:
            raise Busy(lock.key, self._describe_holder()) from None
        self.current = lock

    def end(self) -> None:
        self.current = None
        self._mutex.release()

    def _describe_holder(self) -> str:
        if self.current is not None and self.current._holder is not None:
            return self.current._holder
        return f"another {self._caller} of this program"


class Lock:
    """A distributed lock, held for the duration of an `async with` block.

    Tasks that share one object take turns. The lock is not reentrant. The shared object describes whichever block is
    open, and the value after `as` describes only its own block.
    """

    def __init__(
        self, requests: Requests, key: str, ttl_s: float, wait_s: float | None, timeout_s: float
    ) -> None:
        check_lock_arguments(key, ttl_s, wait_s)
        self.key = plain_text(key)
        self._requests = requests
        self._clock = requests.clock
        self._ttl_s = float(ttl_s)
        self._wait_s = wait_s
        self._timeout_s = timeout_s
        self._state = WatchState(f"lock {self.key}", self._clock)
        self._reset()

    def _reset(self) -> None:
        """Begin as an unused lock of this process. What a forked child has inherited belongs to its parent."""
        self._pid = os.getpid()
        # The synchronous client makes a Lock for each block, and gives those of one `BlockingLock` the same turns.
        self._turns = Turns("task")
        # The other fields belong to `_task`, whose turn lasts from before the acquisition until after the release.
        self._task: asyncio.Task[object] | None = None
        self._on_exit = ExitStack()
        self._session: LockSession | None = None
        self._token: int | None = None
        self._holder: str | None = None  # the other program while this one waits; empty if it has no name
        self._cancellation: LossCancellation | None = None

    @property
    def held(self) -> bool:
        """Whether the lock is still guaranteed to be held."""
        session = self._session
        return self._token is not None and session is not None and session.is_valid

    @property
    def token(self) -> int:
        """The fencing token, which increases with each holder. Raises LockLost if the lock is lost.

        A store that rejects lower tokens is safe from stale holders.
        """
        token = self._token
        if token is None or not self.held:
            raise LockLost(self.key)
        return token

    @property
    def session(self) -> str:
        """The ID of the session that holds the lock. Raises LockLost if the lock is lost."""
        session = self._session
        if session is None or not self.held:
            raise LockLost(self.key)
        return session.id

    async def __aenter__(self) -> Self:
        if self._pid != os.getpid():
            self._reset()
        self._requests.watches.before_use()
        waiters = self._requests.lock_waiters
        async with waiters.waiting(self.key, may_deadlock=self._may_deadlock):
            await self._enter()
        self._on_exit.enter_context(waiters.holding(self.key))
        return self._copy_for_block()

    def _copy_for_block(self) -> Self:
        """Return a lock that stays with this session, so that a thread that outlives the block is fenced off."""
        lock = copy.copy(self)
        lock._reset()
        lock._turns = self._turns
        lock._session = self._session
        lock._token = self._token
        return lock

    @property
    def _may_deadlock(self) -> bool:
        """Whether a long wait for a holder in the same program deserves a warning."""
        return self._wait_s is None

    async def _enter(self) -> None:
        deadline = None if self._wait_s is None else asyncio.get_running_loop().time() + self._wait_s
        is_queued = self._turns.is_taken
        await self._take_turn(deadline)
        try:
            with self._requests.watches.including(self._state):
                # The first attempt has no deadline, so that `wait=0` can succeed.
                is_held = await self._first_attempt(waits_through_outage=is_queued)
            if is_held:
                self._include_in_health()
            else:
                await self._acquire_by(deadline)
        except BaseException:
            await self._exit(_RELEASE_S)
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock. If it was lost, raise LockLost, unless the block has an exception of its own."""
        # In a forked child, the parent has entered the block.
        if self._pid == os.getpid() and self._turns.current is not None:
            await self._turns.current._end_block(error)

    async def _end_block(self, error: BaseException | None) -> None:
        if self._task is None:
            return  # The release has begun already.
        if self.held:
            await self._exit(_RELEASE_S)
            return
        is_own_cancellation = False
        if self._cancellation is not None and self._cancellation.is_requested:
            is_own_cancellation = self._cancellation.withdraw(error)
        elif self._token is not None:  # The block has noticed the loss before the session's timer ran.
            self._report_loss("It could not be renewed within its TTL.")
        await self._exit(_CLEANUP_S)
        if error is None or is_own_cancellation:
            raise LockLost(self.key) from error

    async def _take_turn(self, deadline: float | None) -> None:
        """Wait for the other tasks or threads that use this object."""
        task = asyncio.current_task()
        assert task is not None
        if self._turns.current is not None and task is self._turns.current._task:
            raise reentry_error(self.key)
        await self._turns.take(self, deadline)
        self._on_exit.callback(self._turns.end)
        self._task = task
        self._session = None
        self._token = None
        self._holder = None
        self._cancellation = LossCancellation(task, self.key)

    async def _first_attempt(self, *, waits_through_outage: bool) -> bool:
        """Unlike later attempts, this one passes its errors to the caller, who may have a request to respond to.

        A rejection is raised even with `waits_through_outage`, because the token may never have had the permission.
        """
        try:
            return await self._attempt()
        except (Unavailable, Unknown, Refused) as error:
            is_rejection = isinstance(error, Refused) and error.status < 500
            if is_rejection or not waits_through_outage:
                raise
            self._state.fail(error)
            return False

    async def _acquire_by(self, deadline: float | None) -> None:
        """Wait for the lock, also through outages. Raises Busy at the deadline."""
        try:
            async with asyncio.timeout_at(deadline), self._place_in_queue():
                self._include_in_health()
                while self._token is None:
                    await self._wait_until_free()
                    # Without jitter, the program that is closest to the nodes would always win. This waiter competes
                    # for its whole queue, so a longer queue gets a shorter pause.
                    waiters = self._requests.lock_waiters.count(self.key)
                    await asyncio.sleep(_PAUSE_S * self._clock.uniform(0.0, 1.0) / waiters)
                    try:
                        if not await self._attempt():
                            # A lock delay may block a lock that has no holder, so do not spin.
                            await asyncio.sleep(_PAUSE_S * self._clock.uniform(0.0, 1.0))
                    except RaftregError as error:
                        # This excludes the subclass Denied, because the permission may still be granted.
                        if type(error) is Refused and error.status in (409, 413):
                            raise  # This key cannot be locked.
                        self._state.fail(error, grace_s=REJECTION_GRACE_S)
                        await self._requests.watches.pause()
        except TimeoutError:
            raise Busy(self.key, self._holder or "") from None

    def _include_in_health(self) -> None:
        """A queued waiter is left out, because it sends no requests and its age would only grow."""
        self._on_exit.enter_context(self._requests.watches.including(self._state))

    def _place_in_queue(self) -> AbstractAsyncContextManager[None]:
        """Let one waiter of this client compete at a time. Otherwise each release costs requests for all of them."""
        session = self._session
        if session is None or not session.is_valid or self._state.failure is not None:
            # A failed or slow attempt may have locked the key. The waiters ahead would then wait for this one.
            return nullcontext()
        queue = self._requests.lock_waiters.queue(self.key)
        if queue.locked():
            session.stop()  # It holds nothing, and the next attempt replaces it.
        return queue

    async def _wait_until_free(self) -> None:
        request = RegistryRequest("GET", f"/v1/kv/{self.key}", accept=(200, 404))
        async with aclosing(responses(self._requests, request, self._state)) as replies:
            async for reply in replies:
                holder = entry_of(reply.json()[0]).session if reply.status == 200 else None
                # An attempt whose outcome was unknown may have succeeded.
                if holder is None or (self._session is not None and holder == self._session.id):
                    return
                # Only an attempt can end a failure. This query may have begun before it, as with the previous token.
                if self._state.failure is not None:
                    return
                self._state.confirm()

    async def _attempt(self) -> bool:
        """Try once to acquire the lock, and return whether it is held.

        Raises Refused if the key belongs to a semaphore, or if a rule or the ACLs do not allow the lock.
        """
        session = await self._valid_session()
        entry = await self._read(self._timeout_s)
        if entry.flags == SEMAPHORE_FLAG:
            raise Refused(409, semaphore_conflict(self.key))
        if entry.session is None:
            await self._lock_key(entry, session)
            entry = await self._read(self._timeout_s)
        if entry.session != session.id or not session.is_valid:
            # The value of any other key belongs to the application, and may be a secret.
            self._holder = entry.value.decode(errors="replace") if is_only_a_lock(entry) else ""
            self._state.confirm()
            return False
        self._token = entry.modify_index
        self._holder = None
        self._state.confirm()
        session.monitor(entry.modify_index, self._on_loss)
        assert self._task is not None
        holding_sessions[session] = self._task
        self._on_exit.callback(holding_sessions.pop, session)
        return True

    async def _valid_session(self) -> LockSession:
        """Return the session. It is replaced if it ended while this program waited, as in an outage."""
        if self._session is None or not self._session.is_valid:
            if self._session is not None:
                # It may have locked the key in a slow attempt, and would block all programs until it expires.
                with suppress(Denied):  # A new token may lack the permission for the previous session's node.
                    await self._session.destroy(self._timeout_s)
            self._session = LockSession(self._requests, self.key, self._ttl_s, self._state)
            await self._session.create(self._timeout_s)
        return self._session

    async def _lock_key(self, entry: Entry, session: LockSession) -> None:
        """Lock the key, unless it has changed since `entry` was read."""
        has_data = entry.modify_index != 0 and not is_only_a_lock(entry)
        operations = acquire_operations(self.key, session.id, entry.modify_index, entry if has_data else None)
        request = RegistryRequest(
            "PUT", "/v1/txn", body=json.dumps(operations).encode(), accept=(200, 409, 413)
        )
        reply = await self._requests.send(request, self._timeout_s)
        if reply.status == 413:
            raise Refused(413, too_large_to_lock(self.key))
        errors = reply.json()["Errors"] if reply.status == 409 else []
        if problem := acquire_error(self.key, errors):
            if any(error["What"].startswith("Permission denied") for error in errors):
                raise Denied(f'key:write "{self.key}"', status=409, text=problem)
            raise Refused(409, problem)
        if any(error["What"].startswith(_NO_SESSION) for error in errors):
            session.stop()

    async def _read(self, timeout_s: float) -> Entry:
        """Return the entry of the key; an empty one with index 0 if it does not exist."""
        request = RegistryRequest("GET", f"/v1/kv/{self.key}", accept=(200, 404))
        reply = await self._requests.send(request, timeout_s)
        return entry_of(reply.json()[0]) if reply.status == 200 else Entry(self.key, b"", 0)

    def _on_loss(self, reason: str) -> None:
        assert self._cancellation is not None
        # In the synchronous client, the task has ended with the acquisition, so the cancellation has no effect.
        self._cancellation.request()
        self._report_loss(reason)

    def _report_loss(self, reason: str) -> None:
        if self._session is not None and self._session.is_given_up:
            return
        text = f"The lock {self.key!r} is lost, and another program may hold it. {reason}"
        log.error("%s", text)
        self._state.fail_without_warning(text)

    async def _exit(self, timeout_s: float) -> None:
        """Release the lock, and admit the next task."""
        session = self._session
        # `held` must be false before another program can acquire the lock.
        self._token = None
        self._session = None
        self._task = None
        self._cancellation = None
        with self._on_exit.pop_all():
            if session is not None:
                session.stop()
                if session.id and self._pid == os.getpid():
                    await run_to_completion(self._release(session, timeout_s))

    async def _release(self, session: LockSession, timeout_s: float) -> None:
        """Remove the key if it is only a lock. Then destroy the session, which releases any other key."""
        was_absent = False
        try:
            # A key that may not be removed is harmless, and the session must end anyway.
            with suppress(Refused):
                entry = await self._read(timeout_s)
                was_absent = entry.modify_index == 0
                is_own = entry.session == session.id
                if is_own and is_mistakable_for_a_lock(entry):
                    body = json.dumps(release_operations(entry)).encode()
                    await self._requests.send(RegistryRequest("PUT", "/v1/txn", body=body), timeout_s)
                elif is_own and is_only_a_lock(entry):
                    await self._delete(entry, timeout_s)
            await session.destroy(timeout_s)
        except RaftregError as error:
            level = logging.WARNING if self._state.health().ok else logging.DEBUG  # one warning per outage
            log.log(level, "The lock %r cannot be released, so it expires with its TTL: %s", self.key, error)
            return
        if was_absent:
            await self._remove_late_key(timeout_s)

    async def _remove_late_key(self, timeout_s: float) -> None:
        """Remove the key if a cancelled attempt created it just before its session ended."""
        with suppress(RaftregError):  # The lock is free either way.
            entry = await self._read(timeout_s)
            if entry.session is None and names_this_process(entry):
                await self._delete(entry, timeout_s)

    async def _delete(self, entry: Entry, timeout_s: float) -> None:
        """Delete the key, unless it has changed since `entry` was read."""
        request = RegistryRequest("DELETE", f"/v1/kv/{self.key}", {"cas": entry.modify_index})
        await self._requests.send(request, timeout_s)


def reentry_error(key: str) -> RuntimeError:
    return RuntimeError(
        f'the lock "{key}" is not reentrant: remove the inner `with`, which would wait forever'
    )

"""A watch whose result is kept in memory and optionally on disk. Lookups and settings are built on it."""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from raftreg.client.core.blocking_queries import FollowedRows, Row, may_be_filtered, responses
from raftreg.client.core.disk_cache import DiskCache
from raftreg.client.core.subscriptions import ChangeSubscription, first_callback_error
from raftreg.client.core.transport import Requests
from raftreg.client.core.watch import Wakeup
from raftreg.client.errors import Unavailable
from raftreg.client.failover import Reply, Try
from raftreg.errors import RaftregError

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_FALLBACK_S: Final = 0.5  # wait for a node this long before using old data
# The same for a first read that should be current. It stays short, because a server may be waiting for its worker.
_SLOW_NODE_S: Final = 2.0
_FIRST_WRITE_S: Final = 0.5  # a slow disk delays the first result no longer than this
_STUCK_S: Final = 15.0  # report the application's code or the disk if it takes this long
_WRITE_STUCK: Final = "The %s is not yet stored in `cache_dir`. Check that disk, and this program's load."
_VALIDATION_STUCK: Final = (
    "The model's validation does not return. Make sure that it cannot block, "
    "and that it does not import a module whose own import is calling `config`."
)


class CachedWatch:
    """Follows the rows of a query, and passes them to `apply` whenever they change."""

    def __init__(
        self,
        requests: Requests,
        subject: str,
        rows: FollowedRows,
        apply: Callable[[list[Row]], Awaitable[None]],
        disk_cache: DiskCache,
        cache_key: str,
        convert: Callable[[list[Row]], object],
        store_derived: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`convert` raises for rows that `apply` cannot read. It checks those from the disk cache.

        `store_derived` caches what the owner has derived from the rows. It is called after each response.
        """
        self._requests = requests
        self._rows = rows
        self._apply = apply
        self._convert = convert
        self._store_derived = store_derived
        self._disk_cache = disk_cache
        self._cache_key = cache_key
        self._cluster_key = f"cluster {cache_key}"
        self._applied: list[Row] | None = None
        self._stored: list[Row] | None = None
        self._has_written = False  # whether a response has been passed to the disk cache
        self._latest: Reply | None = None  # None until the first response, and again after `pause`
        self._followed_index = 0  # of the latest response to `follow`
        self._updating = asyncio.Lock()
        self._wakeup = Wakeup()
        self._subscriptions: set[ChangeSubscription] = set()
        self._iterators = 0
        self._is_applying = False
        self._loading_since: float | None = None  # when the first call of `load` began
        self.state = requests.watches.new_state(subject)
        self.state.on_failure = self._wakeup.notify
        self.state.callback_error = partial(first_callback_error, self._subscriptions)

    @property
    def has_data(self) -> bool:
        return self._applied is not None

    @property
    def is_running(self) -> bool:
        return self._requests.watches.is_running(self.state)

    @property
    def has_listeners(self) -> bool:
        return bool(self._subscriptions or self._iterators)

    @property
    def is_query_behind(self) -> bool:
        """Whether `refresh` has found a change that the blocking query has not reported."""
        return self._latest is not None and self._latest.index > self._followed_index

    async def follow(self) -> None:
        """Keep the data current. Pass this to `WatchSupervisor.start`."""
        # After a fork, the previous lock may be held by a task that never continues.
        self._updating = asyncio.Lock()
        for subscription in list(self._subscriptions):
            # The parent process may have forked before the callback had handled the current value.
            if subscription._is_inherited:
                subscription._notify()
        # Queries do not wait for the disk cache, because on a busy event loop a write waits seconds for its turn.
        needs_write = asyncio.Event()
        writer = asyncio.create_task(self._store_whenever(needs_write), name="raftreg: cache_dir")
        try:
            latest_when_sent = self._latest
            # Each iteration sends a query. `refresh` may accept a newer response while that query is in flight.
            async for reply in responses(self._requests, self._rows.request, self.state):
                self._followed_index = reply.index
                await self._accept(reply, latest_when_sent=latest_when_sent)
                if writer.done():
                    writer.result()  # raises its error, which restarts the watch
                needs_write.set()
                for subscription in list(self._subscriptions):
                    subscription._notify_again_if_missed()
                    subscription._warn_if_stuck(_STUCK_S)
                latest_when_sent = self._latest
        finally:
            if not writer.get_loop().is_closed():
                writer.cancel()

    async def stop(self) -> None:
        """End the watch, its iterators and its subscriptions."""
        for subscription in list(self._subscriptions):
            subscription.close()
        await self._requests.watches.stop(self.state)
        self._wakeup.notify()

    def pause(self) -> None:
        """End the watch, but keep its data in case no node responds when it starts again."""
        self._requests.watches.cancel(self.state)
        self._latest = None
        self._loading_since = None
        # These failures would end the next `load` before a node has had time to respond.
        self.state.forget_failure()
        self._rows.request.tries.clear()

    async def load(self, timeout_s: float) -> None:
        """Wait for a response, or only briefly if there is old data in memory or on disk.

        Raises the reason if there is no data in the end.
        """
        is_decided = partial(self._is_decided, self.state.confirmed_at)
        # The watch cannot send its query until all calls of a batch have begun, so that time must not count.
        await asyncio.sleep(0)
        # Calls share the wait. Otherwise those with a shorter timeout of their own would never get the old data.
        now = self._requests.clock.now()
        if self._loading_since is None or self.state.has_moved:
            self._loading_since = now
            self.state.has_moved = False
        if self.has_data or self._disk_cache.is_used:
            await self._wakeup.until(is_decided, self._loading_since + _FALLBACK_S - now)
            await self._fall_back_to_disk()
            self._report_if_unconfirmed(_FALLBACK_S)
        if not self.has_data:
            await self._wakeup.until(is_decided, timeout_s)
        await self._finish_loading(timeout_s)

    async def load_current(self, timeout_s: float, is_usable: Callable[[], bool]) -> None:
        """Like `load`, but use the disk cache only once every node has failed, or after a longer wait.

        A program may read its data just once, so a slow node must not leave it with old data. `is_usable` tells
        whether the owner can start with the rows that it has.
        """
        clock = self._requests.clock
        began = clock.now()

        def can_start() -> bool:
            # If a node's current rows are not usable, waiting would not help. The owner reports them.
            return self._has_response or is_usable()

        await self._until_decided_or_all_failed(min(timeout_s, _SLOW_NODE_S))
        await self._fall_back_to_disk()
        if not self.has_data or not can_start():
            # The disk cache was of no use, so give the nodes the rest of the time.
            is_decided = partial(self._is_decided, self.state.confirmed_at)
            await self._wakeup.until(is_decided, max(0.0, began + timeout_s - clock.now()))
        if not can_start():
            raise self._error(timeout_s)
        self._report_if_unconfirmed(round(clock.now() - began, 1))
        await self._finish_loading(timeout_s)

    async def _until_decided_or_all_failed(self, timeout_s: float) -> None:
        clock = self._requests.clock
        deadline = clock.now() + timeout_s
        is_decided = partial(self._is_decided, self.state.confirmed_at)
        while (remaining_s := deadline - clock.now()) > 0:
            # Failed attempts cause no notification, so check for them at intervals.
            is_done = await self._wakeup.until(is_decided, min(_FALLBACK_S, remaining_s))
            if is_done or self._have_all_nodes_failed:
                return

    def _report_if_unconfirmed(self, waited_s: float) -> None:
        """Report old data now, because a short program would end before the watch does so."""
        # Each report wakes all waiting calls, so a report from each of them would take quadratic time.
        if self.has_data and not self._has_response and self.state.failure is None:
            self.state.fail(self._error(waited_s))

    @property
    def _has_response(self) -> bool:
        return self._latest is not None

    @property
    def _have_all_nodes_failed(self) -> bool:
        return len(self._rows.request.tries) >= self._requests.nodes.count

    def _is_decided(self, confirmed_at: float) -> bool:
        """Return whether a node has rejected the query, or confirmed the data since `confirmed_at`."""
        if not self.is_running:
            return True  # The client was closed, so no response will come.
        is_rejected = not isinstance(self.state.failure, Unavailable | None)
        return is_rejected or (self.has_data and self.state.confirmed_at != confirmed_at)

    async def _finish_loading(self, timeout_s: float) -> None:
        if not self.has_data:
            raise self._error(timeout_s)
        if self._has_response and self._disk_cache.is_used:
            # A short program may end right after this call.
            await self._wakeup.until(lambda: self._has_written, _FIRST_WRITE_S)

    async def _fall_back_to_disk(self) -> None:
        if not self.has_data and self._disk_cache.is_used:
            try:
                # A validator's thread cannot be cancelled, and must keep the lock until it returns.
                await asyncio.wait_for(asyncio.shield(self._use_stored()), _STUCK_S)
            except TimeoutError:
                raise self._error(_STUCK_S) from None

    async def _use_stored(self) -> None:
        async with self._updating:
            if not self.has_data and await self._assume_stored():
                await self._apply_rows()

    async def catch_up(self) -> None:
        """On a new event loop, wait briefly for a response. That loop may end before the watch would get one."""
        await asyncio.sleep(0)  # As in `load`, the time that a batch of calls takes to begin must not count.
        await self._wakeup.until(lambda: not self.state.has_moved, _FALLBACK_S)
        self.state.has_moved = False

    async def refresh(self, timeout_s: float) -> None:
        """Query a node now. Raises Unavailable immediately if the watch has just failed on every node."""
        request = self._rows.request
        if self._have_all_nodes_failed:
            raise Unavailable(self.state.subject, timeout_s, tuple(request.tries.values()))
        latest = self._latest
        reply = await self._requests.send(replace(request, tries={}), timeout_s)
        await self._accept(reply, latest_when_sent=latest)

    async def values(self, read: Callable[[], T], is_same: Callable[[T, T], bool]) -> AsyncGenerator[T]:
        """Yield `read()` now and after each change, until the watch ends."""
        self._iterators += 1
        try:
            value = read()

            def has_news() -> bool:
                return not self.is_running or not is_same(value, read())

            while self.is_running:
                yield value
                await self._wakeup.until(has_news)
                value = read()
        finally:
            self._iterators -= 1

    def subscribe(
        self, read: Callable[[], T], is_same: Callable[[T, T], bool], callback: Callable[[T], object]
    ) -> ChangeSubscription:
        """Call back with `read()` now and after each change. Any thread may call this."""
        subscription = ChangeSubscription(
            self.state.subject, read, is_same, callback, self._subscriptions.discard, self._requests.clock
        )
        self._subscriptions.add(subscription)
        subscription._notify()
        return subscription

    @contextmanager
    def _reporting_if_stuck(self, cause: str) -> Iterator[None]:
        """Report an outage if the block takes too long, because the watch sends no query meanwhile."""
        timer = asyncio.get_running_loop().call_later(_STUCK_S, self.state.fail, cause)
        try:
            yield
        finally:
            timer.cancel()

    def _error(self, timeout_s: float) -> RaftregError:
        """Return why there is no data: the watch's own error, such as Denied, or else Unavailable."""
        failure = self.state.failure
        if isinstance(failure, RaftregError) and not isinstance(failure, Unavailable):
            return failure.with_traceback(None)
        if self._is_applying:  # A node has responded, so the network is not to blame.
            return RaftregError(_VALIDATION_STUCK)
        if not self.is_running:
            return Unavailable(self.state.subject, timeout_s, (Try("the client", "was closed first"),))
        return Unavailable(self.state.subject, timeout_s, tuple(self._rows.request.tries.values()))

    async def _accept(self, reply: Reply, latest_when_sent: Reply | None) -> None:
        """Use a response, unless it was overtaken. `latest_when_sent` is what `_latest` was when its query began."""
        async with self._updating:
            latest = self._latest
            if latest is not None and latest is not latest_when_sent and reply.index < latest.index:
                return  # A concurrent request has brought a newer result.
            if not self.has_data and await self._may_lack_lost_rows(reply):
                # The disk cache shows whether the data was lost with its cluster.
                await self._assume_stored()
            self._latest = await self._rows.update(reply)
            # A first result that is empty because of a problem is not data, so that `load` raises the problem.
            if self._rows.rows or self._rows.problem is None or self.has_data:
                await self._apply_rows()
            self._rows.report(self.state)
            self._wakeup.notify()

    async def _may_lack_lost_rows(self, reply: Reply) -> bool:
        """Return whether a first response may lack rows that a running program would have retained."""
        if reply.body.strip() in (b"", b"[]"):
            return True
        if not self._rows.retains_lost_rows:
            return False  # A lookup can do with the remaining instances.
        if may_be_filtered(self._requests, reply):
            return True
        return await self._stored_cluster_id() not in ("", reply.cluster_id)

    async def _apply_rows(self) -> None:
        rows = self._rows.rows
        if rows is not self._applied:
            self._is_applying = True
            try:
                with self._reporting_if_stuck(_VALIDATION_STUCK):
                    await self._apply(rows)
            finally:
                self._is_applying = False
            self._applied = rows
            for subscription in list(self._subscriptions):
                subscription._notify()

    async def _assume_stored(self) -> bool:
        """Begin with the rows in the disk cache, and return whether it has an entry."""
        stored = await self._disk_cache.load(self._cache_key)
        if stored is None:
            return False
        body, age_s = stored
        if not self._rows.assume(body, await self._stored_cluster_id(), self._convert):
            self._disk_cache.report_damage(self._cache_key)
            return False
        self._stored = self._rows.rows
        self.state.confirmed_at = self._requests.clock.now() - age_s
        return True

    async def _stored_cluster_id(self) -> str:
        """Return the ID of the cluster from which the disk cache has its rows, or "" if that is unknown."""
        stored = await self._disk_cache.load(self._cluster_key)
        if stored is None:
            return ""
        body, _age_s = stored
        cluster_id = json.loads(body)
        return cluster_id if isinstance(cluster_id, str) else ""

    async def _store_whenever(self, needs_write: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        while await needs_write.wait():
            needs_write.clear()
            timer = loop.call_later(_STUCK_S, log.warning, _WRITE_STUCK, self.state.subject)
            try:
                await self._store()
            finally:
                timer.cancel()

    async def _store(self) -> None:
        """Write the rows in use to the disk cache."""
        reply = self._latest
        rows = self._rows.rows
        if reply is not None and self._rows.problem is None:
            await self._disk_cache.store(self._cache_key, reply.body if reply.status == 200 else b"[]")
            await self._disk_cache.store(self._cluster_key, json.dumps(reply.cluster_id).encode())
        elif rows and rows is not self._stored:
            # While some rows are hidden or lost, the others still change, and a restart must not undo that.
            await self._disk_cache.store(self._cache_key, json.dumps(rows).encode())
        self._stored = rows
        if self._store_derived is not None and self.has_data:
            await self._store_derived()
        if not self._has_written:
            self._has_written = True
            self._wakeup.notify()

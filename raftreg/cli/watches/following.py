"""Runs the client library's supervised watches for `raftreg watch` and `raftreg events`.

Import this module only when such a command runs, because importing aiohttp takes longer than most other commands.
"""

import asyncio
import json
import queue
import threading
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, contextmanager
from dataclasses import replace
from typing import Any, Final, NamedTuple, TypeVar

from raftreg.cli.common.environment import find_token
from raftreg.cli.common.options import find_tls
from raftreg.cli.common.outages import CommandWatchState
from raftreg.cli.common.transport import Client
from raftreg.client import TooOld
from raftreg.client.core.blocking_queries import FollowedRows, Row, responses
from raftreg.client.core.transport import Requests
from raftreg.client.events import EventStream
from raftreg.client.failover import KnownNodes, RegistryRequest, Reply
from raftreg.client.keys.kv import KEYS
from raftreg.client.process.loop_thread import shared_loop_thread
from raftreg.client.process.threads import SIGNAL_CHECK_S
from raftreg.client.services.discovery import INSTANCES
from raftreg.clock import SystemClock
from raftreg.errors import RaftregError
from raftreg.model import SERVER_SERVICE

T = TypeVar("T")

_RETRY_S: Final = 1.0


@contextmanager
def library_requests(client: Client) -> Iterator[Requests]:
    """Open the library's transport, with the command's credentials and its order of addresses."""
    urls = [address.url for address in client.addresses]
    requests = Requests(urls, SystemClock(), find_token(), find_tls())
    requests.nodes = KnownNodes(urls, requests.clock, in_given_order=True)
    try:
        yield requests
    finally:
        shared_loop_thread().run(requests.close())


def _blocking(values: AsyncGenerator[T]) -> Iterator[T]:
    """Yield the values of an endless watch in the calling thread. It does not advance while the caller handles one."""
    # A single task owns the generator, so that Ctrl-C at any moment leaves only that task to cancel.
    results: queue.SimpleQueue[T | Exception] = queue.SimpleQueue()
    handled = asyncio.Semaphore(0)

    async def forward() -> None:
        try:
            async with aclosing(values):
                async for value in values:
                    results.put(value)
                    await handled.acquire()
        except Exception as error:
            results.put(error)

    async def start() -> asyncio.Task[None]:
        return asyncio.create_task(forward())

    async def stop() -> None:
        task.cancel()
        await asyncio.wait([task])

    task = shared_loop_thread().run(start())
    try:
        while True:
            try:
                result = results.get(timeout=SIGNAL_CHECK_S)
            except queue.Empty:
                continue
            if isinstance(result, Exception):
                raise result
            yield result
            task.get_loop().call_soon_threadsafe(handled.release)
    finally:
        shared_loop_thread().run(stop())


# --- The event stream


def event_messages(
    requests: Requests, filters: Mapping[str, object], since: int | None, has_begun: bool = False
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the type and data of each message, and `reset` in place of changes that are lost.

    Only a failure before the first message is raised. `has_begun` marks a resumed stream, which never raises.
    """
    state = CommandWatchState("event stream")
    stream = EventStream(requests, since, filters, state)
    while True:
        try:
            for message in _blocking(requests.watches.iterate(state, stream.resume)):
                has_begun = True
                yield message.name, message.data
        except TooOld as gap:
            if not has_begun and gap.since < gap.oldest:
                raise
            has_begun = True
            stream = EventStream(requests, gap.newest, filters, state)
            yield "reset", {"Index": gap.newest}
        except RaftregError as error:
            if not has_begun:
                raise
            state.fail(error)
            threading.Event().wait(_RETRY_S)


# --- Queries

_CHECKS: Final = replace(
    INSTANCES,
    identify=lambda check: (check["Node"], check["CheckID"]),
    name=lambda check: check["CheckID"],
    permissions=lambda check: {f"service:read:{check['ServiceName']}"} if check["ServiceName"] else set(),
    node=lambda check: check["Node"],
)
_SERVICES: Final = replace(
    INSTANCES,
    identify=lambda service: service["Name"],
    name=lambda service: service["Name"],
    permissions=lambda service: {f"service:read:{service['Name']}"},
    node=lambda service: "",
)


class _FollowedCatalog(FollowedRows):
    """A list of all services or checks, which has the nodes' own rows even in an empty cluster."""

    def _shows_refill(self, row: Row) -> bool:
        return self._kind.name(row) not in (SERVER_SERVICE, "serfHealth")


class _FollowedServices(_FollowedCatalog):
    def _parse(self, reply: Reply) -> list[Row]:
        return [{"Name": name, "Tags": tags} for name, tags in reply.json().items()]


class QueryResult(NamedTuple):
    raft_index: int
    document: object  # as the HTTP API returns it


class FollowedQuery:
    """The query of `raftreg watch WHAT NAME`."""

    def __init__(self, requests: Requests, request: RegistryRequest, what: str, name: str) -> None:
        # The caller sets this after each result. Only a result that was applied is evidence for a rollout.
        self.is_applied = False
        self._requests = requests
        self._what = what
        self._state = CommandWatchState(f"watch of {name or what}")
        self._parameters = dict(request.parameters)
        kind = {"service": INSTANCES, "services": _SERVICES, "checks": _CHECKS}.get(what, KEYS)
        follow = {"services": _FollowedServices, "checks": _FollowedCatalog}.get(what, FollowedRows)
        permission = f"{'key' if kind is KEYS else 'service'}:read:{name}"
        self._rows = follow(requests, replace(request, parameters=self._parameters), kind, permission)

    def results(self) -> Iterator[QueryResult]:
        """Yield the result now and whenever it changes. Rows that are hidden or lost do not count as deleted."""
        previous = None
        for reply in _blocking(self._requests.watches.iterate(self._state, self._replies)):
            # Compared without their order, because retained rows move to the end.
            current = sorted(map(json.dumps, self._rows.rows))
            is_complete = self._rows.problem is None
            if current != previous and (current or is_complete):
                previous = current
                yield QueryResult(reply.index, self._document())
            if self._parameters.get("instance") is not None:
                # With `confirm`, the next blocking query counts this result as fetched, and not its own.
                self._parameters["confirm"] = True
                self._parameters["peek"] = not (self.is_applied and is_complete)

    async def _replies(self) -> AsyncGenerator[Reply]:
        while True:
            try:
                async for reply in responses(self._requests, self._rows.request, self._state):
                    await self._rows.update(reply)
                    self._rows.report(self._state)
                    yield reply
            except RaftregError as error:
                self._state.fail(error)
                await self._requests.watches.pause()

    def _document(self) -> object:
        rows = self._rows.rows
        if self._what == "key":
            return rows[0] if rows else None
        if self._what == "services":
            return {row["Name"]: row["Tags"] for row in rows}
        return rows

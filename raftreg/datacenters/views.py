"""Read-only registries over the copy of one datacenter, and over all datacenters together.

Their responses are never cached by the HTTP server, because each reports the age of a copy. Identical blocking queries
still share one wait.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any, Final, Protocol, TypeVar, cast

from msgspec.structs import astuple, replace

from raftreg.datacenters import frames
from raftreg.datacenters.catalog_copy import CatalogCopy
from raftreg.errors import Refused
from raftreg.model import Node, RemoteNode
from raftreg.registry import Encodings, ReadOptions, ReadResult, Registry, RegistryReader
from raftreg.registry.read_cache import CachedRead, Freshness, ResultCache
from raftreg.registry.watch import Waiter, Watches
from raftreg.state import EVERYTHING, QueryResult, StateQuery, Topic, queries
from raftreg.state.lazy_rows import NodeRows

T = TypeVar("T")

ALL: Final = "*"
NO_PATH: Final = "No path to datacenter"
_DEFAULT_READ: Final = ReadOptions()
_MERGED_QUERIES: Final = (
    queries.AllInstances,
    queries.ConnectHealth,
    queries.ConnectNodes,
    queries.Nodes,
    queries.ServiceChecks,
    queries.ServiceHealth,
    queries.ServiceNodes,
    queries.ServiceTags,
    queries.StateChecks,
)


class CopySource(Protocol):
    """What queries need of a `Link`."""

    name: str
    copy: CatalogCopy
    is_up: bool
    registry: "CopyRegistry"

    @property
    def age_s(self) -> float | None: ...

    async def wait_index(self, index: int, timeout_s: float) -> bool: ...


def is_recent(link: CopySource, bound_s: float | None) -> bool:
    """Return whether there is a copy within `max_stale`. No bound rejects the usual age on a healthy link."""
    age_s = link.age_s
    normal_age_s = 1.5 * frames.HEARTBEAT_S if link.is_up else 0.0
    return age_s is not None and (bound_s is None or age_s <= max(bound_s, normal_age_s))


@contextmanager
def _shared_wait(options: ReadOptions, freshness: Freshness) -> Iterator[float]:
    """Let identical requests join a blocking query. Yields its deadline in loop time."""
    deadline = asyncio.get_running_loop().time() + options.wait_s
    sharing = options.sharing if not options.min_index and options.max_stale_s is None else None
    if sharing is not None:
        sharing.begin(freshness, "stale" if options.mode == "stale" else "default", deadline)
    try:
        yield deadline
    finally:
        if sharing is not None:
            sharing.end()


async def _await_change(waiter: Waiter, deadline: float) -> bool:
    """Wait for a change or the deadline. Return whether there is time left."""
    loop = asyncio.get_running_loop()
    timer = loop.call_at(deadline, waiter.future.end)
    try:
        await waiter.future
    finally:
        timer.cancel()
    return loop.time() < deadline


class CopyReader:
    """Runs queries on the copy of a link."""

    def __init__(self, link: CopySource, local: Registry) -> None:
        self._link = link
        self._local = local
        self._state = link.copy.state
        self._results = ResultCache(self._state)
        self.watch = Watches()

    def notify(self, topics: Sequence[Topic]) -> None:
        if EVERYTHING in topics:
            # The cache is a reference cycle, so its results would keep the old records until a full collection.
            self._results.forget()
            self._results = ResultCache(self._state)
            self.watch.notify_all()
        else:
            self.watch.notify(topics)

    def find(self, query: "StateQuery[T]") -> QueryResult[T]:
        return self._results.find(query)[0]

    async def read(self, query: "StateQuery[T]", options: ReadOptions) -> ReadResult[T]:
        """Raises Refused (500) without a copy, or if it is older than `options.max_stale_s`."""
        link = self._link
        self._check_age(options)
        if options.min_index and not await link.wait_index(options.min_index, frames.HEARTBEAT_S):
            text = (
                f"min-index {options.min_index} was not reached in time: the copy is at {self._state.index}"
            )
            raise Refused(500, text)
        # An index from before the other cluster was recreated may not be reached for a long time.
        if options.index and not self._state.index < options.index <= link.copy.replaced_index:
            await self._block(query, options)
        age_s = self._check_age(options)
        found, encodings = self._results.find(query)
        repeat = CachedRead(self._state, self._local.freshness, query, "stale", found.index, lasts=False)
        return ReadResult(
            found.index,
            found.value,
            link.is_up,
            int(age_s * 1000),
            encodings,
            repeat=repeat,
            copy_id=link.copy.id,
        )

    def _check_age(self, options: ReadOptions) -> float:
        """Return the age of the copy."""
        age_s = self._link.age_s
        if age_s is None or not is_recent(self._link, options.max_stale_s):
            raise Refused(500, NO_PATH)
        return age_s

    async def _block(self, query: "StateQuery[Any]", options: ReadOptions) -> None:
        copy = self._link.copy
        permit = options.permit
        generation = copy.generation
        with _shared_wait(options, self._local.freshness) as deadline:
            while self.find(query).index <= options.index and copy.generation == generation:
                if self._local.stopping or (permit is not None and not permit.is_current()):
                    return
                waiter = self.watch.register(query.topics())
                try:
                    if not await _await_change(waiter, deadline):
                        return
                finally:
                    self.watch.remove(waiter)


class CopyRegistry:
    """The `RegistryReader` of a link's copy, without permission checks."""

    def __init__(self, link: CopySource, local: Registry) -> None:
        self.state = link.copy.state
        self.datacenter = link.name
        self.reader = CopyReader(link, local)

    @property
    def whole(self) -> RegistryReader:
        return self

    def local(self, query: "StateQuery[T]") -> QueryResult[T]:
        return self.reader.find(query)

    async def read(self, query: "StateQuery[T]", options: ReadOptions = _DEFAULT_READ) -> ReadResult[T]:
        return await self.reader.read(query, options)


class MergedRegistry:
    """The `RegistryReader` of this datacenter and all whose link is up. Only _MERGED_QUERIES span them.

    Each part is filtered by ACLs before its nodes are renamed, so that rules apply to the real names.
    """

    def __init__(self, local: Registry, links: Callable[[], Sequence[CopySource]], watch: Watches) -> None:
        """`links` returns all links, also those that are down. `watch` is notified of changes in all parts."""
        self._local = local
        self._links = links
        self._watch = watch
        self.state = local.state
        self.datacenter = ALL

    @property
    def whole(self) -> RegistryReader:
        return MergedRegistry(self._local.whole, self._links, self._watch)

    def _parts(self, query: object) -> Sequence[CopySource]:
        subject = query.query if isinstance(query, queries.WithConfig) else query
        return self._links() if isinstance(subject, _MERGED_QUERIES) else []

    def local(self, query: "StateQuery[T]") -> QueryResult[T]:
        own = self._local.local(query)
        links_up = [link for link in self._parts(query) if link.is_up]
        others = {link.name: self._local.over(link.registry).local(query) for link in links_up}
        index = own.index + sum(found.index for found in others.values())
        return QueryResult(index, _merge(own.value, {name: found.value for name, found in others.items()}))

    async def read(self, query: "StateQuery[T]", options: ReadOptions = _DEFAULT_READ) -> ReadResult[T]:
        """The sum of the indexes falls when a link goes down, so a blocking query returns when it differs."""
        if options.min_index:
            raise Refused(
                400, "Invalid min-index: each datacenter has its own indexes. Omit it, or name one."
            )
        once = ReadOptions(options.mode, max_stale_s=options.max_stale_s)
        permissions = self._local.rights
        if options.index:
            with _shared_wait(options, self._local.freshness) as deadline:
                while not self._local.stopping and self._local.rights == permissions:
                    waiter = self._watch.register(query.topics())
                    try:
                        index = (await self._read(query, once)).index
                        if index != options.index or not await _await_change(waiter, deadline):
                            break
                    finally:
                        self._watch.remove(waiter)
        return await self._read(query, once)

    async def _read(self, query: "StateQuery[T]", options: ReadOptions) -> ReadResult[T]:
        own = await self._local.read(query, options)
        others: dict[str, ReadResult[T]] = {}
        left_out: list[str] = []
        for link in self._parts(query):
            if link.is_up and is_recent(link, options.max_stale_s):
                view = self._local.over(link.registry)
                others[link.name] = await view.read(query, ReadOptions("stale"))
            else:
                left_out.append(link.name)
        parts = [own, *others.values()]
        if own.repeat is not None:
            own.repeat.lasts = False
        # The local result holds the encoded bodies for the latest versions of the other parts. Tokens that see the same
        # here may not do so there. A part has the same `encodings` only while its visible rows are the same.
        key = tuple((name, part.encodings) for name, part in others.items())
        is_filtered_there = any(part.filtered for part in others.values())
        slot = ALL, self._local.rights if is_filtered_there else None
        cached = cast("tuple[object, Encodings] | None", own.encodings.get(slot))
        if cached is None or cached[0] != key:
            previous = own.encodings if cached is None else cached[1]
            cached = key, own.encodings.within(key)
            cached[1].inherit(previous)
            own.encodings.keep(slot, cached)
        return ReadResult(
            sum(part.index for part in parts),
            _merge(own.value, {name: part.value for name, part in others.items()}),
            own.known_leader,
            max(part.last_contact_ms for part in parts),
            cached[1],
            any(part.filtered for part in parts),
            own.repeat,
            left_out=tuple(left_out),
        )


def _merge(own: Any, others: dict[str, Any]) -> Any:
    if not others:
        return own
    if not isinstance(own, dict):
        return _MergedRows([("", own), *others.items()])
    tags = dict(own)
    for name, more in chain.from_iterable(map(dict.items, others.values())):
        tags[name] = more if tags.get(name, more) == more else tuple(sorted({*tags[name], *more}))
    return dict(sorted(tags.items()))


class _MergedRows(NodeRows[tuple[str, Sequence[Any]], Any]):
    """The rows of each datacenter, after its name; "" for the local one."""

    __slots__ = ()

    @staticmethod
    def _rows(part: tuple[str, Sequence[Any]]) -> Iterator[Any]:
        datacenter, rows = part
        return (_with_datacenter(row, datacenter) for row in rows) if datacenter else iter(rows)


def _with_datacenter(row: Any, datacenter: str) -> Any:
    """Return a record, or nested tuples of records, with the datacenter appended to the name of its node."""
    if isinstance(row, tuple):
        return tuple([_with_datacenter(one, datacenter) for one in row])
    if isinstance(row, Node):
        return replace(RemoteNode(*astuple(row)), name=f"{row.name}.{datacenter}", datacenter=datacenter)
    return replace(row, node=f"{row.node}.{datacenter}")

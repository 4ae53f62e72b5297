"""Finds what takes the space in the state: the largest key prefixes, histories and services."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from heapq import heappush, heappushpop, merge
from itertools import chain
from operator import attrgetter
from typing import Final, Protocol, TypeVar

from raftreg.state import State
from raftreg.state.configuration.history import KeyHistory
from raftreg.state.sizes import KEY_BYTES, check_size, entry_size, service_size
from raftreg.state.tombstones import as_name
from raftreg.structs import FrozenStruct

_TOP_CONSUMERS: Final = 3  # of each kind
_LISTED_MAX: Final = 5
_AT_ONCE: Final = 500  # records per event loop iteration
_DEPTH_MAX: Final = 4
_DOMINANT_SHARE: Final = 0.8  # A subfolder with this share of a folder is named instead.
_NAME_MAX: Final = 80
_VALID_S: Final = 60.0
_CHANGE_MAX: Final = 0.02  # of the state's size, while a result is reused


class Consumer(FrozenStruct, frozen=True):
    """`kind` is keys, history or service. `name` is a key prefix, a key or the name of a service."""

    kind: str
    name: str
    size: int

    @property
    def resource(self) -> str:
        """The ACL resource on which a token needs read permission to see the name."""
        return "service" if self.kind == "service" else "key"

    @property
    def text(self) -> str:
        name = self.name if len(self.name) <= _NAME_MAX else f"{self.name[:_NAME_MAX]}..."
        size = f"{self.size / (1 << 20):.1f} MiB" if self.size >= 1 << 20 else f"{self.size / 1024:.1f} KiB"
        return f'{self.kind} "{name}" ({size})'


class _Keyed(Protocol):
    @property
    def key(self) -> str: ...


Row = TypeVar("Row", bound=_Keyed)


class SpaceUsage:
    """Scans the state on demand. All callers share one scan, and its result while the state keeps its size."""

    def __init__(self, state: State, used: Callable[[], int], now: Callable[[], float]) -> None:
        self._state = state
        self._used = used
        self._now = now
        self._scan: asyncio.Task[list[Consumer]] | None = None
        self._scanned_at = 0.0
        self._scanned_size = 0

    async def largest(self, may_read: Callable[[Consumer], bool], wait_s: float) -> list[Consumer]:
        """Return the largest consumers that the caller may see, or none if the scan takes longer than `wait_s`."""
        now = self._now()
        used = self._used()
        is_outdated = now - self._scanned_at > _VALID_S or abs(used - self._scanned_size) > used * _CHANGE_MAX
        if self._scan is None or (self._scan.done() and is_outdated):
            self._scan = asyncio.create_task(_consumers(self._state))
            self._scanned_at = now
            self._scanned_size = used
        scan = self._scan
        if not scan.done():
            await asyncio.wait([scan], timeout=wait_s)
        return list(filter(may_read, scan.result()))[:_LISTED_MAX] if scan.done() else []


async def _consumers(state: State) -> list[Consumer]:
    def histories(prefix: str) -> Iterable[KeyHistory]:
        table = state.kv_history
        key = attrgetter("key")
        deleted = sorted((one for one in table.deleted.values() if one.key.startswith(prefix)), key=key)
        return merge(table.live.under(as_name(prefix)).rows, deleted, key=key)

    found = await _prefixes("keys", lambda prefix: state.kv.under(prefix).rows, entry_size)
    found += await _prefixes("history", histories, lambda history: KEY_BYTES + history.size)
    found += await _services(state)
    return sorted(found, key=attrgetter("size"), reverse=True)


async def _prefixes(
    kind: str, under: Callable[[str], Iterable[Row]], size_of: Callable[[Row], int]
) -> list[Consumer]:
    """Return the largest top-level folders, each narrowed to a subfolder that dominates it.

    `under` returns the sorted rows with a prefix.
    """
    found = []
    for size, name in await _folders(under(""), 0, size_of):
        largest = Consumer(kind, name, size)
        for _ in range(_DEPTH_MAX):
            if not largest.name.endswith("/"):
                break
            children = await _folders(under(largest.name), len(largest.name), size_of)
            if not children or children[0][0] < size * _DOMINANT_SHARE:
                break
            largest = Consumer(kind, children[0][1], children[0][0])
        found.append(largest)
    return found


async def _folders(rows: Iterable[Row], skip: int, size_of: Callable[[Row], int]) -> list[tuple[int, str]]:
    """Group sorted rows by the path segment after `skip` characters. Return the largest groups, largest first."""
    heap: list[tuple[int, str]] = []
    name = ""
    size = 0
    for count, row in enumerate(rows, 1):
        folder = row.key[: row.key.find("/", skip) + 1] or row.key
        if folder != name:
            (heappush if len(heap) < _TOP_CONSUMERS else heappushpop)(heap, (size, name))
            name = folder
            size = 0
        size += size_of(row)
        if count % _AT_ONCE == 0:
            await asyncio.sleep(0)
    return [group for group in sorted([*heap, (size, name)], reverse=True)[:_TOP_CONSUMERS] if group[0]]


async def _services(state: State) -> list[Consumer]:
    sizes = Counter[str]()
    count = 0
    for host in list(state.catalog.hosts.values()):
        _, services, checks, _ = host.hold()
        for name, size in chain(
            ((service.name, service_size(service)) for service in services),
            ((check.service_name, check_size(check)) for check in checks if check.service_id),
            # A node without services counts as a record too.
            [("", 0)],
        ):
            sizes[name] += size
            count += 1
            if count % _AT_ONCE == 0:
                await asyncio.sleep(0)
    return [Consumer("service", name, size) for name, size in sizes.most_common(_TOP_CONSUMERS) if size]

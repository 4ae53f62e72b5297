"""Memory management: the process's budget, garbage collection, and copying and freeing large objects."""

import asyncio
import ctypes
import gc
import os
import resource
import shutil
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final, TypeVar

import msgpack
from msgspec.structs import astuple

from raftreg.runtime.event_loop import spread
from raftreg.structs import FrozenStruct, TableRow

T = TypeVar("T")

# --- Full garbage collections: rare, and preferably on a follower
#
# With 100,000 keys a full collection takes a third of a second, longer than an election timeout. By default Python runs
# one whenever a quarter of the objects are new, which is every few seconds under write load. Reference counting and
# young collections free nearly everything. Only long-lived cycles, such as closed connections, need a full collection,
# and they can wait.
#
# Python starts a young collection when allocations far exceed deallocations. That never happens while each write
# replaces an old record, so the next collection has 100,000 objects to scan, which takes 10 ms. Therefore
# `collect_young` is called every few thousand commands. The same goes for blocking queries, which replace those that
# have ended: scanning 10,000 of them at once would take longer than an election timeout.
#
# Most objects belong to the state's tables, which hold only strings and numbers and so form no cycles. Before each full
# collection, `forget` untracks them over several event loop iterations, as CPython does for tuples of strings. The
# records themselves are never tracked, only containers in them (see `TableRow`). `gc.freeze` after each collection
# would save the time too, but would leak every cycle that exists at that point.
#
# Python 3.14.0 to 3.14.4 have an incremental collector: each young collection also scans old objects, and sometimes
# marks all of them at once. On these releases automatic collection is disabled and this module runs young collections
# too.

FULL_EVERY_S = 600.0  # on a follower
FULL_EVERY_S_LEADING = 3600.0
POLL_S = 30.0
YOUNG_POLL_S = 0.1  # only with the incremental collector of Python 3.14.0 to 3.14.4
# With Python's (700, 10), a backlog of requests is scanned twice before it is served, which takes a seventh of a busy
# node's time. The lower second number keeps a collection of both young generations short.
YOUNG_THRESHOLDS = (5000, 1)
_NEVER = 1 << 30  # as the generation 2 threshold, disables automatic full collections

untrack = ctypes.pythonapi.PyObject_GC_UnTrack  # only for objects that cannot be part of a cycle
untrack.argtypes = [ctypes.py_object]
untrack.restype = None

# Call `collect_young` after this many bytes of applied log entries and changes; it then takes 0.5 ms.
APPLIED_BYTES = 1 << 18
# Also call it after this many blocking queries; it then takes a few milliseconds.
BLOCKED_QUERIES = 128

_GC_BATCH = 512  # references to follow per event loop iteration (0.5 ms if all are records)
_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})
_COLLECTIONS = frozenset({dict, defaultdict, OrderedDict, list, tuple, set, deque})


def untracked(records: list[T]) -> list[T]:
    """Hide a long list from the garbage collector and return it. No record may refer to the list."""
    untrack(records)
    return records


def drop_tracebacks(error: BaseException) -> None:
    """Clear the tracebacks of a handled exception and its context chain.

    A frame usually refers to the future or request that holds the exception, which forms a reference cycle.
    """
    link: BaseException | None = error
    while link is not None:
        link.__traceback__ = None
        link = link.__context__


def collect_young() -> None:
    """Collect the young generations, promoting the survivors to the oldest."""
    gc.collect(1 if gc.get_threshold()[2] == _NEVER else 0)


def postpone_collection() -> None:
    """Defer garbage collection to the next event loop iteration.

    For work that allocates thousands of long-lived objects: scanning them takes as long as creating them. An automatic
    collection could start in any thread and would block the loop.
    """
    if not gc.isenabled():
        return
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:  # offline recovery of a data directory
        return

    def collect() -> None:
        gc.enable()
        collect_young()

    gc.disable()
    loop.call_soon(collect)


def forget(tables: object) -> Iterator[None]:
    """Untrack all containers and records reachable from the state's tables, yielding between batches.

    The tables themselves stay tracked, so that the next call finds their new records.
    """
    references = [tables]  # not examined yet
    containers: list[object] = []  # whose references are not listed yet
    large = []
    while references or containers:
        while containers and len(references) < _GC_BATCH:
            container = containers.pop()
            if gc.is_tracked(container) and not type(container).__module__.startswith("raftreg.state."):
                untrack(container)
            parts = gc.get_referents(container)
            if len(parts) > _GC_BATCH:
                large.append(container)
            references += parts
        batch = [one for one in references[-_GC_BATCH:] if type(one) not in _SCALARS]
        del references[-_GC_BATCH:]
        containers += filter(_is_container, batch)
        references += _tracked_fields([one for one in batch if isinstance(one, TableRow)])
        yield
    for container in large:  # A dict is tracked again as soon as a record is inserted.
        untrack(container)


def _is_container(obj: object) -> bool:
    """Return whether `obj` may refer to records. Untracked objects other than collections are immutable."""
    kind = type(obj)
    return kind in _COLLECTIONS or (gc.is_tracked(obj) and kind.__module__.startswith("raftreg."))


def _tracked_fields(records: list[TableRow]) -> list[object]:
    """Return the tracked objects in the fields of the records, and of the records nested in them.

    Records are immutable, so a field that an earlier visit has untracked needs no second one.
    """
    tracked: list[object] = []
    while records:
        fields = list(chain.from_iterable(map(astuple, records)))
        tracked += filter(gc.is_tracked, fields)
        records = [one for one in fields if type(one) not in _SCALARS and isinstance(one, TableRow)]
    return tracked


class GcScheduler:
    """Runs full garbage collections on a timer, replacing Python's automatic ones.

    `leads` returns whether this node is the leader, `now` the time in seconds, and `tables` the state's tables.
    """

    def __init__(
        self, leads: Callable[[], bool], now: Callable[[], float], tables: Callable[[], object] = tuple
    ) -> None:
        self._is_leader = leads
        self._now = now
        self._tables = tables
        self._last = now()
        young, _, _ = gc.get_threshold()
        gc.set_threshold(*YOUNG_THRESHOLDS, _NEVER)
        # Allocation threshold for manual young collections; 0 if Python runs them itself.
        self._young_threshold = 0 if gc.get_threshold()[2] == _NEVER else young

    def settle(self) -> None:
        """Freeze the objects created during start-up, so that collections skip them.

        Does not collect first: with 100,000 keys that would delay the node's first contact with its peers.
        """
        gc.freeze()
        if self._young_threshold:
            gc.disable()
        else:
            gc.enable()

    def _is_due(self) -> bool:
        every_s = FULL_EVERY_S_LEADING if self._is_leader() else FULL_EVERY_S
        return self._now() - self._last >= every_s

    def look(self) -> bool:
        """Run a full collection if one is due, and return whether it ran."""
        if not self._is_due():
            if self._young_threshold and gc.get_count()[0] >= self._young_threshold:
                gc.collect(0)
            return False
        gc.collect()
        self._last = self._now()
        return True

    async def run(self) -> None:
        while True:
            await asyncio.sleep(YOUNG_POLL_S if self._young_threshold else POLL_S)
            if self._is_due():
                for _ in forget(self._tables()):
                    await asyncio.sleep(0)
            self.look()


# --- msgpack encoding that copies large byte strings only once
#
# msgpack copies them into a growing buffer and out again. For 4 MB that costs an extra 6 ms, mostly for allocation.

LARGE_BYTES: Final = 128 * 1024
_headers: Final = msgpack.Packer()


def pack_chunks(message: Sequence[object]) -> list[bytes]:
    """Like `msgpack.packb`, but return chunks. Byte strings of `LARGE_BYTES` or more are not copied."""
    return short_joined(_packed_parts(message))


def short_joined(pieces: Iterable[bytes]) -> list[bytes]:
    """Join adjacent small chunks, leaving those of `LARGE_BYTES` or more uncopied."""
    joined: list[bytes] = []
    short: list[bytes] = []
    for chunk in pieces:
        if len(chunk) < LARGE_BYTES:
            short.append(chunk)
            continue
        if short:
            joined.append(b"".join(short))
            short.clear()
        joined.append(chunk)
    return [*joined, b"".join(short)] if short else joined


def _packed_parts(value: object) -> Iterator[bytes]:
    if isinstance(value, list | tuple):
        yield _headers.pack_array_header(len(value))
        for each in value:
            yield from _packed_parts(each)
    elif isinstance(value, bytes) and len(value) >= LARGE_BYTES:
        yield b"\xc6" + len(value).to_bytes(4)
        yield value
    else:
        yield msgpack.packb(value)


_AT_ONCE: Final = 4  # chunks to free per event loop iteration (0.25 ms)
_BASE_BYTES: Final = 512 << 20  # for the interpreter, caches, requests in flight and the Raft log
# From malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_MMAP_MIN_BYTES: Final = 2 << 20


class MemoryBudget(FrozenStruct, frozen=True):
    """The memory limit, in bytes, of each large consumer."""

    state: int
    raft_log: int
    recent_changes: int


def budget_for(memory: int) -> MemoryBudget:
    """Divide `memory` bytes among the large consumers.

    The state gets a small share because up to four copies exist while a snapshot is installed or restored: the old
    state, the new one, the encoded snapshot, and records still held by a snapshot being written. The Raft log may reach
    twice its share while a member catches up.
    """
    return MemoryBudget(
        max(memory // 8, (memory - _BASE_BYTES) // 4), memory // 16, min(memory // 32, 64 << 20)
    )


def raft_log_budget(data_dir: Path) -> int:
    """Return the Raft log size that triggers a snapshot. The directory need not exist yet.

    The log is retained back to the second-newest snapshot, which must not fill a small disk and block writes.
    """
    path = data_dir.absolute()
    existing = next(one for one in (path, *path.parents) if os.path.exists(one))
    # Some network file systems report a size of 0.
    disk = shutil.disk_usage(existing).total // 8
    memory = budget_for(memory_limit()).raft_log
    return min(memory, disk or memory)


def memory_limit(root: Path = Path("/")) -> int:
    """Return the smallest of physical RAM, the process's cgroup limits and its rlimits."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *_cgroup_limits(root)]
    limits += [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    return min(limit for limit in limits if limit > 0)


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its ancestors, for cgroup v1 and v2."""
    try:
        lines = (root / "proc/self/cgroup").read_text("utf-8").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        mount = root / "sys/fs/cgroup" / controllers
        group = Path(path.lstrip("/"))
        for directory in (group, *group.parents):
            for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
                # Files are missing above a container's own cgroup, and hold "max" without a limit.
                with suppress(OSError, ValueError):
                    yield int((mount / directory / name).read_text("ascii"))


def tune_malloc() -> None:
    """Configure glibc's allocator for a long-running node. Call it before threads start."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return
    # Large dicts are reallocated repeatedly as entries come and go. By default glibc soon serves them from the heap,
    # which then fragments and grows.
    mallopt(_M_MMAP_THRESHOLD, _MMAP_MIN_BYTES)
    mallopt(_M_TRIM_THRESHOLD, 2 * _MMAP_MIN_BYTES)
    # Each thread's arena would reserve 64 MiB of a limited address space.
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        mallopt(_M_ARENA_MAX, 1)


class FreedInSteps(list[bytes]):
    """A list of large chunks that are freed over several event loop iterations once it is unreferenced.

    Freeing 150 MB at once takes 10 ms or more.
    """

    __slots__ = ()

    def __del__(self) -> None:
        if len(self) > _AT_ONCE:
            spread(_free_chunks(self.copy()), _AT_ONCE)


def _free_chunks(chunks: list[bytes]) -> Iterator[None]:
    """Free the chunks from last to first. In the other order, malloc would release them all at the end."""
    while chunks:
        chunks.pop()
        yield

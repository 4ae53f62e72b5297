"""Read options, read results, and the result cache that identical queries share.

`ResultCache` holds up to `_RESULTS_MAX` results, by query. Any write invalidates them, except that the result of a
`CacheableQuery` lasts until that query's own index changes.

Each result has `Encodings`: its filtered and encoded forms, by visible part and request parameters. They are dropped
with the result, but the next result reuses unchanged rows. Beyond `_ENCODED_MAX` bytes in total, the cache is cleared.
"""

from collections.abc import Callable, Hashable, MutableMapping
from dataclasses import dataclass, field
from sys import getsizeof
from typing import Any, Generic, Literal, Protocol, TypeVar, cast
from weakref import WeakValueDictionary

from raftreg.runtime.lru_cache import put_bounded
from raftreg.state import QueryResult, State, StateQuery, Topic
from raftreg.state.queries import KVGet
from raftreg.state.query_base import CacheableQuery, Indexed
from raftreg.structs import FrozenStruct, MutableStruct

T = TypeVar("T")

# --- Validity of a cached response: its index is unchanged and the local state is fresh enough

ReadMode = Literal["default", "consistent", "stale"]


class Freshness(Protocol):
    """Reports how fresh the local state is."""

    def is_fresh(self, mode: ReadMode) -> bool:
        """Return whether a read in this mode can be served locally without contacting the leader."""

    def when_fresh(self, mode: ReadMode, go_on: Callable[[bool], None]) -> None:
        """Call back once: with True when the state is fresh enough, or with False if the first attempt fails."""

    def contact(self, mode: ReadMode) -> tuple[bool, int]:
        """Return whether a leader is known, and the milliseconds since its last message."""


class Sharing(Protocol):
    """Is notified when a query starts and stops blocking, so that identical requests can share the wait."""

    def begin(self, freshness: Freshness, mode: ReadMode, deadline: float) -> None:
        """Called when the query starts blocking. `deadline` is in loop time."""

    def end(self) -> None:
        """Called when the query stops blocking."""


class CachedRead(MutableStruct, gc=False, eq=False):
    """A completed read, whose result can be reused while `is_current`. It must be discarded when the state is replaced.

    The garbage collector does not track it, because a response cache holds tens of thousands.

    Attributes:
        index: The index of the result, which must come from the current state.
        lasts: False for a blocking query, whose result is valid only for the requests that waited with it.
        seen: The latest index of the state at which the result was valid.
        is_for: A predicate on the client connection, set if the response differs between clients.
        note: Called on each cache hit.
        held_bytes: The memory that `is_for` and `note` keep alive.
    """

    state: State
    freshness: Freshness
    query: StateQuery[Any]
    mode: ReadMode
    index: int
    lasts: bool
    seen: int = 0
    is_for: Callable[[Any], bool] | None = None
    note: Callable[[], None] | None = None
    held_bytes: int = 0

    def __post_init__(self) -> None:
        self.seen = self.state.index

    def is_current(self) -> bool:
        """Return whether the query's result is unchanged. Unrelated writes do not affect this."""
        state = self.state
        if state.index == self.seen:
            return True
        if not isinstance(self.query, Indexed) or self.query.index(state) != self.index:
            return False
        self.seen = state.index
        return True

    def is_fresh(self) -> bool:
        """Call this after `is_current`, because the process could be paused between the two."""
        return self.freshness.is_fresh(self.mode)

    def when_fresh(self, go_on: Callable[[bool], None]) -> None:
        self.freshness.when_fresh(self.mode, go_on)

    def contact(self) -> tuple[bool, int]:
        return self.freshness.contact(self.mode)


_RESULTS_MAX = 1024  # distinct cached queries
_SMALL_VALUE = 1024  # bytes of a key's value up to which encoding it is cheaper than caching it
_ENCODED_MAX = 32 * 1024 * 1024  # bytes of cached response bodies
_ROW_BYTES = 320  # memory of a cached row beside its encoding
_ROWS_BYTES_MAX = _ENCODED_MAX // 4  # per result, so that its rows leave room for its body


class Permit(Protocol):
    """The permissions under which a query blocks. It stops blocking when they change."""

    @property
    def topic(self) -> Topic | None:
        """The topic that fires when the permissions change. See also `Registry.recheck_blocking_queries`."""

    def is_current(self) -> bool:
        """Return whether the permissions are unchanged since the query started."""


class ReadOptions(FrozenStruct, frozen=True):
    """The consistency mode and blocking parameters of a read.

    If `index` is positive, the read blocks for up to `wait_s` seconds until the query's index exceeds it. A stale read
    becomes a default read if the last leader contact is older than `max_stale_s`. `min_index` waits until this node has
    applied that many commands. `sharing` is notified when blocking starts and ends. `may_be_paced` lets a blocking
    query wait a little longer while a large result keeps changing (see `pacing`).
    """

    mode: ReadMode = "default"
    index: int = 0
    wait_s: float = 0.0
    max_stale_s: float | None = None
    min_index: int = 0
    sharing: Sharing | None = None
    permit: Permit | None = None
    may_be_paced: bool = False


class _Rows(dict[Hashable, tuple[object, bytes]]):
    """Records with their encodings, by key."""

    size = 0  # bytes


class _BodySize:
    """Counts the cached bodies of a result and of its subsets."""

    size = 0  # bytes


class Encodings:
    """Caches the encoded response bodies of one query result, and its encoded rows."""

    __slots__ = ("_cached", "_charge", "_old_rows", "_rows", "_shared_bodies", "_subject", "bodies")

    def __init__(
        self,
        charge: Callable[[int], None],
        shared: MutableMapping[Hashable, object] | None = None,
        subject: Hashable = None,
    ) -> None:
        """`shared` is common to all results. `subject` identifies this result, even across unrelated writes."""
        self._cached: dict[Hashable, object] = {}
        self._charge = charge
        self._shared_bodies = shared
        self._subject = subject
        self.bodies = _BodySize()
        # A record and its encoding by key: of this result, and of the previous result of the query.
        self._rows = _Rows()
        self._old_rows = _Rows()

    def within(self, key: Hashable) -> "Encodings":
        """Return a cache for the subset of this result that `key` identifies."""
        subset = Encodings(self._charge, self._shared_bodies, (self._subject, key))
        subset.bodies = self.bodies
        subset._rows = self._rows
        subset._old_rows = self._old_rows
        return subset

    def inherit(self, previous: "Encodings") -> None:
        """Take over the rows of the query's previous result. Those that this result does not use are not passed on."""
        self._old_rows = previous._rows or previous._old_rows
        self._rows = _Rows()

    def row(self, key: Hashable, record: T, encode: Callable[[T], bytes]) -> bytes:
        """Return the encoding of a record, which is reused while the record under `key` is unchanged."""
        cached = self._rows.get(key) or self._old_rows.pop(key, None)
        reused = cached[1] if cached is not None and cached[0] == record else None
        encoded = reused or encode(record)
        size = _ROW_BYTES + len(encoded)
        added = size - (_ROW_BYTES + len(self._rows[key][1]) if key in self._rows else 0)
        if self._rows.size + added <= _ROWS_BYTES_MAX:
            self._rows.size += added
            self._rows[key] = record, encoded
            if reused is None:
                self._charge(size)
        return encoded

    def get(self, key: Hashable) -> object:
        """Return the cached or shared body for the key, or None."""
        cached = self._cached.get(key)
        if cached is None and self._shared_bodies:
            return self._shared_bodies.get((self._subject, key))
        return cached

    def keep(self, key: Hashable, body: object, size: int = 0) -> None:
        """Cache a body while the result is current. `size` is its size in bytes if it is not a `bytes` object."""
        self._cached[key] = body
        self.charge(key, len(body) if isinstance(body, bytes) else size)

    def charge(self, key: Hashable, size: int) -> None:
        """Count the memory of an entry that was added to a cached object."""
        size += _key_size(key)
        self.bodies.size += size
        self._charge(size)

    def share(self, key: Hashable, body: object) -> None:
        """Share a body with identical requests, for as long as one of them holds a reference to it."""
        if self._shared_bodies is not None:
            self._shared_bodies[self._subject, key] = body


def _key_size(key: Hashable) -> int:
    """Estimate the memory of a cache entry's key, in which clients may put long names and filters."""
    return 256 + getsizeof(repr(key))


def _skip_accounting(size: int) -> None:
    """Skip memory accounting, for results that are not cached."""


class _NoEncodings(Encodings):
    """For results that are not worth caching."""

    __slots__ = ()

    def get(self, key: Hashable) -> object:
        return None

    def keep(self, key: Hashable, body: object, size: int = 0) -> None:
        """Discard the body."""


_NO_ENCODINGS = _NoEncodings(_skip_accounting)


@dataclass(slots=True)  # not frozen, which would make each twice as expensive
class ReadResult(Generic[T]):
    """The result of a read. `index` is at least 1; `last_contact_ms` is nonzero only for stale reads.

    `filtered` means that ACLs hid part of it. `repeat` is set if identical requests may reuse it.
    `copy_id` is set if the result comes from the copy of another datacenter.
    `left_out` names the datacenters that a result for all of them lacks.
    """

    index: int
    value: T
    known_leader: bool = True
    last_contact_ms: int = 0
    encodings: Encodings = field(
        default_factory=lambda: Encodings(_skip_accounting), compare=False, repr=False
    )
    filtered: bool = False
    repeat: CachedRead | None = field(default=None, compare=False, repr=False)
    copy_id: str = ""
    left_out: tuple[str, ...] = ()


class ResultCache:
    """Caches query results, so that each query runs once per state index.

    The result of a `CacheableQuery` stays cached until its own index changes.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._index = -1
        self._found: dict[StateQuery[Any], tuple[QueryResult[Any], Encodings]] = {}
        self._long_lived: dict[StateQuery[Any], tuple[QueryResult[Any], Encodings]] = {}
        self._shared_bodies: WeakValueDictionary[Hashable, Any] = WeakValueDictionary()
        self._encoded_bytes = 0

    def find(self, query: StateQuery[T]) -> tuple[QueryResult[T], Encodings]:
        if self._state.index != self._index:
            self._found.clear()
            self._index = self._state.index
        if isinstance(query, KVGet):
            found = query.run(self._state)
            if found.value is None or len(found.value.value) <= _SMALL_VALUE:
                return cast("QueryResult[T]", found), _NO_ENCODINGS
        cached = self._found.get(query)
        if cached is None:
            if len(self._found) >= _RESULTS_MAX:
                self._found.clear()
            cached = self._found[query] = (
                self._find_long_lived(query) if isinstance(query, CacheableQuery) else self._run(query)
            )
        return cast("tuple[QueryResult[T], Encodings]", cached)

    def _find_long_lived(self, query: Any) -> tuple[QueryResult[Any], Encodings]:
        cached = self._long_lived.get(query)
        if cached is None or cached[0].index != query.index(self._state):
            previous = cached
            cached = self._run(query)
            if previous is not None:
                cached[1].inherit(previous[1])
                # Otherwise a few versions of one large body would fill the cache, and clear all of it.
                self._encoded_bytes = max(0, self._encoded_bytes - previous[1].bodies.size)
            put_bounded(self._long_lived, query, cached, _RESULTS_MAX)
        return cached

    def _run(self, query: Any) -> tuple[QueryResult[Any], Encodings]:
        self._charge(_key_size(query))
        found = query.run(self._state)
        return found, Encodings(self._charge, self._shared_bodies, (query, found.index))

    def forget(self) -> None:
        """Clear the cache, because the state was replaced or the cache is full."""
        self._found.clear()
        self._long_lived.clear()
        self._encoded_bytes = 0
        self._index = self._state.index

    def _charge(self, size: int) -> None:
        self._encoded_bytes += size
        if self._encoded_bytes > _ENCODED_MAX:
            self.forget()

"""Encodes changes as server-sent events. Subscribers with the same permissions and filter share the bytes."""

from base64 import b64encode
from collections.abc import Collection, Hashable, Sequence
from datetime import UTC, datetime
from typing import Any, Final
from weakref import WeakValueDictionary

from raftreg.errors import Refused
from raftreg.formats.json_text import json_bytes
from raftreg.http.message import QueryString
from raftreg.registry import Registry
from raftreg.state.changes import FIELDS, RESET, SET, Change
from raftreg.state.configuration.rules import Author
from raftreg.state.tombstones import as_name
from raftreg.structs import FrozenStruct

KINDS: Final = tuple(kind for kind in FIELDS if kind != "tree")
_ROWS_MAX: Final = 128  # commands per chunk; they take about 1 ms
_BYTES_MAX: Final = 64 * 1024  # a chunk ends once it reaches this size
_CACHED_MAX: Final = 8  # chunks cached for other subscribers


def time_text(time_ms: int | None) -> str | None:
    """Format a time in RFC 3339, or return None if it is unknown."""
    if not time_ms:
        return None
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"


def message(event: str, index: int | None, data: object) -> bytes:
    """Encode a server-sent event. `index` becomes the ID from which a subscriber can resume."""
    number = b"" if index is None else b"id: %d\n" % index
    return b"%sevent: %s\ndata: %s\n\n" % (number, event.encode(), json_bytes(data))


class EventFilter(FrozenStruct, frozen=True):
    """The changes that a subscriber wants. Node and service names are lowercase.

    `under` selects keys by prefix; `services` and `nodes` select catalog records. If any of the three is set,
    everything that they do not select is excluded.
    """

    kinds: frozenset[str] = frozenset()
    services: frozenset[str] = frozenset()
    nodes: frozenset[str] = frozenset()
    under: tuple[str, ...] = ()
    values: bool = False  # include the values of keys

    def wants(self, change: Change) -> bool:
        kind, _action, *fields = change
        is_tree = kind == "tree"
        if is_tree:
            kind = "key"
        if kind == "reset":
            return True
        if self.kinds and kind not in self.kinds:
            return False
        if not (self.services or self.nodes or self.under):
            return True
        if kind == "key":
            name, *_ = fields
            return any(
                name.startswith(prefix) or (is_tree and prefix.startswith(name)) for prefix in self.under
            )
        if kind == "rule":
            ruled, *_ = fields
            return any(ruled.startswith(prefix) or prefix.startswith(ruled) for prefix in self.under)
        if kind == "rollout":
            rollout = dict(zip(FIELDS[kind], fields, strict=False))
            return rollout["Service"].lower() in self.services or any(
                key.startswith(self.under) for key in rollout["Keys"]
            )
        if kind == "intention":
            source, destination, *_ = fields
            return any(
                name.lower() in self.services or (name == "*" and self.services)
                for name in (source, destination)
            )
        return self._wants_catalog_change(change)

    def _wants_catalog_change(self, change: Change) -> bool:
        if not (self.services or self.nodes):
            return False
        service = None
        match change:
            case ("node", _action, node, *_):
                pass
            case ("service", _action, node, _service_id, service, *_):
                pass
            case ("check", _action, node, _check_id, _service_id, service, *_):
                pass
            case ("session", _action, _session_id, _name, node, *_):
                pass
            case _:
                return False
        if self.nodes and node.lower() not in self.nodes:
            return False
        return not self.services or (service is not None and service.lower() in self.services)


def parse_filter(query: QueryString) -> EventFilter:
    """Return the filter of a request. Raises Refused (400) for an unknown kind."""
    kinds = frozenset(query.get_all("kind"))
    if unknown := sorted(kinds.difference(KINDS)):
        raise Refused(400, f"Invalid kind {unknown[0]!r}: it is one of {', '.join(KINDS)}")
    return EventFilter(
        kinds=kinds,
        services=frozenset(name.lower() for name in query.get_all("service")),
        nodes=frozenset(name.lower() for name in query.get_all("node")),
        under=tuple(query.get_all("under")),
        values="values" in query,
    )


class Chunk(FrozenStruct, frozen=True):
    """The encoded events of consecutive commands.

    `end` is the index of the last command. `lacks` holds the permissions needed for the changes that were filtered out.
    """

    data: bytes
    end: int
    lacks: Collection[object]


class EventView:
    """The event stream for all subscribers with the same permissions and filter."""

    def __init__(self, wanted: EventFilter) -> None:
        self._filter = wanted
        self._chunks: dict[int, Chunk] = {}
        self._purged = 0  # Chunks from before a purge or a compaction may hold the values that it removed.

    def after(self, registry: Registry, index: int) -> Chunk:
        """Return the next chunk of events after `index`. Its `end` equals `index` if nothing has changed."""
        purged = max(registry.state.kv_history.purged, registry.recent.compacted)
        if self._purged != purged:
            self._purged = purged
            self._chunks = {}
        cached = self._chunks.get(index)
        if cached is None:
            cached = self._make(registry, index)
            if cached.end > index:
                self._chunks[index] = cached
            if len(self._chunks) > _CACHED_MAX:
                del self._chunks[next(iter(self._chunks))]
        return cached

    def _make(self, registry: Registry, index: int) -> Chunk:
        chunks: list[bytes] = []
        missing_permissions: dict[object, None] = {}
        size = 0
        for count, (number, changes, _, time_ms) in enumerate(registry.recent.after(index), 1):
            index = number
            visible, missing = registry.visible([one for one in changes if self._filter.wants(one)])
            missing_permissions.update(dict.fromkeys(missing))
            if visible:
                chunks.append(self._message(registry, number, time_ms, visible))
                size += len(chunks[-1])
            if count == _ROWS_MAX or size >= _BYTES_MAX:
                break
        return Chunk(b"".join(chunks), index, tuple(missing_permissions))

    def _message(self, registry: Registry, index: int, time_ms: int, changes: Sequence[Change]) -> bytes:
        if changes[0] == RESET:
            return message("reset", index, {"Index": index})
        values = self._filter.values
        rows = [
            change_json(one, with_value=values and not _is_purged(registry, index, one)) for one in changes
        ]
        return message("change", index, {"Index": index, "Changes": rows, "Time": time_text(time_ms)})


def _is_purged(registry: Registry, index: int, change: Change) -> bool:
    """Return whether the change set a value that a later purge, a shorter history or a compaction has removed."""
    state = registry.state
    precedes_purge = index < state.kv_history.purged
    precedes_compaction = index < registry.recent.compacted
    if not (precedes_purge or precedes_compaction) or change[:2] != ("key", SET):
        return False
    _kind, _action, key, _flags, _size, _session, value, *_ = change
    name = as_name(key)
    if (history := state.kv_history.get(name)) is not None:
        return history.versions[0].index > index
    entry = state.kv.entries.get(name)
    if entry is not None and entry.value == value:
        return False
    # A purge concerns only the keys that have a rule.
    return precedes_compaction or state.kv_rules.index.find(name) is not None


def change_json(change: Change, *, with_value: bool) -> dict[str, object]:
    kind, action, *values = change
    row: dict[str, Any] = {"Kind": "key" if kind == "tree" else kind, "Action": action}
    author = values.pop() if type(values[-1]) is Author else None
    row.update(zip(FIELDS[kind], values, strict=False))
    if author is not None:
        row.update(Who=author.who, Why=author.why)
    if kind == "key" and action == SET:
        value = row.pop("Value")
        if with_value:
            row["Value"] = b64encode(value).decode()
    elif kind == "service":
        row["Tags"] = list(row["Tags"] or ())
    return row


class EventViews:
    """State shared by this node's subscribers: their views, and the latest membership event with its time."""

    def __init__(self) -> None:
        self.members = float("-inf"), b""
        self._views: WeakValueDictionary[Hashable, EventView] = WeakValueDictionary()

    def find(self, rights: Hashable, wanted: EventFilter) -> EventView:
        """Return the view for these permissions and this filter, creating it if needed."""
        view = self._views.get((rights, wanted))
        if view is None:
            view = self._views[rights, wanted] = EventView(wanted)
        return view

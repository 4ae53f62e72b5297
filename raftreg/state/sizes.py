"""Estimates the memory that records take, for the storage quota.

An estimate depends only on the content of a record. So all nodes get the same total, whether they applied the commands
or loaded a snapshot, and removing a record subtracts exactly what adding it added.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeVar

from msgspec import Struct
from msgspec.structs import astuple

from raftreg.model import Check, KVEntry, Node, Service

Key = TypeVar("Key")
Row = TypeVar("Row")

# Object headers and index entries of a record in CPython, measured with tracemalloc.
KEY_BYTES: Final = 280
NODE_BYTES: Final = 1400
SERVICE_BYTES: Final = 1400
CHECK_BYTES: Final = 700
RECORD_BYTES: Final = 300
# Reserved in every check for its status and output, so that a usual health change does not grow the state.
HEALTH_BYTES: Final = 256
_TEXT_BYTES: Final = 56
_NUMBER_BYTES: Final = 32
_SEQUENCE_BYTES: Final = 64
_MAPPING_BYTES: Final = 184
_ADDRESS_BYTES: Final = 600
# Python stores up to four bytes per character, and caches the UTF-8 form next to them.
_WIDE_CHAR_BYTES: Final = 8


def text_size(text: str) -> int:
    """Return an upper bound for the bytes of the characters."""
    return len(text) if text.isascii() else _WIDE_CHAR_BYTES * len(text)


def contents_size(values: Iterable[Any]) -> int:
    """Return the bytes of the strings and collections among the values, at any depth."""
    size = 0
    for value in values:
        kind = type(value)
        if kind is str:
            if value:
                size += _TEXT_BYTES + (len(value) if value.isascii() else _WIDE_CHAR_BYTES * len(value))
        elif value is None or kind is int or kind is bool or kind is float:
            continue
        elif kind is tuple or kind is list:
            size += _SEQUENCE_BYTES + _NUMBER_BYTES * len(value) + contents_size(value)
        elif kind is bytes:
            size += _TEXT_BYTES + len(value)
        elif isinstance(value, Struct):
            size += _SEQUENCE_BYTES + contents_size(astuple(value))
        else:
            size += _MAPPING_BYTES + 2 * _NUMBER_BYTES * len(value)
            size += contents_size(value) + contents_size(value.values())
    return size


def entry_size(entry: KVEntry) -> int:
    """Return the size of an entry. The table holds its key both as text and as bytes. Its lock does not count."""
    key = entry.key
    return KEY_BYTES + len(entry.value) + len(key) * (2 if key.isascii() else _WIDE_CHAR_BYTES + 4)


def node_size(node: Node) -> int:
    """Return the size of a node without its services and checks."""
    return NODE_BYTES + contents_size(astuple(node))


def service_size(service: Service) -> int:
    """Return the size of a service without its checks."""
    size = _size_without_extra(service)
    return size + contents_size((service.extra,)) if service.extra else size


def service_growth(new: Service, old: Service) -> int:
    """Return the difference in size. `extra` is slow to measure, and seldom changes."""
    if new.extra == old.extra:
        return _size_without_extra(new) - _size_without_extra(old)
    return service_size(new) - service_size(old)


def _size_without_extra(service: Service) -> int:
    texts: tuple[str, ...] = (service.node, service.id, service.name, service.address, *(service.tags or ()))
    size = SERVICE_BYTES
    if meta := service.meta:
        size = size + _MAPPING_BYTES
        texts = (*texts, *meta, *meta.values())
    if service.tagged_addresses:
        size += _MAPPING_BYTES + sum(map(_address_size, service.tagged_addresses.items()))
    return size + _texts_size(texts)


def _address_size(tagged: tuple[str, Mapping[str, object]]) -> int:
    """Return the size of a tagged address. Every agent registration has two, with the usual fields."""
    name, fields = tagged
    address = fields.get("Address")
    if len(fields) == 2 and type(address) is str and type(fields.get("Port")) is int:
        return _ADDRESS_BYTES + text_size(name + address)
    return contents_size(tagged)


def _texts_size(texts: tuple[str, ...]) -> int:
    """Like `contents_size` for strings in a collection, at a fraction of the cost. Every registration needs it."""
    joined = "".join(texts)
    return (_TEXT_BYTES + _NUMBER_BYTES) * len(texts) + (
        len(joined) if joined.isascii() else sum(map(text_size, texts))
    )


def check_size(check: Check) -> int:
    """Return the size of a check, including its copy of the service's name and tags."""
    texts = check.node, check.id, check.name, check.notes, check.service_id, check.type
    health = max(HEALTH_BYTES, text_size(check.status) + text_size(check.output))
    own = _texts_size(texts)
    probe = check.probe
    if probe is not None:
        own += _SEQUENCE_BYTES + _TEXT_BYTES + len(probe.kind)
    if check.definition or (probe is not None and probe.options):
        own += contents_size((check.definition, probe and probe.options))
    return CHECK_BYTES + health + own + label_size(check.service_name, check.service_tags)


def label_size(name: str, tags: tuple[str, ...] | None) -> int:
    """Return what a service's name and tags add to each of its checks: snapshots repeat them."""
    return len(name) + (len(tags) + sum(map(len, tags)) if tags else 0)


def record_size(record: object) -> int:
    """Return the size of a record of any other table."""
    return RECORD_BYTES + contents_size((record,))


def replacement_growth(new: object, old: object) -> int:
    """Return the bytes that storing `new` adds. `old` is the record that it replaces, or None."""
    return record_size(new) - (0 if old is None else record_size(old))


class SizedDict(dict[Key, Row]):
    """A dict that keeps the total size of its records. Change it only by assignment, `del`, `pop` and `put_…`."""

    __slots__ = ("size_bytes",)

    def __init__(self, rows: Iterable[tuple[Key, Row]] = ()) -> None:
        super().__init__()
        self.size_bytes = 0
        self.put_all(rows)

    def put_all(self, rows: Iterable[tuple[Key, Row]]) -> None:
        """Add or replace records."""
        for key, row in rows:
            self[key] = row

    def put_grown(self, key: Key, row: Row, growth: int) -> None:
        """Replace a record with one that is exactly `growth` bytes larger, without measuring either."""
        self.size_bytes += growth
        super().__setitem__(key, row)

    def __setitem__(self, key: Key, row: Row) -> None:
        old = self.get(key)
        self.size_bytes += record_size(row) - (0 if old is None else record_size(old))
        super().__setitem__(key, row)

    def __delitem__(self, key: Key) -> None:
        self.pop(key)

    def pop(self, key: Key, /, *default: Any) -> Any:
        """Remove and return a record, as `dict.pop` does."""
        if key in self:
            self.size_bytes -= record_size(self[key])
        return super().pop(key, *default)

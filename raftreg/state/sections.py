"""The declarations of snapshot sections and header counters. `snapshot` writes and loads whatever is declared.

Snapshots on disk contain the numbers, so never change or reuse one. A backup is a snapshot without what describes the
cluster that took it. Restoring one raises every index to the *restore index*, above all that clients have seen.
"""

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter, call
from typing import Any, Literal

from raftreg.state.codec import Field, Shape, shape_of
from raftreg.state.ordered_table import sorted_pairs_of
from raftreg.structs import FrozenStruct

Rows = list[Any]
# Converts unpacked rows to records, or raises ValueError. Gets the restore index during a restore, otherwise None.
Parse = Callable[[Rows, int | None], Iterable[Any]]


class SnapshotSection(FrozenStruct, frozen=True):
    """One kind of rows in a snapshot. The functions get the feature's table, or all tables for a core section."""

    number: int
    # Runs on the event loop, so it copies only references. Another thread takes the rows from the returned iterable.
    # Their order must follow from the state alone.
    copy: Callable[[Any], Iterable[Any]]
    parse: Parse
    # Adds one chunk of parsed records, or raises ValueError.
    load: Callable[[Any, Rows], object]
    # Counts the records in the table. If that differs from the number of loaded rows, the snapshot has duplicates.
    count: Callable[[Any], int] | None = None
    # The attribute path of the estimated bytes, for the storage quota. A section without one needs `rows_max`.
    size: str = ""
    rows_max: int = 0
    in_backup: bool = True
    is_restored: bool = True  # whether a restore loads the rows of a backup
    feature: str = ""  # set by `add_feature`

    def table(self, tables: object) -> object:
        return getattr(tables, self.feature) if self.feature else tables


class HeaderCounter(FrozenStruct, frozen=True):
    """One unsigned number in the header of a snapshot. `path` is its attribute path, such as `kv.tombstones.floor`."""

    number: int
    path: str
    default: int = 1  # its value in an empty state, and in snapshots of releases that did not have it
    # Whether a restore raises it to the restore index. "If set": unless the backup has the default. "If used": unless
    # both the backup and the current state have it. A new counter needs one of these, or "keep", because older releases
    # cannot read a snapshot in which it differs from the default.
    on_restore: Literal["raise", "raise if set", "raise if used", "keep"] = "raise"
    in_backup: bool = True
    through: int = 0  # the last of the counters that are written whenever this one is

    def get(self, tables: object) -> int:
        value: int = attrgetter(self.path)(tables)
        return value

    def set(self, tables: object, value: int, restore_index: int | None) -> None:
        is_raised = self.on_restore == "raise" or (self.on_restore != "keep" and value > self.default)
        owner, _, name = self.path.rpartition(".")
        table = attrgetter(owner)(tables) if owner else tables
        setattr(table, name, restore_index if restore_index is not None and is_raised else value)


class SnapshotLayout:
    """All declared sections and counters, by number."""

    def __init__(self) -> None:
        self.sections: dict[int, SnapshotSection] = {}
        self.counters: dict[int, HeaderCounter] = {}
        self._sizes: Callable[[object], tuple[int, ...]] | None = None

    def add(self, sections: Iterable[SnapshotSection], counters: Iterable[HeaderCounter]) -> None:
        """Raises ValueError for a number that is taken."""
        for section in sections:
            if self.sections.setdefault(section.number, section) is not section:
                raise ValueError(
                    f"snapshot section {section.number} is declared twice; use {max(self.sections) + 1}"
                )
        for counter in counters:
            if self.counters.setdefault(counter.number, counter) is not counter:
                raise ValueError(
                    f"header counter {counter.number} is declared twice; use {max(self.counters) + 1}"
                )
        self._sizes = None

    def size_of(self, tables: object) -> int:
        if self._sizes is None:
            # A single getter, because every write asks for the size.
            self._sizes = attrgetter(*(section.size for section in self.sections.values() if section.size))
        return sum(self._sizes(tables))


LAYOUT = SnapshotLayout()


def record_section(
    number: int, kind: type[Any], path: str, load: Callable[[Any, Rows], object]
) -> SnapshotSection:
    """Declare the section for the `SizedDict` of records at an attribute path. Rows are sorted by its keys."""
    records = attrgetter(path)
    row = shape_of(kind).row
    return SnapshotSection(
        number,
        lambda table: (row(record) for _, record in sorted_pairs_of(records(table))),
        parse_records(kind),
        load,
        count=lambda table: len(records(table)),
        size=f"{path}.size_bytes",
    )


def parse_records(kind: type) -> Parse:
    """Return the parser for records of a class. A restore raises their `modify_index`, and changes no other field."""
    shape: Shape[Any] = shape_of(kind)
    # Counted from the end, because later fields precede the others.
    at = shape.names.index("modify_index") - len(shape.names) if "modify_index" in shape.names else 0

    def parse(rows: Rows, restore_index: int | None) -> Iterator[Any]:
        for row in rows:
            if restore_index is not None and at and type(row) is list and len(row) >= -at:
                row[at] = restore_index
            yield shape.record(row)

    return parse


def parse_tuples(*fields: Field, ends_with_index: bool = False) -> Parse:
    """Return the parser for rows with these fields. With `ends_with_index`, a restore raises the last one."""

    def parse(rows: Rows, restore_index: int | None) -> Iterator[tuple[Any, ...]]:
        for row in rows:
            if type(row) is not list or len(row) != len(fields):
                raise ValueError(f"not an array of {len(fields)} fields")
            if restore_index is not None and ends_with_index:
                row[-1] = restore_index
            yield tuple(map(call, fields, row))

    return parse

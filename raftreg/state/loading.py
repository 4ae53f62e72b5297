"""Decodes the bytes of `raftreg.state.snapshot` to tables, at once or part by part.

A restore from an archive changes the dumped state. All its indexes rise to one number above every index that clients
got (`lift`), and tombstones below that number are dropped. The kept results, the events and an unfinished restore do
not come from the archive.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgpack
from msgspec.structs import replace

from raftreg.commands import codec, result_from_row
from raftreg.commands.codec import MALFORMED, Shape, raw, text, unsigned
from raftreg.errors import NewerFormat, Refused
from raftreg.model import (
    Autopilot,
    Check,
    ConfigEntry,
    Coordinate,
    Event,
    KVEntry,
    Node,
    PreparedQuery,
    Service,
    Session,
)
from raftreg.model.acl import ANONYMOUS, MANAGEMENT, MODES, AclPolicy, AclRole, AclToken
from raftreg.model.acl_logins import AuthMethod, BindingRule
from raftreg.state.acl import AclTable
from raftreg.state.acl_logins import LoginTable
from raftreg.state.autopilot import AutopilotTable
from raftreg.state.catalog import Counters
from raftreg.state.changes import fold
from raftreg.state.cutting import LaterRelease, objects
from raftreg.state.departures import Departures
from raftreg.state.events import Events
from raftreg.state.results import Results
from raftreg.state.sessions import LockDelay
from raftreg.state.snapshot import END
from raftreg.state.tables import CollectedParts, Limits, Tables, empty, size_of
from raftreg.state.times import Times

Rows = list[Any]
Parse = Callable[[Rows], Iterable[Any]]

# The counters of the header. Every dump has the first _COUNTERS_MIN; later releases added the others.
_COUNTERS = 23
_COUNTERS_MIN = 9
_EVENTS_FIRED, _LEVEL = 9, 17  # positions of two counters that are no indexes
# Positions of the numbers of access control (last change, mode, bootstrap, change of auth methods) and of the time.
_ACL, _TIME = 18, 22


def load(pieces: Iterable[bytes], limits: Limits, size_max: int | None = None) -> Tables:
    """Decode a dump.

    Raises ValueError if the pieces are not a whole dump of this format, NewerFormat for a newer release. Raises
    Refused as soon as the records take more than `size_max` bytes.
    """
    loader = Loader(limits)
    try:
        for part in objects(pieces):
            loader.feed(part)
            if size_max is not None and loader.size_bytes > size_max:
                raise over_quota(size_max)
        return loader.finish()
    except LaterRelease as error:
        raise NewerFormat(f"state: {error}") from None
    except ValueError as error:
        raise ValueError(f"state: {error}") from None


def over_quota(size_max: int) -> Refused:
    """Return the error for a snapshot that is too large to be restored."""
    what = f"storage quota exceeded: the snapshot needs more than {size_max} bytes"
    return Refused(507, f"{what}. Raise max-state-bytes or the memory limit of the nodes.")


class Loader:
    """Takes the parts of a dump, without its version byte. With `lift`, all indexes become that number.

    The tables grow with each part, so that little is left to do at the end, however large the dump is.
    """

    def __init__(self, limits: Limits, lift: int | None = None) -> None:
        self._limits = limits
        self._lift = lift
        self._header: list[int] | None = None
        self._parsers = _parsers(lift)
        self._tables = empty(limits)
        self._sections: list[list[Any]] = [[] for _ in self._parsers]  # not in the tables yet
        self._counts = [0] * len(self._parsers)
        self._misfit: ValueError | None = None  # the error of the first record that names a missing one
        self._query_names: list[str] = []
        self._last = 0
        self._ended = False

    @property
    def size_bytes(self) -> int:
        """The estimated size of the records so far."""
        return size_of(self._tables)

    def feed(self, data: bytes) -> None:
        """Take the next part, which consists of whole msgpack objects.

        Raises ValueError if it does not continue the dump.
        """
        unpacker = msgpack.Unpacker(unicode_errors="surrogateescape", max_buffer_size=max(1, len(data)))
        unpacker.feed(data)
        while unpacker.tell() < len(data):
            self._take(_next(unpacker))

    def _take(self, row: object) -> None:
        if self._header is None:
            self._header = _header_from(row)
            return
        number, rows = _pair(row)
        if self._ended:
            raise ValueError("something follows the end")
        if number == END:
            if rows != sum(self._counts):
                raise ValueError("rows are missing")
            self._ended = True
            return
        if type(number) is not int or not self._last <= number < len(self._parsers) or type(rows) is not list:
            raise ValueError("sections are not in order")
        self._keep(number, list(self._parsers[number](rows)))
        self._counts[number] += len(rows)
        self._last = number

    def _keep(self, number: int, records: list[Any]) -> None:
        """Put records into their table, if that one may be large."""
        tables = self._tables
        try:
            match number:
                case _ if self._misfit is not None:
                    pass
                case 0:
                    tables.kv.restore(records)
                case 1:
                    tables.kv.gone.restore(records)
                case 2:
                    tables.catalog.restore(nodes=records)
                case 3:
                    tables.catalog.restore(services=records)
                case 4:
                    tables.catalog.restore(checks=records)
                case 5:
                    tables.catalog.node_indexes.update(records)
                case 6:
                    tables.catalog.nodes_gone.restore(records)
                case 7:
                    tables.catalog.service_indexes.update(records)
                case 8:
                    tables.catalog.services_gone.restore(records)
                case 11:
                    tables.config.restore(records)
                case 12:
                    tables.coordinates.restore(records)
                case 15:
                    tables.sessions.restore(records)
                case 16:
                    tables.sessions.restore_delays(records)
                case 17:
                    tables.prepared.restore(records)
                    self._query_names += [fold(one.name) for one in records if one.name or one.template.type]
                case _:
                    self._sections[number] += records
        except ValueError as error:
            self._misfit = error

    def finish(self) -> Tables:
        """Return the tables after the last part. Raises ValueError if something is missing or does not fit together."""
        if self._header is None or not self._ended:
            raise ValueError("the end is missing")
        if self._misfit is not None:
            raise self._misfit
        header = self._header
        if self._lift is not None:
            header = [self._lift] * len(header)
        numbers = self._header[_EVENTS_FIRED], self._header[_LEVEL]
        tables = _completed(self._tables, header, self._sections, self._limits, numbers)
        tables = replace(tables, acl=_acl_table(self._header[_ACL:_TIME], self._sections[18:23], self._lift))
        if self._lift is None:
            tables = _with_times(tables, self._header[_TIME], *self._sections[23:26])
            tables = replace(tables, departures=Departures(self._sections[26]))
        _refuse_twins(self._counts, tables, self._query_names)
        return tables


def _parsers(lift: int | None) -> tuple[Parse, ...]:
    """Return the parser of each section. Each runs when its part comes, so that the end of a restore is short."""
    kept = lift is None
    return (
        _records(codec.SHAPES[KVEntry], lift),
        _pairs(raw) if kept else _nothing,
        _records(codec.SHAPES[Node], lift),
        _records(codec.SHAPES[Service], lift),
        _records(codec.SHAPES[Check], lift),
        _pairs(text, lift),
        _pairs(raw) if kept else _nothing,
        _pairs(text, lift),
        _pairs(raw) if kept else _nothing,
        (lambda rows: map(_result, rows)) if kept else _nothing,
        _records(codec.SHAPES[Event], None) if kept else _nothing,
        _records(codec.SHAPES[ConfigEntry], lift),
        _records(codec.SHAPES[Coordinate], None),
        _records(codec.SHAPES[Autopilot], lift),
        (lambda rows: map(_collected_row, rows)) if kept else _nothing,
        _records(codec.SHAPES[Session], lift),
        _delays(lift),
        _records(codec.SHAPES[PreparedQuery], lift),
        _records(codec.SHAPES[AclToken], lift),
        _records(codec.SHAPES[AclPolicy], lift),
        _records(codec.SHAPES[AclRole], lift),
        _records(codec.SHAPES[AuthMethod], lift),
        _records(codec.SHAPES[BindingRule], lift),
        _tuples(unsigned, unsigned) if kept else _nothing,
        _tuples(text, text, unsigned) if kept else _nothing,
        _tuples(raw, unsigned, unsigned) if kept else _nothing,
        _tuples(raw, raw) if kept else _nothing,
    )


def _completed(
    tables: Tables, header: list[int], sections: list[list[Any]], limits: Limits, numbers: tuple[int, int]
) -> Tables:
    """Complete the tables. `numbers` are the count of events and the level of the dump itself, whatever `lift` is."""
    fired, level = numbers
    index, kv_changed, kv_floor, nodes, services, checks, node_floor, service_floor, results_floor = header[
        :9
    ]
    _, events_changed, config_changed, coordinates_changed, *of_sessions, prepared_changed = header[9:_LEVEL]
    results, events, _, _, autopilot, collected = sections[9:15]
    kv, catalog, sessions = tables.kv, tables.catalog, tables.sessions
    kv.changed = kv.locks_changed = kv_changed
    kv.gone.floor, catalog.nodes_gone.floor, catalog.services_gone.floor = kv_floor, node_floor, service_floor
    catalog.counters = Counters(nodes, services, checks)
    catalog.check_indexes()
    sessions.changed, sessions.keeper, sessions.delays_changed = of_sessions
    tables.config.changed, tables.coordinates.changed = config_changed, coordinates_changed
    tables.prepared.changed = prepared_changed
    if not kv.held.keys() <= sessions.sessions.keys():
        raise ValueError("a key is locked by a session that is not there")
    return replace(
        tables,
        index=index,
        results=Results(limits.results_max, results_floor, results),
        events=Events(fired, events_changed, events),
        autopilot=AutopilotTable(autopilot[-1] if autopilot else None),
        collected=_collected(collected),
        level=level,
    )


def _acl_table(numbers: list[int], sections: list[list[Any]], lift: int | None) -> AclTable:
    """Return the tables of access control. Raises ValueError for an unknown mode, and for twins.

    They stay unused, whatever `lift` is, if the dump has none.
    """
    changed, mode, bootstrapped, logins_changed = numbers
    if mode >= len(MODES):
        raise ValueError("an unknown mode of access control")
    if lift is not None and changed > 1:
        changed, bootstrapped = lift, lift if bootstrapped else 0
        logins_changed = lift if logins_changed else 0
    tokens, policies, roles, methods, rules = sections
    logins = LoginTable(logins_changed, methods, rules)
    table = AclTable(changed, MODES[mode], bootstrapped, tokens, policies, roles, logins)
    twins = [
        (len(tokens), {ANONYMOUS, *(token.accessor for token in tokens)}, table.accessors),
        (len(policies), {MANAGEMENT, *(policy.id for policy in policies)}, table.policy_ids),
        (len(roles), {role.id for role in roles}, table.role_ids),
    ]
    if (len(methods), len(rules)) != (len(logins.methods), len(logins.rules)):
        raise ValueError("an auth method or a binding rule is there twice")
    if changed > 1 and any(not count == len(ids) == len(names) for count, ids, names in twins):
        raise ValueError("a token, a policy or a role is there twice")
    return table


def _with_times(tables: Tables, now: int, pairs: Rows, checks: Rows, locks: Rows) -> Tables:
    """Return the tables with the times. Raises ValueError for times of checks and locks that are not there."""
    for node, check_id, time in checks:
        host = tables.catalog.hosts.get(node)
        if host is None or check_id not in host.checks:
            raise ValueError("a time belongs to a check that is not there")
        host.note_since(check_id, time)
    for name, index, time in locks:
        entry = tables.kv.entries.get(name)
        if entry is None or entry.session is None:
            raise ValueError("a time belongs to a lock that is not there")
        tables.kv.held[entry.session][name] = index, time
    return replace(tables, times=Times(now, pairs))


def _tuples(*fields: Callable[[object], Any]) -> Parse:
    """Return the parser of rows with these fields."""

    def parse(rows: Rows) -> Iterator[tuple[Any, ...]]:
        for row in rows:
            if type(row) is not list or len(row) != len(fields):
                raise ValueError(f"not an array of {len(fields)} fields")
            yield tuple(field(value) for field, value in zip(fields, row, strict=True))

    return parse


def _refuse_twins(counts: list[int], tables: Tables, query_names: list[str]) -> None:
    """Raise ValueError if two records have the same key. No dump has them, and the indexes would name only one."""
    hosts, queries = tables.catalog.hosts.values(), tables.prepared.queries.values()
    there = (
        len(tables.kv.entries),
        len(hosts),
        sum(len(host.services) for host in hosts),
        sum(len(host.checks) for host in hosts),
        len(tables.sessions.sessions),
        len(queries),
    )
    if there != (counts[0], *counts[2:5], counts[15], counts[17]):
        raise ValueError("a record is there twice")
    if len(set(query_names)) != len(query_names):
        raise ValueError("two prepared queries have the same name")


def _delays(lift: int | None) -> Parse:
    """Return the parser of lock delays.

    With `lift` they begin anew, so that none is confused with one that ended before.
    """

    def parse(rows: Rows) -> Iterator[tuple[bytes, LockDelay]]:
        for row in rows:
            if type(row) is not list or len(row) != 3:
                raise ValueError("not a lock delay")
            index = unsigned(row[2])
            yield raw(row[0]), LockDelay(unsigned(row[1]), index if lift is None else lift)

    return parse


def _nothing(rows: Rows) -> Iterable[Any]:
    """Skip a section."""
    return ()


def _records(shape: Shape[Any], lift: int | None) -> Parse:
    """Return the parser of records. With `lift`, their modify_index, which is the last field, becomes that number."""

    def parse(rows: Rows) -> Iterator[Any]:
        for row in rows:
            if lift is not None and type(row) is list and row:
                row[-1] = lift
            yield shape.record(row)

    return parse


def _pairs(name: Callable[[object], Any], lift: int | None = None) -> Parse:
    """Return the parser of names with indexes."""

    def parse(rows: Rows) -> Iterator[tuple[Any, int]]:
        for row in rows:
            key, index = _pair(row)
            yield name(key), unsigned(index) if lift is None else lift

    return parse


def _collected_row(row: object) -> tuple[str, bytes, int]:
    if type(row) is not list or len(row) != 3:
        raise ValueError("not a part of a restore")
    return text(row[0]), raw(row[1]), unsigned(row[2])


def _collected(rows: list[tuple[str, bytes, int]]) -> CollectedParts | None:
    if not rows:
        return None
    (restore_id, _, index), *chunks = rows
    return CollectedParts(restore_id, index, tuple(chunk for _, chunk, _ in chunks))


def _result(row: object) -> tuple[bytes, Any]:
    if type(row) is not list or not row:
        raise ValueError("not a result")
    return raw(row[0]), result_from_row(row[1:])


def _next(unpacker: Any) -> object:
    try:
        return unpacker.unpack()
    except MALFORMED as error:
        raise ValueError(f"malformed: {error or type(error).__name__}") from None


def _header_from(row: object) -> list[int]:
    if type(row) is list and len(row) > _COUNTERS:
        raise LaterRelease(f"a header of {len(row)} counters; this release knows {_COUNTERS}")
    if type(row) is not list or not _COUNTERS_MIN <= len(row) <= _COUNTERS:
        raise ValueError("no header")
    header = [unsigned(value) for value in row]
    later = [0, 1, 1, 1, 1, 0, 1, 1, 1, 1, 0, 0, 0, 0]  # the values of an empty state
    return header + later[len(header) - _COUNTERS_MIN :]


def _pair(row: object) -> list[Any]:
    if type(row) is not list or len(row) != 2:
        raise ValueError("not an array of 2 fields")
    return row

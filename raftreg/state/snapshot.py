"""Encodes the whole state as bytes.

The format: the version byte of `raftreg.commands.codec`, then msgpack arrays one after the other. The first holds the
counters. Each of the next is [number of a section, rows], with a few hundred rows and sections in order. The last is
[-1, number of all rows].

The order of rows follows from the state alone, so equal states have equal bytes. Later releases append counters and
sections at the end; `raftreg.state.loading` treats missing ones as empty.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgpack

from raftreg.commands import codec, result_row
from raftreg.commands.codec import Shape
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
from raftreg.model.acl import MODES, AclPolicy, AclRole, AclToken
from raftreg.model.acl_logins import AuthMethod, BindingRule
from raftreg.state.changes import fold
from raftreg.state.debris import free_some
from raftreg.state.ordered import sorted_pairs_of
from raftreg.state.tables import CollectedParts, Tables

ROWS_PER_SLICE = 256
BYTES_PER_SLICE = 1 << 18  # A thread that packs more at once delays the event loop.
END = -1
ACL_SECTIONS = 5  # tokens, policies, roles, auth methods, binding rules

_ENTRY: Shape[KVEntry] = codec.SHAPES[KVEntry]
_NODE: Shape[Node] = codec.SHAPES[Node]
_SERVICE: Shape[Service] = codec.SHAPES[Service]
_CHECK: Shape[Check] = codec.SHAPES[Check]
_EVENT: Shape[Event] = codec.SHAPES[Event]
_CONFIG_ENTRY: Shape[ConfigEntry] = codec.SHAPES[ConfigEntry]
_COORDINATE: Shape[Coordinate] = codec.SHAPES[Coordinate]
_AUTOPILOT: Shape[Autopilot] = codec.SHAPES[Autopilot]
_SESSION: Shape[Session] = codec.SHAPES[Session]
_PREPARED: Shape[PreparedQuery] = codec.SHAPES[PreparedQuery]
_TOKEN: Shape[AclToken] = codec.SHAPES[AclToken]
_POLICY: Shape[AclPolicy] = codec.SHAPES[AclPolicy]
_ROLE: Shape[AclRole] = codec.SHAPES[AclRole]
_METHOD: Shape[AuthMethod] = codec.SHAPES[AuthMethod]
_RULE: Shape[BindingRule] = codec.SHAPES[BindingRule]


def freeze(tables: Tables) -> Callable[[], Iterator[bytes]]:
    """Copy references to all records. Return the function that encodes the copies, a few hundred rows at a time.

    It does so once, and lets go of the records meanwhile: a restore may have left it the only owner of all of them.
    """
    header = _header(tables)
    kv, catalog = tables.kv, tables.catalog
    entries = list(kv.under("").rows.lists)
    hosts = [host.hold() for host in catalog.all_hosts()]
    kv_gone = kv.gone.hold()
    indexes = [
        sorted_pairs_of(catalog.node_indexes),
        catalog.nodes_gone.hold(),
        sorted_pairs_of(catalog.service_indexes),
        catalog.services_gone.hold(),
    ]
    results = tables.results.copy()
    of_the_cluster = _cluster_sections(tables)
    of_sessions = _session_sections(tables)
    prepared = _in_order(_PREPARED, tables.prepared.queries)
    of_acl = _acl_sections(tables)
    of_times = _time_sections(tables, hosts)
    departures = tables.departures.hold()

    def encode() -> Iterator[bytes]:
        sections: list[Iterator[Any]] = [
            map(_ENTRY.row, _taken_off(entries)),
            kv_gone,
            (_NODE.row(node) for node, *_ in hosts),
            (_SERVICE.row(service) for _, services, *_ in hosts for service in services),
            (_CHECK.row(check) for _, _, checks, _ in hosts for check in checks),
            *indexes,
            ((request_id, *result_row(result)) for request_id, result in results),
            *of_the_cluster,
            *of_sessions,
            prepared,
            *of_acl,
            *of_times,
            departures,
        ]
        yield from _parts(header, sections)
        while hosts:  # To free all at once, or all services of one node, would keep the event loop waiting.
            debris: list[object] = list(hosts.pop())
            while debris:
                free_some(debris)

    return encode


def _taken_off(lists: list[Sequence[Any]]) -> Iterator[Any]:
    """Yield the rows of all lists, and drop each list after its last row."""
    lists.reverse()
    while lists:
        yield from lists.pop()


def _cluster_sections(tables: Tables) -> list[Iterator[Any]]:
    """Copy events, configuration entries, coordinates, autopilot, and the parts of an unfinished restore."""
    return [
        map(_EVENT.row, list(tables.events.rows)),
        _in_order(_CONFIG_ENTRY, tables.config.entries),
        _in_order(_COORDINATE, tables.coordinates.places),
        map(_AUTOPILOT.row, [tables.autopilot.record]),
        _collected_rows(tables.collected),
    ]


def _session_sections(tables: Tables) -> list[Iterator[Any]]:
    """Copy sessions and lock delays now, and sort them when they are encoded."""
    delays = sorted_pairs_of(tables.sessions.delays)
    return [
        _in_order(_SESSION, tables.sessions.sessions),
        ((name, delay.delay_ns, delay.index) for name, delay in delays),
    ]


def _acl_sections(tables: Tables) -> list[Iterator[Any]]:
    """Copy all records of access control. They are left out until a command of it was applied."""
    if not tables.acl.is_used:
        return [iter(()) for _ in range(ACL_SECTIONS)]
    acl, logins = tables.acl, tables.acl.logins
    return [
        _in_order(_TOKEN, acl.tokens),
        _in_order(_POLICY, acl.policies),
        _in_order(_ROLE, acl.roles),
        _in_order(_METHOD, logins.methods),
        _in_order(_RULE, logins.rules),
    ]


def _in_order(shape: Shape[Any], records: dict[Any, Any]) -> Iterator[Any]:
    """Copy records now, and sort them by their keys when they are encoded."""
    return (shape.row(record) for _, record in sorted_pairs_of(records))


def _time_sections(
    tables: Tables, hosts: list[tuple[Node, list[Service], list[Check], dict[str, int]]]
) -> list[Iterator[Any]]:
    """Copy the times of commands, checks and locks. They are left out until a log entry had a time."""
    if not tables.times.now:
        return [iter(()) for _ in range(3)]
    held = [names.copy() for names in tables.kv.held.values()]

    def check_rows() -> Iterator[Any]:
        for node, _, _, times in hosts:
            yield from ((fold(node.name), check_id, times[check_id]) for check_id in sorted(times))

    def lock_rows() -> Iterator[Any]:
        taken = ((name, *when) for names in held for name, when in names.items() if when is not None)
        yield from sorted(taken)

    return [iter(tables.times.pairs()), check_rows(), lock_rows()]


def _collected_rows(collected: CollectedParts | None) -> Iterator[tuple[Any, ...]]:
    if collected is not None:
        yield collected.id, b"", collected.index
        for chunk in collected.chunks:
            yield "", chunk, 0


def _header(tables: Tables) -> tuple[int, ...]:
    """Return the counters.

    The level is left out while it is 1, so that releases without levels can read the dump. So are the numbers of access
    control while it was never used, and the number of the last change to auth methods while there was none. The time
    is left out until a log entry had one.
    """
    kv, catalog = tables.kv, tables.catalog
    counters = catalog.counters
    acl = tables.acl
    time = (tables.times.now,) if tables.times.now else ()
    of_acl = (acl.changed, MODES.index(acl.mode), acl.bootstrapped) if acl.is_used or time else ()
    of_logins = (acl.logins.changed,) if acl.logins.changed or time else ()
    level = () if tables.level == 1 and not of_acl else (tables.level,)
    return (
        tables.index,
        kv.changed,
        kv.gone.floor,
        counters.nodes,
        counters.services,
        counters.checks,
        catalog.nodes_gone.floor,
        catalog.services_gone.floor,
        tables.results.floor,
        tables.events.fired,
        tables.events.changed,
        tables.config.changed,
        tables.coordinates.changed,
        tables.sessions.changed,
        tables.sessions.keeper,
        tables.sessions.delays_changed,
        tables.prepared.changed,
        *level,
        *of_acl,
        *of_logins,
        *time,
    )


def _parts(header: Sequence[int], sections: Iterable[Iterator[Any]]) -> Iterator[bytes]:
    pack = codec.new_packer()  # a packer of this thread's own
    array_of = msgpack.Packer().pack_array_header
    yield bytes((codec.VERSION,))
    yield pack(header)
    count = 0
    for number, rows in enumerate(sections):
        for piece in _slices(map(pack, rows)):
            count += len(piece)
            yield b"".join([array_of(2), pack(number), array_of(len(piece)), *piece])
    yield pack((END, count))


def _slices(rows: Iterator[bytes]) -> Iterator[list[bytes]]:
    """Cut packed rows into pieces of at most ROWS_PER_SLICE and BYTES_PER_SLICE, or of one row."""
    piece: list[bytes] = []
    size = 0
    for row in rows:
        size += len(row)
        if piece and (size > BYTES_PER_SLICE or len(piece) == ROWS_PER_SLICE):
            yield piece
            piece, size = [], len(row)
        piece.append(row)
    if piece:
        yield piece

"""Queries for what an operator looks at first: the state of each service, and who holds which lock."""

from collections.abc import Iterator, Sequence
from typing import Final

from raftreg.model import Check, KVEntry, Node, Service, Session
from raftreg.state.catalog import ServiceRow as ServiceRow
from raftreg.state.changes import CHECKS, NODES, SERVICES, SESSIONS, Found, Topic, fold
from raftreg.state.machine import State
from raftreg.state.queries import Lasting
from raftreg.state.rows import Entry, NodeRows
from raftreg.state.times import Times

# The fencing token is the number of the command that took the lock. Its time is in milliseconds, None if unknown.
LockRow = tuple[KVEntry, Session, int, int | None]
ReasonsRow = tuple[Node, Service, tuple[Check, ...], int | None, tuple[int | None, ...]]
_AT_ONCE: Final = 500  # instances, whose rows take a millisecond


class CatalogChange(Lasting, frozen=True):
    """Nothing, with the index of the last change of any node, service or check. For reads that wait for one."""

    def topics(self) -> tuple[Topic, ...]:
        return (SERVICES, NODES, CHECKS)

    def index(self, state: State) -> int:
        counters = state.catalog.counters
        return max(counters.services, counters.nodes, counters.checks)

    def run(self, state: State) -> Found[None]:
        return Found(self.index(state), None)


class ServiceOverview(Lasting, frozen=True):
    """The named services that exist, each with its instances; without names all services, by name."""

    names: tuple[str, ...] = ()

    def topics(self) -> tuple[Topic, ...]:
        return tuple(("service", fold(name)) for name in self.names) or (SERVICES, NODES, CHECKS)

    def index(self, state: State) -> int:
        if self.names:
            return max(map(state.catalog.service_index, self.names))
        return CatalogChange().index(state)

    def run(self, state: State) -> Found[tuple[ServiceRow, ...]]:
        catalog = state.catalog
        rows = map(catalog.row, self.names or sorted(catalog.service_indexes))
        return Found(self.index(state), tuple(filter(None, rows)))


def prepare(state: State) -> Iterator[None]:
    """Compute the rows of all services in steps, so that the query for all of them is short."""
    names = [name for name in state.catalog.service_indexes if name not in state.catalog.rows]
    instances = 0
    for name in names:
        row = state.catalog.row(name)
        instances += 1 if row is None else len(row[2])
        if instances >= _AT_ONCE:
            instances = 0
            yield


class HeldLocks(Lasting, frozen=True):
    """The locked keys in order, each with the session that holds it."""

    def topics(self) -> tuple[Topic, ...]:
        return (("kv-under", ""), SESSIONS)

    def index(self, state: State) -> int:
        return max(state.kv.locks_changed, state.sessions.changed)

    def run(self, state: State) -> Found[tuple[LockRow, ...]]:
        entries, sessions = state.kv.entries, state.sessions.sessions
        held = sorted((name, holder) for holder, names in state.kv.held.items() for name in names)
        rows: list[LockRow] = []
        for name, holder in held:
            entry = entries[name]
            index, time = state.kv.held[holder][name] or (entry.modify_index, None)
            rows.append(
                (entry, sessions[holder], index, state.times.corrected(time or 0) or state.times.of(index))
            )
        return Found(self.index(state), tuple(rows))


class ServiceReasons(Lasting, frozen=True):
    """The instances of a service, each with the times since when it is registered and its checks have their status.

    Times are in milliseconds, None if they are unknown.
    """

    name: str

    def topics(self) -> tuple[Topic, ...]:
        return (("service", fold(self.name)),)

    def index(self, state: State) -> int:
        return state.catalog.service_index(self.name)

    def run(self, state: State) -> Found[Sequence[ReasonsRow]]:
        parts = [
            (host.node, host.node_checks, host.since.copy(), state.times, [host.entries[one] for one in ids])
            for host, ids in state.catalog.instances(self.name)
        ]
        return Found(self.index(state), Reasons(parts))


class Reasons(NodeRows[tuple[Node, tuple[Check, ...], dict[str, int], Times, Sequence[Entry]], ReasonsRow]):
    """The rows of `ServiceReasons`."""

    __slots__ = ()

    @staticmethod
    def _rows(
        part: tuple[Node, tuple[Check, ...], dict[str, int], Times, Sequence[Entry]],
    ) -> Iterator[ReasonsRow]:
        node, common, known, times, entries = part
        for service, own in entries:
            checks = common + own
            since = tuple(
                [times.corrected(known.get(check.id, 0)) or times.of(check.modify_index) for check in checks]
            )
            yield node, service, checks, times.of(service.create_index), since

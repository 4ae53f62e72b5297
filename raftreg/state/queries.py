"""Queries on keys, the catalog and sessions. They are pure and hashable. Other features define theirs in `features`.

`topics` names the topics that a blocking query waits on. `run` returns the value and the index of the command that last
changed it. Tuples are sorted by node name, then by ID; keys by their bytes. Node and service names ignore case.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final, Protocol, TypeVar

from raftreg.model import FAULTS, Check, KVEntry, Node, Service, Session
from raftreg.model.instances import Instance
from raftreg.state import transactions
from raftreg.state.catalog import ServiceRow, instances_of, services_of
from raftreg.state.changes import (
    CHECKS,
    EVERYTHING,
    LOCK_DELAYS,
    MANY_DELAYS,
    NODES,
    SERVICES,
    SESSIONS,
    Topic,
    fold,
)
from raftreg.state.commands import TxnOperation, TxnOutcome
from raftreg.state.features.config_entries import CONFIG
from raftreg.state.index_times import Times
from raftreg.state.instance_lookup import checks_called, services_called
from raftreg.state.kv import Keys
from raftreg.state.lazy_rows import Entry, NodeRows, PairRows
from raftreg.state.machine import State
from raftreg.state.query_base import CacheableQuery, Indexed, QueryResult
from raftreg.state.sessions import LockDelay
from raftreg.state.tombstones import as_name, as_text
from raftreg.structs import FrozenStruct

T_co = TypeVar("T_co", covariant=True)


# The fencing token is the number of the command that took the lock. Its time is in milliseconds, None if unknown.
LockRow = tuple[KVEntry, Session, int, int | None]
ReasonsRow = tuple[Node, Service, tuple[Check, ...], int | None, tuple[int | None, ...]]
_AT_ONCE: Final = 500  # instances, whose rows take a millisecond


class StateQuery(Protocol[T_co]):
    """A query on the state. It is hashable, so it can be a cache key."""

    def topics(self) -> tuple[Topic, ...]:
        """Return the topics to wait on. Whenever the result or its index changes, one of them is notified."""

    def run(self, state: State) -> QueryResult[T_co]:
        """Return the current result."""


# --- What a query on the catalog depends on. Services without an address have that of their node.


class _NodeQuery:
    __slots__ = ()
    node: str

    def topics(self) -> tuple[Topic, ...]:
        return (("node", fold(self.node)),)

    def index(self, state: State) -> int:
        return state.catalog.node_index(self.node)


class _ServiceQuery:
    __slots__ = ()
    name: str

    def topics(self) -> tuple[Topic, ...]:
        return (("service", fold(self.name)),)

    def index(self, state: State) -> int:
        return state.catalog.service_index(self.name)


class _InstancesQuery:
    __slots__ = ()

    def topics(self) -> tuple[Topic, ...]:
        return (SERVICES, NODES)

    def index(self, state: State) -> int:
        counters = state.catalog.counters
        return max(counters.services, counters.nodes)


class _CatalogQuery:
    __slots__ = ()

    def topics(self) -> tuple[Topic, ...]:
        return (SERVICES, NODES, CHECKS)

    def index(self, state: State) -> int:
        counters = state.catalog.counters
        return max(counters.services, counters.nodes, counters.checks)


# --- Queries


class KVGet(Indexed, frozen=True):
    """One key. An absent key has the index of the whole table, but only its creation is notified."""

    key: str

    def topics(self) -> tuple[Topic, ...]:
        return (("kv", self.key),)

    def index(self, state: State) -> int:
        entry = state.kv.get(self.key)
        return state.kv.changed if entry is None else entry.modify_index

    def run(self, state: State) -> QueryResult[KVEntry | None]:
        entry = state.kv.get(self.key)
        return QueryResult(state.kv.changed if entry is None else entry.modify_index, entry)


class KVList(FrozenStruct, frozen=True):
    """The entries under a prefix. See `KVTable.index_under` for the index."""

    prefix: str

    def topics(self) -> tuple[Topic, ...]:
        return (("kv-under", self.prefix),)

    def run(self, state: State) -> QueryResult[Sequence[KVEntry]]:
        found = state.kv.under(self.prefix)
        return QueryResult(state.kv.index_under(self.prefix, found), found.rows)


class KVKeys(FrozenStruct, frozen=True):
    """The unique keys under a prefix, each cut after the first separator that follows the prefix."""

    prefix: str
    separator: str = ""

    def topics(self) -> tuple[Topic, ...]:
        return (("kv-under", self.prefix),)

    def run(self, state: State) -> QueryResult[Keys]:
        found = state.kv.under(self.prefix)
        names = Keys(found.names, len(as_name(self.prefix)), as_name(self.separator))
        return QueryResult(state.kv.index_under(self.prefix, found), names)


class Nodes(CacheableQuery, frozen=True):
    def topics(self) -> tuple[Topic, ...]:
        return (NODES,)

    def index(self, state: State) -> int:
        return state.catalog.counters.nodes

    def run(self, state: State) -> QueryResult[tuple[Node, ...]]:
        return QueryResult(self.index(state), tuple(host.node for host in state.catalog.all_hosts()))


class NodeServices(_NodeQuery, CacheableQuery, frozen=True):
    """A node and its services, or None."""

    node: str

    def run(self, state: State) -> QueryResult[tuple[Node, tuple[Service, ...]] | None]:
        host = state.catalog.host(self.node)
        index = self.index(state)
        if host is None:
            return QueryResult(index, None)
        return QueryResult(index, (host.node, tuple(host.listed_services)))


class ServiceTags(CacheableQuery, frozen=True):
    """Service names with the sorted, unique tags of all their instances.

    With `node_meta`, only instances on nodes that have all these pairs are included.
    """

    node_meta: tuple[tuple[str, str], ...] = ()

    def topics(self) -> tuple[Topic, ...]:
        return (SERVICES, NODES) if self.node_meta else (SERVICES,)

    def index(self, state: State) -> int:
        counters = state.catalog.counters
        return max(counters.services, counters.nodes) if self.node_meta else counters.services

    def run(self, state: State) -> QueryResult[dict[str, tuple[str, ...]]]:
        tags: dict[str, set[str]] = {} if self.node_meta else state.catalog.tags()
        for host in state.catalog.all_hosts() if self.node_meta else ():
            meta = host.node.meta or {}
            if all(meta.get(key) == value for key, value in self.node_meta):
                for name, given in {(service.name, service.tags) for service in host.listed_services}:
                    tags.setdefault(name, set()).update(given or ())
        return QueryResult(self.index(state), {name: tuple(sorted(tags[name])) for name in sorted(tags)})


class ServiceNodes(_ServiceQuery, CacheableQuery, frozen=True):
    """The instances of a service, each with its node."""

    name: str

    def run(self, state: State) -> QueryResult[Sequence[tuple[Node, Service]]]:
        return QueryResult(self.index(state), services_of(state.catalog.instances(self.name)))


class ServiceHealth(_ServiceQuery, CacheableQuery, frozen=True):
    """The instances of a service, each with its node and its checks: the node's, then its own."""

    name: str

    def run(self, state: State) -> QueryResult[Sequence[Instance]]:
        return QueryResult(self.index(state), instances_of(state.catalog.instances(self.name)))


class NodeChecks(_NodeQuery, CacheableQuery, frozen=True):
    """All checks on a node, including those of its services, each with the node."""

    node: str

    def run(self, state: State) -> QueryResult[Sequence[tuple[Node, Check]]]:
        host = state.catalog.host(self.node)
        index = self.index(state)
        return QueryResult(index, PairRows([] if host is None else [(host.node, host.listed_checks.copy())]))


class ServiceChecks(_ServiceQuery, CacheableQuery, frozen=True):
    """The checks of a service's instances, without those of their nodes, each with the node."""

    name: str

    def run(self, state: State) -> QueryResult[Sequence[tuple[Node, Check]]]:
        parts = []
        for host, service_ids in state.catalog.instances(self.name):
            parts.append((host.node, list(chain.from_iterable(map(host.checks_of, service_ids)))))
        return QueryResult(self.index(state), PairRows(parts))


class StateChecks(CacheableQuery, frozen=True):
    """The checks with a status, or all for "any", each with its node."""

    state: str

    def topics(self) -> tuple[Topic, ...]:
        return (CHECKS, NODES)

    def index(self, state: State) -> int:
        counters = state.catalog.counters
        return max(counters.checks, counters.nodes)

    def run(self, state: State) -> QueryResult[Sequence[tuple[Node, Check]]]:
        hosts = state.catalog.all_hosts()
        if self.state == "any":
            return QueryResult(
                self.index(state), PairRows([(host.node, host.listed_checks.copy()) for host in hosts])
            )
        return QueryResult(
            self.index(state), PairRows([(host.node, host.checks_in(self.state)) for host in hosts])
        )


class CheckById(_NodeQuery, FrozenStruct, frozen=True):
    """One check of a node, or None."""

    node: str
    check_id: str

    def run(self, state: State) -> QueryResult[Check | None]:
        host = state.catalog.host(self.node)
        index = self.index(state)
        return QueryResult(index, None if host is None else host.checks.get(self.check_id))


class AllChecks(CacheableQuery, frozen=True):
    def topics(self) -> tuple[Topic, ...]:
        return (CHECKS,)

    def index(self, state: State) -> int:
        return state.catalog.counters.checks

    def run(self, state: State) -> QueryResult[tuple[Check, ...]]:
        hosts = state.catalog.all_hosts()
        return QueryResult(
            self.index(state), tuple(chain.from_iterable(host.listed_checks for host in hosts))
        )


class ServicesById(FrozenStruct, frozen=True):
    """The services of that id on any node, for requests that any node may receive."""

    service_id: str

    def topics(self) -> tuple[Topic, ...]:
        return (SERVICES,)

    def run(self, state: State) -> QueryResult[tuple[Service, ...]]:
        hosts = state.catalog.hosts_with_service(self.service_id)
        return QueryResult(
            state.catalog.counters.services, tuple(host.services[self.service_id] for host in hosts)
        )


class ChecksById(FrozenStruct, frozen=True):
    """The checks of that id on any node, for requests that any node may receive."""

    check_id: str

    def topics(self) -> tuple[Topic, ...]:
        return (CHECKS,)

    def run(self, state: State) -> QueryResult[tuple[Check, ...]]:
        hosts = state.catalog.hosts_with_check(self.check_id)
        return QueryResult(state.catalog.counters.checks, tuple(host.checks[self.check_id] for host in hosts))


class HostInstances(FrozenStruct, frozen=True):
    """The instances of the application host with a folded address, each with its node."""

    address: str

    def topics(self) -> tuple[Topic, ...]:
        return (SERVICES, NODES)

    def run(self, state: State) -> QueryResult[tuple[tuple[Node, Service], ...]]:
        catalog = state.catalog
        rows = tuple((host.node, service) for host, service in catalog.instances_on(self.address))
        return QueryResult(max(catalog.counters.services, catalog.counters.nodes), rows)


class InstanceById(_NodeQuery, FrozenStruct, frozen=True):
    """One service of a node with the node's checks and its own, or None."""

    node: str
    service_id: str

    def run(self, state: State) -> QueryResult[Instance | None]:
        host = state.catalog.host(self.node)
        index = self.index(state)
        exists = host is not None and self.service_id in host.services
        return QueryResult(index, host.instance(self.service_id) if host is not None and exists else None)


class AllInstances(_InstancesQuery, CacheableQuery, frozen=True):
    """The instances of all services, each with its node."""

    def run(self, state: State) -> QueryResult[Sequence[tuple[Node, Service]]]:
        hosts = state.catalog.all_hosts()
        return QueryResult(
            self.index(state), PairRows([(host.node, host.listed_services.copy()) for host in hosts])
        )


class ServicesCalled(_InstancesQuery, FrozenStruct, frozen=True):
    """The services that a client's ID refers to, each with its address, least recently changed first."""

    name: str

    def run(self, state: State) -> QueryResult[tuple[tuple[str, Service], ...]]:
        return QueryResult(self.index(state), tuple(services_called(state.catalog, self.name)))


class ChecksCalled(_CatalogQuery, FrozenStruct, frozen=True):
    """The checks that a client's ID refers to, each with its address, sorted by their service's last change."""

    name: str

    def run(self, state: State) -> QueryResult[tuple[tuple[str, Check], ...]]:
        return QueryResult(self.index(state), tuple(checks_called(state.catalog, self.name)))


class EveryHost(_InstancesQuery, FrozenStruct, frozen=True):
    """Every node with its services, for lookups by address."""

    def run(self, state: State) -> QueryResult[tuple[tuple[Node, tuple[Service, ...]], ...]]:
        hosts = tuple(
            (host.node, tuple(host.services[key] for key in sorted(host.services)))
            for host in state.catalog.all_hosts()
        )
        return QueryResult(self.index(state), hosts)


class ConnectNodes(_InstancesQuery, FrozenStruct, frozen=True):
    """The proxies whose destination is the service `name`, and its Connect-native instances.

    Only `Service.extra` is examined, so any service may be a proxy.
    """

    name: str

    def run(self, state: State) -> QueryResult[Sequence[tuple[Node, Service]]]:
        """Return the instances by name, node and id."""
        return QueryResult(self.index(state), services_of(state.catalog.meshed(self.name)))


class MeshedAt(_InstancesQuery, FrozenStruct, frozen=True):
    """The proxies and Connect-native instances at an address, in no order."""

    address: str

    def run(self, state: State) -> QueryResult[tuple[Service, ...]]:
        """Compare addresses as they are written."""
        return QueryResult(self.index(state), tuple(state.catalog.meshed_at(self.address)))


class ConnectHealth(_CatalogQuery, FrozenStruct, frozen=True):
    """Like ConnectNodes, each instance with its node's checks and its own."""

    name: str

    def run(self, state: State) -> QueryResult[Sequence[Instance]]:
        """Return the instances by name, node and id."""
        return QueryResult(self.index(state), instances_of(state.catalog.meshed(self.name)))


class ChecksSince(FrozenStruct, frozen=True):
    """The checks of a node that changed after an index, by ID in order of change. A removed check is None.

    This saves a reader from scanning all checks. The whole result is None if too many have changed since.
    """

    node: str
    since: int

    def topics(self) -> tuple[Topic, ...]:
        return (("node", fold(self.node)),)

    def run(self, state: State) -> QueryResult[dict[str, Check | None] | None]:
        changes = state.catalog.check_changes
        place = fold(self.node)
        has_overflowed = len(changes) == changes.maxlen and changes[0][0] > self.since
        if has_overflowed or state.catalog.unlisted_check_change > self.since:
            return QueryResult(state.index, None)
        host = state.catalog.host(self.node)
        checks = {} if host is None else host.checks
        ids: dict[str, None] = {}
        for index, where, check_id in reversed(changes):
            if index <= self.since:
                break
            if where == place:
                ids[check_id] = None
        return QueryResult(state.index, {check_id: checks.get(check_id) for check_id in reversed(ids)})


class ChecksAfter(FrozenStruct, frozen=True):
    """The next `count` checks of a node after the given check id ("" for the first ones), in the order of ids."""

    node: str
    check_id: str
    count: int

    def topics(self) -> tuple[Topic, ...]:
        return (("node", fold(self.node)),)

    def run(self, state: State) -> QueryResult[tuple[Check, ...]]:
        host = state.catalog.host(self.node)
        if host is None:
            return QueryResult(state.index, ())
        at = bisect_right(host.ordered_checks, self.check_id)
        ids = host.ordered_checks[at : at + self.count]
        return QueryResult(state.index, tuple(map(host.checks.__getitem__, ids)))


class CatalogChange(_CatalogQuery, CacheableQuery, frozen=True):
    """No value, only the index of the last change to any node, service or check. For blocking queries."""

    def run(self, state: State) -> QueryResult[None]:
        return QueryResult(self.index(state), None)


class ServiceOverview(CacheableQuery, frozen=True):
    """The named services that exist, each with its instances; without names all services, by name."""

    names: tuple[str, ...] = ()

    def topics(self) -> tuple[Topic, ...]:
        return tuple(("service", fold(name)) for name in self.names) or (SERVICES, NODES, CHECKS)

    def index(self, state: State) -> int:
        if self.names:
            return max(map(state.catalog.service_index, self.names))
        return CatalogChange().index(state)

    def run(self, state: State) -> QueryResult[tuple[ServiceRow, ...]]:
        catalog = state.catalog
        rows = map(catalog.row, self.names or sorted(catalog.service_indexes))
        return QueryResult(self.index(state), tuple(filter(None, rows)))


def prepare(state: State) -> Iterator[None]:
    """Fill the cache of service rows in steps, so that a query for all services is fast."""
    names = [name for name in state.catalog.service_indexes if name not in state.catalog.rows]
    instances = 0
    for name in names:
        row = state.catalog.row(name)
        instances += 1 if row is None else len(row[2])
        if instances >= _AT_ONCE:
            instances = 0
            yield


class HeldLocks(CacheableQuery, frozen=True):
    """The locked keys in order, each with the session that holds it."""

    def topics(self) -> tuple[Topic, ...]:
        return (("kv-under", ""), SESSIONS)

    def index(self, state: State) -> int:
        return max(state.kv.locks_changed, state.sessions.changed)

    def run(self, state: State) -> QueryResult[tuple[LockRow, ...]]:
        entries = state.kv.entries
        sessions = state.sessions.sessions
        held = sorted((name, holder) for holder, names in state.kv.held.items() for name in names)
        rows: list[LockRow] = []
        for name, holder in held:
            entry = entries[name]
            index, time = state.kv.held[holder][name] or (entry.modify_index, None)
            rows.append(
                (entry, sessions[holder], index, state.times.corrected(time or 0) or state.times.of(index))
            )
        return QueryResult(self.index(state), tuple(rows))


class ServiceReasons(CacheableQuery, frozen=True):
    """The instances of a service, each with its registration time and the time of each check's last status change.

    Times are in milliseconds, or None if unknown.
    """

    name: str

    def topics(self) -> tuple[Topic, ...]:
        return (("service", fold(self.name)),)

    def index(self, state: State) -> int:
        return state.catalog.service_index(self.name)

    def run(self, state: State) -> QueryResult[Sequence[ReasonsRow]]:
        catalog = state.catalog
        parts = []
        for host, ids in catalog.instances(self.name):
            inherited = {
                check.id: check for one in host.inherited.keys() & ids for check in host.inherited[one]
            }
            since = host.since | {check.id: catalog.changed_at(check) for check in inherited.values()}
            parts.append((host.node, host.node_checks, since, state.times, host.health_entries(ids)))
        return QueryResult(self.index(state), Reasons(parts))


class Reasons(NodeRows[tuple[Node, tuple[Check, ...], dict[str, int], Times, Sequence[Entry]], ReasonsRow]):
    """The rows of `ServiceReasons`."""

    __slots__ = ()

    @staticmethod
    def _rows(
        part: tuple[Node, tuple[Check, ...], dict[str, int], Times, Sequence[Entry]],
    ) -> Iterator[ReasonsRow]:
        node, common, cache, times, entries = part
        for service, own in entries:
            checks = common + own
            since = tuple(
                [times.corrected(cache.get(check.id, 0)) or times.of(check.modify_index) for check in checks]
            )
            yield node, service, checks, times.of(service.create_index), since


class TrafficChange(CacheableQuery, frozen=True):
    """No value, only the index of the last change to an instance, a configuration entry or an injected fault."""

    def topics(self) -> tuple[Topic, ...]:
        return (SERVICES, NODES, CHECKS, CONFIG, ("kv-under", FAULTS))

    def index(self, state: State) -> int:
        # Not `index_under`: without faults that is the index of all keys, which grows with each write.
        faults = max(state.kv.under(FAULTS).newest, state.kv.tombstones.newest_under(as_name(FAULTS)))
        return max(CatalogChange().index(state), state.config.changed, faults)

    def run(self, state: State) -> QueryResult[None]:
        return QueryResult(self.index(state), None)


class SessionById(FrozenStruct, frozen=True):
    """One session, or None. An absent one has the index of the whole table."""

    session_id: str

    def topics(self) -> tuple[Topic, ...]:
        return (("session", self.session_id),)

    def run(self, state: State) -> QueryResult[Session | None]:
        session = state.sessions.get(self.session_id)
        return QueryResult(state.sessions.changed if session is None else session.modify_index, session)


class Sessions(CacheableQuery, frozen=True):
    def topics(self) -> tuple[Topic, ...]:
        return (SESSIONS,)

    def index(self, state: State) -> int:
        return state.sessions.changed

    def run(self, state: State) -> QueryResult[tuple[Session, ...]]:
        return QueryResult(self.index(state), state.sessions.all())


class NodeSessions(FrozenStruct, frozen=True):
    node: str

    def topics(self) -> tuple[Topic, ...]:
        return (SESSIONS,)

    def run(self, state: State) -> QueryResult[tuple[Session, ...]]:
        return QueryResult(state.sessions.changed, state.sessions.on_node(self.node))


class LockDelays(FrozenStruct, frozen=True):
    """The keys with a lock delay, each with its nanoseconds and the index at which it began."""

    def topics(self) -> tuple[Topic, ...]:
        return (LOCK_DELAYS,)

    def run(self, state: State) -> QueryResult[tuple[tuple[str, int, int], ...]]:
        delays = sorted(state.sessions.delays.items())
        rows = tuple((as_text(name), delay.delay_ns, delay.index) for name, delay in delays)
        return QueryResult(state.sessions.delays_changed, rows)


class LockDelayOf(FrozenStruct, frozen=True):
    """The lock delay of one key, or None if it has none."""

    key: str

    def topics(self) -> tuple[Topic, ...]:
        return (("lock-delay", self.key), MANY_DELAYS)

    def run(self, state: State) -> QueryResult[LockDelay | None]:
        delay = state.sessions.delays.get(as_name(self.key))
        return QueryResult(state.sessions.delays_changed if delay is None else delay.index, delay)


class TransactionRead(FrozenStruct, frozen=True):
    """The results of a read-only transaction. Its records hold only names and IDs, so that they are hashable."""

    operations: tuple[TxnOperation, ...]

    def topics(self) -> tuple[Topic, ...]:
        """Return no topics, since no client waits for a transaction."""
        return ()

    def run(self, state: State) -> QueryResult[TxnOutcome]:
        """Return the outcome. The index is that of the state."""
        assert not any(map(transactions.writes, self.operations)), "what writes goes through the log"
        return QueryResult(state.index, transactions.read(state.core, state.index, self.operations))


class RestoreProgress(FrozenStruct, frozen=True):
    """The ID of the restore in progress and the number of its chunks, or None."""

    def topics(self) -> tuple[Topic, ...]:
        return (EVERYTHING,)

    def run(self, state: State) -> QueryResult[tuple[str, int] | None]:
        staged = state.staged
        return QueryResult(state.index, None if staged is None else (staged.id, len(staged.chunks)))


class Nothing(FrozenStruct, frozen=True):
    """A query whose result never changes."""

    def topics(self) -> tuple[Topic, ...]:
        return (("nothing", ""),)

    def run(self, state: State) -> QueryResult[None]:
        return QueryResult(1, None)


class WithConfig(FrozenStruct, frozen=True):
    """Wraps a query for instances, so that its index also rises with the configuration entries merged into them."""

    query: StateQuery[Any]

    def topics(self) -> tuple[Topic, ...]:
        return (*self.query.topics(), CONFIG)

    def run(self, state: State) -> QueryResult[Any]:
        found = self.query.run(state)
        return QueryResult(max(found.index, state.config.changed), found.value)

"""Secondary indexes of the catalog: services and checks by ID, and by the host that registered them."""

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping, Set
from operator import attrgetter
from sys import intern
from typing import Final

from raftreg.model import Check, Node, Service
from raftreg.model.instances import check_source, fold_address, host_of, service_source
from raftreg.state.changes import fold
from raftreg.state.host import Host

MARK: Final = "~"  # between an id and the address that distinguishes its instances on one node
_LOST_NODE_MARK: Final = "@"  # between an id and the name of a lost node, in older releases
_SUFFIXES_MAX: Final = 3  # suffixes that are searched for, which limits the work for any id


IdsByNode = Mapping[str, Set[str]]  # record IDs by folded node name
# A removed service, a removed check with its service, or a removed node check.
Removal = tuple[Host, Service | None, Check | None]
_Places = dict[str, list[tuple[str, str]]]  # sorted pairs of folded node name and service ID
_Index = dict[str, dict[str, set[str]]]


class SourceIndex:
    """Record IDs by source address. The catalog calls `put_*` and `drop_*` before it changes a node's tables.

    A check is indexed only if it has a source of its own. Other checks belong to the source of their service.

    `removed` collects the records that were removed, or taken over by another source. The state machine drains it
    after each command (see `removed_hosts`).
    """

    def __init__(self) -> None:
        self._services: _Index = {}
        self._checks: _Index = {}
        self.removed: list[Removal] = []

    def services(self, source: str) -> IdsByNode:
        """Return the services that a host registered. The result changes with the catalog."""
        return self._services.get(source, {})

    def checks(self, source: str) -> IdsByNode:
        """Return the checks that a host registered for a node, or for another host's service."""
        return self._checks.get(source, {})

    def put_service(self, host: Host, service: Service) -> None:
        """Index a service that is about to be added or replaced."""
        old = host.services.get(service.id)
        source = service_source(service)
        if old is not None:
            if service_source(old) == source:
                return
            self.drop_service(host, old)
            self.removed += [(host, old, check) for check in host.checks_of(old.id)]
        _add(self._services, source, service)

    def drop_service(self, host: Host, service: Service) -> None:
        """Forget a service that is about to be removed."""
        _remove(self._services, service_source(service), service)
        self.removed.append((host, service, None))

    def put_check(self, host: Host, check: Check) -> None:
        """Index a check that is about to be added or replaced."""
        old = host.checks.get(check.id)
        source = check_source(check)
        if old is not None:
            if check_source(old) == source and old.service_id == check.service_id:
                return
            self.drop_check(host, old)
        _add(self._checks, source, check)

    def drop_check(self, host: Host, check: Check) -> None:
        """Forget a check that is about to be removed."""
        _remove(self._checks, check_source(check), check)
        self.removed.append((host, host.services.get(check.service_id), check))


def _add(index: _Index, source: str, record: Service | Check) -> None:
    if source:
        index.setdefault(source, {}).setdefault(fold(record.node), set()).add(record.id)


def _remove(index: _Index, source: str, record: Service | Check) -> None:
    if source:
        by_node = index[source]
        node = fold(record.node)
        by_node[node].remove(record.id)
        if not by_node[node]:
            del by_node[node]
        if not by_node:
            del index[source]


def hosts_of(node: Node, service: Service) -> tuple[str, ...]:
    """Return the hosts whose checks apply to an instance: the one that registered it, and the one at its address."""
    source = service_source(service)
    address = fold_address(service.address or node.address)
    return (address,) if source in ("", address) else (source, address)


class HostIndex:
    """The instances and the host checks of each application host, by its folded address (see `host_checks`)."""

    def __init__(self) -> None:
        self.checks: dict[str, tuple[Check, ...]] = {}  # sorted by ID and node
        self._by_address: _Places = {}
        # Instances without an address are found through their node, so that it can change its address cheaply.
        self._by_node: _Places = {}
        self._nodes_at: dict[str, set[str]] = {}

    def instances(self, address: str) -> list[tuple[str, str]]:
        """Return the folded node name and the ID of each of a host's instances, sorted."""
        places = list(self._by_address.get(address, ()))
        for node in self._nodes_at.get(address, ()):
            places += self._by_node.get(node, ())
        return sorted(dict.fromkeys(places))

    def add_node(self, address: str, name: str) -> None:
        self._nodes_at.setdefault(address, set()).add(name)

    def remove_node(self, address: str, name: str) -> None:
        self._nodes_at[address].remove(name)
        if not self._nodes_at[address]:
            del self._nodes_at[address]

    def add_instance(self, service: Service) -> None:
        for table, key in self._keys(service):
            insort(table.setdefault(key, []), (intern(fold(service.node)), service.id))

    def remove_instance(self, service: Service) -> None:
        for table, key in self._keys(service):
            places = table[key]
            del places[bisect_left(places, (fold(service.node), service.id))]
            if not places:
                del table[key]

    def _keys(self, service: Service) -> Iterator[tuple[_Places, str]]:
        if not service.address:
            yield self._by_node, fold(service.node)
        for address in {service_source(service), fold_address(service.address)} - {""}:
            yield self._by_address, address

    def add_check(self, check: Check) -> None:
        checks = (*self.checks.get(host_of(check), ()), check)
        self.checks[host_of(check)] = tuple(sorted(checks, key=attrgetter("id", "node")))

    def remove_check(self, check: Check) -> None:
        others = tuple(other for other in self.checks.pop(host_of(check)) if other != check)
        if others:
            self.checks[host_of(check)] = others

    def update_inherited(self, host: Host, service: Service) -> None:
        """Store with an instance the host checks that apply to it, so that lookups need not search for them."""
        checks: tuple[Check, ...] = ()
        for address in hosts_of(host.node, service) if self.checks else ():
            checks += self.checks.get(address, ())
        if checks:
            host.inherited[service.id] = checks
        else:
            host.inherited.pop(service.id, None)


class IdIndex:
    """Folded node names by record ID. They are sorted only on lookup, so thousands of nodes may share an ID."""

    def __init__(self) -> None:
        self._nodes_by_id: dict[str, set[str]] = {}
        self._suffixed_ids: dict[str, set[str]] = {}  # ids with a suffix, by the part before it

    def add(self, record_id: str, place: str) -> None:
        places = self._nodes_by_id.get(record_id)
        if places is not None:
            places.add(place)
            return
        self._nodes_by_id[record_id] = {place}
        for head in _base_ids(record_id):
            self._suffixed_ids.setdefault(head, set()).add(record_id)

    def remove(self, record_id: str, place: str) -> None:
        places = self._nodes_by_id[record_id]
        places.discard(place)
        if places:
            return
        del self._nodes_by_id[record_id]
        for head in _base_ids(record_id):
            self._suffixed_ids[head].discard(record_id)
            if not self._suffixed_ids[head]:
                del self._suffixed_ids[head]

    def of(self, record_id: str) -> list[str]:
        """Return the sorted nodes that have a record with this ID."""
        return sorted(self._nodes_by_id.get(record_id, ()))

    def unique_node(self, record_id: str) -> str | None:
        """Return the node of the record with this ID, if no other record has the ID, with or without a suffix."""
        places = self._nodes_by_id.get(record_id)
        if places is None or len(places) > 1 or record_id in self._suffixed_ids:
            return None
        return next(iter(places))

    def like(self, record_id: str) -> list[str]:
        """Return the ID if a record has it, followed by the sorted IDs that add a suffix to it."""
        suffixed_ids = sorted(self._suffixed_ids.get(record_id, ()))
        return [record_id, *suffixed_ids] if record_id in self._nodes_by_id else suffixed_ids


def _base_ids(record_id: str) -> list[str]:
    """Return the part before each suffix that the ID may have."""
    heads = []
    for _ in range(_SUFFIXES_MAX):
        end = max(record_id.rfind(MARK), record_id.rfind(_LOST_NODE_MARK))
        if end < 0:
            break
        record_id = record_id[:end]
        heads.append(record_id)
    return heads

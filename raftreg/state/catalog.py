"""The tables of nodes, services and checks, with their indexes. `registration` validates the writes."""

from bisect import insort
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from raftreg.model import Check, Node, Service
from raftreg.model.instances import Instance, fold_address, host_of
from raftreg.state.catalog_indexes import HostIndex, IdIndex, SourceIndex
from raftreg.state.changes import CHECKS, DELETE, NODES, SERVICES, SET, Changes, fold
from raftreg.state.host import NODE_LEVEL as NODE_LEVEL
from raftreg.state.host import Host as Host
from raftreg.state.host import remove
from raftreg.state.lazy_rows import InstanceRows, PairRows
from raftreg.state.silence import SilenceIndex
from raftreg.state.sizes import check_size, node_size, service_growth, service_size
from raftreg.state.tombstones import Tombstones, as_name
from raftreg.structs import MutableStruct

_EAGER_ROWS_MAX: Final = 500  # instances, whose rows take a quarter of a millisecond
CHECK_CHANGES_MAX: Final = 4_096  # a reader that missed more reads all checks, in pages
_LISTED_NAMES_MAX: Final = 1024  # characters
# The fields by which lookups find a service without Connect.
_lookup_fields: Final = attrgetter("name", "tags", "extra")
ServiceIds = dict[str, list[str]]  # the ids of a service's instances in order, by folded node name
ServiceRow = tuple[str, int, Sequence[Instance]]  # name, index of the last change, instances by node and id


class Counters(MutableStruct):
    """The index of the last change to each table."""

    nodes: int = 1
    services: int = 1
    checks: int = 1


class Catalog:
    """Nodes, services and checks.

    Node and service names are case-insensitive. Every `put` and `drop` keeps the indexes up to date, and records in
    `changes` which query results have changed. `put` expects a record whose modify_index is `changes.index`.
    """

    def __init__(self, nodes_gone: Tombstones, services_gone: Tombstones, counters: Counters) -> None:
        self.hosts: dict[str, Host] = {}  # by folded node name
        self.counters = counters
        self.size_bytes = 0  # of all records, see `raftreg.state.sizes`
        self.nodes_gone = nodes_gone
        self.services_gone = services_gone
        self.node_indexes: dict[str, int] = {}  # last change of anything on the node, by folded name
        self.service_indexes: dict[str, int] = {}  # last change of anything about the service, by folded name
        self.name_of_id: dict[str, str] = {}  # folded node name by node id
        self._names: list[str] = []  # of all nodes, folded, in order
        self._instances: dict[str, ServiceIds] = {}  # by folded name
        # By folded name: how many instances have the same name, as it was registered, and tags.
        self._tags: dict[str, Counter[tuple[str, tuple[str, ...]]]] = defaultdict(Counter)
        self.rows: dict[str, ServiceRow] = {}  # by folded name, computed when a query needs them
        # Connect proxies and Connect-native services, by the folded name of the service behind them and their own.
        self._connect_by_name: dict[str, dict[str, ServiceIds]] = {}
        # The same by their address, "" for that of their node.
        self._connect_by_address: dict[str, ServiceIds] = {}
        self.sources = SourceIndex()
        self.host_index = HostIndex()
        self.service_nodes = IdIndex()
        self.check_nodes = IdIndex()
        self.silence = SilenceIndex()
        # The latest check changes: index, folded node name, check id.
        self.check_changes: deque[tuple[int, str, str]] = deque(maxlen=CHECK_CHANGES_MAX)
        # The index of the last change that is omitted because its names are too long.
        self.unlisted_check_change = 0

    # Lookups.

    def host(self, node_name: str) -> Host | None:
        return self.hosts.get(node_name.lower())

    def all_hosts(self) -> Iterator[Host]:
        """Return all nodes, ordered by name."""
        return map(self.hosts.__getitem__, self._names)

    def instances(self, service_name: str) -> Iterator[tuple[Host, list[str]]]:
        """Return the nodes that have instances of a service, sorted by name, each with its sorted instance IDs."""
        return self._by_host(self._instances.get(fold(service_name), {}))

    def instances_on(self, address: str) -> Iterator[tuple[Host, Service]]:
        """Yield the instances of the application host with this folded address."""
        for name, service_id in self.host_index.instances(address):
            host = self.hosts[name]
            yield host, host.services[service_id]

    def changed_at(self, check: Check) -> int:
        """Return the time of a check's last status change, or 0 if it is unknown."""
        host = self.host(check.node)
        return 0 if host is None else host.since.get(check.id, 0)

    def meshed(self, service_name: str) -> Iterator[tuple[Host, list[str]]]:
        """Like `instances`, for the Connect proxies and the Connect-native instances of a service.

        They are sorted by their own service name and then by node, so a node appears once for each such name.
        """
        by_name = self._connect_by_name.get(fold(service_name), {})
        for name in sorted(by_name):
            yield from self._by_host(by_name[name])

    def meshed_at(self, address: str) -> Iterator[Service]:
        """Yield all proxies and Connect-native instances at an address."""
        for host, service_ids in self._by_host(self._connect_by_address.get(address, {})):
            yield from map(host.services.__getitem__, service_ids)
        if address:
            for host, service_ids in self._by_host(self._connect_by_address.get("", {})):
                if host.node.address == address:
                    yield from map(host.services.__getitem__, service_ids)

    def _by_host(self, places: ServiceIds) -> Iterator[tuple[Host, list[str]]]:
        return ((self.hosts[name], places[name]) for name in sorted(places))

    def row(self, service_name: str) -> ServiceRow | None:
        """Return a service with all its instances, or None. The result is cached until the service changes."""
        name = fold(service_name)
        row = self.rows.get(name)
        if row is None and name in self._instances:
            found = instances_of(self.instances(name))
            row = self.rows[name] = next(iter(found))[1].name, self.service_index(name), found
        return row

    def tags(self) -> dict[str, set[str]]:
        """Return the tags of all instances of each service, by the service name as it was registered."""
        found: dict[str, set[str]] = {}
        for given in self._tags.values():
            for name, tags in given:
                found.setdefault(name, set()).update(tags)
        return found

    def hosts_with_service(self, service_id: str) -> list[Host]:
        """Return the nodes that have a service of that id, ordered by name."""
        return [self.hosts[name] for name in self.service_nodes.of(service_id)]

    def hosts_with_check(self, check_id: str) -> list[Host]:
        """Return the nodes that have a check of that id, ordered by name."""
        return [self.hosts[name] for name in self.check_nodes.of(check_id)]

    def node_index(self, node_name: str) -> int:
        """Return the index of the last change to anything on the node.

        For a deleted node, at least that of the deletion.
        """
        name = fold(node_name)
        return self.node_indexes.get(name) or max(1, self.nodes_gone.index(as_name(name)))

    def service_index(self, service_name: str) -> int:
        """Return the index of the last change to the service's instances, their checks or their nodes."""
        name = fold(service_name)
        return self.service_indexes.get(name) or max(1, self.services_gone.index(as_name(name)))

    # Changes. Each method makes one change with all its consequences.

    def put_node(self, changes: Changes, node: Node) -> Host:
        """Add or replace a node."""
        name = fold(node.name)
        host = self.hosts.get(name)
        if host is None:
            host = self._add_host(node)
            self.nodes_gone.forget(as_name(name))
        else:
            self._forget_id(host.node)
            self.size_bytes += node_size(node) - node_size(host.node)
            previous = host.node
            host.put_node(node)
            if previous.address != node.address:
                self._follow_address(changes, host, previous)
        if node.id:
            self.name_of_id[node.id] = name
        self.counters.nodes = changes.index
        changes.records.append(("node", SET, node.name, node.address))
        changes.touch(NODES)
        self._touch_node(changes, name)
        self._touch_services_of(changes, host)
        return host

    def _follow_address(self, changes: Changes, host: Host, previous: Node) -> None:
        """Give the instances without an address of their own to the host at the node's new address."""
        old, new = fold_address(previous.address), fold_address(host.node.address)
        self.host_index.remove_node(old, fold(previous.name))
        self.host_index.add_node(new, fold(previous.name))
        if old not in self.host_index.checks and new not in self.host_index.checks:
            return
        for service in host.listed_services:
            inherited = host.inherited.get(service.id)
            self.host_index.update_inherited(host, service)
            if host.inherited.get(service.id) != inherited:
                self._touch_service_table(changes, SET, service)

    def drop_node(self, changes: Changes, host: Host) -> None:
        """Remove a node with its services and checks.

        They are removed in ID order, because the order of the dicts depends on whether the replica loaded a snapshot.
        """
        for service_id in host.ordered_services.copy():
            self.drop_service(changes, host, host.services[service_id])
        for check in host.take_checks(NODE_LEVEL):
            self.drop_check(changes, host, check)
        for check_id in sorted(host.host_checks):
            self.drop_check(changes, host, host.checks[check_id])
        self.size_bytes -= node_size(host.node)
        name = fold(host.node.name)
        del self.hosts[name]
        self.host_index.remove_node(fold_address(host.node.address), name)
        remove(self._names, name)
        self._forget_id(host.node)
        self.counters.nodes = changes.index
        changes.records.append(("node", DELETE, host.node.name, host.node.address))
        changes.touch(NODES)
        self._touch_node(changes, name)
        del self.node_indexes[name]
        self.nodes_gone.add(as_name(name), changes.index)
        changes.lost.append((name, None))
        changes.gone.append(name)

    def put_service(self, changes: Changes, host: Host, service: Service) -> None:
        """Add or replace a service, and copy its name and tags to its checks."""
        name = fold(service.name)
        old = host.services.get(service.id)
        previous: tuple[str, ...] = ()
        if old is not None and fold(old.name) != name:
            self._drop_instance(changes, old)
            previous = old.id, old.name
        self._add_service(host, service)
        self.services_gone.forget(as_name(name))
        self._touch_service_table(changes, SET, service, previous)
        label = service.name, service.tags
        outdated = [
            one for one in host.checks_of(service.id) if (one.service_name, one.service_tags) != label
        ]
        for check in outdated:
            bound = replace(check, service_name=service.name, service_tags=service.tags)
            self.put_check(changes, host, replace(bound, modify_index=changes.index), regroup=False)
        if outdated:
            host.regroup(service.id)

    def drop_service(self, changes: Changes, host: Host, service: Service) -> None:
        """Remove a service and its checks."""
        checks = host.take_checks(service.id)
        self.silence.remove_instance(checks)
        for check in checks:
            self._remove_check(changes, host, check)
        self.sources.drop_service(host, host.services[service.id])
        self.host_index.remove_instance(host.services[service.id])
        self.size_bytes -= service_size(host.services[service.id])
        host.drop_service(service.id)
        self._forget_service(service)
        self.service_nodes.remove(service.id, fold(service.node))
        self._touch_service_table(changes, DELETE, service)
        self._drop_instance(changes, service)

    def put_check(self, changes: Changes, host: Host, check: Check, *, regroup: bool = True) -> None:
        """Add or replace a check. Its service must exist. For `regroup`, see `Host.put_check`."""
        old = host.checks.get(check.id)
        previous: tuple[str, ...] = ()
        if old is not None and host_of(old) != host_of(check):
            self._record_check(changes, DELETE, old)
            self._touch_check(changes, host, old)
        elif old is not None and old.service_id != check.service_id:
            self._touch_check(changes, host, old)
            previous = old.service_id, old.service_name
        self._add_check(host, check, regroup=regroup)
        old_status = None if old is None else old.status
        if changes.time and old_status != check.status:
            host.note_since(check.id, changes.time)
        self._record_check(changes, SET, check, check.status, old_status, *previous)
        self._touch_check(changes, host, check)
        if check.status == "critical":
            changes.lost.append((fold(check.node), check.id))

    def drop_check(self, changes: Changes, host: Host, check: Check) -> None:
        self.silence.update(host, host.checks[check.id], None)
        self._remove_check(changes, host, check)

    def _remove_check(self, changes: Changes, host: Host, check: Check) -> None:
        self.sources.drop_check(host, host.checks[check.id])
        self.size_bytes -= check_size(host.checks[check.id])
        self._index_host_check(host.checks[check.id], None)
        host.drop_check(check)
        self.check_nodes.remove(check.id, fold(check.node))
        self._record_check(changes, DELETE, check)
        self._touch_check(changes, host, check)
        changes.lost.append((fold(check.node), check.id))

    def _record_check(self, changes: Changes, action: str, check: Check, *details: str | None) -> None:
        """Add the event of a check. A host check gets one per instance, because readers follow nodes or services."""
        subjects = [(check.node, check.id, check.service_id, check.service_name)]
        address = host_of(check)
        if address and self.host_index.instances(address):
            subjects = [(one.node, check.id, one.id, one.name) for _, one in self.instances_on(address)]
        for subject in subjects:
            changes.records.append(("check", action, *subject, *details))

    # Indexes and topics that a change affects.

    def touch(self, changes: Changes, node_name: str, service_name: str | None) -> None:
        """Raise the indexes of a node and a service, whether or not they exist. None means all services of the node."""
        place = fold(node_name)
        host = self.hosts.get(place)
        if host is None:
            self.nodes_gone.add(as_name(place), changes.index)
            changes.touch(("node", place))
        else:
            self._touch_node(changes, place)
        if service_name is None:
            if host is not None:
                self._touch_services_of(changes, host)
        elif (name := fold(service_name)) in self._instances:
            self._touch_service(changes, name)
        else:
            self.services_gone.add(as_name(name), changes.index)
            changes.touch(("service", name))

    def _drop_instance(self, changes: Changes, service: Service) -> None:
        """Remove an instance from the index by service name. The name is removed with its last instance."""
        name = fold(service.name)
        self._touch_service(changes, name)
        _drop_id(self._instances, name, service)
        if name not in self._instances:
            del self.service_indexes[name]
            self.services_gone.add(as_name(name), changes.index)

    def _touch_service_table(
        self, changes: Changes, action: str, service: Service, previous: tuple[str, ...] = ()
    ) -> None:
        place = service.node, service.id, service.name, service.address, service.port, service.tags
        changes.records.append(("service", action, *place, *previous))
        self.counters.services = changes.index
        changes.touch(SERVICES)
        self._touch_node(changes, fold(service.node))
        self._touch_service(changes, fold(service.name))

    def _touch_check(self, changes: Changes, host: Host, check: Check) -> None:
        place = fold(check.node)
        self.counters.checks = changes.index
        if len(place) + len(check.id) <= _LISTED_NAMES_MAX:
            self.check_changes.append((changes.index, place, check.id))
        else:
            self.unlisted_check_change = changes.index
        changes.touch(CHECKS)
        self._touch_node(changes, place)
        service = host.services.get(check.service_id)
        if service is not None:
            self._touch_service(changes, fold(service.name))
        elif address := host_of(check):
            for _, instance in self.instances_on(address):
                self._touch_node(changes, fold(instance.node))
                self._touch_service(changes, fold(instance.name))
        elif check.service_id == NODE_LEVEL:
            self._touch_services_of(changes, host)

    def _touch_services_of(self, changes: Changes, host: Host) -> None:
        if host.node.name in changes.touched_nodes:
            return
        changes.touched_nodes += (host.node.name,)
        for name in sorted(set(map(fold, {service.name for service in host.listed_services}))):
            self._touch_service(changes, name)

    def _touch_service(self, changes: Changes, name: str) -> None:
        self.service_indexes[name] = changes.index
        self.rows.pop(name, None)
        changes.topics["service", name] = None

    def _touch_node(self, changes: Changes, name: str) -> None:
        self.node_indexes[name] = changes.index
        changes.topics["node", name] = None

    def _forget_id(self, node: Node) -> None:
        if self.name_of_id.get(node.id) == fold(node.name):
            del self.name_of_id[node.id]

    def restore(
        self, nodes: Iterable[Node] = (), services: Iterable[Service] = (), checks: Iterable[Check] = ()
    ) -> None:
        """Add records of a snapshot, without touching the restored indexes.

        Raises ValueError for records that name a missing node or service.
        """
        for node in nodes:
            self._add_host(node)
            if node.id:
                self.name_of_id[node.id] = fold(node.name)
        for service in services:
            host = self.hosts.get(fold(service.node))
            if host is None:
                raise ValueError("a service names a node that is not there")
            self._add_service(host, service)
        for check in checks:
            host = self.hosts.get(fold(check.node))
            if host is None or (check.service_id != NODE_LEVEL and check.service_id not in host.services):
                raise ValueError("a check names a node or service that is not there")
            owner = host.services.get(check.service_id)
            if owner is not None and owner.tags and check.service_tags == owner.tags:
                # Share the tags again, as before the snapshot.
                check = replace(check, service_tags=owner.tags)
            self._add_check(host, check)

    # Changes that leave indexes and topics alone.

    def mark_check(self, host: Host, check: Check) -> None:
        """Replace a check with one that differs only in the marks of `raftreg.state.outages`."""
        self._add_check(host, check)

    def _add_host(self, node: Node) -> Host:
        name = fold(node.name)
        if name not in self.hosts:
            insort(self._names, name)
        host = self.hosts[name] = Host(node)
        self.host_index.add_node(fold_address(node.address), name)
        self.size_bytes += node_size(node)
        return host

    def _add_service(self, host: Host, service: Service) -> None:
        self.sources.put_service(host, service)
        place = fold(service.node)
        old = host.services.get(service.id)
        self.size_bytes += service_size(service) if old is None else service_growth(service, old)
        if old is None or (old.address, old.extra) != (service.address, service.extra):
            if old is not None:
                self.host_index.remove_instance(old)
            self.host_index.add_instance(service)
            self.host_index.update_inherited(host, service)
        if old is not None and _lookup_fields(old) == _lookup_fields(service) and not destinations(service):
            host.put_service(service)
            return
        if old is None:
            self.service_nodes.add(service.id, place)
        if old is None or fold(old.name) != fold(service.name):
            _add_id(self._instances, fold(service.name), service)
        if old is not None:
            self._forget_service(old)
        host.put_service(service)
        self._tags[fold(service.name)][service.name, service.tags or ()] += 1
        names = destinations(service)
        for name in names:
            _add_id(self._connect_by_name.setdefault(name, {}), service.name, service)
        if names:
            _add_id(self._connect_by_address, service.address, service)

    def _forget_service(self, service: Service) -> None:
        """Remove an old record from the indexes of tags and of Connect."""
        tags = self._tags[fold(service.name)]
        given = (service.name, service.tags or ())
        tags[given] -= 1
        if not tags[given]:
            del tags[given]
        if not tags:
            del self._tags[fold(service.name)]
        names = destinations(service)
        for name in names:
            _drop_id(self._connect_by_name[name], service.name, service)
            if not self._connect_by_name[name]:
                del self._connect_by_name[name]
        if names:
            _drop_id(self._connect_by_address, service.address, service)

    def _add_check(self, host: Host, check: Check, *, regroup: bool = True) -> None:
        old = host.checks.get(check.id)
        if old is None:
            self.check_nodes.add(check.id, fold(check.node))
        self.sources.put_check(host, check)
        self.silence.update(host, old, check)
        self.size_bytes += check_size(check) - (0 if old is None else check_size(old))
        host.put_check(check, regroup=regroup)
        self._index_host_check(old, check)

    def _index_host_check(self, old: Check | None, new: Check | None) -> None:
        """Pass the change of a check on to the instances of its host, if it is or was a host check."""
        addresses = set()
        if old is not None and host_of(old):
            self.host_index.remove_check(old)
            addresses.add(host_of(old))
        if new is not None and host_of(new):
            self.host_index.add_check(new)
            addresses.add(host_of(new))
        for address in addresses:
            for host, service in self.instances_on(address):
                self.host_index.update_inherited(host, service)

    def check_indexes(self) -> None:
        """Raise ValueError unless the nodes and services with an index are exactly the existing ones."""
        if (
            self.node_indexes.keys() != self.hosts.keys()
            or self.service_indexes.keys() != self._instances.keys()
        ):
            raise ValueError("the indexes are not those of the nodes and services")


def services_of(found: Iterable[tuple[Host, list[str]]]) -> Sequence[tuple[Node, Service]]:
    places = list(found)
    if _is_eager_cheaper(places):
        return tuple([(host.node, host.services[one]) for host, ids in places for one in ids])
    return PairRows([(host.node, list(map(host.services.__getitem__, ids))) for host, ids in places])


def instances_of(found: Iterable[tuple[Host, list[str]]]) -> Sequence[Instance]:
    places = list(found)
    if _is_eager_cheaper(places):
        return tuple([host.instance(one) for host, ids in places for one in ids])
    return InstanceRows([(host.node, host.node_checks, host.health_entries(ids)) for host, ids in places])


def _is_eager_cheaper(places: list[tuple[Host, list[str]]]) -> bool:
    """Return whether building all rows at once is cheaper than building them lazily."""
    return sum([len(ids) for _, ids in places]) <= _EAGER_ROWS_MAX


def _add_id(places_of: dict[str, ServiceIds], key: str, service: Service) -> None:
    insort(places_of.setdefault(key, {}).setdefault(fold(service.node), []), service.id)


def _drop_id(places_of: dict[str, ServiceIds], key: str, service: Service) -> None:
    places = places_of[key]
    place = fold(service.node)
    remove(places[place], service.id)
    if not places[place]:
        del places[place]
    if not places:
        del places_of[key]


def destinations(service: Service) -> set[str]:
    """Return the folded names of the services that Connect reaches through this one.

    For a proxy that is its destination, which may be "". A Connect-native service is its own destination.
    """
    extra = service.extra
    if not extra:
        return set()
    names = set()
    connect = extra.get("Connect")
    proxy = extra.get("Proxy")
    if isinstance(connect, dict) and connect.get("Native"):
        names.add(fold(service.name))
    if extra.get("Kind") == "connect-proxy":
        names.add(fold(str(proxy.get("DestinationServiceName", ""))) if isinstance(proxy, dict) else "")
    return names

"""One node of the catalog with its services and checks."""

from bisect import bisect_left
from collections.abc import Iterable
from operator import attrgetter

from msgspec import field

from raftreg.model import REGISTERED_AT, Check, Node, Service
from raftreg.model.instances import Instance, fold_address, host_of
from raftreg.model.probe_targets import is_local_check, is_loopback
from raftreg.runtime.memory import untracked
from raftreg.state.changes import fold
from raftreg.state.lazy_rows import Entry
from raftreg.structs import MutableStruct

_id = attrgetter("id")
NODE_LEVEL = ""  # the service id of checks that belong to no service


class Host(MutableStruct):
    """A node with its services and checks by ID.

    They are also kept sorted, because a node may have thousands, too many to sort for each read.
    """

    node: Node
    services: dict[str, Service] = field(default_factory=dict)
    checks: dict[str, Check] = field(default_factory=dict)
    ordered_services: list[str] = field(default_factory=list)
    listed_services: list[Service] = field(default_factory=list)  # the services in that order
    ordered_checks: list[str] = field(default_factory=list)
    listed_checks: list[Check] = field(default_factory=list)  # the checks in that order
    failing: dict[str, Check] = field(default_factory=dict)  # those that do not pass
    entries: dict[str, Entry] = field(default_factory=dict)  # each service with its own checks
    node_checks: tuple[Check, ...] = ()
    # The time of each check's last status change, in milliseconds since the epoch, if known.
    since: dict[str, int] = field(default_factory=dict)
    is_held: bool = False  # whether a reader may hold the two lists of records, and `since`
    # check IDs by the session name they follow
    session_checks: dict[str, set[str]] = field(default_factory=dict)
    # By service ID, how many checks run a script or probe localhost. Services without any are left out.
    local_check_counts: dict[str, int] = field(default_factory=dict)
    # The host checks that this node stores, by ID. They are not among `node_checks`.
    host_checks: dict[str, Check] = field(default_factory=dict)
    # By service ID, the host checks that apply to it, wherever they are stored. Services without any are left out.
    inherited: dict[str, tuple[Check, ...]] = field(default_factory=dict)
    # The next two save a search through all services when a member has failed, or a leader is new.
    # The IDs of the services whose address may mean this node's machine. `member_machine` has the exact rules.
    # Read it with `locally_addressed_ids`, because it is None after a change of the node's address.
    locally_addressed: set[str] | None = field(default_factory=set)
    # How many services were moved here, by the folded name of the node that they were registered through.
    origin_counts: dict[str, int] = field(default_factory=dict)

    def hold(self) -> tuple[Node, list[Service], list[Check], dict[str, int]]:
        """Return the current records and times. They stay unchanged, because the next write copies them first."""
        self.is_held = True
        return self.node, self.listed_services, self.listed_checks, self.since

    def _copy_on_write(self) -> None:
        """Before a write, copy the collections that a reader may hold."""
        if self.is_held:
            self.is_held = False
            self.listed_services = untracked(self.listed_services.copy())
            self.listed_checks = untracked(self.listed_checks.copy())
            self.since = self.since.copy()

    def checks_of(self, service_id: str) -> tuple[Check, ...]:
        """Return the checks of a service, or those of the node itself, sorted by ID."""
        if service_id == NODE_LEVEL:
            return self.node_checks
        entry = self.entries.get(service_id)
        return () if entry is None else entry[1]

    def checks_in(self, status: str) -> list[Check]:
        """Return the checks with a status, sorted by ID. Only the few failing checks are examined."""
        if status != "passing":
            return sorted([check for check in self.failing.values() if check.status == status], key=_id)
        found: list[Check] = []
        begin = 0
        for check_id in sorted(self.failing):
            end = bisect_left(self.ordered_checks, check_id)
            found += self.listed_checks[begin:end]
            begin = end + 1
        return found + self.listed_checks[begin:]

    def instance(self, service_id: str) -> Instance:
        """Return a service with the checks that determine its health: the node's, its host's, then its own."""
        service, own = self.entries[service_id]
        return self.node, service, self.node_checks + self.inherited.get(service_id, ()) + own

    def health_entries(self, service_ids: Iterable[str]) -> list[Entry]:
        """Return services, each with its host's checks and its own."""
        entries = map(self.entries.__getitem__, service_ids)
        if not self.inherited:
            return list(entries)
        return [(service, self.inherited.get(service.id, ()) + own) for service, own in entries]

    def put_node(self, node: Node) -> None:
        """Replace the node's own record."""
        if node.address != self.node.address:
            # Not rebuilt here, because one transaction can change the address many times.
            self.locally_addressed = None
        self.node = node

    def locally_addressed_ids(self) -> set[str]:
        """Return the IDs of the services whose address may mean this node's machine."""
        if self.locally_addressed is None:
            self.locally_addressed = {
                one.id for one in self.listed_services if self._may_be_local(one.address)
            }
        return self.locally_addressed

    def put_service(self, service: Service) -> None:
        """Add or replace a service."""
        self._copy_on_write()
        at = bisect_left(self.ordered_services, service.id)
        if service.id in self.services:
            self._unindex_service(self.services[service.id])
            self.listed_services[at] = service
        else:
            self.ordered_services.insert(at, service.id)
            self.listed_services.insert(at, service)
        self.services[service.id] = service
        self.entries[service.id] = service, self.checks_of(service.id)
        self._index_service(service)

    def drop_service(self, service_id: str) -> None:
        """Remove a service whose checks were already removed."""
        self._copy_on_write()
        self._unindex_service(self.services[service_id])
        del self.services[service_id], self.entries[service_id]
        self.inherited.pop(service_id, None)
        at = bisect_left(self.ordered_services, service_id)
        del self.ordered_services[at], self.listed_services[at]

    def put_check(self, check: Check, *, regroup: bool = True) -> None:
        """Add or replace a check. Its service must exist.

        A caller that replaces all checks of a service passes `regroup=False`, and then calls `regroup` once.
        """
        self._copy_on_write()
        old = self.checks.get(check.id)
        at = bisect_left(self.ordered_checks, check.id)
        if old is None:
            self.ordered_checks.insert(at, check.id)
            self.listed_checks.insert(at, check)
        else:
            self.listed_checks[at] = check
            self._forget_session(old)
            self._count_local(old, -1)
        self._count_local(check, 1)
        if name := check.session_name:
            self.session_checks.setdefault(name, set()).add(check.id)
        if old is not None and (old.service_id != check.service_id or host_of(old) != host_of(check)):
            self._forget(old)
            old = None
        self.checks[check.id] = check
        if check.status != "passing":
            self.failing[check.id] = check
        else:
            self.failing.pop(check.id, None)
        if host_of(check):
            self.host_checks[check.id] = check
        elif regroup:
            own = self.checks_of(check.service_id)
            at = bisect_left(own, check.id, key=_id)
            self._keep(check.service_id, (*own[:at], check, *own[at if old is None else at + 1 :]))

    def regroup(self, service_id: str) -> None:
        """Make `checks_of` return the current records of a service's checks."""
        self._keep(service_id, tuple([self.checks[check.id] for check in self.checks_of(service_id)]))

    def take_checks(self, service_id: str) -> tuple[Check, ...]:
        """Detach and return the checks of a service, for a caller that drops them all. This avoids quadratic work."""
        checks = self.checks_of(service_id)
        self._keep(service_id, ())
        return checks

    def note_since(self, check_id: str, time: int) -> None:
        """Set the time of a check's last status change."""
        self._copy_on_write()
        self.since[check_id] = time

    def drop_check(self, check: Check) -> None:
        self._copy_on_write()
        self.since.pop(check.id, None)
        stored = self.checks.pop(check.id)
        self._forget_session(stored)
        self._count_local(stored, -1)
        self.failing.pop(check.id, None)
        at = bisect_left(self.ordered_checks, check.id)
        del self.ordered_checks[at], self.listed_checks[at]
        self._forget(check)

    def _index_service(self, service: Service) -> None:
        if self.locally_addressed is not None and self._may_be_local(service.address):
            self.locally_addressed.add(service.id)
        self._count_origin(service, 1)

    def _unindex_service(self, service: Service) -> None:
        if self.locally_addressed is not None:
            self.locally_addressed.discard(service.id)
        self._count_origin(service, -1)

    def _may_be_local(self, address: str) -> bool:
        if not address:
            return True
        if is_loopback(self.node.address):  # Such a node has no machine of its own.
            return False
        return is_loopback(address) or fold_address(address) == fold_address(self.node.address)

    def _count_origin(self, service: Service, change: int) -> None:
        if service.extra and REGISTERED_AT in service.extra:
            origin = fold(str(service.extra[REGISTERED_AT]))
            count = self.origin_counts.pop(origin, 0) + change
            if count:
                self.origin_counts[origin] = count

    def _count_local(self, check: Check, change: int) -> None:
        if is_local_check(check):
            count = self.local_check_counts.pop(check.service_id, 0) + change
            if count:
                self.local_check_counts[check.service_id] = count

    def _forget_session(self, check: Check) -> None:
        if name := check.session_name:
            self.session_checks[name].remove(check.id)
            if not self.session_checks[name]:
                del self.session_checks[name]

    def _forget(self, check: Check) -> None:
        """Remove a check from those of its service."""
        if self.host_checks.pop(check.id, None) is not None:
            return
        own = self.checks_of(check.service_id)
        at = bisect_left(own, check.id, key=_id)
        self._keep(check.service_id, own[:at] + own[at + 1 :])

    def _keep(self, service_id: str, checks: tuple[Check, ...]) -> None:
        """Store the checks of a service, or of the node itself."""
        if service_id == NODE_LEVEL:
            self.node_checks = checks
        else:
            self.entries[service_id] = self.services[service_id], checks


def remove(ordered: list[str], key: str) -> None:
    """Remove an element from a sorted list that contains it."""
    del ordered[bisect_left(ordered, key)]

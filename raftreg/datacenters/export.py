"""The sending side of the replication stream: turns the local catalog and its changes into frames.

The event buffer only says which units changed. Each is sent with its current records, which may be newer than the
command that changed it. So within one backlog a record is sent for its first change only, and its last change merely
raises the indexes.
"""

import hashlib
from collections.abc import Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftreg.datacenters.frames import UNITS_MAX, CatalogFrame, CatalogUnit, encode_frame
from raftreg.model import REGISTERED_AT, Check, Service
from raftreg.model.acl_rules import PermissionSet
from raftreg.model.instances import without_origin
from raftreg.registry.event_buffer import EventBuffer
from raftreg.state import State
from raftreg.state.catalog import Catalog, Host
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import FIELDS, Change, fold
from raftreg.state.sizes import check_size

_KINDS: Final = ("node", "service", "check")  # in the order of `CatalogFrame.counters`
_CHANGES_BATCH: Final = 512
_FRAME_BYTES: Final = 256 * 1024  # estimated size of the records after which a frame is full
Subject = tuple[str, str, str]  # node name, service ID, service name
# The index of a command, the position of the change's kind in _KINDS, its subject, and the ID of its check or None.
_Entry = tuple[int, int, Subject, str | None]


class CatalogExport:
    """The position of one receiver in the stream."""

    def __init__(
        self,
        state: State,
        recent: EventBuffer,
        cluster_id: str,
        permissions: PermissionSet | None,
        since: int = 0,
        epoch: str = "",
        partial: bool = False,
    ) -> None:
        """`permissions` is None without ACLs. `since` and `epoch` describe the copy that the receiver has.

        With `partial`, the receiver supports partial units.
        """
        self._state = state
        self._recent = recent
        self._permissions = permissions
        self._partial = partial
        rules = None if permissions is None else permissions.rules_for("node", "service")
        self._epoch = hashlib.sha256(repr((cluster_id, rules)).encode()).hexdigest()[:32]
        origin, _, mark = epoch.partition(".")
        is_same = origin == self._epoch and self._is_in_history(mark)
        self.position, self._mark = (since, mark) if is_same else (0, "")
        # Other rules change results without a change of the records, so clients of the old copy need higher indexes.
        self._raise_indexes = not is_same and bool(epoch) and since <= state.index
        # A name that is left only on hidden nodes has no tombstone, so its absence needs a higher index too.
        self._raise_absent_index = self._raise_indexes or (bool(epoch) and permissions is not None)

    @property
    def is_behind(self) -> bool:
        return self.position != self._state.index

    def catch_up(self) -> Iterator[bytes]:
        """Yield frames until the receiver is up to date, the last one COMPLETE.

        The state may change between any two. An empty string only lets the caller yield to the event loop.
        """
        target = self._state.index
        while self.position < target or not self._can_resume():
            if self._can_resume():
                yield from self._changes()
            else:
                yield from self._full_copy()
                target = self._state.index
        self._mark = self._mark_at(self.position) or self._mark
        yield encode_frame(CatalogFrame("complete", self.position, epoch=f"{self._epoch}.{self._mark}"))

    def _mark_at(self, position: int) -> str:
        """Return the index and time of the last buffered change up to a position, or "". All nodes agree on them."""
        return "".join(f"{index}-{time_ms}" for index, _, _, time_ms in self._recent.before(position + 1, 1))

    def _is_in_history(self, mark: str) -> bool:
        """Return False if the marked change was lost, because the data directories were replaced with older ones."""
        index = mark.partition("-")[0][:20]
        return not index.isdecimal() or int(index) <= self._recent.floor or self._mark_at(int(index)) == mark

    def _can_resume(self) -> bool:
        """A restore raises the floor of the tombstones to its index, so no earlier position survives it."""
        oldest = max(1, self._recent.floor, self._state.catalog.nodes_gone.floor)
        return oldest <= self.position <= self._state.index

    def _may_read(self, node: str, service_id: str, service: str) -> bool:
        permissions = self._permissions
        return permissions is None or bool(
            permissions.level("node", node) and (not service_id or permissions.level("service", service))
        )

    def _full_copy(self) -> Iterator[bytes]:
        catalog = self._state.catalog
        start = self._state.index
        self._mark = ""
        min_index = start if self._raise_indexes else 0
        tables = catalog.counters
        counters = tuple(max(min_index, one) for one in (tables.nodes, tables.services, tables.checks))
        nodes, services = (
            start if self._raise_absent_index else max(gone.floor, gone.newest_since(b"", 0))
            for gone in (catalog.nodes_gone, catalog.services_gone)
        )
        yield encode_frame(CatalogFrame("begin", start, (), counters, (nodes, services)))
        subjects = _subjects_in(catalog)
        while some := list(islice(subjects, UNITS_MAX)):
            units = []
            for node, service_id, service in some:
                if self._may_read(node, service_id, service):
                    index = catalog.service_index(service) if service_id else catalog.node_index(node)
                    units += self._split(self._unit(max(min_index, index), node, service_id, service))
            yield from (encode_frame(CatalogFrame("rows", 0, chunk)) for chunk in _chunks(units) if chunk)
            yield b""
        self.position = start

    def _changes(self) -> Iterator[bytes]:
        """Yield the frames for all commands up to now, unless the position becomes too old meanwhile."""
        entries: list[_Entry] = []
        last_changes: dict[Subject, int] = {}
        scanned = self.position
        end = self._state.index
        while scanned < end:
            scanned = self._scan(scanned, end, entries, last_changes)
            if scanned < end:
                yield b""
                if not self._can_resume():
                    return
        units: list[CatalogUnit] = []
        sent: dict[str, dict[Subject, set[str | None]]] = {}
        sent_at: dict[Subject, int] = {}
        counters = [0, 0, 0]
        batch_end = _CHANGES_BATCH
        for count, (index, kind, subject, check_id) in enumerate(entries, 1):
            counters[kind] = index
            new = self._unsent_units(index, subject, check_id, sent)
            if not new and last_changes[subject] == index != sent_at.get(subject):
                new = [
                    CatalogUnit(index, *subject, check_ids=())
                    if self._partial
                    else self._unit(index, *subject)
                ]
            if new:
                units += new
                sent_at[subject] = index
            is_last = count == len(entries)
            if is_last or (entries[count][0] != index and (len(units) >= UNITS_MAX or count >= batch_end)):
                *first, last = _chunks(units)
                yield from (encode_frame(CatalogFrame("changes", 0, chunk)) for chunk in first)
                self.position = index
                units = []
                batch_end = count + _CHANGES_BATCH
                yield encode_frame(CatalogFrame("changes", index, last, tuple(counters))) if last else b""
                if not self._can_resume():
                    return
        self.position = end

    def _scan(self, start: int, end: int, entries: list[_Entry], last_changes: dict[Subject, int]) -> int:
        """Add the readable changes of some commands after `start`. Return the index up to which it has scanned."""
        count = 0
        for index, changes, _, _ in self._recent.after(start):
            if index > end:
                break
            for change in changes:
                for subject in _subjects_of(self._state.catalog, change):
                    if self._may_read(*subject):
                        kind, _action, *values = change
                        check_id = None
                        if kind == "check" and self._partial:
                            _node, check_id, *_ = values
                        entries.append((index, _KINDS.index(kind), subject, check_id))
                        last_changes[subject] = index
            count += len(changes)
            if count >= _CHANGES_BATCH:
                return index
        return end

    def _unsent_units(
        self,
        index: int,
        subject: Subject,
        check_id: str | None,
        sent: dict[str, dict[Subject, set[str | None]]],
    ) -> list[CatalogUnit]:
        """Return the units for a change, or none if it is in `sent`, which has check IDs by node and subject."""
        node, service_id, _ = subject
        of_node = sent.setdefault(fold(node), {})
        done = of_node.setdefault(subject, set())
        if check_id in done or (service_id and None in done):
            return []
        if check_id is not None:
            done.add(check_id)
            return [self._check_unit(index, subject, check_id)]
        unit = self._unit(index, *subject)
        if not service_id:
            # The receiver skips what arrives for a node that it lacks, so that has to be sent again.
            of_node.clear()
            if self._partial and unit.node is not None:
                unit = replace(unit, checks=(), check_ids=())
        of_node[subject] = {None}
        return self._split(unit)

    def _check_unit(self, index: int, subject: Subject, check_id: str) -> CatalogUnit:
        """Return a partial unit for one check, or the deletion of its owner."""
        node, service_id, _ = subject
        host = self._state.catalog.host(node)
        service = None if host is None else host.services.get(service_id)
        if host is None or (service_id and not (service and self._may_read(node, service_id, service.name))):
            return CatalogUnit(index, *subject)
        if service is not None and MARK in check_id:
            # This may be a host check, which has another ID in the copy.
            ids = (check_id, _copy_id(check_id, service))
            found = tuple(check for check in self._checks_of(host, service) if check.id in ids)
            return CatalogUnit(index, *subject, checks=_redact_checks(found), check_ids=ids)
        check = None if check_id in host.host_checks else host.checks.get(check_id)
        checks = _redact_checks((check,)) if check is not None and check.service_id == service_id else ()
        return CatalogUnit(index, *subject, checks=checks, check_ids=(check_id,))

    def _split(self, unit: CatalogUnit) -> list[CatalogUnit]:
        """Give each check its own unit if together they would overfill a frame."""
        checks = unit.checks
        if not self._partial or len(checks) < 2 or sum(map(check_size, checks)) <= _FRAME_BYTES:
            return [unit]
        bare = replace(unit, node=None, service=None)
        parts = (replace(bare, checks=(check,), check_ids=(check.id,)) for check in checks)
        return [replace(unit, checks=()), *parts]

    def _unit(self, index: int, node: str, service_id: str, name: str) -> CatalogUnit:
        """Return a unit with its current records, or without any if it is gone or hidden by now."""
        host = self._state.catalog.host(node)
        service = None if host is None else host.services.get(service_id)
        if host is not None and not service_id:
            return CatalogUnit(index, node, node=host.node, checks=_redact_checks(host.node_checks))
        if host is None or service is None or not self._may_read(node, service_id, service.name):
            return CatalogUnit(index, node, service_id, name)
        extra = service.extra
        if extra and REGISTERED_AT in extra and not self._may_read(str(extra[REGISTERED_AT]), "", ""):
            service = replace(service, extra={key: extra[key] for key in extra if key != REGISTERED_AT})
        checks = _redact_checks(self._checks_of(host, service))
        return CatalogUnit(index, node, service_id, name, None, service, checks)

    def _checks_of(self, host: Host, service: Service) -> tuple[Check, ...]:
        """Return an instance's checks, with those of its host as if they were its own.

        The receiver may not see the member that stores a host check, and an older one would take it for a node check.
        """
        copies = [
            replace(
                check if self._may_read(check.node, "", "") else without_origin(check, service.node),
                node=service.node,
                id=_copy_id(check.id, service),
                service_id=service.id,
                service_name=service.name,
                service_tags=service.tags,
            )
            for check in host.inherited.get(service.id, ())
        ]
        return (*copies, *host.checks_of(service.id))


def _copy_id(check_id: str, service: Service) -> str:
    return check_id + MARK + service.id


def _subjects_in(catalog: Catalog) -> Iterator[Subject]:
    """Yield each node and then its instances. The catalog may change meanwhile."""
    for name in list(catalog.hosts):
        if (host := catalog.hosts.get(name)) is not None:
            yield host.node.name, "", ""
            for service in host.listed_services.copy():
                yield service.node, service.id, service.name


def _subjects_of(catalog: Catalog, change: Change) -> Iterator[Subject]:
    """Yield the units that a change concerns, also under the previous name of a service or owner of a check."""
    kind, _action, *values = change
    if kind not in _KINDS:
        return
    fields = dict(zip(FIELDS[kind], values, strict=False))
    if kind == "node":
        yield fields["Node"], "", ""
    else:
        # A moved check may still have an earlier name of its service.
        host = catalog.host(fields["Node"]) if kind == "check" else None
        current = fields["ServiceID" if kind == "check" else "ID"], fields["Service"]
        previous = tuple(values[len(FIELDS[kind]) :])
        for service_id, name in filter(None, (current, previous)):
            owner = None if host is None else host.services.get(service_id)
            yield fields["Node"], service_id, name if owner is None else owner.name


def _redact_checks(checks: tuple[Check, ...]) -> tuple[Check, ...]:
    """Remove the options of probes, whose headers and arguments may hold secrets."""
    return tuple(
        replace(check, probe=replace(check.probe, options=None)) if check.probe else check for check in checks
    )


def _chunks(units: list[CatalogUnit]) -> list[tuple[CatalogUnit, ...]]:
    """Divide units among frames. There is at least one chunk."""
    chunks = []
    begin = 0
    size = 0
    for at, unit in enumerate(units):
        if at - begin == UNITS_MAX or size > _FRAME_BYTES:
            chunks.append(tuple(units[begin:at]))
            begin = at
            size = 0
        size += unit.size()
    return [*chunks, tuple(units[begin:])]

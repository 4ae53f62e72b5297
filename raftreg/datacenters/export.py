"""The sending side of the replication stream: turns the local catalog and its changes into frames.

The event buffer only says which units changed. Each is sent with its current records, which may be newer than the
command that changed it. The later command sends the unit again, so the copy converges and its indexes rise.
"""

import hashlib
from collections.abc import Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftreg.datacenters.frames import UNITS_MAX, CatalogFrame, CatalogUnit, encode_frame
from raftreg.model import REGISTERED_AT, Check
from raftreg.model.acl_rules import PermissionSet
from raftreg.registry.event_buffer import EventBuffer
from raftreg.state import State
from raftreg.state.catalog import Catalog
from raftreg.state.changes import FIELDS, Change
from raftreg.state.sizes import check_size, node_size, service_size

_KINDS: Final = ("node", "service", "check")  # in the order of `CatalogFrame.counters`
_COMMANDS_AT_ONCE: Final = 512
_BYTES_AT_ONCE: Final = 256 * 1024  # estimated size of the records after which a frame is full
Subject = tuple[str, str, str]  # node name, service ID, service name


class CatalogExport:
    """The position of one receiver in the stream."""

    def __init__(
        self,
        state: State,
        recent: EventBuffer,
        cluster_id: str,
        rights: PermissionSet | None,
        since: int = 0,
        epoch: str = "",
    ) -> None:
        """`rights` is None without ACLs. `since` and `epoch` describe the copy that the receiver has."""
        self._state, self._recent, self._rights = state, recent, rights
        rules = None if rights is None else rights.rules_for("node", "service")
        self._epoch = hashlib.sha256(repr((cluster_id, rules)).encode()).hexdigest()[:32]
        origin, _, mark = epoch.partition(".")
        is_same = origin == self._epoch and self._is_in_history(mark)
        self.position, self._mark = (since, mark) if is_same else (0, "")
        # Other rules change results without a change of the records, so clients of the old copy need higher indexes.
        self._lifts = not is_same and bool(epoch) and since <= state.index
        # A name that is left only on hidden nodes has no tombstone, so its absence needs a higher index too.
        self._lifts_absent = self._lifts or (bool(epoch) and rights is not None)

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
        rights = self._rights
        return rights is None or bool(
            rights.level("node", node) and (not service_id or rights.level("service", service))
        )

    def _full_copy(self) -> Iterator[bytes]:
        catalog, start, self._mark = self._state.catalog, self._state.index, ""
        lowest = start if self._lifts else 0
        tables = catalog.counters
        counters = tuple(max(lowest, one) for one in (tables.nodes, tables.services, tables.checks))
        nodes, services = (
            start if self._lifts_absent else max(gone.floor, gone.newest_since(b"", 0))
            for gone in (catalog.nodes_gone, catalog.services_gone)
        )
        yield encode_frame(CatalogFrame("begin", start, (), counters, (nodes, services)))
        subjects = _subjects_in(catalog)
        while some := list(islice(subjects, UNITS_MAX)):
            units = []
            for node, service_id, service in some:
                if self._may_read(node, service_id, service):
                    index = catalog.service_index(service) if service_id else catalog.node_index(node)
                    units.append(self._unit(max(lowest, index), node, service_id, service))
            yield from (encode_frame(CatalogFrame("rows", 0, chunk)) for chunk in _chunks(units) if chunk)
            yield b""
        self.position = start

    def _changes(self) -> Iterator[bytes]:
        """Yield the frames for the next commands. They end with a whole command."""
        changed: list[tuple[int, str, str, str]] = []
        counters, end = [0, 0, 0], self._state.index
        for count, (index, changes, _, _) in enumerate(self._recent.after(self.position), 1):
            subjects: dict[Subject, None] = {}
            for change in changes:
                for subject in _subjects_of(self._state.catalog, change):
                    if self._may_read(*subject):
                        subjects[subject] = None
                        counters[_KINDS.index(change[0])] = index
            changed += [(index, *subject) for subject in subjects]
            if len(changed) >= UNITS_MAX or count == _COMMANDS_AT_ONCE:
                end = index
                break
        *first, last = _chunks([self._unit(*one) for one in changed])
        for chunk in first:
            yield encode_frame(CatalogFrame("changes", 0, chunk))
        self.position = end
        yield encode_frame(CatalogFrame("changes", end, last, tuple(counters))) if last else b""

    def _unit(self, index: int, node: str, service_id: str, name: str) -> CatalogUnit:
        """Return a unit with its current records, or without any if it is gone or hidden by now."""
        host = self._state.catalog.host(node)
        service = None if host is None else host.services.get(service_id)
        if host is not None and not service_id:
            return CatalogUnit(index, node, node=host.node, checks=_public(host.node_checks))
        if host is None or service is None or not self._may_read(node, service_id, service.name):
            return CatalogUnit(index, node, service_id, name)
        extra = service.extra
        if extra and REGISTERED_AT in extra and not self._may_read(str(extra[REGISTERED_AT]), "", ""):
            service = replace(service, extra={key: extra[key] for key in extra if key != REGISTERED_AT})
        return CatalogUnit(index, node, service_id, name, None, service, _public(host.checks_of(service_id)))


def _subjects_in(catalog: Catalog) -> Iterator[Subject]:
    """Yield each node and then its instances. The catalog may change meanwhile."""
    for name in list(catalog.hosts):
        if (host := catalog.hosts.get(name)) is not None:
            yield host.node.name, "", ""
            for service in host.listed_services.copy():
                yield service.node, service.id, service.name


def _subjects_of(catalog: Catalog, change: Change) -> Iterator[Subject]:
    """Yield the units that a change concerns, also under the previous name of a service or owner of a check."""
    kind = change[0]
    if kind not in _KINDS:
        return
    fields = dict(zip(FIELDS[kind], change[2:], strict=False))
    if kind == "node":
        yield fields["Node"], "", ""
    else:
        # A moved check may still have an earlier name of its service.
        host = catalog.host(fields["Node"]) if kind == "check" else None
        current = fields["ServiceID" if kind == "check" else "ID"], fields["Service"]
        previous = change[2 + len(FIELDS[kind]) :]
        for service_id, name in filter(None, (current, previous)):
            owner = None if host is None else host.services.get(service_id)
            yield fields["Node"], service_id, name if owner is None else owner.name


def _public(checks: tuple[Check, ...]) -> tuple[Check, ...]:
    """Remove the options of probes, whose headers and arguments may hold secrets."""
    return tuple(
        replace(check, probe=replace(check.probe, options=None)) if check.probe else check for check in checks
    )


def _chunks(units: list[CatalogUnit]) -> list[tuple[CatalogUnit, ...]]:
    """Divide units among frames. There is at least one chunk."""
    chunks, begin, size = [], 0, 0
    for at, unit in enumerate(units):
        if at - begin == UNITS_MAX or size > _BYTES_AT_ONCE:
            chunks.append(tuple(units[begin:at]))
            begin, size = at, 0
        size += sum(map(check_size, unit.checks))
        size += service_size(unit.service) if unit.service else node_size(unit.node) if unit.node else 0
    return [*chunks, tuple(units[begin:])]

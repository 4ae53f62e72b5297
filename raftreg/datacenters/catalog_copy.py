"""The receiving side of the replication stream: applies frames to a copy of another datacenter's catalog."""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import Final

from raftreg.datacenters.frames import CatalogFrame, CatalogUnit
from raftreg.model import Check
from raftreg.runtime.event_loop import spread
from raftreg.state import EVERYTHING, State, Topic
from raftreg.state.catalog import Catalog, Host
from raftreg.state.catalog_indexes import IdIndex
from raftreg.state.changes import CHECKS, NODES, SERVICES, Changes, fold
from raftreg.state.deferred_free import free_some
from raftreg.state.machine import Decoded

_TABLES: Final = (NODES, SERVICES, CHECKS)  # in the order of `CatalogFrame.counters`; each names its counter
_FREEING_PAUSE_S: Final = 0.002
_ID_MAX = 32  # characters
_generations: Final = count(1)  # shared, so that a link that is added again does not repeat one


class CopyTooLarge(ValueError):
    """A frame would take the copy above its share of the memory."""

    def __init__(self, limit: float) -> None:
        super().__init__(
            f"the copy needs more than the {limit:.0f} bytes that the storage quota leaves for it. "
            "Raise max-state-bytes or the memory limit, or export fewer services"
        )


class _UnusedIdIndex(IdIndex):
    """Only agent endpoints and writes find records by ID. In a large copy, resizing this index would block the loop."""

    def add(self, record_id: str, place: str) -> None:
        pass

    def remove(self, record_id: str, place: str) -> None:
        pass


class CatalogCopy:
    """A state with only a catalog, complete up to `state.index`. `epoch` is None until there is a copy.

    `changed` is called with the topics of each change, and with EVERYTHING when the copy is replaced or dropped.
    """

    def __init__(self, changed: Callable[[Sequence[Topic]], None]) -> None:
        self.state = State()
        self.epoch: str | None = None
        self.generation = 0  # changes with each replacement
        self.replaced_index = 0  # the index of the copy that this one replaced
        self._changed = changed
        self.incoming: State | None = None  # a full copy that is not complete yet
        self._begin = CatalogFrame("begin")  # its first frame
        self._pending: list[CatalogUnit] = []  # of a command that continues in the next frame
        self._pending_bytes = 0

    @property
    def id(self) -> str:
        """Identifies the other cluster, and the link's permissions there. All nodes agree on it."""
        origin, _, _mark = (self.epoch or "").partition(".")
        # The other cluster chose this text, which goes into a header.
        return origin[:_ID_MAX] if origin.isascii() and origin.isalnum() else ""

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the served copy."""
        return self.state.catalog.size_bytes

    @property
    def incoming_bytes(self) -> int:
        return 0 if self.incoming is None else self.incoming.catalog.size_bytes

    def receive(self, frame: CatalogFrame, size_limit: float = math.inf) -> None:
        """Apply the next frame of a stream.

        Raises ValueError if it cannot be the next one, or CopyTooLarge. The served copy is then unchanged.
        """
        state = self.incoming or self.state
        if frame.kind == "begin":
            self.interrupt()
            self.incoming = State()
            self._begin = frame
            self.incoming.index = frame.index
            catalog = self.incoming.catalog
            catalog.service_nodes = catalog.check_nodes = _UnusedIdIndex()
            catalog.nodes_gone.floor, catalog.services_gone.floor = frame.floors
            self._load(catalog, ())
        elif self.incoming is None and (frame.kind == "rows" or self.epoch is None):
            raise ValueError("malformed stream: it does not begin with a full copy")
        elif frame.kind == "rows":
            self._load(state.catalog, frame.units)
            if state.catalog.size_bytes > size_limit:
                raise CopyTooLarge(size_limit)
        elif frame.kind == "changes" and not frame.index:
            self._pending += frame.units
            self._pending_bytes += sum(map(CatalogUnit.size, frame.units))
            if self._pending_bytes > size_limit:
                raise CopyTooLarge(size_limit)
        else:
            self._advance(state, frame, size_limit)
            if frame.kind == "complete" and self.incoming is not None:
                self.incoming = None
                self._replace(state, frame.epoch)
            elif frame.kind == "complete":
                self.epoch = frame.epoch

    def interrupt(self) -> None:
        """Discard what is incomplete, because the stream has ended."""
        self._pending = []
        self._pending_bytes = 0
        if self.incoming is not None:
            garbage: list[object] = [self.incoming.tables()]
            self.incoming = None
            _free(garbage)

    def drop(self) -> None:
        self.interrupt()
        if self.epoch is not None:
            self._replace(State(), None)

    def _replace(self, state: State, epoch: str | None) -> None:
        self.replaced_index = max(self.replaced_index, self.state.index)
        self.epoch = epoch
        self.generation = next(_generations)
        self.state.become(Decoded(state.tables(), None))
        self._changed((EVERYTHING,))
        _free(self.state.garbage)

    def _load(self, catalog: Catalog, units: Sequence[CatalogUnit]) -> None:
        """Add a chunk of a full copy. An instance sets the index of its service, but not of its node or a table."""
        for unit in units:
            name = fold(unit.node_name)
            node_index = catalog.node_indexes.get(name)
            _apply(catalog, Changes(unit.index), unit)
            if unit.service_id and node_index is not None:
                catalog.node_indexes[name] = node_index
        for (table, _), index in zip(_TABLES, self._begin.counters, strict=True):
            setattr(catalog.counters, table, index)

    def _advance(self, state: State, frame: CatalogFrame, size_limit: float) -> None:
        """Apply whole commands at once, so that no reader sees two results with the same index."""
        units = [*self._pending, *frame.units]
        self._pending = []
        self._pending_bytes = 0
        indexes = [state.index, *(unit.index for unit in units), frame.index]
        if indexes != sorted(indexes) or (units and units[0].index == state.index):
            raise ValueError("malformed stream: its indexes do not rise")
        room = max(0, size_limit - state.catalog.size_bytes)
        if sum(map(CatalogUnit.size, units)) > room and _growth(state.catalog, units) > room:
            raise CopyTooLarge(size_limit)
        topics: dict[Topic, None] = {}
        for unit in units:
            _apply(state.catalog, Changes(unit.index, topics=topics), unit)
        for topic, index in zip(_TABLES, frame.counters, strict=True):
            if index > getattr(state.catalog.counters, topic[0]):
                setattr(state.catalog.counters, topic[0], index)
                topics[topic] = None
        state.index = frame.index
        if topics and state is self.state:
            self._changed(tuple(topics))


def _covered_checks(host: Host, unit: CatalogUnit) -> Sequence[Check]:
    """Return the stored checks that a unit replaces or removes."""
    if unit.check_ids is None:
        return host.checks_of(unit.service_id)
    found = map(host.checks.get, unit.check_ids)
    return [check for check in found if check is not None and check.service_id == unit.service_id]


def _growth(catalog: Catalog, units: Sequence[CatalogUnit]) -> int:
    """Return the bytes that units add to a catalog, without credit for deleted nodes and instances."""
    growth = 0
    for unit in units:
        growth += unit.size()
        if (host := catalog.host(unit.node_name)) is not None:
            node = unit.node and host.node
            service = unit.service and host.services.get(unit.service_id)
            checks = tuple(host.checks[check.id] for check in unit.checks if check.id in host.checks)
            growth -= CatalogUnit(0, "", node=node, service=service, checks=checks).size()
    return growth


def _apply(catalog: Catalog, changes: Changes, unit: CatalogUnit) -> None:
    """Make the catalog agree with a unit, and raise the unit's indexes even if it did already.

    An instance on an unknown node is skipped: the node was created again since, and both will be sent with that.
    """
    host = catalog.host(unit.node_name)
    if unit.node is not None and (host is None or host.node != unit.node):
        host = catalog.put_node(changes, unit.node)
    if host is not None:
        stored = host.services.get(unit.service_id)
        if unit.service is not None and stored != unit.service:
            catalog.put_service(changes, host, unit.service)
        if unit.service is not None or unit.node is not None or unit.check_ids is not None:
            sent = {check.id for check in unit.checks}
            for check in _covered_checks(host, unit):
                if check.id not in sent:
                    catalog.drop_check(changes, host, check)
            for check in unit.checks if not unit.service_id or unit.service_id in host.services else ():
                if host.checks.get(check.id) != check:
                    catalog.put_check(changes, host, check)
        elif not unit.service_id:
            catalog.drop_node(changes, host)
        elif stored is not None:
            catalog.drop_service(changes, host, stored)
    catalog.touch(changes, unit.node_name, unit.service_name if unit.service_id else None)
    catalog.sources.removed.clear()


def _free(garbage: list[object]) -> None:
    """Free replaced tables over several event loop iterations."""

    def steps() -> Iterator[None]:
        while garbage:
            free_some(garbage)
            yield

    spread(steps(), 1, _FREEING_PAUSE_S)

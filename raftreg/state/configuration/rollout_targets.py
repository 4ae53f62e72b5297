"""The instances that a rollout has chosen, and which of them a reader is.

An instance is one ID at one address (see `instance_lookup`). A rollout names it by its ID if no other instance has that
ID, and otherwise as `ID~ADDRESS`. A reader may always use the long form.
"""

from collections.abc import Collection, Iterator
from typing import Final

from raftreg.model import SERVER_SERVICE
from raftreg.model.instances import UNKNOWN_HOST, fold_address, service_source
from raftreg.state.catalog import Catalog, Host
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import fold
from raftreg.state.instance_lookup import given_service_id, place_of
from raftreg.state.sizes import RECORD_BYTES, text_size
from raftreg.structs import FrozenStruct, TableRow

Identity = tuple[str, str]  # the folded name of the service, and the place

_CACHED_MAX: Final = 64
_FETCH_BYTES: Final = 256  # reserved in each target, so that a fetch never grows the state


class RolloutTarget(TableRow, frozen=True):
    """A chosen instance. `place` is "" if it was chosen below ROLLOUT_EVIDENCE, and then matches every address.

    `fetched` has a bit for each change of the rollout that the instance has read, last at `time` in milliseconds. The
    reader gave the name `read_as`, and came from `client`. Reads of a state before `modify_index` do not count.
    """

    rollout: str
    name: str
    id: str
    place: str = ""
    fetched: bytes = b""
    time: int = 0
    read_as: str = ""
    client: str = ""
    modify_index: int = 0

    @property
    def long_name(self) -> str:
        return f"{self.id}{MARK}{self.place}" if self.place else self.id

    def size(self) -> int:
        return RECORD_BYTES + _FETCH_BYTES + 2 * text_size(self.name + self.id + self.place)


class TargetFetch(FrozenStruct, frozen=True):
    """A read of the state at `index` that returned staged values. `restarts` discards the earlier reads."""

    rollout: str
    name: str
    fetched: bytes
    read_as: str
    client: str
    index: int
    restarts: bool = False


def bits_of(data: bytes) -> int:
    return int.from_bytes(data, "little")


def bytes_of(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


class InstancesWithId:
    """The instances of all services that have one ID. `records` has the node and record ID of each."""

    def __init__(self, catalog: Catalog, instance_id: str) -> None:
        self.records: dict[Identity, list[tuple[Host, str]]] = {}
        self._by_address: dict[str, set[Identity]] = {}
        self._by_source: dict[str, set[Identity]] = {}
        for host, record_id in _records(catalog, instance_id):
            service = host.services[record_id]
            identity = fold(service.name), place_of(host, service)
            self.records.setdefault(identity, []).append((host, record_id))
            self._by_address.setdefault(identity[1], set()).add(identity)
            if SERVER_SERVICE not in host.services:
                self._by_address.setdefault(fold_address(host.node.address), set()).add(identity)
            self._by_source.setdefault(service_source(service), set()).add(identity)

    def at(self, client: str) -> Collection[Identity]:
        """Return the instances that run at a client's address, else those that it registered."""
        if client in ("", UNKNOWN_HOST):
            return ()
        return self._by_address.get(client) or self._by_source.get(client, ())


def _records(catalog: Catalog, instance_id: str) -> Iterator[tuple[Host, str]]:
    for record_id in catalog.service_nodes.like(instance_id):
        for host in map(catalog.hosts.__getitem__, catalog.service_nodes.of(record_id)):
            if given_service_id(host, host.services[record_id]) == instance_id:
                yield host, record_id


class SharedIdCache:
    """Thousands of hosts may share an ID and all read at once, so their lookup is cached until the catalog changes."""

    def __init__(self) -> None:
        self._indexes = (0, 0)
        self._cached: dict[str, InstancesWithId] = {}

    def find(self, catalog: Catalog, instance_id: str) -> InstancesWithId:
        indexes = catalog.counters.services, catalog.counters.nodes
        if indexes != self._indexes or len(self._cached) > _CACHED_MAX:
            self._indexes = indexes
            self._cached = {}
        found = self._cached.get(instance_id) or InstancesWithId(catalog, instance_id)
        if len(found.records) > 1:
            self._cached[instance_id] = found
        return found

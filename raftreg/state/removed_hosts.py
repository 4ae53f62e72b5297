"""Remembers which hosts had a service or check that was removed, from the feature level `versions.HOSTS` on.

A request for that ID from such a host is late or repeated. Without this table it would look like an operator's request,
and change the instance that another host registered under the same ID.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal

from raftreg.model import Check, Service
from raftreg.model.instances import check_source, service_source
from raftreg.state.catalog_indexes import Removal
from raftreg.state.host import Host
from raftreg.state.instance_lookup import given_check_id, given_service_id, place_of
from raftreg.state.ordered_table import pairs_of
from raftreg.state.tombstones import as_name, as_text
from raftreg.structs import FrozenStruct

Kind = Literal["service", "check", "host"]
DEPARTURES_MAX: Final = 32_768  # about 6 MB; part of the format, so the same at all nodes
_DIGEST_BYTES: Final = 12
_NAME_BYTES_MAX: Final = 255
_REMOVALS_MAX: Final = 2_048  # recorded per command, which takes about 10 ms


class Departure(FrozenStruct, frozen=True):
    """A removed record. `service_name` is "" for a node check."""

    place_digest: bytes
    service_name: str

    def was_at(self, place: str) -> bool:
        """Return whether the record belonged to an instance at this folded address."""
        return bool(self.service_name) and self.place_digest == _digest(place)


class Departures:
    """The last `size_max` departures by kind, host and ID. Digests keep the size of each entry fixed."""

    def __init__(self, rows: Iterable[tuple[bytes, bytes]] = (), size_max: int = DEPARTURES_MAX) -> None:
        self._rows = OrderedDict(rows)  # oldest first
        self._size_max = size_max

    def __len__(self) -> int:
        return len(self._rows)

    def restore(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add entries of a snapshot, oldest first."""
        self._rows.update(rows)

    def find(self, kind: Kind, source: str, given_id: str) -> Departure | None:
        """Return the last record that a host had under this ID, or None."""
        row = self._rows.get(_key(kind, source, given_id)) if self._rows else None
        return None if row is None else Departure(row[:_DIGEST_BYTES], as_text(row[_DIGEST_BYTES:]))

    def had_instance_at(self, address: str) -> bool:
        return self.find("host", address, "") is not None

    def record(self, removed: Sequence[Removal], with_hosts: bool = False) -> None:
        """Remember removed records, and forget the oldest entries beyond the limit.

        `with_hosts` also remembers the addresses of instances, because a host deregisters them before it leaves.
        """
        rows = self._rows
        for host, service, check in removed[-_REMOVALS_MAX:]:
            entries = _rows_of(host, service, check)
            if with_hosts and check is None and service is not None and _may_be_ip(service.address):
                entries.append((_key("host", place_of(host, service), ""), _digest("")))
            for key, row in entries:
                rows.pop(key, None)
                rows[key] = row
        while len(rows) > self._size_max:
            rows.popitem(last=False)

    def hold(self) -> Iterator[tuple[bytes, bytes]]:
        """Copy the entries for a snapshot, oldest first."""
        return pairs_of(self._rows)


def _rows_of(host: Host, service: Service | None, check: Check | None) -> list[tuple[bytes, bytes]]:
    """Return one entry for each host that could claim the record: its source, and the host at its address."""
    sources = {"" if check is None else check_source(check)}
    row = _digest("")
    if service is not None:
        source = service_source(service)
        place = place_of(host, service)
        sources.add(source)
        if _may_be_ip(place) and (service.address or not source):
            sources.add(place)
        row = _digest(place) + as_name(service.name)[:_NAME_BYTES_MAX]
    sources.discard("")
    if check is not None:
        return [(_key("check", one, given_check_id(host, service, check)), row) for one in sorted(sources)]
    assert service is not None
    return [(_key("service", one, given_service_id(host, service)), row) for one in sorted(sources)]


def _may_be_ip(place: str) -> bool:
    return ":" in place or place[-1:].isdigit()


def _key(kind: Kind, source: str, given_id: str) -> bytes:
    return _digest(f"{kind} {source} {given_id}")


def _digest(text: str) -> bytes:
    return hashlib.blake2b(as_name(text), digest_size=_DIGEST_BYTES).digest()

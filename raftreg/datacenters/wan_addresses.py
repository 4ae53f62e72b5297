"""The setting `translate-wan-addrs`: gives remote nodes and instances their tagged WAN addresses.

Records are translated as they enter a copy, so that all protocols agree. Forwarded lookups are translated as JSON.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from raftreg.datacenters.frames import CatalogFrame, CatalogUnit
from raftreg.formats.json_text import json_bytes
from raftreg.model import Node, Service, WanAddresses

Record = TypeVar("Record", Node, Service)

TRANSLATED: Final = "X-Consul-Translate-Addresses"  # a response header
_ROWS_AT_ONCE: Final = 128
# The fields of a JSON object that hold a node or an instance, and those that hold a collection of them.
_RECORDS: Final = ("Node", "Service")
_COLLECTION_FIELDS: Final = ("Nodes", "Services")
# The tagged addresses, and the address and port that they replace. The second set is that of `catalog/service`.
_FIELDS: Final = (
    ("TaggedAddresses", "Address", "Port"),
    ("ServiceTaggedAddresses", "ServiceAddress", "ServicePort"),
)


def _wan(tagged: Mapping[str, Any] | None, address: str, port: int = 0) -> tuple[str, int]:
    """Return the WAN address and port of a record, which default to its own."""
    for name in ("wan", "wan_ipv4", "wan_ipv6"):
        entry = (tagged or {}).get(name)
        if isinstance(entry, Mapping) and entry.get("Address"):
            return entry["Address"], entry.get("Port") or port
        if isinstance(entry, str) and entry:
            return entry, port
    return address, port


def translate_frame(frame: CatalogFrame) -> CatalogFrame:
    return replace(frame, units=tuple(map(_translate_unit, frame.units)))


def _translate_unit(unit: CatalogUnit) -> CatalogUnit:
    node = None if unit.node is None else translate_node(unit.node)
    service = None if unit.service is None else translate_service(unit.service)
    return replace(unit, node=node, service=service)


def translate_node(node: Node) -> Node:
    address, _ = _wan(node.tagged_addresses, node.address)
    if address == node.address:
        return node
    tagged = WanAddresses(node.tagged_addresses or {}, address=node.address)
    return replace(node, address=address, tagged_addresses=tagged)


def translate_service(service: Service) -> Service:
    address, port = _wan(service.tagged_addresses, service.address, service.port)
    if (address, port) == (service.address, service.port):
        return service
    tagged = WanAddresses(service.tagged_addresses or {}, address=service.address, port=service.port)
    return replace(service, address=address, port=port, tagged_addresses=tagged)


def untranslated(record: Record) -> Record:
    """Return a record with its registered address. Filters see that one, as they do when a lookup is forwarded."""
    tagged = record.tagged_addresses
    return replace(record, **tagged.registered) if isinstance(tagged, WanAddresses) else record


async def translate_json(body: bytes | msgspec.Raw) -> bytes:
    """Translate the response to a lookup or a prepared query, a few rows per event loop iteration."""
    if bytes(memoryview(body)[:1]) == b"[":
        rows = []
        for count, row in enumerate(msgspec.json.decode(body, type=list[msgspec.Raw]), 1):
            rows.append(json_bytes(_translate_row(msgspec.json.decode(row))))
            if count % _ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)
        return b"[%b]" % b",".join(rows)
    fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw] | None)
    if fields is None:
        return b"null"
    members = []
    for count, (name, value) in enumerate(fields.items(), 1):
        if name in _COLLECTION_FIELDS and bytes(memoryview(value)[:1]) in (b"[", b"{"):
            encoded = await translate_json(value)
        else:
            encoded = json_bytes(_translate_row(msgspec.json.decode(value)))
        members.append(b"%b:%b" % (json_bytes(name), encoded))
        if count % _ROWS_AT_ONCE == 0:
            await asyncio.sleep(0)
    return b"{%b}" % b",".join(members)


def _translate_row(row: Any) -> Any:
    if isinstance(row, dict):
        for tagged, address, port in _FIELDS:
            if isinstance(row.get(tagged), dict):
                row[address], number = _wan(row[tagged], row.get(address, ""), row.get(port, 0))
                row |= {port: number} if port in row else {}
        for name in _RECORDS:
            _translate_row(row.get(name))
    return row

"""Converts the persistent instances that earlier releases stored. Ephemeral ones are registered again by their clients.

0.2.0 kept the brackets of an IPv6 address in the ID and the address, and had no check for the weight 0. Up to 0.3.0,
spaces around an address were kept too. Each conversion is a compare-and-set, so several nodes may attempt it at once.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.formats.addresses import Address
from raftreg.model import Service
from raftreg.model.instances import NACOS, ZERO_WEIGHT, exact_weight
from raftreg.nacos.instances import (
    bare_address,
    cluster_of,
    connection_of,
    find_record,
    instance_id,
    stored_fields,
    zero_weight_check,
)
from raftreg.nacos.messages import NacosInstance
from raftreg.nacos.names import NacosName
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state import EVERYTHING, Topic
from raftreg.state.catalog import Catalog
from raftreg.state.commands import Transaction, TxnOperation
from raftreg.state.instance_lookup import id_for_protocol
from raftreg.state.queries import Nothing
from raftreg.versions import KEY_RULES

log = logging.getLogger(__name__)

_AT_ONCE: Final = 1000  # records per event loop iteration
_POLL_S: Final = 1.0
_RETRY_S: Final = 30.0


def unconverted_id(name: NacosName, instance: NacosInstance) -> str:
    """Return the ID that 0.2.0 gave to an instance."""
    bare = Address(bare_address(instance.ip), instance.port)
    return instance_id(name, instance).replace(f"/{bare}", f"/{Address(instance.ip, instance.port)}")


def conversion_steps(catalog: Catalog, old: Service) -> list[TxnOperation]:
    """Return the transaction that converts a record and keeps its checks. It is empty if the record is up to date."""
    host = catalog.host(old.node)
    if connection_of(old) != "" or host is None:
        return []
    checks = list(host.checks_of(old.id))
    added = []
    if exact_weight(old) == 0 and not any(check.id.startswith(ZERO_WEIGHT) for check in checks):
        added.append(zero_weight_check(old))
    address = bare_address(old.address)
    if not address or address == old.address:
        return [TxnOperation("cas", service=old), TxnOperation("set", check=added[0])] if added else []

    # The first step fails if the record has changed or is gone, so that a deregistered instance does not return.
    steps = [TxnOperation("cas", service=old), TxnOperation("delete", service=old)]
    instance = NacosInstance(old.address, old.port, cluster_name=cluster_of(old))
    new_id = instance_id(NacosName.parse(old.name), instance)
    registered_again, _ = find_record(catalog, new_id)
    if registered_again is not None:
        return steps
    new_id = id_for_protocol(catalog, new_id, NACOS)
    fields = dict(stored_fields(old))
    if address != old.address.strip():
        fields["Brackets"] = True
    extra = {**(old.extra or {}), NACOS: fields}
    # With the index 0, the transaction fails if a client has registered the new ID meanwhile.
    new = replace(old, id=new_id, address=address, extra=extra, create_index=0, modify_index=0)
    steps.append(TxnOperation("cas", service=new))
    for check in checks + added:
        renamed = replace(check, id=check.id.replace(old.id, new_id), service_id=new_id)
        steps.append(TxnOperation("set", check=renamed))
    return steps


class MigrationDuty:
    """Scans the catalog at the start, after a restore, and when the feature level rises at the end of an upgrade."""

    name = "conversion of Nacos instances"

    def __init__(self, registry: Registry, wake: Callable[[], None]) -> None:
        self._registry = registry
        self._wake = wake
        self._restores = 0
        self._done: tuple[int, int] | None = None  # `_restores` and the feature level of the last clean scan

    def on_topics(self, topics: Sequence[Topic]) -> None:
        if EVERYTHING in topics:
            self._restores += 1
            self._wake()

    async def step(self) -> float:
        level = self._registry.state.level
        current = (self._restores, level)
        # Up to KEY_RULES, a member may still run 0.2.0, which would not find a converted record.
        if level <= KEY_RULES or current == self._done:
            return _POLL_S
        await self._registry.read(Nothing())
        try:
            # A transaction can lose a race, so only a scan that finds nothing proves that the work is done.
            if await self._convert_all() == 0:
                self._done = current
        except Refused as refused:
            log.warning("Nacos instances of an earlier release cannot be converted yet: %s", refused.text)
            return _RETRY_S
        return _POLL_S

    async def _convert_all(self) -> int:
        """Return the number of records whose conversion was attempted. A rejection is raised after all attempts."""
        state = self._registry.state
        services = [service for host in state.catalog.hosts.values() for service in host.services.values()]
        attempted = 0
        rejection = None
        async for service in paced(services, _AT_ONCE):
            if steps := conversion_steps(state.catalog, service):
                attempted += 1
                try:
                    await self._registry.write(Transaction(tuple(steps)))
                except Refused as refused:
                    rejection = refused
                    # A rejection comes without any wait, and there may be thousands.
                    await asyncio.sleep(0)
        if rejection is not None:
            raise rejection
        return attempted

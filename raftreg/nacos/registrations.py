"""Registers and deregisters instances, and renews the TTL checks of ephemeral ones while their client responds."""

import asyncio
import logging
from collections.abc import Awaitable, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from raftreg.access import AclResolver
from raftreg.agent.registration import wait_for_own_node
from raftreg.api.context import ApiContext
from raftreg.duties.messages import AGAIN_CALL
from raftreg.errors import Overloaded, RaftregError, Refused
from raftreg.model import SERVER_SERVICE, Check, Service
from raftreg.nacos.connections import (
    ENTRIES_MAX,
    NacosCall,
    NacosConnection,
    NacosRegistration,
    registry_for,
    registry_if_valid,
)
from raftreg.nacos.instances import LEASE, connection_of, instance_id, is_own_check, registration_of
from raftreg.nacos.messages import Json, NacosInstance, NacosNamingRequest
from raftreg.nacos.names import NacosName
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister, Register
from raftreg.state.instance_lookup import services_called

log = logging.getLogger(__name__)

_REGISTER, _DEREGISTER, _BATCH = "registerInstance", "deregisterInstance", "batchRegisterInstance"
_BATCH_MAX: Final = 1000  # instances
_AT_ONCE: Final = 50  # instances per event loop iteration
_RENEWED_AT_ONCE: Final = 200  # checks per message to the leader
_ATTEMPTS: Final = 5


class NacosRegistrations:
    """The writes to the catalog for the connections of one node."""

    def __init__(self, context: ApiContext, access: AclResolver) -> None:
        self._context, self._access, self._registry = context, access, access.registry

    async def instance(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """InstanceRequest. A deregistration ends the connection's registration, whichever instance it names."""
        if request.instance is not None and not request.instance.ephemeral:
            return await self.persistent(call, request)
        name, instance = _writable(call, request), _instance_of(request)
        await self._replace(call, name, [instance] if request.type == _REGISTER else [])
        return {"type": request.type}

    async def batch(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """BatchInstanceRequest."""
        name, instances = _writable(call, request), request.instances or []
        if request.type != _BATCH or not all(instance.ephemeral for instance in instances):
            raise Refused(400, f"a batch needs the type {_BATCH}, and only ephemeral instances")
        if len(instances) > _BATCH_MAX:
            raise Refused(413, f"a batch may have up to {_BATCH_MAX} instances")
        await self._replace(call, name, instances)
        return {"type": _BATCH}

    async def persistent(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """PersistentInstanceRequest."""
        name, instance = _writable(call, request), _instance_of(request)
        if request.type == _REGISTER:
            await self._register(
                call.registry, registration_of(self._context.node_name, name, instance, None)
            )
        else:
            await self._deregister(call.registry, instance_id(name, instance), "")
        return {"type": request.type}

    async def _replace(self, call: NacosCall, name: NacosName, instances: list[NacosInstance]) -> None:
        """Make these the connection's instances of a service. The new ones are added first, so there is no gap."""
        connection, node = call.connection, self._context.node_name
        wanted = {}
        async for instance in paced(instances, _AT_ONCE):
            service_id = instance_id(name, instance)
            stored, _ = self._find(service_id)
            if stored is not None and not connection_of(stored):
                raise Refused(400, f"the instance {service_id} is persistent: deregister it first")
            wanted[service_id] = registration_of(node, name, instance, connection)
        async with connection.writing:
            known = connection.registrations
            if connection.is_closed:
                raise Refused(500, "the connection is closed")
            if wanted and name.in_catalog not in known and len(known) >= ENTRIES_MAX:
                raise Refused(413, f"a connection may register up to {ENTRIES_MAX} services")
            registration = known.setdefault(name.in_catalog, NacosRegistration())
            registration.secret, registration.wanted = call.secret, wanted
            registration.written.update(wanted)
            await _run_all(self._register(call.registry, command) for command in wanted.values())
            dropped = registration.written.difference(wanted)
            await _run_all(self._deregister(call.registry, one, connection.id) for one in dropped)
            registration.written -= dropped
            if not wanted:
                del known[name.in_catalog]

    def _find(self, service_id: str) -> tuple[Service | None, tuple[Check, ...]]:
        """Return an instance and its own checks from the local state, whichever node has it."""
        catalog = self._registry.state.catalog
        for _, service in reversed(services_called(catalog, service_id)):
            if connection_of(service) is not None:
                return service, tuple(catalog.hosts[fold(service.node)].checks_of(service.id))
        return None, ()

    async def _register(self, registry: Registry, command: Register) -> None:
        """Register an instance. Checks that an operator has added, such as maintenance, stay as they are."""
        assert command.service is not None
        await wait_for_own_node(self._context)
        _, before = self._find(command.service.id)
        foreign = {check.id for check in before if not is_own_check(check)}
        checks = tuple(check for check in command.checks if check.id not in foreign)
        await registry.write(replace(command, checks=checks))
        ids = tuple(check.id for check in checks)
        for check in self._find(command.service.id)[1]:
            if is_own_check(check) and not check.id.startswith(ids):
                await registry.write(Deregister(check.node, None, check.id, check.id, check.modify_index))
            elif check.id.startswith(LEASE) and check in before:
                # Registering an unchanged check does not restart its TTL.
                await self._extend([check])

    async def _deregister(self, registry: Registry, service_id: str, connection_id: str) -> None:
        """Remove an instance, unless another connection has registered it since."""
        for _ in range(_ATTEMPTS):
            service, _ = self._find(service_id)
            if service is None or connection_of(service) != connection_id:
                return
            command = Deregister(service.node, service.id, expected_modify_index=service.modify_index)
            if (await registry.write(command)).value:
                return
        raise Overloaded(f"the instance {service_id} kept changing: try again")

    async def release(self, connection: NacosConnection) -> None:
        """Deregister the instances of a closed connection. If that fails, their TTL expires."""
        async with connection.writing:
            ids = [one for registration in connection.registrations.values() for one in registration.written]
            try:
                await _run_all(self._deregister(self._registry, one, connection.id) for one in ids)
            except RaftregError as error:
                log.info(
                    "the instances of the Nacos client at %s are left to expire: %s", connection.peer, error
                )

    async def renew(self, connections: Iterable[NacosConnection]) -> None:
        """Renew the TTL checks, without a write. An instance that has expired or is missing is registered again."""
        await self._access.catch_up()
        leases, lapsed = [], []
        async for connection, name, service_id in paced(self._renewable(connections), _AT_ONCE):
            service, checks = self._find(service_id)
            lease = next((check for check in checks if check.id.startswith(LEASE)), None)
            if service is None or (lease is not None and lease.status != "passing"):
                lapsed.append((connection, name, service_id))
            elif lease is not None and connection_of(service) == connection.id:
                leases.append(lease)
        await self._extend(leases)
        await _run_all(self._restore(*one) for one in lapsed)

    async def _extend(self, leases: list[Check]) -> None:
        """Restart the TTL of checks at the leader."""
        for at in range(0, len(leases), _RENEWED_AT_ONCE):
            some = leases[at : at + _RENEWED_AT_ONCE]
            await self._registry.tell_leader(AGAIN_CALL, [[lease.node, lease.id] for lease in some])
            await asyncio.sleep(0)

    def _renewable(
        self, connections: Iterable[NacosConnection]
    ) -> Iterator[tuple[NacosConnection, str, str]]:
        """Yield the instances whose token may still write them, each with its connection and service name."""
        for connection in connections:
            for name, registration in tuple(connection.registrations.items()):
                registry = registry_if_valid(self._access, registration.secret, connection.peer)
                if registry is not None and registry.may("service", "write", name):
                    yield from ((connection, name, service_id) for service_id in registration.wanted)

    async def _restore(self, connection: NacosConnection, name: str, service_id: str) -> None:
        async with connection.writing:
            registration = connection.registrations.get(name)
            if registration is not None and service_id in registration.wanted and not connection.is_closed:
                registry = registry_for(self._access, registration.secret, connection.peer)
                await self._register(registry, registration.wanted[service_id])


def _writable(call: NacosCall, request: NacosNamingRequest) -> NacosName:
    name = NacosName.of(request.namespace, request.group_name, request.service_name)
    call.registry.require("service", "write", name.in_catalog)
    if fold(name.in_catalog) == SERVER_SERVICE:
        raise Refused(
            400, f'"{SERVER_SERVICE}" is reserved for the nodes of the cluster: choose another name'
        )
    return name


def _instance_of(request: NacosNamingRequest) -> NacosInstance:
    if request.instance is None or request.type not in (_REGISTER, _DEREGISTER):
        raise Refused(400, f"the request needs an instance, and the type {_REGISTER} or {_DEREGISTER}")
    return request.instance


async def _run_all(steps: Iterable[Awaitable[None]]) -> None:
    """Run the steps concurrently, so that their writes share commits. Raise the first error once all have ended."""
    tasks = [asyncio.ensure_future(step) async for step in paced(steps, _AT_ONCE // 5)]
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if result is not None:
            raise result

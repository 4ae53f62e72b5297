"""Registers and deregisters instances, and renews the TTL checks of ephemeral ones while their client responds."""

import asyncio
import logging
from collections.abc import Awaitable, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from raftreg.access import AclResolver
from raftreg.agent.heartbeats import renew_ttl
from raftreg.agent.registration import wait_for_own_node
from raftreg.api.context import ApiContext
from raftreg.duties.messages import AGAIN_CALL
from raftreg.errors import Overloaded, RaftregError, Refused
from raftreg.model import SERVER_SERVICE, Check, Service
from raftreg.model.instances import NACOS, Instance
from raftreg.nacos.connections import (
    ENTRIES_MAX,
    NacosCall,
    NacosConnection,
    NacosRegistration,
    registry_for,
    registry_if_valid,
)
from raftreg.nacos.instances import (
    BY_BEATS,
    DEFAULT_CLUSTER,
    LEASE,
    bare_address,
    connection_of,
    endpoint_of,
    find_record,
    instance_id,
    is_own_check,
    registration_of,
)
from raftreg.nacos.messages import Json, NacosInstance, NacosNamingRequest
from raftreg.nacos.migration import conversion_steps, unconverted_id
from raftreg.nacos.names import NacosName
from raftreg.nacos.overrides import InstanceUpdate, close_steps, has_overrides, update_steps, with_overrides
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister, Register, Transaction, TxnOperation
from raftreg.state.instance_lookup import id_for_protocol
from raftreg.state.queries import ServiceHealth
from raftreg.state.wire import decode_outcome

log = logging.getLogger(__name__)

_REGISTER = "registerInstance"
_DEREGISTER = "deregisterInstance"
_BATCH = "batchRegisterInstance"
_BATCH_MAX: Final = 1000  # instances
_AT_ONCE: Final = 50  # instances per event loop iteration
_RENEWED_AT_ONCE: Final = 200  # checks per message to the leader
_ATTEMPTS: Final = 5
_ANY_CLUSTER: Final = None, "", DEFAULT_CLUSTER


class NacosRegistrations:
    """The writes to the catalog for the clients of one node."""

    def __init__(self, context: ApiContext, access: AclResolver) -> None:
        self._context = context
        self._access = access
        self._registry = access.registry

    async def instance(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """InstanceRequest. A deregistration ends the connection's registration, whichever instance it names."""
        if request.instance is not None and not request.instance.ephemeral:
            return await self.persistent(call, request)
        name = _writable_name(call, request)
        instance = _instance_of(request)
        await self._replace(call, name, [instance] if request.type == _REGISTER else [])
        return {"type": request.type}

    async def batch(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """BatchInstanceRequest."""
        name = _writable_name(call, request)
        instances = request.instances or []
        if request.type != _BATCH or not all(instance.ephemeral for instance in instances):
            raise Refused(400, f"a batch needs the type {_BATCH}, and only ephemeral instances")
        if len(instances) > _BATCH_MAX:
            raise Refused(413, f"a batch may have up to {_BATCH_MAX} instances")
        await self._replace(call, name, instances)
        return {"type": _BATCH}

    async def persistent(self, call: NacosCall, request: NacosNamingRequest) -> Json:
        """PersistentInstanceRequest."""
        name = _writable_name(call, request)
        instance = _instance_of(request)
        if request.type == _REGISTER:
            await self.register(call.registry, name, replace(instance, ephemeral=False))
        else:
            for service_id in self._ids_of(name, instance):
                await self._deregister(call.registry, service_id, "")
        return {"type": request.type}

    async def register(self, registry: Registry, name: NacosName, instance: NacosInstance) -> None:
        """Register an instance without a connection. An ephemeral one then has to send beats."""
        service_id = instance_id(name, instance)
        if instance.ephemeral:
            self._reject_persistent(service_id)
        if self._is_connected(service_id):
            raise Refused(409, "a connected gRPC client has registered this instance: change it with PUT")
        command = registration_of(self._context.node_name, name, instance, None, by_beats=instance.ephemeral)
        # During an upgrade, `MigrationDuty` has not run yet. A record with the same address is simply replaced.
        old, _ = self._find(unconverted_id(name, instance))
        if old is not None and old.address != bare_address(instance.ip):
            steps = conversion_steps(self._registry.state.catalog, old)
            if steps:
                await _transact(registry, steps)
        await self._register(registry, command)

    def takes_beats(self, service_id: str) -> bool:
        service, _ = self._find(service_id)
        return service is not None and connection_of(service) in (BY_BEATS, "")

    async def beat(
        self, registry: Registry, name: NacosName, instance: NacosInstance, interval_s: float = 0.0
    ) -> Service | None:
        """Restart the TTL of an instance and return it, or return None if the client must register it."""
        service_id = next(filter(self.takes_beats, self._ids_of(name, instance)), None)
        if service_id is None:
            return None
        service, checks = self._find(service_id)
        lease = next((check for check in checks if check.id.startswith(LEASE)), None)
        if lease is not None:
            await renew_ttl(registry, lease, "passing", "", interval_s)
        return service

    async def deregister(self, registry: Registry, name: NacosName, instance: NacosInstance) -> None:
        """Remove an instance that has no connection. Raises Refused (409) for one that its client would restore."""
        removable = [one for one in self._ids_of(name, instance) if not self._is_connected(one)]
        for service, _ in map(self._find, removable):
            if service is not None:
                await self._deregister(registry, service.id, connection_of(service) or "")
        if not removable and await self.at_address(name, instance):
            text = (
                "this instance belongs to a gRPC client or to another protocol: update it with enabled=false"
            )
            raise Refused(409, text)

    async def update(
        self, registry: Registry, name: NacosName, instance: NacosInstance, update: InstanceUpdate
    ) -> None:
        """Apply an operator's change to each record of an instance. Raises Refused (400) if there is none."""
        for _ in range(_ATTEMPTS):
            found = await self.at_address(name, instance)
            if not found:
                raise Refused(400, f"the instance {instance_id(name, instance)} is not registered")
            first = found[0][1]
            if update.metadata and connection_of(first) is None and update.metadata != first.meta:
                raise Refused(400, "this instance belongs to another protocol: change its metadata there")
            steps = [
                step
                for _, service, checks in found
                for step in update_steps(service, [one for one in checks if one.service_id], update)
            ]
            if await _transact(registry, steps):
                return
        raise Overloaded("the instance kept changing: try again")

    async def at_address(self, name: NacosName, instance: NacosInstance) -> list[Instance]:
        """Return the records of all protocols with the instance's address and port, that of a Nacos client first."""
        ids = set(self._ids_of(name, instance))
        found = list[Instance]()
        # The instances of other protocols are in the default cluster.
        if not ids and instance.cluster_name not in _ANY_CLUSTER:
            return []
        endpoint = endpoint_of(instance.ip, instance.port)
        async for row in paced(self._registry.local(ServiceHealth(name.in_catalog)).value, 10 * _AT_ONCE):
            node, service, _ = row
            if connection_of(service) is not None:
                found[:0] = [row] if service.id in ids else []
            elif endpoint_of(service.address or node.address, service.port) == endpoint:
                found.append(row)
        return found

    def _ids_of(self, name: NacosName, instance: NacosInstance) -> list[str]:
        """Return the IDs of the Nacos records that a request means. As in Nacos 2, it need not name their cluster."""
        candidates = dict.fromkeys((instance_id(name, instance), unconverted_id(name, instance)))
        exact = [service.id for service, _ in map(self._find, candidates) if service is not None]
        if exact or instance.cluster_name not in _ANY_CLUSTER:
            return exact
        endpoint = endpoint_of(instance.ip, instance.port)
        return [
            service.id
            for host, ids in self._registry.state.catalog.instances(name.in_catalog)
            for service in map(host.services.__getitem__, ids)
            if service.port == instance.port
            and endpoint_of(service.address, service.port) == endpoint
            and service.name == name.in_catalog
            and connection_of(service) is not None
        ]

    def _is_connected(self, service_id: str) -> bool:
        """Return whether a gRPC client has the instance, and would restore it."""
        _, checks = self._find(service_id)
        is_alive = any(check.id.startswith(LEASE) and check.status == "passing" for check in checks)
        return is_alive and not self.takes_beats(service_id)

    def _reject_persistent(self, service_id: str) -> None:
        stored, _ = self._find(service_id)
        if stored is not None and not connection_of(stored):
            raise Refused(400, f"the instance {service_id} is persistent: deregister it first")

    async def _replace(self, call: NacosCall, name: NacosName, instances: list[NacosInstance]) -> None:
        """Make these the connection's instances of a service. The new ones are added first, so there is no gap."""
        connection = call.connection
        node = self._context.node_name
        desired = {}
        async for instance in paced(instances, _AT_ONCE):
            service_id = instance_id(name, instance)
            self._reject_persistent(service_id)
            desired[service_id] = registration_of(node, name, instance, connection)
        async with connection.writing:
            current = connection.registrations
            if connection.is_closed:
                raise Refused(500, "the connection is closed")
            if desired and name.in_catalog not in current and len(current) >= ENTRIES_MAX:
                raise Refused(413, f"a connection may register up to {ENTRIES_MAX} services")
            registration = current.setdefault(name.in_catalog, NacosRegistration())
            registration.secret = call.secret
            registration.desired = desired
            registration.written.update(desired)
            await _run_all(self._register(call.registry, command) for command in desired.values())
            dropped = registration.written.difference(desired)
            await _run_all(self._deregister(call.registry, one, connection.id) for one in dropped)
            registration.written -= dropped
            if not desired:
                del current[name.in_catalog]

    def _find(self, service_id: str) -> tuple[Service | None, tuple[Check, ...]]:
        return find_record(self._registry.state.catalog, service_id)

    async def _register(self, registry: Registry, command: Register) -> None:
        """Register an instance. The changes and checks of an operator, such as maintenance, stay as they are."""
        assert command.service is not None
        await wait_for_own_node(self._context)
        service_id = command.service.id
        previous, before = self._find(service_id)
        command = _with_id(command, id_for_protocol(self._registry.state.catalog, service_id, NACOS))
        if previous is None:
            # If a simultaneous Eureka registration gets the same ID first, its lease must not stay behind.
            command = replace(command, replace_checks=True)
        else:
            command = with_overrides(command, previous, before)
        await registry.write(command)
        ids = tuple(check.id for check in command.checks)
        for check in self._find(service_id)[1]:
            if is_own_check(check) and not check.id.startswith(ids):
                await registry.write(Deregister(check.node, None, check.id, check.id, check.modify_index))
            elif check.id.startswith(LEASE) and check in before:
                # Registering an unchanged check does not restart its TTL.
                await self._extend([check])

    async def _deregister(
        self, registry: Registry, service_id: str, connection_id: str, *, may_return: bool = False
    ) -> None:
        """Remove an instance, unless another connection has registered it since.

        If its client may return, an instance that an operator has changed is only hidden.
        """
        for _ in range(_ATTEMPTS):
            service, checks = self._find(service_id)
            if service is None or connection_of(service) != connection_id:
                return
            command = Deregister(service.node, service.id, expected_modify_index=service.modify_index)
            if may_return and has_overrides(service, checks):
                if await _transact(registry, close_steps(service, checks)):
                    return
            elif (await registry.write(command)).value:
                return
        raise Overloaded(f"the instance {service_id} kept changing: try again")

    async def release(self, connection: NacosConnection) -> None:
        """Deregister the instances of a closed connection. If that fails, their TTL expires."""
        async with connection.writing:
            ids = [one for registration in connection.registrations.values() for one in registration.written]
            try:
                await _run_all(
                    self._deregister(self._registry, one, connection.id, may_return=True) for one in ids
                )
            except RaftregError as error:
                log.info(
                    "the instances of the Nacos client at %s are left to expire: %s", connection.peer, error
                )

    async def renew(self, connections: Iterable[NacosConnection]) -> None:
        """Renew the TTL checks, without a write. An instance that has expired or is missing is registered again."""
        await self._access.catch_up()
        leases = []
        expired = []
        for count, (connection, name, service_id) in enumerate(self._renewable(connections), 1):
            # Not `paced`, whose queue any client can fill.
            if count % _AT_ONCE == 0:
                await asyncio.sleep(0)
            service, checks = self._find(service_id)
            lease = next((check for check in checks if check.id.startswith(LEASE)), None)
            if service is None or (lease is not None and lease.status != "passing"):
                expired.append((connection, name, service_id))
            elif lease is not None and connection_of(service) == connection.id:
                leases.append(lease)
        await self._extend(leases)
        await _run_all(self._restore(*one) for one in expired)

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
                    yield from ((connection, name, service_id) for service_id in registration.desired)

    async def _restore(self, connection: NacosConnection, name: str, service_id: str) -> None:
        async with connection.writing:
            registration = connection.registrations.get(name)
            if registration is not None and service_id in registration.desired and not connection.is_closed:
                registry = registry_for(self._access, registration.secret, connection.peer)
                await self._register(registry, registration.desired[service_id])


def _writable_name(call: NacosCall, request: NacosNamingRequest) -> NacosName:
    name = NacosName.of(request.namespace, request.group_name, request.service_name)
    require_writable(call.registry, name)
    return name


def require_writable(registry: Registry, name: NacosName) -> None:
    registry.require("service", "write", name.in_catalog)
    if fold(name.in_catalog) == SERVER_SERVICE:
        raise Refused(
            400, f'"{SERVER_SERVICE}" is reserved for the nodes of the cluster: choose another name'
        )


def _with_id(command: Register, service_id: str) -> Register:
    assert command.service is not None
    suffix = service_id.removeprefix(command.service.id)
    checks = tuple(replace(check, id=check.id + suffix, service_id=service_id) for check in command.checks)
    return replace(command, service=replace(command.service, id=service_id), checks=checks)


async def _transact(registry: Registry, steps: Iterable[TxnOperation]) -> bool:
    """Return False if a record has changed meanwhile."""
    outcome = (await registry.write(Transaction(tuple(steps)))).value
    assert isinstance(outcome, bytes)
    return not decode_outcome(outcome).errors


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

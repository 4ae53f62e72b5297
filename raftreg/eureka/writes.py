"""The requests that change an instance: registration, heartbeat, cancellation, status override and metadata."""

from typing import Final, NamedTuple
from urllib.parse import parse_qsl

from msgspec.structs import replace

from raftreg.agent import registration as agent
from raftreg.agent.heartbeats import renew_ttl
from raftreg.agent.registration import read_barrier, remove_check, remove_service, reset_check_timers
from raftreg.api.callers import HttpCaller
from raftreg.api.context import ApiContext
from raftreg.errors import Overloaded, Refused
from raftreg.eureka import registration
from raftreg.eureka.listing import app_name
from raftreg.eureka.registration import (
    LEASE_CHECK,
    STATUS_CHECK,
    STATUSES,
    Fields,
    dirty_timestamp,
    service_id_of,
)
from raftreg.eureka.statuses import EurekaStatus, is_override
from raftreg.http.connection import heartbeat_interval_s
from raftreg.http.message import QueryString, Request
from raftreg.model import Check, Service
from raftreg.model.instances import fold_address, protocol_of
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister, Register, Transaction, TxnOperation
from raftreg.state.instance_lookup import id_for_protocol, services_called
from raftreg.state.queries import ServiceHealth
from raftreg.state.wire import decode_outcome
from raftreg.versions import HOSTS

_ATTEMPTS_MAX: Final = 8
_AT_ONCE: Final = 500  # instances per event loop iteration


class InstancePath(NamedTuple):
    """The instance that a request names. `query` has its parameters, which Consul's handlers must not interpret."""

    app: str
    id: str
    query: QueryString


class _EurekaRecord(NamedTuple):
    service: Service
    fields: Fields
    checks: tuple[Check, ...]

    def checks_with_prefix(self, prefix: str) -> list[Check]:
        return [check for check in self.checks if check.id.startswith(prefix)]

    @property
    def status(self) -> EurekaStatus:
        return EurekaStatus.of(self.fields["status"], self.checks)


def _catalog_id(context: ApiContext, app: str, instance_id: str) -> str:
    catalog = context.registry.state.catalog
    return id_for_protocol(catalog, service_id_of(app, instance_id), registration.EUREKA)


def _records(context: ApiContext, app: str, instance_id: str) -> list[_EurekaRecord]:
    """Return the records of an instance in the local state, the current one last."""
    catalog = context.registry.state.catalog
    found = []
    for _, service in services_called(catalog, _catalog_id(context, app, instance_id)):
        fields = registration.stored_fields(service)
        if fields is not None and (service.name, fields["instanceId"]) == (app.lower(), instance_id):
            found.append(
                _EurekaRecord(service, fields, catalog.hosts[fold(service.node)].checks_of(service.id))
            )
    return found


async def _find(context: ApiContext, target: InstancePath) -> list[_EurekaRecord]:
    """Like `_records`, after a read barrier. Raises Refused (404) if there are none."""
    await read_barrier(context)
    if found := _records(context, target.app, target.id):
        return found
    raise Refused(404, "no such instance")


async def register(context: ApiContext, request: Request, target: InstancePath) -> None:
    """Register or replace an instance. A request that a newer registration has overtaken changes nothing."""
    given = registration.parse_instance(request.body)
    service = replace(registration.service_of(target.app, given), node=context.node_name)
    fields = registration.stored_fields(service)
    override = registration.registered_override(given)
    assert fields is not None
    await read_barrier(context)
    _require_vips(context, fields)
    service = replace(service, id=_catalog_id(context, target.app, fields["instanceId"]))
    records = _records(context, target.app, fields["instanceId"])
    place = fold_address(service.address)
    previous = EurekaStatus("UNKNOWN")
    is_alive = False
    keeps_maintenance = False
    if records:
        old = records[-1]
        previous = old.status
        is_alive = any(lease.status == "passing" for lease in old.checks_with_prefix(LEASE_CHECK))
        if is_alive and 0 < dirty_timestamp(fields) < dirty_timestamp(old.fields):
            return
        keeps_maintenance = previous.override is not None
        # Eureka has no weights, so they are an operator's.
        service = replace(service, weights=old.service.weights)
        if fold_address(old.service.address) != place:
            # On the same node, one command replaces the record and keeps its override.
            service = replace(service, node=old.service.node)
            keeps_maintenance &= old.service.id == service.id
    status = previous.after_registration(fields["status"], override, is_alive=is_alive)
    checks: tuple[Check, ...] = registration.lease_check(service, fields), status.check_for(service)
    if status.override and status.override != "UP" and not keeps_maintenance:
        checks += (registration.override_check(service, status.override),)
    # If a simultaneous Nacos registration gets the same ID first, its lease must not stay behind.
    command = Register(service.node, service=service, checks=checks, replace_checks=not records, moves=True)
    await agent.register(HttpCaller(context, request), command)
    if records:
        await reset_check_timers(context, place, checks)
    # Another node may have registered the same ID at another address.
    for attempt, other in enumerate(_records(context, target.app, fields["instanceId"])[:-1], 1):
        expected = other.service.modify_index if context.registry.state.level >= HOSTS else None
        removal = Deregister(other.service.node, other.service.id, expected_modify_index=expected)
        await HttpCaller(context, request).write(removal, attempt)


def _require_vips(context: ApiContext, fields: Fields) -> None:
    """Require write on each existing service that a VIP names. Clients look up instances by VIP, ignoring case."""
    registry = context.registry
    if registry.is_guarded:
        vips = f"{fields.get('vipAddress', '')},{fields.get('secureVipAddress', '')}"
        for name in dict.fromkeys(vips.split(",") + app_name(vips).lower().split(",")):
            if next(registry.state.catalog.instances(name), None) is not None:
                registry.require("service", "write", name)


async def renew(context: ApiContext, request: Request, target: InstancePath) -> None:
    """Extend the lease. Raises Refused (404) if the client must register again."""
    # Waiting for the leader would keep the client from sending its heartbeat to another node.
    context.registry.whole.standing.check_not_cut_off()
    dirty_ms = dirty_timestamp({"lastDirtyTimestamp": target.query.get("lastDirtyTimestamp")})
    interval_s = heartbeat_interval_s(request.connection)
    try:
        await _renew(context, _records(context, target.app, target.id), dirty_ms, interval_s)
    except Refused:  # The local state may be stale, or the record has just moved.
        await _renew(context, await _find(context, target), dirty_ms)


async def _renew(
    context: ApiContext, found: list[_EurekaRecord], dirty_ms: int, interval_s: float = 0.0
) -> None:
    leases = found[-1].checks_with_prefix(LEASE_CHECK) if found else []
    if not leases or dirty_ms > (dirty_timestamp(found[-1].fields) or context.clock.wall() * 1000):
        raise Refused(404, "the registration is outdated: register again")
    await renew_ttl(context.registry, leases[0], "passing", "", interval_s)


async def cancel(context: ApiContext, request: Request, target: InstancePath) -> None:
    for one in await _find(context, target):
        await remove_service(
            HttpCaller(context, request), one.service, _catalog_id(context, target.app, target.id)
        )


async def set_override(context: ApiContext, request: Request, target: InstancePath) -> None:
    """Override the status with `value`. As in Eureka, nothing changes if the instance has that status."""
    current = (await _find(context, target))[-1]
    status = current.status.after_override(_checked_status(target.query.get("value")))
    if status != current.status:
        await _write_status(HttpCaller(context, request), current, status)
    elif status.override == status.effective:
        await _sync_nacos_drain(context.registry, current.service, status.override)


async def end_override(context: ApiContext, request: Request, target: InstancePath) -> None:
    """Remove the override, and set the status to `value`, or else to the one that the client registered."""
    current = (await _find(context, target))[-1]
    value = _checked_status(target.query.get("value") or "UNKNOWN")
    if current.status.override:
        status = EurekaStatus(current.fields["status"] if value == "UNKNOWN" else value)
        await _write_status(HttpCaller(context, request), current, status)


def _checked_status(value: str) -> str:
    if value not in STATUSES:
        raise Refused(400, f"the parameter value must be one of {', '.join(STATUSES)}")
    return value


async def _write_status(caller: HttpCaller, current: _EurekaRecord, status: EurekaStatus) -> None:
    """Maintenance ends last, so that a retry after a failure finds the override and completes the change."""
    service = current.service
    maintenance = list(filter(is_override, current.checks))
    check = status.check_for(service)
    checks = [replace(check, id=next((one.id for one in current.checks_with_prefix(STATUS_CHECK)), check.id))]
    if status.override and status.override != "UP":
        check = registration.override_check(service, status.override)
        checks.append(replace(check, id=maintenance[0].id if maintenance else check.id))
        maintenance = []
    await _sync_nacos_drain(caller.registry, service, status.override)
    # The removals count their attempts from 0, and an Idempotency-Key must tell the writes apart.
    await caller.write(Register(service.node, checks=tuple(checks), moves=True), attempt=-1)
    for check in maintenance:
        await remove_check(caller, check, check.id)


async def _sync_nacos_drain(registry: Registry, service: Service, override: str | None) -> None:
    """Start or end the maintenance of the process's Nacos registrations, through which it would still get traffic."""
    address = fold_address(service.address)
    async for _, twin, checks in paced(registry.whole.local(ServiceHealth(service.name)).value, _AT_ONCE):
        if (twin.port, protocol_of(twin)) != (service.port, "Nacos") or fold_address(twin.address) != address:
            continue
        maintenance = list(filter(is_override, checks))
        if override is None or override == "UP":
            for check in maintenance:
                await registry.write(Deregister(check.node, check_id=check.id))
        else:
            check = registration.override_check(twin, override)
            check = replace(check, id=maintenance[0].id if maintenance else check.id)
            await registry.write(Register(twin.node, checks=(check,), moves=True))


async def merge_metadata(context: ApiContext, request: Request, target: InstancePath) -> None:
    """Add the parameters to the metadata. Compare-and-set keeps this from undoing a concurrent change."""
    pairs = dict(parse_qsl(target.query.text, keep_blank_values=True))
    pairs.pop("token", None)  # an ACL secret
    for attempt in range(_ATTEMPTS_MAX):
        service = (await _find(context, target))[-1].service
        service = replace(service, meta=registration.checked_metadata({**(service.meta or {}), **pairs}))
        command = Transaction((TxnOperation("cas", service=service),))
        outcome = (await HttpCaller(context, request).write(command, attempt)).value
        assert isinstance(outcome, bytes)
        if not decode_outcome(outcome).errors:
            return
    raise Overloaded("the instance kept changing: try again")

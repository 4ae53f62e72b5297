"""The requests that change an instance: registration, heartbeat, cancellation, status override and metadata."""

from typing import Final, NamedTuple
from urllib.parse import parse_qsl

from msgspec.structs import replace

from raftreg.agent import registration as agent
from raftreg.agent.heartbeats import ttl_message
from raftreg.agent.registration import read_barrier, remove_check, remove_service, reset_check_timers
from raftreg.api.callers import HttpCaller
from raftreg.api.context import ApiContext
from raftreg.duties.messages import TTL_CALL
from raftreg.errors import Overloaded, Refused
from raftreg.eureka import registration
from raftreg.eureka.listing import app_name, override_of
from raftreg.eureka.registration import LEASE_CHECK, STATUSES, Fields, dirty_timestamp, service_id_of
from raftreg.http.message import QueryString, Request
from raftreg.model import Check, Service
from raftreg.model.instances import SERVICE_MAINTENANCE, fold_address
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister, Register, Transaction, TxnOperation, decode_outcome
from raftreg.state.instance_lookup import id_for_protocol, services_called
from raftreg.versions import HOSTS

_ATTEMPTS_MAX: Final = 8


class InstancePath(NamedTuple):
    """The instance that a request names. `query` has its parameters, which Consul's handlers must not interpret."""

    app: str
    id: str
    query: QueryString


class _Registered(NamedTuple):
    service: Service
    fields: Fields
    checks: tuple[Check, ...]

    def checks_like(self, prefix: str) -> list[Check]:
        return [check for check in self.checks if check.id.startswith(prefix)]


def _catalog_id(context: ApiContext, app: str, instance_id: str) -> str:
    catalog = context.registry.state.catalog
    return id_for_protocol(catalog, service_id_of(app, instance_id), registration.EUREKA)


def _records(context: ApiContext, app: str, instance_id: str) -> list[_Registered]:
    """Return the records of an instance in the local state, the current one last."""
    catalog, found = context.registry.state.catalog, []
    for _, service in services_called(catalog, _catalog_id(context, app, instance_id)):
        fields = registration.stored_fields(service)
        if fields is not None and (service.name, fields["instanceId"]) == (app.lower(), instance_id):
            found.append(
                _Registered(service, fields, catalog.hosts[fold(service.node)].checks_of(service.id))
            )
    return found


async def _find(context: ApiContext, target: InstancePath) -> list[_Registered]:
    """Like `_records`, after a read barrier. Raises Refused (404) if there are none."""
    await read_barrier(context)
    if found := _records(context, target.app, target.id):
        return found
    raise Refused(404, "no such instance")


async def register(context: ApiContext, request: Request, target: InstancePath) -> None:
    """Register or replace an instance. A request that a newer registration has overtaken changes nothing."""
    given = registration.parse_instance(request.body)
    service = replace(registration.service_of(target.app, given), node=context.node_name)
    fields, override = registration.stored_fields(service), registration.registered_override(given)
    assert fields is not None
    await read_barrier(context)
    _require_vips(context, fields)
    service = replace(service, id=_catalog_id(context, target.app, fields["instanceId"]))
    known, place = _records(context, target.app, fields["instanceId"]), fold_address(service.address)
    if known:
        old = known[-1]
        is_alive = any(lease.status == "passing" for lease in old.checks_like(LEASE_CHECK))
        if is_alive and 0 < dirty_timestamp(fields) < dirty_timestamp(old.fields):
            return
        if override_of(old.checks):
            override = None
        if fold_address(old.service.address) != place:
            # On the same node, one command replaces the record and keeps its override.
            service = replace(service, node=old.service.node)
            override = override_of(old.checks) if old.service.id != service.id else override
    checks: tuple[Check, ...] = registration.checks_for(service, fields)
    if override:
        checks += (registration.override_check(service, override),)
    # If a simultaneous Nacos registration gets the same ID first, its lease must not stay behind.
    command = Register(service.node, service=service, checks=checks, replace_checks=not known, moves=True)
    await agent.register(HttpCaller(context, request), command)
    if known:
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
    dirty = dirty_timestamp({"lastDirtyTimestamp": target.query.get("lastDirtyTimestamp")})
    try:
        await _renew(context, _records(context, target.app, target.id), dirty)
    except Refused:  # The local state may be stale, or the record has just moved.
        await _renew(context, await _find(context, target), dirty)


async def _renew(context: ApiContext, found: list[_Registered], dirty: int) -> None:
    leases = found[-1].checks_like(LEASE_CHECK) if found else []
    if not leases or dirty > (dirty_timestamp(found[-1].fields) or context.clock.wall() * 1000):
        raise Refused(404, "the registration is outdated: register again")
    await context.registry.tell_leader(TTL_CALL, ttl_message(context.registry, leases[0], "passing", ""))


async def cancel(context: ApiContext, request: Request, target: InstancePath) -> None:
    for one in await _find(context, target):
        await remove_service(
            HttpCaller(context, request), one.service, _catalog_id(context, target.app, target.id)
        )


async def set_override(context: ApiContext, request: Request, target: InstancePath) -> None:
    """Start maintenance with the status in `value`, or end it if that is UP."""
    status, current = target.query.get("value"), (await _find(context, target))[-1]
    if status not in STATUSES:
        raise Refused(400, f"the parameter value must be one of {', '.join(STATUSES)}")
    if status == "UP":
        await end_override(context, request, target)
        return
    check = registration.override_check(current.service, status)
    check = replace(check, id=next((one.id for one in current.checks_like(SERVICE_MAINTENANCE)), check.id))
    await agent.register(HttpCaller(context, request), Register(check.node, checks=(check,), moves=True))


async def end_override(context: ApiContext, request: Request, target: InstancePath) -> None:
    for check in (await _find(context, target))[-1].checks_like(SERVICE_MAINTENANCE):
        await remove_check(HttpCaller(context, request), check, check.id)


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

"""Maintenance mode of an instance, implemented as a critical check."""

from functools import partial

from raftreg.agent.caller import Caller
from raftreg.agent.lookup import find_service, vet_service
from raftreg.agent.registration import read_barrier, register_check, remove_check
from raftreg.errors import Refused
from raftreg.model import Check, Service
from raftreg.model.instances import SERVICE_MAINTENANCE, ZERO_WEIGHT
from raftreg.state.changes import fold
from raftreg.state.instance_lookup import ending_of, given_check_id, given_service_id

NO_REASON = "Maintenance mode is enabled for this {}, but no reason was provided. This is a default message."


async def set_maintenance(caller: Caller, service_id: str, enable: bool, reason: str) -> None:
    """Start or end maintenance. Starting it again keeps the first reason."""
    await read_barrier(caller.node)
    service = find_service(caller, service_id, "write")
    vet_service(caller.node, service, service_id)
    if service is None:
        raise Refused(404, f'No service registered with ID "{service_id}"')
    host = caller.registry.state.catalog.hosts[fold(service.node)]
    check_id = SERVICE_MAINTENANCE + given_service_id(host, service)
    checks = host.checks_of(service.id)
    exists = next((one for one in checks if given_check_id(host, service, one) == check_id), None)
    if enable and exists is None:
        await register_check(caller, service_id, partial(_check_of, caller, reason))
    elif not enable and exists is not None:
        await remove_check(caller, exists, check_id)
    elif not enable and any(one.id.startswith(ZERO_WEIGHT) for one in checks):
        raise Refused(409, "this instance has the Nacos weight 0: set its weight through the Nacos API")


def _check_of(caller: Caller, reason: str, service: Service) -> Check:
    """Return the check that keeps a service in maintenance, under an ID that no other service uses."""
    host = caller.registry.state.catalog.hosts[fold(service.node)]
    check_id = SERVICE_MAINTENANCE + service.id
    while check_id in host.checks and host.checks[check_id].service_id != service.id:
        check_id += ending_of(host, service)
    return Check(
        node=service.node,
        id=check_id,
        name="Service Maintenance Mode",
        notes=reason or NO_REASON.format("service"),
        service_id=service.id,
        type="maintenance",
    )

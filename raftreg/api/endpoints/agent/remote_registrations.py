"""Adapts agent registrations that come from another machine.

Consul clients expect an agent on their own host, so they omit the service address and check `localhost`. With
register-address = client, the address defaults to the client's, and `localhost` means the instance's machine. Response
hints report these substitutions and likely mistakes.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from raftreg.agent.lookup import is_loopback_alias
from raftreg.api.callers import (
    client_address,
    is_remote,
    source_address,
    source_of_connection,
)
from raftreg.api.context import ApiContext
from raftreg.api.hints import quoted
from raftreg.api.schema.catalog import Body
from raftreg.checks.localhost import aimed_at, targets_localhost
from raftreg.http.message import Request, Response
from raftreg.model import OWN_HOST, Check, Service
from raftreg.model.instances import LOOPBACK, SOURCE, UNKNOWN_HOST, fold_address, service_source

_NANOSECONDS_MAX: Final = 1e-6  # seconds; a shorter duration was a number without a unit
_DURATIONS: Final = ("Interval", "Timeout", "TTL", "DeregisterCriticalServiceAfter")
_ZONE: Final = "%"  # marks a link-local address, which other machines cannot use


def registering_client(context: ApiContext, request: Request) -> str | None:
    """Return the client's address if it is remote and register-address = client, else None."""
    client = client_address(context, request) if context.register_address == "client" else None
    return None if client is None or _ZONE in client else client


def expects_local_agent(context: ApiContext, request: Request) -> bool:
    """Return whether a client on another machine may mistake this node for an agent on its own host."""
    return context.register_address == "client" and is_remote(context, request)


def default_address(context: ApiContext, request: Request) -> str | None:
    """Return the default address for a service registered without one. None means the node's address."""
    source = source_address(context, request)
    own = fold_address(context.advertise_address)
    # Other machines could not reach a loopback address, so this is for a cluster on one machine only.
    if is_loopback_alias(source) and own.startswith("127.") and source != own:
        return source if context.register_address == "client" else None
    return registering_client(context, request)


def from_host(
    context: ApiContext,
    request: Request,
    service: Service,
    checks: Sequence[Check],
    machine: str | None = None,
) -> tuple[Service, tuple[Check, ...]]:
    """Record the request's source address in a service, and adapt it as `adapt_to_client` does."""
    source = source_address(context, request)
    if source == UNKNOWN_HOST and not service.address:
        # Every node's machine may run a service with this ID, and those must not replace each other.
        sender = source_of_connection(context, request.connection)
        source = sender if sender in (LOOPBACK, fold_address(context.advertise_address)) else source
    if source:
        service = replace(service, extra={**(service.extra or {}), SOURCE: source})
    return adapt_to_client(registering_client(context, request), service, checks, machine)


def with_source(context: ApiContext, request: Request, check: Check, service: Service | None) -> Check:
    """Record the source address in a check, unless its service has the same one."""
    source = source_address(context, request)
    if not source or check.probe is None or (service is not None and service_source(service) == source):
        return check
    return replace(check, probe=replace(check.probe, options={**(check.probe.options or {}), SOURCE: source}))


def adapt_to_client(
    client: str | None, service: Service, checks: Sequence[Check], machine: str | None = None
) -> tuple[Service, tuple[Check, ...]]:
    """Point localhost checks at the instance's `machine`, and mark a service that has the client's address."""
    if client == fold_address(service.address):
        service = replace(service, extra={**(service.extra or {}), OWN_HOST: True})
        machine = client
    return service, tuple(aimed_at(check, machine) if machine else check for check in checks)


def hint_at_address(context: ApiContext, request: Request, response: Response, client: str) -> None:
    """Add a hint that the service address defaulted to the client's."""
    text = (
        f"no Address was given, so the service is at {client}, the request's source; if that is a proxy, give "
        "an Address, list the proxy in trusted-proxies, or set register-address = node"
    )
    if request.is_proxied:
        text = f"no Address was given, so the service is at {client}, the address that the proxy forwarded"
    context.hints.give(request, response, "address", text)


def hint_at_unknown_host(context: ApiContext, request: Request, response: Response) -> None:
    """Add a hint if a service without an address came through a trusted proxy that did not name the client."""
    if context.register_address == "client" and source_address(context, request) == UNKNOWN_HOST:
        text = (
            f"no Address was given and the proxy did not name the client, so the service is at the address of node "
            f"{context.node_name}: give an Address, or make the proxy send X-Forwarded-For"
        )
        context.hints.give(request, response, "unknown host", text)


def hint_at_node_check(context: ApiContext, request: Request, response: Response) -> None:
    """Add a hint that a check without a ServiceID affects the whole node."""
    text = (
        f"without a ServiceID this is a check of node {context.node_name} of the registry: if it fails, so does "
        "everything registered through that node; to limit such checks to their hosts, set agent-scope = host"
    )
    context.hints.give(request, response, "node check", text)


def hint_at_replaced(context: ApiContext, request: Request, response: Response, address: str) -> None:
    """Add a hint that the registration replaced an instance with the same ID at another address."""
    text = (
        f"this replaced the service with the same ID at {quoted(address)}; if both are running, give each an ID of "
        "its own"
    )
    if not request.is_proxied and is_remote(context, request):
        text += ", or list their proxy in trusted-proxies"
    context.hints.give(request, response, "replaced", text)


def hint_at_checks(
    context: ApiContext,
    request: Request,
    response: Response,
    definitions: Iterable[Body],
    checks: Collection[Check],
) -> None:
    """Add hints for likely mistakes: checks that probe the raftreg node's machine, and unitless durations."""
    if not checks:
        return
    for check in checks if expects_local_agent(context, request) else ():
        if check.type == "script" or targets_localhost(check):
            is_script = check.type == "script"
            what = "the script of this check runs on" if is_script else "for this check localhost is"
            text = f"{what} the machine of node {check.node}: use the address of the service instead"
            context.hints.give(request, response, "localhost", text)
            break
    for name, given_s in ((name, body.get(name, 0.0)) for body in definitions for name in _DURATIONS):
        if 0 < given_s < _NANOSECONDS_MAX:
            number = round(given_s * 1e9)
            text = f'{name} {number} means nanoseconds: write "{number}s" for seconds'
            context.hints.give(request, response, "nanoseconds", text)
            break

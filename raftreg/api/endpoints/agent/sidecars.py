"""Connect.SidecarService: registers a sidecar proxy together with its service.

As in Consul, omitted fields default to the parent service's. The default port is the lowest one from PORT_MIN that no
other proxy at the same address uses.
"""

from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, Final, cast

from msgspec.structs import replace

from raftreg.agent.aliases import scope_aliases
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.check_restrictions import refuse_unprobed
from raftreg.api.schema.agent import SERVICE_DEFINITION, service_checks, service_of
from raftreg.api.schema.catalog import Body, main_port
from raftreg.api.schema.decode import decode_parsed
from raftreg.errors import Refused
from raftreg.formats.addresses import Address
from raftreg.formats.json_text import DecodeError
from raftreg.http.message import Request
from raftreg.model import HAS_SIDECAR, SIDECAR_ENDING, SIDECAR_OF, Check, Service
from raftreg.state.catalog import destinations
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister, Register
from raftreg.state.queries import MeshedAt
from raftreg.state.sidecars import sidecars_of
from raftreg.versions import HOSTS, INSTANCES, level_required_text

PORT_MIN: Final = 21000
_FIELD: Final = "SidecarService"
_LOCALHOST: Final = "127.0.0.1"
_INTERVAL_S: Final = 10.0

Placed = Callable[[Service, tuple[Check, ...]], tuple[Service, tuple[Check, ...]]]


def take_sidecar(context: ApiContext, request: Request, body: Body) -> Body | None:
    """Remove the sidecar definition from `body` and return it with defaults applied, or None if there is none.

    Raises Refused if it is invalid, and with 409 while a member is too old to deregister a sidecar with its service.
    """
    connect = body.get("Connect") or {}
    if _FIELD not in connect:
        return None
    body["Connect"] = {name: value for name, value in connect.items() if name != _FIELD}
    level = context.registry.state.level
    if level < INSTANCES:
        raise Refused(409, level_required_text(f"Connect.{_FIELD}", INSTANCES, level))
    try:
        given = decode_parsed(connect[_FIELD], SERVICE_DEFINITION)
    except DecodeError as error:
        raise Refused(400, f"Request decode failed: {error}") from None
    sidecar = _with_defaults(body, given)
    context.registry.require("service", "write", str(sidecar["Name"]))
    context.registry.require("service", "write", str(sidecar["Proxy"]["DestinationServiceName"]))
    provisional = {**sidecar, "Port": main_port(sidecar) or PORT_MIN}
    refuse_unprobed(context, request, service_checks(*service_of(provisional, context.node_name)))
    return sidecar


def _with_defaults(parent: Body, given: Body) -> Body:
    """Apply the sidecar's defaults, except for its port and checks."""
    name = parent.get("Name", "")
    parent_id = parent.get("ID") or name
    fixed = {"ID": parent_id + SIDECAR_ENDING, "Kind": "connect-proxy"}
    for field, value in fixed.items():
        if given.get(field) not in (None, "", value):
            raise Refused(400, f"Invalid {_FIELD}: its {field} is always {value}: leave it out")
    if _FIELD in (given.get("Connect") or {}):
        raise Refused(400, f"Invalid {_FIELD}: a sidecar cannot have one of its own")
    proxy = {"DestinationServiceName": name, "DestinationServiceID": parent_id}
    if not (given.get("Proxy") or {}).get("LocalServiceSocketPath"):
        proxy |= {"LocalServiceAddress": _LOCALHOST, "LocalServicePort": main_port(parent)}
    proxy |= {field: value for field, value in (given.get("Proxy") or {}).items() if value}
    taken = {field: parent[field] for field in ("Tags", "Meta", "Address") if parent.get(field)}
    own = {field: value for field, value in given.items() if value}
    return {"Name": name + SIDECAR_ENDING, **taken, **own, **fixed, "Proxy": proxy}


async def register_sidecar(context: ApiContext, parent: Service, sidecar: Body, placed: Placed) -> None:
    """Register the proxy of a registered service. `placed` adapts it and its checks to the client's address.

    If two proxies chose the same port at the same time, the later one takes another.
    """
    mark = [parent.id, parent.address]
    port = _port(context, sidecar, mark)
    while True:
        service, definitions = service_of({**sidecar, "Port": port}, context.node_name)
        service = replace(service, extra={**(service.extra or {}), SIDECAR_OF: mark})
        checks = service_checks(service, definitions or _default_checks(parent, service))
        service, checks = placed(service, checks)
        command = Register(
            node_name=context.node_name,
            service=service,
            checks=checks,
            replace_checks=True,
            moves=True,
            keep_status=tuple(check.id for check in checks),
        )
        await context.registry.write(scope_aliases(context, command))
        taken = port
        port = _port(context, sidecar, mark)
        if port == taken:
            return


def with_declaration(service: Service, *, has_sidecar: bool) -> Service:
    return replace(service, extra={**(service.extra or {}), HAS_SIDECAR: has_sidecar})


async def withdraw_sidecars(context: ApiContext, command: Register, replaced: Iterable[Service]) -> None:
    """After a registration without a sidecar, remove those of the instance and of the instances that it replaced."""
    service = command.service
    assert service is not None
    registry = context.registry
    state = registry.state
    leftovers = [
        sidecar
        for instance in (service, *replaced)
        for sidecar in sidecars_of(state.catalog, service.id, instance)
        if fold(instance.name) in destinations(sidecar)
    ]
    if not leftovers:
        return
    # This comes first, because an instance that merely loses its sidecar's record gets no more traffic.
    withdrawal = replace(command, service=with_declaration(service, has_sidecar=False))
    await registry.write(scope_aliases(context, withdrawal))
    for sidecar in leftovers:
        # Another host may have got the ID meanwhile.
        expected = sidecar.modify_index if state.level >= HOSTS else None
        # As in a deregistration, the permission for an instance covers the removal of its sidecar.
        await registry.whole.write(
            Deregister(sidecar.node, service_id=sidecar.id, expected_modify_index=expected)
        )


def _default_checks(parent: Service, sidecar: Service) -> list[Body]:
    """Return the default sidecar checks: a TCP check of the proxy, and an alias of its service."""
    proxy = cast("dict[str, Any]", (sidecar.extra or {})["Proxy"])
    target = Address(sidecar.address or proxy.get("LocalServiceAddress") or _LOCALHOST, sidecar.port)
    return [
        {"Name": "Connect Sidecar Listening", "TCP": str(target), "Interval": _INTERVAL_S},
        {"Name": f"Connect Sidecar Aliasing {parent.id}", "AliasService": parent.id},
    ]


def _port(context: ApiContext, sidecar: Body, mark: list[str]) -> int:
    """Return the requested port, else the sidecar's current one unless an older proxy has it, else a free one."""
    if requested := main_port(sidecar):
        return requested
    address = sidecar.get("Address") or context.advertise_address
    rows = context.registry.whole.local(MeshedAt(address)).value
    own = next((one for one in rows if (one.extra or {}).get(SIDECAR_OF) == mark), None)
    if own is not None and own.port not in {one.port for one in rows if one.create_index < own.create_index}:
        return own.port
    taken = {one.port for one in rows}
    return next(port for port in count(PORT_MIN) if port not in taken)

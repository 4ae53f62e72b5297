"""Maintenance mode for a service, a host or a node, implemented as a critical check."""

import re
from collections import Counter
from collections.abc import Iterable
from itertools import repeat
from typing import Final

from raftreg.agent import registration as agent
from raftreg.agent.hosts import has_host_check, set_host_maintenance
from raftreg.agent.maintenance import NO_REASON, set_maintenance
from raftreg.agent.registration import read_barrier
from raftreg.api.callers import HttpCaller, source_address
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.scope import known_sender, requesting_host
from raftreg.api.hints import quoted
from raftreg.api.registry_calls import write
from raftreg.api.request_options import check_datacenter, parse_bool
from raftreg.api.responses import empty_response
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model import SERVER_SERVICE, Check, Node, Service
from raftreg.model.instances import LOOPBACK, NODE_MAINTENANCE, UNKNOWN_HOST, fold_address
from raftreg.runtime.event_loop import paced
from raftreg.state.commands import Deregister, Register
from raftreg.state.host_checks import as_host_check
from raftreg.state.queries import CheckById, HostInstances, NodeServices

_COUNTED_AT_ONCE: Final = 2_000  # instances per event loop iteration
_HOST_PATTERN: Final = r"[a-z0-9_.-]{1,253}|[0-9a-f]{0,4}(:[0-9a-f]{0,4}){2,7}"  # a name, IPv4 or IPv6


async def put_service(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/service/maintenance/ID: enable or disable maintenance. Re-enabling keeps the first reason."""
    if not request.rest:
        raise Refused(400, "Missing service ID")
    enable = _parse_enable(request)
    await set_maintenance(HttpCaller(context, request), request.rest, enable, request.query.get("reason"))
    return empty_response()


async def put_node(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/maintenance: turn maintenance on or off for the sender's host, or for this node."""
    enable = _parse_enable(request)
    await read_barrier(context)
    if address := requesting_host(context, request):
        return await _set_host(context, request, address, enable=enable)
    return await _set_member(context, request, enable=enable)


async def put_host(context: ApiContext, request: Request) -> Response:
    """PUT /v1/raftreg/maintenance: turn maintenance on or off for `?host`, by default the sender's.

    This is a route of its own, because an older node would ignore the parameter and drain itself.
    """
    enable = _parse_enable(request)
    check_datacenter(context, request.query.get("dc"))
    is_named = "host" in request.query
    address = _parse_host(request.query.get("host")) if is_named else known_sender(context, request)
    await read_barrier(context)
    if address != source_address(context, request):
        # Permission for one node must not be enough to drain the instances of all others.
        for node in sorted(
            {service.node for _, service in context.registry.whole.local(HostInstances(address)).value}
        ):
            context.registry.require("node", "write", node)
    return await _set_host(context, request, address, enable=enable)


async def _set_host(context: ApiContext, request: Request, address: str, *, enable: bool) -> Response:
    check = as_host_check(_maintenance_check(context, request, "host"), address)
    await set_host_maintenance(HttpCaller(context, request), check, enable=enable)
    instances = context.registry.whole.local(HostInstances(address)).value
    response = empty_response()
    response.headers["X-Raftreg-Host"] = address
    addresses = await _report_instances(response, instances)
    if enable and len(addresses) > 1:
        text = (
            f"{address} has registered instances at {len(addresses)} addresses, and all are drained; if it is a "
            "proxy or NAT gateway, list it in trusted-proxies"
        )
        context.hints.give(request, response, "shared address", text)
    nodes = {context.node_name, *(service.node for _, service in instances)}
    for node in () if enable else sorted(nodes):
        if _is_drained(context, node) and context.registry.has_permission("node", "read", node):
            text = f"node {quoted(node)} is still in maintenance: run `raftreg maint --disable --node NAME`"
            context.hints.give(request, response, "member maintenance", text)
            break
    return response


async def _set_member(context: ApiContext, request: Request, *, enable: bool) -> Response:
    check = _maintenance_check(context, request, "node")
    if enable and not _is_drained(context, check.node):
        await agent.register(HttpCaller(context, request), Register(check.node, checks=(check,)))
    elif not enable:
        await write(context, request, Deregister(check.node, check_id=check.id))
    response = empty_response()
    if found := context.registry.whole.local(NodeServices(check.node)).value:
        member, services = found
        addresses = await _report_instances(response, zip(repeat(member), services))
        others = addresses - {fold_address(member.address), LOOPBACK}
        if enable and others and context.register_address == "client":
            text = (
                f"this drained everything registered through node {check.node}, also on other hosts; to drain one "
                "host, run `raftreg maint --enable --host`, or set agent-scope = host"
            )
            context.hints.give(request, response, "node maintenance", text)
    if not enable and has_host_check(HttpCaller(context, request), NODE_MAINTENANCE):
        text = "this host is still in maintenance: run `raftreg maint --disable --host`"
        context.hints.give(request, response, "host maintenance", text)
    return response


def _maintenance_check(context: ApiContext, request: Request, subject: str) -> Check:
    return Check(
        node=context.node_name,
        id=NODE_MAINTENANCE,
        name=f"{subject.title()} Maintenance Mode",
        notes=request.query.get("reason") or NO_REASON.format(subject),
        type="maintenance",
    )


def _is_drained(context: ApiContext, node: str) -> bool:
    return context.registry.whole.local(CheckById(node, NODE_MAINTENANCE)).value is not None


async def _report_instances(response: Response, instances: Iterable[tuple[Node, Service]]) -> set[str]:
    """Count the instances and their hosts in headers, since Consul's response has no body. Return their addresses."""
    counts = Counter[str]()
    async for node, service in paced(instances, _COUNTED_AT_ONCE):
        if service.id != SERVER_SERVICE:
            counts[fold_address(service.address or node.address)] += 1
    response.headers["X-Raftreg-Instances"] = str(counts.total())
    response.headers["X-Raftreg-Hosts"] = str(len(counts))
    return set(counts)


def _parse_host(text: str) -> str:
    address = fold_address(text.strip("[]"))
    if not re.fullmatch(_HOST_PATTERN, address) or address == UNKNOWN_HOST:
        raise Refused(400, f"Invalid host {quoted(text)}: give an IP address or a host name, without a port")
    return address


def _parse_enable(request: Request) -> bool:
    if "enable" not in request.query:
        raise Refused(400, "Missing value for enable")
    text = request.query.get("enable")
    enable = parse_bool(text)
    if enable is None:
        raise Refused(400, f'Invalid value for enable: "{text}"')
    return enable

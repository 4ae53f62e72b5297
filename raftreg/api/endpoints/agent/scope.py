"""Decides whether a request to "this agent" concerns the sender's host or this member.

An operator's request to a member and a host's request to its agent can be the same bytes. With agent-scope = auto, a
request concerns the host only if it evidently came through a proxy on that host.
"""

from raftreg.agent.hosts import is_application_host
from raftreg.agent.lookup import is_loopback_alias
from raftreg.agent.machines import find_machine
from raftreg.api.callers import HttpCaller, is_remote, source_address
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.remote_registrations import expects_local_agent, registering_client
from raftreg.api.hints import quoted
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model import SERVER_SERVICE, Service
from raftreg.model.instances import LOOPBACK, UNKNOWN_HOST, fold_address, service_source
from raftreg.model.probe_targets import is_loopback
from raftreg.runtime import gateways
from raftreg.state.queries import ServiceNodes


def requesting_host(context: ApiContext, request: Request) -> str:
    """Return the address of the host that the request concerns, or "" for this member.

    Raises Refused (409) if the request names another member, or concerns a host whose address is unknown.
    """
    if "node" in request.query:
        node = request.query.get("node")
        if node.lower() != context.node_name.lower():
            raise Refused(409, f"This is node {context.node_name}. Send the request to node {quoted(node)}.")
    return known_sender(context, request) if _is_host_request(context, request) else ""


def known_sender(context: ApiContext, request: Request) -> str:
    """Return the sender's address. Raises Refused (409) if it is unknown."""
    source = source_address(context, request)
    if source in ("", UNKNOWN_HOST):
        raise Refused(
            409,
            "The sender's host is unknown. Make the proxy send X-Forwarded-For, or add "
            f"?node={context.node_name} if the request is meant for this node.",
        )
    return source


def _is_host_request(context: ApiContext, request: Request) -> bool:
    if context.register_address == "node" or "node" in request.query:
        return False
    if context.agent_scope == "host":
        return True
    sender = registering_client(context, request)
    if sender is None or is_from_member(context, request) or not _is_meant_for_local_agent(request):
        return False
    # The operator of a container uses loopback too, and arrives from the container's gateway.
    return sender not in gateways.default_gateways() and is_application_host(context, sender)


def _is_meant_for_local_agent(request: Request) -> bool:
    """The command line knows that, and says it with `?sender`. Other clients show it by addressing loopback."""
    if "sender" in request.query:
        return request.query.get("sender") == "host"
    authority = request.headers.get("Host", "")
    return is_loopback(authority) or is_loopback(authority.rpartition(":")[0])


async def instance_machine(context: ApiContext, request: Request, service: Service) -> str | None:
    """Return the host that `localhost` stands for in this request's checks of `service`. None means the member."""
    if not expects_local_agent(context, request):
        return None
    client = registering_client(context, request)
    is_at_senders_loopback = is_loopback(service.address) and service_source(service) in ("", client)
    if is_at_senders_loopback and _is_host_request(context, request) and not is_from_member(context, request):
        return client
    return await find_machine(HttpCaller(context, request), client, service, context.host_resolver.addresses)


def member_addresses(context: ApiContext) -> set[str]:
    rows = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    return {fold_address(node.address) for node, _ in rows}


def is_from_member(context: ApiContext, request: Request) -> bool:
    """Return whether the request comes from the machine of any member."""
    source = source_address(context, request)
    if not is_remote(context, request) and not is_loopback_alias(source):
        return True
    return source == LOOPBACK or source in member_addresses(context)


def with_member_hint(context: ApiContext, request: Request, response: Response) -> Response:
    """Tell a host that its request has acted on this member."""
    if _is_host_request(context, request) and not is_from_member(context, request):
        text = f"this host has no agent, so the request applied to node {context.node_name}, which other hosts use too"
        context.hints.give(request, response, "member", text)
    return response

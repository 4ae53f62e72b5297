"""Authentication: resolves a request's token, and calls the handler with a registry that is bound to it.

A lagging node may not know yet that ACLs are enabled, that a token exists or was deleted, or what it may do. The
registry authorizes reads after their read barrier and writes at their position in the Raft log. For requests that do
neither, this module catches up first.

Without a leader, a node still serves its own status, using the last known ACLs.
"""

from typing import Final

from msgspec.structs import replace

from raftreg.access import AclResolver
from raftreg.access.authorizer import VALID_TOKEN
from raftreg.access.guard import UnknownTokenRegistry
from raftreg.access.preconditions import ConditionalRegistry
from raftreg.api.context import ApiContext, CachedReads, Handler
from raftreg.api.errors import NO_LEADER
from raftreg.api.routes import EAGER, NAMED, OPEN, REGISTRY, Route
from raftreg.errors import Denied, NoLeader, Refused, Removed
from raftreg.http.message import Request, Response
from raftreg.model.acl import ANONYMOUS_SECRET
from raftreg.registry.member_advice import non_member_reason
from raftreg.state.commands import PermissionsChanged

_NODE_RESOURCES: Final = frozenset({"agent", "node"})  # resources that are named after the node
_RELOAD: Final = "/v1/agent/reload"
_LEAVE: Final = "/v1/agent/leave"
_SNAPSHOT: Final = "/v1/snapshot"
_MISSING_PATH: Final = "/v1/raftreg/acl/missing"
# Reads about the cluster whose handlers have no read barrier.
_WITHOUT_BARRIER: Final = ("/v1/acl/templated-", "/v1/coordinate/datacenters")
# Routes that work without a leader, using the last known ACLs, unless the request has `?consistent`.
_STALE_ACL_PATHS: Final = ("/v1/agent/", "/v1/event/list", "/v1/raftreg/", "/metrics")


async def call_authorized(context: ApiContext, request: Request, route: Route, handler: Handler) -> Response:
    """Call the handler with the permissions of the request's token."""
    access = context.access
    if access is None or route.guard == OPEN:
        return await handler(context, request)
    if not access.is_settled:
        await _settle(access, route, request.is_read)
    if route.is_consul and not route.path.startswith(EAGER):
        await _catch_up(access, request, route)
    if "consistent" in request.query and access.mode != "off" and route.path.startswith(_STALE_ACL_PATHS):
        await access.catch_up()
    if access.mode == "off":
        try:
            response = await handler(_context_for(context, access.open), request)
            if access.mode == "off" or not _only_read(request, route):
                return response
        except Refused as refused:
            if not isinstance(refused, PermissionsChanged) and (
                access.mode == "off" or not _only_read(request, route)
            ):
                raise
        # ACLs were enabled while the handler waited, or earlier and this node was lagging. Retry with authorization.
        request.query = request.query.without("index", "hash")  # Do not block twice.
    secret = request.secret
    if secret and secret != ANONYMOUS_SECRET:
        context.hints.warn_of_plain_token(request)
        if not access.registry.clock.is_confirmed:
            await _wait_for_time(access, secret)
    if secret and secret not in access.acl.accessors:
        await find_token(access, secret)
    generation = access.generation
    try:
        own = _admit(context, access, request, route, secret)
        if request.shared is not None and own.registry.expires:
            request.shared = None
        response = await handler(own, request)
        if response.repeat is not None and own.registry.expires:
            response.repeat = None
        if request.is_read and access.generation != generation:
            # The handler has waited, so its data may be newer than the ACLs that admitted the request.
            _admit(context, access, request, route, secret)
        return response
    except Denied:
        if access.registry.consensus.has_leader():
            await access.catch_up()
        if access.generation == generation:
            raise
    request.query = request.query.without("index", "hash")
    return await handler(_admit(context, access, request, route, secret), request)


def _only_read(request: Request, route: Route) -> bool:
    """Return whether a handled request wrote nothing. This includes read-only transactions, which use PUT."""
    return request.is_read or (route.path == "/v1/txn" and request.timing is None)


async def _catch_up(access: AclResolver, request: Request, route: Route) -> None:
    """Bring the ACLs up to date before a request whose handler may have no read barrier of its own.

    Snapshots and operations on the node or the cluster need confirmation from the leader. The exceptions help a node to
    find a leader: a reload, and any operation on a node that has not joined a cluster yet. A stale snapshot needs none
    with the node's configured management token, which cannot have been revoked: the leader would create it again.
    """
    registry = access.registry
    is_admin_request = route.guard == "acl:write" or (
        not request.is_read and (route.guard not in (REGISTRY, NAMED) or route.path == _MISSING_PATH)
    )
    if _changes_cluster(request, route) and _is_member(access):
        # Membership changes carry no precondition, so even a node that sees no ACLs must confirm that.
        await access.catch_up()
    elif access.mode == "off" or _is_recovery_backup(access, request, route):
        if is_admin_request:
            await registry.try_catch_up()
    elif is_admin_request and route.path != _RELOAD and _has_cluster(access):
        await access.catch_up()
    elif is_admin_request or "stale" not in request.query:
        await (access.catch_up() if route.path.startswith(_WITHOUT_BARRIER) else registry.try_catch_up())


def _changes_cluster(request: Request, route: Route) -> bool:
    return not request.is_read and (route.guard == "operator" or route.path == _LEAVE)


def _is_recovery_backup(access: AclResolver, request: Request, route: Route) -> bool:
    is_stale_snapshot = route.path == _SNAPSHOT and request.is_read and "stale" in request.query
    return is_stale_snapshot and request.secret == access.first_token


async def _settle(access: AclResolver, route: Route, is_read: bool) -> None:
    """Catch up for the first time. Until then, a node knows neither the cluster's ACLs nor its feature level.

    Reads wait at most briefly, because they may be needed to diagnose why there is no leader. Operations on the node
    itself may be needed to find one, so they are accepted with a token, or if the node has no cluster yet.
    """
    if access.is_acl_unknown:
        await access.catch_up()
    elif is_read:
        if access.mode == "off":
            await access.wait_settled()
    elif route.guard != "agent" or (access.mode == "off" and _has_cluster(access)):
        await access.catch_up()


def _has_cluster(access: AclResolver) -> bool:
    return access.registry.consensus.status().role != "starting"


def _is_member(access: AclResolver) -> bool:
    return _has_cluster(access) and non_member_reason(access.registry.consensus.status()) is None


async def _wait_for_time(access: AclResolver, secret: str) -> None:
    """Raise Refused (503) if the token looks expired but no other node has confirmed this node's clock."""
    token = access.acl.find(secret)
    if token is not None and access.is_over(token.expires_ns):
        await access.wait_settled()
        if not access.registry.consensus.has_leader():
            access.registry.clock.confirmed_wall()


async def find_token(access: AclResolver, secret: str) -> None:
    """Look up an unknown token on the leader. Fails fast with Refused (500) if there is no leader."""
    try:
        await access.find_token(secret)
    except Removed:
        raise
    except NoLeader:
        raise Refused(
            500, f"{NO_LEADER}: this node does not know the token, and cannot look it up without a leader"
        ) from None


def _admit(
    context: ApiContext, access: AclResolver, request: Request, route: Route, secret: str
) -> ApiContext:
    """Return the context for a request. Raises Denied if the token lacks the route's permission.

    An unknown token with a body gets a registry that rejects every call, so that a malformed body is reported first.
    """
    if access.mode == "off":
        return _context_for(context, access.open)
    try:
        # The client's address matters only without a token, and is not looked up otherwise.
        registry = access.enter(secret, "" if secret else request.peer or "")
    except Refused as refused:
        client = request.peer or ""
        access.missing.note(client, "", (VALID_TOKEN,))
        if not request.body:
            raise Refused(route.unknown_token, refused.text) from None
        registry = access.unknown_token_registry(client, route.unknown_token)
    # With these two guards, the registry checks the permissions of each call. Any other is RESOURCE[:LEVEL].
    if route.guard not in (REGISTRY, NAMED):
        resource, _, access_level = route.guard.partition(":")
        if not resource:
            raise Denied("none: this path has no rule")
        if not access_level:
            access_level = "read" if request.is_read else "write"
        resource_name = context.node_name if resource in _NODE_RESOURCES else ""
        registry.require(resource, access_level, resource_name)
    return _context_for(context, registry)


def _context_for(context: ApiContext, registry: ConditionalRegistry) -> ApiContext:
    """Return a copy of the context that uses this view of the registry. It is cached in the view's `holder`."""
    cached: ApiContext | None = registry.holder
    if cached is not None:
        return cached
    view_context = replace(context, registry=registry, cached_reads=CachedReads())
    # Such a registry is used for one request, so caching the context would only create a reference cycle.
    if not isinstance(registry, UnknownTokenRegistry):
        registry.holder = view_context
    return view_context

"""Rejects requests that cannot be authorized, before their body is read or parsed.

This is a coarse check: it asks whether the token has any permission that the route could accept. The registry still
authorizes each command. Small bodies skip it, so that their errors come in the same order as in Consul.
"""

from contextlib import suppress
from typing import Final

from raftreg.access import Access
from raftreg.access.guard import GuardedRegistry
from raftreg.access.missing import KNOWN_TOKEN
from raftreg.api.context import ApiContext
from raftreg.api.message import DISCOVERY, Request
from raftreg.api.routes import NAMED, OPEN, REGISTRY, Route
from raftreg.errors import Denied, NoLeader, Refused

SMALL_BODY: Final = 2048  # bytes that are parsed for any client
# Envoy describes itself in up to about 60 KiB, and is served an empty configuration if it may read nothing.
_ANONYMOUS_DISCOVERY_MAX: Final = 128 * 1024
_CATALOG: Final = ("service", "node")
_TRANSACTED: Final = ("key", *_CATALOG)
# By the beginning of a path: the resources of which a write there needs at least one. Other paths accept any.
_WRITTEN: Final = (
    ("/v1/catalog/", _CATALOG),
    ("/v1/agent/", _CATALOG),
    ("/v1/session/", ("session",)),
    ("/v1/coordinate/", ("node",)),
    ("/v1/config", ("service", "operator", "mesh")),
)


async def admit(context: ApiContext, request: Request, route: Route, size: int) -> None:
    """Raise Refused unless the token may send a body of `size` bytes to the route.

    A lagging node may not know the token or its newest policy yet, so it catches up before it rejects a request.
    """
    access = context.access
    if access is None or route.guard == OPEN:
        return
    # After a restart, the node may not know yet that ACLs were enabled.
    if not access.is_settled and (access.is_in_doubt or not request.is_read):
        await access.catch_up()
    if access.mode == "off":
        return
    secret = request.secret
    if secret and secret not in access.acl.accessors:
        await access.find_token(secret)
    try:
        _check(context, _enter(access, request, route), request, route, size)
    except Denied:
        changed = access.acl.changed
        if access.registry.consensus.has_leader():
            with suppress(NoLeader):  # Then the last known permissions decide.
                await access.catch_up()
        if access.acl.changed == changed:
            raise
        if access.mode != "off":
            _check(context, _enter(access, request, route), request, route, size)


def _enter(access: Access, request: Request, route: Route) -> GuardedRegistry:
    try:
        return access.enter(request.secret, "" if request.secret else request.peer or "")
    except Refused as refused:
        access.missing.note(request.peer or "", "", (KNOWN_TOKEN,))
        raise Refused(route.unknown_token, refused.text) from None


def _check(context: ApiContext, guard: GuardedRegistry, request: Request, route: Route, size: int) -> None:
    """Raise Denied if no body could make the request succeed."""
    path, rights = route.path, guard.caller.rights
    if path.startswith(DISCOVERY):
        if size > _ANONYMOUS_DISCOVERY_MAX and not rights.reads_any("service"):
            _deny(guard, "service", "read")
    elif request.method not in ("PUT", "POST"):
        return  # No handler parses such a body, and the listener accepts only a small one.
    elif route.guard not in (REGISTRY, NAMED):
        resource = route.guard.partition(":")[0]
        guard.require(resource, "write", context.node_name if resource in ("agent", "node") else "")
    elif path.startswith("/v1/kv/"):
        guard.require("key", "write", request.rest)
    elif path.startswith("/v1/event/"):
        guard.require("event", "write", request.rest)
    elif path.startswith("/v1/acl/"):
        guard.require("acl", "read" if "/preview/" in path else "write")
    elif path == "/v1/txn":  # It may only read.
        if not any(map(rights.reads_any, _TRANSACTED)):
            _deny(guard, "key", "write")
    else:
        resources = next((needed for prefix, needed in _WRITTEN if path.startswith(prefix)), None)
        if not rights.writes_some or (resources is not None and rights.writes_some.isdisjoint(resources)):
            _deny(guard, "query" if resources is None else resources[0], "write")


def _deny(guard: GuardedRegistry, resource: str, access: str) -> None:
    """Raise Denied without the name of the resource, which only the body has."""
    missing = f"{resource}:{access}"
    guard.note_missing((missing,))
    raise Denied(missing, missing)

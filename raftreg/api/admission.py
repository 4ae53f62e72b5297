"""Admission control: rejects unauthorized requests before their body is read or parsed, and paces expensive ones.

The check is coarse: the token needs any permission that the route could accept. The registry still authorizes each
command. Small bodies skip the check, so that their errors come in the same order as in Consul.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftreg.access import AclResolver
from raftreg.access.authorizer import VALID_TOKEN
from raftreg.access.guard import GuardedRegistry
from raftreg.api.context import ApiContext, Handler
from raftreg.api.routes import NAMED, OPEN, REGISTRY, Route
from raftreg.clock import stopwatch
from raftreg.errors import Denied, NoLeader, Refused
from raftreg.http.body_limits import UNCOUNTED
from raftreg.http.message import DISCOVERY, NACOS_LISTENER, Request, Response

# Envoy's node metadata takes up to about 60 KiB. Without read permission, Envoy is served an empty configuration.
_ANONYMOUS_DISCOVERY_MAX: Final = 128 * 1024
_CHEAP_BYTES: Final = 1024  # a body or target of this size parses in under 1 ms
_BUDGET_S: Final = 0.002  # time for expensive requests per event loop iteration
_REGEX_PATHS: Final = ("/v1/event/", "/v1/query", "/v1/config")
_CATALOG_RESOURCES: Final = ("service", "node")
_TXN_RESOURCES: Final = ("key", *_CATALOG_RESOURCES)
# By path prefix: a write needs permission on at least one of these resources. Other paths accept any resource.
_WRITE_RESOURCES: Final = (
    ("/v1/catalog/", _CATALOG_RESOURCES),
    ("/v1/agent/", _CATALOG_RESOURCES),
    ("/v1/session/", ("session",)),
    ("/v1/coordinate/", ("node",)),
    ("/v1/raftreg/kv/rules", ("operator",)),
    ("/v1/raftreg/kv/", ("key",)),
    ("/v1/config", ("service", "operator", "mesh", "intention")),
    ("/v1/connect/intentions", ("intention",)),
    ("/nacos/", ("key", "service")),
)


def is_expensive(request: Request) -> bool:
    """Return whether parsing the request may take milliseconds: it is large, or may have regular expressions."""
    path = request.raw_path
    query = request.query
    return (
        len(path) + len(query.text) > _CHEAP_BYTES
        or (len(request.body) > _CHEAP_BYTES and not path.startswith("/v1/kv/"))
        or ("filter" in query and "matches" in query.get("filter"))
        or (request.path.startswith(_REGEX_PATHS) and not request.is_read)
    )


class Pacer:
    """Spreads expensive requests over event loop iterations, so that many at once cannot delay Raft heartbeats."""

    def __init__(self) -> None:
        self._queue = asyncio.Lock()
        self._began: float | None = None  # start of the first expensive request in this iteration

    async def run(self, handler: Handler, context: ApiContext, request: Request) -> Response:
        """Call the handler in an event loop iteration whose time budget is not used up."""
        async with self._queue:
            while self._began is not None and stopwatch() - self._began > _BUDGET_S:  # noqa: ASYNC110
                await asyncio.sleep(0)
            if self._began is None:
                self._began = stopwatch()
                asyncio.get_running_loop().call_soon(self._reset)
        return await handler(context, request)

    def _reset(self) -> None:
        self._began = None


async def admit(context: ApiContext, request: Request, route: Route, size: int) -> None:
    """Raise Refused unless the token may send a body of `size` bytes to the route.

    A lagging node may not know the token or its newest policy yet, so it catches up before it rejects a request.
    """
    access = context.access
    if access is None or route.guard == OPEN:
        return
    # Nacos clients may send their token in the body. Such small bodies cannot exhaust the budget.
    is_token_unread = route.path.startswith("/nacos/") and not request.secret and not request.body
    if is_token_unread and size <= UNCOUNTED:
        return
    # After a restart, the node may not know yet that ACLs were enabled.
    if not access.is_settled and (access.is_acl_unknown or not request.is_read):
        await access.catch_up()
    if access.mode == "off":
        return
    if is_token_unread:
        request.advice = f"Above {UNCOUNTED} bytes, send the token as the query parameter accessToken."
    secret = request.secret
    if secret and secret not in access.acl.accessors:
        await access.find_token(secret)
    try:
        _check(context, access, request, route, size)
    except Denied:
        changed = access.acl.changed
        if access.registry.consensus.has_leader():
            with suppress(NoLeader):  # Fall back to the last known permissions.
                await access.catch_up()
        if access.acl.changed == changed:
            raise
        _check(context, access, request, route, size)


def _enter(access: AclResolver, request: Request, route: Route) -> GuardedRegistry:
    try:
        return access.enter(request.secret, "" if request.secret else request.peer or "")
    except Refused as refused:
        access.missing.note(request.peer or "", "", (VALID_TOKEN,))
        raise Refused(route.unknown_token, refused.text) from None


def _check(context: ApiContext, access: AclResolver, request: Request, route: Route, size: int) -> None:
    """Raise Denied if no body could make the request succeed."""
    if access.mode == "off":
        return
    guard = _enter(access, request, route)
    path = route.path
    permissions = guard.caller.rights
    if path.startswith(DISCOVERY):
        if size > _ANONYMOUS_DISCOVERY_MAX and not permissions.reads_any("service"):
            _deny(guard, "service", "read")
    elif path == NACOS_LISTENER:
        if not permissions.reads_any("key"):
            _deny(guard, "key", "read")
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
    elif path == "/v1/raftreg/kv/validate":
        if not permissions.reads_any("key"):
            _deny(guard, "key", "read")
    elif path == "/v1/txn":  # A transaction may be read-only.
        if not any(map(permissions.reads_any, _TXN_RESOURCES)):
            _deny(guard, "key", "write")
    else:
        resources = next((needed for prefix, needed in _WRITE_RESOURCES if path.startswith(prefix)), None)
        writable = permissions.writes_some
        if not writable or (resources is not None and writable.isdisjoint(resources)):
            _deny(guard, "query" if resources is None else resources[0], "write")


def _deny(guard: GuardedRegistry, resource: str, access: str) -> None:
    """Raise Denied without a resource name, because that is in the unread body."""
    missing = f"{resource}:{access}"
    guard.note_missing((missing,))
    raise Denied(missing, missing)

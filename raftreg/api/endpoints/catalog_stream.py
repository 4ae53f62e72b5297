"""/v1/raftreg/catalog: the replication stream from which other datacenters copy this catalog."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Final

from raftreg.access.guard import GuardedRegistry
from raftreg.api.context import ApiContext
from raftreg.api.request_options import check_datacenter, parse_unsigned
from raftreg.datacenters import frames
from raftreg.datacenters.export import CatalogExport
from raftreg.errors import NoLeader, Refused
from raftreg.http.message import Request, Response
from raftreg.registry import Registry

_HEADERS: Final = {
    "Content-Type": "application/octet-stream",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # disables buffering in proxies such as nginx
}
_BATCH_S: Final = 0.02  # how long changes are collected while they keep coming
_POLLS: Final = (
    5  # per heartbeat, for writes without a change, and for the loss of the leader or of a permission
)


async def get_catalog(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/catalog: stream what the token may read, from `since` if `epoch` still applies."""
    query, registry, access = request.query, context.registry, context.access
    check_datacenter(context, query.get("dc"))
    if query.get("name") != context.datacenter:
        raise Refused(409, f'Wrong name: this is the datacenter "{context.datacenter}"')
    try:
        since = parse_unsigned(query.get("since") or "0")
    except Refused:
        raise Refused(400, "Invalid since: expected an index") from None
    consensus, mode = registry.consensus, access and access.mode
    if not consensus.has_leader() or not await registry.try_catch_up():
        raise NoLeader("no leader")
    permissions = registry.rights

    def may_continue() -> bool:
        try:
            is_authorized = registry.rights == permissions and (access and access.mode) == mode
        except Refused:  # The token was deleted or expired.
            return False
        return is_authorized and consensus.has_leader() and not consensus.is_removed()

    export = CatalogExport(
        registry.state,
        registry.recent,
        consensus.status().cluster_id or context.node_id,  # An in-memory node has a new ID at each start.
        registry.caller.rights if isinstance(registry, GuardedRegistry) else None,
        since,
        query.get("epoch"),
    )
    return Response(200, dict(_HEADERS), stream=_stream(registry, request, export, may_continue))


async def _stream(
    registry: Registry, request: Request, export: CatalogExport, may_continue: Callable[[], bool]
) -> AsyncGenerator[bytes]:
    recent, loop, due = registry.recent, asyncio.get_running_loop(), 0.0
    with recent.reading(request.connection) as reading:
        while may_continue():
            if export.position != registry.state.index or loop.time() >= due:
                due = loop.time() + frames.HEARTBEAT_S
                for data in export.catch_up():
                    if not may_continue():
                        return
                    reading.sending_since = recent.taken
                    yield data
                    reading.sending_since = None
                    await asyncio.sleep(0)
            if export.position == registry.state.index:
                await recent.wait(min(frames.HEARTBEAT_S / _POLLS, due - loop.time()))
            else:
                await asyncio.sleep(_BATCH_S)

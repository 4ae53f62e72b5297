"""/v1/raftreg/catalog: the replication stream from which other datacenters copy this catalog."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from raftreg.access.guard import GuardedRegistry
from raftreg.api.context import ApiContext
from raftreg.api.request_options import check_datacenter, parse_unsigned
from raftreg.datacenters import frames
from raftreg.datacenters.endpoint import DATACENTER_HEADER, PROBE
from raftreg.datacenters.export import CatalogExport
from raftreg.errors import NoLeader, Refused
from raftreg.http.message import Request, Response

_HEADERS: Final = {
    "Content-Type": "application/octet-stream",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # disables buffering in proxies such as nginx
}
_BATCH_S: Final = 0.02  # how long changes are collected while they keep coming
# Per heartbeat, to notice writes without a change, and the loss of the leader or of a permission.
_POLLS_PER_HEARTBEAT: Final = 5


async def get_catalog(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/catalog: stream what the token may read, from `since` if `epoch` still applies.

    `since=now` is a probe: it returns the name of this datacenter and, if there is a leader, the current index.
    """
    query = request.query
    registry = context.registry
    access = context.access
    check_datacenter(context, query.get("dc"))
    if query.get("name") != context.datacenter:
        raise Refused(409, f'Wrong name: this is the datacenter "{context.datacenter}"')
    consensus = registry.consensus
    state = registry.state
    mode = access and access.mode
    headers = _HEADERS | {DATACENTER_HEADER: context.datacenter}
    if query.get("since") == PROBE:
        is_current = consensus.has_leader() and await registry.try_catch_up()
        return Response(200, headers | ({"X-Consul-Index": str(state.index)} if is_current else {}))
    try:
        since = parse_unsigned(query.get("since") or "0")
    except Refused:
        raise Refused(400, "Invalid since: expected an index") from None
    if not consensus.has_leader() or not await registry.try_catch_up():
        raise NoLeader("no leader")
    permissions = registry.rights
    caller = registry.caller if isinstance(registry, GuardedRegistry) else None
    # An older receiver would keep its copy after this error, so it gets an empty one.
    if caller is not None and "partial" in query and not caller.rights.reads_any("node"):
        advice = (
            "Grant it node and service read" if request.secret else "Add a token to datacenter-tokens-file"
        )
        raise Refused(403, f"{frames.NO_PERMISSION}. {advice}.")

    def may_continue() -> bool:
        try:
            is_authorized = registry.rights == permissions and (access and access.mode) == mode
        except Refused:  # The token was deleted or expired.
            return False
        return is_authorized and consensus.has_leader() and not consensus.is_removed()

    export = CatalogExport(
        state,
        registry.recent,
        consensus.status().cluster_id or context.node_id,  # An in-memory node has a new ID at each start.
        None if caller is None else caller.rights,
        since,
        query.get("epoch"),
        partial="partial" in query,
    )
    # Where ACLs are enabled, a token is needed to be trusted with the requests of many clients.
    relaying = context.proxies.relaying(request.peer if caller is None or request.secret else None)
    return Response(200, headers, stream=_stream(context, request, export, may_continue, relaying))


async def _stream(
    context: ApiContext,
    request: Request,
    export: CatalogExport,
    may_continue: Callable[[], bool],
    relaying: AbstractContextManager[None],
) -> AsyncGenerator[bytes]:
    recent = context.registry.recent
    scheduler = context.exports
    now = asyncio.get_running_loop().time
    poll_s = frames.HEARTBEAT_S / _POLLS_PER_HEARTBEAT
    due = 0.0
    with recent.reading(request.connection) as reading, relaying:
        while may_continue():
            if export.is_behind or now() >= due:
                due = now() + frames.HEARTBEAT_S - poll_s
                step = partial(next, export.catch_up(), None)
                while (data := await scheduler.run(step)) is not None:
                    if not may_continue():
                        return
                    reading.sending_since = recent.taken
                    yield data
                    reading.sending_since = None
                    await asyncio.sleep(0)
            await (
                asyncio.sleep(_BATCH_S) if export.is_behind else scheduler.idle(partial(recent.wait, poll_s))
            )

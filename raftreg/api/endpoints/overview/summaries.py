"""/v1/raftreg/services, locks, sessions and cluster: summaries for the web UI and the command line."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.status import http_addresses
from raftreg.api.registry_calls import read
from raftreg.api.request_options import parse_count, parse_options
from raftreg.api.responses import index_headers, json_response, local_rows_response, rows_response
from raftreg.api.schema.event_stream import time_text
from raftreg.duties.cluster_history import SAMPLES_MAX, VIEW_CALL
from raftreg.duties.sessions import TIMES_CALL, TIMES_MAX
from raftreg.errors import NoLeader, OutcomeUnknown, RaftregError, Refused
from raftreg.http.large_json import LEFT_OUT
from raftreg.http.message import Request, Response
from raftreg.model import Check
from raftreg.model.instances import (
    SERVICE_MAINTENANCE,
    Instance,
    is_machine_maintenance,
    state_of,
)
from raftreg.runtime import SYNC_SERVICE
from raftreg.state import State
from raftreg.state.kubernetes_syncs import has_failed_sync
from raftreg.state.queries import CatalogChange, HeldLocks, ServiceOverview, Sessions, prepare
from raftreg.versions import TIMES

# --- /v1/raftreg/locks


async def get_locks(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/locks: return the locked keys with their holders.

    `Token` is the fencing token that `raftreg lock` gives to its command.
    """
    options = parse_options(context, request)
    result = await read(context, options, HeldLocks())

    def rows() -> Iterator[object]:
        for entry, session, index, time in result.value:
            yield {
                "Key": entry.key,
                "Session": session.id,
                "Name": session.name,
                "Node": session.node,
                "TTL": session.ttl,
                "Token": index,
                "Since": time_text(time),
            }

    return rows_response(options, result, rows)


# --- /v1/raftreg/sessions

_LEADER_TIMEOUT_S: Final = 1.0  # only the leader knows the deadlines


async def get_sessions(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/sessions: return all sessions, or those selected by `id` (repeatable).

    `Left` is null if the session has no TTL or the leader did not respond.
    """
    options = parse_options(context, request)
    session_ids = frozenset(filter(None, request.query.get_all("id")))
    result = await read(context, options, Sessions())
    sessions = [session for session in result.value if not session_ids or session.id in session_ids]
    limited = [session.id for session in sessions if session.ttl_s][:TIMES_MAX]
    left = await _seconds_left(context, limited) if limited else {}
    rows = (
        {
            "ID": session.id,
            "Name": session.name,
            "Node": session.node,
            "TTL": session.ttl,
            "Left": left.get(session.id),
            "LockDelay": session.lock_delay_ns,
        }
        for session in sessions
    )
    response = local_rows_response(rows, pretty=options.pretty)
    response.headers.update(index_headers(options, result))
    return response


async def _seconds_left(context: ApiContext, session_ids: list[str]) -> dict[str, float | None]:
    registry = context.registry.whole
    if registry.state.level < TIMES or not registry.consensus.has_leader():
        return {}
    try:
        async with asyncio.timeout(_LEADER_TIMEOUT_S):
            found = await registry.tell_leader(TIMES_CALL, session_ids)
    except (RaftregError, TimeoutError):  # A new leader does not know the deadlines yet.
        return {}
    return dict(zip(session_ids, found, strict=True)) if isinstance(found, list) else {}


# --- /v1/raftreg/cluster, as the leader sees it

_SAMPLE_FIELDS: Final = ("Time", "Writes", "CommitP50Ms", "CommitP99Ms", "Lag", "Lags")
_ELECTION_FIELDS: Final = ("Time", "Term", "Leader", "Before", "GapMs")


async def get_cluster(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/cluster: return the leader, members, per-second metric samples and recent elections.

    `samples` limits the result to the newest samples. Without a leader, or below feature level TIMES, this node returns
    its own view.
    """
    limit = parse_count(request.query, "samples", SAMPLES_MAX)
    view = await _leaders_view(context, min(limit, SAMPLES_MAX))
    addresses = http_addresses(context)
    for member in view["Members"]:
        member["HTTP"], member["HTTPS"] = addresses.get(member["Name"], (None, None))
    view["Samples"] = [_sample_json(_SAMPLE_FIELDS, row) for row in view["Samples"][-limit:] if limit]
    view["Elections"] = [_sample_json(_ELECTION_FIELDS, row) for row in view["Elections"]]
    view["CaughtUp"] = context.registry.standing.has_caught_up
    view["ClockSkewSeconds"] = round(context.registry.clock.skew_s(), 3)
    hold = context.removal_hold
    view["RemovalsHeld"] = None if hold is None else hold.json()
    return json_response(view, pretty="pretty" in request.query)


async def _leaders_view(context: ApiContext, samples: int) -> dict[str, Any]:
    registry = context.registry.whole
    if registry.state.level >= TIMES and registry.consensus.has_leader():
        try:
            async with asyncio.timeout(_LEADER_TIMEOUT_S):
                found = await registry.tell_leader(VIEW_CALL, samples)
            if isinstance(found, dict):
                return found
        except (NoLeader, OutcomeUnknown, TimeoutError):
            pass
    if context.cluster_view is None:
        raise Refused(500, "this node does not watch the cluster")
    return context.cluster_view()


def _sample_json(names: tuple[str, ...], row: list[Any]) -> dict[str, object]:
    """Convert a row to a dict. Its first column is a timestamp in milliseconds."""
    return dict(zip(names, (time_text(row[0]), *row[1:]), strict=True))


_INSTANCES_PER_ROW = 16  # counting this many instances costs as much as encoding one row


async def get_services(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/services: return one row per service, optionally selected by `name` (repeatable)."""
    options = parse_options(context, request)
    names = tuple(dict.fromkeys(filter(None, request.query.get_all("name"))))
    # Block first, because building the rows of thousands of services takes several event loop iterations.
    if not names:
        if options.read.index:
            await read(context, options, CatalogChange())
            options = replace(options, read=replace(options.read, index=0))
        for _ in prepare(context.registry.state):
            await asyncio.sleep(0)
    result = await read(context, options, ServiceOverview(names))

    state = context.registry.state

    def rows() -> Iterator[object]:
        if not names:
            for service in result.value:
                yield from _row(state, *service)
            return
        found = {row[0].lower(): row for row in result.value}
        for name in names:
            row = found.get(name.lower())
            if row is None:
                yield {"Name": name, "Gone": True}
            else:
                yield from _row(state, *row)

    response = rows_response(options, result, rows, variant=state.catalog.service_index(SYNC_SERVICE))
    if names:
        # A Kubernetes sync fails without changing the indexes of its pods' services.
        response.repeat = None
    return response


def _row(state: State, name: str, index: int, instances: Iterable[Instance]) -> Iterator[object]:
    """Yield a service's row, preceded by LEFT_OUT padding in proportion to its number of instances."""
    states = Counter[str]()
    tags = set[str]()
    nodes: dict[str, None] = {}  # an ordered set
    times = defaultdict[str, list[int]](list)  # status -> times of the last status changes
    for count, (node, service, checks) in enumerate(instances, 1):
        status = state_of(checks)
        states[status] += 1
        if status == "critical" and any(map(_is_maintenance, checks)):
            states["maintenance"] += 1
        if status == "passing" and has_failed_sync(state.catalog, service):
            states["unknown"] += 1
        tags.update(service.tags or ())
        nodes[node.name] = None
        for check in checks:
            times[check.status].append(state.times.corrected(state.catalog.changed_at(check)))
        if count % _INSTANCES_PER_ROW == 0:
            yield LEFT_OUT
    yield {
        "Name": name,
        "Tags": sorted(tags),
        "Passing": states["passing"],
        "Warning": states["warning"],
        "Critical": states["critical"],
        **({"Maintenance": states["maintenance"]} if states["maintenance"] else {}),
        **({"Unknown": states["unknown"]} if states["unknown"] else {}),
        "Nodes": list(nodes),
        "Index": index,
        "Since": time_text(_worst_since(times)),
    }


def _is_maintenance(check: Check) -> bool:
    return check.status == "critical" and (
        is_machine_maintenance(check.id) or check.id.startswith(SERVICE_MAINTENANCE)
    )


def _worst_since(times: Mapping[str, list[int]]) -> int:
    """Return when the worst current status began: the earliest failure, or the latest recovery if all pass."""
    failing = times.get("critical") or [
        time for status, some in times.items() if status != "passing" for time in some
    ]
    return min(failing) if failing else max(times.get("passing", ()), default=0)

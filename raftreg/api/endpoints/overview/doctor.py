"""GET /v1/raftreg/doctor: a node's self-diagnostics, which `raftreg doctor` collects from all nodes.

The measurements take a moment and write a few blocks to disk.
"""

import asyncio
from collections import Counter
from heapq import nsmallest
from itertools import islice
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.datacenters import links_json
from raftreg.api.endpoints.mesh.ca import is_open_to_anyone
from raftreg.api.endpoints.overview.host_facts import host_facts
from raftreg.api.endpoints.status import node_notes
from raftreg.api.responses import json_response
from raftreg.api.space_usage import largest_consumers
from raftreg.errors import NoLeader
from raftreg.formats.addresses import parse_address
from raftreg.http.message import Request, Response
from raftreg.registry import ReadOptions, Status
from raftreg.registry.member_advice import non_member_reason
from raftreg.runtime import SYNC_SERVICE, self_checks
from raftreg.state.changes import SET
from raftreg.state.queries import CheckById, Nothing, StateChecks
from raftreg.xds.diagnosis import diagnose

_ROUND_TRIPS: Final = 5
_ROUND_TRIPS_S_MAX: Final = 5.0
_SCAN_S_MAX: Final = 3.0
_FLAPPING_S: Final = 600.0
_FLAPPING_MIN: Final = 5  # status changes within _FLAPPING_S
_AT_ONCE: Final = 500  # rows per event loop iteration
_COMMANDS_AT_ONCE: Final = 50  # each may have changed up to 64 records
_LISTED_MAX: Final = 20  # checks per list
_ABANDONED_AFTER_S: Final = 24 * 3600.0
_CONSISTENT: Final = ReadOptions(mode="consistent")


async def get_doctor(context: ApiContext, request: Request) -> Response:
    """Return this node's diagnostics. Durations are in seconds, or null if they cannot be measured.

    `findings` adds the problems that can be diagnosed from this node alone.
    """
    view = context.registry.consensus.status()
    setup = context.setup
    clock = context.clock
    late_s = await self_checks.lateness_s(clock)
    round_trip_s = await _round_trip_s(context, view)
    # The measurements of the host are valid at any node, but an incomplete state would give false findings.
    has_caught_up = context.registry.standing.has_caught_up
    folder = setup.data_dir
    advice, warnings = await node_notes(context, view, checks_links=True)
    document = {
        "Node": context.node_name,
        "Version": context.version,
        "FeatureLevel": view.level,
        "Leader": view.leader_name,
        "CaughtUp": has_caught_up,
        "NotMember": non_member_reason(view),
        "Notes": [note.json() for note in (*advice, *warnings)],
        "CommitIndex": view.commit_index,
        "AppliedIndex": view.applied_index,
        "Settings": dict(setup.settings),
        "HasClusterKey": setup.has_cluster_key,
        "ElectionSeconds": setup.election_s,
        "LateSeconds": round(late_s, 4),
        "RoundSeconds": round_trip_s,
        "SyncSeconds": None
        if folder is None
        else round(await asyncio.to_thread(self_checks.sync_s, clock, folder), 4),
        "DiskFree": None if folder is None else await asyncio.to_thread(self_checks.free_bytes, folder),
        "DiskUsage": context.registry.quota.disk_usage(),
        "InodesFree": context.registry.quota.free_inodes(),
        "StateBytes": context.registry.quota.used,
        "StateQuota": context.registry.quota.limit,
        "StateQuotaNode": context.registry.quota.limited_by,
        "Largest": [
            {"Kind": one.kind, "Name": one.name, "Bytes": one.size, "Text": one.text}
            for one in await largest_consumers(context.registry, _SCAN_S_MAX)
        ],
        "OpenFilesMax": self_checks.open_files_max(),
        "ClientConnections": setup.connections.used,
        "ClientConnectionsMax": setup.connections.limit,
        "Shed": {"Requests": setup.queues.shed, "SecondsAgo": setup.queues.since_shed_s()},
        "Names": await _names(context, view),
        "DNS": await _dns(context),
        "Critical": await _critical_checks(context) if has_caught_up else [],
        "Unreachable": _unreachable(context),
        "Flapping": await _flapping(context),
        "RemovalsHeld": None if (hold := context.removal_hold) is None else hold.json(),
        "XDS": await diagnose(context.discovery, context.registry) if has_caught_up else {},
        "Hosts": await host_facts(context) if has_caught_up else {},
        "MeshOpen": is_open_to_anyone(context),
        "Datacenters": links_json(context),
        "DatacenterWarnings": [] if context.datacenters is None else list(context.datacenters.warnings),
        "Time": round(context.registry.clock.local.wall(), 3),  # last, to be close to the response time
    }
    if "findings" in request.query:
        from raftreg.runtime.findings import NodeReport, examine  # deferred for faster startup

        findings = examine([NodeReport(context.node_name, facts=document)], _ABANDONED_AFTER_S)
        document["Findings"] = [finding.json() for finding in findings]
    return json_response(document, pretty="pretty" in request.query)


def _unreachable(context: ApiContext) -> dict[str, object]:
    """Count the checks that only other members can probe, and name some of their services that the token may read."""
    registry = context.registry
    services = set()
    for node, check_id in islice(context.unreachable_checks, _LISTED_MAX):
        check = registry.whole.local(CheckById(node, check_id)).value
        if check is not None and check.service_id and registry.may("service", "read", check.service_name):
            services.add(check.service_name)
    return {"Checks": len(context.unreachable_checks), "Services": sorted(services)}


async def _round_trip_s(context: ApiContext, view: Status) -> float | None:
    """Return the median latency of a consistent read, which is one round trip from the leader to a quorum."""
    if view.leader_name is None or sum(peer.voter for peer in view.peers) < 2:
        return None
    found = []
    try:
        async with asyncio.timeout(_ROUND_TRIPS_S_MAX):
            for _ in range(_ROUND_TRIPS):
                begun = context.clock.now()
                await context.registry.whole.read(Nothing(), _CONSISTENT)
                found.append(context.clock.now() - begun)
    except (NoLeader, TimeoutError):
        return None
    return round(self_checks.median(found), 4)


async def _names(context: ApiContext, view: Status) -> dict[str, object]:
    """Resolve the other members' host names and return the results by host. IP addresses are skipped."""
    hosts = {parse_address(peer.address).host for peer in view.peers if peer.name != context.node_name}
    named = sorted(host for host in hosts if ":" not in host and not host.replace(".", "").isdigit())
    found = await asyncio.gather(
        *(asyncio.to_thread(self_checks.resolve, context.clock, host) for host in named)
    )
    return dict(zip(named, found, strict=True))


async def _critical_checks(context: ApiContext) -> list[dict[str, object]]:
    """Return the critical checks of Kubernetes syncs, then the oldest others. `Since` is in Unix seconds."""
    found = context.registry.local(StateChecks("critical")).value
    rows = []
    for count, (node, check) in enumerate(found, 1):
        state = context.registry.state
        host = state.catalog.host(node.name)
        since = None if host is None else host.since.get(check.id)
        if since is not None:
            since = state.times.corrected(since)
            after_s = check.probe.deregister_after_s if check.probe else 0.0
            rows.append((since / 1000, node.name, check.id, check.service_name, after_s))
        if count % _AT_ONCE == 0:
            await asyncio.sleep(0)
    names = ("Since", "Node", "CheckID", "Service", "DeregisterSeconds")
    listed = nsmallest(_LISTED_MAX, rows, key=lambda row: (row[3] != SYNC_SERVICE, row))
    return [dict(zip(names, row, strict=True)) for row in listed]


async def _flapping(context: ApiContext) -> list[dict[str, object]]:
    """Return the checks whose status changed most often within _FLAPPING_S, with the number of changes."""
    registry = context.registry
    counts = Counter[tuple[str, str, str]]()
    last = 0
    begin_ms = (context.clock.wall() - _FLAPPING_S) * 1000
    while rows := list(islice(registry.recent.after(last), _COMMANDS_AT_ONCE)):
        for _, changes, _, time_ms in rows:
            changed = set()  # A host check has an event for each instance, but changes only once.
            for kind, action, *fields in changes if time_ms >= begin_ms else ():
                if kind == "check":
                    node, check_id, _, service, *states = fields
                    if action != SET:
                        counts.pop((node, check_id, service), None)
                    elif states[1] not in (None, states[0]):
                        changed.add((node, check_id, service))
            counts.update(sorted(changed))
        last = rows[-1][0]
        await asyncio.sleep(0)
    return [
        {"Node": node, "CheckID": check_id, "Service": service, "Changes": count}
        for (node, check_id, service), count in counts.most_common(_LISTED_MAX)
        if count >= _FLAPPING_MIN and registry.may(*_permission_for(node, service))
    ]


def _permission_for(node: str, service: str) -> tuple[str, str, str]:
    return ("service", "read", service) if service else ("node", "read", node)


async def _dns(context: ApiContext) -> dict[str, object] | None:
    """Query this node's own DNS server and return its address and any error. None if DNS is disabled."""
    if not context.dns_port:
        return None
    error = await asyncio.to_thread(self_checks.ask_dns, context.dns_host, context.dns_port)
    return {"Address": f"{context.dns_host}:{context.dns_port}", "Error": error}

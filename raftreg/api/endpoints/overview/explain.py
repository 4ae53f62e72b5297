"""/v1/raftreg/explain: why an instance is or is not discoverable, since when, and how to restore it."""

import asyncio
import shlex
from collections import Counter
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.catalog import required
from raftreg.api.registry_calls import read
from raftreg.api.request_options import parse_options
from raftreg.api.responses import json_response, rows_response
from raftreg.api.schema.event_stream import time_text
from raftreg.formats.durations import format_duration
from raftreg.http.large_json import Frame
from raftreg.http.message import Request, Response
from raftreg.model import FAULTS, MEMBER_ABSENT, SERF_HEALTH, SERVER_SERVICE, Check
from raftreg.model.instances import (
    NODE_MAINTENANCE,
    SERVICE_MAINTENANCE,
    ZERO_WEIGHT,
    exact_weight,
    host_of,
    is_machine_maintenance,
    protocol_of,
    state_of,
    weight,
)
from raftreg.runtime import SYNC_SERVICE
from raftreg.runtime.event_loop import paced
from raftreg.state.catalog import Catalog
from raftreg.state.kubernetes_syncs import has_failed_sync
from raftreg.state.outages import TTL_EXPIRED, Outage, outages_of, registration_node
from raftreg.state.queries import KVGet, ReasonsRow, ServiceReasons, ServiceTags
from raftreg.xds.diagnosis import diagnose, explain_call, reachable_if_strict, reaches_any
from raftreg.xds.fault_injection import faults_at

Json = dict[str, object]
SIMILAR_MAX: Final = 5
_ROWS_AT_ONCE: Final = 200  # instances per event loop iteration (1-2 ms)
_AT_ONCE: Final = 100  # names compared per event loop iteration (a few ms)
_VERDICTS: Final = {"passing": "in", "warning": "warning", "critical": "out"}
# Reasons that do not come from a check. The status of each is also the verdict that it leads to.
_NO_CHECK: Final[Json] = {"CheckID": "", "Since": None, "ProbedBy": None}
_NO_SIDECAR: Final[Json] = _NO_CHECK | {
    "Name": "Mutual TLS",
    "Status": "warning",
    "Cause": "no-sidecar",
    "Output": "The service is strict and this instance has no usable sidecar, so other sidecars send it no calls.",
    "Back": "give the instance a sidecar, or set the service's MutualTLSMode to permissive",
}
_SYNC_FAILED: Final[Json] = _NO_CHECK | {
    "Name": "The pod's health",
    "Status": "unknown",
    "Cause": "sync-failed",
    "Output": "The Kubernetes sync is not working. Lookups still return this pod, although it may be gone.",
    "Back": f"start or repair the sync; `raftreg explain {SYNC_SERVICE}` shows why it fails",
}


async def get_explain(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/explain/NAME: explain a service's instances, optionally selected by `id` and `node`.

    Every node returns the same result, except for `Rejected`. A 404 suggests similar service names or instance IDs.
    """
    options = parse_options(context, request)
    name = required(request, "service name")
    result = await read(context, options, ServiceReasons(name))
    service_id = request.query.get("id")
    node = request.query.get("node")
    rejected = _rejections_json(context, name, service_id)
    rows = []
    service_names = []
    async for row in paced(result.value, _ROWS_AT_ONCE):
        service_names.append(row[1].id)
        if service_id in ("", row[1].id) and node.lower() in ("", row[0].name.lower()):
            rows.append(row)
    display_name = rows[0][1].name if rows else name
    call = None
    if "from" in request.query:
        call = await explain_call(
            context.discovery, context.registry, request.query.get("from"), display_name
        )
    # The calls to a name without instances may be redirected, split or failed over.
    if not rows and (service_id or node or call is None or not reaches_any(call)):
        if not service_names:
            service_names = list((await read(context, options, ServiceTags())).value)
        similar = await _similar_names(service_id if result.value else name, service_names)
        return json_response(
            {"Service": name, "Similar": similar} | rejected, pretty=options.pretty, status=404
        )
    fault = _fault(context, name)
    catalog = context.registry.state.catalog
    hold = context.removal_hold
    outages = outages_of(catalog, (peer.name for peer in context.registry.consensus.status().peers))
    reachable = await reachable_if_strict(context.registry, display_name)
    instances = [
        _instance(row, _caveats(catalog, reachable, row))
        | {"RemovalWaitsFor": _awaited_node(catalog, outages, row)}
        async for row in paced(rows, _ROWS_AT_ONCE)
    ]
    summary = await _summary(display_name, instances)
    before: Json = {"Service": display_name, "Summary": summary, "Fault": fault} | rejected
    before["RemovalsHeld"] = None if hold is None else hold.json()
    xds = await diagnose(context.discovery, context.registry, name)
    if any(xds.values()):
        before["XDS"] = xds
    if call is not None:
        before["Call"] = call
    response = rows_response(
        options,
        result,
        lambda: instances,
        frame=Frame(before=before, name="Instances"),
        variant=(
            service_id,
            node,
            tuple(outages.values()),
            str(before),
            tuple(len(_reasons_of(one)) for one in instances),
        ),
    )
    # Holds, outages, faults and caveats change without a change of the service's index, so the response is not cached.
    response.repeat = None
    return response


def _rejections_json(context: ApiContext, name: str, service_id: str) -> Json:
    """Return the field `Rejected` if this node recently rejected registrations that the token may see."""
    registry = context.registry
    rows = [
        {
            "ID": one.id,
            "Node": context.node_name,
            "Client": one.client,
            "Status": one.status,
            "Reason": one.reason,
            "Count": count,
            "Last": time_text(int(last * 1000)),
        }
        for one, count, last in context.rejections.of(name, context.clock.wall())
        if service_id in ("", one.id) and registry.may("service", "read", one.name)
    ]
    return {"Rejected": rows} if rows and registry.may("node", "read", context.node_name) else {}


def _awaited_node(catalog: Catalog, outages: dict[str, Outage], row: ReasonsRow) -> str | None:
    """Return the failed node whose outage keeps a critical instance from being deregistered, or None."""
    node, service, checks, _, times = row
    host = catalog.host(node.name) if outages else None
    outage = None if host is None else outages.get(registration_node(host, service.id))
    if outage is None:
        return None
    held = [
        outage.explains(check, time or 0)
        for check, time in zip(checks, times, strict=True)
        if check.status == "critical" and check.service_id and check.probe and check.probe.deregister_after_s
    ]
    return outage.node if held and all(held) else None


def _caveats(catalog: Catalog, reachable: set[tuple[str, str]] | None, row: ReasonsRow) -> list[Json]:
    """Return why an instance that lookups return may still serve no calls, the worst reason first."""
    node, service, checks, _, _ = row
    if state_of(checks) == "critical" or service.name in (SERVER_SERVICE, SYNC_SERVICE):
        return []
    caveats = []
    if has_failed_sync(catalog, service):
        caveats.append(_SYNC_FAILED)
    if reachable is not None and (node.name, service.id) not in reachable:
        caveats.append(_NO_SIDECAR)
    return caveats


def _fault(context: ApiContext, name: str) -> Json | None:
    """Return the fault that is being injected for the service, or None."""
    entry = context.registry.whole.local(KVGet(FAULTS + name.lower())).value
    faults, _ = faults_at([] if entry is None else [entry], context.clock.wall())
    return next((fault.json() for fault in faults.values()), None)


async def _similar_names(name: str, names: list[str]) -> list[str]:
    """Return the known names that contain the name or resemble it, the best first."""
    from difflib import get_close_matches  # deferred for faster startup

    if len(name) > 256:  # difflib takes quadratic time
        return []
    lowered = name.lower()
    overlapping = (one for one in names if lowered in one.lower() or one.lower() in lowered)
    found = list(overlapping)[:SIMILAR_MAX] if len(lowered) > 2 else []
    for start in range(0, len(names), _AT_ONCE):
        found += get_close_matches(name, names[start : start + _AT_ONCE], SIMILAR_MAX)
        await asyncio.sleep(0)
    best = get_close_matches(name, found, SIMILAR_MAX, cutoff=0.0)
    return list(dict.fromkeys(best))


async def _summary(name: str, instances: list[Json]) -> str:
    """Return a one-line summary: instance counts by verdict, and the causes of failure, most common first."""
    verdicts = Counter(str(instance["Verdict"]) for instance in instances)
    text = f"{name}: {verdicts['in']} of {len(instances)} instances in"
    if verdicts["warning"]:
        text += f", {verdicts['warning']} with a warning"
    if verdicts["unknown"]:
        text += f", {verdicts['unknown']} of unknown health"
    if not verdicts["out"]:
        return text
    causes: Counter[str] = Counter()
    async for instance in paced(instances, _ROWS_AT_ONCE):
        if instance["Verdict"] == "out":
            reasons = _reasons_of(instance)
            causes.update(str(reason["Cause"]) for reason in reasons if reason["Status"] == "critical")
    return f"{text}, {verdicts['out']} out ({', '.join(cause for cause, _ in causes.most_common())})"


def _reasons_of(instance: Json) -> list[Json]:
    reasons = instance["Reasons"]
    assert isinstance(reasons, list)
    return reasons


def _instance(row: ReasonsRow, caveats: list[Json]) -> Json:
    """Explain one instance. `Since` is when its first check failed or, if it is healthy, when the last one passed."""
    node, service, checks, created, times = row
    state = state_of(checks)
    protocol = protocol_of(service)
    nacos_weight = exact_weight(service)
    failing = [(check, time) for check, time in zip(checks, times, strict=True) if check.status != "passing"]
    failure_times = [time for check, time in failing if state != "critical" or check.status == "critical"]
    since = None
    if state == "passing":
        since = max((time for time in (created, *times) if time), default=None)
    elif None not in failure_times:
        since = min(time for time in failure_times if time is not None)
    return {
        "ID": service.id,
        "Node": node.name,
        "Address": service.address or node.address,
        "Port": service.port,
        "Verdict": caveats[0]["Status"] if caveats else _VERDICTS[state],
        "Weight": weight(service, checks),
        "Since": None if caveats else time_text(since),
        "Reasons": [_reason(check, time, protocol) for check, time in failing] + caveats,
        **({"Protocol": protocol} if protocol else {}),
        **({} if nacos_weight is None else {"NacosWeight": nacos_weight}),
    }


def _reason(check: Check, time: int | None, protocol: str) -> Json:
    cause, back = _cause(check)
    if protocol and check.service_id and check.id.startswith(protocol.lower() + ":"):
        cause, back = _protocol_cause(check, protocol)
    if check.service_name == SYNC_SERVICE and cause == "heartbeat":
        back = "correct what the output names, and the sync recovers by itself"
    if check.service_name == SYNC_SERVICE and cause == "missed-heartbeat":
        back = "start the sync, or read in its log why it cannot report"
    return {
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Output": check.notes if cause == "maintenance" else check.output,
        "Since": time_text(time),
        "Cause": cause,
        "ProbedBy": check.node if cause == "probe" else None,
        "Back": back,
        **({"Host": host_of(check)} if host_of(check) else {}),
    }


def _protocol_cause(check: Check, protocol: str) -> tuple[str, str]:
    """Like `_cause`, for the checks that a protocol creates: a lease, or the status that its client registered."""
    if check.probe is None:
        return "heartbeat", f"the {protocol} client set this status itself and must register as healthy"
    within = format_duration(check.probe.ttl_s)
    return "missed-lease", f"the {protocol} client must renew its lease at least every {within}"


def _cause(check: Check) -> tuple[str, str]:
    """Return what set the check's status, and what would make it pass again."""
    probe = check.probe
    if host_of(check) and is_machine_maintenance(check.id):
        command = shlex.join(("raftreg", "maint", "--disable", "--host", host_of(check)))
        return "maintenance", f"end the maintenance of host {host_of(check)}: {command}"
    if check.id == NODE_MAINTENANCE:
        command = shlex.join(("raftreg", "maint", "--disable", "--node", check.node))
        return "maintenance", f"end the maintenance of node {check.node}: {command}"
    if check.id.startswith(ZERO_WEIGHT):
        return "maintenance", "set a weight above 0 with PUT /nacos/v1/ns/instance"
    if check.id.startswith(SERVICE_MAINTENANCE):
        command = shlex.join(("raftreg", "maint", "--disable", "--service", check.service_id))
        return "maintenance", f"end the maintenance: {command}"
    if check.id == SERF_HEALTH or check.id.startswith(MEMBER_ABSENT):
        return (
            "node-lost",
            f"node {check.node} must be reachable by the leader again: start it, or fix its network",
        )
    if probe is None:
        return "api", "the client that registered this check must set it to passing"
    if probe.kind == "alias":
        return "probe", "the target of this alias check must be registered and passing"
    if probe.kind != "ttl":
        times = max(1, probe.success_before_passing)
        interval_text = f" every {format_duration(probe.interval_s)}" if probe.interval_s else ""
        success = "the next successful probe" if times == 1 else f"{times} consecutive successful probes"
        return "probe", f"{success}: {check.node} probes{interval_text}"
    within = f"at least every {format_duration(probe.ttl_s)}"
    path = f"PUT /v1/agent/check/pass/{check.id}"
    if check.output.startswith(TTL_EXPIRED) or check.modify_index == check.create_index:
        return "missed-heartbeat", f"the service must send a heartbeat {within}: {path}"
    return "heartbeat", f"the service set this status itself and must report passing: {path}"

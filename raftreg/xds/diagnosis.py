"""Reports configuration that xDS skips or clients reject, for `doctor`, `explain` and the metrics."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from raftreg.mesh.intentions import deciding_rule, is_enforcing
from raftreg.mesh.names import check_name
from raftreg.model import ConfigEntry
from raftreg.model.acl_rules import INTENTION
from raftreg.model.instances import Instance, is_passing
from raftreg.registry import ReadOptions, Registry
from raftreg.runtime.metrics import Metrics
from raftreg.state.catalog import ServiceRow
from raftreg.state.features.config_entries import INTENTIONS, ConfigList
from raftreg.state.queries import ServiceOverview, TrafficChange, prepare
from raftreg.xds import clusters, steps
from raftreg.xds.cache import Discovery
from raftreg.xds.envoy import NAME_MAX, WILDCARD, Json, cluster_name, is_routable, places_of
from raftreg.xds.mesh_instances import MeshInstances, TlsService
from raftreg.xds.rejections import Rejection
from raftreg.xds.resources import rules_of, services_of
from raftreg.xds.routing import Problem, Rules, Services, Target
from raftreg.xds.validation import STRICT_WILDCARD

_LISTED_MAX: Final = 20
_REDACTED_TEXT: Final = "the client's message needs operator:read"


async def diagnose(discovery: Discovery, registry: Registry, service: str = "") -> Json:
    """Return the skipped configuration, NACKs and gaps in mutual TLS for one service or all, filtered by ACLs."""
    if not service:
        for _ in prepare(registry.whole.state):
            await asyncio.sleep(0)
    rows = (await registry.read(ServiceOverview((service,) if service else ()), ReadOptions("stale"))).value
    entries = registry.whole.local(ConfigList("")).value
    problems = dict.fromkeys(
        (*await steps.run(_find_problems(rows, entries, service)), *_client_problems(discovery, registry))
    )
    plain_text: list[Problem] = []
    if registry.state.mesh_ca.record is not None:
        mesh, services = await _mesh_view(registry, entries)
        problems |= dict.fromkeys(mesh.problems)
        plain_text = await steps.run(_gaps_in_strict_mode(entries, mesh, services))

    def is_listed(name: str) -> bool:
        return service.lower() in ("", name.lower()) and registry.may("service", "read", name)

    def listed(found: Iterable[Problem]) -> list[Json]:
        visible = islice((one for one in found if is_listed(one.service)), _LISTED_MAX)
        return [
            {"Service": one.service[:NAME_MAX], "Problem": visible_text(one, registry)} for one in visible
        ]

    # A client's message may quote any resource.
    is_operator = registry.may("operator", "read")
    rejected = (
        {"Client": one.client, "Type": one.kind, "Message": one.message if is_operator else _REDACTED_TEXT}
        for one in discovery.rejections.current()
        if not service or _concerns(one, service.lower())
    )
    result: Json = {"Skipped": listed(problems), "Rejected": list(islice(rejected, _LISTED_MAX))}
    destinations = (entry.name for entry in entries if entry.kind == INTENTIONS)
    audited = [
        name for name in destinations if not is_enforcing(registry.state.config, name) and is_listed(name)
    ]
    if audited:
        result["NotEnforcing"] = audited
    if gaps := listed(plain_text):
        result["PlainText"] = gaps
    return result


def _gaps_in_strict_mode(
    entries: Sequence[ConfigEntry], mesh: MeshInstances, services: Services
) -> steps.Steps[list[Problem]]:
    """Find the calls that may use plain text, although an entry says `strict`."""
    found: dict[Problem, None] = {}
    for entry in entries:
        if entry.name == WILDCARD and entry.body.get("MutualTLSMode") == "strict":
            found[Problem(WILDCARD, STRICT_WILDCARD)] = None
    rules = rules_of(entries, services)
    for name in sorted(filter(mesh.is_strict, rules.routed)):
        for target in (yield from _targets_of(rules, name)):
            for other in (members.service for members in rules.candidates(target, services)):
                if not mesh.is_strict(other):
                    text = f"it is strict, but fails over or routes to {other}, which allows plain text"
                    found[Problem(name, text, (other,))] = None
            yield
    return list(found)


def _targets_of(rules: Rules, service: str) -> steps.Steps[list[Target]]:
    """Return where the routes of a service lead, before any failover."""
    actions = yield from rules.compile(service)
    used = {name for action in actions for name, _ in action.clusters}
    return [target for target in rules.targets if str(target) in used] or [Target(service)]


async def _mesh_view(registry: Registry, entries: Sequence[ConfigEntry]) -> tuple[MeshInstances, Services]:
    """Return the services as a sidecar with an identity and this token sees them."""
    for _ in prepare(registry.state):
        await asyncio.sleep(0)
    catalog = registry.whole.local(ServiceOverview()).value
    rows = (await registry.read(ServiceOverview(), ReadOptions("stale"))).value
    mesh = MeshInstances(entries)
    (services, _) = await steps.run(services_of(rows))
    return mesh, await steps.run(mesh.replaced(services, catalog))


async def explain_call(discovery: Discovery, registry: Registry, source: str, service: str) -> Json:
    """Return, for each service to which routes and failovers lead, who decides a call and what stays plain text."""
    check_name(source, "from")
    entries = (await registry.read(ConfigList(""), ReadOptions("stale"))).value
    mesh, services = await _mesh_view(registry, entries)
    rules = rules_of(entries, services, discovery.choose, registry.datacenter if discovery.has_links else "")
    reached: dict[str, dict[tuple[str, str], Instance]] = {}
    datacenters: dict[str, list[str]] = {}

    def remote(datacenter: str, name: str) -> Sequence[Instance]:
        datacenters.setdefault(name, []).append(datacenter)
        return ()

    for target in await steps.run(_targets_of(rules, service)):
        for members in rules.candidates(target, services, mesh.only_plain(remote)):
            instances = await steps.run(rules.instances([members]))
            found = reached.setdefault(members.service, {})
            for instance in instances:
                node, record, checks = instance
                # An instance with several sidecars gets traffic while one of them is healthy.
                if is_passing(checks) or (node.name, record.id) not in found:
                    found[node.name, record.id] = instance
    calls = []
    for name, found in reached.items():
        registry.require(INTENTION, "read", name)
        rule = deciding_rule(registry.state.config, source, name)
        calls.append(
            {
                "Service": name,
                "Allowed": rule is not None and rule.allows,
                "Rule": None if rule is None else {"Source": rule.source, "Destination": rule.destination},
                "Strict": mesh.is_strict(name),
                "Enforcing": is_enforcing(registry.state.config, name),
                **await steps.run(_ids_by_transport(found.values())),
                "PlainTextDatacenters": sorted(set(datacenters.get(name, ()))),
            }
        )
        await asyncio.sleep(0)
    return {"Source": source, "MeshEnabled": registry.state.mesh_ca.record is not None, "Destinations": calls}


async def reachable_if_strict(registry: Registry, service: str) -> set[tuple[str, str]] | None:
    """Return the node and ID of each instance that sidecars call, or None unless the service has strict mutual TLS."""
    entries = registry.whole.local(ConfigList("")).value
    if registry.state.mesh_ca.record is None or not MeshInstances(entries).is_strict(service):
        return None
    _, services = await _mesh_view(registry, entries)
    if service not in services:  # Its instances are sidecars themselves.
        return None
    return {(node.name, instance.id) for node, instance, _ in services[service]}


def _ids_by_transport(instances: Iterable[Instance]) -> steps.Steps[dict[str, list[str]]]:
    ids: dict[str, list[str]] = {"MutualTLS": [], "Unhealthy": [], "PlainText": []}
    for instance in instances:
        _, service, _ = instance
        if not places_of([instance]):
            ids["Unhealthy"].append(service.id)
        else:
            ids["MutualTLS" if isinstance(service, TlsService) else "PlainText"].append(service.id)
        yield
    return ids


def reaches_any(call: Mapping[str, Any]) -> bool:
    """Return whether a result of `explain_call` names an instance or another datacenter."""
    lists = "MutualTLS", "Unhealthy", "PlainText", "PlainTextDatacenters"
    return any(one[key] for one in call["Destinations"] for key in lists)


def visible_text(problem: Problem, registry: Registry) -> str:
    """Return a problem's text, or a generic one if it mentions a service that the token may not read."""
    if all(registry.may("service", "read", name) for name in (problem.service, *problem.others)):
        return problem.text
    return "conflicts with the config entry of a service that this token may not read"


def _find_problems(
    rows: Sequence[ServiceRow], entries: Sequence[ConfigEntry], service: str
) -> steps.Steps[list[Problem]]:
    """Find the problems without encoding anything, so that a node reports them before a client connects."""
    services, _ = yield from services_of(rows)
    rules = rules_of(entries, services)
    for name in [service] if service else sorted(rules.routed):
        yield
        yield from rules.compile(name)
    found = list(rules.problems)
    for name, _, instances in rows:
        if not is_routable(name):
            found.append(clusters.unroutable(name))
        for batch in steps.batches(instances, clusters.INSTANCES_AT_ONCE):
            found += clusters.skipped(batch)
            yield
    return found


def _concerns(rejection: Rejection, service: str) -> bool:
    """Return whether a NACK affects the service. A rejected update blocks all resources that it contains."""
    if not rejection.names or WILDCARD in rejection.names or rejection.kind == "routes":
        return True
    names = "\n".join(("", *rejection.names, "")).lower()
    return any(f"\n{cluster_name(service).lower()}{end}" in names for end in "\n/:")


def _client_problems(discovery: Discovery, registry: Registry) -> dict[Problem, None]:
    return dict.fromkeys(discovery.problems(registry.whole.local(TrafficChange()).index))


def add_metrics(metrics: Metrics, discovery: Discovery, registry: Registry) -> None:
    text = "Instances and parts of config entries that the xDS clients of this node do not get."
    metrics.add_gauge("xds_skipped", text, lambda: len(_client_problems(discovery, registry)))
    text = "Updates that xDS clients have rejected (NACKs)."
    metrics.add_counter("xds_rejections", text, lambda: discovery.rejections.count)

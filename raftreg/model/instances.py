"""Helpers for service instances: which host registered them, and how HTTP and DNS filter, sort and weight them."""

import ipaddress
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, TypeVar, cast

from msgspec.structs import replace

from raftreg.model import (
    MEMBER_ABSENT,
    OWN_HOST,
    PROTOCOL,
    SERF_HEALTH,
    Check,
    Node,
    Service,
    ServiceQuery,
    Status,
    Weights,
)

T = TypeVar("T")

# An instance with its node and the checks that decide its health: the node's, its host's, then its own.
Instance = tuple[Node, Service, tuple[Check, ...]]

WEIGHT_MAX = 65_535
NEAR_AGENT = "_agent"  # stands for the node that received the request
NEAR_IP = "_ip"  # stands for the machine that sent the request
_DEFAULT_WEIGHTS = Weights(1, 1)
# Key in `Service.extra` and `Probe.options`: the folded address of the host that registered the record at an agent.
SOURCE = "Source"
# Key in `Check.definition`: the folded address of the host to whose instances the check applies.
OF_HOST = "OfHost"
LOOPBACK = "127.0.0.1"  # the source of local clients in a cluster whose nodes advertise loopback addresses
UNKNOWN_HOST = "proxy"  # the source of all clients behind trusted proxies that do not name them
NOMAD_PREFIX = "_nomad-"  # Nomad removes every record with this ID prefix that it sees and does not know.
NODE_MAINTENANCE = "_node_maintenance"  # a check ID
SERVICE_MAINTENANCE = "_service_maintenance:"  # followed by the service ID
# Followed by the service ID: the maintenance of an instance whose Nacos weight is 0.
ZERO_WEIGHT = SERVICE_MAINTENANCE + "nacos:weight:"
NACOS = "Nacos"  # a protocol, and the key of its fields in `Service.extra`


def fold_address(address: str) -> str:
    """Normalize an address for comparison: canonical form for IPv6, lowercase for host names."""
    # IPv4 has only one spelling. Long strings bypass the cache.
    if ":" in address and len(address) < 256:
        return _fold_ipv6(address)
    return address.lower().removesuffix(".")


@lru_cache(maxsize=4096)
def _fold_ipv6(address: str) -> str:
    with suppress(ValueError):
        ip = ipaddress.IPv6Address(address)
        return str(ip.ipv4_mapped or ip)
    return address.lower().removesuffix(".")


def service_source(service: Service) -> str:
    """Return the address of the host that registered the service, or "" if it is unknown.

    Earlier releases stored no source. Their services count as registered from their own address if they are marked
    so, or come from Nomad.
    """
    extra = service.extra or {}
    if SOURCE in extra:
        return str(extra[SOURCE])
    return fold_address(service.address) if OWN_HOST in extra or service.id.startswith(NOMAD_PREFIX) else ""


def protocol_of(service: Service) -> str:
    """Return the name of the protocol by which the instance was registered, or "" for Consul's API."""
    return str(service.extra.get(PROTOCOL, "")) if service.extra else ""


def check_source(check: Check) -> str:
    """Return the address of the host that registered the check, or "" if it is unknown or that of its service."""
    options = None if check.probe is None else check.probe.options
    return str(options.get(SOURCE, "")) if options else host_of(check)


def host_of(check: Check) -> str:
    """Return the address of the host that a host check concerns, or "" for any other check."""
    return str(check.definition.get(OF_HOST, "")) if check.definition and not check.service_id else ""


def is_machine_maintenance(check_id: str) -> bool:
    """Return whether this is the maintenance of a node, or that of a host, which has a suffix."""
    return check_id.partition("~")[0] == NODE_MAINTENANCE


def without_origin(check: Check, node: str) -> Check:
    """Return a host check for a reader who may see an instance on `node`, but not the member that stores the check."""
    return replace(check, node=node, name="Host check", notes="", output="", probe=None)


def is_passing(checks: Iterable[Check], ignored: Collection[str] = ()) -> bool:
    """Return whether every check passes, except those with ignored ids."""
    return all(check.status == "passing" or _is_ignored(check, ignored) for check in checks)


def is_critical(checks: Iterable[Check], ignored: Collection[str] = ()) -> bool:
    """Return whether a check is critical, except those with ignored ids."""
    return any(check.status == "critical" and not _is_ignored(check, ignored) for check in checks)


def _is_ignored(check: Check, ignored: Collection[str]) -> bool:
    """To ignore serfHealth means to ignore the failure of a member, so it covers a short absence too."""
    if ignored and check.definition and OF_HOST in check.definition:
        given_id, _, _ = check.id.partition(f"~{check.definition[OF_HOST]}")
        return check.id in ignored or given_id in ignored
    return check.id in ignored or (SERF_HEALTH in ignored and check.id.startswith(MEMBER_ABSENT))


def state_of(checks: Iterable[Check]) -> Status:
    """Return the worst status. An unknown status counts as a warning."""
    statuses = {check.status for check in checks}
    if "critical" in statuses:
        return "critical"
    return "passing" if statuses <= {"passing"} else "warning"


def has_tags(service: Service, wanted: Sequence[str]) -> bool:
    """Return whether the instance has all wanted tags, ignoring case. `wanted` must be lowercase."""
    if not wanted:
        return True
    tags = {tag.lower() for tag in service.tags or ()}
    return tags.issuperset(wanted)


def has_pairs(meta: Mapping[str, str] | None, wanted: Iterable[tuple[str, str]]) -> bool:
    given = meta or {}
    return all(given.get(key) == value for key, value in wanted)


def fair_weights(weights: Weights) -> Weights:
    """Return the weights for DNS, replacing invalid ones with (1, 1)."""
    if weights.passing < 1 or weights.warning < 0 or max(weights.passing, weights.warning) > WEIGHT_MAX:
        return _DEFAULT_WEIGHTS
    return weights


def weights_of(weight: float) -> Weights:
    """Round a Nacos weight into the range of Consul's."""
    return Weights(max(1, round(min(weight, WEIGHT_MAX))))


def exact_weight(service: Service) -> float | None:
    """Return the weight that was set through Nacos, or None if there is none or Consul's API has changed it."""
    weight = cast("Mapping[str, Any]", (service.extra or {}).get(NACOS, {})).get("Weight")
    is_current = weight is not None and weights_of(weight).passing == service.weights.passing
    return float(cast("float", weight)) if is_current else None


def weight(service: Service, checks: Iterable[Check]) -> int:
    """Return the weight of an instance in its present state; 1 while a check has an unknown status."""
    weights = fair_weights(service.weights)
    statuses = {check.status for check in checks}
    if "critical" in statuses:
        return 0
    if not statuses <= {"passing", "warning"}:
        return 1
    return weights.warning if "warning" in statuses else weights.passing


def select(query: ServiceQuery, instances: Iterable[Instance]) -> list[Instance]:
    """Return the instances that match a prepared query, preserving their order."""
    tags = [tag.lower() for tag in query.tags or ()]
    required = [tag for tag in tags if not tag.startswith("!")]
    unwanted = {tag[1:] for tag in tags if tag.startswith("!")}
    node_meta = (query.node_meta or {}).items()
    service_meta = (query.service_meta or {}).items()
    ignored = frozenset(query.ignore_check_ids or ())
    return [
        (node, service, checks)
        for node, service, checks in instances
        if not is_critical(checks, ignored)
        and (not query.only_passing or is_passing(checks, ignored))
        and has_tags(service, required)
        and (not unwanted or unwanted.isdisjoint(tag.lower() for tag in service.tags or ()))
        and has_pairs(node.meta, node_meta)
        and has_pairs(service.meta, service_meta)
    ]


def shuffled(items: Sequence[T], token: Callable[[int], bytes], count: int | None = None) -> list[T]:
    """Return `count` randomly chosen items (default: all) in random order.

    `token(n)` returns n random bytes. Each item uses four, so the bias is negligible.
    """
    size = len(items)
    if count is None or count * 2 > size:
        keys = memoryview(token(4 * size)).cast("I")
        order = sorted(range(size), key=keys.__getitem__)
        return [items[number] for number in order[:count]]
    drawn = list(items)
    for place, key in enumerate(memoryview(token(4 * count)).cast("I")):
        other = place + key % (size - place)
        drawn[place], drawn[other] = drawn[other], drawn[place]
    return drawn[:count]


def machine_addresses(instance: Instance) -> set[str]:
    """Return the folded addresses from which a client on the instance's machine would connect."""
    node, service, _ = instance
    address = fold_address(service.address or node.address)
    source = service_source(service)
    if not source:  # It was registered in the catalog, under the node that runs it.
        return {address, fold_address(node.address)}
    is_host_name = ":" not in address and not address.replace(".", "").isdigit()
    return {source if is_host_name else address}


def nearest_first(instances: list[Instance], near: str, asked_node: str, client: str = "") -> list[Instance]:
    """Move the instances on the node `near`, or at the client, to the front. Network coordinates are not used."""
    if near == NEAR_IP:
        return sorted(instances, key=lambda instance: client not in machine_addresses(instance))
    name = (asked_node if near == NEAR_AGENT else near).lower()
    return sorted(instances, key=lambda instance: instance[0].name.lower() != name) if near else instances

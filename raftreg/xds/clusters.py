"""Encodes the cluster and the endpoints of a service or subset."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raftreg.formats.addresses import Address
from raftreg.model.instances import Instance
from raftreg.xds import envoy, mutual_tls
from raftreg.xds.encoding import ResourceEncoding
from raftreg.xds.envoy import ClusterOptions, Json
from raftreg.xds.mesh_instances import TlsService
from raftreg.xds.routing import Problem
from raftreg.xds.steps import Steps, batches

INSTANCES_AT_ONCE: Final = 50
_GROUPED_AT_ONCE: Final = 2000


class Encoded(NamedTuple):
    """A cluster's CDS and EDS resources. With `by_dns` the endpoints are inline and Envoy resolves them."""

    cluster: bytes
    endpoints: bytes
    by_dns: bool
    problems: tuple[Problem, ...]


def unroutable(service: str) -> Problem:
    """Return the problem to report for a service whose name is not routable."""
    reason = f"its name has unprintable characters or more than {envoy.NAME_MAX}"
    return Problem(service, f"the service is skipped: {reason}")


def skipped(instances: Iterable[Instance], *, only_ips: bool = False) -> list[Problem]:
    """Return a problem for each instance whose address clients would reject. Instances without a port are normal."""
    found = []
    for node, service, _ in instances:
        host = service.address or node.address
        error = envoy.address_error(host, service.port) if service.port else None
        if error is None and only_ips and service.port and not envoy.is_ip(host):
            error = "gRPC clients need an IP address, not a host name"
        if error is not None:
            found.append(Problem(service.name, f"instance {service.id[:100]!r} is skipped: {error}"))
    return found


def encode(
    form: ResourceEncoding, zone: str, name: str, instances: Sequence[Instance], options: ClusterOptions
) -> Steps[Encoded]:
    """Encode a cluster. `zone` is the locality of its endpoints."""
    is_grpc = form.source == "grpc"
    places: dict[Address, int] = {}
    ips: dict[Address, int] = {}
    problems: list[Problem] = []
    by_dns = False
    marks: dict[Address, str] = {}  # the service of each address that needs TLS
    for batch in batches(instances, INSTANCES_AT_ONCE):
        problems += skipped(batch, only_ips=is_grpc)
        # Failing instances count too, so that the cluster's type does not change with their health.
        by_dns = by_dns or (not is_grpc and any(map(_has_host_name, batch)))
        for at, weight in envoy.places_of(batch).items():
            places.setdefault(at, weight)
            if envoy.is_ip(at.host):
                ips.setdefault(at, weight)
        if options.peers and not is_grpc:
            secure = (one for one in batch if isinstance(one[1], TlsService))
            marks |= dict.fromkeys(envoy.places_of(secure), batch[0][1].name)
        yield
    # The ring hash policy of gRPC does use the weights of endpoints.
    by_weight = is_grpc and options.policy.lower() not in envoy.HASH_POLICIES
    endpoints = form.resource(
        "endpoints", (yield from _assignment(form, zone, name, ips, marks, by_weight=by_weight))
    )
    yield
    named = (yield from _assignment(form, zone, name, places, marks, by_weight=False)) if by_dns else None
    fields = envoy.cluster(name, form.source, named, options)
    # After a failover, the mode of the other service applies.
    is_secure = isinstance(instances[0][1], TlsService) if options.peers and instances else options.is_strict
    if options.peers and (is_secure or not is_grpc):
        fields |= mutual_tls.upstream_fields(form.source, options.peers)
    return Encoded(form.resource("clusters", fields), endpoints, by_dns, tuple(problems))


def _has_host_name(instance: Instance) -> bool:
    node, service, _ = instance
    host = service.address or node.address
    return not envoy.is_ip(host) and envoy.address_error(host, service.port) is None


def _assignment(
    form: ResourceEncoding,
    zone: str,
    name: str,
    places: Mapping[Address, int],
    marks: Mapping[Address, str],
    *,
    by_weight: bool,
) -> Steps[Json]:
    """Build a ClusterLoadAssignment.

    With `by_weight`, endpoints of equal weight form a locality, because gRPC only applies locality weights.
    """
    groups: dict[int, list[tuple[Address, int]]] = {}
    for some in batches(places.items(), _GROUPED_AT_ONCE):
        for place in some:
            groups.setdefault(place[1] if by_weight else 1, []).append(place)
        yield
    localities = []
    for weight, group in sorted(groups.items()):
        parts = []
        for batch in batches(group, form.endpoints_at_once):
            endpoints = envoy.endpoints_of(batch)
            for (address, _), endpoint in zip(batch, endpoints, strict=True) if marks else ():
                if address in marks:
                    endpoint["metadata"] = mutual_tls.endpoint_metadata(marks[address])
            parts.append(form.endpoints(endpoints))
            yield
        sub_zone, share = (f"weight-{weight}", weight * len(group)) if by_weight else ("", 1)
        localities.append(
            form.elements("endpoints", [envoy.locality(zone, form.joined(parts), sub_zone, share)])
        )
    return {"cluster_name": name, "endpoints": form.joined(localities)}

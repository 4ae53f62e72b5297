"""Validates a single configuration entry, with Consul's error texts. `xds/conflicts.py` checks across entries."""

from collections.abc import Callable, Iterator, Sized
from typing import Any, Final

from raftreg.api.filter.subsets import filter_error
from raftreg.errors import Refused
from raftreg.xds import headers, validation
from raftreg.xds.envoy import HASH_POLICIES, POLICIES
from raftreg.xds.validation import STRICT_WILDCARD

Body = dict[str, Any]
_PROTOCOLS: Final = ("tcp", "http", "http2", "grpc")
_UNSUPPORTED: Final = {
    "Peer": "cluster peering",
    "SamenessGroup": "sameness groups",
    "Partition": "admin partitions",
}
_HASHED_FIELDS: Final = ("header", "cookie", "query_parameter")


def normalized(kind: str, name: str, body: Body) -> tuple[str, Body]:
    """Return name and body as they are stored. Raises Refused (500) where Consul does."""
    if body.get("MutualTLSMode", "") not in ("", "strict", "permissive"):
        raise Refused(400, 'Bad request: MutualTLSMode must be "strict" or "permissive"')
    if kind == "proxy-defaults":
        return "global", body
    if kind == "mesh":
        return "mesh", body
    for reference in _references(body):
        for field, feature in _UNSUPPORTED.items():
            if reference.get(field) and (field, reference[field]) != ("Partition", "default"):
                raise Refused(
                    400, f"Bad request: raftreg does not support {feature}: remove the field {field}"
                )
    if kind == "service-defaults":
        if not name:
            raise Refused(500, "serviceName is required")
        if name == "*" and body.get("MutualTLSMode") == "strict":
            raise Refused(400, f"Bad request: {STRICT_WILDCARD}")
        return name, body | {"Protocol": body["Protocol"].lower()}
    if kind in ("service-router", "service-splitter", "service-resolver") and not name:
        raise Refused(500, "Name is required")
    _CHECKS[kind](body)
    if not name:
        raise Refused(500, "failed inserting config entry: object missing primary index")
    return name, body


def _references(body: Body) -> Iterator[Body]:
    """Yield the parts of an entry that name a service."""
    upstreams = body.get("UpstreamConfig") or {}
    yield from (body.get("Redirect") or {}, upstreams.get("Defaults") or {})
    yield from (*(body.get("Splits") or ()), *upstreams.get("Overrides", ()))
    yield from (route.get("Destination", {}) for route in body.get("Routes") or ())
    for listener in body.get("Listeners") or ():
        yield from listener["Services"] or ()
    for failover in (body.get("Failover") or {}).values():
        yield from (failover, *failover.get("Targets", ()))


def _check_count(name: str, elements: Sized, limit: int) -> None:
    if len(elements) > limit:
        raise Refused(500, f"{name} has {len(elements)} elements, the limit is {limit}")


def _check_router(body: Body) -> None:
    _check_count("Routes", body["Routes"] or (), validation.ROUTES_MAX)
    for number, route in enumerate(body["Routes"] or ()):
        match = route.get("Match", {}).get("HTTP", {})
        to = route.get("Destination", {})
        if match.get("Methods"):
            match["Methods"] = [method.upper() for method in match["Methods"]]
        error = _path_error(match, to) or _matcher_error(match) or validation.match_error(match)
        error = error or validation.destination_error(to) or headers.error_of(to)
        error = error or next(
            filter(None, map(validation.pattern_error, validation.patterns_of(match))), None
        )
        if error:
            raise Refused(500, f"Route[{number}] {error}")


def _path_error(match: Body, to: Body) -> str | None:
    if sum(name in match for name in ("PathExact", "PathPrefix", "PathRegex")) > 1:
        return "should only contain at most one of PathExact, PathPrefix, or PathRegex"
    for name in ("PathExact", "PathPrefix"):
        if not match.get(name, "/").startswith("/"):
            return f"{name} doesn't start with '/': \"{match[name]}\""
    if to.get("PrefixRewrite") and "PathExact" not in match and "PathPrefix" not in match:
        return "cannot make use of PrefixRewrite without configuring either PathExact or PathPrefix"
    return None


def _matcher_error(match: Body) -> str | None:
    for field, kinds in (
        ("Header", ("Present", "Exact", "Prefix", "Suffix", "Regex")),
        ("QueryParam", ("Present", "Exact", "Regex")),
    ):
        for place, matcher in enumerate(match.get(field, ())):
            if not matcher["Name"]:
                return f"{field}[{place}] missing required Name field"
            if sum(kind in matcher for kind in kinds) != 1:
                return f"{field}[{place}] should only contain one of {', '.join(kinds[:-1])}, or {kinds[-1]}"
    methods = match.get("Methods", ())[: validation.MATCHERS_MAX]
    twice = next((method for method in methods if methods.count(method) > 1), None)
    return None if twice is None else f'Methods contains "{twice}" more than once'


def _check_splitter(body: Body) -> None:
    splits = body["Splits"]
    if not splits:
        raise Refused(500, "no splits configured")
    _check_count("Splits", splits, validation.SPLITS_MAX)
    # Consul rounds weights to hundredths.
    total = sum(round(split["Weight"] * 100) for split in splits)
    if total != 10_000:
        raise Refused(500, f"the sum of all split weights must be 100, not {total / 100:f}")
    seen: set[tuple[str, ...]] = set()
    for number, split in enumerate(splits):
        if split["Weight"] < 0:
            raise Refused(500, f"Splits[{number}] Weight must be between 0 and 100")
        if error := headers.error_of(split):
            raise Refused(500, f"Splits[{number}] {error}")
        service, subset, namespace = (
            split.get(name, "") for name in ("Service", "ServiceSubset", "Namespace")
        )
        if (service, subset, namespace) in seen:
            where = f'service="{service}", subset="{subset}", namespace="{namespace}"'
            raise Refused(500, f"split destination occurs more than once: {where}")
        seen.add((service, subset, namespace))


def _check_resolver(body: Body) -> None:
    subsets = body.get("Subsets") or {}
    default = body.get("DefaultSubset", "")
    if "" in subsets:
        raise Refused(500, "Subset defined with empty name")
    _check_count("Subsets", subsets, validation.SUBSETS_MAX)
    for name, definition in subsets.items():
        if error := definition.get("Filter") and filter_error(definition["Filter"]):
            raise Refused(500, f'Filter for subset "{name}" is not a valid expression: {error[:300]}')
    if default and default not in subsets:
        raise Refused(500, f'DefaultSubset "{default}" is not a valid subset')
    redirect = body.get("Redirect")
    if redirect is not None:
        _check_redirect(redirect)
    for subset, failover in (body.get("Failover") or {}).items():
        if subset != "*" and subset not in subsets:
            raise Refused(500, f'Bad Failover["{subset}"]: not a valid subset')
        if not failover:
            needed = "one of Service, ServiceSubset, Namespace, or Datacenters is required"
            raise Refused(500, f'Bad Failover["{subset}"] {needed}')
        _check_count(
            f'Failover["{subset}"].Targets', failover.get("Targets", ()), validation.FAILOVER_TARGETS_MAX
        )
        for field in ("Datacenters", "ServiceSubset", "Service"):
            if "Targets" in failover and field in failover:
                raise Refused(500, f'Bad Failover["{subset}"]: Targets cannot be set with {field}')
    if error := validation.timeouts_error(body, "ConnectTimeout", "RequestTimeout"):
        raise Refused(500, error)
    _check_balancer(body.get("LoadBalancer", {}))


def _check_balancer(balancer: Body) -> None:
    policy = balancer.get("Policy", "")
    hashed = balancer.get("HashPolicies", ())
    if policy and policy.lower() not in POLICIES:
        raise Refused(500, f'Bad LoadBalancer policy: "{policy}" is not supported')
    if hashed and policy.lower() not in HASH_POLICIES:
        text = f'HashPolicies specified for non-hash-based Policy: "{policy}"'
        raise Refused(500, f"Bad LoadBalancer configuration: {text}")
    _check_count("HashPolicies", hashed, validation.MATCHERS_MAX)
    for number, one in enumerate(hashed):
        if error := _hash_error(one):
            raise Refused(500, f"Bad LoadBalancer HashPolicy[{number}]: {error}")


def _hash_error(policy: Body) -> str | None:
    field = policy.get("Field", "")
    value = policy.get("FieldValue", "")
    if field and field not in _HASHED_FIELDS:
        return f'"{field}" is not a supported field'
    if field and policy.get("SourceIP"):
        return f'A single hash policy cannot hash both a source address and a "{field}"'
    if field and not value:
        return f'Field "{field}" was specified without a FieldValue'
    if value and not field:
        return "FieldValue requires a Field to apply to"
    return None if not value or validation.is_token(value) else "FieldValue is not a valid name"


def _check_redirect(redirect: Body) -> None:
    if not redirect:
        raise Refused(500, "Redirect is empty")
    if not redirect.get("Service"):
        for name in ("ServiceSubset", "Namespace"):
            if redirect.get(name):
                raise Refused(500, f"Redirect.{name} defined without Redirect.Service")


def _check_ingress(body: Body) -> None:
    ports: set[int] = set()
    for listener in body["Listeners"] or ():
        port = listener["Port"]
        protocol = listener["Protocol"] = listener["Protocol"].lower() or "tcp"
        if port in ports:
            raise Refused(500, f"port {port} declared on two listeners")
        ports.add(port)
        if protocol not in _PROTOCOLS:
            expected = "protocol must be 'tcp', 'http', 'http2', or 'grpc'."
            raise Refused(500, f"{expected} '{protocol}' is an unsupported protocol")
        services = listener["Services"] or []
        if not services:
            raise Refused(500, f"No service declared for listener with port {port}")
        if protocol == "tcp" and len(services) > 1:
            raise Refused(
                500,
                f"Multiple services per listener are only supported for protocol = 'http' (listener on port {port})",
            )
        for service in services:
            if not service["Name"]:
                raise Refused(500, f"Service name cannot be blank (listener on port {port})")
            if service["Name"] == "*" and protocol == "tcp":
                raise Refused(
                    500,
                    f"Wildcard service name is only valid for protocol = 'http' (listener on port {port})",
                )


def _check_terminating(body: Body) -> None:
    seen: set[str] = set()
    for service in body["Services"] or ():
        name = service["Name"]
        if not name:
            raise Refused(500, "Service name cannot be blank.")
        if name in seen:
            raise Refused(500, f'Service "{name}" was specified more than once within a namespace')
        seen.add(name)
        if (service.get("CertFile") or service.get("KeyFile")) and not all(
            service.get(part) for part in ("CertFile", "KeyFile", "CAFile")
        ):
            needed = "must have a CertFile, CAFile, and KeyFile specified for TLS origination"
            raise Refused(500, f'Service "{name}" {needed}')


_CHECKS: Final[dict[str, Callable[[Body], None]]] = {
    "service-router": _check_router,
    "service-splitter": _check_splitter,
    "service-resolver": _check_resolver,
    "ingress-gateway": _check_ingress,
    "terminating-gateway": _check_terminating,
}

"""Validates the service and check definitions of agent requests, and converts them to records."""

import ipaddress
from typing import Final

from raftreg.api.schema.catalog import (
    CHECKS_MAX,
    SERVICE_FIELDS,
    Body,
    check_copies,
    check_tags,
    is_any_address,
    main_port,
    probe_kind,
    proxy_error,
    service_extra,
    service_meta_error,
    service_weights,
    tagged_addresses,
)
from raftreg.api.schema.decode import (
    BOOL,
    INT,
    LOOSE_DURATION,
    NAMESPACE,
    PARTITION,
    STRING,
    STRINGS,
    ListOf,
    MapOf,
    Object,
    Shape,
)
from raftreg.errors import Refused
from raftreg.model import Check, Probe, Service
from raftreg.model.limits import check_length

STATUSES: Final = frozenset({"passing", "warning", "critical"})
_INTERVAL_S_MIN: Final = 1.0
_DEREGISTER_S_MIN: Final = 60.0

_CHECK_FIELDS: dict[str, Shape] = {
    "Name": STRING,
    "Notes": STRING,
    "Status": STRING,
    "ScriptArgs": STRINGS,
    "HTTP": STRING,
    "H2PING": STRING,
    "H2PingUseTLS": BOOL,
    "Header": MapOf(STRINGS, "map[string][]string"),
    "Method": STRING,
    "Body": STRING,
    "DisableRedirects": BOOL,
    "TCP": STRING,
    "TCPUseTLS": BOOL,
    "UDP": STRING,
    "Interval": LOOSE_DURATION,
    "AliasNode": STRING,
    "AliasService": STRING,
    "DockerContainerID": STRING,
    "Shell": STRING,
    "GRPC": STRING,
    "GRPCUseTLS": BOOL,
    "OSService": STRING,
    "TLSServerName": STRING,
    "TLSSkipVerify": BOOL,
    "Timeout": LOOSE_DURATION,
    "TTL": LOOSE_DURATION,
    "SuccessBeforePassing": INT,
    "FailuresBeforeWarning": INT,
    "FailuresBeforeCritical": INT,
    "DeregisterCriticalServiceAfter": LOOSE_DURATION,
    "OutputMaxSize": INT,
    "Namespace": NAMESPACE,
    "Partition": PARTITION,
}
_CHECK_ALIASES = {
    "args": "ScriptArgs",
    "script_args": "ScriptArgs",
    "deregister_critical_service_after": "DeregisterCriticalServiceAfter",
    "docker_container_id": "DockerContainerID",
    "tls_server_name": "TLSServerName",
    "tls_skip_verify": "TLSSkipVerify",
    "grpc_use_tls": "GRPCUseTLS",
    "service_id": "ServiceID",
    "alias_node": "AliasNode",
    "alias_service": "AliasService",
    "success_before_passing": "SuccessBeforePassing",
    "failures_before_warning": "FailuresBeforeWarning",
    "failures_before_critical": "FailuresBeforeCritical",
    "tcp_use_tls": "TCPUseTLS",
    "h2ping_use_tls": "H2PingUseTLS",
    "os_service": "OSService",
    "disable_redirects": "DisableRedirects",
    "output_max_size": "OutputMaxSize",
}
# Consul decodes definitions into anonymous structs, which appear in its error texts.
_TYPE_OF_CHECK = (
    "struct {{ Interval interface {{}}; Timeout interface {{}}; TTL interface {{}}; "
    "DeregisterCriticalServiceAfter interface {{}}; "
    'Args []string "json:\\"args\\""; ScriptArgsSnake []string "json:\\"script_args\\""; '
    'DeregisterCriticalServiceAfterSnake interface {{}} "json:\\"deregister_critical_service_after\\""; '
    'DockerContainerIDSnake string "json:\\"docker_container_id\\""; '
    'TLSSkipVerifySnake bool "json:\\"tls_skip_verify\\""; {}'
    'ServiceIDSnake string "json:\\"service_id\\""; *structs.Alias }}'
)
_TYPE_OF_SERVICE = (
    'struct { EnableTagOverrideSnake bool "json:\\"enable_tag_override\\""; '
    'TaggedAddressesSnake map[string]structs.ServiceAddress "json:\\"tagged_addresses\\""; *structs.Alias }'
)
CHECK_DEFINITION = Object(
    "",
    {**_CHECK_FIELDS, "ID": STRING, "CheckID": STRING, "ServiceID": STRING, "Token": STRING},
    _CHECK_ALIASES,
    type_name=_TYPE_OF_CHECK.format(""),
)
_CHECK_TYPE = Object(
    "CheckType",
    # The check belongs to the service in the same body. Its ServiceID is ignored.
    {**_CHECK_FIELDS, "CheckID": STRING, "ServiceID": STRING, "ProxyHTTP": STRING, "ProxyGRPC": STRING},
    _CHECK_ALIASES | {"id": "CheckID"},
    type_name=_TYPE_OF_CHECK.format('ServiceID string "json:\\"ServiceID\\""; '),
    hides_path=True,
)
SERVICE_DEFINITION = Object(
    "",
    {
        **SERVICE_FIELDS,
        "Name": STRING,
        "Check": _CHECK_TYPE,
        "Checks": ListOf(_CHECK_TYPE, "structs.CheckTypes", CHECKS_MAX),
        "Token": STRING,
    },
    {"enable_tag_override": "EnableTagOverride", "tagged_addresses": "TaggedAddresses"},
    type_name=_TYPE_OF_SERVICE,
)
CHECK_UPDATE = Object("checkUpdate", {"Status": STRING, "Output": STRING}, type_name="agent.checkUpdate")

_COMMON_FIELDS = frozenset(
    {"ID", "CheckID", "ServiceID", "Token", "Name", "Notes", "Status", "Interval", "Timeout", "TTL"}
)
_TRUE_IF_NOT_GIVEN = frozenset({"H2PingUseTLS"})
_PROBE_NUMBERS = frozenset(
    {"SuccessBeforePassing", "FailuresBeforeCritical", "DeregisterCriticalServiceAfter"}
)


def service_of(body: Body, node: str, foreign: Service | None = None) -> tuple[Service, list[Body]]:
    """Return the service in a definition, and its check definitions. Raises Refused (400) if it is invalid.

    `foreign` is the instance of another protocol that the definition updates.
    """
    name = body.get("Name", "")
    if not name:
        raise Refused(400, "Missing service name")
    check_length(name)
    check_length(body.get("ID", ""))
    check_length(body.get("Address", ""))
    if is_any_address(body.get("Address", "")):
        raise Refused(400, "Invalid service address")
    _check_weights(body.get("Weights"))
    error = service_meta_error(body, foreign)
    if error:
        raise Refused(400, f"Invalid Service Meta: {error}")
    error = proxy_error(body)
    if error:
        raise Refused(400, error)
    checks = _checks_of(body)
    tags = body.get("Tags")
    check_tags(tags)
    address, port = body.get("Address", ""), main_port(body)
    service = Service(
        node=node,
        id=body.get("ID") or name,
        name=name,
        tags=None if tags is None else tuple(tags),
        address=address,
        port=port,
        tagged_addresses=_own_addresses(tagged_addresses(body) or {}, address, port),
        meta=body.get("Meta"),
        weights=service_weights(body),
        enable_tag_override=body.get("EnableTagOverride", False),
        extra=service_extra(body, foreign),
    )
    return service, checks


def service_checks(service: Service, definitions: list[Body]) -> tuple[Check, ...]:
    """Return the checks of a service. If there are several, their default IDs are numbered."""
    check_copies(len(definitions), service.node, service)
    checks = []
    for number, body in enumerate(definitions, start=1):
        default_id = f"service:{service.id}" + (f":{number}" if len(definitions) > 1 else "")
        checks.append(
            _check(
                body,
                service.node,
                check_id=body.get("CheckID") or default_id,
                name=body.get("Name") or f"Service '{service.name}' check",
                service_id=service.id,
            )
        )
    return tuple(checks)


def check_of(body: Body, node: str) -> Check:
    """Return the check in a standalone check definition. Raises Refused (400 or 500) if it is invalid."""
    name = body.get("Name", "")
    if not name:
        raise Refused(400, "Missing check name")
    if body.get("Status") and body["Status"] not in STATUSES:
        raise Refused(400, "Bad check status")
    _validate(body)
    check_id = body.get("ID") or body.get("CheckID") or name
    return _check(body, node, check_id=check_id, name=name, service_id=body.get("ServiceID", ""))


def _checks_of(body: Body) -> list[Body]:
    single = body.get("Check", {})
    is_given = any(value for name, value in single.items() if name != "ServiceID")
    given: list[Body] = [*([single] if is_given else ()), *body.get("Checks", ())]
    for check in given:
        _validate(check)
    for check in given:
        if check.get("Status") and check["Status"] not in STATUSES:
            raise Refused(400, "Status for checks must 'passing', 'warning', 'critical'")
    return given


def _check(body: Body, node: str, *, check_id: str, name: str, service_id: str) -> Check:
    check_length(check_id)
    kind = probe_kind(body)
    return Check(
        node=node,
        id=check_id,
        name=name,
        status=body.get("Status") or "critical",
        notes=body.get("Notes", ""),
        service_id=service_id,
        type=kind,
        probe=_probe(body, kind),
    )


def _probe(body: Body, kind: str) -> Probe:
    interval_s = body.get("Interval", 0.0)
    deregister_s = body.get("DeregisterCriticalServiceAfter", 0.0)
    options = {
        name: value
        for name, value in body.items()
        if (value or name in _TRUE_IF_NOT_GIVEN) and name not in _COMMON_FIELDS and name not in _PROBE_NUMBERS
    }
    return Probe(
        kind=kind,
        ttl_s=body.get("TTL", 0.0),
        interval_s=max(interval_s, _INTERVAL_S_MIN) if interval_s else 0.0,
        timeout_s=max(body.get("Timeout", 0.0), 0.0),
        deregister_after_s=max(deregister_s, _DEREGISTER_S_MIN) if deregister_s > 0 else 0.0,
        success_before_passing=body.get("SuccessBeforePassing", 0),
        failures_before_critical=body.get("FailuresBeforeCritical", 0),
        options=options or None,
    )


def _validate(body: Body) -> None:
    """Raise Refused (400) if the kind of check, its interval and its TTL contradict each other."""
    interval_s = body.get("Interval", 0.0)
    ttl_s = body.get("TTL", 0.0)
    probed = any(
        body.get(field) for field in ("ScriptArgs", "HTTP", "TCP", "UDP", "GRPC", "H2PING", "OSService")
    )
    alias = bool(body.get("AliasNode") or body.get("AliasService"))
    why = ""
    if interval_s > 0 and ttl_s > 0:
        why = "Interval and TTL cannot both be specified"
    elif probed and interval_s <= 0:
        why = "Interval must be > 0 for Script, HTTP, or TCP checks"
    elif probed and alias:
        why = "Interval cannot be set for Alias checks"
    elif alias and ttl_s > 0:
        why = "TTL must be not be set for Alias checks"
    elif not probed and not alias and ttl_s <= 0:
        why = "TTL must be > 0 for TTL checks"
    elif body.get("OutputMaxSize", 0) < 0:
        why = "MaxOutputMaxSize must be positive"
    elif body.get("FailuresBeforeWarning", 0) > body.get("FailuresBeforeCritical", 0):
        why = "FailuresBeforeWarning must be at most FailuresBeforeCritical"
    if why:
        raise Refused(400, f"Invalid check: {why}")


def _check_weights(given: Body | None) -> None:
    if given is None:
        return
    why = ""
    if given.get("Passing", 0) < 1:
        why = "Passing must be greater than 0"
    elif given.get("Warning", 0) < 0:
        why = "Warning must be greater or equal than 0"
    elif given.get("Passing", 0) > 65535 or given.get("Warning", 0) > 65535:
        why = "DNS Weight must be between 0 and 65535"
    if why:
        raise Refused(400, f"Invalid Weights: {why}")


def _own_addresses(addresses: Body, address: str, port: int) -> Body | None:
    """Return the tagged addresses, with the service's own address as the default for lan_ipvN and wan_ipvN."""
    if not address:
        return addresses or None
    try:
        version = ipaddress.ip_address(address).version
    except ValueError:
        return addresses or None
    for name in (f"lan_ipv{version}", f"wan_ipv{version}"):
        addresses.setdefault(name, {"Address": address, "Port": port})
    return addresses

"""The registry's records. They are immutable, including the mappings inside them.

Consul's JSON field names appear only in `raftreg.api`. `create_index` and `modify_index` count commands (see
`raftreg.state`). The annotations and their order define the on-disk format (see `raftreg.state.codec`).
"""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import field
from msgspec.structs import replace

from raftreg.structs import LATER, FrozenStruct, Signed, TableRow

Status = Literal["passing", "warning", "critical"]
Behavior = Literal["release", "delete"]
SERF_HEALTH = "serfHealth"  # ID of the node liveness check
MEMBER_ABSENT = "_member_absent:"  # followed by a service ID: a check of `raftreg.state.absence`
SERVER_SERVICE = "consul"  # name of the service that lists raftreg's own nodes, as clients expect
ACL_META = "acl"  # meta key of that service: the node's `acl` setting, unless it is off
HTTP_META = "http"  # meta key of that service: the node's HTTP address
HTTPS_META = "https"  # likewise for HTTPS
FAULTS = "raftreg/faults/"  # key prefix for fault injection, followed by the lowercase service name
# Key in `Service.extra`: the client registered the service from the service's own address.
OWN_HOST = "OwnHost"
# Key in a sidecar's `Service.extra`: ID and address of its parent service, with which it is deregistered.
SIDECAR_OF = "SidecarOf"
# Key in `Service.extra`: whether the instance has declared a sidecar. Without the key, as in the records of release
# 0.3.0, it has declared one if a sidecar names it in SIDECAR_OF.
HAS_SIDECAR = "HasSidecar"
# Key in `Service.extra`: the protocol by which the instance was registered, such as "Eureka". Absent for Consul's API.
# The protocol stores its own fields under its name.
PROTOCOL = "Protocol"
SIDECAR_ENDING = "-sidecar-proxy"  # suffix of a sidecar's default ID and name

# Internal key in `Probe.options`: the service's next definition replaces this check.
IN_DEFINITION = "InDefinition"

# Check fields that are stored in `Check.definition`, so that older releases can still decode the record.
BESIDE_DEFINITION = ("ExposedPort", "PeerName")
# Internal keys in `Check.definition` and in `Service.extra`, see `raftreg.state.outages`.
SILENT_SINCE = "SilentSince"
PASSED_AT = "PassedAt"
FAILED_AT = "FailedAt"
REGISTERED_AT = "RegisteredAt"
REGISTERED_AS = "RegisteredAs"  # the ID that a moved instance had on that node, if it had a suffix there


class KVEntry(FrozenStruct, frozen=True, gc=False, array_like=True):
    """A key and its value. `flags` is an unsigned 64-bit number that only clients interpret."""

    key: str
    value: bytes
    flags: int
    lock_index: int
    session: str | None
    create_index: int
    modify_index: int


class Node(TableRow, frozen=True):
    """A catalog node. Names are case-insensitive.

    `extra` holds fields that raftreg stores but does not use (Locality, PeerName), in the API's JSON form. It needs
    feature level `versions.INSTANCES`.
    """

    name: str
    id: str  # a UUID, or "" if none was given
    address: str
    tagged_addresses: Mapping[str, str] | None = None
    meta: Mapping[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0
    extra: Annotated[Mapping[str, object] | None, LATER] = None


class RemoteNode(Node, frozen=True):
    """A node of another datacenter in a result that merges several. Its name is NODE.DATACENTER. It is never stored."""

    datacenter: str = ""


class WanAddresses(dict[str, Any]):
    """The tagged addresses of a remote record whose address was replaced by its WAN address. It is never stored.

    `registered` has the previous values of the record's replaced fields.
    """

    def __init__(self, tagged: Mapping[str, Any], **registered: object) -> None:
        super().__init__(tagged)
        self.registered = registered


class Weights(TableRow, frozen=True, array_like=True):
    """DNS SRV weights by health status."""

    passing: Signed = 1
    warning: Signed = 1


class Service(TableRow, frozen=True, array_like=True):
    """A service instance. `id` is unique on its node.

    `extra` holds additional fields (Kind, Proxy, Connect, Locality, ...) in the API's JSON form, and internal keys such
    as OWN_HOST and SIDECAR_OF. If there are several Ports, `port` is the default one. `tags`, `meta` and
    `tagged_addresses` are None if they were not given, because responses distinguish null from empty.
    """

    node: str
    id: str
    name: str
    tags: tuple[str, ...] | None = None
    address: str = ""
    port: Signed = 0
    tagged_addresses: Mapping[str, Mapping[str, object]] | None = None
    meta: Mapping[str, str] | None = None
    weights: Weights = field(default_factory=Weights)
    enable_tag_override: bool = False
    extra: Mapping[str, object] | None = None
    create_index: int = 0
    modify_index: int = 0


class Probe(TableRow, frozen=True, array_like=True):
    """The definition of a check that raftreg runs. Durations are in seconds; 0 means not set.

    `kind` is ttl, http, tcp, udp, grpc, h2ping, script or alias. `options` holds the rest of the definition in the
    API's JSON form (HTTP, Method, Header, Body, TCP, Args, TLSSkipVerify, AliasNode, AliasService, ...).
    """

    kind: str
    ttl_s: float = 0.0
    interval_s: float = 0.0
    timeout_s: float = 0.0
    deregister_after_s: float = 0.0
    success_before_passing: Signed = 0
    failures_before_critical: Signed = 0
    options: Mapping[str, object] | None = None


class Check(TableRow, frozen=True, array_like=True):
    """A health check of a service, or of the node if `service_id` is "". `id` is unique on its node.

    `status` is normally passing, warning or critical, but the catalog API accepts any string. `definition` holds the
    Definition of a catalog registration in JSON form, and the keys in BESIDE_DEFINITION. `probe` is set for checks
    registered through the agent API, whose status raftreg determines itself.
    """

    node: str
    id: str
    name: str
    status: str = "critical"
    notes: str = ""
    output: str = ""
    service_id: str = ""
    service_name: str = ""
    service_tags: tuple[str, ...] | None = None
    type: str = ""
    definition: Mapping[str, object] | None = None
    probe: Probe | None = None
    create_index: int = 0
    modify_index: int = 0

    @property
    def session_name(self) -> str:
        """The name of the sessions that a check of type `session` follows; "" for other checks."""
        return str((self.definition or {}).get("SessionName", "")) if self.type == "session" else ""


class Event(TableRow, frozen=True):
    """A user event. The filters are regular expressions, or "". `ltime` is a cluster-wide event counter."""

    id: str  # a UUID
    name: str
    payload: bytes
    node_filter: str = ""
    service_filter: str = ""
    tag_filter: str = ""
    ltime: int = 0


class ConfigEntry(TableRow, frozen=True):
    """A configuration entry. `body` has all fields except kind and name, in the JSON shape of the API."""

    kind: str
    name: str
    body: Mapping[str, object]
    create_index: int = 0
    modify_index: int = 0


class Coordinate(TableRow, frozen=True):
    """A node's Vivaldi network coordinate, in seconds of round-trip time. `segment` is "" by default."""

    node: str
    segment: str
    vector: tuple[float, ...]
    error: float
    adjustment: float
    height: float


class Autopilot(TableRow, frozen=True):
    """The autopilot configuration. Durations are in nanoseconds, to preserve what clients sent."""

    cleanup_dead_servers: bool = False  # unlike Consul, raftreg removes no member by default
    last_contact_threshold_ns: Signed = 200_000_000
    max_trailing_logs: int = 250
    min_quorum: int = 0
    server_stabilization_ns: Signed = 10_000_000_000
    redundancy_zone_tag: str = ""
    disable_upgrade_migration: bool = False
    upgrade_version_tag: str = ""
    create_index: int = 1
    modify_index: int = 1


class Session(TableRow, frozen=True):
    """A session, which holds locks. It is invalidated when its node or a check fails, or its TTL expires.

    `checks`, `node_checks` and `service_checks` are IDs of checks on `node`, in the API's three forms; service checks
    include a namespace, which is ignored. `checks` is None if it was not given. `ttl` is the client's string and
    `ttl_s` its value (0 for none). After the session ends, its locks cannot be acquired for `lock_delay_ns`, at most a
    minute.
    """

    id: str  # a UUID in lower case
    node: str
    name: str = ""
    behavior: Behavior = "release"
    ttl: str = ""
    ttl_s: float = 0.0
    lock_delay_ns: Signed = 0
    checks: tuple[str, ...] | None = None
    node_checks: tuple[str, ...] = ()
    service_checks: tuple[tuple[str, str], ...] | None = None
    create_index: int = 0
    modify_index: int = 0

    def check_ids(self) -> tuple[str, ...]:
        """Return the IDs of the checks that the session depends on, in lookup order."""
        service_check_ids = [check_id for check_id, _ in self.service_checks] if self.service_checks else ()
        return (*(self.checks or ()), *self.node_checks, *service_check_ids)

    def moved(self, node: str, ids: Mapping[str, str]) -> "Session":
        """Return a copy of the session on another node. `ids` maps the IDs of checks that are renamed there."""
        checks = self.checks
        services = self.service_checks
        return replace(
            self,
            node=node,
            checks=None if checks is None else tuple(ids.get(one, one) for one in checks),
            node_checks=tuple(ids.get(one, one) for one in self.node_checks),
            service_checks=None
            if services is None
            else tuple((ids.get(one, one), space) for one, space in services),
        )


class Template(TableRow, frozen=True):
    """The template settings of a prepared query; see `query_templates`."""

    type: str = ""  # "" or name_prefix_match
    regexp: str = ""
    remove_empty_tags: bool = False


class ServiceQuery(TableRow, frozen=True):
    """The instance filter of a prepared query. None means not given: responses distinguish null from empty.

    A tag with a leading ! excludes instances. `extra` (SamenessGroup and failover Targets, in the API's JSON form)
    needs feature level `versions.INSTANCES`.
    """

    service: str
    only_passing: bool = False
    ignore_check_ids: tuple[str, ...] | None = None
    near: str = ""
    tags: tuple[str, ...] | None = None
    node_meta: Mapping[str, str] | None = None
    service_meta: Mapping[str, str] | None = None
    connect: bool = False
    failover_nearest: Signed = 0
    failover_datacenters: tuple[str, ...] | None = None
    extra: Annotated[Mapping[str, object] | None, LATER] = None


class PreparedQuery(TableRow, frozen=True):
    """A stored service query, executed by ID or case-insensitive name over HTTP or DNS.

    A query with a session is deleted with that session. `dns_ttl` is the client's duration string, or "".
    """

    id: str  # a UUID
    name: str
    service: ServiceQuery
    session: str = ""
    token: str = ""
    template: Template = field(default_factory=Template)
    dns_ttl: str = ""
    create_index: int = 0
    modify_index: int = 0


def moved_from(node: str) -> str:
    """Return the suffix for IDs that collide when services and checks are moved off the lost node `node`."""
    return f"@{node.lower()}"


def node_id_of(member_id: str) -> str | None:
    """Return the incarnation in the Raft member ID `name.incarnation` as a UUID, or None if it has none."""
    text = member_id.rpartition(".")[2]
    if len(text) != 32 or text.strip("0123456789abcdef"):
        return None
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"

"""A cached view of one side's catalog, which reads only the services that may have changed."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from raftreg.api.schema.catalog import HEALTH_CHECK, NODE_SERVICE
from raftreg.cli.consul.records import Record, omit, pick, unknown_fields
from raftreg.cli.consul.sides import Side

COPY_MARK: Final = "raftreg-copy-of"  # Consul reserves the metadata keys that begin with "consul-".
_STATUSES: Final = ("passing", "warning", "critical")
# Consul 1.8 rejects fields that it does not know, even empty ones such as PeerName.
_SERVICE_FIELDS: Final = (
    "ID", "Service", "Tags", "Address", "TaggedAddresses", "Meta", "Port", "Ports", "Weights", "SocketPath",
    "Locality", "EnableTagOverride",
)  # fmt: skip
_NODE_FIELDS: Final = ("ID", "Node", "Address", "Datacenter", "TaggedAddresses", "Meta", "Locality")


def is_copy_node(node: Record) -> bool:
    return COPY_MARK in (node.get("Meta") or {})


@dataclass(frozen=True)
class Instance:
    """A row of /v1/health/service."""

    node: Record
    service: Record
    checks: list[Record]

    @property
    def node_name(self) -> str:
        return str(self.node["Node"])

    @property
    def id(self) -> str:
        return str(self.service["ID"])

    @property
    def name(self) -> str:
        return str(self.service["Service"])

    @property
    def address(self) -> str:
        return str(self.service.get("Address") or self.node["Address"])

    @property
    def meta(self) -> dict[str, str]:
        return self.service.get("Meta") or {}

    @property
    def endpoint(self) -> tuple[str, str, int]:
        return self.name, self.address, self.service.get("Port", 0)

    @property
    def is_proxy(self) -> bool:
        return self.service.get("Kind") not in (None, "", "typical")

    @cached_property
    def status(self) -> str:
        """The worst status of its own checks and those of its node."""
        statuses = [check["Status"] if check["Status"] in _STATUSES else "critical" for check in self.checks]
        return str(max(statuses, key=_STATUSES.index, default="passing"))

    @cached_property
    def definition(self) -> Record:
        """The fields of the service that are copied."""
        return pick(self.service, *_SERVICE_FIELDS)

    @cached_property
    def node_meta(self) -> dict[str, str]:
        """The metadata of its node, without the reserved keys."""
        return {
            key: value
            for key, value in (self.node.get("Meta") or {}).items()
            if not key.startswith("consul-")
        }

    @cached_property
    def unknown_fields(self) -> set[str]:
        fields = unknown_fields(self.service, NODE_SERVICE) | set(pick(self.service, "AI"))
        fields |= {f"Node.{name}" for name in omit(self.node, *_NODE_FIELDS)}
        return fields | {
            f"Checks.{name}" for check in self.checks for name in unknown_fields(check, HEALTH_CHECK)
        }


class Catalog:
    """`nodes` is keyed by the name in lowercase, because both systems ignore its case."""

    def __init__(self, side: Side) -> None:
        self.side = side
        self.nodes: dict[str, Record] = {}
        self.checks: dict[tuple[str, str], Record] = {}  # by node, in lowercase, and check ID
        self._services: dict[str, list[Instance]] = {}
        self._registration_version: object = None
        self._check_index: int | None = None

    def instances(self) -> Iterator[Instance]:
        """Yield all instances, except those of the service `consul`."""
        for instances in self._services.values():
            yield from instances

    def is_agent(self, node_name: str) -> bool:
        """Return whether the catalog node is a Consul agent or a member of raftreg."""
        return (node_name.lower(), "serfHealth") in self.checks

    def invalidate(self) -> None:
        self._registration_version = None

    def refresh(self) -> None:
        """Bring the view up to date. Raises CommandFailed, and then leaves it unchanged."""
        side = self.side
        node_list = side.get("catalog/nodes")
        service_list = side.get("catalog/services")
        check_list = side.get("health/state/any")
        names = side.parse(service_list).keys() - {"consul"}
        # A restore can lower an index, so only equality counts.
        version = (node_list.index, service_list.index, names)
        if version == self._registration_version and check_list.index == self._check_index:
            return
        nodes = {node["Node"].lower(): node for node in side.parse(node_list)}
        checks = {(check["Node"].lower(), check["CheckID"]): check for check in side.parse(check_list)}
        # The lists show whose health changed, but not whose address, port or metadata did.
        outdated = self._affected_services(checks) if version == self._registration_version else names
        services = {
            name: self._read(name) if name in outdated else self._services[name] for name in sorted(names)
        }
        # The token may have lost its permissions during the reads.
        side.verify()
        self.nodes = nodes
        self.checks = checks
        self._services = services
        self._registration_version = version
        self._check_index = check_list.index

    def _read(self, name: str) -> list[Instance]:
        rows = self.side.read(f"health/service/{name}")
        return [Instance(row["Node"], row["Service"], row["Checks"] or []) for row in rows]

    def _affected_services(self, checks: dict[tuple[str, str], Record]) -> set[str]:
        changed = [check for key, check in checks.items() if self.checks.get(key) != check]
        changed += [check for key, check in self.checks.items() if checks.get(key) != check]
        nodes = {check["Node"] for check in changed if not check["ServiceID"]}
        if nodes and self.side.name == "raftreg":
            # The check of a host is listed under one member, but applies to instances on any member.
            return set(self._services)
        on_nodes = {instance.name for instance in self.instances() if instance.node_name in nodes}
        return on_nodes | {check["ServiceName"] for check in changed}

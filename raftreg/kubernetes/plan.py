"""Computes what each side should contain for one Service, and the writes that lead there. No I/O."""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, repeat
from typing import Any, Final, NamedTuple

from raftreg.errors import RaftregError
from raftreg.formats.addresses import canonical_host
from raftreg.kubernetes.endpoints import ENDPOINTS_MAX, endpoint_problem, family_of
from raftreg.model import SERVER_SERVICE
from raftreg.runtime import SYNC_SERVICE

Json = dict[str, Any]
Skip = Callable[[str, str], None]  # takes the name of a skipped instance and the reason

REGISTER: Final = "raftreg/register"
IMPORT: Final = "raftreg/import"
SERVICE_LABEL: Final = "kubernetes.io/service-name"
SERVICE_META: Final = "kubernetes-service"
_MANAGED_BY: Final = "endpointslice.kubernetes.io/managed-by"
_HEADLESS: Final = "service.kubernetes.io/headless"
_ANNOTATIONS: Final = ("raftreg/name", "raftreg/port", "raftreg/tags", "raftreg/meta")
_DNS_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_SERVICE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:@-]{0,254}")
_META_KEY: Final = re.compile(r"(?!consul-|kubernetes-)[A-Za-z0-9_-]{1,128}")
_META_PAIRS_MAX: Final = 59  # the registry allows 64, and the sync adds five
_META_VALUE_MAX: Final = 512
_TAGS_MAX: Final = 4096  # characters


class SyncError(RaftregError):
    """The sync cannot do its work. The message is one line for the operator."""


class SideUnreachable(SyncError):
    """The API server or the registry does not respond, which may pass by itself."""


class InvalidAnnotation(SyncError):
    """An annotation of a Service cannot be used."""


def retry_delays() -> Iterator[float]:
    """Return the backoff after each failure, in seconds."""
    return chain((0.2, 0.4, 0.8, 1.6, 3.2, 6.4), repeat(10.0))


@dataclass(frozen=True)
class SyncScope:
    """The cluster and namespace that a sync serves. Raises SyncError for an invalid name."""

    cluster: str
    namespace: str

    def __post_init__(self) -> None:
        for option, name in (("--cluster", self.cluster), ("--namespace", self.namespace)):
            if not _DNS_LABEL.fullmatch(name):
                raise SyncError(
                    f'{option} "{name[:80]}" is not valid. Use at most 63 lowercase letters, digits and inner hyphens.'
                )

    @property
    def node(self) -> str:
        return f"{self.cluster}-{self.namespace}"

    @property
    def meta(self) -> dict[str, str]:
        """The metadata that marks the sync's node and instances."""
        return {"kubernetes-cluster": self.cluster, "kubernetes-namespace": self.namespace}

    @property
    def labels(self) -> dict[str, str]:
        """The labels that mark the sync's slices."""
        return {_MANAGED_BY: SYNC_SERVICE, "raftreg/cluster": self.cluster}

    def owns(self, endpoint_slice: Json) -> bool:
        return self.labels.items() <= labels_of(endpoint_slice).items()


def labels_of(resource: Json) -> dict[str, str]:
    return resource["metadata"].get("labels") or {}


# --- Annotations


class ServiceOptions(NamedTuple):
    """A Service's annotations, with their defaults. `port` is an element of its `spec.ports`."""

    name: str
    port: Json
    tags: list[str]
    meta: dict[str, str]


def service_options(service: Json) -> ServiceOptions:
    """Parse the annotations of a Service. Raises InvalidAnnotation."""
    given = service["metadata"].get("annotations") or {}
    for key in given:
        if key.startswith("raftreg/") and key not in _ANNOTATIONS:
            raise InvalidAnnotation(f"the annotation {key} is not one of {', '.join(_ANNOTATIONS)}")
    name = given.get("raftreg/name", service["metadata"]["name"]).strip()
    if not _SERVICE_NAME.fullmatch(name) or name.lower() in (SERVER_SERVICE, SYNC_SERVICE):
        raise InvalidAnnotation(f'"{name[:80]}" is invalid or reserved, so set raftreg/name to another name')
    ports = service["spec"].get("ports") or []
    if "raftreg/port" in given:
        ports = [port for port in ports if port.get("name") == given["raftreg/port"].strip()]
        if not ports:
            raise InvalidAnnotation(f'raftreg/port "{given["raftreg/port"][:80]}" is not the name of a port')
    if not ports:
        raise InvalidAnnotation("the Service has no port")
    if len(tags := given.get("raftreg/tags", "")) > _TAGS_MAX:
        raise InvalidAnnotation(f"raftreg/tags has more than {_TAGS_MAX} characters")
    return ServiceOptions(name, ports[0], _split(tags), _parse_meta(given.get("raftreg/meta", "")))


def _split(text: str) -> list[str]:
    return [part.strip() for part in re.split("[,\n]", text) if part.strip()]


def _parse_meta(text: str) -> dict[str, str]:
    try:
        is_json = text.lstrip().startswith("{")
        meta: Json = (
            json.loads(text) if is_json else dict(re.split(r" *= *", one, maxsplit=1) for one in _split(text))
        )
        sizes = [len(str.encode(value)) for value in meta.values()]
    except (ValueError, TypeError, RecursionError):
        raise InvalidAnnotation(
            "raftreg/meta is neither KEY=VALUE,... nor a JSON object of strings"
        ) from None
    if len(meta) > _META_PAIRS_MAX or max(sizes, default=0) > _META_VALUE_MAX:
        raise InvalidAnnotation(
            f"raftreg/meta allows {_META_PAIRS_MAX} values of {_META_VALUE_MAX} bytes each"
        )
    for key in meta:
        if not _META_KEY.fullmatch(key):
            raise InvalidAnnotation(f'the key "{key[:80]}" in raftreg/meta is invalid or reserved')
    return meta


# --- Pods into the registry


class PodInstance(NamedTuple):
    """An instance on the sync's node: the fields that the sync sets, and the status of its check ("" without one)."""

    service: Json
    status: str


class InstanceWrite(NamedTuple):
    """The operations for one instance. They must share a transaction, since an instance without a check is healthy."""

    id: str
    result: PodInstance | None
    operations: list[Json]


class _Endpoint(NamedTuple):
    """One address of a pod. The smallest is the best."""

    is_secondary: bool
    is_failing: bool
    address: str
    port: int
    pod: str
    zone: str


def _endpoints(service: Json, options: ServiceOptions, slices: Iterable[Json]) -> Iterator[_Endpoint]:
    primary = (service["spec"].get("ipFamilies") or ["IPv4"])[0]
    for one in slices:
        # The slices of the sync and of `export kubernetes` hold instances that are registered already.
        if labels_of(one).get(_MANAGED_BY) in (SYNC_SERVICE, "raftreg"):
            continue
        ports = {port.get("name", ""): port.get("port", 0) for port in one.get("ports") or ()}
        port = ports.get(options.port.get("name", ""), 0)
        for endpoint in one.get("endpoints") or ():
            address, target = canonical_host(endpoint["addresses"][0]), endpoint.get("targetRef") or {}
            pod = target.get("name", "") if target.get("kind") == "Pod" else ""
            # Kubernetes defines a missing condition as ready.
            is_failing = (endpoint.get("conditions") or {}).get("ready") is False
            yield _Endpoint(
                family_of(address) != primary, is_failing, address, port, pod, endpoint.get("zone", "")
            )


def pod_instances(
    scope: SyncScope,
    service: Json,
    options: ServiceOptions,
    slices: Iterable[Json],
    current: Mapping[str, PodInstance],
    skip: Skip,
) -> dict[str, PodInstance]:
    """Return the instances for the endpoints of a Service, by ID. `current` are the registered ones."""
    name = service["metadata"]["name"]
    ports = {
        at["Address"]: at["Port"]
        for old in current.values()
        for at in (old.service, *old.service["TaggedAddresses"].values())
    }
    by_pod: dict[str, list[_Endpoint]] = defaultdict(list)
    for one in _endpoints(service, options, slices):
        # After a port is renamed or added, the slices lack it until the controller has caught up.
        port = one.port or ports.get(one.address, 0)
        if reason := endpoint_problem(one.address, port):
            skip(one.pod or one.address, reason)
        else:
            by_pod[one.pod or f"{one.address}-{port}"].append(one if one.port else one._replace(port=port))
    instances = {}
    for pod, endpoints in by_pod.items():
        best = min(endpoints)
        tagged = {
            f"lan_{family_of(one.address).lower()}": {"Address": one.address, "Port": one.port}
            for one in sorted(endpoints, reverse=True)
        }
        meta = {key: value for key, value in (("kubernetes-pod", best.pod), ("zone", best.zone)) if value}
        fields: Json = {
            "ID": f"{pod}.{name}.{scope.namespace}.{scope.cluster}",
            "Service": options.name,
            "Address": best.address,
            "Port": best.port,
            "TaggedAddresses": tagged if len(tagged) > 1 else {},
            "Tags": options.tags,
            "Meta": meta | options.meta | scope.meta | {SERVICE_META: name},
        }
        instances[fields["ID"]] = PodInstance(fields, "critical" if best.is_failing else "passing")
    return instances


def registered_instance(row: Json, statuses: Mapping[str, str]) -> PodInstance:
    """Convert a service of the catalog for comparison with `pod_instances`. `statuses` are by check ID."""
    fields = {name: row[name] for name in ("ID", "Service", "Address", "Port", "Tags", "Meta")}
    fields["TaggedAddresses"] = row.get("TaggedAddresses") or {}
    return PodInstance(fields, statuses.get(f"service:{row['ID']}", ""))


def instance_writes(
    node: str, desired: Mapping[str, PodInstance], current: Mapping[str, PodInstance]
) -> list[InstanceWrite]:
    """Return the differences. Passing instances come first and removals last, so that callers always find one."""
    writes = []
    for instance_id, new in desired.items():
        old = current.get(instance_id)
        if new == old:
            continue
        operations: list[Json] = []
        if old is None or old.service != new.service:
            operations.append({"Service": {"Verb": "set", "Node": node, "Service": new.service}})
        if old is None or old.status != new.status:
            output = (
                f"Kubernetes reports the endpoint as {'ready' if new.status == 'passing' else 'not ready'}"
            )
            check = {"Node": node, "CheckID": f"service:{instance_id}", "ServiceID": instance_id}
            check |= {"Name": "Kubernetes readiness", "Status": new.status, "Output": output}
            operations.append({"Check": {"Verb": "set", "Check": check}})
        writes.append(InstanceWrite(instance_id, new, operations))
    writes.sort(key=lambda write: desired[write.id].status != "passing")
    for instance_id in sorted(current.keys() - desired.keys()):
        identity = {"ID": instance_id, "Service": current[instance_id].service["Service"]}
        delete = {"Service": {"Verb": "delete", "Node": node, "Service": identity}}
        writes.append(InstanceWrite(instance_id, None, [delete]))
    return writes


# --- Instances into Kubernetes


class SliceWrite(NamedTuple):
    """`verb` is create, update or delete."""

    verb: str
    body: Json


def imported_slices(
    scope: SyncScope,
    service: Json,
    options: ServiceOptions,
    instances: Iterable[Json],
    current: Mapping[str, Json],
    skip: Skip,
) -> dict[str, Json]:
    """Return the slices for rows of /v1/health/service, by name. `current` are the existing ones."""
    groups: dict[tuple[str, int], dict[str, bool]] = defaultdict(dict)
    for row in instances:
        address = canonical_host(row["Service"]["Address"] or row["Node"]["Address"])
        port = row["Service"]["Port"]
        if reason := endpoint_problem(address, port):
            skip(row["Service"]["ID"], reason)
            continue
        ready = groups[family_of(address), port]
        ready[address] = ready.get(address) or all(check["Status"] == "passing" for check in row["Checks"])
    name = service["metadata"]["name"]
    labels = scope.labels | {SERVICE_LABEL: name}
    labels |= {_HEADLESS: ""} if service["spec"].get("clusterIP") == "None" else {}
    owner = {"apiVersion": "v1", "kind": "Service", "name": name, "uid": service["metadata"]["uid"]}
    named_port = {"name": ""} | {
        k: v for k, v in options.port.items() if k in ("name", "protocol", "appProtocol")
    }
    slices = {}
    for (family, port), ready in groups.items():
        # Neither a Service's name nor a cluster's contains a dot, so these names cannot collide.
        prefix = f"{name}.{scope.cluster}.{family.lower()}-{port}"
        for title, addresses in _distribute(prefix, set(ready), current).items():
            slices[title] = {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {
                    "name": title,
                    "labels": labels,
                    "ownerReferences": [owner | {"controller": True}],
                },
                "addressType": family,
                "ports": [named_port | {"port": port}],
                "endpoints": [
                    {"addresses": [one], "conditions": {"ready": ready[one], "serving": ready[one]}}
                    for one in sorted(addresses)
                ],
            }
    return slices


def _distribute(prefix: str, addresses: set[str], current: Mapping[str, Json]) -> dict[str, set[str]]:
    """Split addresses into the fewest slices. Each stays in its slice, because a move is not atomic."""
    slices, unplaced = {}, set(addresses)
    for number in range(-(-len(addresses) // ENDPOINTS_MAX)):
        name = f"{prefix}-{number + 1}"
        slices[name] = unplaced & {
            one["addresses"][0] for one in current.get(name, {}).get("endpoints") or ()
        }
        unplaced -= slices[name]
    rest = sorted(unplaced)
    for members in slices.values():
        room = ENDPOINTS_MAX - len(members)
        members.update(rest[:room])
        del rest[:room]
    return slices


def slice_writes(desired: Mapping[str, Json], current: Mapping[str, Json]) -> list[SliceWrite]:
    """Return the differences, deletions last. Labels and annotations that others added are retained."""
    writes = []
    for name, new in desired.items():
        if (old := current.get(name)) is None:
            writes.append(SliceWrite("create", new))
            continue
        metadata = old["metadata"] | new["metadata"] | {"labels": labels_of(old) | labels_of(new)}
        if metadata != old["metadata"] or any(old.get(key) != new[key] for key in ("ports", "endpoints")):
            writes.append(SliceWrite("update", new | {"metadata": metadata}))
    return writes + [SliceWrite("delete", current[name]) for name in sorted(current.keys() - desired.keys())]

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
from raftreg.model.kubernetes import CLUSTER_META, NAMESPACE_META, SERVICE_META, node_name
from raftreg.runtime import SYNC_SERVICE

Json = dict[str, Any]
Skip = Callable[[str, str], None]  # takes the name of a skipped instance and the reason

REGISTER: Final = "raftreg/register"
IMPORT: Final = "raftreg/import"
SERVICE_LABEL: Final = "kubernetes.io/service-name"
_POD_META: Final = "kubernetes-pod"
_REGISTRY_ID: Final = (
    "raftreg/registry"  # annotates a slice with the ID of the cluster that had its instances
)
DEFAULT_WEIGHTS: Final = {"Passing": 1, "Warning": 1}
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
        return node_name(self.cluster, self.namespace)

    @property
    def meta(self) -> dict[str, str]:
        """The metadata that marks the sync's node and instances."""
        return {CLUSTER_META: self.cluster, NAMESPACE_META: self.namespace}

    @property
    def labels(self) -> dict[str, str]:
        """The labels that mark the sync's slices."""
        return {_MANAGED_BY: SYNC_SERVICE, "raftreg/cluster": self.cluster}

    def owns(self, endpoint_slice: Json) -> bool:
        return self.labels.items() <= labels_of(endpoint_slice).items()


def labels_of(resource: Json) -> dict[str, str]:
    return resource["metadata"].get("labels") or {}


def _annotations_of(resource: Json) -> dict[str, str]:
    return resource["metadata"].get("annotations") or {}


# --- Annotations


class ServiceOptions(NamedTuple):
    """A Service's annotations, with their defaults. `port` is an element of its `spec.ports`."""

    name: str
    port: Json
    tags: list[str]
    meta: dict[str, str]


def service_options(service: Json) -> ServiceOptions:
    """Parse the annotations of a Service. Raises InvalidAnnotation."""
    given = _annotations_of(service)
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

    @property
    def addresses(self) -> dict[str, int]:
        """The port at each address. A dual-stack pod has two."""
        return {at["Address"]: at["Port"] for at in (self.service, *self.service["TaggedAddresses"].values())}


Changes = dict[str, PodInstance | None]  # by ID; None is a removal


class InstanceWrite(NamedTuple):
    """The operations for one instance. They must share a transaction, since an instance without a check is healthy."""

    id: str
    name: str  # of the service in the registry, before the write if the instance exists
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
            address = canonical_host(endpoint["addresses"][0])
            target = endpoint.get("targetRef") or {}
            yield _Endpoint(
                is_secondary=family_of(address) != primary,
                is_failing=not _is_ready(endpoint),
                address=address,
                port=port,
                pod=target.get("name", "") if target.get("kind") == "Pod" else "",
                zone=endpoint.get("zone", ""),
            )


def _is_ready(endpoint: Json) -> bool:
    """With publishNotReadyAddresses, `ready` is always true. Kubernetes defines a missing condition as healthy."""
    conditions = endpoint.get("conditions") or {}
    is_serving = conditions.get("ready") is not False and conditions.get("serving") is not False
    return is_serving and not conditions.get("terminating")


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
        (old.service["Meta"].get(_POD_META, ""), address): port
        for old in current.values()
        for address, port in old.addresses.items()
    }
    by_pod: dict[str, list[_Endpoint]] = defaultdict(list)
    for one in _endpoints(service, options, slices):
        # After a port is renamed or added, the slices lack it until the controller has caught up.
        port = one.port or ports.get((one.pod, one.address), 0)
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
        meta = {key: value for key, value in ((_POD_META, best.pod), ("zone", best.zone)) if value}
        instance_id = f"{pod}.{name}.{scope.namespace}.{scope.cluster}"
        old = current.get(instance_id)
        fields: Json = {
            "ID": instance_id,
            "Service": options.name,
            "Address": best.address,
            "Port": best.port,
            "TaggedAddresses": tagged if len(tagged) > 1 else {},
            "Tags": options.tags,
            "Meta": meta | options.meta | scope.meta | {SERVICE_META: name},
            "Weights": DEFAULT_WEIGHTS if old is None else old.service["Weights"],
        }
        instances[instance_id] = PodInstance(fields, "critical" if best.is_failing else "passing")
    return instances


def registered_instance(row: Json, statuses: Mapping[str, str]) -> PodInstance:
    """Convert a service of the catalog for comparison with `pod_instances`. `statuses` are by check ID."""
    fields = {name: row[name] for name in ("ID", "Service", "Address", "Port", "Tags", "Meta", "Weights")}
    fields["TaggedAddresses"] = row.get("TaggedAddresses") or {}
    return PodInstance(fields, statuses.get(f"service:{row['ID']}", ""))


def options_of_instances(current: Mapping[str, PodInstance], slices: Iterable[Json]) -> ServiceOptions | None:
    """Return the options with which the instances were registered, or None if there are no instances."""
    if not current:
        return None
    fields = next(iter(current.values())).service
    ports = (port for one in slices for port in one.get("ports") or () if port.get("port") == fields["Port"])
    meta = {key: value for key, value in fields["Meta"].items() if _META_KEY.fullmatch(key) and key != "zone"}
    return ServiceOptions(name=fields["Service"], port=next(ports, {}), tags=fields["Tags"], meta=meta)


def instance_changes(desired: Mapping[str, PodInstance], current: Mapping[str, PodInstance]) -> Changes:
    changes: Changes = {
        instance_id: new for instance_id, new in desired.items() if new != current.get(instance_id)
    }
    return changes | dict.fromkeys(sorted(current.keys() - desired.keys()))


def instance_writes(node: str, changes: Changes, current: Mapping[str, PodInstance]) -> list[InstanceWrite]:
    """Return the writes for those changes that are not made yet."""
    writes = []
    for instance_id, new in changes.items():
        old = current.get(instance_id)
        if new is not None and new != old:
            name = (old or new).service["Service"]
            writes.append(InstanceWrite(instance_id, name, new, list(_set_operations(node, new, old))))
        elif new is None and old is not None:
            name = old.service["Service"]
            delete = {"Verb": "delete", "Node": node, "Service": {"ID": instance_id, "Service": name}}
            writes.append(InstanceWrite(instance_id, name, None, [{"Service": delete}]))
    return writes


def _set_operations(node: str, new: PodInstance, old: PodInstance | None) -> Iterator[Json]:
    if old is None or old.service != new.service:
        yield {"Service": {"Verb": "set", "Node": node, "Service": new.service}}
    if old is None or old.status != new.status:
        check = {
            "Node": node,
            "CheckID": f"service:{new.service['ID']}",
            "ServiceID": new.service["ID"],
            "Name": "Kubernetes readiness",
            "Status": new.status,
            "Output": f"Kubernetes reports the endpoint as {'ready' if new.status == 'passing' else 'not ready'}",
        }
        yield {"Check": {"Verb": "set", "Check": check}}


# --- The order of the writes
#
# Each phase selects from the changes, given the instances as the earlier phases left them. It has its own
# transactions, so a write that needs space or another permission cannot hold back one that does not.

Phase = Callable[[Changes, Mapping[str, PodInstance]], Changes]


def successor(changes: Changes, current: Mapping[str, PodInstance]) -> Changes:
    """One ready pod, if the withdrawals would otherwise leave callers without an instance for a moment."""
    passing = {instance_id for instance_id, old in current.items() if old.status == "passing"}
    if passing and passing <= withdrawals(changes, current).keys():
        for instance_id, new in changes.items():
            if new is not None and new.status == "passing":
                return {instance_id: new}
    return {}


def withdrawals(changes: Changes, current: Mapping[str, PodInstance]) -> Changes:
    """What takes traffic away: removals, and failing the pods that are not ready or have left their address."""
    selected: Changes = {}
    for instance_id, new in changes.items():
        old = current.get(instance_id)
        if new is None:
            selected[instance_id] = None
        # A missing check is left to `updates`, because adding one needs space.
        elif old is not None and old.status and not _is_ready_at(new, old):
            selected[instance_id] = old._replace(status="critical")
    return selected


def recoveries(changes: Changes, current: Mapping[str, PodInstance]) -> Changes:
    """Only the status of the registered pods that are ready again."""
    selected: Changes = {}
    for instance_id, new in changes.items():
        old = current.get(instance_id)
        if new is not None and old is not None and old.status and _is_ready_at(new, old):
            selected[instance_id] = old._replace(status="passing")
    return selected


def updates(changes: Changes, current: Mapping[str, PodInstance]) -> Changes:
    return {instance_id: new for instance_id, new in changes.items() if new and instance_id in current}


def additions(changes: Changes, current: Mapping[str, PodInstance]) -> Changes:
    return {instance_id: new for instance_id, new in changes.items() if new and instance_id not in current}


def _is_ready_at(pod: PodInstance, registered: PodInstance) -> bool:
    """Return whether the pod is ready at its registered address. In a StatefulSet, a new pod has the old name."""
    return pod.status == "passing" and registered.service["Address"] in pod.addresses


PHASES: Final[tuple[Phase, ...]] = (successor, withdrawals, recoveries, updates, additions)


# --- Instances into Kubernetes


class SliceWrite(NamedTuple):
    """`verb` is create, update or delete."""

    verb: str
    body: Json


def options_of_slices(current: Mapping[str, Json]) -> ServiceOptions | None:
    """Return the options with which the sync's slices were written, or None if no slice records them."""
    for one in current.values():
        name = _annotations_of(one).get("raftreg/name", "")
        if _SERVICE_NAME.fullmatch(name) and one.get("ports"):
            return ServiceOptions(name=name, port=one["ports"][0], tags=[], meta={})
    return None


def is_from_other_registry(current: Mapping[str, Json], registry_id: str) -> bool:
    """Return whether the slices were imported from another cluster. Older nodes send no ID, which proves nothing."""
    recorded = {_annotations_of(one).get(_REGISTRY_ID, registry_id) for one in current.values()}
    return bool(registry_id and recorded) and registry_id not in recorded


def import_problem(service: Json, options: ServiceOptions, *, has_instances: bool) -> str:
    """Return why no call to the Service reaches an imported instance, or ""."""
    if service["spec"].get("type") == "ExternalName":
        return "a Service of the type ExternalName ignores endpoints"
    if service["spec"].get("internalTrafficPolicy") == "Local":
        return "internalTrafficPolicy Local ignores endpoints outside the caller's node"
    # With both labels, this is the normal end of a move to pods.
    if not has_instances and labels_of(service).get(REGISTER) != "true":
        return f'the registry has no instance of "{options.name}"'
    return ""


def imported_slices(
    scope: SyncScope,
    service: Json,
    options: ServiceOptions,
    instances: Iterable[Json],
    current: Mapping[str, Json],
    skip: Skip,
    registry_id: str = "",
) -> dict[str, Json]:
    """Return the slices for rows of /v1/health/service, by name. `current` are the existing ones."""
    groups: dict[tuple[str, int], dict[str, bool]] = defaultdict(dict)
    families = service["spec"].get("ipFamilies") or ("IPv4", "IPv6")
    for row in instances:
        address = canonical_host(row["Service"]["Address"] or row["Node"]["Address"])
        port = row["Service"]["Port"]
        if reason := endpoint_problem(address, port):
            skip(row["Service"]["ID"], reason)
            continue
        if family_of(address) not in families:
            skip(row["Service"]["ID"], f"the Service's ipFamilies lack {family_of(address)}")
            continue
        ready = groups[family_of(address), port]
        ready[address] = ready.get(address) or all(check["Status"] == "passing" for check in row["Checks"])
    name = service["metadata"]["name"]
    labels = scope.labels | {SERVICE_LABEL: name}
    labels |= {_HEADLESS: ""} if service["spec"].get("clusterIP") == "None" else {}
    annotations = {"raftreg/name": options.name} | ({_REGISTRY_ID: registry_id} if registry_id else {})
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
                    "annotations": annotations,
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
    slices = {}
    unplaced = set(addresses)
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
        metadata = old["metadata"] | new["metadata"]
        metadata["labels"] = labels_of(old) | labels_of(new)
        metadata["annotations"] = _annotations_of(old) | _annotations_of(new)
        if metadata != old["metadata"] or any(old.get(key) != new[key] for key in ("ports", "endpoints")):
            writes.append(SliceWrite("update", new | {"metadata": metadata}))
    return writes + [SliceWrite("delete", current[name]) for name in sorted(current.keys() - desired.keys())]


def slice_withdrawal(write: SliceWrite, old: Json | None) -> SliceWrite | None:
    """Return the write without the addresses that it adds, or None if it takes no traffic away."""
    if old is None:
        return None
    if write.verb == "delete":
        return write
    was_ready = {one["addresses"][0]: _is_ready(one) for one in old.get("endpoints") or ()}
    remaining = [one for one in write.body["endpoints"] if one["addresses"][0] in was_ready]
    still_ready = {one["addresses"][0] for one in remaining if _is_ready(one)}
    if all(address in still_ready for address, ready in was_ready.items() if ready):
        return None
    return SliceWrite("update", write.body | {"endpoints": remaining})

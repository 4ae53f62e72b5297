"""`raftreg export kubernetes`: prints manifests that let pods reach services outside Kubernetes."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

import click

from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import CommandGroup, http_address
from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.services.instances import passes
from raftreg.formats.addresses import canonical_host
from raftreg.kubernetes.endpoints import ENDPOINTS_MAX, endpoint_problem, family_of

_NAME_MAX: Final = 63
_MANAGED_LABELS: Final = {"app.kubernetes.io/managed-by": "raftreg"}
_PORT: Final = {"name": "main", "protocol": "TCP"}
Manifest = dict[str, Any]


@click.group(cls=CommandGroup)
def export() -> None:
    """Export services to other systems, such as Kubernetes."""


@export.command()
@click.argument("names", metavar="SERVICE...", nargs=-1, required=True)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Port of the Kubernetes Service.  [the port of the instances]",
)
@click.option(
    "--namespace", metavar="NAME", help="Namespace of the manifests.  [the one that they are applied to]"
)
@click.option("--json", "as_json", is_flag=True, help="Print one List in JSON instead of YAML.")
@http_address
def kubernetes(
    names: tuple[str, ...], port: int | None, namespace: str | None, as_json: bool, http_addr: str | None
) -> None:
    """Print a Service and EndpointSlices for each SERVICE, so that pods can reach instances outside Kubernetes.

    \b
      raftreg export kubernetes user order | kubectl create -f -
      raftreg export kubernetes user --port 80

    Applying the manifests instead would replace an existing Service of the same name. To add instances to a Service
    and keep them current, use `raftreg kubernetes sync`.
    """
    client = client_for(http_addr)
    manifests: list[Manifest] = []
    sources: dict[str, str] = {}  # Kubernetes name -> service name
    for name in dict.fromkeys(names):
        service_name = _name(name)
        if service_name in sources:
            raise CommandFailed(
                f'"{sources[service_name]}" and "{name}" would both be named "{service_name}": export them separately'
            )
        sources[service_name] = name
        response = client.get(f"/v1/health/service/{name}")
        instances = response.rows()
        # Applying empty slices would remove the endpoints of a service that is only hidden.
        if not instances and client.hidden(response):
            raise client.not_found(f'no instance of "{name}"')
        manifests += make_manifests(service_name, instances, port)
    for manifest in manifests:
        if namespace:
            manifest["metadata"]["namespace"] = namespace
        if not as_json:
            click.echo("---\n" + "\n".join(_yaml(manifest)))
    if as_json:
        output.show_json({"apiVersion": "v1", "kind": "List", "items": manifests})


def make_manifests(name: str, instances: list[dict[str, Any]], port: int | None = None) -> list[Manifest]:
    """Return a Service, and one EndpointSlice per address family, port and 1,000 instances.

    Instances that pods cannot reach are skipped with a warning. If none remain, the slices are empty, which removes the
    previous endpoints, and the Service is omitted unless `port` is given.
    """
    slices: dict[tuple[str, int], list[Manifest]] = defaultdict(list)
    for instance in instances:
        found = instance["Service"]
        address = canonical_host(found["Address"] or instance["Node"]["Address"])
        why = endpoint_problem(address, found["Port"])
        if why:
            output.warn(f"skipped {found['ID']}: {why}")
            continue
        endpoint = {"addresses": [address], "conditions": {"ready": passes(instance)}}
        slices[family_of(address), found["Port"]].append(endpoint)
    if not slices:
        remark = "" if port else ", and its Service is not printed: add --port"
        output.warn(f"{name} has no instance that pods can reach, so it gets no endpoints{remark}")
        empty = [_slice(f"{name}-{kind.lower()}", name, kind, port, []) for kind in ("IPv4", "IPv6")]
        return [_service(name, [], port), *empty] if port else empty
    called = port or min(number for _, number in slices)
    made = [_service(name, sorted({kind for kind, _ in slices}), called)]
    for kind in ("IPv4", "IPv6"):
        parts = [
            (number, endpoints[begin : begin + ENDPOINTS_MAX])
            for (found_kind, number), endpoints in sorted(slices.items(), key=lambda item: item[0])
            if found_kind == kind
            for begin in range(0, len(endpoints), ENDPOINTS_MAX)
        ]
        for place, (number, endpoints) in enumerate(parts):
            # The name includes the address family, because a slice's addressType is immutable.
            title = f"{name}-{kind.lower()}" + (f"-{place + 1}" if place else "")
            made.append(_slice(title, name, kind, number, endpoints))
    return made


def _service(name: str, families: list[str], port: int) -> Manifest:
    """Return a Service without a selector, so that Kubernetes does not manage its endpoints."""
    spec: Manifest = {"ipFamilyPolicy": "PreferDualStack"} if len(families) > 1 else {}
    if len(families) == 1:
        spec["ipFamilies"] = families
    metadata = {"name": name, "labels": {**_MANAGED_LABELS}}
    ports = [{**_PORT, "port": port}]
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {**spec, "ports": ports}}


def _slice(title: str, service: str, kind: str, port: int | None, endpoints: list[Manifest]) -> Manifest:
    labels = {"endpointslice.kubernetes.io/managed-by": "raftreg", "kubernetes.io/service-name": service}
    return {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": title, "labels": {**_MANAGED_LABELS, **labels}},
        "addressType": kind,
        "ports": [{**_PORT, "port": port}] if port else [],
        "endpoints": endpoints,
    }


def _name(service: str) -> str:
    """Convert a service name to a valid Kubernetes name, or raise CommandFailed."""
    name = re.sub(r"[^a-z0-9]+", "-", service.lower()).strip("-")
    if not re.fullmatch(rf"[a-z].{{0,{_NAME_MAX - 1}}}", name):
        raise CommandFailed(
            f'"{service}" is not a valid Kubernetes name: it must start with a letter and have at '
            f"most {_NAME_MAX} characters"
        )
    return name


def _yaml(value: object, indent: str = "") -> Iterator[str]:
    """Yield a manifest as YAML lines. Strings are quoted, so that none is parsed as a number or a boolean."""
    if isinstance(value, dict):
        for key, one in value.items():
            if one and isinstance(one, dict | list):
                yield f"{indent}{key}:"
                yield from _yaml(one, indent + "  ")
            else:
                yield f"{indent}{key}: {json.dumps(one)}"
    elif isinstance(value, list):
        for one in value:
            first, *rest = _yaml(one, indent + "  ")
            yield f"{indent}- {first.removeprefix(indent + '  ')}"
            yield from rest
    else:
        yield indent + json.dumps(value)

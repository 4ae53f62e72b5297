"""The instances that a caller with an identity uses: a sidecar stands in for its instance, and is reached with TLS.

An instance that has declared a sidecar is never called in plain text. Without a usable sidecar, it is unhealthy.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import astuple, replace

from raftreg.mesh.names import is_valid_name
from raftreg.model import HAS_SIDECAR, REGISTERED_AT, SERVER_SERVICE, SIDECAR_OF, Check, ConfigEntry, Service
from raftreg.model.instances import Instance, fold_address
from raftreg.state.catalog import ServiceRow, destinations
from raftreg.state.catalog_indexes import MARK
from raftreg.xds import envoy
from raftreg.xds.routing import Problem, Remote, Services
from raftreg.xds.steps import Steps, batches

_AT_ONCE: Final = 200  # instances
_NO_SIDECAR: Final = Check(node="", id="sidecar", name="The instance has a sidecar", status="critical")


class TlsService(Service, frozen=True):
    """An instance at the address where it accepts mutual TLS. It is never stored."""


class _Reference(NamedTuple):
    """One way in which a sidecar can name its instance. IDs and ports are not unique among hosts."""

    id_or_port: object
    host: str = ""
    node: str = ""
    node_as_host: str = ""  # the node of an instance without an address


def _host_of(instance: Instance) -> str:
    node, service, _ = instance
    return service.address or node.address


def _key(instance: Instance) -> tuple[str, str]:
    node, service, _ = instance
    return node.name, service.id


def _proxy_of(service: Service) -> Mapping[str, Any] | None:
    """Return the field `Proxy` of a sidecar, or None for another kind of service."""
    if not service.extra or service.extra.get("Kind") != "connect-proxy":
        return None
    proxy = service.extra.get("Proxy")
    return proxy if isinstance(proxy, dict) else {}


def _declares_sidecar(service: Service) -> bool:
    return bool(service.extra and service.extra.get(HAS_SIDECAR))


def _references_to(instance: Instance) -> Iterator[_Reference]:
    node, service, _ = instance
    host = _host_of(instance)
    # A node stores an instance as `db~10.0.0.7` if another host has the ID `db`.
    given_id = service.id.replace(MARK + host, "")
    for id_or_port in dict.fromkeys((given_id, service.id, service.port)):
        yield _Reference(id_or_port, host=fold_address(host))
        if not service.address:
            yield _Reference(id_or_port, node_as_host=node.name)
    yield _Reference(service.id, node=node.name)
    yield _Reference(service.port, node=node.name)


def _references_from(sidecar: Instance) -> tuple[_Reference, ...]:
    """Return where to look for a sidecar's instance. The first reference that matches one decides."""
    node, service, _ = sidecar
    extra = service.extra or {}
    proxy = _proxy_of(service) or {}
    target = proxy.get("DestinationServiceID") or proxy.get("LocalServicePort")
    on_same_host = _Reference(target, host=fold_address(_host_of(sidecar)))
    parent = extra.get(SIDECAR_OF)
    if not isinstance(parent, list):
        return on_same_host, _Reference(target, node=node.name)
    _, parent_address = parent
    if parent_address:
        return (_Reference(target, host=fold_address(parent_address)),)
    return _Reference(target, node_as_host=str(extra.get(REGISTERED_AT, node.name))), on_same_host


def _is_withdrawn(sidecar: Service, service: Service) -> bool:
    """Return whether the service was registered again without this sidecar."""
    return SIDECAR_OF in (sidecar.extra or ()) and (service.extra or {}).get(HAS_SIDECAR) is False


def _behind(instance: Instance, sidecar: Instance) -> Instance:
    """Return the instance at its sidecar's address. It is healthy only if both are."""
    node, service, checks = instance
    _, proxy, proxy_checks = sidecar
    moved = replace(service, address=_host_of(sidecar), port=proxy.port)
    return node, TlsService(*astuple(moved)), checks + proxy_checks


class MeshInstances:
    """Replaces the instances of services. `problems` grows meanwhile."""

    def __init__(self, entries: Iterable[ConfigEntry]) -> None:
        self._modes = {
            entry.name.lower() if entry.kind == "service-defaults" else "": entry.body.get("MutualTLSMode")
            for entry in entries
            if entry.kind in ("service-defaults", "proxy-defaults")
        }
        self._sidecars: dict[str, list[Instance]] = {}  # by destination
        self._proxy_names: set[str] = set()
        self._unpaired: set[tuple[str, str]] = set()
        self.problems: list[Problem] = []

    def is_strict(self, service: str) -> bool:
        return str(self._modes.get(service.lower()) or self._modes.get("")).lower() == "strict"

    def only_plain(self, remote: Remote | None) -> Remote | None:
        """Omit the remote instances that need mutual TLS, because other datacenters are reached in plain text."""
        if remote is None:
            return None

        def plain_instances(datacenter: str, service: str) -> Sequence[Instance]:
            if self.is_strict(service):
                return ()
            return tuple(one for one in remote(datacenter, service) if not _declares_sidecar(one[1]))

        return plain_instances

    def replaced(
        self, services: Services, rows: Iterable[ServiceRow], *, is_grpc: bool = False
    ) -> Steps[Services]:
        """Return `services` as a caller with an identity sees them.

        `rows` is the whole catalog, because a caller also uses the sidecars that it may not read.
        """
        yield from self._find_sidecars(rows)
        found: dict[str, Sequence[Instance]] = {}
        for name, instances in services.items():
            if not all(_proxy_of(service) is not None for _, service, _ in instances):
                found[name] = yield from self._replace(name, instances, is_grpc=is_grpc)
            yield
        spellings = {name.lower(): name for name in found}
        standalone: dict[str, list[Instance]] = {}
        for sidecar in (one for name in sorted(self._proxy_names) for one in services.get(name, ())):
            yield
            if _key(sidecar) not in self._unpaired:
                continue
            node, service, _ = sidecar
            proxy = _proxy_of(service) or {}
            name = str(proxy.get("DestinationServiceName", ""))
            name = spellings.setdefault(name.lower(), name)
            if proxy.get("DestinationServiceID"):
                self._report(name, service, "its Proxy.DestinationServiceID names no instance on its host")
            elif self._is_usable(name, sidecar) and (not is_grpc or self.is_strict(name)):
                # As in Consul, a proxy needs no registered instance: `consul connect proxy -register` has none.
                standalone.setdefault(name, []).append(
                    _behind((node, replace(service, name=name), ()), sidecar)
                )
        return found | {name: (*found.get(name, ()), *more) for name, more in standalone.items()}

    def _find_sidecars(self, rows: Iterable[ServiceRow]) -> Steps[None]:
        for name, _, instances in rows:
            for batch in batches(instances, _AT_ONCE):
                for one in batch:
                    if (proxy := _proxy_of(one[1])) is not None:
                        destination = str(proxy.get("DestinationServiceName", "")).lower()
                        self._sidecars.setdefault(destination, []).append(one)
                        self._proxy_names.add(name)
                        self._unpaired.add(_key(one))
                yield

    def _pair(self, name: str, instances: Sequence[Instance]) -> Steps[dict[tuple[str, str], list[Instance]]]:
        """Return the sidecars of a service by the `_key` of their instance."""
        if name.lower() not in self._sidecars:
            return {}
        referenced = defaultdict(list)
        for instance in instances:
            for reference in _references_to(instance):
                referenced[reference].append(instance)
            yield
        pairs = defaultdict(list)
        for sidecar in self._sidecars[name.lower()]:
            matches = (referenced[one] for one in _references_from(sidecar) if one in referenced)
            for instance in next(matches, ()):
                self._unpaired.discard(_key(sidecar))
                if not _is_withdrawn(sidecar[1], instance[1]):
                    pairs[_key(instance)].append(sidecar)
            yield
        return pairs

    def _replace(
        self, name: str, instances: Sequence[Instance], *, is_grpc: bool
    ) -> Steps[Sequence[Instance]]:
        pairs = yield from self._pair(name, instances)
        is_strict = self.is_strict(name)
        # gRPC has one TLS setting per cluster. Until the service is strict, it prefers plain text.
        prefers_plain = is_grpc and not is_strict
        secure: list[Instance] = []
        plain: list[Instance] = []
        for instance in instances:
            node, service, checks = instance
            sidecars = pairs.get(_key(instance), ())
            if sidecars:
                secure += (_behind(instance, one) for one in sidecars if self._is_usable(name, one))
            elif _declares_sidecar(service):
                secure.append((node, TlsService(*astuple(service)), (*checks, _NO_SIDECAR)))
                self._skip(service, "its sidecar was deregistered, so register the instance again")
            elif name.lower() in destinations(service) and not prefers_plain:
                if is_valid_name(name):
                    secure.append((node, TlsService(*astuple(service)), checks))
            elif not is_strict:
                plain.append(instance)
            elif service.port and name != SERVER_SERVICE:
                self._skip(service, "it has no sidecar, and its service is strict")
            yield
        return tuple(plain) if prefers_plain and plain else (*secure, *plain)

    def _is_usable(self, name: str, sidecar: Instance) -> bool:
        _, service, _ = sidecar
        error = envoy.address_error(_host_of(sidecar), service.port)
        if error is None and not is_valid_name(name):
            error = "no certificate can have the name of its service"
        if error is not None:
            self._report(name, service, error)
        return error is None

    def _skip(self, service: Service, reason: str) -> None:
        text = f"instance {service.id[:100]!r} is skipped by callers with an identity: {reason}"
        self.problems.append(Problem(service.name, text))

    def _report(self, name: str, sidecar: Service, reason: str) -> None:
        text = f"sidecar {sidecar.id[:100]!r} is skipped: {reason}"
        self.problems.append(Problem(name, text, (sidecar.name,)))

"""The instances that a caller with an identity uses: a sidecar stands in for its instance, and is reached with TLS."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import astuple, replace

from raftreg.mesh.names import is_valid_name
from raftreg.model import SIDECAR_OF, ConfigEntry, Service
from raftreg.model.instances import Instance
from raftreg.state.catalog import ServiceRow, destinations
from raftreg.xds import envoy
from raftreg.xds.routing import Problem, Remote, Services
from raftreg.xds.steps import Steps, batches

_AT_ONCE: Final = 200  # instances


class TlsService(Service, frozen=True):
    """An instance at the address where it accepts mutual TLS. It is never stored."""


def _host_of(instance: Instance) -> str:
    return instance[1].address or instance[0].address


def _key(instance: Instance) -> tuple[str, str]:
    return instance[0].name, instance[1].id


def _proxy_of(service: Service) -> Mapping[str, Any] | None:
    """Return the field `Proxy` of a sidecar, or None for another kind of service."""
    if not service.extra or service.extra.get("Kind") != "connect-proxy":
        return None
    proxy = service.extra.get("Proxy")
    return proxy if isinstance(proxy, dict) else {}


def _is_sidecar_of(sidecar: Instance, instance: Instance) -> bool:
    """Return whether the two are on one host. IDs and ports are not unique among hosts."""
    mark = (sidecar[1].extra or {}).get(SIDECAR_OF)
    if isinstance(mark, list) and mark[1]:
        return bool(mark[1] == instance[1].address)
    return sidecar[0].name == instance[0].name or _host_of(sidecar) == _host_of(instance)


def _behind(instance: Instance, sidecar: Instance) -> Instance:
    """Return the instance at its sidecar's address. It is healthy only if both are."""
    node, service, checks = instance
    moved = replace(service, address=_host_of(sidecar), port=sidecar[1].port)
    return node, TlsService(*astuple(moved)), checks + sidecar[2]


class MeshInstances:
    """Replaces the instances of services. `problems` grows meanwhile."""

    def __init__(self, entries: Iterable[ConfigEntry]) -> None:
        self._modes = {
            entry.name.lower() if entry.kind == "service-defaults" else "": entry.body.get("MutualTLSMode")
            for entry in entries
            if entry.kind in ("service-defaults", "proxy-defaults")
        }
        self._sidecars: dict[str, list[Instance]] = {}
        self._proxy_names: set[str] = set()
        self._unpaired: set[tuple[str, str]] = set()
        self.problems: list[Problem] = []

    def is_strict(self, service: str) -> bool:
        return str(self._modes.get(service.lower()) or self._modes.get("")).lower() == "strict"

    def without_strict(self, remote: Remote | None) -> Remote | None:
        """Omit the remote instances of strict services, because other datacenters are reached in plain text."""
        if remote is None:
            return None
        return lambda datacenter, service: () if self.is_strict(service) else remote(datacenter, service)

    def replaced(
        self, services: Services, rows: Iterable[ServiceRow], *, is_grpc: bool = False
    ) -> Steps[Services]:
        """Return `services` as a caller with an identity sees them.

        `rows` is the whole catalog: a sidecar that the caller may not read must not leave its instance in plain text.
        """
        for name, _, instances in rows:
            for batch in batches(instances, _AT_ONCE):
                for one in batch:
                    if (proxy := _proxy_of(one[1])) is not None:
                        destination = str(proxy.get("DestinationServiceName", "")).lower()
                        self._sidecars.setdefault(destination, []).append(one)
                        self._proxy_names.add(name)
                        self._unpaired.add(_key(one))
                yield
        found: dict[str, Sequence[Instance]] = {}
        visible: list[Instance] = []
        for name, instances in services.items():
            # gRPC has one TLS setting per cluster.
            if is_grpc and not self.is_strict(name):
                found[name] = instances
            elif not all(_proxy_of(one[1]) is not None for one in instances):
                found[name] = yield from self._replace(name, instances)
            if name in self._proxy_names:
                visible += (one for one in instances if _key(one) in self._unpaired)
            yield
        spellings = {name.lower(): name for name in found}
        standalone: dict[str, list[Instance]] = {}
        for sidecar in visible:
            proxy = _proxy_of(sidecar[1]) or {}
            name = str(proxy.get("DestinationServiceName", ""))
            name = spellings.setdefault(name.lower(), name)
            if proxy.get("DestinationServiceID"):
                self._report(name, sidecar, "its Proxy.DestinationServiceID names no instance on its host")
            elif self._is_usable(name, sidecar) and (not is_grpc or self.is_strict(name)):
                # As in Consul, a proxy needs no registered instance: `consul connect proxy -register` has none.
                node, service, _ = sidecar
                standalone.setdefault(name, []).append(
                    _behind((node, replace(service, name=name), ()), sidecar)
                )
            yield
        return found | {name: (*found.get(name, ()), *more) for name, more in standalone.items()}

    def _replace(self, name: str, instances: Sequence[Instance]) -> Steps[Sequence[Instance]]:
        sidecars = self._sidecars.get(name.lower(), ())
        # A sidecar names its instance by ID, or else by port.
        by_target: dict[object, list[Instance]] = {}
        for batch in batches(sidecars, _AT_ONCE):
            for sidecar in batch:
                proxy = _proxy_of(sidecar[1]) or {}
                target = proxy.get("DestinationServiceID") or proxy.get("LocalServicePort")
                by_target.setdefault(target, []).append(sidecar)
            yield
        is_strict, is_valid = self.is_strict(name), is_valid_name(name)
        found: list[Instance] = []
        for instance in instances:
            service = instance[1]
            candidates = (*by_target.get(service.id, ()), *by_target.get(service.port, ()))
            own = [one for one in candidates if _is_sidecar_of(one, instance)]
            if not own and name.lower() in destinations(service):
                found += [(instance[0], TlsService(*astuple(service)), instance[2])] * is_valid
            elif not own and not is_strict:
                found.append(instance)
            for sidecar in own:
                self._unpaired.discard(_key(sidecar))
                if self._is_usable(name, sidecar):
                    found.append(_behind(instance, sidecar))
            yield
        return tuple(found)

    def _is_usable(self, name: str, sidecar: Instance) -> bool:
        error = envoy.address_error(_host_of(sidecar), sidecar[1].port)
        if error is None and not is_valid_name(name):
            error = "no certificate can have the name of its service"
        if error is not None:
            self._report(name, sidecar, error)
        return error is None

    def _report(self, name: str, sidecar: Instance, reason: str) -> None:
        text = f"sidecar {sidecar[1].id[:100]!r} is skipped: {reason}"
        self.problems.append(Problem(name, text, (sidecar[1].name,)))

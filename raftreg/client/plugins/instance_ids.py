"""The IDs of the instances that the framework plugins register. Applications need them before the server starts."""

import logging
import sys
from dataclasses import dataclass

from raftreg.client.client import AsyncClient
from raftreg.client.plugins.workers import Options
from raftreg.client.serving.registration import InstanceSpec
from raftreg.errors import RaftregError
from raftreg.formats.addresses import address_towards

log = logging.getLogger("raftreg.client")


@dataclass(frozen=True)
class _Declared:
    spec: InstanceSpec
    registry: AsyncClient | None


_declared: dict[str, dict[int, _Declared]] = {}  # by service and port


def declare(service: str, port: int, options: Options, registry: AsyncClient | None) -> Options:
    """Check and record the instance that a plugin is going to register, and return the options to use for that."""
    spec = InstanceSpec(service, port, **options)
    if not isinstance(registry, AsyncClient | None):
        raise TypeError(f"`registry` must be an AsyncClient, not {type(registry).__name__}")
    if "_" in spec.service and "django.core.handlers.base" in sys.modules:
        log.warning(
            "Django rejects a host name with an underscore, so calls to http://%s/ will get status 400. "
            "Name the service %s instead.",
            spec.service,
            spec.service.replace("_", "-"),
        )
    _declared.setdefault(spec.service, {})[spec.port] = _Declared(spec, registry)
    return options | {"tags": spec.tags}  # The check has used up tags that were given as an iterator.


def instance_id(service: str, *, port: int | None = None) -> str:
    """Return the ID under which a plugin of this process registers the service. Sends no request to a node."""
    matches = [one for one in _declared.get(service, {}).values() if port in (None, one.spec.port)]
    if not matches:
        where = "" if port is None else f" at port {port}"
        raise ValueError(f'No plugin registers "{service}"{where}. Call the plugin\'s `registered` first.')
    if len(matches) > 1:
        raise ValueError(f'This process registers "{service}" at several ports. Pass `port`.')
    spec = matches[0].spec
    registry = matches[0].registry or AsyncClient()
    address = address_towards(registry._requests.nodes.addresses) if spec.address is None else spec.address
    if address is None:
        raise RaftregError(
            f'The address of "{service}" is unknown, because there is no route to a node. Pass `address` to the plugin.'
        )
    return spec.id_at(address)

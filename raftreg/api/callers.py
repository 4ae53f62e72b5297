"""The host that an HTTP request comes from, and the `Caller` that describes it to `raftreg.agent`."""

import ipaddress
from collections.abc import Awaitable
from typing import Final

from raftreg.agent.caller import Caller
from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import write
from raftreg.http.message import ClientConnection, Request, remote_address
from raftreg.model.instances import LOOPBACK, UNKNOWN_HOST, fold_address
from raftreg.runtime.lru_cache import bounded_cache
from raftreg.state.commands import Command, Ok

_LOCALHOST: Final = frozenset({LOOPBACK, "::1"})


class HttpCaller(Caller):
    __slots__ = ("_request",)
    node: ApiContext

    def __init__(self, context: ApiContext, request: Request) -> None:
        self.node = context
        self.registry = context.registry
        self._request = request
        self.source = source_address(context, request)
        self.is_proxied = request.is_proxied

    def write(self, command: Command, attempt: int = 0) -> Awaitable[Ok]:
        return write(self.node, self._request, command, scope=f"{self.source} {attempt}")

    def client_address(self) -> str | None:
        return client_address(self.node, self._request)

    def is_local(self, address: str) -> bool:
        return is_own_address(self.node, self._request, address)

    def advise(self, advice: str) -> None:
        self._request.advice = advice


def client_address(context: ApiContext, request: Request) -> str | None:
    """Return the client's IP address, or None if it is unknown or belongs to this node's machine.

    Behind a proxy that is not trusted, this is the proxy's address.
    """
    if request.is_proxied:
        return request.forwarded_for or None
    peer = request.peer
    if peer is None:
        return None
    address = fold_address(peer)
    return None if is_own_address(context, request, address) else address


def source_address(context: ApiContext, request: Request) -> str:
    """Return the address that identifies the client's host at every node, or "" if it is unknown."""
    if request.is_proxied:
        return request.forwarded_for or UNKNOWN_HOST
    return source_of_connection(context, request.connection)


def is_remote(context: ApiContext, request: Request) -> bool:
    """Return whether the request came from another machine, or through a trusted proxy."""
    return request.is_proxied or client_address(context, request) is not None


def source_of_connection(context: ApiContext, connection: ClientConnection | None) -> str:
    """Return a connection's source address. Localhost maps to the node's advertised address, as peers see it."""
    address = fold_address(remote_address(connection) or "")
    if address not in _LOCALHOST:
        return address
    own = fold_address(context.advertise_address)
    return LOOPBACK if _is_loopback(own) else own


def is_own_address(context: ApiContext, request: Request, address: str) -> bool:
    """Return whether a normalized address belongs to this node's machine.

    A local client that connects to one of the machine's addresses also has that address as its source.
    """
    if _is_loopback(address):
        return True
    sockname = None if request.connection is None else request.connection.get_extra_info("sockname")
    own = fold_address(str(sockname[0])) if isinstance(sockname, tuple) and sockname else None
    return address in (own, fold_address(context.advertise_address))


@bounded_cache(512, 64 * 1024, len)
def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return address in ("", "localhost")

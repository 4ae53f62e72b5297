"""Protects the API against cross-site request forgery and DNS rebinding.

Any web page can make a browser send requests to any address, including loopback. Two rules prevent abuse. They do not
affect other clients, which send no `Origin` and put the address that they connect to in `Host`.

1. A write is rejected if its `Origin` differs from its `Host`. Reads need no such rule: responses have no CORS headers,
   so the browser hides them from the page.
2. A page can make its own name resolve to 127.0.0.1 after it has loaded (DNS rebinding), and its requests are then
   same-origin. So a request to a loopback address is rejected if a third party could own the name in `Host`.

Hosts in the allowed-hosts setting pass both rules. Names in the node's own certificate pass the second.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING

from multidict import istr

from raftreg.http.message import ClientConnection, Request

if TYPE_CHECKING:
    from raftreg.tls.server import ServedCertificate

_HOST = istr("Host")
_ORIGIN = istr("Origin")
_SITE = istr("Sec-Fetch-Site")
_SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
# No public name can end in these: RFC 6761 and 6762, and the domain that ICANN reserved for private use.
_PRIVATE_TLDS = frozenset({"localhost", "local", "internal", "test"})
_PORTS = {"http": "80", "https": "443"}
_HOSTS_MAX = 128  # Host headers whose result is cached
_QUOTED_MAX = 200  # characters of a header to quote in an error


def owned_hosts(allowed_hosts: tuple[str, ...]) -> Callable[[str], bool]:
    """Return a predicate for Host headers that are safe: allowed explicitly, or not registrable by a third party."""

    @lru_cache(_HOSTS_MAX)
    def is_own_host(host: str) -> bool:
        name, _ = _split(host)
        top = name.rpartition(".")[2]
        is_private = "." not in name or name[0] == "[" or top.isdigit() or top in _PRIVATE_TLDS
        return is_private or _is_allowed(name, allowed_hosts)

    return is_own_host


def _is_allowed(name: str, allowed_hosts: tuple[str, ...]) -> bool:
    return name in allowed_hosts or any(
        allowed[0] == "*" and name.endswith(allowed[1:]) for allowed in allowed_hosts
    )


def create_origin_check(
    allowed_hosts: tuple[str, ...] = (), certificate: "ServedCertificate | None" = None
) -> Callable[[Request], str | None]:
    """Return a function that gives the reason to reject a request, or None. `*.example` allows all subdomains."""
    is_own_host = owned_hosts(allowed_hosts)

    def is_in_certificate(host: str) -> bool:
        # This is not cached, because a reload may change the names.
        return certificate is not None and certificate.is_valid_for(_split(host)[0])

    def refusal(request: Request) -> str | None:
        headers = request.headers
        host = headers.get(_HOST, "")
        if not is_own_host(host) and is_loopback(request.connection) and not is_in_certificate(host):
            return (
                f'Host "{host[:_QUOTED_MAX]}" is not allowed on a loopback address (DNS rebinding protection): use '
                "127.0.0.1 or localhost, or add the name to the setting allowed-hosts"
            )
        if request.method in _SAFE_METHODS:
            return None
        origin = headers.get(_ORIGIN)
        site = headers.get(_SITE, "none")
        if origin is None:
            may_change = site in ("none", "same-origin")
        else:
            may_change = _is_same(origin, host, site) or _is_allowed(_host_of(origin), allowed_hosts)
        if may_change:
            return None
        return (
            f'Origin "{(origin or site)[:_QUOTED_MAX]}" is not this registry, and cross-origin writes are '
            "rejected: to allow them, add the host to the setting allowed-hosts"
        )

    return refusal


def _split(host: str) -> tuple[str, str]:
    """Split a Host header into the lowercase name without a trailing dot, and the port or ""."""
    name, colon, port = host.lower().rpartition(":")
    if not colon or "]" in port:
        name = host.lower()
        port = ""
    return name.removesuffix("."), port


def _host_of(origin: str) -> str:
    return _split(origin.partition("://")[2])[0]


def _is_same(origin: str, host: str, site: str) -> bool:
    """Return whether the request is same-origin.

    A proxy that terminates TLS may drop the port from `Host`. Then the browser's Sec-Fetch-Site header decides.
    """
    scheme, _, rest = origin.partition("://")
    default_port = _PORTS.get(scheme)
    origin_parts = _split(rest)
    host_parts = _split(host)
    if default_port is None or origin_parts[0] != host_parts[0]:
        return False
    return (origin_parts[1] or default_port) == (host_parts[1] or default_port) or site == "same-origin"


def is_loopback(connection: ClientConnection | None) -> bool:
    address = None if connection is None else connection.get_extra_info("sockname")
    return isinstance(address, tuple) and (address[0] == "::1" or str(address[0]).startswith("127."))

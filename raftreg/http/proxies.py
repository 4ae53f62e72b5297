"""Finds the client's address in a request that came through a trusted proxy.

Each proxy appends the address of its own client to `X-Forwarded-For` or `Forwarded` (RFC 7239). The list is therefore
read from the right, up to the first address that is not a trusted proxy. The client may have forged everything before.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from itertools import islice
from typing import Final

from raftreg.http.message import ClientConnection, Request, remote_address

_HOPS_MAX: Final = 16
_HEADER_MAX: Final = 2048  # characters that are read from the end of a header
_ADDRESS_MAX: Final = 64
_CACHED_MAX: Final = 16_384  # addresses
_LOCALHOST: Final = ("127.0.0.1", "::1")
_ESCAPE: Final = re.compile(r"\\.")
_PAIR: Final = re.compile(r'(?:^|;)\s*([^=;\s]+)=(?:"([^"]*)"|([^;"]*))')


class TrustedProxies:
    """The setting `trusted-proxies`. It is false if no proxy is trusted."""

    def __init__(self, networks: Sequence[IPv4Network | IPv6Network] = ()) -> None:
        self._networks = tuple(networks)
        self._single_ips = {
            str(network.network_address) for network in networks if network.num_addresses == 1
        }
        self._classify = lru_cache(_CACHED_MAX)(self._parse)
        self.relays: Counter[str | None] = Counter()  # see `relaying`

    def __bool__(self) -> bool:
        return bool(self._networks)

    def trusts(self, address: str | None) -> bool:
        return bool(self._networks and address and self._classify(address.partition("%")[0])[1])

    @contextmanager
    def relaying(self, address: str | None) -> Iterator[None]:
        """Mark an address as a node of a linked datacenter, whose clients count separately in the limits.

        Unlike a proxy, it is not trusted with the address in audit records, key histories and registrations.
        """
        self.relays += Counter([address] if address else [])
        try:
            yield
        finally:
            self.relays -= Counter([address])

    def relayed_client(self, request: Request) -> str:
        """Return the address of the client for which a linked datacenter forwards the request, or ""."""
        return next(_hops(request.headers), "")[:_ADDRESS_MAX] if request.peer in self.relays else ""

    def is_proxy(self, connection: ClientConnection | None) -> bool:
        return bool(self._networks) and self.trusts(remote_address(connection))

    def identify(self, request: Request) -> None:
        """Set `is_proxied` and `forwarded_for` if the request comes from a trusted proxy."""
        if self.is_proxy(request.connection):
            request.is_proxied = True
            request.forwarded_for = self._client(request.headers)

    def _client(self, headers: Mapping[str, str]) -> str:
        """Return the client's address, or "" if the headers do not identify a host."""
        address = ""
        for hop in islice(_hops(headers), _HOPS_MAX):
            address, is_trusted = self._classify(hop) if len(hop) <= _ADDRESS_MAX else ("", False)
            if not is_trusted:
                break
        # If every hop is trusted, the first is the client, because a range may contain clients as well as proxies.
        return "" if address in self._single_ips or address in _LOCALHOST else address

    def _parse(self, text: str) -> tuple[str, bool]:
        """Return the canonical form of an address, or "" if it is invalid, and whether it is trusted."""
        ip = _ip_of(text)
        return ("", False) if ip is None else (str(ip), any(ip in network for network in self._networks))


def _ip_of(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an address that may have a port. Return None for anything else, such as `unknown` or `_hidden`."""
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        ip = ip_address(text)
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        ip = ip.ipv4_mapped or ip
    return None if "%" in text or ip.is_unspecified else ip


def _hops(headers: Mapping[str, str]) -> Iterator[str]:
    """Yield the forwarded addresses, nearest first. `Forwarded` counts only without `X-Forwarded-For`."""
    if listed := _join_header(headers, "x-forwarded-for"):
        yield from map(str.strip, reversed(listed.split(",")))
        return
    element = ""
    for part in reversed(_ESCAPE.sub("", _join_header(headers, "forwarded")).split(",")):
        element = part + element
        # With an odd number of quotation marks, the comma was inside a quoted value.
        if element.count('"') % 2 == 0:
            pairs = {name.lower(): quoted or plain for name, quoted, plain in _PAIR.findall(element)}
            yield pairs.get("for", "").strip()
            element = ""
    if element:
        yield ""


def _join_header(headers: Mapping[str, str], name: str) -> str:
    """Return the end of a header's lines as one list. A value that is cut off is made invalid."""
    text = ",".join(value[-_HEADER_MAX - 1 :] for given, value in headers.items() if given.lower() == name)
    return text if len(text) <= _HEADER_MAX else "?" + text[-_HEADER_MAX:]

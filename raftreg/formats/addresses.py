"""Parses `host:port` and peer lists, finds this machine's IP addresses, and builds HTTP request targets."""

import ipaddress
import re
import socket
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode


def canonical_host(host: str) -> str:
    """Return the canonical form of an IPv6 address, which is IPv4 for a mapped one. Other text is unchanged.

    gRPC rejects a cluster with two spellings of one address, and Kubernetes rejects any other spelling.
    """
    if ":" not in host:
        return host
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:
        return host
    return str(address.ipv4_mapped or address)


# --- HTTP request targets

# Repeated slashes and dot segments. They are valid in a key, but a server would normalize them away.
_SLASHES_AND_DOTS = re.compile(r"(?<=/)(/|\.\.?(?=/|$))")


def request_target(path: str, parameters: Mapping[str, object]) -> str:
    """Return the percent-encoded request target.

    Parameters that are None or False are omitted, True is sent without a value, and a list repeats the parameter.
    """
    query = "&".join(
        key if value is True else urlencode({key: value}, doseq=True)
        for key, value in parameters.items()
        if value is not None and value is not False
    )
    target = _SLASHES_AND_DOTS.sub(_percent_encode, quote(path, safe="/", errors="surrogateescape"))
    return target + (f"?{query}" if query else "")


def _percent_encode(found: re.Match[str]) -> str:
    return "".join(f"%{ord(letter):02X}" for letter in found[0])


_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
_NAME_LENGTH_MAX = 63


class Address(NamedTuple):
    """A host and a port to listen on or to connect to. The host is a name or an IP address without brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """The address as a URL without a path."""
        return f"http://{self}"

    @property
    def is_everywhere(self) -> bool:
        """Whether the host is a wildcard address, which can be bound but not connected to."""
        return self.host in ("0.0.0.0", "::", "*")

    @property
    def is_loopback(self) -> bool:
        """Whether the host is `localhost` or a loopback IP address. Names are not resolved."""
        if self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False


class HttpsAddress(Address):
    __slots__ = ()

    @property
    def url(self) -> str:
        return f"https://{self}"


def parse_address(text: str) -> Address:
    """Parse `10.0.0.1:8300`, `n1.example:8300` or `[::1]:8300`. Port 0 means any free port. Raises ValueError."""
    host, colon, port_text = text.strip().rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host or text.strip().endswith("]"):
        raise ValueError(f'bad address "{text}": write IPv6 as [::1]:8300')
    if not colon or not host or not host.isprintable() or " " in host:
        raise ValueError(f'bad address "{text}": write host:port, such as 127.0.0.1:8300')
    if not port_text.isascii() or not port_text.isdigit() or int(port_text) > 65535:
        raise ValueError(f'bad address "{text}": the port must be a number from 1 to 65535')
    try:
        host.encode("idna")  # fail here, since callers of the resolver expect no UnicodeError
    except UnicodeError:
        raise ValueError(f'bad address "{text}": {host} is not a valid host name') from None
    return Address(host, int(port_text))


def parse_seeds(text: str) -> tuple[Address, ...]:
    """Parse a list of join addresses, such as `10.0.0.1:8300,10.0.0.2:8300`. Raises ValueError."""
    seeds = tuple(parse_address(part) for part in filter(None, (part.strip() for part in text.split(","))))
    if not seeds:
        raise ValueError("no address is named: write host:port, host:port,...")
    for seed in seeds:
        if seed.port == 0 or "=" in seed.host:
            raise ValueError(
                f'bad address "{seed}": write host:port, without a name and with a port from 1 to 65535'
            )
    return seeds


def parse_name(text: str) -> str:
    """Validate a node name. Raises ValueError unless it is a DNS label, since it is served over DNS."""
    if len(text) > _NAME_LENGTH_MAX:
        raise ValueError(f'bad name "{text}": at most {_NAME_LENGTH_MAX} characters')
    if not _NAME.fullmatch(text):
        raise ValueError(f'bad name "{text}": use letters, digits and inner hyphens, such as n1')
    return text


def parse_peers(text: str) -> dict[str, Address]:
    """Parse `n1=10.0.0.1:8300,n2=10.0.0.2:8300` into name -> address, preserving order. Raises ValueError."""
    peers: dict[str, Address] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, address_text = part.partition("=")
        if not equals:
            raise ValueError(f'bad peer "{part}": write name=host:port, such as n1=127.0.0.1:8300')
        name = parse_name(name.strip())
        address = parse_address(address_text)
        if address.port == 0:
            raise ValueError(f'bad peer "{part}": the port must be a number from 1 to 65535')
        for other_name, other_address in peers.items():
            if other_name.lower() == name.lower():
                raise ValueError(f'the name "{name}" is there twice: every node needs a name of its own')
            if other_address == address:
                raise ValueError(f"{other_name} and {name} have the same address {address}")
        peers[name] = address
    if not peers:
        raise ValueError("no peer is named: write name=host:port,name=host:port,...")
    return peers


# --- Local IP addresses, from the routing table. No packet is sent.

LOOPBACK: Final = "127.0.0.1"
_TEST_NET_ADDRESS: Final = Address("192.0.2.1", 9)  # RFC 5737 reserves this network, so no host has it.


def address_towards(nodes: Iterable[Address]) -> str | None:
    """Return the local address that routes to the first resolvable node, preferring IPv4."""
    for node in nodes:
        try:
            found = socket.getaddrinfo(*node, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError):
            continue
        for family, kind, protocol, _, where in sorted(found, key=lambda one: one[0] != socket.AF_INET):
            try:
                with socket.socket(family, kind, protocol) as probe:
                    probe.connect(where)
                    return str(probe.getsockname()[0])
            except OSError:
                continue
    return None


def likely_address() -> str:
    """Return the local address of the default route, or loopback if there is none."""
    return address_towards([_TEST_NET_ADDRESS]) or LOOPBACK


def is_here(host: str) -> bool:
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
        for family, kind, protocol, _, where in found:
            with socket.socket(family, kind, protocol) as probe:
                probe.bind(where)
    except (OSError, UnicodeError):
        return False
    return True

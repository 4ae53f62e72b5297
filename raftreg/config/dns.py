"""The DNS settings and their parsers."""

from collections.abc import Mapping

from msgspec import field

from raftreg.formats.addresses import Address, parse_address
from raftreg.formats.durations import parse_duration
from raftreg.structs import FrozenStruct

OFF = "off"
DOMAIN = "consul"
EVERY_SERVICE = "*"
UDP_ANSWER_LIMIT = 3
UDP_SIZE_MAX = 1232  # bytes; fits into one packet on any IPv6 network
# Resolvers offer at most this many bytes. A larger offer comes from a client that relies on UDP, such as HAProxy.
_RESOLVER_OFFER_MAX = 4096
_TTL_MAX = 2**31 - 1
_PORT = 53
_LIMIT_MAX = 1000
_DATAGRAM_SIZES = (512, 65_535)  # bytes: the minimum of every resolver, and UDP's maximum


class ZoneAnswers(FrozenStruct, frozen=True):
    """Settings for authoritative DNS answers. TTLs are in seconds.

    The keys of `service_ttls` are lowercase service names, or prefixes followed by `*`; the longest match wins.
    `udp_answer_limit` applies to clients without EDNS; 0 means no limit. `udp_size_max` caps UDP responses in bytes,
    even if the client accepts more. The default cap holds only for clients that retry over TCP.
    `enable_truncate` sets the TC flag when records are omitted.
    """

    service_ttls: Mapping[str, int] = field(default_factory=dict)
    node_ttl: int = 0
    only_passing: bool = False
    udp_answer_limit: int = UDP_ANSWER_LIMIT
    enable_truncate: bool = False
    udp_size_max: int = UDP_SIZE_MAX


class DnsOptions(ZoneAnswers, frozen=True):
    domain: str | None = None
    recursors: tuple[Address, ...] = ()
    udp_size_is_given: bool = False


class ZoneSettings(ZoneAnswers, frozen=True):
    """The settings of the DNS zone that a node serves."""

    datacenter: str = "dc1"
    node_name: str = ""
    alternative_domain: str | None = None
    recurses: bool = False
    udp_size_is_given: bool = False

    def udp_size_for(self, offered: int) -> int:
        """Return the size of the largest UDP response to a client that accepts `offered` bytes."""
        is_chosen = self.udp_size_is_given or self.udp_size_max != UDP_SIZE_MAX
        retries_over_tcp = self.enable_truncate and offered <= _RESOLVER_OFFER_MAX
        if is_chosen or retries_over_tcp:
            return min(offered, self.udp_size_max)
        return offered  # The default limit would hide healthy instances from this client.

    def service_ttl(self, name: str) -> int:
        ttls = self.service_ttls
        name = name.lower()
        if not ttls:
            return 0
        if name in ttls:
            return ttls[name]
        for end in range(len(name), -1, -1):
            ttl = ttls.get(name[:end] + EVERY_SERVICE)
            if ttl is not None:
                return ttl
        return 0


def parse_listen(text: str) -> Address | str:
    """Parse host:port, or `off`."""
    return OFF if text.lower() == OFF else parse_address(text)


def parse_domain(text: str) -> str:
    """Validate a domain, and return it in lowercase without the trailing dot."""
    domain = text.lower().removesuffix(".")
    labels = domain.split(".")
    plain = all(label.replace("-", "").replace("_", "").isalnum() and len(label) <= 63 for label in labels)
    if not plain or not domain.isascii() or len(domain) > 200:
        raise ValueError(f'bad domain "{text}": write it as svc.example')
    if labels[-1] == "arpa" or domain == DOMAIN:
        raise ValueError(f'bad domain "{text}": it is already served')
    return domain


def parse_ttl(text: str) -> int:
    """Parse a non-negative duration into whole seconds."""
    try:
        ttl = int(parse_duration(text))
    except ValueError:
        raise ValueError(f'bad TTL "{text}": write a duration, such as 10s or 1m') from None
    if not 0 <= ttl <= _TTL_MAX:
        raise ValueError(f'bad TTL "{text}": from 0s to {_TTL_MAX}s')
    return ttl


def parse_service_ttls(text: str) -> dict[str, int]:
    """Parse `10s` for all services, or `web=10s,db*=1m,*=5s`."""
    ttls: dict[str, int] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, ttl = part.partition("=")
        if not equals:
            name = EVERY_SERVICE
            ttl = part
        name = name.strip().lower()
        if not name or EVERY_SERVICE in name[:-1]:
            raise ValueError(f'bad service name "{name}": * is allowed only at the end')
        ttls[name] = parse_ttl(ttl.strip())
    return ttls


def parse_servers(text: str) -> tuple[Address, ...]:
    """Parse `10.0.0.53,[2001:db8::53]:5353`. The default port is 53."""
    servers = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        has_port = part.count(":") == 1 or "]:" in part
        host = part.removeprefix("[").removesuffix("]")
        bracketed = f"[{host}]" if ":" in host else host
        servers.append(parse_address(part if has_port else f"{bracketed}:{_PORT}"))
    if not servers:
        raise ValueError("no server is named: write host or host:port, separated by commas")
    return tuple(servers)


def parse_limit(text: str) -> int:
    """Parse an integer from 0 to 1000."""
    if not text.isascii() or not text.isdigit() or int(text) > _LIMIT_MAX:
        raise ValueError(f'"{text}" is not an integer from 0 to {_LIMIT_MAX}')
    return int(text)


def parse_datagram_size(text: str) -> int:
    """Parse a number of bytes from 512 to 65535."""
    least, greatest = _DATAGRAM_SIZES
    if not text.isascii() or not text.isdigit() or not least <= int(text[:9]) <= greatest:
        raise ValueError(f'"{text}" is not a number of bytes from {least} to {greatest}')
    return int(text)

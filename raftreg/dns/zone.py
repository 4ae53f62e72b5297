"""Parses the names in the zone. All names in this module are in lower case.

    [TAG.]NAME.service[.DC]     _NAME._TAG[.service][.DC]     NAME.connect[.DC]
    NODE.node[.DC]              NAME.query[.DC]               HEX.addr[.DC]
                                _NAME._tcp.query[.DC]

DC is the name of this datacenter or a linked one, or `all`. It may be followed by `.dc`, as in newer Consul releases.

Suffixes of existing names are empty non-terminals (RFC 4592, 2.2.2). They must not get NXDOMAIN, which resolvers that
use QNAME minimisation (RFC 9156) would apply to all names below (RFC 8020).
"""

from collections.abc import Callable

from raftreg.dns import wire
from raftreg.dns.plans import AdditionalRecord, AnswerPlan, RecordGroup
from raftreg.dns.wire import encode_name
from raftreg.structs import FrozenStruct

# --- The context of an in-zone query

Tiers = tuple[tuple[RecordGroup, ...], ...]


class ZoneQuery(FrozenStruct, frozen=True):
    """A query within `domain`. `name` is the full name in lower-case wire format.

    `level` is the remaining depth for following CNAME and SRV targets.
    """

    type: int
    name: bytes
    domain: str
    datacenter: str
    level: int

    @property
    def domain_name(self) -> bytes:
        """The domain in wire form."""
        return encode_name(self.domain) or wire.ROOT

    @property
    def is_srv_name(self) -> bool:
        """Whether the name has the form of RFC 2782, with underscores before the service and the protocol."""
        first, *others = wire.labels_of(self.name)
        return first.startswith(b"_") and any(label.startswith(b"_") for label in others)

    def absent(self) -> AnswerPlan:
        """Return the plan for a name that does not exist."""
        return AnswerPlan(wire.NXDOMAIN, soa="authority", domain=self.domain_name)

    def empty(self) -> AnswerPlan:
        """Return the plan for a name that exists, but has no records of the type."""
        return AnswerPlan(soa="authority", domain=self.domain_name)

    def found(self, tiers: Tiers) -> AnswerPlan:
        """Return the plan with these records, or NODATA if there are none."""
        if not any(tiers):
            return self.empty()
        return AnswerPlan(tiers=tiers, by_chance=True, trims=True)

    def of_node(self, node_name: str) -> bytes | None:
        """Return the name of a node in wire form, or None if it is too long."""
        return encode_name(f"{node_name}.node.{self.datacenter}.{self.domain}")

    def of_address(self, address: bytes) -> bytes | None:
        """Return the `HEX.addr` name of an address."""
        return encode_name(f"{address.hex()}.addr.{self.datacenter}.{self.domain}")

    def is_asked(self, host: str) -> bool:
        """Return whether `host` is the name in the question."""
        name = encode_name(host)
        return name is not None and name.lower() == self.name


class Followed(FrozenStruct, frozen=True):
    """The records found by following a name. `outside` is the out-of-zone name at which the chain ends, if any."""

    records: tuple[AdditionalRecord, ...] = ()
    outside: bytes | None = None


_LOOKUP_LABELS = frozenset({b"service", b"connect", b"node", b"query", b"addr"})
_DIGITS = frozenset(b"%x" % digit for digit in range(16))
_DATACENTER = b"dc"  # follows the name of a datacenter
_ANY_TAG = b"tcp"  # stands for any tag, because RFC 2782 requires a protocol there


class ServiceDnsName(FrozenStruct, frozen=True):
    """A service lookup: all instances (`tag` is ""), those with a tag, or the service's Connect proxies."""

    name: str
    tag: str = ""
    connect: bool = False


class NodeDnsName(FrozenStruct, frozen=True):
    name: str


class QueryDnsName(FrozenStruct, frozen=True):
    """A prepared query. For the form of RFC 2782, `literal` is the name as it was given."""

    name: str
    literal: str = ""


class AddressDnsName(FrozenStruct, frozen=True):
    """A `HEX.addr` lookup. `address` is None if the label has the wrong length."""

    address: bytes | None


class NonTerminal(FrozenStruct, frozen=True):
    """An empty non-terminal: a name that has no records, but has names below it."""


ParsedName = ServiceDnsName | NodeDnsName | QueryDnsName | AddressDnsName | NonTerminal


def parse_name(labels: list[bytes], datacenter: str) -> ParsedName | None:
    """Parse the labels before the domain, at least one. Return None if the name does not exist."""
    labels = _without_datacenter(labels, datacenter)
    if not labels:
        return NonTerminal()
    word = labels[-1]
    before = labels[:-1]
    if word.startswith(b"_"):  # the name omits `service`
        return _service(labels)
    if word not in _LOOKUP_LABELS:
        return None
    if not before:
        return NonTerminal()
    match word:
        case b"service":
            return _service(before)
        case b"connect":
            return ServiceDnsName(_text(before[-1]), connect=True)
        case b"node":
            return NodeDnsName(_text(b".".join(before)))
        case b"query":
            return _query(before)
        case _:
            return _address(before)


def find_datacenter(labels: list[bytes], exists: Callable[[str], bool]) -> str | None:
    """Return the known datacenter that the labels before the domain end in, or None."""
    if labels[-1] == _DATACENTER and len(labels) > 1 and exists(_text(labels[-2])):
        return _text(labels[-2])
    return _text(labels[-1]) if labels[-1] not in _LOOKUP_LABELS and exists(_text(labels[-1])) else None


def _without_datacenter(labels: list[bytes], datacenter: str) -> list[bytes]:
    """Return the labels before the name of this datacenter, or all labels if they do not end in it."""
    if labels[-1] == _DATACENTER and (len(labels) == 1 or _text(labels[-2]) == datacenter):
        return labels[:-2]
    return labels[:-1] if labels[-1] not in _LOOKUP_LABELS and _text(labels[-1]) == datacenter else labels


def _service(before: list[bytes]) -> ServiceDnsName | None:
    """Parse a service by its name, or in the form of RFC 2782."""
    if len(before) == 2 and before[0].startswith(b"_") and before[1].startswith(b"_"):
        name = before[0][1:]
        tag = before[1][1:]
        return ServiceDnsName(_text(name), "" if tag == _ANY_TAG else _text(tag)) if name and tag else None
    return ServiceDnsName(_text(before[-1]), _text(b".".join(before[:-1])))


def _query(before: list[bytes]) -> QueryDnsName | NonTerminal:
    """Parse a prepared query by its name, or in the form of RFC 2782."""
    literal = _text(b".".join(before))
    if before[-1] not in (b"_tcp", b"_udp"):
        return QueryDnsName(literal)
    if len(before) == 1:
        return NonTerminal()
    return QueryDnsName(_text(b".".join(before[:-1])).removeprefix("_"), literal)


def _address(before: list[bytes]) -> AddressDnsName | None:
    """Parse 8 or 32 hexadecimal digits. Names with other lengths exist, without an address, as in Consul."""
    if len(before) != 1:
        return None
    digits = before[0]
    if len(digits) // 2 not in (4, 16):
        return AddressDnsName(None)
    try:
        address = bytes.fromhex(digits.decode("ascii"))
    except ValueError:
        return None
    return AddressDnsName(address) if len(address) * 2 == len(digits) else None


def reverse_digits(labels: list[bytes]) -> tuple[int, str] | None:
    """Parse a name under in-addr.arpa or ip6.arpa into (address size in bytes, leading hexadecimal digits).

    A complete address has all its digits. Returns None for other names.
    """
    zone = labels[-2:]
    given = labels[-3::-1]
    if zone == [b"in-addr", b"arpa"] and len(given) <= 4:
        numbers = [number for number in map(_decimal, given) if number is not None]
        return (4, bytes(numbers).hex()) if len(numbers) == len(given) else None
    if zone == [b"ip6", b"arpa"] and len(given) <= 32:
        return (16, b"".join(given).decode("ascii")) if all(label in _DIGITS for label in given) else None
    return None


def _decimal(label: bytes) -> int | None:
    """Parse a number from 0 to 255 without leading zeros."""
    if not label.isdigit() or len(label) > 3 or (label[:1] == b"0" and len(label) > 1):
        return None
    number = int(label)
    return number if number <= 255 else None


def _text(label: bytes) -> str:
    return label.decode("utf-8", "surrogateescape")

"""Builds the address and SRV records of nodes and service instances."""

import ipaddress
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from socket import AF_INET, inet_pton
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from msgspec import field
from msgspec.structs import replace

from raftreg.dns import wire
from raftreg.dns.plans import AdditionalRecord, AnswerPlan, NearRecords, RecordGroup
from raftreg.dns.wire import QUESTION_NAME, encode_name, record
from raftreg.dns.zone import Followed, ZoneQuery
from raftreg.model import Node, PreparedQuery, RemoteNode, Service, WanAddresses
from raftreg.model.instances import Instance, machine_addresses, weight
from raftreg.runtime.lru_cache import bounded_cache, put_bounded
from raftreg.state import QueryResult, StateQuery
from raftreg.structs import FrozenStruct, MutableStruct

T = TypeVar("T")

# --- Incremental builds
#
# For a large service this spans several event loop iterations. Records are cached per instance, so a change rebuilds
# only that instance's. A build uses the instance list that it started with; otherwise constant changes could keep it
# from finishing.

AT_ONCE: Final = 200  # a service with more instances than this is "large"
_EFFORT_MAX: Final = 4000  # work units per event loop iteration: a few milliseconds
_EFFORT_OF_NEW: Final = 2 * _EFFORT_MAX // AT_ONCE  # cost of a new or changed instance; a cached one costs 1
_QUESTIONS_MAX: Final = 16  # cached queries about large services
_BUILD_TIMEOUT_S: Final = 1.0


class Unfinished(Exception):
    """The work needs another event loop iteration. Repeating the call resumes it."""


class Lookup(Protocol):
    """Runs a query against the local state."""

    def __call__(self, query: StateQuery[T], /) -> QueryResult[T]: ...


# Returns the prepared query for a name, and a lookup with that query's permissions.
FindQuery = Callable[[str], tuple[PreparedQuery | None, Lookup]]


class InstanceRecords(NamedTuple):
    """One instance's contribution to an answer: records, a host name, or nothing.

    Parts are deduplicated by `place`; the first one wins.
    """

    tier: int  # parts of tier 0 come before those of tier 1
    place: Hashable = None
    group: RecordGroup | None = None
    host: str = ""
    alias: AnswerPlan | None = None  # the CNAME for `host`
    machines: tuple[bytes, ...] = ()  # the packed addresses of the clients that get this part first


Make = Callable[[Instance], InstanceRecords | None]  # None for an instance that the question excludes
_BuiltEntry = tuple[Instance, InstanceRecords | None]


class CollectedRecords(MutableStruct):
    """The records collected so far, in instance order. `is_any` is set once an instance matches the query."""

    instances: Sequence[Instance]
    begun: float = 0.0
    is_any: bool = False
    tiers: tuple[dict[Hashable, RecordGroup], dict[Hashable, RecordGroup]] = field(
        default_factory=lambda: ({}, {})
    )
    hosts: tuple[list[AnswerPlan], list[AnswerPlan]] = field(default_factory=lambda: ([], []))
    made: list[_BuiltEntry] = field(default_factory=list)
    rest: Iterator[Instance] | None = None  # unprocessed instances, once the work has started
    # Results of the previous build, keyed by `id()` of the service record.
    known: dict[int, _BuiltEntry] = field(default_factory=dict)
    nearest: dict[bytes, NearRecords] = field(default_factory=dict)

    def add(self, part: InstanceRecords | None) -> None:
        if part is None:
            return
        self.is_any = True
        if part.group is not None:
            group = self.tiers[part.tier].setdefault(part.place, part.group)
            for machine in part.machines:
                self._near(machine).groups.append(group)
        elif part.alias is not None:
            self.hosts[part.tier].append(part.alias)
            for machine in part.machines:
                self._near(machine).aliases.append(part.alias)

    def _near(self, machine: bytes) -> NearRecords:
        return self.nearest.setdefault(machine, NearRecords(groups=[], aliases=[]))

    def go_on(self, make: Make) -> None:
        """Process the next batch of instances. Raises Unfinished if more remain."""
        effort = 0
        cache = self.known
        if self.rest is None:
            self.rest = iter(self.instances)
        for instance in self.rest:
            made = cache.get(id(instance[1]))
            if made is None or (made[0] is not instance and made[0] != instance):
                made = instance, make(instance)
                effort += _EFFORT_OF_NEW
            effort += 1
            self.made.append(made)
            self.add(made[1])
            if effort >= _EFFORT_MAX and len(self.made) < len(self.instances):
                raise Unfinished
        cache.clear()


class RecordCollector:
    """Collects records, and caches those of large services per query."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._in_progress: dict[Hashable, CollectedRecords] = {}

    def collect(self, question: Hashable, instances: Sequence[Instance], make: Make) -> CollectedRecords:
        """Return the instances' records. Raises Unfinished if that needs another event loop iteration."""
        if len(instances) <= AT_ONCE:
            collected = CollectedRecords(instances)
            for instance in instances:
                collected.add(make(instance))
            return collected
        work = self._in_progress.get(question)
        is_done = work is not None and len(work.made) == len(work.instances)
        if work is None or (work.instances is not instances and (is_done or self._is_abandoned(work))):
            self._begin(question, instances, work)
            raise Unfinished  # Looking up the instances has used this iteration's time.
        work.go_on(make)
        return work

    def _is_abandoned(self, work: CollectedRecords) -> bool:
        return self._now() - work.begun > _BUILD_TIMEOUT_S

    def _begin(
        self, question: Hashable, instances: Sequence[Instance], previous: CollectedRecords | None
    ) -> None:
        cache = {} if previous is None else previous.known | {id(made[0][1]): made for made in previous.made}
        put_bounded(
            self._in_progress, question, CollectedRecords(instances, self._now(), known=cache), _QUESTIONS_MAX
        )


# --- Address selection

_LAN_TAGS = {4: "lan_ipv4", 6: "lan_ipv6"}
_RECORD_TYPES = {4: wire.A, 6: wire.AAAA}
_FAMILIES = {wire.A: (4,), wire.AAAA: (6,)}


class HostAddress(FrozenStruct, frozen=True):
    """Where a node or instance is reached: a packed IP address or a host name."""

    address: bytes = b""
    host: str = ""

    @property
    def record_type(self) -> int:
        return _RECORD_TYPES[4 if len(self.address) == 4 else 6]

    def serves(self, question_type: int) -> bool:
        """Return whether the address answers a question of this type."""
        return question_type in (self.record_type, wire.ANY)


@bounded_cache(65_536, 1024 * 1024, len)
def packed(text: str) -> bytes | None:
    """Return the 4 or 16 bytes of an IP address, or None for other text. An IPv4-mapped IPv6 address gives 4 bytes."""
    try:
        if ":" not in text:
            return inet_pton(AF_INET, text)
        address = ipaddress.IPv6Address(text)
    except (OSError, ValueError):
        return None
    return address.packed if address.ipv4_mapped is None else address.ipv4_mapped.packed


def node_place(node: Node, question_type: int) -> HostAddress | None:
    """Return a node's address for this query type, or None if it has none."""
    return _select_address(node.address, _effective_tagged(node.tagged_addresses), question_type)


def instance_place(node: Node, service: Service, question_type: int) -> HostAddress | None:
    """Return an instance's own address, or else its node's."""
    effective = _effective_tagged(service.tagged_addresses)
    tagged = {name: str(given.get("Address", "")) for name, given in effective.items()}
    if service.address or tagged.get(_LAN_TAGS[4]) or tagged.get(_LAN_TAGS[6]):
        return _select_address(service.address, tagged, question_type)
    return node_place(node, question_type)


def _effective_tagged(tagged: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return tagged addresses. For a translated record, the WAN address of each family takes the place of the LAN's."""
    if not isinstance(tagged, WanAddresses):
        return tagged or {}
    pairs = ((lan, tagged.get(f"wan_ipv{family}")) for family, lan in _LAN_TAGS.items())
    # An agent registration copies its own address to both by default.
    return {lan: wan for lan, wan in pairs if wan and wan != tagged.get(lan)}


def _select_address(address: str, tagged: Mapping[str, str], question_type: int) -> HostAddress | None:
    """Prefer a tagged address of a family that the query accepts, IPv6 first; else use `address` if it matches."""
    families = _FAMILIES.get(question_type, (6, 4))
    for family in families:
        named = tagged.get(_LAN_TAGS[family])
        if named:
            return _parse_address(named)
    place = _parse_address(address)
    if place is None or place.host or len(families) > 1:
        return place
    return place if _RECORD_TYPES[families[0]] == place.record_type else None


def _parse_address(text: str) -> HostAddress | None:
    address = packed(text)
    if address is not None:
        return HostAddress(address)
    return HostAddress(host=text) if text else None


def address_record(place: HostAddress, ttl: int) -> bytes:
    """Return the address as a record without its owner."""
    return wire.record(b"", place.record_type, ttl, place.address)


def text_extras(node: Node, owner: bytes | None, ttl: int) -> tuple[AdditionalRecord, ...]:
    """Return the metadata of a node as TXT records: key=value, or the value alone if the key begins with rfc1035-."""
    return tuple(
        AdditionalRecord(owner, wire.record(b"", wire.TXT, ttl, wire.text_data(_txt_string(key, value))))
        for key, value in sorted((node.meta or {}).items())
    )


def _txt_string(key: str, value: str) -> str:
    return value if key.lower().startswith("rfc1035-") else f"{key}={value}"


Follow = Callable[[bytes, ZoneQuery], Followed]
# 0 for instances that come first, 1 for others, None for those that the question excludes.
Tier = Callable[[Instance], int | None]
Collect = Callable[[Sequence[Instance], Make], CollectedRecords]

_PRIORITY = 1


def instances_plan(
    instances: Sequence[Instance],
    tier: Tier,
    within: ZoneQuery,
    ttl: int,
    follow: Follow,
    collect: Collect,
    *,
    is_near_client: bool = False,
) -> AnswerPlan:
    """Return the plan for the instances that `tier` selects. May raise Unfinished."""
    # For a large service, clients must look up the targets in the zone themselves.
    lead = follow if len(instances) <= AT_ONCE else _follow_nothing

    def make(instance: Instance) -> InstanceRecords | None:
        number = tier(instance)
        if number is None:
            return None
        if within.type == wire.SRV:
            part = _srv(number, instance, within, ttl, lead)
        else:
            part = _address(number, instance, within, ttl)
        if is_near_client:
            addresses = map(packed, machine_addresses(instance))
            part = part._replace(machines=tuple(address for address in addresses if address))
        return part

    found = collect(instances, make)
    if not found.is_any:
        return within.absent()
    first, second = found.tiers
    if first and second:
        second = {place: group for place, group in second.items() if place not in first}
    plan = within.found((tuple(first.values()), tuple(second.values())))
    aliases = found.hosts[0] or found.hosts[1]
    # A CNAME cannot stand beside addresses, and not every client follows one. So addresses win, as in Consul.
    # An SRV name gets none: a resolver that has seen a CNAME looks for the SRV records at its target.
    if aliases and not first and not second and not within.is_srv_name:
        plan = AnswerPlan(aliases=tuple(aliases), by_chance=True)
    return replace(plan, nearest=found.nearest) if found.nearest else plan


def _follow_nothing(name: bytes, within: ZoneQuery) -> Followed:
    return Followed()


def cname_plan(host: str, ttl: int) -> AnswerPlan | None:
    """Return a CNAME record whose target is still to be followed, or None if the host has no valid name."""
    target = encode_name(host)
    if target is None:
        return None
    cname = RecordGroup(record(QUESTION_NAME, wire.CNAME, ttl, target))
    return AnswerPlan(tiers=((cname,),), outside=target)


def _place(node: Node, service: Service, within: ZoneQuery) -> HostAddress | None:
    """Return an instance's address, or its node's if the instance's address is the queried name itself."""
    place = instance_place(node, service, within.type)
    if place is not None and place.host and within.is_asked(place.host):
        return node_place(node, within.type)
    return place


def _address(tier: int, instance: Instance, within: ZoneQuery, ttl: int) -> InstanceRecords:
    """Return the address of an instance. Instances with the same address give one record."""
    place = _place(instance[0], instance[1], within)
    if place is not None and place.host:
        return InstanceRecords(tier, host=place.host, alias=cname_plan(place.host, ttl))
    if place is None or not place.serves(within.type):
        return InstanceRecords(tier)
    return InstanceRecords(
        tier, place.address, RecordGroup(record(QUESTION_NAME, place.record_type, ttl, place.address))
    )


def _srv(tier: int, instance: Instance, within: ZoneQuery, ttl: int, follow: Follow) -> InstanceRecords:
    """Return an instance's SRV record, with the records of its target and its node's metadata.

    Instances with the same node, address and port yield one record, since clients cannot distinguish them.
    """
    node, service, checks = instance
    place = _place(node, service, within)
    if place is None:
        return InstanceRecords(tier)
    if isinstance(node, RemoteNode):
        within = replace(within, datacenter=node.datacenter)
        node_name = within.of_node(node.name.removesuffix(f".{node.datacenter}"))
    else:
        node_name = within.of_node(node.name)
    target: bytes | None
    extras: tuple[AdditionalRecord, ...]
    address = b""
    extras = ()
    if place.host:
        target = encode_name(place.host)
        target_query = replace(within, level=within.level + 1)  # the SRV record itself does not count
        extras = () if target is None else follow(target, target_query).records
    else:
        at_its_node = node_name is not None and place.address == packed(node.address)
        target = node_name if at_its_node else within.of_address(place.address)
        address = address_record(place, ttl)
    if target is None:
        return InstanceRecords(tier)
    if node_name is not None:
        extras += text_extras(node, None if target == node_name else node_name, ttl)
    numbers = (_PRIORITY, weight(service, checks), service.port & 0xFFFF)
    data = b"".join(number.to_bytes(2) for number in numbers) + target
    group = RecordGroup(record(QUESTION_NAME, wire.SRV, ttl, data), 1, extras, target, address)
    return InstanceRecords(tier, (node.name, service.address, service.port), group)

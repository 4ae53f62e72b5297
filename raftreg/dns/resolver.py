"""Resolves a query to an answer plan from the local state, following in-zone names.

A resolver handles one query and records the topics that its plan depends on, for cache invalidation.
"""

from collections.abc import Sequence
from itertools import chain
from typing import TypeVar

from msgspec.structs import replace

from raftreg.config.dns import DOMAIN, ZoneSettings
from raftreg.datacenters import ALL
from raftreg.dns import wire
from raftreg.dns.indexes import CachedValue, NameIndexes
from raftreg.dns.plans import AdditionalRecord, AnswerPlan, RecordGroup, RemoteQuery
from raftreg.dns.records import (
    AT_ONCE,
    Collect,
    CollectedRecords,
    FindQuery,
    Lookup,
    Make,
    RecordCollector,
    address_record,
    cname_plan,
    instances_plan,
    node_place,
    text_extras,
)
from raftreg.dns.remote import ALL_LABEL, RemoteLookups, remote_topic
from raftreg.dns.remote_queries import RemoteQueryResult
from raftreg.dns.wire import QUESTION_NAME, labels_of, record, split_records
from raftreg.dns.zone import (
    AddressDnsName,
    Followed,
    NodeDnsName,
    NonTerminal,
    QueryDnsName,
    ServiceDnsName,
    ZoneQuery,
    find_datacenter,
    parse_name,
    reverse_digits,
)
from raftreg.errors import Refused
from raftreg.formats.durations import parse_duration
from raftreg.model import SERVER_SERVICE, query_templates
from raftreg.model.instances import NEAR_AGENT, NEAR_IP, Instance, has_tags, is_critical, is_passing, select
from raftreg.state import StateQuery, Topic
from raftreg.state.features.prepared_queries import PreparedQueryFor
from raftreg.state.queries import ConnectHealth, NodeServices, ServiceHealth

T = TypeVar("T")

LEVELS_MAX = 3  # maximum depth when following names
SERVERS_MAX = 3
_TARGET_RECORDS_MAX = 8  # More additional records for one SRV target would crowd out other instances.
_FAILED = AnswerPlan(wire.SERVFAIL)
_ARPA_LABELS = 2  # labels of in-addr.arpa and ip6.arpa, which every name server has


class Resolver:
    """Builds one answer plan, which depends on `topics`.

    `is_large` is set if it covers a large service, and `is_stale` if the instances changed while it was built.
    """

    def __init__(
        self,
        lookup: Lookup,
        settings: ZoneSettings,
        overview: NameIndexes,
        making: RecordCollector,
        find_query: FindQuery | None = None,
        remote: RemoteLookups | None = None,
    ) -> None:
        """`find_query` resolves prepared queries, which may run with their own ACL token."""
        self._lookup = lookup
        self._find_query = find_query
        self._settings = settings
        self._remote = remote
        self._name_indexes = overview
        self._collector = making
        self.topics: set[Topic] = set()
        self.is_large = False
        self.is_stale = False
        self.is_by_distance = False  # it depends on round-trip times, whose changes have no topic

    def plan(self, name: bytes, kind: int) -> AnswerPlan:
        """Return the plan for a class IN query. `name` must be in lower case. May raise Unfinished."""
        labels = labels_of(name)
        if labels[-1:] == [b"arpa"]:
            return self._reverse(name, kind, labels)
        domain = self._domain(labels)
        if domain is None:
            return AnswerPlan(wire.REFUSED, flags=0, forward=True)
        if kind in (wire.AXFR, wire.IXFR):
            return AnswerPlan(wire.NOTIMP)
        return self._plan_zone(labels, self._zone_query(kind, name, domain, LEVELS_MAX))

    def plan_remote_result(
        self, question: wire.Question, query: RemoteQuery, result: RemoteQueryResult
    ) -> AnswerPlan:
        """Return the plan for the result of a plan's `remote_query`. May raise Unfinished."""
        within = ZoneQuery(question.type, question.name, query.domain, result.datacenter, LEVELS_MAX)
        ttl = (
            self._settings.service_ttl(result.service)
            if result.ttl is None
            else min(result.ttl, wire.TTL_MAX)
        )
        plan = instances_plan(result.instances, lambda _: 0, within, ttl, self._follow, self._collect(within))
        # The other datacenter has shuffled the instances, and put the nearest first.
        return replace(plan, by_chance=False)

    def _collect(self, within: ZoneQuery, version: int = 0) -> Collect:
        """Return the record collector for a query. `version` must change when the instance filter does."""

        def collect(instances: Sequence[Instance], make: Make) -> CollectedRecords:
            found = self._collector.collect(
                (within.name, within.type, within.datacenter, version), instances, make
            )
            self.is_large |= len(instances) > AT_ONCE
            self.is_stale |= found.instances is not instances
            return found

        return collect

    def _read(self, query: StateQuery[T], lookup: Lookup | None = None) -> T:
        self.topics.update(query.topics())
        return (lookup or self._lookup)(query).value

    def _read_in(self, datacenter: str, query: StateQuery[T], secret: str = "") -> T:
        """Run a query in a linked datacenter or in ALL, or locally for ""."""
        if not datacenter or self._remote is None:
            return self._read(query)
        self.topics.update(self._remote.topics(datacenter, query))
        return self._remote.lookup(datacenter, secret)(query).value

    def _domain(self, labels: list[bytes]) -> str | None:
        """Return the domain of the zone that a name ends in, or None for other domains."""
        # the first may be a subdomain of the second
        for domain in (self._settings.alternative_domain, DOMAIN):
            if domain is not None:
                domain_labels = domain.encode("ascii").split(b".")
                if labels[-len(domain_labels) :] == domain_labels:
                    return domain
        return None

    def _zone_query(self, kind: int, name: bytes, domain: str, level: int) -> ZoneQuery:
        return ZoneQuery(kind, name, domain, self._settings.datacenter, level)

    def _plan_zone(self, labels: list[bytes], within: ZoneQuery) -> AnswerPlan:
        before = labels[: -1 - within.domain.count(".")]
        if not before:
            return self._apex(within)
        own = self._settings.datacenter.lower()
        remote = self._remote
        label = find_datacenter(before, self._is_datacenter) or own
        parsed_name = parse_name(before, label)
        datacenter = ""
        if label != own and remote is not None:
            if label == ALL_LABEL and isinstance(parsed_name, NodeDnsName | QueryDnsName):
                return within.absent()
            if isinstance(parsed_name, QueryDnsName):
                return replace(_FAILED, remote_query=RemoteQuery(label, parsed_name.name, within.domain))
            if label == ALL_LABEL:
                datacenter = ALL
            elif remote.has_copy(label):
                datacenter = label
                within = replace(within, datacenter=label)
            else:
                return _FAILED
        match parsed_name:
            case ServiceDnsName():
                return self._service(parsed_name, within, datacenter)
            case NodeDnsName():
                return self._node(parsed_name, within, datacenter)
            case QueryDnsName():
                plan = self._plan_prepared_query(parsed_name, within)
                if plan.rcode == wire.NXDOMAIN and parsed_name.literal:
                    return self._plan_prepared_query(QueryDnsName(parsed_name.literal), within)
                return plan
            case AddressDnsName():
                return self._address(parsed_name.address, within)
            case NonTerminal():
                return within.empty()
            case None:
                return within.absent()

    def _is_datacenter(self, label: str) -> bool:
        if label == self._settings.datacenter.lower():
            return True
        return self._remote is not None and (label == ALL_LABEL or self._remote.is_linked(label))

    def _service(self, parsed_name: ServiceDnsName, within: ZoneQuery, datacenter: str) -> AnswerPlan:
        tags = (parsed_name.tag,) if parsed_name.tag else ()
        health = self._read_in(
            datacenter,
            ConnectHealth(parsed_name.name) if parsed_name.connect else ServiceHealth(parsed_name.name),
        )

        def tier(one: Instance) -> int | None:
            return 0 if has_tags(one[1], tags) and self._is_usable(one) else None

        ttl = self._settings.service_ttl(parsed_name.name)
        plan = instances_plan(health, tier, within, ttl, self._follow, self._collect(within))
        if plan.rcode == wire.NXDOMAIN and self._is_non_terminal(parsed_name, health):
            return within.empty()
        return plan

    def _is_non_terminal(self, parsed_name: ServiceDnsName, health: Sequence[Instance]) -> bool:
        """Return whether the name is an empty non-terminal: a suffix of a dotted tag, or an RFC 2782 `_TAG`."""
        if not parsed_name.tag:
            return parsed_name.name.startswith("_") and parsed_name.name != "_" and not parsed_name.connect
        ending = f".{parsed_name.tag}"
        return any(
            tag.lower().endswith(ending) and self._is_usable(one)
            for one in health
            for tag in one[1].tags or ()
        )

    def _is_usable(self, instance: Instance) -> bool:
        checks = instance[2]
        return is_passing(checks) if self._settings.only_passing else not is_critical(checks)

    def _address(self, address: bytes | None, within: ZoneQuery) -> AnswerPlan:
        """Answer a `HEX.addr` name."""
        kind = wire.A if address is not None and len(address) == 4 else wire.AAAA
        if address is None or within.type not in (kind, wire.ANY):
            return within.empty()
        return AnswerPlan(
            tiers=((RecordGroup(record(within.name, kind, self._settings.node_ttl, address)),),)
        )

    def _plan_prepared_query(self, parsed_name: QueryDnsName, within: ZoneQuery) -> AnswerPlan:
        lookup = self._lookup
        if self._find_query is None:
            query = self._read(PreparedQueryFor(parsed_name.name))
        else:
            self.topics.update(PreparedQueryFor(parsed_name.name).topics())
            query, lookup = self._find_query(parsed_name.name)
        if query is None:
            return self._negative_plan(parsed_name.name, self._name_indexes.queries, within)
        if query.template.type and query.id == parsed_name.name:
            return _FAILED
        try:
            query = query_templates.render(query, parsed_name.name)
        except Refused:
            return _FAILED
        service = query.service
        name = service.service
        health = ConnectHealth(name) if service.connect else ServiceHealth(name)
        near = (self._settings.node_name if service.near == NEAR_AGENT else service.near).lower()

        def tier(one: Instance) -> int | None:
            return int(one[0].name.lower() != near) if select(service, (one,)) else None

        ttl = int(parse_duration(query.dns_ttl)) if query.dns_ttl else self._settings.service_ttl(name)
        ttl = min(ttl, wire.TTL_MAX)

        def plan_of(found: Sequence[Instance], within: ZoneQuery) -> AnswerPlan:
            return instances_plan(
                found,
                tier,
                within,
                ttl,
                self._follow,
                self._collect(within, query.modify_index),
                is_near_client=near == NEAR_IP,
            )

        plan = plan_of(self._read(health, lookup), within)
        for other in () if self._remote is None else self._remote.failovers(query):
            if plan.rcode != wire.NXDOMAIN:
                break
            # `near` is the name of a local node.
            near = ""
            self.is_by_distance |= service.failover_nearest > 0
            plan = plan_of(self._read_in(other, health, query.token), replace(within, datacenter=other))
        return plan

    def _follow(self, name: bytes, within: ZoneQuery) -> Followed:
        """Return the additional records for an SRV target. If it has many, the client must look them up."""
        folded = name.lower()
        labels = labels_of(folded)
        domain = self._domain(labels)
        if domain is None:
            return Followed(outside=name)
        if within.level <= 1:
            return Followed()
        inner = self._zone_query(wire.ANY, folded, domain, within.level - 1)
        plan = self._plan_zone(labels, inner)
        if len(plan.aliases) == 1:
            plan = plan.aliases[0]
        records: list[AdditionalRecord] = []
        for group in chain.from_iterable(plan.tiers):
            for _, rest in split_records(group.answers):
                if rest[:2] != wire.TXT.to_bytes(2):
                    records.append(AdditionalRecord(name, rest))
            if len(records) > _TARGET_RECORDS_MAX:
                return Followed()
        if plan.outside is not None:
            records += self._follow(plan.outside, inner).records
        return Followed(tuple(records))

    def _node(self, parsed_name: NodeDnsName, within: ZoneQuery, datacenter: str) -> AnswerPlan:
        found = self._read_in(datacenter, NodeServices(parsed_name.name))
        if found is None and datacenter and self._remote is not None:
            endings = self._remote.endings(datacenter)
            self.topics.update(remote_topic(datacenter, topic) for topic in endings.topics)
            return within.empty() if parsed_name.name in endings.value else within.absent()
        if found is None:
            return self._negative_plan(parsed_name.name, self._name_indexes.nodes, within)
        plan = within.empty()
        if within.type not in (wire.A, wire.AAAA, wire.ANY, wire.TXT):
            return plan
        node = found[0]
        ttl = self._settings.node_ttl
        place = None if within.type == wire.TXT else node_place(node, within.type)
        if place is not None and place.host:
            plan = cname_plan(place.host, ttl) or plan
        elif place is not None:
            plan = AnswerPlan(
                tiers=((RecordGroup(record(QUESTION_NAME, place.record_type, ttl, place.address)),),)
            )
        texts = text_extras(node, QUESTION_NAME, ttl)
        if texts and within.type in (wire.ANY, wire.TXT):
            answers = tuple(RecordGroup(QUESTION_NAME + extra.rest) for extra in texts)
            plan = replace(plan, tiers=(*plan.tiers, answers), soa="")
        elif texts:
            plan = replace(plan, tiers=(*plan.tiers, (RecordGroup(b"", 0, texts),)))
        return plan if plan.outside is None else AnswerPlan(aliases=(plan,))

    def _negative_plan(
        self, name: str, endings: CachedValue[frozenset[str]], within: ZoneQuery
    ) -> AnswerPlan:
        """Return NXDOMAIN for an unknown name, or NODATA if it is the suffix of an existing one."""
        self.topics.update(endings.topics)
        return within.empty() if name in endings.value else within.absent()

    def _apex(self, within: ZoneQuery) -> AnswerPlan:
        """Answer for the zone apex: its SOA record, and the cluster's nodes as name servers."""
        if within.type not in (wire.SOA, wire.NS, wire.ANY):
            return within.empty()
        ttl = self._settings.node_ttl
        groups = []
        for instance in self._read(ServiceHealth(SERVER_SERVICE)):
            node = instance[0]
            name = within.of_node(node.name.lower())
            place = node_place(node, wire.NS)
            if name is None or place is None or not self._is_usable(instance):
                continue
            glue = () if place.host else (AdditionalRecord(name, address_record(place, ttl)),)
            groups.append(RecordGroup(record(within.domain_name, wire.NS, ttl, name), 1, glue))
        if within.type != wire.NS:
            return AnswerPlan(authority=tuple(groups), soa="answer", domain=within.domain_name)
        return AnswerPlan(tiers=(tuple(groups),), by_chance=True, groups_max=SERVERS_MAX)

    def _reverse(self, query_name: bytes, kind: int, labels: list[bytes]) -> AnswerPlan:
        """Answer a reverse lookup with the name of the node or service.

        An unknown address is NXDOMAIN, unless a recursor knows it. We are not authoritative for other names under arpa.
        """
        # The parent is within any zone that a resolver may have delegated to this node.
        parent = query_name[1 + query_name[0] :]
        reverse_address = reverse_digits(labels)
        names = self._name_indexes.reverse
        self.topics.update(names.topics)
        if reverse_address is not None:
            size, digits = reverse_address
            if len(digits) < 2 * size and names.has_below(size, digits):
                return AnswerPlan(soa="authority", domain=query_name, forward=len(labels) == _ARPA_LABELS)
            name = names.find(bytes.fromhex(digits)) if len(digits) == 2 * size else None
            if name is not None and kind in (wire.PTR, wire.ANY):
                return AnswerPlan(tiers=((RecordGroup(record(QUESTION_NAME, wire.PTR, 0, name)),),))
            if name is not None:
                return AnswerPlan(soa="authority", domain=parent)
        if len(labels) > _ARPA_LABELS and labels[-_ARPA_LABELS] in (b"in-addr", b"ip6"):
            return AnswerPlan(wire.NXDOMAIN, soa="authority", domain=parent, forward=True)
        return AnswerPlan(wire.SERVFAIL, flags=wire.RA, forward=True)

"""The sans-I/O core of the DNS server: query bytes in, response bytes out.

Answer plans are cached until a topic that they depend on changes, so the cost of a query is independent of the write
rate and nearly independent of the answer's size.
"""

import math
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from raftreg.access.authorizer import VALID_TOKEN
from raftreg.clock import Clock
from raftreg.config.dns import DOMAIN, ZoneSettings
from raftreg.dns import wire
from raftreg.dns.indexes import NameIndexes
from raftreg.dns.plans import AnswerPlan, RemoteQuery, ResponseLimits, assemble, error_message
from raftreg.dns.records import AT_ONCE, FindQuery, Lookup, RecordCollector, Unfinished, packed
from raftreg.dns.remote import RemoteLookups, remote_topic
from raftreg.dns.remote_queries import RemoteQueryResult
from raftreg.dns.resolver import Resolver
from raftreg.dns.selection import choose, choose_alias, follow_alias, nearest_first, prepare_aliases
from raftreg.dns.wire import Malformed, Question, parse_question
from raftreg.errors import Refused
from raftreg.registry import EVERYTHING
from raftreg.state import Topic
from raftreg.state.features.acl import ACL
from raftreg.structs import MutableStruct

PLANS_MAX = 4096
UDP_SIZE_MAX = 65_000  # slightly below the IPv4 datagram limit
TCP_SIZE_MAX = 65_535
LATE_MAX = 16  # maximum number of stale plans
LATE_S_MAX = 0.1  # how long a stale plan for a large service may still be served
_RTT_ORDER_TTL_S = 1.0  # how long a plan may use the same order of datacenters
NOTHING_YET = 1  # the index of a state before the first command

# Query types with their own cache entry. All others get the same answer.
_DISTINCT_TYPES = frozenset(
    {wire.A, wire.AAAA, wire.SRV, wire.TXT, wire.ANY, wire.SOA, wire.NS, wire.PTR, wire.AXFR, wire.IXFR}
)

_Key = tuple[bytes, int]


class DnsReply(MutableStruct):
    """A response, with its question and plan, which a caller needs to complete it through a recursor."""

    data: bytes
    rcode: int
    question: Question | None = None
    plan: AnswerPlan | None = None
    is_unfinished: bool = False  # `data` is still empty: retry in a later event loop iteration


class Responder:
    """Answers queries from the local state. Use it only from the event loop thread."""

    def __init__(
        self,
        lookup: Lookup,
        settings: ZoneSettings,
        clock: Clock,
        index: Callable[[], int] = lambda: NOTHING_YET + 1,
        lacked: Callable[[], tuple[str, ...]] = tuple,
        find_query: FindQuery | None = None,
        remote: RemoteLookups | None = None,
    ) -> None:
        """`index` returns the local state's index, or `NOTHING_YET` while zone names should get SERVFAIL.

        `lacked` returns the permissions that `lookup` was denied since the last call. For `find_query`, see
        `resolver.Resolver`.
        """
        self._lookup = lookup
        self._settings = settings
        self._clock = clock
        self._index = index
        self._missing_permissions = lacked
        self._find_query = find_query
        self._remote = remote
        self._name_indexes = NameIndexes(lookup, settings.datacenter)
        self._collector = RecordCollector(clock.now)
        self._large_queries: set[_Key] = set()  # queries about large services
        self._stale_plans: dict[_Key, tuple[AnswerPlan, float]] = {}
        self._rtt_expiries: dict[_Key, float] = {}  # when plans that depend on round-trip times expire
        self._unfinished_keys: set[_Key] = set()
        self._plans: dict[_Key, AnswerPlan] = {}
        self._dependents: dict[Topic, set[_Key]] = {}
        self._plan_count = 0  # plans since the last `_forget_all`
        domains = (wire.encode_name(name) for name in (DOMAIN, settings.alternative_domain) if name)
        self._domains = tuple(domain for domain in domains if domain)
        self.trimmed = 0  # answers that omitted records

    def answer(self, query: bytes, *, udp: bool = True) -> bytes:
        """Return the complete response, however long that takes, or b"" if none should be sent."""
        reply = self.reply(query, udp=udp)
        while reply is not None and reply.is_unfinished:
            reply = self.reply(query, udp=udp, goes_on=True)
        return b"" if reply is None else reply.data

    def reply(
        self, query: bytes, *, udp: bool = True, goes_on: bool = False, client: str = ""
    ) -> DnsReply | None:
        """Return the response to a query, or None to ignore it: it is itself a response or has no complete header.

        The response for a large service is `is_unfinished` at first; each call with `goes_on` builds another batch.
        `client` is the query's source address.
        """
        if len(query) < wire.HEADER_SIZE or query[2] & 0x80:
            return None
        if query[2] & 0x78:
            return DnsReply(wire.bare_reply(query, wire.NOTIMP), wire.NOTIMP)
        try:
            question = parse_question(query)
        except Malformed:
            return DnsReply(wire.bare_reply(query, wire.FORMERR), wire.FORMERR)
        try:
            return self._reply(question, udp, goes_on, client)
        except Unfinished:
            return DnsReply(b"", wire.SERVFAIL, is_unfinished=True)

    def _reply(self, question: Question, udp: bool, is_resumed: bool, client: str) -> DnsReply:
        if question.edns_version > 0:
            return DnsReply(error_message(question, wire.BADVERS), wire.BADVERS)
        if question.klass not in (wire.IN, wire.CLASS_ANY):
            return DnsReply(error_message(question, wire.REFUSED), wire.REFUSED)
        plan = self._plan(question.name, question.type, is_resumed)
        if plan.nearest is not None:
            plan = self._for_client(plan, question, udp, client)
        if plan.aliases:
            plan = self._with_alias(plan, question, udp, is_resumed, client)
        return DnsReply(self.assemble(plan, question, udp), plan.rcode, question, plan)

    def _for_client(self, plan: AnswerPlan, question: Question, udp: bool, client: str) -> AnswerPlan:
        address = question.client or packed(client) or b""
        return nearest_first(plan, address, self._clock.token, self._groups_needed(question, udp))

    def _groups_needed(self, question: Question, udp: bool) -> int:
        """Return one more than can fit, so that `assemble` notices when it trims."""
        return self.space(question, udp).groups_max + 1

    def _with_alias(
        self, plan: AnswerPlan, question: Question, udp: bool, is_resumed: bool, client: str
    ) -> AnswerPlan:
        """Choose one of the plan's CNAMEs, and follow it within the zone. May raise Unfinished."""
        alias = choose_alias(plan, self._clock.token)
        target = alias.outside
        assert target is not None
        if alias.rotations:
            alias = choose(alias.rotations, self._clock.token)
        elif question.type != wire.CNAME and target.lower().endswith(self._domains):
            alias = self._follow_alias(alias, question, udp, is_resumed, client)
        return replace(alias, lacks=tuple(dict.fromkeys(plan.lacks + alias.lacks))) if plan.lacks else alias

    def _follow_alias(
        self, alias: AnswerPlan, question: Question, udp: bool, is_resumed: bool, client: str
    ) -> AnswerPlan:
        def plan_of(name: bytes) -> AnswerPlan | None:
            if not name.lower().endswith(self._domains):
                return None
            return self._for_client(
                self._plan(name.lower(), question.type, is_resumed), question, udp, client
            )

        limit = self._groups_needed(question, udp)
        return follow_alias(alias, question.name, plan_of, self._clock.token, limit)

    def reply_from(
        self, question: Question, query: RemoteQuery, result: RemoteQueryResult, *, udp: bool
    ) -> DnsReply:
        """Return the response for the result of a plan's `remote_query`. Call it again while it `is_unfinished`."""
        try:
            plan = self._resolver().plan_remote_result(question, query, result)
            if plan.aliases:
                plan = self._with_alias(plan, question, udp, is_resumed=True, client="")
        except Unfinished:
            return DnsReply(b"", wire.SERVFAIL, is_unfinished=True)
        except Refused:  # the node's DNS token is unknown
            plan = AnswerPlan(wire.SERVFAIL, flags=0)
        plan = replace(plan, lacks=self._missing_permissions())
        return DnsReply(self.assemble(plan, question, udp), plan.rcode, question, plan)

    def assemble(self, plan: AnswerPlan, question: Question, udp: bool) -> bytes:
        """Render a plan as a response message."""
        space = self.space(question, udp)
        message = assemble(
            plan,
            question,
            space,
            self._clock.token,
            serial=int(self._clock.wall()) if plan.soa else 0,
            flags=wire.RA if self._settings.recurses else 0,
        )
        self.trimmed += space.is_trimmed
        return message

    def space(self, question: Question, udp: bool) -> ResponseLimits:
        """Return the response limits, from the client's buffer size and the settings."""
        if not udp:
            return ResponseLimits(TCP_SIZE_MAX)
        settings = self._settings
        size = max(question.udp_size or 0, wire.UDP_SIZE_MIN)
        answers_max = settings.udp_answer_limit if size == wire.UDP_SIZE_MIN else 0
        return ResponseLimits(
            min(settings.udp_size_for(size), UDP_SIZE_MAX), answers_max, settings.enable_truncate
        )

    def _plan(self, name: bytes, kind: int, is_resumed: bool) -> AnswerPlan:
        key = name, kind if kind in _DISTINCT_TYPES else 0
        if self._rtt_expiries and self._rtt_expiries.get(key, math.inf) < self._clock.now():
            del self._rtt_expiries[key]
            self._plans.pop(key, None)
        plan = self._plans.get(key) or self._stale_plan(key)
        if plan is None:
            if key in self._unfinished_keys and not is_resumed:
                raise Unfinished
            plan = self._make_plan(key)
        elif plan.flags & wire.AA and self._index() <= NOTHING_YET:
            return AnswerPlan(wire.SERVFAIL, flags=0, forward=plan.forward)
        return plan

    def _resolver(self) -> Resolver:
        return Resolver(
            self._lookup, self._settings, self._name_indexes, self._collector, self._find_query, self._remote
        )

    def _make_plan(self, key: _Key) -> AnswerPlan:
        resolver = self._resolver()
        try:
            plan = resolver.plan(*key)
        except Unfinished:
            self._unfinished_keys.add(key)
            raise
        except Refused:  # the node's DNS token is unknown
            return AnswerPlan(wire.SERVFAIL, flags=0, lacks=(VALID_TOKEN,))
        self._unfinished_keys.discard(key)
        if plan.aliases:
            plan = self._prepare_aliases(plan, key, resolver)
        if plan.flags & wire.AA and self._index() <= NOTHING_YET:
            return AnswerPlan(wire.SERVFAIL, flags=0, forward=plan.forward)
        missing_permissions = self._missing_permissions()
        if missing_permissions:
            plan = replace(plan, lacks=missing_permissions)
        if resolver.is_stale:
            self._store_stale(key, plan)
        else:
            self._keep(key, plan, resolver)
        return plan

    def _prepare_aliases(self, plan: AnswerPlan, key: _Key, resolver: Resolver) -> AnswerPlan:
        """The plan's own resolver reads the targets, so that their changes invalidate the plan too."""
        name, kind = key

        def plan_of(target: bytes) -> AnswerPlan | None:
            if not target.lower().endswith(self._domains):
                return None
            try:
                return resolver.plan(target.lower(), kind)
            except (Unfinished, Refused):  # `_plan` handles these when an answer follows the CNAME.
                return None

        return prepare_aliases(plan, name, plan_of)

    def _store_stale(self, key: _Key, plan: AnswerPlan) -> None:
        if len(self._stale_plans) >= LATE_MAX:
            self._stale_plans.clear()
        self._stale_plans[key] = plan, self._clock.now()

    def _stale_plan(self, key: _Key) -> AnswerPlan | None:
        """Return a recently invalidated plan for a large service. Rebuilding on every change would saturate the CPU."""
        plan, since = self._stale_plans.get(key, (None, 0.0))
        if plan is None or self._clock.now() - since < LATE_S_MAX:
            return plan
        del self._stale_plans[key]
        return None

    def _keep(self, key: _Key, plan: AnswerPlan, resolver: Resolver) -> None:
        size = sum(map(len, plan.tiers)) + sum(1 + len(alias.rotations) ** 2 for alias in plan.aliases)
        self._plan_count += 1 + size // AT_ONCE  # a large plan counts as several
        if self._plan_count > PLANS_MAX:
            self._forget_all()
        self._plans[key] = plan
        if resolver.is_by_distance:
            self._rtt_expiries[key] = self._clock.now() + _RTT_ORDER_TTL_S
        if resolver.is_large:
            self._large_queries.add(key)
        for topic in resolver.topics:
            self._dependents.setdefault(topic, set()).add(key)

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Invalidate the plans that depend on these topics."""
        if not (self._dependents or self._name_indexes.is_built or (self._remote and self._remote.is_used)):
            return  # Without DNS clients, writes cost nothing here.
        if EVERYTHING in topics or ACL in topics:
            self.forget()
            return
        self._invalidate(topics)
        self._name_indexes.forget(topics)

    def on_remote_topics(self, datacenter: str, topics: Sequence[Topic]) -> None:
        """Invalidate the plans that depend on these topics of another datacenter, or on the state of its link."""
        assert self._remote is not None
        if EVERYTHING in topics:
            self._forget_all()
            return
        self._remote.on_topics(datacenter, topics)
        if self._dependents:
            self._invalidate(remote_topic(datacenter, topic) for topic in topics)

    def _invalidate(self, topics: Iterable[Topic]) -> None:
        for topic in topics:
            for key in self._dependents.pop(topic, ()):
                plan = self._plans.pop(key, None)
                if plan is not None and key in self._large_queries:
                    self._store_stale(key, plan)

    def forget(self) -> None:
        """Invalidate all plans, for example after a restore or an ACL change."""
        self._forget_all()
        self._name_indexes.forget()

    def _forget_all(self) -> None:
        self._plans.clear()
        self._dependents.clear()
        self._unfinished_keys.clear()
        self._large_queries.clear()
        self._rtt_expiries.clear()
        self._stale_plans.clear()
        self._plan_count = 0
        if self._remote is not None:
            self._remote.forget()

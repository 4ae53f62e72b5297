"""Adapts a cached plan to one answer: puts the client's own instances first, and chooses and follows a CNAME."""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from raftreg.dns import wire
from raftreg.dns.plans import AnswerPlan, RecordGroup, Token
from raftreg.dns.resolver import LEVELS_MAX
from raftreg.dns.wire import HEADER_SIZE, QUESTION_NAME

# Beyond these, `prepare_aliases` would take too much time or memory, so each answer follows its own CNAME.
_PREPARED_ALIASES_MAX: Final = 16
_PREPARED_RECORDS_MAX: Final = 40


def nearest_first(plan: AnswerPlan, client: bytes, token: Token, limit: int) -> AnswerPlan:
    """Return a plan that begins with the instances on the client's machine, followed by up to `limit` others."""
    near = None if plan.nearest is None else plan.nearest.get(client)
    if near is None:
        return plan
    if plan.aliases:
        return replace(plan, aliases=tuple(near.aliases) or plan.aliases)
    # Instances with the same address share a group.
    own = {id(group): group for group in near.groups}
    others = tuple(group for group in plan.groups(token, limit) if id(group) not in own)
    return replace(plan, tiers=(tuple(own.values()), others))


def choose_alias(plan: AnswerPlan, token: Token) -> AnswerPlan:
    return choose(plan.aliases, token) if plan.by_chance else plan.aliases[0]


def choose(plans: tuple[AnswerPlan, ...], token: Token) -> AnswerPlan:
    return plans[int.from_bytes(token(4)) % len(plans)] if len(plans) > 1 else plans[0]


def prepare_aliases(
    plan: AnswerPlan, name: bytes, plan_of: Callable[[bytes], AnswerPlan | None]
) -> AnswerPlan:
    """Give the CNAMEs of `name` their finished answers, and drop those whose target does not exist.

    `plan_of` returns the plan for a target, or None to leave it to `follow_alias`.
    """
    if len(plan.aliases) > _PREPARED_ALIASES_MAX:
        return plan
    aliases = []
    for alias in plan.aliases:
        assert alias.outside is not None
        target = plan_of(alias.outside)
        if target is None:
            aliases.append(alias)
        elif target.rcode != wire.NXDOMAIN:
            aliases.append(replace(alias, rotations=_rotations(alias, name, target)))
    return replace(plan, aliases=tuple(aliases) or plan.aliases)


def _rotations(alias: AnswerPlan, name: bytes, target: AnswerPlan) -> tuple[AnswerPlan, ...]:
    """Return one answer for each record of the target to come first, or none if its order has other rules."""
    tiers = [tier for tier in target.tiers if tier and tier[0].count]
    groups = tiers[0] if tiers else ()
    if target.aliases or target.nearest or len(tiers) > 1 or len(groups) > _PREPARED_RECORDS_MAX:
        return ()
    assert alias.outside is not None
    chain = [alias.tiers[0][0].answers]
    owner = _pointer_to_target(name, chain, alias.outside)
    records = [RecordGroup(_with_owner(owner, group)) for group in groups]
    starts = range(len(records)) if target.by_chance else (0,)
    return tuple(_answer(alias, chain, records[start:] + records[:start]) for start in starts)


def follow_alias(
    alias: AnswerPlan,
    name: bytes,
    plan_of: Callable[[bytes], AnswerPlan | None],
    token: Token,
    limit: int,
) -> AnswerPlan:
    """Return a plan with the chain of CNAMEs that begins at `alias`, and up to `limit` records of its last target.

    `plan_of` returns the plan for a name in the zone, and None for other names.
    """
    chain: list[bytes] = []
    records: list[RecordGroup] = []
    owner = QUESTION_NAME
    lacks: tuple[str, ...] = ()
    outside = None
    link = alias
    while link.outside is not None:
        cname = link.tiers[0][0]
        chain.append(_with_owner(owner, cname))
        owner = _pointer_to_target(name, chain, link.outside)
        target = plan_of(link.outside)
        if target is None:
            outside = link.outside
            break
        if len(chain) == LEVELS_MAX:
            break
        lacks += target.lacks
        if not target.aliases:
            groups = target.groups(token, limit)
            records = [RecordGroup(_with_owner(owner, group)) for group in groups if group.count]
            break
        link = choose_alias(target, token)
    return replace(_answer(alias, chain, records), outside=outside, lacks=lacks)


def _pointer_to_target(name: bytes, chain: list[bytes], target: bytes) -> bytes:
    """Return a pointer to the target that ends a chain of CNAMEs, in an answer about `name`."""
    question_size = len(name) + 4  # with its type and class
    return wire.pointer(HEADER_SIZE + question_size + sum(map(len, chain)) - len(target))


def _answer(alias: AnswerPlan, chain: list[bytes], records: list[RecordGroup]) -> AnswerPlan:
    # The chain and the first record are one group, so that no limit leaves a client without an address.
    first = chain + [record.answers for record in records[:1]]
    answers = (RecordGroup(b"".join(first), len(first)), *records[1:])
    return AnswerPlan(tiers=(answers, *alias.tiers[1:]), trims=True)


def _with_owner(owner: bytes, group: RecordGroup) -> bytes:
    """Return the only record of a group under another name."""
    return owner + group.answers[wire.skip_name(group.answers, 0) :]

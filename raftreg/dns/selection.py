"""Adapts a cached plan to one answer: puts the client's own instances first, and chooses and follows a CNAME."""

from collections.abc import Callable

from msgspec.structs import replace

from raftreg.dns import wire
from raftreg.dns.plans import AnswerPlan, RecordGroup, Token
from raftreg.dns.resolver import LEVELS_MAX
from raftreg.dns.wire import HEADER_SIZE, QUESTION_NAME, Question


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
    alias = plan.aliases[0]
    if plan.by_chance and len(plan.aliases) > 1:
        alias = plan.aliases[int.from_bytes(token(4)) % len(plan.aliases)]
    return replace(alias, lacks=plan.lacks) if plan.lacks else alias


def follow_alias(
    alias: AnswerPlan,
    question: Question,
    plan_of: Callable[[bytes], AnswerPlan | None],
    token: Token,
    limit: int,
) -> AnswerPlan:
    """Return a plan with the chain of CNAMEs that begins at `alias`, and up to `limit` records of its last target.

    `plan_of` returns the plan for a name in the zone, and None for other names.
    """
    chain: list[bytes] = []
    records: list[bytes] = []
    owner = QUESTION_NAME
    lacks = alias.lacks
    outside = None
    link = alias
    while link.outside is not None:
        cname = link.tiers[0][0]
        chain.append(_with_owner(owner, cname))
        target_offset = HEADER_SIZE + len(question.raw) + sum(map(len, chain)) - len(link.outside)
        owner = wire.pointer(target_offset)
        target = plan_of(link.outside)
        if target is None:
            outside = link.outside
            break
        if len(chain) == LEVELS_MAX:
            break
        lacks += target.lacks
        if not target.aliases:
            records = [_with_owner(owner, group) for group in target.groups(token, limit) if group.count]
            break
        link = choose_alias(target, token)
    # The chain and the first record are one group, so that no limit leaves a client without an address.
    first = chain + records[:1]
    answers = (RecordGroup(b"".join(first), len(first)), *map(RecordGroup, records[1:]))
    return AnswerPlan(tiers=(answers, *alias.tiers[1:]), trims=True, outside=outside, lacks=lacks)


def _with_owner(owner: bytes, group: RecordGroup) -> bytes:
    """Return the only record of a group under another name."""
    return owner + group.answers[wire.skip_name(group.answers, 0) :]

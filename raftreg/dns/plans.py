"""Answer plans: cacheable responses, before shuffling, truncation and the SOA serial are applied."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from raftreg.dns import wire
from raftreg.dns.wire import HEADER, HEADER_SIZE, OPT_SIZE, POINTER_MAX, Question
from raftreg.model.instances import shuffled
from raftreg.structs import FrozenStruct, MutableStruct

Token = Callable[[int], bytes]

_TARGET_AT: Final = 18  # offset of the target in an SRV record whose owner is a pointer
_ANSWER_SIZE_MIN: Final = 16  # bytes of an A record whose owner is a pointer
_SOA_TIMERS: Final = b"".join(number.to_bytes(4) for number in (3600, 600, 86400, 0))


class AdditionalRecord(FrozenStruct, frozen=True):
    """An additional record. `owner` is a name in wire form, or None for the target of the answer.

    `rest` is the record after its owner.
    """

    owner: bytes | None
    rest: bytes


class RecordGroup(FrozenStruct, frozen=True):
    """`count` answer records and their additional records, which are included or omitted together.

    `target` is the name that ends a single SRV answer, and owns the additional records that have no explicit owner.
    `address` is the first of those, stored separately because most large answers have no other.
    """

    answers: bytes
    count: int = 1
    extras: tuple[AdditionalRecord, ...] = ()
    target: bytes = b""
    address: bytes = b""


class RemoteQuery(FrozenStruct, frozen=True):
    """A prepared query of a linked datacenter, whose name was looked up in `domain`."""

    datacenter: str
    name: str
    domain: str


class AnswerPlan(FrozenStruct, frozen=True):
    """A cacheable description of a response.

    `tiers` hold the answers, shuffled within each tier if `by_chance` is set. `soa` names the section for `domain`'s
    SOA record. With `trims`, answers beyond the size or count limit are omitted, and TC is set only if the settings
    enable it, as in Consul. Without `trims`, additional records are omitted first.
    """

    rcode: int = wire.NOERROR
    tiers: tuple[tuple[RecordGroup, ...], ...] = ()
    authority: tuple[RecordGroup, ...] = ()
    soa: str = ""  # "", answer or authority
    domain: bytes = b""
    by_chance: bool = False
    trims: bool = False
    groups_max: int = 0  # 0: any number
    flags: int = wire.AA
    forward: bool = False  # a recursor may have an answer
    outside: bytes | None = None  # a CNAME target that is still unresolved; in a reply, a recursor's job
    lacks: tuple[str, ...] = ()  # missing ACL permissions that filter this answer
    remote_query: RemoteQuery | None = None  # its result replaces this plan, which is the answer if it fails
    # A name has only one CNAME, so each answer uses one of these plans. See `selection`.
    aliases: tuple["AnswerPlan", ...] = ()
    nearest: Mapping[bytes, "NearRecords"] | None = None  # by the packed address of a client
    rotations: tuple["AnswerPlan", ...] = ()  # for one of the `aliases`: finished answers to choose from

    def groups(self, token: Token, limit: int) -> list[RecordGroup]:
        """Return up to `limit` record groups (0 for all), in response order."""
        limit = min(limit or self.groups_max, self.groups_max or limit)
        selected: list[RecordGroup] = []
        for tier in self.tiers:
            room = limit - len(selected) if limit else len(tier)
            if self.by_chance and len(tier) > 1:
                selected += shuffled(tier, token, min(room, len(tier)))
            else:
                selected += tier[:room]
            if limit and len(selected) >= limit:
                break
        return selected


class NearRecords(MutableStruct):
    """The parts of a plan that describe the instances on one machine."""

    groups: list[RecordGroup]
    aliases: list[AnswerPlan]


class ResponseLimits(MutableStruct):
    """Response limits: size in bytes and number of answers (0 for unlimited).

    With `marks`, TC is set whenever answers are omitted, even where Consul would not set it.
    """

    size: int
    answers: int = 0
    marks: bool = False
    is_trimmed: bool = False  # set by `assemble` if it omits answers

    @property
    def groups_max(self) -> int:
        """An upper bound on the answers that fit."""
        return self.answers or self.size // _ANSWER_SIZE_MIN


def soa_data(domain: bytes, serial: int) -> bytes:
    """Return the data of the SOA record of a domain. The serial number is the time."""
    return b"\x02ns" + domain + b"\x0ahostmaster" + domain + (serial & 0xFFFFFFFF).to_bytes(4) + _SOA_TIMERS


def assemble(
    plan: AnswerPlan,
    question: Question,
    space: ResponseLimits,
    token: Token,
    *,
    serial: int = 0,
    flags: int = 0,
) -> bytes:
    """Render a plan as a response. `flags` are added to the plan's flags."""
    edns = question.udp_size is not None
    size = space.size - (OPT_SIZE if edns else 0)
    out = _Sections(HEADER_SIZE + len(question.raw), size)
    flags |= plan.flags
    if plan.soa == "answer":
        out.fill((RecordGroup(_soa(plan.domain, question, serial)),), trims=False)
    elif plan.soa:  # added first, so that additional records cannot crowd it out
        out.authority(_soa(plan.domain, question, serial), ())
    if plan.trims:
        room = size // _ANSWER_SIZE_MIN
        groups = plan.groups(token, min(space.answers or room, room))
        fits = out.fill(groups, trims=True)
        if not fits and any(group.extras for group in groups):
            out = _Sections(HEADER_SIZE + len(question.raw), size)
            fits = out.fill(groups, trims=True, texts=False)
        fits = fits and len(groups) == sum(map(len, plan.tiers))
    else:
        fits = out.fill(plan.groups(token, 0), trims=False)
    if not fits:
        space.is_trimmed = True
        # Without TC, an empty answer would say that the name has no records.
        if space.marks or not plan.trims or out.is_empty:
            flags |= wire.TC
    for group in shuffled(plan.authority, token, 3) if plan.authority else ():
        out.authority(group.answers, group.extras)
    return out.message(question, wire.reply_flags(question.flags, flags, plan.rcode), plan.rcode)


def error_message(question: Question, rcode: int, flags: int = 0) -> bytes:
    """Return a message without records."""
    out = _Sections(HEADER_SIZE, 0)
    return out.message(question, wire.reply_flags(question.flags, flags, rcode), rcode)


def _soa(domain: bytes, question: Question, serial: int) -> bytes:
    """Return the SOA record, with compressed names if possible, so that it fits with any question."""
    name = question.raw[: len(question.name)]
    if name.endswith(domain):
        domain = (0xC000 | HEADER_SIZE + len(name) - len(domain)).to_bytes(2)
    return wire.record(domain, wire.SOA, 0, soa_data(domain, serial))


class _Sections:
    """Builds the sections of a message and tracks the remaining space."""

    __slots__ = ("_additional", "_answers", "_authorities", "_bytes_left", "_counts", "_start")

    def __init__(self, start: int, size: int) -> None:
        """`start` is the offset of the first answer, `size` the maximum length of the message."""
        self._start = start
        self._bytes_left = size - start
        self._counts = [0, 0]  # of answers and authorities
        self._answers: list[bytes] = []
        self._authorities: list[bytes] = []
        self._additional: list[bytes] = []

    @property
    def is_empty(self) -> bool:
        return not self._answers

    def fill(self, groups: Iterable[RecordGroup], *, trims: bool, texts: bool = True) -> bool:
        """Add answers while they fit with their additional records. Return whether all were added.

        With `trims`, only the first answer may drop its additional records to fit; otherwise any may. Without `texts`,
        an answer keeps its address record but not its TXT records.
        """
        room = self._bytes_left
        start = self._start
        count = self._counts[0]
        answers = self._answers
        additional = self._additional
        fits = True
        for group in groups:
            size = needed = len(group.answers)
            extras: Sequence[bytes] = ()
            if group.address:
                extras = (_owner(group.target, start) + group.address,)
                needed += len(extras[0])
            if group.extras and (texts or not group.address):
                extras = (*extras, *_with_owners(group.extras, group.target, start))
                needed = size + sum(map(len, extras))
            if needed > room and size <= room and not (trims and answers):
                extras = ()
                needed = size
            if needed > room:
                fits = False
                break
            answers.append(group.answers)
            additional += extras
            count += group.count
            start += size
            room -= needed
        self._bytes_left = room
        self._start = start
        self._counts[0] = count
        return fits

    def authority(self, records: bytes, extras: Sequence[AdditionalRecord]) -> None:
        """Add an authority if it fits."""
        glue = _with_owners(extras, b"", 0)
        needed = len(records) + sum(map(len, glue))
        if needed <= self._bytes_left:
            self._authorities.append(records)
            self._counts[1] += 1
            self._bytes_left -= needed
            self._additional += glue

    def message(self, question: Question, flags: int, rcode: int) -> bytes:
        """Return the whole message, with the OPT record if the client sent one."""
        opt = () if question.udp_size is None else (wire.opt_record(rcode),)
        answers, authorities = self._counts
        header = HEADER.pack(question.id, flags, 1, answers, authorities, len(self._additional) + len(opt))
        return b"".join((header, question.raw, *self._answers, *self._authorities, *self._additional, *opt))


def _owner(target: bytes, start: int) -> bytes:
    """Return a compression pointer to the target of the answer at `start`, or the name if that is out of range."""
    pointer = start + _TARGET_AT
    return (0xC000 | pointer).to_bytes(2) if target and pointer <= POINTER_MAX else target


def _with_owners(extras: Iterable[AdditionalRecord], target: bytes, start: int) -> list[bytes]:
    owner = _owner(target, start)
    return [(owner if extra.owner is None else extra.owner) + extra.rest for extra in extras]

"""The registry on behalf of a token: the one place where rights are checked."""

import asyncio
import hashlib
from collections.abc import Collection, Coroutine, Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from msgspec.structs import replace

from raftreg.access.changes import visible_parts
from raftreg.access.commands import COMMANDS, LOOKS_UP, MESSAGES
from raftreg.access.judge import VERDICT, Judge, Need
from raftreg.access.queries import QUERIES, Shown
from raftreg.commands import Command, Ok
from raftreg.commands.transactions import Transaction, TxnOutcome, decode_outcome, encode_outcome
from raftreg.errors import Denied, Refused
from raftreg.registry import Answer, ReadOptions, Registry
from raftreg.registry.timing import WriteTiming
from raftreg.state import Found, StateQuery
from raftreg.state.changes import Change
from raftreg.state.cluster_queries import Nothing
from raftreg.state.queries import KVGet
from raftreg.state.transaction_queries import TransactionRead

if TYPE_CHECKING:
    from raftreg.access.access import Access, AclCaller

T = TypeVar("T")
_DEFAULT_READ: Final = ReadOptions()
_AT_ONCE: Final = 2000  # rows to judge in one turn of the event loop, which takes some milliseconds
_ROW_BYTES: Final = 8  # what a visible row costs, since the rows themselves are shared
UNKNOWN: Final = "ACL not found"
_UNLISTED: Final = "none: it has no rule, so that nobody may do it"
_INSIDE: Final = "none: only nodes ask this"


class _Seen:
    """The part of an answer that tokens with the same rights may see. It is kept with the whole answer."""

    __slots__ = ("answer", "lacks")

    def __init__(self, answer: Answer[Any], lacks: Iterable[Need]) -> None:
        self.answer, self.lacks = answer, tuple(map(str, lacks))


class GuardedRegistry(Registry):
    """A registry that refuses or hides what its caller has no right to. It consists of the parts of the whole one."""

    def __init__(self, whole: Registry, access: "Access", caller: "AclCaller") -> None:
        vars(self).update(vars(whole))
        self._whole, self._access, self.caller = whole, access, caller
        self.holder: Any = None  # what a front door keeps with it

    @property
    def whole(self) -> Registry:
        """The registry without the check of rights, for what an answer does not show."""
        return self._whole

    @property
    def is_guarded(self) -> bool:
        """Return True."""
        return True

    @property
    def accessor(self) -> str:
        """The accessor of the token."""
        return self.caller.accessor

    @property
    def expires(self) -> bool:
        """Whether the token ends at some time."""
        return self.caller.expires_ns > 0

    def refresh(self) -> None:
        """Take the present rights of the token. Raises Refused (403) if it does not exist any more."""
        caller = self.caller
        if caller.changed != self._access.acl.changed or self._access.is_over(caller.expires_ns):
            self.caller = self._access.caller(caller.secret, caller.client, caller.kind)

    def _judge(self) -> Judge:
        return Judge(self.caller.rights, self.caller.strict)

    def _note(self, lacks: Collection[object]) -> None:
        if lacks:
            self._access.missing.note(self.caller.who, self.caller.accessor, tuple(map(str, lacks)))

    def require(self, resource: str, access: str, name: str = "") -> None:
        """Raise Denied unless the token has the right."""
        judge = self._judge()
        try:
            judge.require(resource, access, name)
        finally:
            self._note(judge.lacks)

    def may(self, resource: str, access: str, name: str = "") -> bool:
        """Return whether the token has the right."""
        judge = self._judge()
        is_allowed = judge.may(resource, access, name)
        self._note(judge.lacks)
        return is_allowed

    def on_behalf(self, secret: str) -> Registry:
        """Return the registry as the token with that secret may use it."""
        return self._access.enter(secret, self.caller.client)

    @property
    def rights(self) -> Hashable:
        """The present rights of the token. Raises Refused (403) if it does not exist any more."""
        self.refresh()
        return self.caller.rights, self.caller.strict

    def visible(self, changes: Sequence[Change]) -> tuple[Sequence[Change], Collection[object]]:
        """Return the changes that the token may see, and the rights that it lacks for the others."""
        judge = self._judge()
        return [seen for change in changes for seen in visible_parts(judge, change)], judge.lacks

    def note_missing(self, lacks: Collection[object]) -> None:
        """Count missing rights for the token."""
        self._note(lacks)

    async def authorize(self, command: Command) -> None:
        """Raise Denied unless the token may write the command."""
        rule, judge = COMMANDS.get(type(command)), self._judge()
        if rule is None:
            raise Denied(_UNLISTED)
        if type(command) in LOOKS_UP:  # What was written at another node a moment ago counts too.
            await self._reader.read(Nothing(), _DEFAULT_READ)
        try:
            rule(judge, self.state, command)
        finally:
            self._note(judge.lacks)

    async def write(
        self,
        command: Command,
        *,
        request_id: bytes | None = None,
        as_leader: bool = False,
        timing: WriteTiming | None = None,
    ) -> Ok:
        """Replicate a command if the token may write it. See `Registry.write`."""
        if request_id is not None:  # The same request of another token is another one.
            request_id = hashlib.sha256(request_id + self.caller.accessor.encode()).digest()[:16]
        try:
            await self.authorize(command)
        except Denied:  # A repeated request gets its first result, even if what gave the right is gone.
            if request_id is None or not self.state.remembers(request_id):
                raise
        written = await self._whole.write(command, request_id=request_id, as_leader=as_leader, timing=timing)
        if type(command) is Transaction and isinstance(written.value, bytes) and written.value:
            judge = self._judge()
            outcome, _ = await _judged(QUERIES[TransactionRead], judge, decode_outcome(written.value))
            self._note(judge.lacks)
            return Ok(written.index, encode_outcome(cast("TxnOutcome", outcome)))
        return written

    async def tell_leader(self, kind: str, payload: object) -> object:
        """Send a message to the leader if the token may do what it asks for."""
        rule, judge = MESSAGES.get(kind), self._judge()
        if rule is None:
            raise Denied(_UNLISTED)
        try:
            rule(judge, self.state, payload)
        finally:
            self._note(judge.lacks)
        return await self._whole.tell_leader(kind, payload)

    def _admitted(self, query: "StateQuery[Any]") -> tuple[Shown, Judge]:
        """Return how to judge the answer. Raises Denied if the token may not even ask."""
        shown, judge = QUERIES.get(type(query)), self._judge()
        if shown is None or shown.form == "inside":
            raise Denied(_UNLISTED if shown is None else _INSIDE)
        if shown.before is not None:
            try:
                shown.before(judge, self.state, query)
            finally:
                self._note(judge.lacks)
        return shown, judge

    def read(
        self, query: "StateQuery[T]", options: ReadOptions = _DEFAULT_READ
    ) -> Coroutine[Any, Any, Answer[T]]:
        """Answer a query with what the token may see. A blocking read is judged by the rights at its end."""
        caller = self.caller
        if isinstance(query, KVGet) and caller.strict is None and caller.rights.level("key", query.key):
            verdict = VERDICT.get()
            if verdict is not None:
                verdict.note((str(Need("key", "read", query.key)),))
            return self._reader.read(query, options)  # the most frequent read, at the least cost
        return self._read(query, options)

    async def _read(self, query: "StateQuery[T]", options: ReadOptions) -> Answer[T]:
        shown = QUERIES.get(type(query))
        lacks: Collection[object] = ()
        if shown is None or shown.before is not None or shown.form == "inside":
            shown, judge = self._admitted(query)
            lacks = judge.lacks
        if shown.by_service and not self.may("service", "read", cast("Any", query).name):
            _tell_hidden((str(Need("service", "read", cast("Any", query).name)),), hides=True)
            return Answer(1, cast("T", ()), known_leader=False, filtered=True)
        if lacks or not shown.resources <= self.caller.open:
            options = replace(options, sharing=None)  # Each request counts.
        answer = await self._reader.read(query, options)
        if lacks:
            answer.repeat = None  # Each request counts.
        if shown.row is None:
            return answer
        self.refresh()  # The rights may have changed while it waited.
        caller = self.caller
        if shown.resources <= caller.open:
            return answer
        seen = answer.encodings.get(caller.rights)
        if not isinstance(seen, _Seen):
            seen = await self._see(shown, answer)
        # Requests without a token are equal too if they come from different clients, which are counted apart.
        repeat = answer.repeat if caller.secret else None
        if seen.lacks:
            note = partial(self._access.missing.note, caller.who, caller.accessor, seen.lacks)
            note()
            if repeat is not None:
                repeat.note = note
            _tell_hidden(seen.lacks, hides=bool(answer.value) and not seen.answer.value)
        if shown.refuses and seen.answer.value is None and answer.value is not None:
            raise Denied(seen.lacks[0])
        visible, filtered = seen.answer, seen.answer.filtered and caller.has_token
        contact = answer.known_leader, answer.last_contact_ms
        return Answer(visible.index, visible.value, *contact, visible.encodings, filtered, repeat)

    async def _see(self, shown: Shown, answer: Answer[Any]) -> _Seen:
        """Judge an answer, and keep the result with it for all tokens with the same rights."""
        judge = self._judge()
        value, filtered = await _judged(shown, judge, answer.value)
        encodings = answer.encodings.within(judge.rights)
        seen = _Seen(Answer(answer.index, value, encodings=encodings, filtered=filtered), judge.lacks)
        rows = len(value) if isinstance(value, tuple | dict) else 1
        answer.encodings.keep(judge.rights, seen, rows * _ROW_BYTES)
        return seen

    def local(self, query: "StateQuery[T]") -> Found[T]:
        """Answer a query from the local copy with what the token may see."""
        shown, judge = self._admitted(query)
        found = self._whole.local(query)
        if shown.row is None or shown.resources <= judge.open:
            return found
        value, _ = _judged_now(shown, judge, found.value)
        self._note(judge.lacks)
        if value is None and found.value is not None and shown.refuses:
            raise Denied(str(judge.lacks[0]))
        return Found(found.index, cast("T", value))


def _tell_hidden(lacks: Iterable[str], *, hides: bool) -> None:
    """Tell the audit log of rights that an answer lacked. `hides`: nothing is left of it."""
    verdict = VERDICT.get()
    if verdict is not None:
        verdict.note(lacks, hides=hides)


class StrangersRegistry(GuardedRegistry):
    """The registry on behalf of a token that does not exist.

    It refuses every use, but not before a handler has refused a malformed request.
    """

    def __init__(self, whole: Registry, access: "Access", caller: "AclCaller", status: int) -> None:
        """`status` is that of the refusals. `caller` has no rights, but the node may answer in its name."""
        super().__init__(whole, access, caller)
        self._refusal = Refused(status, UNKNOWN)

    async def read(self, query: "StateQuery[T]", options: ReadOptions = _DEFAULT_READ) -> Answer[T]:
        """Raise Refused."""
        raise self._refusal

    @property
    def accessor(self) -> str:
        """Raise Refused."""
        raise self._refusal

    def _judge(self) -> Judge:
        raise self._refusal


async def _judged(shown: Shown, judge: Judge, value: Any) -> tuple[object, bool]:
    """Return the visible part of an answer, and whether something is hidden. Long answers take several turns."""
    if isinstance(value, TxnOutcome):
        results, is_filtered = await _judged(replace(shown, form="rows"), judge, value.results)
        return replace(value, results=cast("Any", results)), is_filtered
    if shown.form == "one" or isinstance(value, Mapping) or not value:
        return _judged_now(shown, judge, value)
    kept: list[object] = []
    assert shown.row is not None
    count = 0
    for count, row in enumerate(value, 1):
        visible = shown.row(judge, row)
        if visible is not None:
            kept.append(visible)
        if count % _AT_ONCE == 0:
            await asyncio.sleep(0)
    return tuple(kept), len(kept) < count


def _judged_now(shown: Shown, judge: Judge, value: Any) -> tuple[object, bool]:
    row = shown.row
    assert row is not None
    if shown.form == "one":
        visible = None if value is None else row(judge, value)
        return visible, visible is None and value is not None
    rows: Iterable[Any] = value.items() if isinstance(value, Mapping) else value
    judged = [row(judge, one) for one in rows]
    kept = [one for one in judged if one is not None]
    if isinstance(value, Mapping):
        return dict(cast("list[tuple[str, object]]", kept)), len(kept) < len(judged)
    return tuple(kept), len(kept) < len(judged)

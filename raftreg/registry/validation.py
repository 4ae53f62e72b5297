"""Validates values against the rules for their keys before they are proposed. See `raftreg.state.configuration`."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace

from raftreg.clock import SystemClock
from raftreg.errors import Overloaded, Refused
from raftreg.formats.documents import AUTO, DocumentValidator, InvalidDocument, format_of
from raftreg.formats.validation_worker import InvalidSchema, validate
from raftreg.registry.read_cache import ReadOptions
from raftreg.registry.reads import Reader
from raftreg.registry.writes import attempt_id
from raftreg.state import State
from raftreg.state.commands import (
    Command,
    Failed,
    KeyRulesChanged,
    KVLock,
    KVSet,
    KVUnlock,
    Ok,
    OperationError,
    Result,
    Transaction,
)
from raftreg.state.configuration.rollouts import KeyChange, RolloutEnd, RolloutStart
from raftreg.state.configuration.ruled_writes import KEY_WRITES, KVRollback, RuledWrite, has_rule
from raftreg.state.configuration.rules import Author, KeyRule, RuleDelete, RuleSet
from raftreg.state.queries import Nothing
from raftreg.state.tombstones import as_name

RULES_INDEX_COMMANDS: Final = (KVRollback, RolloutStart, RolloutEnd)
_RULE_CHANGES: Final = (RuleSet, RuleDelete)
_VALIDATIONS_MAX: Final = 8  # of one write, while the rules keep changing
_INLINE_BYTES: Final = 4096  # of JSON without a schema, which takes up to a millisecond
_JSON: Final = DocumentValidator("json")
# Each thread waits for one worker process, so this also limits their number.
_THREADS: Final = ThreadPoolExecutor(2, "validation")
_SLICE_S: Final = 0.05  # After this long, a batch of values lets other requests use its worker.
_REASON: Final = re.compile(r'(invalid value for key .*?"): .*', re.DOTALL)
_NO_EXTENSION: Final = (
    "the rule has a schema, so the key must end in .json, .yaml, .yml, .toml or .properties"
)

Candidate = tuple[int, str, bytes, KeyRule]  # position in the command, key, value, rule


class InvalidValues(Refused):
    """Rules rejected values. `errors` has the position of each in its command."""

    def __init__(self, errors: Sequence[OperationError]) -> None:
        super().__init__(400, errors[0].what)
        self.errors = tuple(errors)


def without_values(text: str) -> str:
    """Cut an error message for a log: the reason why a rule rejected a value may quote it, and values hold secrets."""
    return _REASON.sub(r"\1", text)


def needs_rules(state: State, command: Command) -> bool:
    """Return whether the command has to name the rules that it was validated against."""
    if type(command) in KEY_WRITES:
        return bool(state.kv_rules.rules) and has_rule(state.kv_rules.index, command)
    return type(command) in RULES_INDEX_COMMANDS


def with_author(command: Command, author: Author) -> Command:
    """Add the author to a change of a rule. Other commands get it from `with_rules`, or have none."""
    return replace(command, author=author) if isinstance(command, _RULE_CHANGES) else command


def with_rules(command: Command, rules_index: int, author: Author) -> Command:
    if isinstance(command, RULES_INDEX_COMMANDS):
        return replace(command, rules_index=rules_index, author=author)
    return RuledWrite.of(command, rules_index, author)


async def check_rule(rule: KeyRule) -> None:
    """Raise Refused (400) if the schema of the rule cannot be used."""
    try:
        if rule.schema:
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(_THREADS, validate, "json", rule.schema, None)
    except InvalidSchema as error:
        raise Refused(400, f"Invalid Schema: {error}") from None


class ValueValidator:
    """Validates small JSON values without a schema on the event loop, and all others in worker processes."""

    def __init__(self) -> None:
        # A rule uses one worker at a time, so that its expensive values do not delay those of other rules.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by prefix

    async def errors_of(self, state: State, command: Command) -> list[OperationError]:
        """Validate the values of a command against the rules that the state has at the time of the call."""
        found = state.kv_rules.index.find
        values = [(place, key, value, found(as_name(key))) for place, key, value in _values(state, command)]
        return await self.errors([(*row, rule) for *row, rule in values if rule is not None and rule.format])  # type: ignore[misc]

    async def errors(self, candidates: Sequence[Candidate]) -> list[OperationError]:
        """Return an error for each invalid value. Raises Overloaded if a worker process fails."""
        # Tools create empty keys as folders.
        candidates = [one for one in candidates if one[2] or not one[1].endswith("/")]
        reasons: list[str] = []
        if sum([len(value) for _, _, value, _ in candidates]) <= _INLINE_BYTES and all(
            rule.format == "json" and not rule.schema for *_, rule in candidates
        ):
            reasons = [_json_error(value) for _, _, value, _ in candidates]
        while rest := candidates[len(reasons) :]:
            async with self._locks.setdefault(rest[0][3].prefix, asyncio.Lock()):
                reasons += await asyncio.get_running_loop().run_in_executor(_THREADS, _validate_slice, rest)
        return [
            OperationError(place, f"invalid value for key {json.dumps(key, ensure_ascii=False)}: {reason}")
            for (place, key, _, _), reason in zip(candidates, reasons, strict=True)
            if reason
        ]


class RuledWriter:
    """Validates a command before it is replicated, and again if the rules change before it is applied."""

    def __init__(self, state: State, validator: ValueValidator, reader: Reader) -> None:
        self._state = state
        self._validator = validator
        self._reader = reader

    async def write(
        self,
        command: Command,
        request_id: bytes | None,
        author: Author,
        replicate: Callable[[Command, bytes | None], Awaitable[Result]],
    ) -> Ok:
        """Return the result of `replicate`, or raise its rejection. Raises InvalidValues if a rule rejects a value."""
        state = self._state
        for _ in range(_VALIDATIONS_MAX):
            if request_id is not None:
                request_id = attempt_id(state, request_id, KeyRulesChanged)
            validated = with_author(command, author)
            if needs_rules(state, command):
                rules_index = state.kv_rules.changed
                # A request that was applied gets its first result, whatever the rules say now.
                is_retry = request_id is not None and state.remembers(request_id)
                if not is_retry and not await self._is_valid(command):
                    continue
                validated = with_rules(command, rules_index, author)
            result = await replicate(validated, request_id)
            if not isinstance(result, Failed):
                return result
            if not isinstance(result.error(), KeyRulesChanged):
                raise result.error()
        raise Overloaded("the rules for keys kept changing: try again")

    async def _is_valid(self, command: Command) -> bool:
        """Raise InvalidValues if the current rules reject a value. Return False if outdated rules did."""
        rules_index = self._state.kv_rules.changed
        errors = await self._validator.errors_of(self._state, command)
        if errors:
            # This node may lag, so catch up before rejecting.
            await self._reader.read(Nothing(), ReadOptions())
            if self._state.kv_rules.changed == rules_index:
                raise InvalidValues(errors)
        return not errors


def _json_error(value: bytes) -> str:
    try:
        _JSON.check(value)
    except InvalidDocument as error:
        return str(error)
    return ""


def _validate_slice(candidates: Sequence[Candidate]) -> list[str]:
    """Return the error, or "", for each of the first candidates that have the same rule. Blocks."""
    now = SystemClock().now
    reasons: list[str] = []
    end = now() + _SLICE_S
    first_rule = candidates[0][3]
    for _, key, value, rule in candidates:
        if reasons and (rule.prefix != first_rule.prefix or now() > end):
            break
        format_name = format_of(key) if rule.format == AUTO else rule.format
        if not format_name:
            reasons.append(_NO_EXTENSION if rule.schema else "")
            continue
        try:
            reasons.append(validate(format_name, rule.schema, value))
        except InvalidSchema as error:  # Another release or a backup has stored the rule.
            text = f"This node cannot use the schema of a rule; set the rule again: {error}"
            raise Refused(500, text) from None
    return reasons


def _values(state: State, command: Command) -> Iterator[tuple[int, str, bytes]]:
    """Yield the values that the command stores, each with its position and key."""
    changes: Sequence[KeyChange] = ()
    match command:
        case KVSet() | KVLock() | KVUnlock():
            yield 0, command.key, command.value
        case Transaction():
            for place, step in enumerate(command.operations):
                if step.kv is not None and step.verb in ("set", "cas", "lock", "unlock"):
                    yield place, step.kv.key, step.kv.value
        case KVRollback(force=False):
            changes = command.changes
        case RolloutStart():
            changes = command.rollout.changes
        case RolloutEnd(promote=True):
            rollout = state.kv_rollouts.rollouts.get(command.id)
            changes = () if rollout is None else rollout.changes
    yield from ((place, one.key, one.value) for place, one in enumerate(changes) if one.value is not None)

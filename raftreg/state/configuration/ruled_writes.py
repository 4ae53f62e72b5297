"""Writes to keys that have a rule. They create versions, and abort the rollouts of their keys.

The state machine never validates values, so a later release may parse them differently and still replay an old log.
The node that receives a write validates it (`raftreg.registry.validation`) and names the rules that it used.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Any, Final

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model import KVEntry
from raftreg.state.changes import Changes
from raftreg.state.check_and_set import check_cas
from raftreg.state.commands import (
    RULES_CHANGED,
    Command,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVSet,
    KVUnlock,
    Transaction,
    command_type,
)
from raftreg.state.configuration.history import (
    DELETED_MAX,
    KeyHistory,
    KeyVersion,
    VersionKind,
    is_lock,
    shared_author,
    unwritten_history,
)
from raftreg.state.configuration.history_gaps import gap_of
from raftreg.state.configuration.rollouts import KeyChange, RolloutEnd, RolloutStart
from raftreg.state.configuration.rules import NOBODY, Author, RuleDelete, RuleIndex, RuleSet, outermost
from raftreg.state.feature import COMMAND_CHECKS, CROSS_TABLE_HANDLERS
from raftreg.state.machine import State, apply_to_core
from raftreg.state.ordered_table import Range, end_of
from raftreg.state.tables import StateTables
from raftreg.state.tombstones import as_name, as_text
from raftreg.state.transactions import KV_WRITES
from raftreg.state.wire import decode_outcome
from raftreg.structs import LATER
from raftreg.versions import HISTORY_GAPS, KEY_RULES, ROLLOUT_EVIDENCE

_FIELD_OF: Final[dict[type, str]] = {
    KVSet: "set",
    KVDelete: "delete",
    KVDeleteTree: "delete_tree",
    KVLock: "lock",
    KVUnlock: "unlock",
    Transaction: "transaction",
}
KEY_WRITES: Final = frozenset(_FIELD_OF)


@command_type(46, level=KEY_RULES)
class RuledWrite(Command, frozen=True):
    """Exactly one ordinary command that writes a key with a rule. Result: that of the command.

    Rejected with RULES_CHANGED unless `rules_index` is the index of the last change to any rule.
    """

    rules_index: int
    author: Author
    set: KVSet | None = None
    delete: KVDelete | None = None
    delete_tree: KVDeleteTree | None = None
    lock: KVLock | None = None
    unlock: KVUnlock | None = None
    transaction: Transaction | None = None
    may_read = True

    @classmethod
    def of(cls, command: Command, rules_index: int, author: Author) -> "RuledWrite":
        field: dict[str, Any] = {_FIELD_OF[type(command)]: command}
        return cls(rules_index, author, **field)

    @property
    def command(self) -> Command:
        inner = self.set or self.delete or self.delete_tree or self.lock or self.unlock
        return inner or self.transaction or Transaction(())

    def check_depth(self) -> None:
        self.command.check_depth()


@command_type(47, level=KEY_RULES)
class KVRollback(Command, frozen=True):
    """Change several keys at once. Result: bool, False if the `cas` of one does not match.

    `force` skips validation. For `rules_index` see `RuledWrite`. `overruled` has further keys whose rollouts it aborts,
    from ROLLOUT_EVIDENCE on.
    """

    changes: tuple[KeyChange, ...]
    force: bool = False
    rules_index: int = 0
    author: Author = NOBODY
    overruled: Annotated[tuple[str, ...] | None, LATER] = None


def unwrapped(command: Command) -> Command:
    return command.command if type(command) is RuledWrite else command


def targets_of(command: Any) -> tuple[list[bytes], list[bytes]]:
    """Return the keys that one of the KEY_WRITES may change, and the prefixes that it deletes."""
    if type(command) is KVDeleteTree:
        return [], [as_name(command.prefix)]
    if type(command) is not Transaction:
        return [as_name(command.key)], []
    steps = [step for step in command.operations if step.kv is not None and step.verb in KV_WRITES]
    names = [(as_name(step.kv.key), step.verb == "delete-tree") for step in steps if step.kv is not None]
    return [name for name, is_tree in names if not is_tree], [name for name, is_tree in names if is_tree]


def has_rule(rules: RuleIndex, command: Command) -> bool:
    """Return whether one of the KEY_WRITES may change a key that has a rule."""
    names, prefixes = targets_of(command)
    return any(map(rules.find, names)) or any(map(rules.covered, prefixes))


def _check_without_rule(state: StateTables, command: Command) -> None:
    if state.kv_rules.rules and has_rule(state.kv_rules.index, command):
        raise Refused(409, RULES_CHANGED)


def check_rules_index(state: StateTables, rules_index: int) -> None:
    if rules_index != state.kv_rules.changed:
        raise Refused(409, RULES_CHANGED)


def history_of(state: StateTables, name: bytes, entry: KVEntry | None) -> KeyHistory:
    """Return the stored history of a key, or a new one without versions."""
    history = state.kv_history.get(name)
    if history is not None:
        return history
    if entry is not None:
        return KeyHistory(entry.key, entry.modify_index)
    since = state.kv.tombstones.index(name)
    rule = state.kv_rules.index.find(name)
    if rule is not None:  # A later deletion would have left a history.
        since = min(since, max(state.kv_history.floor, rule.since))
    return KeyHistory(as_text(name), since)


def _with_old_entry(state: StateTables, history: KeyHistory, name: bytes, old: KVEntry | None) -> KeyHistory:
    """Add the entry that a write replaces to the history, if that lacks it. From the feature level HISTORY_GAPS on."""
    if old is None or (is_lock(old) and not history.exists):
        return history
    if history.versions:
        return history.with_entry(old, state.times)
    return unwritten_history(old, state.kv_rules.index.find(name), state.kv_history.floor, state.times)


def _versions_before_gaps(
    state: StateTables, history: KeyHistory, old: KVEntry | None, new: KVEntry | None
) -> tuple[KeyHistory, bool]:
    """Like `_versions`, below the feature level HISTORY_GAPS: no change under a lock gets a version."""
    was_held = old is not None and old.session is not None
    is_held = new is not None and new.session is not None
    if not was_held and not (is_held and old is not None and old.lock_index):
        history = history.with_entry(old, state.times)
    return history, not was_held and not is_held


def _versions(
    state: StateTables, history: KeyHistory, name: bytes, old: KVEntry | None, new: KVEntry | None
) -> tuple[KeyHistory, bool]:
    """Return the history up to the old entry, and whether the new entry gets a version."""
    if state.level < HISTORY_GAPS:
        return _versions_before_gaps(state, history, old, new)
    history = _with_old_entry(state, history, name, old)
    if new is None:
        return history, False
    if history.exists:
        is_locking = new.session is not None or (old is not None and old.session is not None)
        return history, not (is_locking and history.versions[-1].matches(new))
    if old is not None and not history.versions:
        rule = state.kv_rules.index.find(name)
        since = unwritten_history(old, rule, state.kv_history.floor, state.times).since
        history = KeyHistory(history.key, since)
    return history, not is_lock(new)


class _Recorder:
    """Captures keys before a command changes them, and afterwards creates one version for each changed key."""

    __slots__ = ("_before", "_state", "_trees")

    def __init__(self, state: StateTables, names: Iterable[bytes], prefixes: Sequence[bytes] = ()) -> None:
        self._state = state
        rules = state.kv_rules.index
        entries = state.kv.entries
        self._before: dict[bytes, tuple[KVEntry | None, KeyHistory, int]] = {}
        for name in names:
            if (rule := rules.find(name)) is not None:
                entry = entries.get(name)
                self._before[name] = entry, history_of(state, name, entry), rule.history
        self._trees: list[tuple[bytes, Range[KVEntry]]] = []
        for prefix in outermost(prefixes) if prefixes else ():
            self._trees += [(part, entries.under(part)) for part in rules.covered(prefix)]

    def finish(self, changes: Changes, author: Author, kind: VersionKind | None = None) -> None:
        state = self._state
        author = shared_author(author)
        index = changes.index
        table = state.kv_history
        entries = state.kv.entries
        after = [(name, entries.get(name), *before) for name, before in self._before.items()]
        changed = [row for row in after if row[1] is not row[2]]
        together = len(changed) + sum([len(found.rows) for _, found in self._trees])
        deletion = KeyVersion(index, changes.time, kind or "delete", author, 0, None, together)
        if self._trees:
            self._delete_trees(changes, deletion)
        for name, new, old, history, earlier_max in changed:
            history, gets_version = _versions(state, history, name, old, new)
            if new is not None and gets_version:
                version = KeyVersion(
                    index, changes.time, kind or "set", author, new.flags, new.value, together
                )
                history = history.with_version(version)
            if not history.exists:
                continue
            if new is None:
                if name in table.live:
                    table.live.remove(name)
                table.put_deleted(name, history.with_version(deletion).trimmed(earlier_max), state.level)
            else:
                table.put(name, history.trimmed(earlier_max))
        changes.records[:] = [
            (*record, author) if self._is_recorded(record) else record for record in changes.records
        ]

    def _is_recorded(self, record: tuple[Any, ...]) -> bool:
        match record:
            case ("key", _action, key, *_):
                return as_name(key) in self._before
            case ("tree", _action, prefix, *_):
                return bool(self._state.kv_rules.index.covered(as_name(prefix)))
        return False

    def _delete_trees(self, changes: Changes, deletion: KeyVersion) -> None:
        """Visit only as many keys as keep their histories, however many were deleted."""
        state = self._state
        table = self._state.kv_history
        last: list[tuple[bytes, KVEntry]] = []
        stored: dict[bytes, KeyHistory] = {}
        gaps = []
        for prefix, found in reversed(self._trees):
            room = DELETED_MAX - len(last)
            removed = table.remove_between(changes, prefix, end_of(prefix))
            first = max(0, len(found.rows) - room)
            first_stored = max(0, len(removed.rows) - room)
            last[:0] = zip(found.names[first:], found.rows[first:], strict=True)
            stored.update(zip(removed.names[first_stored:], removed.rows[first_stored:], strict=True))
            if first and state.level >= HISTORY_GAPS:
                gaps.append(gap_of(found.names[0], found.names[first - 1], 0, changes.index))
            elif first:
                table.floor = changes.index
        if gaps:
            table.add_gaps(gaps)
        closed = {}
        size = deletion.size()
        find_rule = state.kv_rules.index.find
        for name, entry in last:
            history = stored.get(name) or table.deleted.get(name) or KeyHistory(entry.key, entry.modify_index)
            if state.level >= HISTORY_GAPS:
                history = _with_old_entry(state, history, name, entry)
            elif entry.session is None:
                history = history.with_entry(entry, state.times)
            if (rule := find_rule(name)) is not None and name not in self._before and history.exists:
                closed[name] = history.closed(deletion, size, rule.history)
        table.put_all_deleted(changes, closed, state.level)


def write(state: State, changes: Changes, command: RuledWrite) -> object:
    """Apply the wrapped command, and record what it changed."""
    check_rules_index(state, command.rules_index)
    inner = command.command
    names, prefixes = targets_of(inner)
    recorder = _Recorder(state, names, prefixes)
    staged = {name: _content(state, name) for name in _staged_values(state, names, tuple(prefixes))}
    result = apply_to_core(state, changes, inner)
    if changes.records:
        recorder.finish(changes, command.author)
    if staged and state.level >= ROLLOUT_EVIDENCE:
        # Deleting a tree also overrules the keys that a rollout would create in it.
        trees = tuple(map(as_name, changes.deleted("tree")))
        changed = [
            name for name, old in staged.items() if old != _content(state, name) or name.startswith(trees)
        ]
        _abort_rollouts(state, changes, changed, "was written")
    elif staged and result and not (type(result) is bytes and decode_outcome(result).errors):
        _abort_rollouts(state, changes, staged, "was written")
    return result


def _content(state: StateTables, name: bytes) -> tuple[bytes, int, str | None] | None:
    entry = state.kv.entries.get(name)
    return None if entry is None else (entry.value, entry.flags, entry.session)


def _staged_values(
    state: StateTables, names: Iterable[bytes], prefixes: tuple[bytes, ...] = ()
) -> Iterator[bytes]:
    staged = state.kv_rollouts.staged
    yield from (name for name in names if name in staged)
    if prefixes:
        yield from (name for name in staged if name.startswith(prefixes))


def _abort_rollouts(state: StateTables, changes: Changes, names: Iterable[bytes], what: str) -> None:
    table = state.kv_rollouts
    for name in sorted(names):
        if name in table.staged:
            table.end(changes, table.rollouts[table.staged[name]], f'the key "{as_text(name)}" {what}')


def _change_all(
    state: StateTables, changes: Changes, key_changes: Sequence[KeyChange], author: Author, kind: VersionKind
) -> None:
    recorder = _Recorder(state, [as_name(change.key) for change in key_changes])
    for change in key_changes:
        if change.value is None:
            state.kv.delete(changes, KVDelete(change.key))
        else:
            state.kv.set(changes, KVSet(change.key, change.value, change.flags))
    recorder.finish(changes, author, kind)


def stale_keys(state: StateTables, key_changes: Iterable[KeyChange]) -> list[str]:
    """Return the keys whose modify_index differs from the `cas` of their change."""
    found = ((change, state.kv.get(change.key)) for change in key_changes)
    return [change.key for change, entry in found if change.cas != (entry.modify_index if entry else 0)]


def roll_back(state: StateTables, changes: Changes, command: KVRollback) -> bool:
    check_rules_index(state, command.rules_index)
    if stale_keys(state, command.changes):
        return False
    _change_all(state, changes, command.changes, command.author, "rollback")
    names = [*(as_name(change.key) for change in command.changes), *map(as_name, command.overruled or ())]
    _abort_rollouts(state, changes, _staged_values(state, names), "was rolled back")
    return True


def start_rollout(state: StateTables, changes: Changes, command: RolloutStart) -> str:
    check_rules_index(state, command.rules_index)
    for change in command.rollout.changes:
        if state.kv_rules.index.find(as_name(change.key)) is None:
            raise Refused(
                400, f'The key "{change.key}" has no rule. Create one with: raftreg kv rule set PREFIX'
            )
        entry = state.kv.get(change.key)
        if entry is not None and entry.session is not None and state.level >= ROLLOUT_EVIDENCE:
            raise Refused(409, f'A session holds the lock on "{change.key}". Wait until it is released.')
    return state.kv_rollouts.start(changes, replace(command.rollout, author=command.author), state)


def end_rollout(state: StateTables, changes: Changes, command: RolloutEnd) -> bool:
    rollout = state.kv_rollouts.find_running(command.id)
    if command.cas is not None and command.cas != rollout.modify_index:
        return False
    author = command.author
    if command.promote:
        check_rules_index(state, command.rules_index)
        entries = [(change, state.kv.get(change.key)) for change in rollout.changes]
        key_changes = [replace(change, flags=entry.flags if entry else 0) for change, entry in entries]
        writer = author if author.who or author.accessor else rollout.author
        _change_all(
            state, changes, key_changes, replace(writer, why=author.why or rollout.author.why), "promote"
        )
    manual_reason = f"{'promoted' if command.promote else 'aborted'} by {author.who or 'request'}"
    reason = command.reason or (f"{manual_reason}: {author.why}" if author.why else manual_reason)
    state.kv_rollouts.end(changes, rollout, reason, promoted=command.promote)
    return True


def set_rule(state: StateTables, changes: Changes, command: RuleSet) -> bool:
    prefix = as_name(command.rule.prefix)
    tombstones = state.kv.tombstones
    unrecorded_index = changes.index
    if state.level >= HISTORY_GAPS and state.kv_rules.index.find(prefix) is None:
        # Tombstones and the indexes of entries do not outlast other deletions and a restore, so note what they show.
        unrecorded_index = tombstones.newest_since(
            prefix, max(tombstones.floor, state.kv.entries.under(prefix).newest)
        )
    return state.kv_rules.set(changes, command, unrecorded_index)


def delete_rule(state: StateTables, changes: Changes, command: RuleDelete) -> bool:
    prefix = as_name(command.prefix)
    rules = state.kv_rules.index
    table = state.kv_history
    rule = state.kv_rules.rules.get(prefix)
    check_cas(command.cas, rule)
    if rule is None:
        return True
    for begin, end in rules.own_ranges(prefix):
        table.remove_between(changes, begin, end)
    table.remove_deleted(changes, [name for name in table.deleted if rules.find(name) is rule])
    state.kv_rules.remove(changes, command)
    keys_without_rule = [
        name for name in _staged_values(state, (), (prefix,)) if state.kv_rules.index.find(name) is None
    ]
    _abort_rollouts(state, changes, keys_without_rule, "has no rule any more")
    return True


COMMAND_CHECKS.update(dict.fromkeys(KEY_WRITES, _check_without_rule))
CROSS_TABLE_HANDLERS.update(
    {
        RuledWrite: write,
        RuleSet: set_rule,
        RuleDelete: delete_rule,
        KVRollback: roll_back,
        RolloutStart: start_rollout,
        RolloutEnd: end_rollout,
    }
)

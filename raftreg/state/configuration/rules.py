"""Rules for key prefixes: how many versions to keep, and which values are valid. `ruled_writes` enforces them."""

from collections.abc import Iterable, Iterator
from typing import Annotated, Final, Literal

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model.keys import HISTORY_DEFAULT
from raftreg.state.changes import DELETE, SET, Changes, Topic
from raftreg.state.check_and_set import check_cas, levels_of_cas
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import Feature
from raftreg.state.ordered_table import end_of
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import HeaderCounter, record_section
from raftreg.state.sizes import SizedDict
from raftreg.state.tombstones import as_name
from raftreg.structs import LATER, TableRow
from raftreg.versions import KEY_RULES, RULE_FORMATS

RULES: Final[Topic] = ("kv-rules", "")
RULES_MAX: Final = 1000


class KeyRule(TableRow, frozen=True):
    """`history` is the number of earlier versions to keep. `schema` is a JSON Schema as text, or "".

    All changes to the rule's keys after the index `since` have been recorded.
    """

    prefix: str
    history: int = HISTORY_DEFAULT
    format: Literal["", "json", "yaml", "toml", "properties", "auto"] = ""
    schema: str = ""
    since: int = 0
    modify_index: int = 0

    def needed_levels(self) -> Iterator[tuple[str, int]]:
        if self.format in ("properties", "auto"):
            yield f"a rule with the format {self.format}", RULE_FORMATS


class Author(TableRow, frozen=True):
    """Who made a change, why, from which IP address, and with which token."""

    who: str = ""
    why: str = ""
    address: str = ""
    accessor: str = ""


NOBODY: Final = Author()


@command_type(40, level=KEY_RULES)
class RuleSet(Command, frozen=True):
    """Create or replace the rule for a prefix. Result: True."""

    rule: KeyRule
    author: Author = NOBODY
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterator[tuple[str, int]]:
        yield from self.rule.needed_levels()
        yield from levels_of_cas(self.cas)


@command_type(41, level=KEY_RULES)
class RuleDelete(Command, frozen=True):
    """Remove a rule with the histories of its keys. Result: True, also if it does not exist."""

    prefix: str
    author: Author = NOBODY
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


class RuleIndex:
    """An immutable set of rules that finds the one for a key."""

    def __init__(self, rules: dict[bytes, KeyRule]) -> None:
        self._rules = rules
        self._lengths = sorted(set(map(len, rules)), reverse=True)

    def find(self, name: bytes) -> KeyRule | None:
        """Return the rule with the longest matching prefix."""
        for length in self._lengths:
            if (rule := self._rules.get(name[:length])) is not None:
                return rule
        return None

    def covered(self, prefix: bytes) -> list[bytes]:
        """Return sorted, disjoint prefixes that hold exactly the keys under `prefix` that have a rule."""
        return [prefix] if self.find(prefix) else outermost(self._prefixes_under(prefix))

    def recorded_since(self, prefix: bytes) -> int:
        """Return the highest `since` of the rules that apply to keys under the prefix, or 0."""
        rules = [self.find(prefix), *(self._rules[name] for name in self._prefixes_under(prefix))]
        return max((rule.since for rule in rules if rule is not None), default=0)

    def own_ranges(self, prefix: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the ranges of names under the prefix to which no longer rule applies. None is the end of all names."""
        begin = prefix
        for inner in outermost(self._prefixes_under(prefix)):
            yield begin, inner
            if (after := end_of(inner)) is None:
                return
            begin = after
        yield begin, end_of(prefix)

    def _prefixes_under(self, prefix: bytes) -> list[bytes]:
        return [name for name in self._rules if name.startswith(prefix) and name != prefix]


def outermost(prefixes: Iterable[bytes]) -> list[bytes]:
    """Sort prefixes, and drop those that begin with another one."""
    retained: list[bytes] = []
    for prefix in sorted(prefixes):
        if not retained or not prefix.startswith(retained[-1]):
            retained.append(prefix)
    return retained


class RuleTable:
    """Rules by prefix. `changed` is the index of the last change, or 0 if there never was a rule."""

    def __init__(self) -> None:
        self.changed = 0
        self.rules: SizedDict[bytes, KeyRule] = SizedDict()
        self.index = RuleIndex({})

    def restore(self, rules: Iterable[KeyRule]) -> None:
        self.rules.put_all((as_name(rule.prefix), rule) for rule in rules)
        self.index = RuleIndex(dict(self.rules))

    def set(self, changes: Changes, command: RuleSet, unrecorded_index: int) -> bool:
        """`unrecorded_index` is at least the index of the last change to a key under the prefix without a rule."""
        rule = command.rule
        check_cas(command.cas, self.rules.get(as_name(rule.prefix)))
        if as_name(rule.prefix) not in self.rules and len(self.rules) >= RULES_MAX:
            raise Refused(413, f"Too many rules (limit: {RULES_MAX}). Use shorter prefixes.")
        previous = self.index.find(as_name(rule.prefix))
        since = unrecorded_index if previous is None else previous.since
        self.restore([replace(rule, since=since, modify_index=changes.index)])
        self._touch(changes, SET, rule.prefix, command.author)
        return True

    def remove(self, changes: Changes, command: RuleDelete) -> None:
        prefix = command.prefix
        del self.rules[as_name(prefix)]
        self.index = RuleIndex(dict(self.rules))
        # A shorter rule takes over the keys, but not their histories.
        if (outer := self.index.find(as_name(prefix))) is not None:
            self.restore([replace(outer, since=changes.index)])
        self._touch(changes, DELETE, prefix, command.author)

    def _touch(self, changes: Changes, action: str, prefix: str, author: Author) -> None:
        self.changed = changes.index
        changes.records.append(("rule", action, prefix, author))
        changes.touch(RULES)


class RuleList(FeatureQuery[RuleTable, tuple[KeyRule, ...]], frozen=True):
    """All rules, by prefix."""

    def read(self, table: RuleTable) -> QueryResult[tuple[KeyRule, ...]]:
        return QueryResult(max(1, table.changed), tuple(table.rules[name] for name in sorted(table.rules)))


def _needed_levels(table: RuleTable) -> Iterator[tuple[str, int]]:
    if table.changed:
        yield "rules for keys", KEY_RULES
    for rule in table.rules.values():
        yield from rule.needed_levels()


FEATURE: Final = Feature[RuleTable](
    name="kv_rules",
    empty=RuleTable,
    commands={},
    topic=RULES,
    queries=(RuleList,),
    sections=(record_section(27, KeyRule, "rules", RuleTable.restore),),
    counters=(HeaderCounter(23, "changed", default=0, on_restore="raise if used"),),
    events=(("rule", ("Prefix",)),),
    needed_levels=_needed_levels,
)

"""Parses ACL policy rules and evaluates them.

    key_prefix "app/" { policy = "write" }   key "app/x" { policy = "read" }   operator = "read"

An exact match takes precedence over a prefix, and a longer prefix over a shorter one; without a match the default
policy applies. Among rules for the same name the precedence is deny, write, list, read. Keywords and all names except
those of keys and events are case-insensitive.

The field `intentions` of a service rule is a rule for the resource `intention`. Without it, any access to the service
allows reading its intentions.
"""

import json
from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from raftreg.runtime.lru_cache import bounded_cache

DENY, READ, LIST, WRITE = range(4)
LEVELS: Final = {"deny": DENY, "read": READ, "list": LIST, "write": WRITE}
NAMED: Final = ("agent", "event", "key", "node", "query", "service", "session")
PLAIN: Final = ("acl", "keyring", "mesh", "operator")  # resources without names
INTENTION: Final = "intention"  # has no keyword of its own
_WITH_NAMES: Final = (*NAMED, INTENTION)
_CASE_SENSITIVE: Final = frozenset({"key", "event"})
_PREFIX: Final = "_prefix"
# Consul's resources for features that raftreg lacks, so that there is nothing to grant or deny.
_IGNORED_RESOURCES: Final = frozenset({"peering", "identity", "identity_prefix"})
_SCOPES: Final = frozenset({"namespace", "partition"})
_QUOTED_MAX: Final = 80  # characters of a value in an error


class AclRule(NamedTuple):
    """One rule. `name` is "" for a resource without names."""

    resource: str
    name: str
    is_prefix: bool
    level: int


class RulesError(ValueError):
    """The rules are malformed. The message is returned to the client and follows Consul's wording."""


def parse_rules(text: str) -> tuple[AclRule, ...]:
    """Parse the rules of a new policy. Raises RulesError for anything that would not take effect as written.

    The exception is an unknown resource that denies nothing. Consul accepts that too, and `unknown_words` reports it.
    """
    reader = _read(text)
    if reader.errors:
        raise RulesError(reader.errors[0])
    return tuple(reader.rules)


def stored_rules(text: str) -> tuple[AclRule, ...]:
    """Parse the rules of a stored policy, which a less strict release may have accepted.

    A rule with an invalid level denies. Raises RulesError only for a syntax error.
    """
    return tuple(_read(text).rules)


def unknown_words(text: str) -> list[str]:
    """Return the resources in valid rules that raftreg does not know, so that they grant and deny nothing."""
    return list(_read(text).unknown)


class _Reader:
    """Collects the rules of a policy, and an error for each part that is not a valid rule."""

    def __init__(self, text: str) -> None:
        self.rules: list[AclRule] = []
        self.errors: list[str] = []
        self.unknown: dict[str, None] = {}
        plain: dict[str, list[object]] = {}
        for given, value in _parse_document(text):
            word = given.lower()
            if value is None:
                continue
            if word in PLAIN:
                plain.setdefault(word, []).append(value)
            elif word.removesuffix(_PREFIX) in NAMED:
                self._add_named_rules(word, value)
            else:
                self._note_unknown(given, value)
        for word, values in plain.items():
            self._add(word, "", [value for value in values if value != ""])
        del self.errors[1:]  # Only the first is reported, and this object is cached.

    def _add_named_rules(self, word: str, value: object) -> None:
        for names in _elements(value):
            if not isinstance(names, tuple):
                self._add_parse_error(f"{word} needs a name and a block")
                continue
            for name, blocks in names:
                if blocks == [] or (name.lower() == "policy" and isinstance(blocks, str)):
                    self._add_parse_error(f"{word} needs a name and a block")
                for block in _elements(blocks):
                    self._block(word, name, block if isinstance(block, tuple) else [("policy", block)])

    def _block(self, word: str, name: str, fields: Iterable[tuple[str, object]]) -> None:
        levels = []
        for field, value in fields:
            if field.lower() == "policy":
                levels.append(value)
            elif field.lower() != "intentions" or not word.startswith("service"):
                self._add_parse_error(f"unknown field {_quoted(field)} in {word} {_quoted(name)}")
            elif value not in ("", None):
                level = self._level(f"{word} intentions", value)
                self.rules.append(AclRule(INTENTION, name.lower(), word != "service", level))
        if not levels:
            self.errors.append(f'Invalid {word} policy: ""')
        self._add(word, name, levels)

    def _add(self, word: str, name: str, values: list[object]) -> None:
        """Add one rule. If its level is repeated, deny wins, and otherwise the last one does."""
        levels = [self._level(word, value) for value in values]
        if not levels:
            return
        level = DENY if DENY in levels else levels[-1]
        if DENY < level < max(levels):
            self._add_parse_error(f"{word} is given conflicting levels: keep one of them")
        resource = word.removesuffix(_PREFIX)
        self.rules.append(AclRule(resource, _fold_name(resource, name), word != resource, level))

    def _level(self, word: str, given: object) -> int:
        level = LEVELS.get(given.lower()) if isinstance(given, str) else None
        if level is None or (level == LIST and word not in ("key", "key_prefix")):
            self.errors.append(f"Invalid {word} policy: {_quoted(given)}")
            return DENY
        return level

    def _note_unknown(self, given: str, value: object) -> None:
        self.unknown[given] = None
        scope = given.lower().removesuffix(_PREFIX)
        if scope in _SCOPES:
            self._add_parse_error(f"{scope}s are not supported: move the rules out of the {given} block")
        elif given.lower() not in _IGNORED_RESOURCES and _denies(value):
            advice = f"use {', '.join(PLAIN)}, or one of {', '.join(NAMED)} with or without {_PREFIX}"
            self._add_parse_error(
                f"unknown resource {_quoted(given)}, so its deny rule would be ignored: {advice}"
            )

    def _add_parse_error(self, why: str) -> None:
        self.errors.append(f"Failed to parse ACL rules: {why}")


@bounded_cache(4096, 4 * 1024 * 1024, len)
def _read(text: str) -> _Reader:
    return _Reader(text)


def _parse_document(text: str) -> Iterable[tuple[str, object]]:
    """Parse HCL or JSON. Objects become tuples of pairs, to preserve repeated names."""
    from raftreg.formats.hcl import parse_members  # imported late, for a faster start

    try:
        is_json = text.lstrip()[:1] == "{"
        return json.loads(text, object_pairs_hook=tuple) if is_json else parse_members(text)
    except (ValueError, RecursionError) as error:
        raise RulesError(f"Failed to parse ACL rules: {error}") from None


def _elements(value: object) -> Iterator[object]:
    """Yield the elements of nested lists in order, or the value itself if it is not a list."""
    pending = [value]
    while pending:
        one = pending.pop()
        if isinstance(one, list):
            pending += reversed(one)
        else:
            yield one


def _denies(value: object) -> bool:
    """Return whether the level deny occurs anywhere in a value."""
    pending = [value]
    while pending:
        for one in _elements(pending.pop()):
            if isinstance(one, tuple):
                pending += (inner for _, inner in one)
            elif isinstance(one, str) and one.strip().lower() == "deny":
                return True
    return False


def _quoted(value: object) -> str:
    if isinstance(value, tuple | list):
        return "an object" if isinstance(value, tuple) else "a list"
    return json.dumps(value)[:_QUOTED_MAX]


def _fold_name(resource: str, name: str) -> str:
    return name if resource in _CASE_SENSITIVE else name.lower()


def sorted_names(resource: str, names: Iterable[str]) -> list[str]:
    """Return names as `PermissionSet.unreadable_ranges` needs them."""
    return sorted(names if resource in _CASE_SENSITIVE else map(str.lower, names))


Merged = frozenset[AclRule]


def merge(rules: Iterable[AclRule]) -> Merged:
    """Merge rules so that each name has one: deny wins, otherwise the highest level."""
    levels: dict[tuple[str, str, bool], int] = {}
    for resource, name, is_prefix, level in rules:
        key = resource, name, is_prefix
        existing = levels.get(key)
        levels[key] = (
            level if existing is None else DENY if DENY in (existing, level) else max(existing, level)
        )
    return frozenset(AclRule(*key, level) for key, level in levels.items())


def _with_implied_intentions(rules: Merged) -> Merged:
    explicit = {(rule.name, rule.is_prefix) for rule in rules if rule.resource == INTENTION}
    return rules.union(
        AclRule(INTENTION, name, is_prefix, min(level, READ))
        for resource, name, is_prefix, level in rules
        if resource == "service" and (name, is_prefix) not in explicit
    )


def _name_length(resource: str, name: str) -> int:
    return len(name)


class PermissionSet:
    """The permissions that merged rules grant. `allows` selects default allow, which never covers `acl`.

    `open` lists the resources that are readable under every name, `all_writable` those that are writable under every
    name. Without a rule for `mesh`, the rule for `operator` applies.
    """

    def __init__(self, rules: Merged, *, allows: bool) -> None:
        self._rules = rules
        self._default = WRITE if allows else DENY
        rules = _with_implied_intentions(rules)
        self._exact = {(rule.resource, rule.name): rule.level for rule in rules if not rule.is_prefix}
        if ("operator", "") in self._exact:
            self._exact.setdefault(("mesh", ""), self._exact["operator", ""])
        self._prefixes: dict[str, dict[str, int]] = {}
        for rule in rules:
            if rule.is_prefix:
                self._prefixes.setdefault(rule.resource, {})[rule.name] = rule.level
        self._lengths = {
            resource: sorted({len(prefix) for prefix in prefixes}, reverse=True)
            for resource, prefixes in self._prefixes.items()
        }
        self.level = bounded_cache(256, 8192, _name_length)(self._level)
        # The resources of which at least one name may be written.
        self.writes_some = frozenset(
            {rule.resource for rule in rules if rule.level == WRITE}
            | {one for one in _WITH_NAMES if self._at_prefix(one, "") == WRITE}
            | {one for one in PLAIN if self._level(one, "") == WRITE}
        )
        closed = {rule.resource for rule in rules if rule.level == DENY}
        self.open = frozenset(
            resource
            for resource in (*_WITH_NAMES, *PLAIN)
            if resource not in closed and self._level(resource, "")
        ) - {resource for resource in _WITH_NAMES if not self._at_prefix(resource, "")}
        limited = {rule.resource for rule in rules if rule.level != WRITE}
        self.all_writable = (
            frozenset(one for one in _WITH_NAMES if self._at_prefix(one, "") == WRITE) - limited
        )
        # Intentions for `*` affect every service. So writing them needs all, and reading them any.
        levels = (
            self._at_prefix(INTENTION, ""),
            *(rule.level for rule in rules if rule.resource == INTENTION),
        )
        self._exact[INTENTION, "*"] = WRITE if INTENTION in self.all_writable else min(max(levels), READ)

    def _level(self, resource: str, name: str) -> int:
        if resource not in _CASE_SENSITIVE:
            name = name.lower()
        exact = self._exact.get((resource, name))
        return self._at_prefix(resource, name) if exact is None else exact

    def _at_prefix(self, resource: str, name: str) -> int:
        """Return the level of the longest matching prefix, or else the default."""
        prefixes = self._prefixes.get(resource)
        if prefixes is not None:
            for length in self._lengths[resource]:
                level = prefixes.get(name[:length])
                if level is not None:
                    return level
        return DENY if resource == "acl" else self._default

    def unreadable_ranges(self, resource: str, names: Sequence[str]) -> tuple[int, ...]:
        """Return the positions in `sorted_names` at which runs of unreadable names begin and end, in turn.

        The result is empty if all names are readable. The end of the list is not included.
        """
        if resource in self.open:
            return ()
        bounds: list[int] = []
        for position in self._rule_bounds(resource, names):
            was_readable = len(bounds) % 2 == 0
            if bool(self.level(resource, names[position])) != was_readable:
                bounds.append(position)
        return tuple(bounds)

    def _rule_bounds(self, resource: str, names: Sequence[str]) -> Iterable[int]:
        """Return the positions in sorted names at which the level may differ from that of the name before."""
        prefixes = self._prefixes.get(resource, {})
        if len(names) <= len(self._exact) + len(prefixes):
            return range(len(names))
        positions = {0}
        for kind, name in self._exact:
            if kind == resource:
                positions.update((bisect_left(names, name), bisect_right(names, name)))
        for prefix in prefixes:
            end = bisect_right(names, prefix, key=itemgetter(slice(len(prefix))))
            positions.update((bisect_left(names, prefix), end))
        return sorted(positions - {len(names)})

    def reads_all_of(self, other: "PermissionSet") -> bool:
        """Return True if these rules allow every read that `other` allows. May return false negatives."""
        return self is other or (
            self._default == other._default
            and all(rule.level == DENY for rule in other._rules - self._rules)
            and all(rule.level != DENY for rule in self._rules - other._rules)
        )

    def rules_for(self, *resources: str) -> tuple[int, list[AclRule]]:
        """Return the default level and the sorted rules, which together decide the access to these resources."""
        return self._default, sorted(rule for rule in self._rules if rule.resource in resources)

    def read_rules(self, resources: tuple[str, ...]) -> Hashable:
        """Return a key that two sets share only if they allow the same reads of these resources."""
        limited = frozenset(resources) - self.open
        rules = (rule for rule in self._rules if rule.resource in limited)
        reads = frozenset((rule.resource, rule.name, rule.is_prefix, rule.level != DENY) for rule in rules)
        return limited, self._default, reads

    def reads_any(self, resource: str) -> bool:
        """Return whether the resource is readable under at least one name."""
        exact = (level for (kind, _), level in self._exact.items() if kind == resource)
        return any((self._default, *self._prefixes.get(resource, {}).values(), *exact))

    def key_rules(self) -> list[tuple[str, bool]]:
        """Return the prefixes (True) and keys (False) that have a rule."""
        exact = [(name, False) for kind, name in self._exact if kind == "key"]
        return [*exact, *((name, True) for name in self._prefixes.get("key", ()))]

    def readable_below(self, prefix: str) -> list[tuple[str, bool]]:
        """Return the prefixes (True) and keys (False) under a prefix that have their own rule allowing reads."""
        below = [(name, True) for name, level in self._prefixes.get("key", {}).items() if level]
        below += [(name, False) for (kind, name), level in self._exact.items() if kind == "key" and level]
        return sorted((name, is_prefix) for name, is_prefix in below if name.startswith(prefix))

    def may_write_below(self, prefix: str) -> bool:
        """Return whether every key below the prefix may be written, whatever its name."""
        if self._at_prefix("key", prefix) != WRITE:
            return False
        below = [name for name, level in self._prefixes.get("key", {}).items() if level != WRITE]
        below += [name for (kind, name), level in self._exact.items() if kind == "key" and level != WRITE]
        return not any(name.startswith(prefix) for name in below)

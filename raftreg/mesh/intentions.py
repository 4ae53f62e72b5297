"""Evaluates intentions: the rules that say which service may call which.

They are stored as one `service-intentions` configuration entry per destination. Names are compared without regard to
case, as in the catalog and in ACLs: a token for `web` also gets the certificate of `Web`.
"""

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

from raftreg.mesh.names import WILDCARD, owner_of
from raftreg.model import ConfigEntry
from raftreg.state.changes import fold
from raftreg.state.features.config_entries import AUDIT, INTENTIONS, MODE, ConfigEntries, sources_of
from raftreg.structs import FrozenStruct


class IntentionRule(FrozenStruct, frozen=True):
    """One source of an entry. `fields` is that element of its `Sources`."""

    entry: ConfigEntry
    fields: Mapping[str, Any]

    @property
    def source(self) -> str:
        return str(self.fields["Name"])

    @property
    def destination(self) -> str:
        return self.entry.name

    @property
    def allows(self) -> bool:
        return bool(self.fields["Action"] == "allow")

    @property
    def precedence(self) -> int:
        return precedence_of(self.source, self.destination)

    @property
    def id(self) -> str:
        """The ID that it was created with, or else one that follows from its names. Older clients need one."""
        return self.fields.get("LegacyID") or intention_id(self.destination, _digest(self.source))

    def __str__(self) -> str:
        """Format as Consul does."""
        names = f"default/{self.source} => default/{self.destination}"
        return f"{self.fields['Action'].upper()} {names} (ID: {self.id}, Precedence: {self.precedence})"


def precedence_of(source: str, destination: str) -> int:
    """Return Consul's number. Among the rules that match a call, the highest decides."""
    return (6 if destination == WILDCARD else 9) - (source == WILDCARD)


def _digest(name: str) -> bytes:
    return hashlib.sha256(fold(name).encode()).digest()[:8]


def id_prefix(destination: str) -> str:
    """Return how the IDs of a destination begin, so that a lookup by ID reads only one entry's sources."""
    text = _digest(destination).hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:]}-"


def intention_id(destination: str, suffix: bytes) -> str:
    """Return a UUID that ends with these eight bytes."""
    return f"{id_prefix(destination)}{suffix[:2].hex()}-{suffix[2:].hex()}"


def rules_of(entry: ConfigEntry) -> Iterator[IntentionRule]:
    """Yield the rules of an entry in order of precedence."""
    return (IntentionRule(entry, fields) for fields in sources_of(entry))


def _entries(table: ConfigEntries, destination: str) -> Iterator[ConfigEntry]:
    return filter(None, (table.get(INTENTIONS, name) for name in (destination, WILDCARD)))


def deciding_rule(table: ConfigEntries, source: str, destination: str) -> IntentionRule | None:
    """Return the rule that decides a call. Without one, the call is denied. `table` is `State.config`."""
    rule = _first_match(table, source, destination)
    if rule is not None and rule.source == WILDCARD and rule.allows and owner_of(source) != fold(source):
        # A denied service must not get in under the name of its sidecar.
        owners_rule = _first_match(table, owner_of(source), destination)
        if owners_rule is not None and not owners_rule.allows:
            return owners_rule
    return rule


def is_enforcing(table: ConfigEntries, destination: str) -> bool:
    """Return False in audit mode, in which Envoy allows and logs the calls that the intentions deny."""
    entry = table.get(INTENTIONS, destination)
    return entry is None or entry.body.get(MODE) != AUDIT


def _first_match(table: ConfigEntries, source: str, destination: str) -> IntentionRule | None:
    names = fold(source), WILDCARD
    for entry in _entries(table, destination):
        for fields in sources_of(entry):
            if fold(fields["Name"]) in names:
                return IntentionRule(entry, fields)
    return None


def effective_rules(table: ConfigEntries, destination: str) -> list[IntentionRule]:
    """Return the rules that can decide a call to `destination`, in order of precedence.

    Each source occurs once, and the source `*`, if any, is last. A caller that matches none is denied.
    """
    rules: dict[str, IntentionRule] = {}
    for entry in _entries(table, destination):
        for rule in rules_of(entry):
            rules.setdefault(fold(rule.source), rule)
        if WILDCARD in rules:
            break
    return list(rules.values())

"""Finds ACL rules that would grant more in raftreg than the same text does in Consul."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from raftreg.model.acl_rules import DENY, READ, WRITE, AclRule, merge, parse_rules

_GRANTED_LEVEL: Final = re.compile(r'[:=]\s*"(read|list|write)"', re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class RuleDifferences:
    """How one Consul cluster reads rules. `names` has the names that are in use there, by resource."""

    knows_mesh: bool
    has_key_list_policy: bool
    names: Mapping[str, Collection[str]]

    def gain(self, text: str) -> str:
        """Return what these valid rules would newly allow and how to correct them, or ""."""
        for level in _GRANTED_LEVEL.findall(text):
            if not level.islower():
                return f'Consul can ignore the level "{level}"; remove it there, or write it in lowercase'
        for rule in sorted(merge(parse_rules(text))):
            if rule.resource == "mesh" and rule.level == WRITE and not self.knows_mesh:
                return "this Consul ignores its mesh rule, but raftreg would not; remove the rule in Consul"
            if self.has_key_list_policy and rule.resource == "key" and rule.is_prefix and rule.level == READ:
                return (
                    f'raftreg has no enable_key_list_policy, so it would allow listing "{rule.name}"; '
                    'to accept that, grant "list" instead of "read" in Consul'
                )
            if name := self._name_in_other_case(rule, text):
                return (
                    f"raftreg ignores case, so it would also cover the {rule.resource} {name}; "
                    "use one spelling in Consul"
                )
        return ""

    def _name_in_other_case(self, rule: AclRule, text: str) -> str:
        """Return a name to which the rule grants access only if case is ignored, or ""."""
        if rule.level == DENY or not rule.name:
            return ""
        for name in self.names.get(rule.resource, ()):
            label = name[: len(rule.name)] if rule.is_prefix else name
            # A parsed rule has its name in lowercase, so only the text shows the spelling.
            if label.lower() == rule.name and not re.search(rf'["\s]{re.escape(label)}["\s{{]', text):
                return name
        return ""

"""Queries for the records of access control. See `raftreg.state.queries`."""

from typing import Literal

from raftreg.model.acl import READ_ONLY, AclPolicy, AclRole, AclToken
from raftreg.model.acl_logins import AuthMethod, BindingRule
from raftreg.model.acl_templates import READ_ONLY_POLICY
from raftreg.state.changes import ACL, Found, Topic
from raftreg.state.machine import State
from raftreg.structs import FrozenStruct

AclRecord = AclToken | AclPolicy | AclRole | AuthMethod | BindingRule
AclKind = Literal["tokens", "policies", "roles", "methods", "rules"]


def _records(state: State, kind: AclKind) -> dict[str, AclRecord]:
    records: dict[str, AclRecord] = getattr(
        state.acl.logins if kind in ("methods", "rules") else state.acl, kind
    )
    if kind == "policies" and READ_ONLY not in records:
        # The first change of ACLs stores it, in a command that all releases can apply.
        return {READ_ONLY: READ_ONLY_POLICY, **records}
    return records


class AclList(FrozenStruct, frozen=True):
    """All records of a kind, by id."""

    kind: AclKind

    def topics(self) -> tuple[Topic, ...]:
        return (ACL,)

    def run(self, state: State) -> Found[tuple[AclRecord, ...]]:
        records = _records(state, self.kind)
        return Found(state.acl.changed, tuple(records[key] for key in sorted(records)))


class AclGet(FrozenStruct, frozen=True):
    """One record by its id, a token by its accessor, an auth method by its name, or None.

    With `by_name`, `id` is the name of a policy or a role.
    """

    kind: AclKind
    id: str
    by_name: bool = False

    def topics(self) -> tuple[Topic, ...]:
        return (ACL,)

    def run(self, state: State) -> Found[AclRecord | None]:
        acl, key = state.acl, self.id
        if self.by_name and self.kind == "roles":
            key = acl.role_ids.get(key, "")
        elif self.by_name:
            is_unstored = key == READ_ONLY_POLICY.name and READ_ONLY not in acl.policies
            key = READ_ONLY if is_unstored else acl.policy_ids.get(key, "")
        return Found(acl.changed, _records(state, self.kind).get(key))

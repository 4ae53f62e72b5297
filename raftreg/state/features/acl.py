"""Access control (`/v1/acl`): tokens, policies, roles, the ACL mode, auth methods and binding rules.

No clock is read here: token expiry is checked where a request arrives. No result contains a secret, because results are
stored and sent between nodes. No command contains the credential of a login.
"""

import hashlib
from collections.abc import Callable, Iterable
from copy import copy
from operator import attrgetter
from typing import Annotated, Any, Final, Literal

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model.acl import (
    ANONYMOUS,
    ANONYMOUS_SECRET,
    MANAGEMENT,
    MANAGEMENT_NAME,
    MANAGEMENT_RULES,
    MODES,
    READ_ONLY,
    READ_ONLY_POLICY,
    AclMode,
    AclPolicy,
    AclRole,
    AclToken,
    AuthMethod,
    BindingRule,
    stricter,
)
from raftreg.state.changes import Changes, Topic
from raftreg.state.check_and_set import check_cas, levels_of_cas
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import CommandHandler, Feature
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import HeaderCounter, SnapshotSection, record_section
from raftreg.state.sizes import SizedDict, record_size, replacement_growth
from raftreg.structs import LATER
from raftreg.versions import LOGINS, TOKENS

ACL: Final[Topic] = ("acl", "")
AclRecord = AclToken | AclPolicy | AclRole | AuthMethod | BindingRule
AclKind = Literal["tokens", "policies", "roles", "methods", "rules"]


_ANONYMOUS: Final = AclToken(ANONYMOUS, ANONYMOUS_SECRET, "Anonymous Token", create_index=1, modify_index=1)
_MANAGEMENT: Final = AclPolicy(
    MANAGEMENT, MANAGEMENT_NAME, "Grants everything", MANAGEMENT_RULES, create_index=1, modify_index=1
)
_LAST_TOKEN_ERROR: Final = (
    "This is the last management token, and without one no token can be changed. Create another "
    "management token first, or pass `--force`."
)
_LAST_ROLE_ERROR: Final = (
    "This role gives the last management token its permissions. Create another management token first."
)
_LOCKOUT_ERROR: Final = (
    "There is no management token, so this change would lock everybody out. First run `raftreg acl "
    "bootstrap`."
)


@command_type(27, level=TOKENS)
class TokenPut(Command, frozen=True):
    """Create a token, or replace the one with this accessor. Result: the accessor.

    Its secret, creation time and expiry never change. Rejected if a new token's accessor or secret is in use, if the
    token to replace is missing, or (without `force`) if the last management token would lose its permissions.
    """

    token: AclToken
    is_new: bool
    force: bool = False
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(28, level=TOKENS)
class TokenDelete(Command, frozen=True):
    """Delete a token. Result: True, even if it does not exist. The last management token needs `force`."""

    accessor: str
    force: bool = False
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(29, level=TOKENS)
class PolicyPut(Command, frozen=True):
    """Create a policy, or replace the one with this ID. Result: the ID. Rejected if the name is taken."""

    policy: AclPolicy
    is_new: bool
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(30, level=TOKENS)
class PolicyDelete(Command, frozen=True):
    """Delete a policy. Result: True, even if it does not exist."""

    id: str
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(31, level=TOKENS)
class RolePut(Command, frozen=True):
    """Create a role, or replace the one with this ID. Result: the ID. Rejected if the name is taken."""

    role: AclRole
    is_new: bool
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(32, level=TOKENS)
class RoleDelete(Command, frozen=True):
    """Delete a role. Result: True, even if it does not exist."""

    id: str
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(33, level=TOKENS)
class AclModeSet(Command, frozen=True):
    """Set the cluster's ACL mode. With `only_raises`, a stricter mode is kept. Result: the mode.

    Without `only_raises`, `deny` is rejected if there is no management token.
    """

    mode: AclMode
    only_raises: bool = False


@command_type(34, level=TOKENS)
class AclBootstrap(Command, frozen=True):
    """Create the first management token, and raise the ACL mode to `mode`. Result: the accessor.

    Rejected after the first time, unless `reset` is the index of the last bootstrap.
    """

    token: AclToken
    reset: int = 0
    mode: AclMode = "off"


@command_type(35, level=LOGINS)
class AuthMethodPut(Command, frozen=True):
    """Create an auth method, or replace the one with that name. Result: the name."""

    method: AuthMethod
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(36, level=LOGINS)
class AuthMethodDelete(Command, frozen=True):
    """Delete an auth method with its binding rules and tokens. Result: True, even if it does not exist."""

    name: str
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(37, level=LOGINS)
class BindingRulePut(Command, frozen=True):
    """Create a binding rule, or replace the one with this ID. Result: the ID. Its auth method must exist."""

    rule: BindingRule
    is_new: bool
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(38, level=LOGINS)
class BindingRuleDelete(Command, frozen=True):
    """Delete a binding rule. Tokens keep their permissions. Result: True, even if it does not exist."""

    id: str
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


@command_type(39, level=LOGINS)
class Login(Command, frozen=True):
    """Create the token of a login. Result: the accessor.

    Rejected if the auth method was deleted, or if the token would no longer grant anything.
    """

    token: AclToken


AclCommand = (
    TokenPut | TokenDelete | PolicyPut | PolicyDelete | RolePut | RoleDelete | AclModeSet | AclBootstrap
)
LoginCommand = AuthMethodPut | AuthMethodDelete | BindingRulePut | BindingRuleDelete | Login


class LoginTable:
    """Auth methods by name, and binding rules by ID. `changed` is the index of the last change, or 0."""

    def __init__(
        self, changed: int = 0, methods: Iterable[AuthMethod] = (), rules: Iterable[BindingRule] = ()
    ) -> None:
        self.changed = changed
        self.methods = SizedDict((method.name, method) for method in methods)
        self.rules = SizedDict((rule.id, rule) for rule in rules)

    def fork(self) -> "LoginTable":
        """Return an independent copy. The records are shared."""
        return LoginTable(self.changed, self.methods.values(), self.rules.values())

    def put_method(self, index: int, method: AuthMethod) -> str:
        old = self.methods.get(method.name)
        created = index if old is None else old.create_index
        self.methods[method.name] = replace(method, create_index=created, modify_index=index)
        self.changed = index
        return method.name

    def put_rule(self, index: int, command: BindingRulePut) -> str:
        """Store a binding rule, or raise Refused."""
        rule = command.rule
        old = self.rules.get(command.rule.id)
        if old is None and not command.is_new:
            raise Refused(500, f"cannot find binding rule {rule.id}")
        if rule.method not in self.methods:
            raise Refused(500, f'cannot find auth method with name "{rule.method}"')
        created = index if old is None else old.create_index
        self.rules[rule.id] = replace(rule, create_index=created, modify_index=index)
        self.changed = index
        return rule.id

    def delete_method(self, index: int, name: str) -> None:
        """Delete an auth method with its binding rules."""
        del self.methods[name]
        for rule in [one for one in self.rules.values() if one.method == name]:
            del self.rules[rule.id]
        self.changed = index

    def delete_rule(self, index: int, rule_id: str) -> None:
        del self.rules[rule_id]
        self.changed = index


class AclTable:
    """Tokens, policies and roles by ID. `changed` is the index of the last change, or 1 if ACLs were never used.

    `bootstrapped` is the index of the last bootstrap, or 0.
    """

    def __init__(
        self,
        changed: int = 1,
        mode: AclMode = "off",
        bootstrapped: int = 0,
        tokens: Iterable[AclToken] = (),
        policies: Iterable[AclPolicy] = (),
        roles: Iterable[AclRole] = (),
        logins: LoginTable | None = None,
    ) -> None:
        self.changed = changed
        self.mode = mode
        self.bootstrapped = bootstrapped
        self.tokens = SizedDict((token.accessor, token) for token in (_ANONYMOUS, *tokens))
        self.policies = SizedDict((policy.id, policy) for policy in (_MANAGEMENT, *policies))
        self.roles = SizedDict((role.id, role) for role in roles)
        self.logins = logins or LoginTable()
        self._versions: dict[str, int] = {}  # caches `version_of` until the next change
        self.index_names()

    def index_names(self) -> None:
        """Rebuild the lookups by secret and by name. Raises ValueError if two records share one."""
        self.accessors = {token.secret: token.accessor for token in self.tokens.values()}
        self.policy_ids = {policy.name: policy.id for policy in self.policies.values()}
        self.role_ids = {role.name: role.id for role in self.roles.values()}
        indexed = len(self.accessors), len(self.policy_ids), len(self.role_ids)
        if indexed != (len(self.tokens), len(self.policies), len(self.roles)):
            raise ValueError("a token, a policy or a role is there twice")

    @property
    def mode_number(self) -> int:
        """The mode as a snapshot stores it."""
        return MODES.index(self.mode)

    @mode_number.setter
    def mode_number(self, number: int) -> None:
        if number >= len(MODES):
            raise ValueError("an unknown mode of access control")
        self.mode = MODES[number]

    def fork(self) -> "AclTable":
        """Return an independent copy. The records are shared."""
        made = copy(self)
        vars(made).update(
            {name: dict(value) for name, value in vars(self).items() if isinstance(value, dict)}
        )
        made.logins = self.logins.fork()
        return made

    @property
    def is_used(self) -> bool:
        """Whether any ACL command was ever applied."""
        return self.changed > 1

    def find(self, secret: str) -> AclToken | None:
        accessor = self.accessors.get(secret)
        return None if accessor is None else self.tokens[accessor]

    def version_of(self, token: AclToken) -> int:
        """Return a number that changes with the mode, the token, and any of its roles and policies.

        Raft logs contain it in preconditions, so the formula must not change.
        """
        version = self._versions.get(token.accessor)
        if version is None:
            roles = [self.roles.get(role) for role in token.roles]
            ids = (*token.policies, *(policy for role in roles if role for policy in role.policies))
            records = (token, *roles, *map(self.policies.get, ids))
            text = " ".join([self.mode, *(str(record.modify_index if record else 0) for record in records)])
            digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
            version = self._versions[token.accessor] = int.from_bytes(digest)
        return version

    def is_management(self, token: AclToken, without: str = "") -> bool:
        """Return whether a token permanently grants everything, ignoring the role `without`. Login tokens never do."""
        if token.auth_method is not None:
            return False
        roles = (self.roles[role].policies for role in token.roles if role in self.roles and role != without)
        return not token.expires_ns and any(MANAGEMENT in policies for policies in (token.policies, *roles))

    def apply(self, changes: Changes, command: AclCommand | LoginCommand) -> object:
        """Apply a command, or raise Refused."""
        self._check_cas(command)
        match command:
            case TokenPut():
                result: object = self._put_token(changes, command)
            case TokenDelete():
                if command.accessor not in self.tokens:
                    return True
                result = self._delete_token(self.tokens[command.accessor], command.force)
            case PolicyPut(policy=policy):
                self._check_id_and_name("policy", policy, self.policies, self.policy_ids, command.is_new)
                result = self._put_policy(changes, policy)
            case PolicyDelete():
                if command.id == MANAGEMENT:
                    text = "Delete operation not permitted on the builtin global-management policy"
                    raise Refused(500, text)
                if command.id not in self.policies:
                    return True
                del self.policy_ids[self.policies.pop(command.id).name]
                result = True
            case RolePut(role=role):
                self._check_id_and_name("role", role, self.roles, self.role_ids, command.is_new)
                if MANAGEMENT not in role.policies:
                    self._refuse_last_role(role.id)
                result = self._put_role(changes, role)
            case RoleDelete():
                if command.id not in self.roles:
                    return True
                self._refuse_last_role(command.id)
                del self.role_ids[self.roles.pop(command.id).name]
                result = True
            case AclModeSet():
                result = self._set_mode(command)
            case AclBootstrap():
                result = self._bootstrap(changes, command)
            case _:
                found = self._apply_login(changes, command)
                if found is None:
                    return True
                result = found
        self.changed = changes.index
        self._versions.clear()
        changes.touch(ACL)
        changes.touch(_affected_topic(command))
        return result

    def _check_cas(self, command: AclCommand | LoginCommand) -> None:
        match command:
            case TokenPut():
                check_cas(command.cas, self.tokens.get(command.token.accessor))
            case TokenDelete():
                check_cas(command.cas, self.tokens.get(command.accessor))
            case PolicyPut():
                check_cas(command.cas, self.policies.get(command.policy.id))
            case PolicyDelete():
                check_cas(command.cas, self.policies.get(command.id))
            case RolePut():
                check_cas(command.cas, self.roles.get(command.role.id))
            case RoleDelete():
                check_cas(command.cas, self.roles.get(command.id))
            case AuthMethodPut():
                check_cas(command.cas, self.logins.methods.get(command.method.name))
            case AuthMethodDelete():
                check_cas(command.cas, self.logins.methods.get(command.name))
            case BindingRulePut():
                check_cas(command.cas, self.logins.rules.get(command.rule.id))
            case BindingRuleDelete():
                check_cas(command.cas, self.logins.rules.get(command.id))

    def _apply_login(self, changes: Changes, command: LoginCommand) -> object:
        """Apply a command on auth methods, binding rules or logins. Return None if it changes nothing."""
        logins = self.logins
        index = changes.index
        match command:
            case AuthMethodPut():
                return logins.put_method(index, command.method)
            case BindingRulePut():
                return logins.put_rule(index, command)
            case AuthMethodDelete():
                if command.name not in logins.methods:
                    return None
                logins.delete_method(index, command.name)
                for token in [one for one in self.tokens.values() if one.auth_method == command.name]:
                    del self.tokens[token.accessor], self.accessors[token.secret]
            case BindingRuleDelete():
                if command.id not in logins.rules:
                    return None
                logins.delete_rule(index, command.id)
            case Login():
                return self._log_in(changes, command.token)
        return True

    def _log_in(self, changes: Changes, token: AclToken) -> str:
        if token.auth_method not in self.logins.methods:
            raise Refused(403, "ACL not found")
        has_permissions = (
            token.identities or self.policies.keys() & token.policies or self.roles.keys() & token.roles
        )
        if not has_permissions:
            raise Refused(403, "Permission denied")
        return self._put_token(changes, TokenPut(token, is_new=True))

    def _put_token(self, changes: Changes, command: TokenPut) -> str:
        token = command.token
        old = self.tokens.get(command.token.accessor)
        if command.is_new:
            if old is not None:
                raise Refused(500, "Invalid Token: AccessorID is already in use")
            if token.secret in self.accessors or token.secret in self.tokens:
                raise Refused(500, "Invalid Token: SecretID is already in use")
        elif old is None:
            raise Refused(500, f'Cannot find token "{token.accessor}"')
        else:
            token = replace(
                token,
                secret=old.secret,
                local=old.local,
                created_ns=old.created_ns,
                expires_ns=old.expires_ns,
                auth_method=old.auth_method,
            )
            if not command.force and not self.is_management(token):
                self._refuse_last(old)
        self._store_token(changes, token)
        return token.accessor

    def _store_token(self, changes: Changes, token: AclToken) -> None:
        old = self.tokens.get(token.accessor)
        created = changes.index if old is None else old.create_index
        self.tokens[token.accessor] = replace(token, create_index=created, modify_index=changes.index)
        self.accessors[token.secret] = token.accessor

    def _delete_token(self, token: AclToken, force: bool) -> bool:
        if token.accessor == ANONYMOUS:
            raise Refused(500, "Delete operation not permitted on the anonymous token")
        if not force:
            self._refuse_last(token)
        del self.tokens[token.accessor], self.accessors[token.secret]
        return True

    def _refuse_last(self, token: AclToken) -> None:
        """Raise Refused if this is the only management token."""
        if self.is_management(token) and not any(
            other is not token and self.is_management(other) for other in self.tokens.values()
        ):
            raise Refused(409, _LAST_TOKEN_ERROR)

    def _refuse_last_role(self, role: str) -> None:
        """Raise Refused if every management token gets its permissions from this role."""
        if role not in self.roles or MANAGEMENT not in self.roles[role].policies:
            return
        managers = [token for token in self.tokens.values() if self.is_management(token)]
        if managers and not any(self.is_management(token, without=role) for token in managers):
            raise Refused(409, _LAST_ROLE_ERROR)

    def _check_id_and_name(
        self,
        what: str,
        record: AclPolicy | AclRole,
        table: "dict[str, AclPolicy] | dict[str, AclRole]",
        ids: dict[str, str],
        is_new: bool,
    ) -> None:
        """Raise Refused if a record to replace is missing, or another one has the name."""
        if not is_new and record.id not in table:
            raise Refused(500, f"cannot find {what} {record.id}")
        if ids.get(record.name, record.id) != record.id:
            kind = what.capitalize()
            raise Refused(500, f'Invalid {kind}: A {kind} with Name "{record.name}" already exists')

    def _put_policy(self, changes: Changes, policy: AclPolicy) -> str:
        old = self.policies.get(policy.id)
        if old is not None:
            del self.policy_ids[old.name]
        created = changes.index if old is None else old.create_index
        self.policies[policy.id] = replace(policy, create_index=created, modify_index=changes.index)
        self.policy_ids[policy.name] = policy.id
        return policy.id

    def _put_role(self, changes: Changes, role: AclRole) -> str:
        old = self.roles.get(role.id)
        if old is not None:
            del self.role_ids[old.name]
        created = changes.index if old is None else old.create_index
        self.roles[role.id] = replace(role, create_index=created, modify_index=changes.index)
        self.role_ids[role.name] = role.id
        return role.id

    def _set_mode(self, command: AclModeSet) -> AclMode:
        if command.only_raises:
            self.mode = stricter(self.mode, command.mode)
            return self.mode
        if command.mode == "deny" and not any(map(self.is_management, self.tokens.values())):
            raise Refused(409, _LOCKOUT_ERROR)
        self.mode = command.mode
        return self.mode

    def _bootstrap(self, changes: Changes, command: AclBootstrap) -> str:
        if self.bootstrapped and command.reset != self.bootstrapped:
            text = f"ACL bootstrap no longer allowed (reset index: {self.bootstrapped})"
            raise Refused(403, f"Permission denied: {text}")
        token = command.token
        if token.accessor in self.tokens or token.secret in self.accessors:
            raise Refused(500, "Invalid Token: SecretID is already in use")
        self._store_token(changes, token)
        self.bootstrapped = changes.index
        self.mode = stricter(self.mode, command.mode)
        return token.accessor


def token_topic(accessor: str) -> Topic:
    """Return the topic of changes to one token. The accessor "" stands for a change that may affect any token."""
    return "token", accessor


def _affected_topic(command: AclCommand | LoginCommand) -> Topic:
    match command:
        case TokenPut(token=token) | Login(token=token):
            return token_topic(token.accessor)
        case TokenDelete(accessor=accessor):
            return token_topic(accessor)
        case _:
            return token_topic("")


def restored(current: AclTable, archived: AclTable, keeps: str | None) -> AclTable:
    """Return the ACL tables after a restore.

    A backup without ACLs keeps the current tables, and one without auth methods keeps the current auth methods and
    binding rules. The token `keeps`, which ran the restore, survives with its permissions. The mode is never weakened.
    """
    if not archived.is_used:
        return current
    if not archived.logins.changed:  # The backup predates auth methods, or never used them.
        archived.logins = current.logins
    archived.mode = stricter(archived.mode, current.mode)
    token = None if keeps is None else current.tokens.get(keeps)
    if token is None or token.accessor == ANONYMOUS:
        return archived
    changes = Changes(archived.changed)
    roles = [current.roles[role] for role in token.roles if role in current.roles]
    for policy_id in (*token.policies, *(policy_id for role in roles for policy_id in role.policies)):
        policy = current.policies.get(policy_id)
        if policy is not None:
            name = _free_name(policy.name, policy.id, archived.policy_ids)
            archived._put_policy(changes, replace(policy, name=name))
    for role in roles:
        archived._put_role(changes, replace(role, name=_free_name(role.name, role.id, archived.role_ids)))
    holder = archived.accessors.get(token.secret)
    if holder is not None:
        del archived.tokens[holder]
    replaced = archived.tokens.get(token.accessor)
    if replaced is not None:
        del archived.accessors[replaced.secret]
    archived._store_token(changes, token)
    return archived


def _free_name(name: str, record_id: str, ids: dict[str, str]) -> str:
    """Return the name, with a suffix if another record has it."""
    return name if ids.get(name, record_id) == record_id else f"{name}-{record_id[:8]}"


def _records(acl: AclTable, kind: AclKind) -> dict[str, AclRecord]:
    records: dict[str, AclRecord] = getattr(acl.logins if kind in ("methods", "rules") else acl, kind)
    if kind == "policies" and READ_ONLY not in records:
        # The first change of ACLs stores it, in a command that all releases can apply.
        return {READ_ONLY: READ_ONLY_POLICY, **records}
    return records


class AclList(FeatureQuery[AclTable, tuple[AclRecord, ...]], frozen=True):
    """All records of a kind, by id."""

    kind: AclKind

    def read(self, table: AclTable) -> QueryResult[tuple[AclRecord, ...]]:
        records = _records(table, self.kind)
        return QueryResult(table.changed, tuple(records[key] for key in sorted(records)))


class AclGet(FeatureQuery[AclTable, AclRecord | None], frozen=True):
    """One record by its id, a token by its accessor, an auth method by its name, or None.

    With `by_name`, `id` is the name of a policy or a role.
    """

    kind: AclKind
    id: str
    by_name: bool = False

    def read(self, table: AclTable) -> QueryResult[AclRecord | None]:
        key = self.id
        if self.by_name and self.kind == "roles":
            key = table.role_ids.get(key, "")
        elif self.by_name:
            is_unstored = key == READ_ONLY_POLICY.name and READ_ONLY not in table.policies
            key = READ_ONLY if is_unstored else table.policy_ids.get(key, "")
        return QueryResult(table.changed, _records(table, self.kind).get(key))


def _section(number: int, kind: type, path: str, key: str) -> SnapshotSection:
    """Declare a section that stays empty until ACLs are used, so that releases without them can read the snapshot."""
    records = attrgetter(path)
    key_of = attrgetter(key)
    section = record_section(
        number, kind, path, lambda acl, rows: records(acl).put_all((key_of(row), row) for row in rows)
    )
    return replace(
        section,
        copy=lambda acl: section.copy(acl) if acl.is_used else (),
        count=lambda acl: len(records(acl)) if acl.is_used else 0,
    )


def _needed_levels(acl: AclTable) -> Iterable[tuple[str, int]]:
    if acl.is_used:
        yield "tokens", TOKENS
    if acl.logins.changed:
        yield "auth methods", LOGINS


# None: the command removes records, changes the mode, or runs only once.
_GROWTH: Final[dict[type[Command], Callable[[AclTable, Any], int] | None]] = {
    TokenPut: lambda acl, put: replacement_growth(put.token, acl.tokens.get(put.token.accessor)),
    TokenDelete: None,
    PolicyPut: lambda acl, put: replacement_growth(put.policy, acl.policies.get(put.policy.id)),
    PolicyDelete: None,
    RolePut: lambda acl, put: replacement_growth(put.role, acl.roles.get(put.role.id)),
    RoleDelete: None,
    AclModeSet: None,
    AclBootstrap: None,
    AuthMethodPut: lambda acl, put: replacement_growth(put.method, acl.logins.methods.get(put.method.name)),
    AuthMethodDelete: None,
    BindingRulePut: lambda acl, put: replacement_growth(put.rule, acl.logins.rules.get(put.rule.id)),
    BindingRuleDelete: None,
    Login: lambda acl, login: record_size(login.token),
}
FEATURE: Final = Feature[AclTable](
    name="acl",
    empty=AclTable,
    commands={kind: CommandHandler(AclTable.apply, growth) for kind, growth in _GROWTH.items()},
    topic=ACL,
    queries=(AclList, AclGet),
    sections=(
        _section(18, AclToken, "tokens", "accessor"),
        _section(19, AclPolicy, "policies", "id"),
        _section(20, AclRole, "roles", "id"),
        _section(21, AuthMethod, "logins.methods", "name"),
        _section(22, BindingRule, "logins.rules", "id"),
    ),
    counters=(
        HeaderCounter(18, "changed", on_restore="raise if set", through=20),
        HeaderCounter(19, "mode_number", default=0, on_restore="keep"),
        HeaderCounter(20, "bootstrapped", default=0, on_restore="raise if set"),
        HeaderCounter(21, "logins.changed", default=0, on_restore="raise if set"),
    ),
    after_load=AclTable.index_names,
    on_restore=lambda current, backup, commit: restored(current, backup, commit.keeps),
    needed_levels=_needed_levels,
)

"""Checks individual permissions and counts the missing ones."""

import json
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Final, NamedTuple

from raftreg.clock import Clock
from raftreg.errors import Denied
from raftreg.model.acl_rules import LEVELS, PermissionSet
from raftreg.runtime.redaction import redact
from raftreg.structs import FrozenStruct, MutableStruct

# --- Missing permissions, counted so that operators can switch to default deny safely

VALID_TOKEN: Final = "a token that exists"  # reported as missing for an unknown or expired token
ROWS_MAX: Final = 1000  # the oldest rows are evicted


class MissingPermission(MutableStruct):
    """A permission that a token or client lacked.

    `who` is the token's description or the anonymous client's address. `last_s` is a Unix time.
    """

    who: str
    accessor: str
    needs: str
    count: int
    last_s: float


class MissingPermissions:
    """The permissions that this node denied, or would deny under default deny."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._rows: dict[tuple[str, str, str], MissingPermission] = {}
        # Caches the rows for each combination of arguments to `note`.
        self._rows_by_key: dict[tuple[str, str, tuple[str, ...]], list[MissingPermission]] = {}

    def note(self, who: str, accessor: str, needs: tuple[str, ...]) -> None:
        """Count missing permissions. Must be cheap, since every filtered read calls it."""
        now = self._clock.wall()
        key = (who, accessor, needs)
        rows = self._rows_by_key.get(key)
        if rows is None:
            rows = [self._get_or_add_row(who, accessor, need) for need in needs]
            if len(self._rows_by_key) >= ROWS_MAX:
                self._rows_by_key.clear()
            self._rows_by_key[key] = rows
        for row in rows:
            row.count += 1
            row.last_s = now

    def _get_or_add_row(self, who: str, accessor: str, need: str) -> MissingPermission:
        who = redact(who)
        need = redact(need)
        row = self._rows.get((who, accessor, need))
        if row is None:
            row = self._rows[who, accessor, need] = MissingPermission(who, accessor, need, 0, 0.0)
            if len(self._rows) > ROWS_MAX:
                del self._rows[next(iter(self._rows))]
                self._rows_by_key.clear()
        return row

    def rows(self) -> list[MissingPermission]:
        """Return all rows, most recent first."""
        return sorted(self._rows.values(), key=lambda row: row.last_s, reverse=True)

    def clear(self) -> None:
        self._rows.clear()
        self._rows_by_key.clear()


HIDDEN: Final = "<hidden>"  # replaces a secret or a name that the token may not read
_RECORDED_MAX: Final = 5  # missing permissions recorded per request
AUDITED_MAX: Final = 8192  # characters of the permissions in one audit event
_QUOTED_MAX: Final = 200  # characters of a name
_KEYRING_ERRORS: Final = {
    "read": "Reading keyring denied by ACLs",
    "write": "Modifying keyring denied due to ACLs",
}


class RequiredPermission(NamedTuple):
    """A permission on a resource. `name` is "" for resources without names, such as `operator`."""

    resource: str
    access: str  # read, list or write
    name: str

    def __str__(self) -> str:
        """Format as `key:write "app/x"`."""
        name = f" {json.dumps(self.name[:_QUOTED_MAX])}" if self.name else ""
        return f"{self.resource}:{self.access}{name}"


class AccessVerdict:
    """Collects the permissions that a request needed, for the audit log.

    `hides` marks a denial with a successful status: ACLs filtered out the whole result, or intentions deny a call.
    """

    __slots__ = ("hides", "needs")

    def __init__(self) -> None:
        self.needs: dict[str, None] = {}
        self.hides = False

    def note(self, needs: Iterable[str], *, hides: bool = False) -> None:
        for need in needs:
            self.needs[need] = None
        self.hides = self.hides or hides

    def summary(self) -> str:
        """List the permissions. A list that would be too long ends with the number of those that it omits."""
        listed: list[str] = []
        length = 0
        for need in self.needs:
            length += len(need) + len(", ")
            if length > AUDITED_MAX:
                listed.append(f"and {len(self.needs) - len(listed)} more")
                break
            listed.append(need)
        return ", ".join(listed)


# None unless the current request is audited.
VERDICT: Final[ContextVar[AccessVerdict | None]] = ContextVar("verdict", default=None)


class Authorizer:
    """Checks the permissions of one token.

    `strict` is the same rules under default deny, used to report what that mode would reject. It is None if default
    deny is already in effect.
    """

    __slots__ = ("lacks", "open", "rights", "strict")

    def __init__(self, rights: PermissionSet, strict: PermissionSet | None = None) -> None:
        self.rights = rights
        self.strict = strict
        self.open = (strict or rights).open
        self.lacks: list[RequiredPermission] = []  # permissions missing now, or under default deny

    def may(self, resource: str, access: str, name: str = "") -> bool:
        """Return whether the token has the permission, and record it if not."""
        needed = LEVELS[access]
        is_allowed = self.rights.level(resource, name) >= needed
        if not is_allowed or (self.strict is not None and self.strict.level(resource, name) < needed):
            self._note(RequiredPermission(resource, access, name))
        return is_allowed

    def require(self, resource: str, access: str, name: str = "", *, shown: str | None = None) -> None:
        """Raise Denied unless the token has the permission. `shown` replaces the name in the error message."""
        if VERDICT.get() is not None:
            _record_verdict(RequiredPermission(resource, access, name))
        if not self.may(resource, access, name):
            raise refusal(RequiredPermission(resource, access, name), shown)

    def require_found(
        self, resource: str, access: str, name: str, *, display_name: str | None = None
    ) -> None:
        """Like `require`, for a name from a stored record. The error contains it only if the token may read it."""
        try:
            self.require(resource, access, name, shown=display_name)
        except Denied:
            if name == display_name or self.rights.level(resource, name):
                raise
            raise refusal(RequiredPermission(resource, access, HIDDEN), display_name) from None

    def require_all(self, resource: str) -> None:
        """Raise Denied unless the token may read every name of the resource."""
        if resource not in self.rights.open:
            need = RequiredPermission(f"{resource}_prefix", "read", "")
            _record_verdict(need)
            self._note(need)
            raise refusal(need)

    def writes_all(self, *resources: str) -> bool:
        """Return whether the token may write every name of these resources, so that nothing has to be looked up."""
        return (self.strict or self.rights).all_writable.issuperset(resources)

    def require_either(
        self, first: RequiredPermission, second: RequiredPermission, *, display_name: str | None = None
    ) -> None:
        """Raise Denied for the second permission, as `require_found` does, unless the token has one of them."""
        permissions = self.rights if self.strict is None else self.strict
        if permissions.level(first.resource, first.name) >= LEVELS[first.access]:
            _record_verdict(first)
            return
        if self.rights.level(first.resource, first.name) >= LEVELS[first.access]:
            _record_verdict(first)
            self.may(*second)
        else:
            self.require_found(*second, display_name=display_name)

    def require_tree(self, prefix: str) -> None:
        """Raise Denied unless the token may write every key below the prefix."""
        is_allowed = self.rights.may_write_below(prefix)
        need = RequiredPermission("key", "write", prefix)
        _record_verdict(need)
        if not is_allowed or (self.strict is not None and not self.strict.may_write_below(prefix)):
            self._note(need)
        if not is_allowed:
            raise refusal(need)

    def _note(self, need: RequiredPermission) -> None:
        if len(self.lacks) < _RECORDED_MAX and need not in self.lacks:
            self.lacks.append(need)


def _record_verdict(need: RequiredPermission) -> None:
    verdict = VERDICT.get()
    if verdict is not None:
        verdict.note((str(need),))


def refusal(need: RequiredPermission, shown: str | None = None) -> Denied:
    if need.resource == "keyring":
        return Denied(str(need), status=500, text=_KEYRING_ERRORS[need.access])
    return Denied(str(need), f"{need.resource}:{need.access} on {need.name if shown is None else shown}")


class AclCaller(FrozenStruct, frozen=True):
    """A token or anonymous client with its permissions, valid while the ACL tables are at index `changed`.

    `who` is the token's description or the client's address. For `strict` see `Authorizer`.
    """

    secret: str  # "" without a token
    client: str
    kind: str  # which agent token stands in for a missing one
    who: str
    accessor: str
    rights: PermissionSet
    strict: PermissionSet | None
    changed: int
    expires_ns: int
    open: frozenset[str]  # resources that are readable without filtering
    has_token: bool  # also true if an agent token stands in
    version: int = 0  # see `AclTable.version_of`
    # Its policies and identities that apply only in some datacenters. Without any, `rights` apply in all.
    scoped: frozenset[object] = frozenset()

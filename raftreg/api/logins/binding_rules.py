"""Maps the claims of a JWT to an identity, and applies the binding rules that grant it permissions."""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from raftreg.api.filter import (
    FILTER_REFUSED,
    STRING,
    FilterError,
    ListField,
    MapField,
    Struct,
    compile_filter,
)
from raftreg.api.filter.schema import OptionalFields
from raftreg.api.hints import quoted
from raftreg.api.logins.auth_method import JwtConfig
from raftreg.api.schema.acl import check_template
from raftreg.errors import Refused
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.model.acl import AclIdentity, BindingRule, BindType
from raftreg.state.features.acl import AclTable
from raftreg.structs import FrozenStruct

# --- The identity of a login

_ANY_NAME: Final = Struct({"value": MapField(STRING), "list": MapField(ListField(STRING))})
_PLACEHOLDER: Final = lazy_pattern(r"\$\$\{|\$\{\s*([^\s{}]*)\s*(\}?)")  # an escaped `${`, or a variable
_LISTED_MAX: Final = 5


class LoginIdentity(FrozenStruct, frozen=True):
    """The mapped claims of a JWT, and the names of all claims that the auth method maps.

    `"NAME" in value` tests whether a claim is present. In other comparisons a missing claim is an empty string or list;
    treating it like a missing map key would make it match every pattern.
    """

    values: Mapping[str, str]
    lists: Mapping[str, list[str]]
    value_names: tuple[str, ...] = ()
    list_names: tuple[str, ...] = ()

    def matches(self, selector: str) -> bool:
        """Return whether a selector matches the login. A selector with an unmapped name matches nothing."""
        if not selector:
            return True
        try:
            return compile_filter(selector, self._schema(), is_stored=True).matches(
                {"value": self.values, "list": self.lists}
            )
        except FilterError:
            return False

    def check_selector(self, selector: str) -> str | None:
        """Return why a selector can never match, or None. Raises FilterError if it is malformed."""
        if not selector:
            return None
        compile_filter(selector, _ANY_NAME)
        try:
            compile_filter(selector, self._schema())
        except FilterError as error:
            return str(error).removeprefix(FILTER_REFUSED)
        return None

    def _schema(self) -> Struct:
        values = OptionalFields(dict.fromkeys((*self.value_names, *self.values), STRING))
        lists = OptionalFields(dict.fromkeys((*self.list_names, *self.lists), ListField(STRING)))
        return Struct({"value": values, "list": lists})

    def variables(self, **others: str) -> dict[str, str]:
        """Return the variables for interpolation with `fill`."""
        names = (*self.value_names, *self.values)
        return {f"value.{name}": self.values.get(name, "") for name in names} | others

    def __str__(self) -> str:
        """Summarize the first few claims, for a hint."""
        lines = [f"value.{name} = {quoted(value)}" for name, value in self.values.items()]
        lines += [f"list.{name} = {quoted(', '.join(value))}" for name, value in self.lists.items()]
        return "; ".join(lines[:_LISTED_MAX]) or "the JWT has none of the claims in ClaimMappings"


def blank(config: JwtConfig, value: str = "") -> LoginIdentity:
    """Return a dummy identity whose claims all have `value`, for validating binding rules."""
    return LoginIdentity(
        dict.fromkeys(config.values.values(), value), {name: [] for name in config.lists.values()}
    )


def identify(config: JwtConfig, claims: Mapping[str, Any]) -> LoginIdentity:
    """Apply the claim mappings. Raises Refused (403) if a claim has an unsupported type."""
    values: dict[str, str] = {}
    lists: dict[str, list[str]] = {}
    for claim, name in config.values.items():
        value = _claim(claims, claim)
        if value is not None:
            values[name] = _text(value, f"error converting claim '{claim}' to string")
    for claim, name in config.lists.items():
        value = _claim(claims, claim)
        if value is not None:
            why = f'"{claim}" list claim could not be converted to string list'
            given = value if isinstance(value, list) else [value]
            lists[name] = [text for one in given if (text := _text(one, why))]
    return LoginIdentity(values, lists, tuple(config.values.values()), tuple(config.lists.values()))


def _claim(claims: Any, name: str) -> Any:
    """Return a claim, or None. A name that begins with a slash is a JSON pointer (RFC 6901)."""
    if not name.startswith("/"):
        return claims.get(name)
    for part in name[1:].split("/"):
        part = part.replace("~1", "/").replace("~0", "~")
        if isinstance(claims, dict):
            claims = claims.get(part)
        elif isinstance(claims, list) and part.isdecimal() and int(part) < len(claims):
            claims = claims[int(part)]
        else:
            return None
    return claims


def _text(value: object, why: str) -> str:
    """Convert a scalar to a string. Numbers are truncated, as in Consul. Raises Refused (403) for other types."""
    match value:
        case str():
            return value.encode("utf-8", "replace").decode()
        case bool():
            return "true" if value else "false"
        case int():
            return str(value)
        case float() if abs(value) < 2**63:
            return str(int(value))
    raise Refused(403, f"{why}: it is not a string, a number or a boolean")


def fill(template: str, variables: Mapping[str, str], adapt: Callable[[str], str] = str) -> str:
    """Replace each `${NAME}` with its value, and `$${` with `${`. Raises ValueError for unknown names."""

    def value(found: re.Match[str]) -> str:
        if found[1] is None:
            return "${"
        if not found[2] or not found[1]:
            raise ValueError("parse error: syntax error")
        if found[1] not in variables:
            variable_names = ", ".join(variables) or "none, because ClaimMappings is empty"
            raise ValueError(
                f"1:{found.start(1) + 1}: unknown variable accessed: {found[1]} (known are {variable_names})"
            )
        return adapt(variables[found[1]])

    return _PLACEHOLDER.sub(value, template)


_IDENTITY: Final = re.compile(r"[a-z0-9]([a-z0-9_-]{0,254}[a-z0-9])?")
_NAME_PATTERNS: Final[Mapping[BindType, re.Pattern[str]]] = {
    "service": _IDENTITY,
    "node": _IDENTITY,
    "role": re.compile("[A-Za-z0-9_-]{1,256}"),
    "policy": re.compile("[A-Za-z0-9_-]{1,128}"),
}


class Bindings(FrozenStruct, frozen=True):
    """What a login grants: policy IDs, role IDs and identities."""

    policies: tuple[str, ...]
    roles: tuple[str, ...]
    identities: tuple[AclIdentity, ...]

    def __bool__(self) -> bool:
        return bool(self.policies or self.roles or self.identities)


def bound_name(rule: BindingRule, login: LoginIdentity) -> str:
    """Interpolate a rule's bind name, without validating it. Raises ValueError for unknown variables."""
    if rule.type == "templated-policy":
        return fill(rule.variable, login.variables(), str.lower)
    # Service and node identities must be lowercase, but claims often are not.
    return fill(rule.name, login.variables(), str.lower if rule.type in ("service", "node") else str)


def is_valid_name(rule: BindingRule, name: str) -> bool:
    """Return whether a rule may bind to that name. A templated policy checks its variable itself."""
    return rule.type == "templated-policy" or _NAME_PATTERNS[rule.type].fullmatch(name) is not None


def bind(acl: AclTable, rules: Iterable[BindingRule], login: LoginIdentity, datacenter: str) -> Bindings:
    """Return the bindings of all rules that match the login. Missing roles and policies are skipped.

    Raises Refused (403) if a rule produces an invalid name.
    """
    policies: dict[str, None] = {}
    roles: dict[str, None] = {}
    identities: dict[AclIdentity, None] = {}
    for rule in rules:
        if not login.matches(rule.selector):
            continue
        try:
            name = bound_name(rule, login)
        except ValueError as error:  # The auth method changed after the rule was created.
            raise Refused(403, f"error interpreting template: {error}") from None
        if not is_valid_name(rule, name):
            raise Refused(403, f'computed "{rule.type}" bind name for bind target is invalid: "{name[:256]}"')
        match rule.type:
            case "service":
                identities[AclIdentity("service", name)] = None
            case "node":
                identities[AclIdentity("node", name, (datacenter,))] = None
            case "templated-policy":
                check_template(rule.name, name)
                identities[AclIdentity(rule.name, name)] = None
            case "role" if name in acl.role_ids:
                roles[acl.role_ids[name]] = None
            case "policy" if name in acl.policy_ids:
                policies[acl.policy_ids[name]] = None
    return Bindings(tuple(policies), tuple(roles), tuple(identities))

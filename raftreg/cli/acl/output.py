"""Formats ACL objects as tables, or in the text layout of `consul acl`, which scripts may parse.

List endpoints omit some fields, so lists show fewer lines per object.
"""

import base64
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftreg.cli.acl.objects import AUTH_METHOD, BINDING_RULE, POLICY, ROLE, TOKEN, ObjectKind
from raftreg.cli.common.output import plain

_INDENT: Final = "   "
_FIELDS: Final = {
    POLICY: ("ID", "Name", "Description", "Datacenters"),
    ROLE: ("ID", "Name", "Description"),
    TOKEN: (
        "AccessorID", "SecretID", "Description", "Local", "AuthMethod", "CreateTime", "ExpirationTime",
    ),
    AUTH_METHOD: ("Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality", "TokenNameFormat"),
    BINDING_RULE: ("ID", "AuthMethod", "Description", "BindType", "BindName", "Selector"),
}  # fmt: skip
_COLUMNS: Final[dict[ObjectKind, tuple[str, ...]]] = {
    POLICY: ("Name", "ID", "Description"),
    ROLE: ("Name", "ID", "Grants", "Description"),
    TOKEN: ("AccessorID", "Grants", "ExpirationTime", "Description"),
    AUTH_METHOD: ("Name", "Type", "Description"),
    BINDING_RULE: ("ID", "AuthMethod", "BindType", "BindName", "Selector"),
}
_GRANTS: Final = (
    ("Policies", "Name", ""),
    ("Roles", "Name", "role:"),
    ("ServiceIdentities", "ServiceName", "service:"),
    ("NodeIdentities", "NodeName", "node:"),
    ("TemplatedPolicies", "TemplateName", ""),
)
_WIDTHS: Final = {TOKEN: 18, AUTH_METHOD: 15}
_ALWAYS_PRINTED: Final = frozenset({"Datacenters", "Description"})  # shown even if the API omits them
_DETAIL_FIELDS: Final = frozenset({"MaxTokenTTL", "TokenLocality", "TokenNameFormat"})
_META: Final = ("Hash", "CreateIndex", "ModifyIndex")


def text_of(kind: ObjectKind, one: dict[str, Any], *, with_meta: bool) -> str:
    """Format one object in Consul's layout."""
    return "\n".join(_lines(kind, one, with_meta))


def text_of_all(kind: ObjectKind, rows: Iterable[dict[str, Any]], *, with_meta: bool) -> str:
    """Format a list in Consul's layout: tokens separated by blank lines, other objects indented under their key."""
    if kind is TOKEN:
        return "\n\n".join(text_of(kind, row, with_meta=with_meta) for row in rows)
    heading = "Name" if kind.has_names else kind.key
    lines = []
    for row in rows:
        lines += [f"{plain(row[heading])}:"]
        lines += [_INDENT + line for line in _lines(kind, row, with_meta, heading)]
    return "\n".join(lines)


def table_of(kind: ObjectKind, rows: Iterable[dict[str, Any]]) -> tuple[tuple[str, ...], list[list[str]]]:
    """Return the header and the rows of a list."""
    columns = _COLUMNS[kind]
    return columns, [
        [_grants(row) if name == "Grants" else _format_field(name, row.get(name)) for name in columns]
        for row in rows
    ]


def _grants(one: dict[str, Any]) -> str:
    return ",".join(prefix + link[name] for field, name, prefix in _GRANTS for link in one.get(field) or ())


def _lines(kind: ObjectKind, one: dict[str, Any], with_meta: bool, heading: str = "") -> Iterator[str]:
    width = 14 if heading else _WIDTHS.get(kind, 14)
    for field in (*_FIELDS[kind], *(_META if with_meta else ())):
        is_here = field in _ALWAYS_PRINTED or (field in one and not (heading and field in _DETAIL_FIELDS))
        if is_here and field != heading:
            is_spaced = field in _META or (kind is TOKEN and not field.endswith("ID"))
            label = re.sub("(?<=[a-z])(?=[A-Z])", " ", field) if is_spaced else field
            yield f"{label + ':':<{width - 1}} {plain(_format_field(field, one.get(field)))}"
    yield from _rights(one)
    yield from _section("BindVars", [f"{name}: {value}" for name, value in one.get("BindVars", {}).items()])
    if "Config" in one:
        yield f"Config:\n{json.dumps(one['Config'], indent=2, sort_keys=True)}"
    if "Rules" in one:
        yield "Rules:"
        yield from ("\t".join(map(plain, line.split("\t"))) for line in one["Rules"].splitlines())


def _format_field(field: str, value: object) -> str:
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return ", ".join(map(str, value))
    if field == "Hash":
        return base64.b64decode(str(value)).hex()
    if field.endswith("Time"):
        return str(value).replace("T", " ").replace("Z", " +0000 UTC")
    return str(value)


def _rights(one: dict[str, Any]) -> Iterator[str]:
    """Yield the lines for the policies, roles and identities of a token or role."""
    for title in ("Policies", "Roles"):
        yield from _section(title, [f"{link['ID']} - {link['Name']}" for link in one.get(title) or ()])
    services = one.get("ServiceIdentities") or ()
    named = [f"{row['ServiceName']} (Datacenters: {_format_datacenters(row)})" for row in services]
    yield from _section("Service Identities", named)
    nodes = one.get("NodeIdentities") or ()
    named = [f"{row['NodeName']} (Datacenter: {row['Datacenter']})" for row in nodes]
    yield from _section("Node Identities", named)
    named = []
    for row in one.get("TemplatedPolicies") or ():
        variables = (row.get("TemplateVariables") or {}).items()
        named += [
            row["TemplateName"],
            *(f"{_INDENT}{name.capitalize()}: {value}" for name, value in variables),
        ]
        named.append(f"{_INDENT}Datacenters: {_format_datacenters(row)}")
    yield from _section("Templated Policies", named)


def _format_datacenters(row: dict[str, Any]) -> str:
    return ", ".join(row.get("Datacenters") or ["all"])


def _section(title: str, lines: list[str]) -> Iterator[str]:
    if lines:
        yield f"{title}:"
        yield from (_INDENT + plain(line) for line in lines)

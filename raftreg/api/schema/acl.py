"""Decodes the request bodies of /v1/acl, and encodes its responses as Consul does."""

import hashlib
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

from raftreg.api.schema.catalog import Body
from raftreg.api.schema.decode import (
    ANY,
    BOOL,
    DURATION,
    NAMESPACE,
    PARTITION,
    STRING,
    STRING_MAP,
    STRINGS,
    UINT,
    ListOf,
    Object,
    Scalar,
    decode,
)
from raftreg.api.schema.encode import Json
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration
from raftreg.formats.json_text import DecodeError
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.http.message import Request
from raftreg.model.acl import (
    TEMPLATES,
    AclIdentity,
    AclPolicy,
    AclRole,
    AclToken,
    AuthMethod,
    BindingRule,
    needs_name,
)
from raftreg.state.features.acl import AclTable

UUID: Final = lazy_pattern("[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}", re.IGNORECASE)
_SERVICE_NAME: Final = lazy_pattern(r"[a-z0-9]([a-z0-9_-]{0,254}[a-z0-9])?")
_NS: Final = 10**9
_TIME: Final = lazy_pattern(r"([^.Z+]+)(?:\.([0-9]{1,9})[0-9]*)?(Z|[+-][0-9]{2}:[0-9]{2})")

_COMMON: Final = {"Namespace": NAMESPACE, "Partition": PARTITION, "CreateIndex": UINT, "ModifyIndex": UINT}
LINKS_MAX: Final = 128  # policies, roles or identities of one kind: every node merges their rules
_LINKS: Final = ListOf(Object("ACLLink", {"ID": STRING, "Name": STRING}), "[]structs.ACLLink", LINKS_MAX)
_VARIABLES: Final = Object("ACLTemplatedPolicyVariables", {"Name": STRING})
_IDENTITIES: Final = {
    "ServiceIdentities": ListOf(
        Object("ACLServiceIdentity", {"ServiceName": STRING, "Datacenters": STRINGS}),
        "[]structs.ACLServiceIdentity",
        LINKS_MAX,
    ),
    "NodeIdentities": ListOf(
        Object("ACLNodeIdentity", {"NodeName": STRING, "Datacenter": STRING}),
        "[]structs.ACLNodeIdentity",
        LINKS_MAX,
    ),
    "TemplatedPolicies": ListOf(
        Object(
            "ACLTemplatedPolicy",
            {
                "TemplateName": STRING,
                "TemplateID": STRING,
                "TemplateVariables": _VARIABLES,
                "Datacenters": STRINGS,
            },
        ),
        "[]structs.ACLTemplatedPolicy",
        LINKS_MAX,
    ),
}
TOKEN: Final = Object(
    "ACLToken",
    {
        "ID": STRING, "AccessorID": STRING, "SecretID": STRING, "Description": STRING, "Policies": _LINKS,
        "Roles": _LINKS, **_IDENTITIES, "Local": BOOL, "ExpirationTime": STRING, "ExpirationTTL": DURATION,
        "CreateTime": STRING, "Hash": ANY, "AuthMethod": STRING, "Legacy": BOOL, **_COMMON,
        "AuthMethodNamespace": NAMESPACE, "Name": Scalar("unsupported", "token names: use Description"),
    },
)  # fmt: skip
POLICY: Final = Object(
    "ACLPolicy",
    {
        "ID": STRING, "Name": STRING, "Description": STRING, "Rules": STRING, "Datacenters": STRINGS, "Hash": ANY,
        **_COMMON,
    },
)  # fmt: skip
ROLE: Final = Object(
    "ACLRole",
    {"ID": STRING, "Name": STRING, "Description": STRING, "Policies": _LINKS, **_IDENTITIES, "Hash": ANY, **_COMMON},
)  # fmt: skip
VARIABLES: Final = _VARIABLES


def decoded(request: Request, shape: Object, what: str) -> Body:
    """Decode the request body. Raises Refused (400) if it is invalid."""
    try:
        return decode(request.body, shape)
    except DecodeError as error:
        raise Refused(400, f"Bad request: {what} decoding failed: {error}") from None


def linked(
    body: Body, field: str, what: str, ids: Mapping[str, str], known: Iterable[str]
) -> tuple[str, ...]:
    """Resolve links to policies or roles, by ID or name, into unique IDs. Raises Refused (500) for an unknown one."""
    found: dict[str, None] = {}
    for link in body.get(field, ()):
        given = link.get("ID", "").lower()
        name = link.get("Name", "")
        if given and given not in known:
            raise Refused(500, f'No such ACL {what} with ID "{given}"')
        if not given and name not in ids:
            raise Refused(500, f'No such ACL {what} with name "{name}"')
        found[given or ids[name]] = None
    return tuple(found)


def identities_of(body: Body, what: str) -> tuple[AclIdentity, ...]:
    """Return the identities in the body of a token or a role. Raises Refused for an invalid one."""
    found: list[AclIdentity] = []
    for given in body.get("ServiceIdentities", ()):
        name = given.get("ServiceName", "")
        places = tuple(given.get("Datacenters", ()))
        if not name:
            raise Refused(500, f"Service identity is missing the service name field on this {what}")
        _check_name("Service", name)
        if places and body.get("Local"):
            raise Refused(
                500, f'Service identity "{name}" cannot specify a list of datacenters on a local token'
            )
        found.append(AclIdentity("service", name, places))
    for given in body.get("NodeIdentities", ()):
        name = given.get("NodeName", "")
        place = given.get("Datacenter", "")
        if not name or not place:
            missing_permissions = "node name" if not name else "datacenter"
            raise Refused(500, f"Node identity is missing the {missing_permissions} field on this {what}")
        _check_name("Node", name)
        found.append(AclIdentity("node", name, (place,)))
    for given in body.get("TemplatedPolicies", ()):
        template = given.get("TemplateName", "")
        name = given.get("TemplateVariables", {}).get("Name", "")
        check_template(template, name)
        found.append(AclIdentity(template, name, tuple(given.get("Datacenters", ()))))
    return _merge_identities(found)


def check_template(template: str, name: str) -> None:
    """Raise Refused for an unknown template, and for a name that is missing or malformed."""
    if template not in TEMPLATES:
        raise Refused(400, f"no such ACL templated policy with Name {template!r}")
    if needs_name(template):
        if not name:
            raise Refused(400, f"the templated policy {template} needs the variable Name")
        _check_name("Templated policy", name)


def _check_name(what: str, name: str) -> None:
    if _SERVICE_NAME.fullmatch(name) is None:
        text = "has an invalid name. Only alphanumeric characters, '-' and '_' are allowed"
        raise Refused(500, f'{what} identity "{name}" {text}')


def _merge_identities(identities: Sequence[AclIdentity]) -> tuple[AclIdentity, ...]:
    """Merge duplicate identities and their datacenters. An empty datacenter list means all datacenters."""
    found: dict[tuple[str, str, str], AclIdentity] = {}
    for one in identities:
        key = one.kind, one.name, one.datacenters[0] if one.kind == "node" else ""
        existing = found.get(key)
        if existing is not None:
            places = dict.fromkeys((*existing.datacenters, *one.datacenters))
            one = AclIdentity(
                one.kind, one.name, tuple(places) if existing.datacenters and one.datacenters else ()
            )
        found[key] = one
    return tuple(found.values())


def token_json(acl: AclTable, token: AclToken, *, listed: bool = False) -> Json:
    """Encode a token. `listed` omits the secret."""
    body: Json = {"AccessorID": token.accessor}
    if not listed:
        body["SecretID"] = token.secret
    body |= {"Description": token.description, **_links_json(acl, token.policies)}
    roles = [{"ID": role, "Name": acl.roles[role].name} for role in token.roles if role in acl.roles]
    body |= {"Roles": roles} if roles else {}
    body |= {**_identities_json(token.identities), "Local": token.local}
    if token.auth_method is not None:
        body["AuthMethod"] = token.auth_method
    if token.expires_ns:
        body["ExpirationTime"] = time_text(token.expires_ns)
    return body | {"CreateTime": time_text(token.created_ns), **_hash_and_indexes(token)}


def policy_json(policy: AclPolicy, *, listed: bool = False) -> Json:
    """Encode a policy. `listed` omits the rules."""
    body: Json = {"ID": policy.id, "Name": policy.name, "Description": policy.description}
    if not listed:
        body["Rules"] = policy.rules
    if policy.datacenters or listed:
        body["Datacenters"] = list(policy.datacenters) or None
    return body | _hash_and_indexes(policy)


def role_json(acl: AclTable, role: AclRole) -> Json:
    body: Json = {"ID": role.id, "Name": role.name, "Description": role.description}
    grants = _links_json(acl, role.policies) | _identities_json(role.identities)
    return body | grants | _hash_and_indexes(role)


def _links_json(acl: AclTable, policies: Iterable[str]) -> Json:
    links = [{"ID": one, "Name": acl.policies[one].name} for one in policies if one in acl.policies]
    return {"Policies": links} if links else {}


def _identities_json(identities: Sequence[AclIdentity]) -> Json:
    services: list[Json] = []
    nodes: list[Json] = []
    templates: list[Json] = []
    for one in identities:
        places: Json = {"Datacenters": list(one.datacenters)} if one.datacenters else {}
        if one.kind == "service":
            services.append({"ServiceName": one.name, **places})
        elif one.kind == "node":
            nodes.append({"NodeName": one.name, "Datacenter": one.datacenters[0]})
        else:
            variables = {"TemplateVariables": {"name": one.name}} if one.name else {}
            templates.append({"TemplateName": one.kind, **variables, **places})
    body = {"ServiceIdentities": services, "NodeIdentities": nodes, "TemplatedPolicies": templates}
    return {name: rows for name, rows in body.items() if rows}


def _hash_and_indexes(record: AclToken | AclPolicy | AclRole) -> Json:
    digest = hashlib.blake2b(repr(record).encode("utf-8", "surrogateescape"), digest_size=32).digest()
    hash_text = b64encode(digest).decode("ascii")
    return {"Hash": hash_text, "CreateIndex": record.create_index, "ModifyIndex": record.modify_index}


def time_text(time_ns: int) -> str:
    """Format a time in RFC 3339."""
    seconds, rest = divmod(time_ns, _NS)
    text = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    return text + (f".{rest:09d}".rstrip("0") if rest else "") + "Z"


def parse_time(text: str) -> int:
    """Parse an RFC 3339 time into nanoseconds since the epoch. Raises Refused (400) if it is invalid."""
    found = _TIME.fullmatch(text)
    try:
        whole = datetime.fromisoformat(found[1] + found[3].replace("Z", "+00:00")) if found else None
    except ValueError:
        whole = None
    if found is None or whole is None:
        raise Refused(400, f'Bad request: Token decoding failed: "{text[:40]}" is not a valid time')
    return int(whole.timestamp()) * _NS + int((found[2] or "0").ljust(9, "0"))


# --- Auth methods, binding rules and logins

AUTH_METHOD: Final = Object(
    "ACLAuthMethod",
    {
        "Name": STRING, "Type": STRING, "DisplayName": STRING, "Description": STRING, "MaxTokenTTL": DURATION,
        "TokenLocality": STRING, "TokenNameFormat": STRING, "Config": ANY, **_COMMON,
        "NamespaceRules": Scalar("unsupported", "namespaces"),
    },
)  # fmt: skip
BINDING_RULE: Final = Object(
    "ACLBindingRule",
    {
        "ID": STRING, "Description": STRING, "AuthMethod": STRING, "Selector": STRING, "BindType": STRING,
        "BindName": STRING, "BindVars": VARIABLES, **_COMMON,
    },
)  # fmt: skip
LOGIN: Final = Object(
    "ACLLoginParams",
    {
        "AuthMethod": STRING,
        "BearerToken": STRING,
        "Meta": STRING_MAP,
        "Namespace": NAMESPACE,
        "Partition": PARTITION,
    },
)


def method_json(method: AuthMethod, *, listed: bool = False) -> Json:
    """Encode an auth method. `listed` omits its configuration."""
    body: Json = {"MaxTokenTTL": format_duration(method.ttl_ns / 1e9)} if method.ttl_ns else {}
    body |= {"Name": method.name, "Type": method.type}
    others = {
        "DisplayName": method.display_name,
        "Description": method.description,
        "TokenLocality": method.locality,
        "TokenNameFormat": method.token_name_format,
    }
    body |= {name: text for name, text in others.items() if text}
    if not listed:
        body["Config"] = dict(method.config)
    return body | {"CreateIndex": method.create_index, "ModifyIndex": method.modify_index}


def rule_json(rule: BindingRule) -> Json:
    variables = {"BindVars": {"Name": rule.variable}} if rule.variable else {}
    return {
        "ID": rule.id,
        "Description": rule.description,
        "AuthMethod": rule.method,
        "Selector": rule.selector,
        "BindType": rule.type,
        "BindName": rule.name,
        **variables,
        "CreateIndex": rule.create_index,
        "ModifyIndex": rule.modify_index,
    }

"""ACL records (tokens, policies, roles, auth methods, binding rules), and the rules that are built in."""

from collections.abc import Mapping
from typing import Annotated, Final, Literal

from msgspec import field

from raftreg.model.acl_rules import NAMED, PLAIN
from raftreg.structs import LATER, FrozenStruct

# --- Auth methods and binding rules

BindType = Literal["service", "node", "role", "policy", "templated-policy"]
BIND_TYPES: Final[tuple[BindType, ...]] = ("service", "node", "role", "policy", "templated-policy")


class AuthMethod(FrozenStruct, frozen=True):
    """A way for clients to authenticate. `config` holds the type-specific fields as submitted.

    Its tokens expire after `ttl_ns`, or never if that is 0.
    """

    name: str
    type: str
    display_name: str = ""
    description: str = ""
    ttl_ns: int = 0
    locality: str = ""  # local or global; empty means local
    token_name_format: str = ""
    config: Mapping[str, object] = field(default_factory=dict)
    create_index: int = 0
    modify_index: int = 0


class BindingRule(FrozenStruct, frozen=True):
    """Grants a role, policy or identity to logins that match `selector`. An empty selector matches all.

    `name` and `variable` may contain `${value.NAME}`. `variable` is the name argument of a templated policy.
    """

    id: str  # a UUID
    method: str
    type: BindType
    name: str
    variable: str = ""
    selector: str = ""
    description: str = ""
    create_index: int = 0
    modify_index: int = 0


AclMode = Literal["off", "allow", "deny"]
MODES: Final[tuple[AclMode, ...]] = ("off", "allow", "deny")  # from the weakest to the strictest

ANONYMOUS: Final = "00000000-0000-0000-0000-000000000002"  # accessor ID of the anonymous token
ANONYMOUS_SECRET: Final = "anonymous"
MANAGEMENT: Final = "00000000-0000-0000-0000-000000000001"  # id of the policy that grants everything
MANAGEMENT_NAME: Final = "global-management"
READ_ONLY: Final = "00000000-0000-0000-0000-000000000002"  # id of the policy that may read everything
READ_ONLY_NAME: Final = "builtin/global-read-only"


class AclIdentity(FrozenStruct, frozen=True):
    """A service identity, node identity or templated policy. Empty `datacenters` means all datacenters.

    `kind` is service, node, or a template name such as builtin/dns. Some templates take no `name`.
    """

    kind: str
    name: str = ""
    datacenters: tuple[str, ...] = ()


class AclPolicy(FrozenStruct, frozen=True):
    """A named set of rules, stored as submitted in HCL or JSON. Empty `datacenters` means all datacenters."""

    id: str  # a UUID
    name: str
    description: str = ""
    rules: str = ""
    datacenters: tuple[str, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class AclRole(FrozenStruct, frozen=True):
    """A set of policies and identities that tokens share. `policies` holds IDs; deleted ones grant nothing."""

    id: str  # a UUID
    name: str
    description: str = ""
    policies: tuple[str, ...] = ()
    identities: tuple[AclIdentity, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class AclToken(FrozenStruct, frozen=True):
    """An ACL token. `accessor` identifies it without revealing its secret.

    `policies` and `roles` hold IDs. Times are Unix nanoseconds; `expires_ns` is 0 if it never expires. `auth_method`
    names the method of the login that created it, if any.
    """

    accessor: str  # a UUID
    secret: str
    description: str = ""
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    identities: tuple[AclIdentity, ...] = ()
    local: bool = False
    created_ns: int = 0
    expires_ns: int = 0
    create_index: int = 0
    modify_index: int = 0
    auth_method: Annotated[str | None, LATER] = None


def stricter(one: AclMode, other: AclMode) -> AclMode:
    return max(one, other, key=MODES.index)


# --- Rules of identities, templated policies and built-in policies

SERVICE_TEMPLATE = "builtin/service"
NODE_TEMPLATE = "builtin/node"
_SERVICE: Final = """service "{name}" { policy = "write" }
service "{name}-sidecar-proxy" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
"""
_NODE: Final = """node "{name}" { policy = "write" }
service_prefix "" { policy = "read" }
"""
# `{name}` stands for the name of the identity. Templates without it need no name.
TEMPLATES: Final = {
    SERVICE_TEMPLATE: _SERVICE,
    NODE_TEMPLATE: _NODE,
    "builtin/dns": """node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
query_prefix "" { policy = "read" }
""",
    "builtin/nomad-server": """acl = "write"
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "write" }
""",
    "builtin/nomad-client": """agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "write" }
key_prefix "" { policy = "read" }
""",
    "builtin/api-gateway": """mesh = "read"
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
service "{name}" { policy = "write" }
""",
}
_KINDS: Final = {"service": SERVICE_TEMPLATE, "node": NODE_TEMPLATE}
# Snapshots contain this text, so it must be the same in every release. `policy_rules` adds `mesh` and
# `intentions`.
MANAGEMENT_RULES: Final = "".join(
    [f'{word} = "write"\n' for word in PLAIN if word != "mesh"]
    + [f'{word}_prefix "" {{ policy = "write" }}\n' for word in NAMED]
)
_ALL_RULES: Final = (
    MANAGEMENT_RULES.replace('service_prefix "" {', 'service_prefix "" { intentions = "write"')
    + 'mesh = "write"\n'
)
READ_ONLY_POLICY: Final = AclPolicy(
    READ_ONLY,
    READ_ONLY_NAME,
    "Grants read access to everything",
    MANAGEMENT_RULES.replace('"write"', '"read"') + 'mesh = "read"\n',
    create_index=1,
    modify_index=1,
)


def policy_rules(policy: AclPolicy) -> str:
    """Return the rules in force. The management policy also covers resources that are newer than its stored text."""
    return _ALL_RULES if policy.id == MANAGEMENT else policy.rules


def needs_name(template: str) -> bool:
    return "{name}" in TEMPLATES[template]


def identity_rules(identity: AclIdentity) -> str:
    """Return the rules of an identity. Its name was validated, so it cannot break out of the quotes."""
    return TEMPLATES.get(_KINDS.get(identity.kind, identity.kind), "").replace("{name}", identity.name)

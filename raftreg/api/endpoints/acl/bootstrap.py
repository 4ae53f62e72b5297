"""Enabling ACLs: the bootstrap token, the cluster's ACL mode, and the report of missing permissions."""

import asyncio
from datetime import UTC, datetime
from typing import Final

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.acl.validation import is_off, refuse
from raftreg.api.responses import empty_response, json_response
from raftreg.api.schema.acl import UUID, decoded, token_json
from raftreg.api.schema.decode import STRING, Object
from raftreg.datacenters import ALL
from raftreg.errors import Refused
from raftreg.http.message import Request, Response, text_response
from raftreg.model.acl import MANAGEMENT, MODES, AclToken
from raftreg.state.features.acl import AclBootstrap, AclGet, AclModeSet

_MODE: Final = Object("AclMode", {"Mode": STRING})
_BOOTSTRAP: Final = Object("ACLInitialTokenBootstrapRequest", {"BootstrapSecret": STRING})
_RESOURCES: Final = ("acl", "agent", "intention", "key", "node", "operator", "service", "session")
_RESET_FILE: Final = "acl-bootstrap-reset"
_DESCRIPTION: Final = "Bootstrap Token (Global Management)"


async def put_bootstrap(context: ApiContext, request: Request) -> Response:
    """PUT /v1/acl/bootstrap: create the initial management token. `mode=allow` also enables ACLs."""
    access = context.access
    requested_mode = request.query.get("mode")
    if access is None or (requested_mode != "allow" and await is_off(context)):
        return await refuse(context, request)
    if access.brings_token and not context.registry.state.acl.bootstrapped:
        raise Refused(
            403,
            "Permission denied: ACL bootstrap no longer allowed: use the token from the "
            "`acl-management-token` setting",
        )
    secret = str(decoded(request, _BOOTSTRAP, "Token").get("BootstrapSecret", "")) if request.body else ""
    if secret and UUID.fullmatch(secret) is None:
        raise Refused(400, "Bad request: the BootstrapSecret is not a valid UUID")
    token = AclToken(
        accessor=context.clock.uuid(),
        secret=secret or context.clock.uuid(),
        description=_DESCRIPTION,
        policies=(MANAGEMENT,),
        created_ns=round(context.clock.wall() * 1e9),
    )
    reset = await asyncio.to_thread(_read_reset_index, access)
    await access.catch_up()
    bootstrap_index = context.registry.state.acl.bootstrapped
    # Reject it here, so that clients without a token cannot fill the Raft log.
    if bootstrap_index and reset != bootstrap_index:
        message = f"Permission denied: ACL bootstrap no longer allowed (reset index: {bootstrap_index})"
        raise Refused(403, message)
    command = AclBootstrap(token, reset, "allow" if requested_mode == "allow" else "off")
    written = await context.registry.whole.write(command)
    await asyncio.to_thread(_delete_reset_file, access)
    acl = context.registry.state.acl
    body = {"ID": token.secret, **token_json(acl, acl.tokens[str(written.value)])}
    return json_response(body, pretty="pretty" in request.query)


def _read_reset_index(access: AclResolver) -> int:
    """Return the reset index from the bootstrap reset file in the data directory, or 0."""
    if access.directory is None:
        return 0
    try:
        text = (access.directory / _RESET_FILE).read_text("ascii").strip()
    except (OSError, UnicodeDecodeError):
        return 0
    return int(text) if text.isdigit() and len(text) < 20 else 0


def _delete_reset_file(access: AclResolver) -> None:
    if access.directory is not None:
        (access.directory / _RESET_FILE).unlink(missing_ok=True)


async def get_summary(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/acl: return the cluster's ACL mode, its minimum mode and the bootstrap state."""
    access = context.access
    acl = context.registry.state.acl if access is None else access.acl
    body = {
        "Mode": "off" if access is None else access.mode,
        "Minimum": "off" if access is None else access.minimum(),
        "Bootstrapped": acl.bootstrapped > 0,
        "ResetIndex": acl.bootstrapped,
    }
    return json_response(body, pretty="pretty" in request.query)


async def put_mode(context: ApiContext, request: Request) -> Response:
    """PUT /v1/raftreg/acl/mode: {Mode}. Set the cluster's ACL mode. Also works while ACLs are disabled."""
    mode = str(decoded(request, _MODE, "Mode").get("Mode", ""))
    access = context.access
    if mode not in MODES:
        raise Refused(400, f"the mode must be one of {', '.join(MODES)}")
    if access is None:
        return await refuse(context, request)
    await context.registry.read(AclGet("tokens", ""))
    guard = access.enter(request.secret, "" if request.secret else request.peer or "")
    guard.require("acl", "write")
    least = access.minimum()
    if MODES.index(mode) < MODES.index(least):
        text = f"the mode cannot be lower than a member's setting acl = {least}: change the setting first"
        raise Refused(409, text)
    await guard.write(AclModeSet(mode))
    return await get_summary(context, request)


async def get_allowed(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/acl/allowed: return whether the token has each `permission`, given as RESOURCE:ACCESS[:NAME].

    With `lookup-dc`, the permissions are those for a lookup with that `?dc=`.
    """
    lookup_dc = request.query.get("lookup-dc")
    allowed = {}
    for permission in request.query.get_all("permission"):
        resource, access, name = (*permission.split(":", 2), "", "")[:3]
        if resource not in _RESOURCES or access not in ("read", "write"):
            expected = f"RESOURCE:read or RESOURCE:write[:NAME], with one of {', '.join(_RESOURCES)}"
            raise Refused(400, f"Invalid permission {permission!r}: expected {expected}")
        allowed[permission] = _has_permission(context, resource, access, name, lookup_dc)
    return json_response(allowed, pretty="pretty" in request.query)


def _has_permission(context: ApiContext, resource: str, access: str, name: str, lookup_dc: str) -> bool:
    """Return whether the token has a permission in a datacenter. In ALL of them, any one is enough."""
    registry = context.registry
    links = {} if context.datacenters is None else context.datacenters.links
    if lookup_dc in links:
        return registry.has_permission(resource, access, name, lookup_dc)
    if lookup_dc != ALL:
        return registry.has_permission(resource, access, name)
    return any(registry.has_permission(resource, access, name, datacenter) for datacenter in ("", *links))


async def get_missing(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/acl/missing: return the permissions that requests to this node lacked, newest first."""
    context.registry.require("acl", "read")
    rows = [] if context.access is None else context.access.missing.rows()
    body = [
        {
            "Node": context.node_name,
            "Who": row.who,
            "AccessorID": row.accessor,
            "Needs": row.needs,
            "Count": row.count,
            "Last": datetime.fromtimestamp(row.last_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        }
        for row in rows
    ]
    return json_response(body, pretty="pretty" in request.query)


async def delete_missing(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/raftreg/acl/missing: reset this node's report of missing permissions."""
    context.registry.require("acl", "write")
    if context.access is not None:
        context.access.missing.clear()
    return empty_response()


async def get_replication(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/replication: report that ACL replication between datacenters is disabled."""
    body = {
        "Enabled": False,
        "Running": False,
        "SourceDatacenter": "",
        "ReplicationType": "",
        "ReplicatedIndex": 0,
        "ReplicatedRoleIndex": 0,
        "ReplicatedTokenIndex": 0,
        "LastSuccess": "0001-01-01T00:00:00Z",
        "LastError": "0001-01-01T00:00:00Z",
    }
    return json_response(body, pretty="pretty" in request.query)


async def refuse_legacy(context: ApiContext, request: Request) -> Response:
    """Return 410 for Consul's legacy ACL API."""
    return text_response(
        410, "This endpoint was for tokens without policies: use /v1/acl/token and /v1/acl/policy"
    )

"""/v1/acl/role: create, read, update and delete roles."""

import re
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.acl.validation import (
    MALFORMED,
    NOT_FOUND,
    UUID_LENGTH,
    begin_change,
    found,
    listed,
    listing_options,
)
from raftreg.api.registry_calls import write
from raftreg.api.request_options import parse_cas, parse_options
from raftreg.api.responses import index_headers, json_response, rows_response
from raftreg.api.schema.acl import ROLE, decoded, identities_of, linked, role_json
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model.acl import AclRole
from raftreg.state.features.acl import RoleDelete, RolePut

_NAME: Final = re.compile("[A-Za-z0-9_-]{1,256}")
_LOOKUP_ERROR: Final = f"failed acl role lookup: {MALFORMED}"


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/roles: return all roles, or only those linked to `policy`."""
    options = listing_options(context, request)
    result = await listed(context, options, "roles", AclRole)
    policy = request.query.get("policy").lower()
    acl = context.registry.state.acl
    rows = (role_json(acl, role) for role in result.value if not policy or policy in role.policies)
    return rows_response(options, result, lambda: rows, variant=policy, effective=False)


async def get_one(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/role/ID: return a role. 404 for an unknown one."""
    if len(request.rest) != UUID_LENGTH:
        raise Refused(500, _LOOKUP_ERROR)
    return await _get_role(context, request, request.rest.lower())


async def get_named(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/role/name/NAME: return a role. 404 for an unknown one."""
    return await _get_role(context, request, request.rest, by_name=True)


async def _get_role(context: ApiContext, request: Request, key: str, *, by_name: bool = False) -> Response:
    options = parse_options(context, request)
    result = await found(context, options, "roles", key, AclRole, by_name=by_name)
    headers = index_headers(options, result, effective=False)
    if result.value is None:
        return Response(404, headers)
    # Not cached: a linked policy can be renamed without changing the role's index.
    response = json_response(role_json(context.registry.state.acl, result.value), pretty=options.pretty)
    response.headers |= headers
    return response


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/acl/role: create a role. PUT /v1/acl/role/ID: replace it."""
    body = decoded(request, ROLE, "Role")
    role_id = request.rest.lower()
    if str(body.get("ID", "")).lower() not in ("", role_id):
        raise Refused(400, "Bad request: Role ID in URL and payload do not match")
    await begin_change(context)
    acl = context.registry.state.acl
    if role_id and role_id not in acl.roles:
        raise Refused(500, f"cannot find role {role_id}")
    name = str(body.get("Name", ""))
    if not name:
        raise Refused(500, "Invalid Role: no Name is set")
    if _NAME.fullmatch(name) is None:
        text = "Only alphanumeric characters, '-' and '_' are allowed"
        raise Refused(500, f"Invalid Role: invalid Name. {text}")
    role = AclRole(
        id=role_id or context.clock.uuid(),
        name=name,
        description=str(body.get("Description", "")),
        policies=linked(body, "Policies", "policy", acl.policy_ids, acl.policies),
        identities=identities_of(body, "role"),
    )
    written = await write(context, request, RolePut(role, is_new=not role_id, cas=parse_cas(request)))
    now = acl.roles.get(str(written.value))
    if now is None:
        raise Refused(403, NOT_FOUND)  # deleted concurrently
    return json_response(role_json(acl, now), pretty="pretty" in request.query)


async def delete(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/acl/role/ID: delete a role."""
    await begin_change(context)
    if len(request.rest) != UUID_LENGTH:
        raise Refused(500, _LOOKUP_ERROR)
    written = await write(context, request, RoleDelete(request.rest.lower(), cas=parse_cas(request)))
    return json_response(written.value)

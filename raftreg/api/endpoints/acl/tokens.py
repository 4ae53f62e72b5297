"""/v1/acl/token: create, read, update, clone and delete tokens."""

import dataclasses
from typing import Final

from msgspec.structs import replace

from raftreg.access.rules import HIDDEN
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.acl.validation import (
    MALFORMED,
    NOT_FOUND,
    UUID_LENGTH,
    absent_response,
    begin_change,
    found,
    listed,
    listing_options,
)
from raftreg.api.registry_calls import write
from raftreg.api.request_options import parse_cas, parse_flag, parse_options
from raftreg.api.responses import index_headers, json_response, local_rows_response
from raftreg.api.schema.acl import (
    TOKEN,
    UUID,
    decoded,
    identities_of,
    linked,
    parse_time,
    policy_json,
    role_json,
    token_json,
)
from raftreg.api.schema.catalog import Body
from raftreg.api.schema.encode import Json
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration
from raftreg.http.message import Request, Response, text_response
from raftreg.model.acl import AclToken
from raftreg.state.features.acl import AclTable, TokenDelete, TokenPut
from raftreg.state.queries import Nothing

TTL_S_MIN: Final = 60
TTL_S_MAX: Final = 100 * 365 * 24 * 3600  # keeps the expiry time within 64 bits of nanoseconds
_NS: Final = 10**9
_LOOKUP_ERROR: Final = f"failed acl token lookup: {MALFORMED}"


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/tokens: return unexpired tokens, filtered by `policy`, `role`, `authmethod` or `servicename`.

    Secrets are redacted unless the caller has `acl` write.
    """
    options = listing_options(context, request)
    result = await listed(context, options, "tokens", AclToken)
    acl = context.registry.state.acl
    access = context.access
    query = request.query
    assert access is not None
    policy = query.get("policy").lower()
    role = query.get("role").lower()
    service = query.get("servicename")
    method = query.get("authmethod")
    rows = (
        token_json(acl, token)
        for token in result.value
        if not access.is_over(token.expires_ns)
        and (not policy or policy in token.policies)
        and (not role or role in token.roles)
        and (not method or method == token.auth_method)
        and (not service or any((one.kind, one.name) == ("service", service) for one in token.identities))
    )
    # Not cached: tokens expire without a change of the index.
    response = local_rows_response(rows, pretty=options.pretty)
    response.headers |= index_headers(options, result, effective=False)
    return response


async def get_one(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/token/ACCESSOR: return a token. `expanded` adds its policies and roles in full."""
    options = parse_options(context, request)
    _check_accessor(request.rest)
    result = await found(context, options, "tokens", request.rest, AclToken)
    token = result.value
    access = context.access
    assert access is not None
    if token is None or access.is_over(token.expires_ns):
        return absent_response(options, result)
    acl = context.registry.state.acl
    body = token_json(acl, token) | (
        _expanded_json(context, acl, token) if "expanded" in request.query else {}
    )
    response = json_response(body, pretty=options.pretty)
    response.headers |= index_headers(options, result, effective=False)
    return response


def _check_accessor(accessor: str) -> None:
    if not accessor:
        raise Refused(400, "Bad request: Missing token AccessorID")
    if len(accessor) != UUID_LENGTH:
        raise Refused(500, _LOOKUP_ERROR)


def _expanded_json(context: ApiContext, acl: AclTable, token: AclToken) -> Json:
    roles = [acl.roles[role] for role in token.roles if role in acl.roles]
    ids = dict.fromkeys((*token.policies, *(policy for role in roles for policy in role.policies)))
    mode = "deny" if context.access is not None and context.access.mode == "deny" else "allow"
    return {
        "ExpandedPolicies": [policy_json(acl.policies[one]) for one in ids if one in acl.policies],
        "ExpandedRoles": [role_json(acl, role) for role in roles],
        "NamespaceDefaultPolicyIDs": None,
        "NamespaceDefaultRoleIDs": None,
        "AgentACLDefaultPolicy": mode,
        "AgentACLDownPolicy": mode,
        "ResolvedByAgent": context.node_name,
    }


async def get_self(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/token/self: return the request's own token. Requires no permission."""
    options = parse_options(context, request)
    result = await context.registry.read(Nothing(), options.read)
    access = context.access
    assert access is not None
    if request.secret == access.first_token and request.secret not in access.acl.accessors:
        # The leader creates the configured management token a moment after its election.
        await access.find_token(request.secret)
    acl = access.acl
    try:
        caller = access.enter(request.secret, request.peer or "").caller
    except Refused as refused:
        response = text_response(refused.status, refused.text)
    else:
        token = acl.tokens[caller.accessor]
        # Clients may use the node's default token, but must not learn its secret.
        if not request.secret and caller.has_token:
            token = replace(token, secret=HIDDEN)
        response = json_response(token_json(acl, token), pretty=options.pretty)
    response.headers |= index_headers(
        options, dataclasses.replace(result, index=acl.changed), effective=False
    )
    return response


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/acl/token[/ACCESSOR]: create a token, or replace its mutable fields."""
    body = decoded(request, TOKEN, "Token")
    accessor = request.rest
    given = str(body.get("AccessorID", ""))
    if accessor and given not in ("", accessor):
        raise Refused(400, "Bad request: Token Accessor ID in URL and payload do not match")
    await begin_change(context)
    if len(accessor or given or context.node_id) != UUID_LENGTH:
        raise Refused(500, f"Failed acl token lookup by accessor: {_LOOKUP_ERROR}")
    acl = context.registry.state.acl
    if not accessor:
        return await _write(context, request, _new_token(context, acl, body, given), is_new=True)
    old = acl.tokens.get(accessor)
    if old is None or (context.access is not None and context.access.is_over(old.expires_ns)):
        raise Refused(500, f'Cannot find token "{accessor}"')
    _refuse_changes(old, body)
    return await _write(context, request, _token_from_body(acl, old, body), is_new=False)


def _new_token(context: ApiContext, acl: AclTable, body: Body, accessor: str) -> AclToken:
    """Build a new token from a request body. Raises Refused (500) if it is invalid."""
    secret = str(body.get("SecretID", ""))
    if secret and UUID.fullmatch(secret) is None:
        raise Refused(500, "Invalid Token: SecretID is not a valid UUID")
    if body.get("AuthMethod"):
        raise Refused(500, "AuthMethod field is disallowed outside of Login")
    clock = context.registry.clock
    expires = body.get("ExpirationTTL") or body.get("ExpirationTime")
    now = round((clock.confirmed_wall() if expires else clock.wall()) * _NS)
    token = AclToken(
        accessor=accessor or context.clock.uuid(),
        secret=secret or context.clock.uuid(),
        local=bool(body.get("Local")),
        created_ns=now,
        expires_ns=_expiry_ns(body, now),
    )
    return _token_from_body(acl, token, body)


def _token_from_body(acl: AclTable, token: AclToken, body: Body) -> AclToken:
    """Return the token with the description, policies, roles and identities from a request body."""
    return replace(
        token,
        description=str(body.get("Description", "")),
        policies=linked(body, "Policies", "policy", acl.policy_ids, acl.policies),
        roles=linked(body, "Roles", "role", acl.role_ids, acl.roles),
        identities=identities_of(body, "token"),
    )


def _expiry_ns(body: Body, now: int) -> int:
    """Return the requested expiry time in Unix nanoseconds, or 0 if the token never expires."""
    ttl_s = body.get("ExpirationTTL", 0.0)
    text = body.get("ExpirationTime", "")
    if ttl_s < 0:
        raise Refused(500, f"Token Expiration TTL '{format_duration(ttl_s)}' should be > 0")
    if ttl_s and text:
        raise Refused(500, "Token Expiration TTL and Expiration Time cannot both be set")
    end = now + round(ttl_s * _NS) if ttl_s else parse_time(text) if text else 0
    if not end:
        return 0
    if end < now:
        raise Refused(500, "ExpirationTime cannot be before CreateTime")
    detail = f"in the future (was {format_duration((end - now) / _NS)})"
    if end - now > TTL_S_MAX * _NS:
        raise Refused(500, f"ExpirationTime cannot be more than {format_duration(TTL_S_MAX)} {detail}")
    if end - now < TTL_S_MIN * _NS:
        raise Refused(500, f"ExpirationTime cannot be less than {format_duration(TTL_S_MIN)} {detail}")
    return end


def _refuse_changes(old: AclToken, body: Body) -> None:
    """Raise Refused (500) if the request body changes an immutable field of the token."""
    if (body.get("SecretID") or old.secret) != old.secret:
        raise Refused(500, "Changing a tokens SecretID is not permitted")
    if bool(body.get("Local")) != old.local and "Local" in body:
        raise Refused(500, f"cannot toggle local mode of {old.accessor}")
    if body.get("AuthMethod", "") not in ("", old.auth_method):
        raise Refused(500, f"Cannot change AuthMethod of {old.accessor}")
    text = body.get("ExpirationTime", "")
    if body.get("ExpirationTTL") or (text and parse_time(text) != old.expires_ns):
        raise Refused(500, f"Cannot change expiration time of {old.accessor}")


async def _write(context: ApiContext, request: Request, token: AclToken, *, is_new: bool) -> Response:
    written = await write(
        context, request, TokenPut(token, is_new, parse_flag(request.query, "force"), cas=parse_cas(request))
    )
    acl = context.registry.state.acl
    now = acl.tokens.get(str(written.value))
    if now is None:
        raise Refused(403, NOT_FOUND)  # deleted concurrently
    return json_response(token_json(acl, now), pretty="pretty" in request.query)


async def clone(context: ApiContext, request: Request) -> Response:
    """PUT /v1/acl/token/ACCESSOR/clone: create a token with the same permissions as an existing one."""
    body = decoded(request, TOKEN, "Token")
    await begin_change(context)
    _check_accessor(request.rest)
    old = context.registry.state.acl.tokens.get(request.rest)
    if old is None or (context.access is not None and context.access.is_over(old.expires_ns)):
        raise Refused(403, NOT_FOUND)
    if old.auth_method is not None:
        raise Refused(500, "Cannot clone a token created from an auth method")
    new = replace(
        old,
        accessor=context.clock.uuid(),
        secret=context.clock.uuid(),
        description=str(body.get("Description") or old.description),
        created_ns=round(context.clock.wall() * _NS),
    )
    return await _write(context, request, new, is_new=True)


async def delete(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/acl/token/ACCESSOR: delete a token other than the request's own.

    Deleting the last management token requires `force`.
    """
    await begin_change(context)
    _check_accessor(request.rest)
    if request.rest == context.registry.accessor:
        raise Refused(500, "Deletion of the request's authorization token is not permitted")
    written = await write(
        context,
        request,
        TokenDelete(request.rest, parse_flag(request.query, "force"), cas=parse_cas(request)),
    )
    return json_response(written.value)

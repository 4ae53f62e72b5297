"""/v1/acl/auth-method: create, read, update and delete auth methods."""

import asyncio
import re
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.acl.tokens import TTL_S_MAX, TTL_S_MIN
from raftreg.api.endpoints.acl.validation import (
    NOT_FOUND,
    begin_change,
    check_size,
    found,
    listed,
    listing_options,
)
from raftreg.api.logins.auth_method import check_type, parse_config
from raftreg.api.logins.binding_rules import blank, fill
from raftreg.api.logins.jwt import check_ca, load_keys
from raftreg.api.registry_calls import write
from raftreg.api.request_options import parse_cas, parse_options
from raftreg.api.responses import json_response, result_response, rows_response
from raftreg.api.schema.acl import AUTH_METHOD, decoded, method_json
from raftreg.api.schema.catalog import Body
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration
from raftreg.http.message import Request, Response
from raftreg.model.acl import AuthMethod
from raftreg.state.features.acl import AuthMethodDelete, AuthMethodPut

_NAME: Final = re.compile("[A-Za-z0-9_-]{1,128}")
_MISSING_NAME: Final = "Bad request: Missing auth method name"


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/auth-methods: return all auth methods without their configuration."""
    options = listing_options(context, request)
    result = await listed(context, options, "methods", AuthMethod)
    rows = (method_json(method, listed=True) for method in result.value)
    return rows_response(options, result, lambda: rows, effective=False)


async def get_one(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/auth-method/NAME: return an auth method. 404 for an unknown one."""
    if not request.rest:
        raise Refused(400, _MISSING_NAME)
    options = parse_options(context, request)
    result = await found(context, options, "methods", request.rest, AuthMethod)
    method = result.value
    if method is None:
        return Response(404)
    return result_response(options, result, lambda: method_json(method), effective=False)


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/acl/auth-method, and /NAME: create an auth method, or replace the one with that name."""
    check_size(request, "an auth method")
    body = decoded(request, AUTH_METHOD, "AuthMethod")
    name = str(body.get("Name", "")) or request.rest
    if request.rest and name != request.rest:
        raise Refused(400, "Bad request: AuthMethod Name in URL and payload do not match")
    await begin_change(context)
    if not name:
        raise Refused(500, "Invalid Auth Method: no Name is set")
    if _NAME.fullmatch(name) is None:
        text = "Only alphanumeric characters, '-' and '_' are allowed"
        raise Refused(500, f"Invalid Auth Method: invalid Name. {text}")
    old = context.registry.state.acl.logins.methods.get(name)
    given = str(body.get("Type", "")) or ("" if old is None else old.type)
    if old is not None and given != old.type:
        raise Refused(500, "the Type field of an Auth Method is immutable")
    check_type(given)
    method = _method(name, given, body)
    await _check_config(method)
    written = await write(context, request, AuthMethodPut(method, cas=parse_cas(request)))
    now = context.registry.state.acl.logins.methods.get(str(written.value))
    if now is None:
        raise Refused(403, NOT_FOUND)  # deleted concurrently
    return json_response(method_json(now), pretty="pretty" in request.query)


def _method(name: str, given: str, body: Body) -> AuthMethod:
    """Parse the auth method in a request body. Raises Refused if it is invalid."""
    ttl_s = body.get("MaxTokenTTL", 0.0)
    locality = body.get("TokenLocality", "")
    config = body.get("Config") or {}
    if ttl_s > TTL_S_MAX:
        raise Refused(
            500, f"MaxTokenTTL {format_duration(ttl_s)} cannot be more than {format_duration(TTL_S_MAX)}"
        )
    if ttl_s and ttl_s < TTL_S_MIN:
        raise Refused(
            500, f"MaxTokenTTL {format_duration(ttl_s)} cannot be less than {format_duration(TTL_S_MIN)}"
        )
    if locality not in ("", "local", "global"):
        raise Refused(500, "Invalid Auth Method: TokenLocality should be one of 'local' or 'global'")
    if not isinstance(config, dict):
        raise Refused(400, "Bad request: AuthMethod decoding failed: Config is not an object")
    return AuthMethod(
        name=name,
        type=given,
        display_name=str(body.get("DisplayName", "")),
        description=str(body.get("Description", "")),
        ttl_ns=round(ttl_s * 1e9),
        locality=locality,
        token_name_format=str(body.get("TokenNameFormat", "")),
        config=config,
    )


async def _check_config(method: AuthMethod) -> None:
    """Raise Refused if Config or TokenNameFormat is invalid."""
    config = parse_config(method.config)
    await asyncio.to_thread(load_keys, config.keys)
    await asyncio.to_thread(check_ca, config.source)
    try:
        described(method, blank(config).variables())
    except ValueError as error:
        raise Refused(500, f"Invalid Auth Method: invalid TokenNameFormat: {error}") from None


def described(method: AuthMethod, variables: dict[str, str]) -> str:
    """Render TokenNameFormat, the start of a token's description. Raises ValueError for an unknown variable."""
    own = {"auth_method_name": method.name, "auth_method_type": method.type}
    return fill(method.token_name_format, own | variables) or "token created via login"


async def delete(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/acl/auth-method/NAME: delete an auth method, its binding rules and the tokens it issued."""
    if not request.rest:
        raise Refused(400, _MISSING_NAME)
    await begin_change(context)
    written = await write(context, request, AuthMethodDelete(request.rest, cas=parse_cas(request)))
    return json_response(written.value)

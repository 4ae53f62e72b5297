"""/v1/acl/login and /v1/acl/logout: exchange a JWT for an ACL token, and revoke that token.

The JWT (BearerToken) stays in memory. It never appears in log output, a response or a Raft command.
"""

import json
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.acl.auth_methods import described
from raftreg.api.endpoints.acl.validation import NOT_FOUND
from raftreg.api.hints import hide_secrets, quoted
from raftreg.api.logins.auth_method import parse_config
from raftreg.api.logins.binding_rules import LoginIdentity, bind, identify
from raftreg.api.registry_calls import request_id
from raftreg.api.responses import json_response
from raftreg.api.schema.acl import LOGIN, token_json
from raftreg.api.schema.catalog import Body
from raftreg.api.schema.decode import decode
from raftreg.errors import Refused
from raftreg.formats.json_text import DecodeError
from raftreg.http.message import Request, Response, text_response
from raftreg.model.acl import AclToken, AuthMethod
from raftreg.state.features.acl import AclGet, Login, TokenDelete

_META_MAX: Final = 1024  # maximum length of a token's description
_DENIED: Final = "Permission denied"


async def post_login(context: ApiContext, request: Request) -> Response:
    """POST /v1/acl/login: verify a JWT and issue a token with the permissions that binding rules grant."""
    try:
        body: Body = decode(request.body, LOGIN)
    except DecodeError as error:
        text = f"Bad request: Failed to decode request body: {error}"
        raise Refused(400, hide_secrets(text)) from None
    # Catch up first, so that recent changes made through other nodes apply, such as a revoked key.
    await context.registry.read(AclGet("methods", ""))
    acl = context.registry.state.acl
    method = acl.logins.methods.get(str(body.get("AuthMethod", "")))
    if method is None:
        raise Refused(403, NOT_FOUND)
    config = parse_config(method.config)
    now_s = context.registry.clock.confirmed_wall()
    claims = await context.key_cache.claims(config, str(body.get("BearerToken", "")), context.clock, now_s)
    # Downloading keys may have taken seconds.
    acl = context.registry.state.acl
    current = acl.logins.methods.get(method.name)
    if current is None or current.config != method.config:
        raise Refused(403, f"{_DENIED}: the auth method changed during the login, try again")
    login = identify(config, claims)
    rules = [rule for rule in acl.logins.rules.values() if rule.method == method.name]
    bindings = bind(acl, rules, login, context.datacenter)
    if not bindings:
        response = text_response(403, _DENIED)
        text = f"no binding rule of {quoted(method.name)} grants this login a permission: {login}"
        context.hints.give(request, response, "login", text)
        return response
    now_ns = round(now_s * 1e9)
    token = AclToken(
        accessor=context.clock.uuid(),
        secret=context.clock.uuid(),
        description=_description(method, login, body.get("Meta", {})),
        policies=bindings.policies,
        roles=bindings.roles,
        identities=bindings.identities,
        local=method.locality != "global",
        created_ns=now_ns,
        expires_ns=now_ns + method.ttl_ns if method.ttl_ns else 0,
        auth_method=method.name,
    )
    command = Login(token)
    written = await context.registry.whole.write(command, request_id=request_id(request, command))
    acl = context.registry.state.acl
    created = acl.tokens.get(str(written.value))
    if created is None:
        raise Refused(403, NOT_FOUND)  # The auth method was deleted meanwhile.
    return json_response(token_json(acl, created), pretty="pretty" in request.query)


def _description(method: AuthMethod, login: LoginIdentity, meta: dict[str, str]) -> str:
    """Return a token's description, with the client's Meta appended."""
    try:
        text = described(method, login.variables())
    except ValueError as error:  # A claim mapping was removed.
        raise Refused(403, f"failed to format token name: {error}") from None
    if meta:
        text += f": {json.dumps(meta, sort_keys=True, separators=(',', ':'), ensure_ascii=False)}"
    if len(text) > _META_MAX:
        raise Refused(
            400, f"the description has {len(text)} characters, the limit is {_META_MAX}: shorten Meta"
        )
    return text


async def post_logout(context: ApiContext, request: Request) -> Response:
    """POST /v1/acl/logout: delete the request's token, if it was issued by a login."""
    if not request.secret:
        raise Refused(403, NOT_FOUND)
    await context.registry.read(AclGet("tokens", ""))
    token = context.registry.state.acl.find(request.secret)
    if token is None:
        raise Refused(403, NOT_FOUND)
    if token.auth_method is None:
        response = text_response(403, _DENIED)
        text = "The token was not issued by a login. Delete it with `raftreg acl token delete`."
        context.hints.give(request, response, "logout", text)
        return response
    written = await context.registry.whole.write(TokenDelete(token.accessor))
    return json_response(written.value)

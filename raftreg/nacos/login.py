"""The login on the HTTP port. The password is an ACL token, and comes back as the access token."""

from contextlib import suppress
from email import message_from_bytes
from typing import Final

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.protocols import HttpProtocol
from raftreg.api.responses import json_response
from raftreg.api.routes import OPEN, Route
from raftreg.errors import NoLeader, Refused
from raftreg.http.message import QueryString, Request, Response
from raftreg.nacos.connections import registry_for
from raftreg.registry import Registry

_PATHS: Final = ("/nacos/v1/auth/login", "/nacos/v1/auth/users/login", "/nacos/v3/auth/user/login")
_TOKEN_TTL_S: Final = 18_000  # when clients log in again; without it they discard the token
_MULTIPART_MAX: Final = 2048  # bytes; the parser is slow, and runs before any authorization


async def authenticate(access: AclResolver, secret: str, peer: str) -> Registry:
    """Pass a read barrier, and return the registry for a token. Raises NoLeader, or Refused (403) if it is unknown."""
    await access.catch_up()
    if access.mode != "off" and secret and secret not in access.acl.accessors:
        await access.find_token(secret)
    return registry_for(access, secret, peer)


def _password_of(request: Request) -> str:
    """Java sends the password in a form, Python in the query string, and `curl -F` in a multipart form."""
    form = QueryString.parse(request.body.decode(errors="replace"))
    return form.get("password") or request.query.get("password") or _multipart_password(request)


def _multipart_password(request: Request) -> str:
    head = f"Content-Type: {request.headers.get('Content-Type', '')}\r\n\r\n".encode(errors="replace")
    if len(head) + len(request.body) > _MULTIPART_MAX:
        return ""
    for part in message_from_bytes(head + request.body).walk():
        value = part.get_payload(decode=True)
        if isinstance(value, bytes) and part.get_param("name", header="Content-Disposition") == "password":
            return value.decode(errors="replace")
    return ""


async def _post_login(context: ApiContext, request: Request) -> Response:
    assert context.access is not None
    password = _password_of(request)
    if not password and context.access.mode != "off" and request.body.lstrip().startswith((b"{", b"--")):
        raise Refused(
            400, "no password was found in the body: send a URL-encoded form, as curl --data-urlencode does"
        )
    # Each request checks the token again. A client whose login failed would send none, and take the 403 as final.
    with suppress(NoLeader):
        await authenticate(context.access, password, request.peer or "")
    body = {"accessToken": password, "tokenTtl": _TOKEN_TTL_S, "globalAdmin": False}
    response = json_response(body | {"username": request.query.get("username")})
    response.headers["Cache-Control"] = "no-store"
    return response


LOGIN: Final = HttpProtocol(
    "nacos", tuple(Route(path, OPEN, {"POST": _post_login}) for path in _PATHS), credential_of=_password_of
)

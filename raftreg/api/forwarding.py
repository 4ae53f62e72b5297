"""Decides which requests another datacenter handles, and forwards them.

They are not authorized here: the other cluster authorizes them with the caller's own token, unless that is local.
"""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

import msgspec
from multidict import CIMultiDict

from raftreg.api.auth import find_token
from raftreg.api.context import ApiContext
from raftreg.api.request_options import parse_wait
from raftreg.api.routes import EAGER, Route
from raftreg.api.schema.decode import STRING, Object, decode_body
from raftreg.datacenters import ALL, NO_PATH
from raftreg.datacenters.forwarder import FORWARDED, AttemptFailed, RemoteRequest, Upload
from raftreg.datacenters.wan_addresses import TRANSLATED, translate_json
from raftreg.errors import Refused
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.http.body_limits import UNCOUNTED
from raftreg.http.message import Request, Response
from raftreg.model.acl import ANONYMOUS_SECRET

_DC_IN_QUERY: Final = (
    *("/v1/kv/", "/v1/txn", "/v1/session/", "/v1/query", "/v1/config", "/v1/event/fire/", "/v1/status/"),
    *("/v1/operator/", "/v1/acl/", "/v1/snapshot", "/v1/raftreg/"),
    *("/v1/coordinate/node", "/v1/coordinate/update", "/v1/connect/intentions"),
)
_DC_IN_BODY: Final = ("/v1/catalog/register", "/v1/catalog/deregister")
_DESTINATION: Final = Object("Request", {"Datacenter": STRING}, strict=False)
_LOOKUPS: Final = ("/v1/catalog/", "/v1/health/")
_ADDRESS_PATHS: Final = (*_LOOKUPS, "/v1/query/{id...}/execute")
# Writes to these paths ignore Idempotency-Key.
_NOT_IDEMPOTENT: Final = ("/v1/snapshot", "/v1/operator/raft/", "/v1/raftreg/members/")
_DATACENTER: Final = re.compile(rb'"datacenter"\s*:\s*"([^"]+)"', re.IGNORECASE)
_ESCAPED_LETTER: Final = re.compile(rb"\\u00[4-7]")
_PARAMETER: Final = re.compile(r"[?&]dc=([^&]*)")
_CATALOG_OPERATION: Final = re.compile(rb'"(?:node|service|check)"\s*:\s*\{', re.IGNORECASE)
# Origin is not among them, because this node has checked it and the other one would reject it. The token is set apart.
_REQUEST_HEADERS: Final = lazy_pattern(
    "accept|accept-encoding|cache-control|content-type|idempotency-key|last-event-id|traceparent"
    "|tracestate|user-agent|x-request-id|x-consul-(?!token$).*|x-raftreg-.*"
)
# Response headers that this node sets itself.
_OWN_HEADERS: Final = frozenset(
    {"connection", "content-length", "date", "keep-alive", "server", "transfer-encoding"}
    | {"x-consul-default-acl-policy", "x-request-id"}
)
# These may take minutes.
_SLOW_PATHS: Final = (
    *("/v1/snapshot", "/v1/operator/raft/peer", "/v1/operator/raft/transfer-leader", "/v1/raftreg/members/"),
    *("/v1/raftreg/compact", "/v1/raftreg/events", "/v1/raftreg/doctor"),
)
_COPY_WAIT_S: Final = 1.0
# The holder of a lock watches it with a consistent query, which by default waits 5 minutes. A dead connection behind a
# proxy shows only when the wait is over, and that has to be within the default lock delay of 15 s.
_LOCK_WAIT: Final = "5s"


def destination(context: ApiContext, request: Request, route: Route) -> str:
    """Return the name of the other datacenter that has to handle the request, or "". It may be unknown."""
    path = route.path
    named = request.query.get("dc")
    if request.method not in route.methods:
        return ""
    if not context.has_links and not _is_checked_without_links(request, path):
        return ""
    if path in _DC_IN_BODY:
        # Most registrations are local, so avoid parsing them twice.
        body = request.body
        if set(_DATACENTER.findall(body)) <= {context.datacenter.encode()} and not _ESCAPED_LETTER.search(
            body
        ):
            return ""
        named = str(decode_body(body, _DESTINATION).get("Datacenter", ""))
    elif path.startswith(_LOOKUPS):
        if "consistent" not in request.query or named == ALL or path == "/v1/catalog/datacenters":
            return ""
    elif not path.startswith(_DC_IN_QUERY):
        return ""
    return "" if named == context.datacenter else named


def _is_checked_without_links(request: Request, path: str) -> bool:
    """Other handlers reject another datacenter themselves, after their own validation as in Consul.

    Writes of configuration entries ignore it, also as in Consul, unless they were forwarded to the wrong cluster.
    """
    return path.startswith(("/v1/raftreg/", "/v1/acl/")) or FORWARDED in request.headers


def may_stream(local: str, target: str) -> bool:
    """Return whether a request may be forwarded, judging by its raw target. It then leaves the fast path."""
    if target.startswith(_LOOKUPS) and "consistent" not in target:
        return False
    named = _PARAMETER.search(target)
    return named is not None and named[1] not in ("", local)


def may_be_forwarded(context: ApiContext, request: Request, route: Route, size: int) -> bool:
    """Return whether a request with an unread body of `size` bytes bypasses local admission control.

    Such a request takes little memory: a catalog write is small, and any other body is streamed.
    """
    if route.path in _DC_IN_BODY:
        return size <= UNCOUNTED
    return bool(linked_destination(context, request, route))


def linked_destination(context: ApiContext, request: Request, route: Route) -> str:
    """Return the linked datacenter that has to handle the request, if that is clear without its body, or ""."""
    if route.path in _DC_IN_BODY or context.datacenters is None:
        return ""
    name = destination(context, request, route)
    return name if name in context.datacenters.links else ""


async def forward(context: ApiContext, request: Request, route: Route, name: str) -> Response:
    """Return the response of the datacenter `name`. Raises Refused (500) if there is no path to it."""
    link = None if context.datacenters is None else context.datacenters.links.get(name)
    if link is None or context.forwarder is None or FORWARDED in request.headers:
        raise Refused(500, NO_PATH)
    request.forwarded_to = name
    outgoing = _remote_request(context, request, route, await _remote_token(context, request))
    translates = link.translates and request.is_read and route.path.startswith(_ADDRESS_PATHS)
    if translates:
        outgoing.streams = False
        outgoing.headers = {
            key: text for key, text in outgoing.headers.items() if key.lower() != "accept-encoding"
        }
    remote = await context.forwarder.send(link, outgoing)
    headers = {str(key): value for key, value in remote.headers.items() if key.lower() not in _OWN_HEADERS}
    if remote.headers.get("X-Consul-Default-ACL-Policy") == "deny":
        # The client gets this node's default policy, but must know that the other cluster may hide data.
        headers["X-Raftreg-ACLs"] = "enabled"
    if remote.stream is not None:
        return Response(remote.status, headers, stream=_relay(request, remote.stream))
    if translates and remote.status == 200:
        body = await translate_json(b"".join(remote.chunks))
        remote.chunks = [msgspec.json.format(body, indent=4) if "pretty" in request.query else body]
        headers[TRANSLATED] = "true"
    index = remote.headers.get("X-Consul-Index", "")
    if remote.status == 200 and index.isdecimal() and _writes_catalog(request, route):
        await link.wait_index(int(index), _COPY_WAIT_S)
    # The listener compresses a `body`, but sends `pieces` unchanged.
    if len(remote.chunks) > 1 or "Content-Encoding" in remote.headers:
        return Response(remote.status, headers, pieces=remote.chunks)
    return Response(remote.status, headers, b"".join(remote.chunks))


def _writes_catalog(request: Request, route: Route) -> bool:
    if route.path != "/v1/txn":
        return route.path in _DC_IN_BODY
    # A streamed body is not inspected.
    return request.upload is not None or bool(_CATALOG_OPERATION.search(request.body))


async def _remote_token(context: ApiContext, request: Request) -> str:
    """Return the token for the other datacenter. As in Consul, a local token is replaced by the anonymous one.

    That is named explicitly, so that no node on the way applies its default token.
    """
    secret = request.secret
    access = context.access
    if not secret or access is None:
        return secret or ANONYMOUS_SECRET
    if access.mode != "off" and access.acl.find(secret) is None:
        # It may be a local token that this node has not received yet.
        await find_token(access, secret)
    token = access.acl.find(secret)
    return ANONYMOUS_SECRET if token is not None and token.local else secret


def _remote_request(context: ApiContext, request: Request, route: Route, secret: str) -> RemoteRequest:
    headers = CIMultiDict(
        pair for pair in request.headers.items() if _REQUEST_HEADERS.fullmatch(pair[0].lower())
    )
    headers["X-Consul-Token"] = secret
    for name, value in headers.items():
        if not (value.isascii() and value.replace("\t", " ").isprintable()):
            raise Refused(
                400, f"The header {name} cannot be forwarded: percent-encode its special characters"
            )
    headers[FORWARDED] = context.datacenter
    if request.peer:
        headers["X-Forwarded-For"] = request.peer
    if not request.is_read:
        headers.setdefault("Idempotency-Key", context.clock.uuid())
    body: bytes | Upload = request.body
    if request.upload is not None:
        body = Upload(request.parts, request.upload)
        if "Content-Length" in request.headers:
            headers["Content-Length"] = request.headers["Content-Length"]
    is_eager = route.path.startswith(EAGER)
    query = request.query
    text = query.encode(without="token") if "token" in query else query.text
    is_blocking = request.is_read and query.get("index").strip("0") != ""
    wait = query.get("wait")
    if is_blocking and not wait and "consistent" in query and route.path.startswith("/v1/kv/"):
        wait = _LOCK_WAIT
        text = f"wait={_LOCK_WAIT}&{text}"
    target = f"{request.raw_path}?{text}" if text else request.raw_path
    return RemoteRequest(
        request.method,
        target,
        headers,
        body,
        is_idempotent=request.is_read or not route.path.startswith(_NOT_IDEMPOTENT),
        streams=request.is_read and (not is_eager or may_stream(context.datacenter, target)),
        wait_s=parse_wait(wait) if is_blocking else 0.0,
        is_slow=route.path.startswith(_SLOW_PATHS),
        is_renewal=route.path.startswith("/v1/session/renew/"),
    )


async def _relay(request: Request, stream: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Yield a response body. If it is cut, abort the client's connection, so that it does not look complete."""
    async with aclosing(stream):
        try:
            async for chunk in stream:
                yield chunk
        except AttemptFailed:
            if request.connection is not None:
                request.connection.abort()

"""POST /v3/discovery:KIND: Envoy's xDS API over REST.

Requests are long-polled: the response is held until the resources change, so Envoy sees each change immediately.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from raftreg.api.context import ApiContext, Handler
from raftreg.api.endpoints.mesh.ca import is_private_request
from raftreg.errors import NoLeader, Refused
from raftreg.formats.addresses import Address
from raftreg.http.message import DISCOVERY, Request, Response
from raftreg.registry import ReadOptions
from raftreg.state.queries import TrafficChange
from raftreg.structs import MutableStruct
from raftreg.versions import LEVEL_MAX
from raftreg.xds import steps
from raftreg.xds.cache import check_connected
from raftreg.xds.consul_proxy import REQUIRED_EXTENSION
from raftreg.xds.envoy import ALL_TYPE_URLS, Kind
from raftreg.xds.identity import parse_identity, poll_private
from raftreg.xds.mutual_tls import INBOUND
from raftreg.xds.resources import LISTEN, WARM_UP_S, ResourceRequest, check_names, parse_listen

_TIMEOUT_HEADER: Final = "x-envoy-expected-rq-timeout-ms"  # Envoy's request timeout
_MARGIN: Final = 0.1  # respond this fraction of the timeout early
_MARGIN_S_MAX: Final = 1.0
_WAIT_S_MAX: Final = 600.0
REJECTION_DELAY_S: Final = 2.0  # below the shortest timeout of a poll


class _Node(MutableStruct):
    id: str = ""
    metadata: dict[str, object] | None = None


class _Status(MutableStruct):
    message: str = ""


class _DiscoveryRequest(MutableStruct):
    """The fields of a DiscoveryRequest that raftreg uses."""

    version_info: str = ""
    resource_names: list[str] | None = None
    node: _Node | None = None
    error_detail: _Status | None = None
    # Protobuf's JSON allows both spellings.
    camel_version: str = msgspec.field(default="", name="versionInfo")
    camel_names: list[str] | None = msgspec.field(default=None, name="resourceNames")
    camel_error: _Status | None = msgspec.field(default=None, name="errorDetail")

    def __post_init__(self) -> None:
        self.version_info = self.version_info or self.camel_version
        self.resource_names = self.resource_names or self.camel_names
        self.error_detail = self.error_detail or self.camel_error


_decode: Final = msgspec.json.Decoder(_DiscoveryRequest).decode


async def _post(kind: Kind, context: ApiContext, request: Request) -> Response:
    """Return the xDS resources of one kind, or 304 if they do not change before the client's timeout."""
    discovery_request = _parse(request)
    wait_s = _parse_wait(request)
    check_names(kind, discovery_request.resource_names or ())
    metadata = (discovery_request.node and discovery_request.node.metadata) or {}
    identity = parse_identity(metadata, is_private=kind == "secrets" and is_private_request(request))
    names = tuple(dict.fromkeys(discovery_request.resource_names or ()))
    resource_request = ResourceRequest(kind, names, _listen_address(metadata))
    if kind == "listeners" and identity is not None:
        # Each poll lists hundreds of extensions, which are not worth decoding.
        has_extension = f'"{REQUIRED_EXTENSION}"'.encode() in request.body
        resource_request = resource_request._replace(
            inbound=identity.inbound, detects_consul_proxy=has_extension
        )
    registry = context.registry
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_s
    await registry.check_complete()
    await registry.read(TrafficChange(), ReadOptions("stale"))  # rejects unknown tokens
    if not discovery_request.version_info and registry.consensus.has_leader():
        with suppress(NoLeader):  # The leader was just lost. Stale resources are better than none.
            await registry.read(TrafficChange())
    if identity is not None:
        identity.authorize(registry)
    # Ignore NACKs from clients that may read nothing.
    if identity is not None or (await context.discovery.current(registry)).hosts:
        _note_rejection(context, discovery_request, resource_request)
    if kind == "secrets" or (identity is not None and kind == "routes" and INBOUND in names):
        found = await poll_private(
            identity, registry, resource_request, discovery_request.version_info, deadline
        )
        headers = {"Content-Type": "application/json", "Cache-Control": "no-store"}
        return Response(304) if found is None else Response(200, headers, found)
    while True:
        # A client that has nothing is better served with old resources than with none.
        if discovery_request.version_info:
            check_connected(registry)
        trust_domain = "" if identity is None else identity.authorize(registry).trust_domain
        resources = await context.discovery.current(registry, trust_domain)
        version, body = await steps.run(resources.answering(resource_request))
        if version != discovery_request.version_info:
            hold_s = min(resources.routes_at - registry.clock.wall(), WARM_UP_S, deadline - loop.time())
            if kind == "routes" and discovery_request.version_info and hold_s > 0:
                # Envoy polls for the new clusters of these routes separately, perhaps at another node.
                await asyncio.sleep(hold_s)
            is_upgrading = registry.state.level < LEVEL_MAX
            if kind == "listeners" and discovery_request.version_info and is_upgrading:
                # An older node may build other listeners. Envoy polls the nodes in turn, so it would replace its
                # listeners many times a second, and each replaced one drains for ten minutes.
                left_s = deadline - loop.time()
                await context.discovery.wait(registry, resource_request, version, left_s, trust_domain)
            return Response(200, {"Content-Type": "application/json"}, body)
        left_s = deadline - loop.time()
        if left_s <= 0 or registry.stopping:
            return Response(304)
        await context.discovery.wait(registry, resource_request, version, left_s, trust_domain)


async def delay_rejection(request: Request, response: Response) -> None:
    """Hold the rejection of a long poll. Over REST, Envoy has no backoff, and would poll again at once.

    Errors of this node alone are not held, so that Envoy moves on to the next one.
    """
    is_poll = request.path.startswith(DISCOVERY) and _TIMEOUT_HEADER in request.headers
    if is_poll and response.status in (401, 403, 409):
        await asyncio.sleep(REJECTION_DELAY_S)


def _note_rejection(context: ApiContext, body: _DiscoveryRequest, requested: ResourceRequest) -> None:
    client = body.node.id[:200] if body.node else ""
    rejections = context.discovery.rejections
    if body.error_detail is None:
        rejections.clear(client, requested.kind)
    else:
        rejections.add(client, client, requested.kind, body.error_detail.message, requested.names)


def _parse(request: Request) -> _DiscoveryRequest:
    try:
        return _decode(request.body or b"{}")
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise Refused(
            400, f"Bad request: the body is not a valid DiscoveryRequest in JSON: {error}"
        ) from None


def _parse_wait(request: Request) -> float:
    """Return how many seconds the request may be held, or 0 if the client sent no timeout."""
    text = request.headers.get(_TIMEOUT_HEADER, "")
    if not text:
        return 0.0
    if not text.isascii() or not text.isdigit():
        raise Refused(400, f'Bad request: {_TIMEOUT_HEADER} "{text[:40]}" is not a number of milliseconds')
    expected_s = min(int(text[:12]) / 1000, _WAIT_S_MAX)
    return expected_s - min(expected_s * _MARGIN, _MARGIN_S_MAX)


def _listen_address(metadata: dict[str, object]) -> Address:
    """Return the sidecar's listen address, from the node metadata in its bootstrap configuration."""
    text = metadata.get("listen")
    if text is None:
        return LISTEN
    try:
        return parse_listen(str(text))
    except ValueError as error:
        raise Refused(400, f"Bad request: node.metadata.listen: {error}") from None


PATHS: Final[dict[str, Handler]] = {f"/v3/discovery:{kind}": partial(_post, kind) for kind in ALL_TYPE_URLS}

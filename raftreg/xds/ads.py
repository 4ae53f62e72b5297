"""Serves all resources on one stream by gRPC (ADS), for Envoy and for gRPC clients without a proxy."""

import asyncio
import logging
import ssl
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final

from grpclib.const import Cardinality, Handler, Status
from grpclib.encoding.base import CodecBase
from grpclib.exceptions import GRPCError
from grpclib.server import Server, Stream

from raftreg.access import Access
from raftreg.addresses import Address
from raftreg.errors import NoLeader, Refused
from raftreg.registry import Registry
from raftreg.runtime.ports import dual_stack
from raftreg.xds.following import Discovery
from raftreg.xds.messages import WIRE, DiscoveryRequest, DiscoveryResponse, response
from raftreg.xds.pieces import TYPE_URLS, Kind
from raftreg.xds.resources import parse_listen
from raftreg.xds.subscriptions import ORDER, AskedNames, Subscriptions

log = logging.getLogger(__name__)

_METHOD: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
_KINDS: Final[dict[str, Kind]] = {url: kind for kind, url in TYPE_URLS.items()}
_STOP_S: Final = 1.0
_NO_TOKEN: Final = "a client without a token can read no service here: print its bootstrap again with a token"


class _Codec(CodecBase):
    """Takes and gives messages as they are encoded."""

    __content_subtype__ = "proto"

    def encode(self, message: Any, message_type: Any) -> bytes:
        return bytes(message)

    def decode(self, data: bytes, message_type: Any) -> Any:
        return data


class AdsServer:
    """The gRPC server of one node. It runs on the node's own event loop."""

    def __init__(
        self, access: Access, discovery: Discovery, listen: Address, tls: ssl.SSLContext | None = None
    ) -> None:
        """Open nothing yet. With `tls` the port is encrypted."""
        self._access, self._discovery, self._listen, self._tls = access, discovery, listen, tls
        self._server: Server | None = None

    def __mapping__(self) -> dict[str, Handler]:
        """Return the methods, as grpclib asks for them."""
        method = Handler(self._serve, Cardinality.STREAM_STREAM, DiscoveryRequest, DiscoveryResponse)
        return {_METHOD: method}

    async def start(self) -> None:
        """Listen. Raises OSError if the port is not free."""
        self._server = Server([self], codec=_Codec())
        # grpclib passes the hosts on to asyncio, which accepts a list.
        await self._server.start(*dual_stack(*self._listen), ssl=self._tls)  # type: ignore[arg-type]

    async def stop(self) -> None:
        """End all streams. The clients go to other nodes."""
        if self._server is None:
            return
        self._server.close()
        try:
            await asyncio.wait_for(self._server.wait_closed(), _STOP_S)
        except TimeoutError:  # Clients may keep their connections open without a stream.
            log.debug("some clients of xDS have not closed their connections")

    async def _serve(self, stream: Stream[bytes, bytes]) -> None:
        """Send a client what it asks for, and each change, until it goes."""
        first = await stream.recv_message()
        if first is None:
            return
        try:
            find = await self._entrance(stream, first)
            await self._follow(stream, find, first)
        except NoLeader as error:
            raise GRPCError(Status.UNAVAILABLE, str(error)) from None
        except Refused as error:
            raise GRPCError(Status.PERMISSION_DENIED, str(error)) from None

    async def _entrance(self, stream: Stream[bytes, bytes], first: bytes) -> Callable[[], Registry]:
        """Return a function that gives the registry as the client may use it now."""
        access, secret = self._access, _secret_of(stream.metadata or {}, first)
        address = stream.peer.addr()
        if not access.is_settled:
            await access.wait_settled()
        if access.mode != "off" and secret and secret not in access.acl.accessors:
            await access.find_token(secret)
        client = "" if secret or not address else str(address[0])

        def find() -> Registry:
            if access.mode == "off":
                return access.registry
            guard = access.enter(secret, client)
            if not secret and not guard.caller.rights.reads_any("service"):
                raise Refused(403, _NO_TOKEN)
            return guard

        return find

    async def _follow(self, stream: Stream[bytes, bytes], find: Callable[[], Registry], first: bytes) -> None:
        wanted, changed = Subscriptions(), asyncio.Event()
        _note(first, wanted)
        reading = asyncio.create_task(_read(stream, wanted, changed))
        reading.add_done_callback(lambda _: changed.set())
        try:
            while True:
                changed.clear()
                registry = find()
                if reading.done() or registry.stopping:
                    break
                resources = await self._discovery.follow(registry, WIRE, changed)
                for kind in ORDER:
                    found = wanted.next(kind, resources)
                    if found is not None:
                        await stream.send_message(response(kind, *found))
                await changed.wait()
        finally:
            reading.cancel()
            self._discovery.leave(changed)
        if reading.done() and not reading.cancelled():
            reading.result()


def _secret_of(metadata: Mapping[str, Any], first: bytes) -> str:
    """Return the token of a client, or "". Envoy has it in a header, gRPC clients in the metadata of their node."""
    secret = str(metadata.get("x-consul-token", ""))
    if not secret:
        scheme, _, rest = str(metadata.get("authorization", "")).partition(" ")
        secret = rest.strip() if scheme.lower() == "bearer" else ""
    return secret or str(DiscoveryRequest.FromString(first).node.metadata.fields["token"].string_value)


async def _read(stream: Stream[bytes, bytes], wanted: Subscriptions, changed: asyncio.Event) -> None:
    """Note what the client asks for until it has no more to say."""
    async for request in stream:
        if _note(request, wanted):
            changed.set()


def _note(encoded: bytes, wanted: Subscriptions) -> bool:
    """Note what a request asks for. Return whether the client may lack something now."""
    if wanted.on_confirmation(encoded):
        return False
    request = DiscoveryRequest.FromString(encoded)
    kind = _KINDS.get(request.type_url)
    if kind is None:  # Envoy also asks for secrets and the like. It starts without them.
        return False
    if request.HasField("node"):
        listen = request.node.metadata.fields["listen"].string_value
        if listen:
            try:
                wanted.listen = parse_listen(listen)
            except ValueError as error:
                raise GRPCError(Status.INVALID_ARGUMENT, f"node.metadata.listen: {error}") from None
    if request.HasField("error_detail"):
        log.warning("a client of xDS rejects the %s: %s", kind, request.error_detail.message)
    nonce = request.response_nonce
    for other in ("version_info", "node", "response_nonce", "error_detail"):
        request.ClearField(other)
    return wanted.on_request(kind, _asked(request.SerializeToString()), nonce)


@lru_cache(maxsize=128)
def _asked(request: bytes) -> AskedNames:
    """Return a request as the same object for all clients that ask for the same."""
    return AskedNames(request, tuple(dict.fromkeys(DiscoveryRequest.FromString(request).resource_names)))

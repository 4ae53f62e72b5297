"""The Aggregated Discovery Service (ADS): all xDS resources on one gRPC stream, for Envoy and proxyless gRPC."""

import asyncio
import logging
import math
import ssl
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError
from grpclib.const import Status
from grpclib.exceptions import GRPCError
from msgspec import field

from raftreg.access import AclResolver
from raftreg.errors import NoLeader, Refused
from raftreg.formats.addresses import Address
from raftreg.http.budgets import ClientBudgets
from raftreg.http.grpc_listener import GrpcListener, GrpcMethod, IncomingCall
from raftreg.mesh.leaves import is_private_channel
from raftreg.registry import Registry
from raftreg.structs import MutableStruct
from raftreg.xds import steps
from raftreg.xds.cache import Discovery
from raftreg.xds.caches import SizedCache, size_of
from raftreg.xds.consul_proxy import REQUIRED_EXTENSION
from raftreg.xds.envoy import ALL_TYPE_URLS, ROUTES, WILDCARD, Kind
from raftreg.xds.identity import IDENTITY_FIELDS, ClientIdentity, parse_identity, wait_for_mesh_change
from raftreg.xds.mutual_tls import INBOUND
from raftreg.xds.protobuf import PROXYLESS, WIRE, DiscoveryRequest, response
from raftreg.xds.rejections import Rejections
from raftreg.xds.resources import (
    LISTEN,
    NOTHING,
    ResourceRequest,
    Resources,
    Selection,
    ServiceRoutes,
    check_names,
    parse_listen,
)
from raftreg.xds.steps import Steps, finish

log = logging.getLogger(__name__)

# --- Make-before-break: routes to a new cluster are held back until the client has loaded it

# After this long, a client gets the routes even if it has not loaded the clusters. Well below `DRAIN_S`.
HOLD_S_MAX: Final = 3.0
# gRPC clients acknowledge endpoints before their load balancer has them.
SETTLE_S: Final = 0.25


class _RouteChange(MutableStruct):
    """A pending route change of a listener, and when it takes effect."""

    host: ServiceRoutes
    due: float


class ListenerWarming:
    """The active and pending routes of one gRPC client's listeners.

    A gRPC client loads only the clusters that its routes name, and grpc-go uses new routes before it has their load
    balancers. So a listener first gets its old routes plus an unreachable route to the new clusters.
    """

    def __init__(self) -> None:
        self._active: dict[str, ServiceRoutes] = {}
        self._route_changes: dict[str, _RouteChange] = {}

    @property
    def due(self) -> float:
        """When `staged` has to be called again."""
        return min((move.due for move in self._route_changes.values()), default=math.inf)

    def staged(
        self,
        found: Selection,
        resources: Resources,
        now: float,
        has_loaded: Callable[[Collection[str]], bool],
    ) -> Steps[Selection]:
        """Return the listeners to send now. `found` has their final form."""
        active = {}
        moves = {}
        replaced = {}
        for name in found.resources:
            latest = resources.host(name)
            if latest is None:
                continue
            host = self._active.get(name, latest)
            move = self._route_changes.get(name)
            # One change completes before the next begins, so frequent changes cannot postpone them all.
            if move is not None and now >= move.due:
                host = move.host
                move = None
            if move is None and latest.clusters <= host.clusters:
                host = latest
            else:
                move = moves[name] = move or _RouteChange(latest, now + HOLD_S_MAX)
                standby = move.host.clusters - host.clusters
                if has_loaded(standby):
                    move.due = min(move.due, now + SETTLE_S)
                replaced[name] = yield from resources.listener(name, host, standby)
            active[name] = host
            yield
        self._active = active
        self._route_changes = moves
        return Selection({**found.resources, **replaced}) if replaced else found


# --- Subscriptions: what the client requested, what it was sent, and its ACKs
#
# See https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol, "state of the world".

# Clusters are sent before their endpoints, and both before the routes that use them.
ORDER: Final[tuple[Kind, ...]] = ("clusters", "endpoints", "listeners", "routes")


_VERSION: Final = b"\x0a"  # the tags of these two fields of a DiscoveryRequest
_NONCE_TAG: Final = b"\x2a"


class RequestedNames(NamedTuple):
    """An encoded request without version and nonce, and its distinct resource names."""

    encoded: bytes
    names: tuple[str, ...]


_NONE: Final = RequestedNames(b"", ())


class Subscription(MutableStruct):
    """A stream's subscription to one resource type. `sent` is what the client was last sent."""

    asked: RequestedNames = _NONE
    nonce: str = ""
    is_answered: bool = False  # the client has ACKed or NACKed the last response
    sent: Selection | None = None  # None: nothing yet
    # the last result of `Resources.all_of`; while it is unchanged, there is nothing to send
    seen: object = None
    has_named: bool = False  # Once a client has named a resource, an empty list means none instead of all.
    private: bytes = b""  # the resources of its identity that the client was last sent

    def is_confirmed(self, request: bytes) -> bool:
        """Return whether `request` is the previous one plus the last response's version and nonce.

        Compares bytes, assuming that fields are encoded in numerical order. Other requests fall back to a full parse.
        """
        nonce = bytes((len(self.nonce),)) + self.nonce.encode()
        size = len(nonce) + 1
        return (
            len(request) == len(self.asked.encoded) + 2 * size
            and request.startswith(_VERSION + nonce)
            and request.endswith(_NONCE_TAG + nonce)
            and request[size:-size] == self.asked.encoded
        )


class Subscriptions(MutableStruct):
    """All subscriptions of one stream. `listen` and `inbound` are the sidecar's addresses."""

    listen: Address = LISTEN
    kinds: dict[Kind, Subscription] = field(default_factory=dict)
    responses: int = 0
    warming: frozenset[str] = frozenset()  # new clusters that Envoy has to load before it gets routes
    warming_until: float = math.inf
    listeners: ListenerWarming = field(default_factory=ListenerWarming)
    inbound: Address | None = None
    detects_consul_proxy: bool = False

    @property
    def due(self) -> float:
        """When to call `next` again even without a change; infinity if no update is held back."""
        return min(self.warming_until, self.listeners.due)

    def on_confirmation(self, request: bytes) -> bool:
        """Handle a plain ACK without parsing it, and return whether it was one. Most requests are ACKs."""
        for subscription in self.kinds.values():
            if not subscription.is_answered and subscription.is_confirmed(request):
                subscription.is_answered = True
                return True
        return False

    def on_request(self, kind: Kind, asked: RequestedNames, nonce: str) -> bool:
        """Update a subscription from a request, whose nonce may be stale.

        Return whether a response may be needed.
        """
        subscription = self.kinds.setdefault(kind, Subscription())
        is_current = nonce in ("", subscription.nonce)
        if asked.names != subscription.asked.names:
            # Apply the names even with a stale nonce: gRPC clients do not resend them.
            if subscription.sent is not None and WILDCARD not in asked.names:
                # A client forgets what it unsubscribes from, and needs it again if it subscribes again.
                subscription.sent = subscription.sent.without(
                    sorted(subscription.sent.resources.keys() - asked.names)
                )
            subscription.seen = None
            subscription.private = b""
        elif is_current and subscription.is_answered:
            # A repeated request: Envoy sends one after replacing a cluster.
            subscription.sent = subscription.seen = None
            subscription.private = b""
        subscription.asked = asked
        subscription.has_named |= bool(asked.names)
        subscription.is_answered |= is_current
        return subscription.seen is None

    def next(self, kind: Kind, resources: Resources, now: float = 0.0) -> tuple[str, bytes] | None:
        """Return the version and resources to send, or None if there are none or they are held back.

        Only changed endpoints are sent. Other types are sent in full, because omitted resources count as deleted. `now`
        is monotonic time in seconds.
        """
        return finish(self.preparing(kind, resources, now))

    def preparing(self, kind: Kind, resources: Resources, now: float) -> Steps[tuple[str, bytes] | None]:
        """Like `next`, in steps. Requests may arrive between them."""
        subscription = self.kinds.get(kind)
        whole = resources.all_of(kind)
        is_warming = kind == "routes" and self._is_warming(resources, now)
        if is_warming and subscription and subscription.sent is not None:
            return None
        if subscription is None or (
            subscription.seen is whole and (kind != "listeners" or self.due == math.inf)
        ):
            return None
        resource_request = ResourceRequest(
            kind, self.names(kind), self.listen, self.inbound, self.detects_consul_proxy
        )
        is_unsubscribed = not resource_request.names and (subscription.has_named or kind == "endpoints")
        found = NOTHING if is_unsubscribed else (yield from resources.selecting(resource_request))
        if kind == "listeners":
            found = yield from self.listeners.staged(found, resources, now, self._has_endpoints)
        # The request that changed the names triggers another call.
        if subscription.asked.names != resource_request.names:
            return None
        sent = subscription.sent
        subscription.sent = found
        subscription.seen = whole
        if found is sent or is_unsubscribed:
            return None
        names, news = found.news(sent or NOTHING)
        if kind != "endpoints":
            if sent is not None and not names and len(sent.resources) == len(found.resources):
                return None
            news = found.whole
        elif not names:
            return None
        if kind == "clusters":
            self._on_clusters(names, sent, now)
        return self._next_nonce(subscription), news

    def next_private(self, kind: Kind, resources: bytes) -> tuple[str, bytes] | None:
        """Like `next`, for the resources of the client's identity. They are never held back.

        A response may have only some routes or secrets, so these get one of their own.
        """
        subscription = self.kinds[kind]
        if resources == subscription.private:
            return None
        subscription.private = resources
        return self._next_nonce(subscription), resources

    def names(self, kind: Kind) -> tuple[str, ...]:
        return self.kinds[kind].asked.names if kind in self.kinds else ()

    def _next_nonce(self, subscription: Subscription) -> str:
        self.responses += 1
        subscription.nonce = str(self.responses)
        subscription.is_answered = False
        return subscription.nonce

    def _on_clusters(self, changed: Collection[str], before: Selection | None, now: float) -> None:
        endpoints = self.kinds.get("endpoints")
        if endpoints is not None and endpoints.sent is not None:
            # Envoy waits for the endpoints of a changed cluster, so resend them.
            endpoints.sent = endpoints.sent.without(changed)
            endpoints.seen = None
        if before is not None and "routes" in self.kinds:
            self.warming |= {name for name in changed if name not in before.resources}
            if self.warming:
                self.warming_until = min(self.warming_until, now + HOLD_S_MAX)

    def _is_warming(self, resources: Resources, now: float) -> bool:
        """Return whether routes must wait for new clusters. Envoy ACKs those once it has their endpoints."""
        if not self.warming:
            return False
        needed = [name for name in self.warming if resources.needs_endpoints(name)]
        endpoints = self.kinds.get("endpoints")
        has_endpoints = endpoints is None or all(
            name in (endpoints.sent or NOTHING).resources for name in needed
        )
        if now < self.warming_until and not (self.kinds["clusters"].is_answered and has_endpoints):
            return True
        self.warming = frozenset()
        self.warming_until = math.inf
        return False

    def _has_endpoints(self, clusters: Collection[str]) -> bool:
        """Return whether the client has acknowledged the endpoints of these clusters."""
        subscription = self.kinds.get("endpoints")
        if subscription is None or subscription.sent is None:
            return False
        return subscription.is_answered and all(name in subscription.sent.resources for name in clusters)


_METHOD: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
_KINDS: Final[dict[str, Kind]] = {url: kind for kind, url in ALL_TYPE_URLS.items()}
_STATUSES: Final = {400: Status.INVALID_ARGUMENT, 409: Status.FAILED_PRECONDITION}
_REQUEST_BYTES_MAX: Final = 1 << 20
_HANG_UP_S: Final = 0.2  # delay between sending a stream's error status and closing its connection
_REJECT_FOR_S: Final = 3.0  # longer than a client's reconnect delay
_HANG_UPS_MAX: Final = 3  # consecutive connections closed per host, if its clients keep reconnecting
_ID_MAX: Final = 200  # characters
_HOSTS_MAX: Final = 10_000
_START_S: Final = 5.0  # On a partitioned node, the time that a new client has for each further request.
_MESH_WAIT_S: Final = 60.0
_LEAF_RETRY_S: Final = 0.25  # while there is no leader
_REQUEST_CACHE: Final[SizedCache[bytes, RequestedNames]] = SizedCache(8 << 20)
_NO_TOKEN: Final = "a client without a token can read no service here: print its bootstrap again with a token"


class _Gate:
    """Decides which connections a node with stale data closes before the HTTP/2 handshake.

    A gRPC client sticks to the first address that accepts its connection, even if all its streams fail there. So after
    rejecting a client's stream, the node closes the next connections from that host. It accepts other hosts, because a
    client that has just started needs the node's last known state.
    """

    def __init__(self, access: AclResolver) -> None:
        self._access = access
        self._reject_until: dict[str, float] = {}
        self._hang_ups: dict[str, int] = {}

    def reject_host(self, host: str, *, was_served: bool) -> None:
        """Close the host's next connections: for a fixed time if the client was served, else a fixed number.

        Clients that were served reconnect soon and all at once; the others after a backoff of unknown length.
        """
        if len(self._reject_until) + len(self._hang_ups) >= _HOSTS_MAX:
            self._reject_until = {}
            self._hang_ups = {}
        if was_served:
            self._reject_until[host] = asyncio.get_running_loop().time() + _REJECT_FOR_S
        else:
            self._hang_ups[host] = min(self._hang_ups.get(host, 0) + 1, _HANG_UPS_MAX)

    def accepts(self, host: str) -> bool:
        registry = self._access.registry
        standing = registry.standing
        if standing.has_caught_up and not standing.is_cut_off() and not registry.consensus.is_removed():
            self._hang_ups.clear()
            return True
        hang_ups = self._hang_ups.pop(host, 0)
        if hang_ups > 1:
            self._hang_ups[host] = hang_ups - 1
        return not hang_ups and asyncio.get_running_loop().time() >= self._reject_until.get(host, 0.0)


class _Client:
    def __init__(self, rejections: Rejections) -> None:
        self.wanted = Subscriptions()
        self.changed = asyncio.Event()
        self.form = WIRE
        self.is_envoy = False
        self.identity: ClientIdentity | None = None
        self.secrets_due = math.inf
        self._id = ""
        self._rejections = rejections
        self._has_rejected: set[Kind] = set()

    async def read(self, stream: IncomingCall) -> None:
        """Handle requests until the client ends its side of the stream."""
        while (request := await stream.receive()) is not None:
            if self.note(request) or self.wanted.due != math.inf:
                self.changed.set()
            await asyncio.sleep(0)  # Buffered requests are returned without yielding.

    async def watch_mesh(self, find: Callable[[], Registry]) -> None:
        """Wake the stream when the CA or the intentions change, without waiting for the shared resources."""
        index = 0
        while not (registry := find()).stopping:
            if index != (index := await wait_for_mesh_change(registry, index, _MESH_WAIT_S)):
                self.changed.set()

    def note(self, encoded: bytes) -> bool:
        """Handle a DiscoveryRequest. Return whether a response may be needed."""
        if not self._has_rejected and self.wanted.on_confirmation(encoded):
            return False
        request = DiscoveryRequest.FromString(encoded)
        if request.HasField("node"):
            self._note_node(request.node)
        kind = _KINDS.get(request.type_url)
        # Envoy also requests other types, and starts without them.
        if kind is None or (kind == "secrets" and self.identity is None):
            return False
        check_names(kind, request.resource_names)
        nonce = request.response_nonce
        error = request.error_detail.message if request.HasField("error_detail") else None
        for other in ("version_info", "node", "response_nonce", "error_detail"):
            request.ClearField(other)
        parsed = _requested_names(request.SerializeToString())
        if kind == "listeners" and not {ROUTES, WILDCARD}.issuperset(parsed.names):
            self.form = PROXYLESS
        subscription = self.wanted.kinds.get(kind)
        if error is not None:
            self._has_rejected.add(kind)
            self._rejections.add(self, self._id, kind, error, parsed.names)
        elif subscription is not None and nonce == subscription.nonce and not subscription.is_answered:
            self._has_rejected.discard(kind)
            self._rejections.clear(self, kind)
        return self.wanted.on_request(kind, parsed, nonce)

    def _note_node(self, node: Any) -> None:
        self._id = node.id[:_ID_MAX]
        self.is_envoy = node.user_agent_name == "envoy"
        if node.user_agent_name.lower().startswith("grpc"):
            self.form = PROXYLESS
        self.wanted.detects_consul_proxy = any(one.name == REQUIRED_EXTENSION for one in node.extensions)
        listen = node.metadata.fields["listen"].string_value
        if listen:
            try:
                self.wanted.listen = parse_listen(listen)
            except ValueError as error:
                raise Refused(400, f"node.metadata.listen: {error}") from None


class AdsServer:
    """The gRPC server of one node. It runs on the node's own event loop."""

    def __init__(
        self,
        access: AclResolver,
        discovery: Discovery,
        listen: Address,
        tls: ssl.SSLContext | None = None,
        budgets: ClientBudgets | None = None,
    ) -> None:
        """`tls` enables TLS. The port is not opened until `start`."""
        self._access = access
        self._discovery = discovery
        self._listen = listen
        self._tls = tls
        self._gate = _Gate(access)
        self._listener = GrpcListener(
            "xDS",
            {_METHOD: GrpcMethod(self._serve, streams=True)},
            _REQUEST_BYTES_MAX,
            budgets or ClientBudgets(),
            accepts=lambda _, host: self._gate.accepts(host),
        )

    async def start(self) -> None:
        """Start listening. Raises OSError if the port is in use."""
        await self._listener.start(self._listen, self._tls)

    async def stop(self) -> None:
        """Close all streams, so that clients fail over to other nodes."""
        await self._listener.stop()

    async def _serve(self, stream: IncomingCall) -> None:
        """Serve one ADS stream: send the requested resources and their updates until the client disconnects."""
        client = _Client(self._discovery.rejections)
        try:
            first = await stream.receive()
            if first is not None:
                await self._follow(stream, client, await self._authenticate(stream, first), first)
        except DecodeError:
            raise GRPCError(Status.INVALID_ARGUMENT, "the message is not a DiscoveryRequest") from None
        except (NoLeader, Refused) as error:
            status = error.status if isinstance(error, Refused) else 503
            if status < 500:
                raise GRPCError(_STATUSES.get(status, Status.PERMISSION_DENIED), str(error)) from None
            if not client.is_envoy:  # Envoy picks a node for each new stream by itself.
                self._gate.reject_host(stream.peer, was_served=bool(client.wanted.responses))
            asyncio.get_running_loop().call_later(_HANG_UP_S, stream.transport.close)
            raise GRPCError(Status.UNAVAILABLE, str(error)) from None

    async def _authenticate(self, stream: IncomingCall, first: bytes) -> Callable[[], Registry]:
        """Authenticate the client. Return a function that returns the registry under its current permissions."""
        access = self._access
        secret = _secret_of(stream.headers, first)
        await access.registry.check_complete()  # Until then, this node may not know the token.
        if not access.is_settled:
            await access.wait_settled()
        if access.mode != "off" and secret and secret not in access.acl.accessors:
            await access.find_token(secret)
        client = "" if secret else stream.peer

        def find() -> Registry:
            if access.mode == "off":
                return access.registry
            guard = access.enter(secret, client)
            if not secret and not guard.caller.rights.reads_any("service"):
                raise Refused(403, _NO_TOKEN)
            return guard

        return find

    async def _follow(
        self, stream: IncomingCall, client: _Client, find: Callable[[], Registry], first: bytes
    ) -> None:
        loop = asyncio.get_running_loop()
        subscriptions = client.wanted
        changed = client.changed
        find()  # Authorize first, so that a client without read access cannot report a NACK.
        request = DiscoveryRequest.FromString(first)
        client.identity = _identity_of(stream, request.node)
        # For a client that has no resources yet, stale ones are better than none.
        start_until = 0.0 if request.version_info else loop.time() + _START_S
        del request
        await asyncio.sleep(0)
        client.note(first)
        tasks = [asyncio.create_task(client.read(stream))]
        if client.identity is not None:
            subscriptions.inbound = client.identity.inbound
            tasks.append(asyncio.create_task(client.watch_mesh(find)))
        for task in tasks:
            task.add_done_callback(lambda _: changed.set())
        try:
            while True:
                changed.clear()
                registry = find()
                if any(task.done() for task in tasks) or registry.stopping:
                    break
                is_cut_off = registry.standing.is_cut_off()
                if await self._send_updates(stream, client, registry, start_until) and is_cut_off:
                    start_until = loop.time() + _START_S
                due = min(subscriptions.due, client.secrets_due, start_until if is_cut_off else math.inf)
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(None if due == math.inf else due):
                        await changed.wait()
        finally:
            # This also retrieves the errors of the tasks if the loop has raised one of its own.
            errors = [task.exception() for task in tasks if not task.cancel() and not task.cancelled()]
            self._discovery.leave(changed)
            self._discovery.rejections.clear(client, *ALL_TYPE_URLS)
        for error in filter(None, errors):
            raise error

    async def _send_updates(
        self, stream: IncomingCall, client: _Client, registry: Registry, start_until: float
    ) -> bool:
        """Send all pending updates. Return whether there were any."""
        form = client.form
        subscriptions = client.wanted
        responses = client.wanted.responses
        is_starting = asyncio.get_running_loop().time() < start_until
        identity = client.identity
        trust_domain = "" if identity is None else identity.authorize(registry).trust_domain
        resources = await self._discovery.follow(
            registry, form, client.changed, is_starting=is_starting, trust_domain=trust_domain
        )
        for kind in ORDER:
            if form is not client.form:
                break
            found = await steps.run(
                subscriptions.preparing(kind, resources, asyncio.get_running_loop().time())
            )
            if found is not None:
                await stream.send(response(kind, *found))
        if identity is not None:
            await _send_private(stream, client, identity, registry)
        return subscriptions.responses > responses


async def _send_private(
    stream: IncomingCall, client: _Client, identity: ClientIdentity, registry: Registry
) -> None:
    """Send the inbound rules and the secrets, if they changed. Without a leader the client keeps its secrets."""
    subscriptions = client.wanted
    loop = asyncio.get_running_loop()
    if INBOUND in subscriptions.names("routes") and (
        found := subscriptions.next_private("routes", identity.inbound_routes(registry, client.form))
    ):
        await stream.send(response("routes", *found))
    names = subscriptions.names("secrets")
    client.secrets_due = loop.time() + _LEAF_RETRY_S if names else math.inf
    if not names or not registry.consensus.has_leader():
        return
    if not subscriptions.kinds["secrets"].private:
        identity.forget_leaf()
    with suppress(NoLeader):
        secrets = b"".join(await identity.secrets(registry, client.form, names))
        client.secrets_due = loop.time() + min(identity.renewal_in_s(registry), _MESH_WAIT_S)
        if found := subscriptions.next_private("secrets", secrets):
            await stream.send(response("secrets", *found))


def _identity_of(stream: IncomingCall, node: Any) -> ClientIdentity | None:
    """Return the identity in a stream's first request. Later requests cannot change it."""
    fields = node.metadata.fields
    transport = stream.transport
    is_tls = transport.get_extra_info("sslcontext") is not None
    is_private = is_private_channel(is_tls, stream.peer, (transport.get_extra_info("sockname") or (None,))[0])
    return parse_identity(
        {key: fields[key].string_value for key in IDENTITY_FIELDS if key in fields}, is_private=is_private
    )


def _secret_of(metadata: Mapping[str, Any], first: bytes) -> str:
    """Return the client's ACL token, or "". Envoy sends it in a header, gRPC clients in their node metadata."""
    secret = str(metadata.get("x-consul-token", ""))
    if not secret:
        scheme, _, rest = str(metadata.get("authorization", "")).partition(" ")
        secret = rest.strip() if scheme.lower() == "bearer" else ""
    return secret or str(DiscoveryRequest.FromString(first).node.metadata.fields["token"].string_value)


def _requested_names(request: bytes) -> RequestedNames:
    """Parse and intern a request, so that clients with identical requests share one object."""
    found = _REQUEST_CACHE.get(request)
    if found is None:
        found = RequestedNames(
            request, tuple(dict.fromkeys(DiscoveryRequest.FromString(request).resource_names))
        )
        _REQUEST_CACHE.put(request, found, len(request) + size_of(found.names))
    return found

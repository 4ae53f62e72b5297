"""A service's identity in the mesh: TLS contexts that follow its certificate, and the intentions for its callers."""

import socket
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from raftreg.client.core.blocking_queries import responses
from raftreg.client.core.transport import Requests
from raftreg.client.core.watch import WatchSupervisor
from raftreg.client.failover import RegistryRequest, Reply
from raftreg.client.records import plain_text
from raftreg.client.supervision import ClusterReplaced, ClusterTracker, WatchState
from raftreg.errors import Denied, Refused
from raftreg.mesh.names import WILDCARD, check_name, dns_name, is_allowed, parse_spiffe_id
from raftreg.tls.private_files import private_file

_INTENTIONS: Final = "intention list"


class Credentials(NamedTuple):
    """What a TLS context needs for mutual TLS."""

    leaf_pem: str  # the private key and the certificate
    roots_pem: str


class _Delegate(NamedTuple):
    """A context, and the credentials and ALPN protocols that were loaded into it."""

    credentials: Credentials
    alpn: tuple[str, ...]
    context: ssl.SSLContext


class _FollowingContext(ssl.SSLContext):
    """Creates each connection with a context for the current credentials.

    A context cannot be updated in place: it never drops a root, and another thread could use the new certificate with
    the old key. The delegates have this class too, since a listening socket uses its own context for `accept`.
    """

    credentials: Callable[[], Credentials]
    server_name: str | None = None
    _owner: "_FollowingContext | None" = None  # set in a delegate
    _delegate: _Delegate | None = None  # a single attribute, so that threads replace it atomically
    _alpn: tuple[str, ...] = ()

    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        self._alpn = tuple(alpn_protocols)

    def wrap_socket(
        self,
        sock: socket.socket,
        server_side: bool = False,
        do_handshake_on_connect: bool = True,
        suppress_ragged_eofs: bool = True,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLSocket:
        name = self.server_name or server_hostname
        return ssl.SSLContext.wrap_socket(
            self._current(), sock, server_side, do_handshake_on_connect, suppress_ragged_eofs, name, session
        )

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        name = self.server_name or server_hostname
        return ssl.SSLContext.wrap_bio(self._current(), incoming, outgoing, server_side, name, session)

    def _current(self) -> ssl.SSLContext:
        """Return the context for a new connection, with the current credentials and the caller's settings."""
        if self._owner is not None:
            return self._owner._current()
        _check_ssl_is_unchanged()
        credentials = self.credentials()
        alpn = self._alpn
        delegate = self._delegate
        if delegate is None or delegate.credentials != credentials or delegate.alpn != alpn:
            delegate = self._new_delegate(credentials, alpn)
            self._delegate = delegate
        context = delegate.context
        context.check_hostname = self.check_hostname
        context.minimum_version = self.minimum_version
        context.maximum_version = self.maximum_version
        return context

    def _new_delegate(self, credentials: Credentials, alpn: tuple[str, ...]) -> _Delegate:
        context = _FollowingContext(self.protocol)
        context._owner = self
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=credentials.roots_pem)
        # The ssl module loads a key only from a file.
        with private_file(credentials.leaf_pem) as path:
            context.load_cert_chain(path)
        if alpn:
            # Setting them again would free a list that another thread's handshake may be reading.
            ssl.SSLContext.set_alpn_protocols(context, alpn)
        return _Delegate(credentials, alpn, context)


def _check_ssl_is_unchanged() -> None:
    """Raise RuntimeError if a library has replaced `SSLContext` in a way that breaks `_FollowingContext`."""
    # Its class adds the system's CAs to every context, and a listening socket would keep its first certificate.
    # pip-system-certs injects pip's copy of the package, and gevent derives its own class from the injected one.
    if any("truststore" in base.__module__.split(".") for base in ssl.SSLContext.__mro__):
        raise RuntimeError(
            "An identity cannot be used, because truststore has patched `ssl` to trust the system's CAs. Remove "
            "`inject_into_ssl()` or pip-system-certs, and pass a `truststore.SSLContext` to the clients that need one."
        )
    # The properties of the original class would raise RecursionError.
    if ssl.SSLContext not in _FollowingContext.__bases__:
        raise RuntimeError(
            "An identity cannot be used, because `ssl` was patched after raftreg was imported. Call gevent's "
            "`monkey.patch_all()` first, for example at the top of gunicorn.conf.py."
        )


@dataclass(frozen=True)
class _Source:
    """One of the queries that an identity follows."""

    name: str
    path: str
    parameters: dict[str, str]
    take: Callable[[Reply], None]

    def request(self) -> RegistryRequest:
        return RegistryRequest("GET", self.path, self.parameters)

    def accept(self, reply: Reply) -> None:
        try:
            self.take(reply)
        except (KeyError, TypeError):
            raise Refused(502, f"{reply.node} did not return a valid registry response") from None

    async def follow(self, requests: Requests, state: WatchState) -> None:
        async for reply in responses(requests, self.request(), state):
            self.accept(reply)
            state.confirm()


class MeshIdentity:
    """The certificate of one service, which watches keep current. Its methods send no requests."""

    def __init__(self, service: str) -> None:
        self.service = check_name(plain_text(service))
        self._leaf_pem = ""
        self._roots_pem = ""
        # A new CA has another trust domain, but open connections keep the certificates of the previous one.
        self._trust_domains: set[str] = set()
        self._rules: dict[str, bool] = {}  # by source, in lower case
        self._watches: WatchSupervisor | None = None
        self._states: list[WatchState] = []
        self._cluster = ClusterTracker()  # of the intentions
        self._are_rules_lost = False
        self._before_use: Callable[[], object] = lambda: None  # restarts the watches after a fork

    def server_context(self) -> ssl.SSLContext:
        """Return a context that requires a certificate of the mesh from each client. Check the client with `allows`."""
        return self._context(ssl.PROTOCOL_TLS_SERVER, None)

    def client_context(self, service: str | None = None) -> ssl.SSLContext:
        """Return a context that accepts only a server with the certificate of `service`, whatever its address.

        Without `service`, the host name of each connection must be NAME.service.consul. Raises ValueError if the
        service's certificate has no such name.
        """
        if service is not None and not dns_name(service):
            raise ValueError(
                f"{service!r} is not a lower-case DNS label. Use client_context() with check_hostname = False, "
                "and compare peer_name after connecting."
            )
        return self._context(ssl.PROTOCOL_TLS_CLIENT, service and dns_name(plain_text(service)))

    def peer_name(self, connection: Any) -> str | None:
        """Return the service at the other end of a TLS socket, or of an asyncio transport or stream writer.

        Returns None unless the peer has a verified certificate of a CA that this identity has used.
        """
        if hasattr(connection, "get_extra_info"):
            certificate = connection.get_extra_info("peercert")
        else:
            certificate = connection.getpeercert() if hasattr(connection, "getpeercert") else None
        for kind, value in (certificate or {}).get("subjectAltName", ()):
            peer = parse_spiffe_id(value) if kind == "URI" else None
            if peer is not None and peer.trust_domain in self._trust_domains:
                return peer.service
        return None

    def allows(self, connection: Any) -> bool:
        """Return whether the intentions allow the peer to call this service. An outage keeps the last intentions."""
        self._before_use()
        name = self.peer_name(connection)
        rules = self._rules
        return name is not None and is_allowed(rules, name)

    def _context(self, protocol: int, server_name: str | None) -> ssl.SSLContext:
        """Return a new context, because callers and HTTP libraries change its settings."""
        _check_ssl_is_unchanged()
        context = _FollowingContext(protocol)
        context.credentials = self._credentials
        context.server_name = server_name
        context.verify_mode = ssl.CERT_REQUIRED
        return context

    def _credentials(self) -> Credentials:
        self._before_use()
        return Credentials(self._leaf_pem, self._roots_pem)

    def _sources(self) -> list[_Source]:
        match = {"by": "destination", "name": self.service}
        return [
            _Source("certificate", f"/v1/agent/connect/ca/leaf/{self.service}", {}, self._take_leaf),
            _Source("CA bundle", "/v1/connect/ca/roots", {}, self._take_roots),
            _Source(_INTENTIONS, "/v1/connect/intentions/match", match, self._take_rules),
        ]

    async def _load(self, requests: Requests, timeout_s: float) -> None:
        for source in self._sources():
            try:
                source.accept(await requests.send(source.request(), timeout_s))
            except Denied:
                # A program that only makes calls needs no intentions. The watch reports the missing permission.
                if source.name != _INTENTIONS:
                    raise

    def _start(self, requests: Requests) -> None:
        watches = self._watches = requests.watches
        self._before_use = lambda: watches.before_use()  # the client may replace the function
        for source in self._sources():
            state = watches.new_state(f"{source.name} of the identity {self.service}")
            if source.name == _INTENTIONS:
                state.on_failure = partial(self._deny_all_if_rejected, state)
            self._states.append(state)
            watches.start(state, partial(source.follow, requests, state))

    async def _stop(self) -> None:
        if self._watches is not None:
            await self._watches.stop(*self._states)
        # Nothing would report a new deny any more.
        self._rules = {}
        self._before_use = lambda: None

    def _deny_all_if_rejected(self, state: WatchState) -> None:
        """Fail closed, since a new deny would go unnoticed. One rejection may only be a token's rotation."""
        if isinstance(state.failure, Denied) and not state.health().ok:
            self._rules = {}

    def _take_leaf(self, reply: Reply) -> None:
        leaf = reply.json()
        self._leaf_pem = leaf["PrivateKeyPEM"] + leaf["CertPEM"]

    def _take_roots(self, reply: Reply) -> None:
        roots = reply.json()
        self._trust_domains.add(roots["TrustDomain"])
        self._roots_pem = "".join(root["RootCert"] for root in roots["Roots"])

    def _take_rules(self, reply: Reply) -> None:
        """Use the intentions in a response. Raises ClusterReplaced instead if they were lost with their cluster."""
        rules: dict[str, bool] = {}
        for rule in reply.json()[self.service]:
            # The rules come in order of precedence, so none after the first wildcard can decide.
            if WILDCARD in rules:
                break
            rules.setdefault(rule["SourceName"].lower(), rule["Action"] == "allow")
        # Old rules keep allowing callers, so retaining them takes another cluster ID. A lower index is not enough.
        if self._cluster.is_replaced(reply, compare_index=False):
            self._are_rules_lost = bool(self._rules)
        if self._are_rules_lost and not rules:
            raise ClusterReplaced(
                "The cluster was replaced by one without intentions for the service, so the last ones stay in use. "
                "Create them again, or restore a backup."
            )
        self._are_rules_lost = False
        self._rules = rules

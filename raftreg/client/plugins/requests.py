"""An adapter for requests that sends `http://orders/7` to a healthy instance of the service `orders`.

requests sees only the URL with the service's name, so redirects, cookies and authentication work as for any host.
"""

import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final
from urllib.parse import urlsplit

import requests
import urllib3
from requests.adapters import HTTPAdapter
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.util.ssl_match_hostname import CertificateError

from raftreg.client.identity import MeshIdentity
from raftreg.client.records import ServiceInstance
from raftreg.client.services.calls import Balancer, balancers_by_host, mutual_tls_context
from raftreg.client.services.load_balancing import Picker, round_robin
from raftreg.client.services.retries import SAFE_METHODS, AttemptFailure, HttpAttempts, connect_limit_s
from raftreg.client.sync import Client
from raftreg.errors import RaftregError
from raftreg.mesh.names import dns_name

__all__ = ["ServiceAdapter"]

# With the default of 10, round robin over 11 instances would never reuse a connection.
_POOLED_INSTANCES: Final = 100
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}

# Passes the limit of the current attempt through requests and urllib3 to `_Connection`.
_connect_limit_s: ContextVar[float | None] = ContextVar("raftreg: connect limit", default=None)


class ServiceAdapter(HTTPAdapter):
    """Sends requests for `services` to their healthy instances, and all others unchanged.

    With `identity`, `https://` URLs of the services use mutual TLS. `options` are those of `HTTPAdapter`, but
    `max_retries` applies only to other hosts.
    """

    def __init__(
        self,
        registry: Client,
        *services: str,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
        identity: MeshIdentity | None = None,
        **options: Any,
    ) -> None:
        if not isinstance(registry, Client):
            raise TypeError(f"registry must be a raftreg Client, not {type(registry).__name__}")
        # Without this hook, requests would ignore the chosen instance, and look up the service's name in DNS.
        if not hasattr(HTTPAdapter, "build_connection_pool_key_attributes"):
            raise ImportError(
                f"ServiceAdapter needs requests 2.32.3 or later. Upgrade it from {requests.__version__}."
            )
        super().__init__(**options)
        self._registry = registry
        # Each service has its own pool, since an address may later belong to another.
        self._services = {
            host: _ServicePool(balancer, identity, options)
            for host, balancer in balancers_by_host(services, tag, by, prefer).items()
        }

    def send(
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: bool | str = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> requests.Response:
        url = urlsplit(request.url or "")
        host = url.hostname or ""
        pool = self._services.get(host)
        if pool is None or url.port not in (None, _DEFAULT_PORTS.get(url.scheme)):
            return super().send(request, stream, timeout, verify, cert, proxies)
        is_repeatable = request.method in SAFE_METHODS and isinstance(request.body, bytes | str | None)
        attempts = HttpAttempts(_classify, is_repeatable=is_repeatable)
        while True:
            try:
                chosen = self._registry._choose(pool.balancer, attempts.tried)
                pool.keep_only(chosen.eligible)
                instance = attempts.begin(chosen)
            except RaftregError as error:
                raise requests.ConnectionError(str(error), request=request) from error
            # Any other kind of timeout has the caller's own limit for the connection.
            is_limited = isinstance(timeout, int | float | None) and attempts.has_alternative
            _connect_limit_s.set(
                connect_limit_s(timeout, is_tls=url.scheme == "https") if is_limited else None
            )
            try:
                response = pool.send(_InstanceRequest(request, host, instance), stream, timeout, verify, cert)
                if attempts.retry_after_status(response.status_code):
                    response.close()
                    continue
                if not stream and not response.is_redirect:
                    response.content  # noqa: B018  # reads the body while a retry is possible
            except BaseException as error:
                if not attempts.retry_after_error(error):
                    raise
            else:
                attempts.finish(response.status_code)
                response.request = request
                response.connection = self  # Digest authentication sends its second request through this.
                return response

    def close(self) -> None:
        for pool in self._services.values():
            pool.close()
        super().close()


class _InstanceRequest(requests.PreparedRequest):
    """A copy of a request, with the instance to connect to."""

    def __init__(self, request: requests.PreparedRequest, host: str, instance: ServiceInstance) -> None:
        # A shallow copy. `PreparedRequest.copy` cannot create a subclass.
        vars(self).update(vars(request))
        self.instance = instance
        self.headers = request.headers.copy()
        self.headers.setdefault("Host", host)
        # requests adds this header on a redirect, but instances are not called through the proxy.
        self.headers.pop("Proxy-Authorization", None)


class _HandshakeError(ssl.SSLError):
    """A TLS error before any part of the request was sent."""


class _Connection(HTTPConnection):
    """Limits only the time to connect. urllib3's own connect timeout also applies while a body is sent."""

    def connect(self) -> None:
        timeout_s: Any = self.timeout
        if (limit_s := _connect_limit_s.get()) is not None:
            self.timeout = min(limit_s, timeout_s or limit_s)
        try:
            super().connect()
        finally:
            self.timeout = timeout_s
        self.sock.settimeout(timeout_s)


class _ConnectionPool(urllib3.HTTPConnectionPool):
    ConnectionCls = _Connection


class _TlsConnection(_Connection, HTTPSConnection):
    """Tells a failed handshake from a failed response, for which urllib3 raises the same exceptions."""

    def connect(self) -> None:
        try:
            super().connect()
        except (ssl.SSLError, CertificateError) as error:
            raise _HandshakeError(*error.args) from error
        except TimeoutError as error:
            raise urllib3.exceptions.ConnectTimeoutError(self, "The TLS handshake timed out.") from error
        except OSError as error:
            raise urllib3.exceptions.NewConnectionError(self, f"The TLS handshake failed: {error}") from error


class _TlsConnectionPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = _TlsConnection


class _ServicePool(HTTPAdapter):
    """The connections to the instances of one service."""

    def __init__(self, balancer: Balancer, identity: MeshIdentity | None, options: Mapping[str, Any]) -> None:
        super().__init__(**{"pool_connections": _POOLED_INSTANCES, **options, "max_retries": 0})
        self.poolmanager.pool_classes_by_scheme = {
            "http": _ConnectionPool,
            "https": _TlsConnectionPool,
        }
        self.balancer = balancer
        self._tls = None if identity is None else mutual_tls_context(identity, balancer.service)

    def keep_only(self, instances: Sequence[ServiceInstance]) -> None:
        """Drop the connections to other instances. urllib3 would keep their sockets open after each deployment."""
        pools = self.poolmanager.pools
        if len(pools) <= len(instances):
            return  # This bounds the sockets, and spares most requests the comparison.
        places = {(instance.address.lower(), instance.port) for instance in instances}
        for key in pools.keys():  # noqa: SIM118  # The container has no thread-safe iteration, only this copy.
            if (key.key_host, key.key_port) not in places:
                with suppress(KeyError):  # Another thread was faster.
                    del pools[key]

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        origin, tls_options = super().build_connection_pool_key_attributes(request, verify, cert)
        address = {**origin, "host": request.instance.address, "port": request.instance.port}
        if self._tls is not None:
            # Once pyOpenSSL is injected, urllib3 compares the name itself, by default with the address.
            return address, {"ssl_context": self._tls, "server_hostname": dns_name(self.balancer.service)}
        return address, {**tls_options, "server_hostname": origin["host"]}

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        """With an identity, neither `verify` nor REQUESTS_CA_BUNDLE changes who is trusted."""
        if self._tls is None:
            super().cert_verify(conn, url, verify, cert)  # type: ignore[no-untyped-call]


def _classify(error: Exception) -> AttemptFailure:
    if isinstance(error, urllib3.exceptions.LocationParseError):
        return AttemptFailure.NOT_SENT  # The instance is registered with an invalid address.
    # requests raises ConnectionError for nearly everything, and urllib3's exception inside has the details.
    cause = error.args[0] if error.args else None
    if isinstance(cause, urllib3.exceptions.MaxRetryError):
        cause = cause.reason
    if isinstance(cause, urllib3.exceptions.SSLError) and cause.args:
        cause = cause.args[0]
    if isinstance(
        cause,
        urllib3.exceptions.NewConnectionError | urllib3.exceptions.ConnectTimeoutError | _HandshakeError,
    ):
        return AttemptFailure.NOT_SENT
    if isinstance(cause, urllib3.exceptions.ReadTimeoutError):
        return AttemptFailure.TIMED_OUT
    if isinstance(error, requests.ConnectionError | requests.exceptions.ChunkedEncodingError):
        return AttemptFailure.SENT
    return AttemptFailure.LOCAL

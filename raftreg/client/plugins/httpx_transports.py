"""The transports of the plugins `httpx` and `httpx2`.

These libraries have the same interface, but each accepts only its own classes, and an application may have just one.
So this module imports neither. Each plugin combines these mixins with the classes of its library.

httpx sees only the URL with the service's name, so redirects, cookies and authentication work as for any host.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, closing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, NamedTuple, TypeVar
from urllib.request import getproxies, proxy_bypass

from raftreg.client.client import AsyncClient
from raftreg.client.identity import MeshIdentity
from raftreg.client.records import ServiceInstance
from raftreg.client.services.calls import Balancer, balancers_by_host, mutual_tls_context
from raftreg.client.services.load_balancing import Picker, round_robin
from raftreg.client.services.retries import SAFE_METHODS, AttemptFailure, HttpAttempts, connect_limit_s
from raftreg.client.sync import Client
from raftreg.errors import RaftregError

if TYPE_CHECKING:
    import httpx
    from httpx import URL as _UrlBase
    from httpx import Request as _RequestBase
    from httpx import Response as _ResponseBase
else:
    _UrlBase = _RequestBase = _ResponseBase = object

_Pool = TypeVar("_Pool")

# httpx's defaults, but without its limit of 100 connections. A hanging instance would occupy them all, and the
# asynchronous pool loses connections for good when requests time out in its queue.
_SERVICE_LIMITS: Final = {"max_connections": None, "max_keepalive_connections": 20}
# Further asynchronous requests wait outside the pool, so that a burst stays below the usual 1,024 open files. The pool
# also takes so long to manage thousands of requests that it would block the event loop.
_SERVICE_REQUESTS_MAX: Final = 300


class Library(NamedTuple):
    """httpx or httpx2, and its classes combined with the mixins of this module."""

    module: Any
    url: type[InstanceUrl]
    request: type[InstanceRequest]
    response: type[RetryingResponse]


class Transport:
    """Sends requests for `services` to their healthy instances, and all others unchanged.

    With `identity`, `https://` URLs of the services use mutual TLS. `options` are those of `httpx.HTTPTransport`.
    """

    _library: ClassVar[Library]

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
            raise TypeError(
                "registry must be a raftreg Client. For an AsyncClient, use AsyncServiceTransport."
            )
        self._registry = registry
        module = self._library.module
        limits = options.get("limits", module.Limits(**_SERVICE_LIMITS))
        self._pools: _Pools[httpx.HTTPTransport] = _Pools(
            module,
            module.HTTPTransport,
            balancers_by_host(services, tag, by, prefer),
            identity,
            options,
            limits,
        )

    def handle_request(self, request: Any) -> Any:
        pool, balancer = self._pools.route(request.url)
        if balancer is None:
            return pool.handle_request(request)
        return self._send(request, pool, balancer, _attempts(self._library.module, request))

    def close(self) -> None:
        for pool in self._pools.all():
            pool.close()

    def _send(
        self, request: httpx.Request, pool: httpx.HTTPTransport, balancer: Balancer, attempts: HttpAttempts
    ) -> httpx.Response:
        while True:
            try:
                instance = attempts.begin(self._registry._choose(balancer, attempts.tried))
            except RaftregError as error:
                raise self._library.module.ConnectError(str(error), request=request) from error
            try:
                response = pool.handle_request(_instance_request(self._library, request, instance, attempts))
            except BaseException as error:
                if attempts.retry_after_error(error):
                    continue
                raise
            if not attempts.retry_after_status(response.status_code):
                resend = partial(self._send, request, pool, balancer, attempts)
                return self._library.response(response, _OpenAttempt(attempts, resend))
            response.close()


class AsyncTransport:
    """The same as `Transport`, for `httpx.AsyncClient`."""

    _library: ClassVar[Library]

    def __init__(
        self,
        registry: AsyncClient,
        *services: str,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
        identity: MeshIdentity | None = None,
        **options: Any,
    ) -> None:
        if not isinstance(registry, AsyncClient):
            raise TypeError("registry must be a raftreg AsyncClient. For a Client, use ServiceTransport.")
        self._registry = registry
        module = self._library.module
        limits = options.get("limits", module.Limits(**_SERVICE_LIMITS))
        self._pools: _Pools[httpx.AsyncHTTPTransport] = _Pools(
            module,
            module.AsyncHTTPTransport,
            balancers_by_host(services, tag, by, prefer),
            identity,
            options,
            # The semaphores enforce `max_connections`. In the pool, connections lost to cancellations would use it up.
            module.Limits(
                max_keepalive_connections=limits.max_keepalive_connections,
                keepalive_expiry=limits.keepalive_expiry,
            ),
        )
        requests_max = limits.max_connections or _SERVICE_REQUESTS_MAX
        self._slots = {service: asyncio.Semaphore(requests_max) for service in services}

    async def handle_async_request(self, request: Any) -> Any:
        pool, balancer = self._pools.route(request.url)
        if balancer is None:
            return await pool.handle_async_request(request)
        slots = self._slots[balancer.service]
        timeout_s = request.extensions.get("timeout", {}).get("pool") if slots.locked() else None
        try:
            async with asyncio.timeout(timeout_s):
                await slots.acquire()
        except TimeoutError:
            raise self._library.module.PoolTimeout(
                f'"{balancer.service}" has too many requests in progress', request=request
            ) from None
        try:
            response = await self._send(request, pool, balancer, _attempts(self._library.module, request))
        except BaseException:
            slots.release()
            raise
        # httpx begins to read the body of an ordinary request before it next waits, and so before this callback.
        asyncio.get_running_loop().call_soon(response.release_unless_reading, slots)
        return response

    async def aclose(self) -> None:
        for pool in self._pools.all():
            await pool.aclose()

    async def _send(
        self,
        request: httpx.Request,
        pool: httpx.AsyncHTTPTransport,
        balancer: Balancer,
        attempts: HttpAttempts,
    ) -> RetryingResponse:
        while True:
            try:
                instance = attempts.begin(await self._registry._choose(balancer, attempts.tried))
            except RaftregError as error:
                raise self._library.module.ConnectError(str(error), request=request) from error
            try:
                response = await pool.handle_async_request(
                    _instance_request(self._library, request, instance, attempts)
                )
            except BaseException as error:
                if attempts.retry_after_error(error):
                    continue
                raise
            if not attempts.retry_after_status(response.status_code):
                resend = partial(self._send, request, pool, balancer, attempts)
                return self._library.response(response, _OpenAttempt(attempts, resend))
            await response.aclose()


class _Pools(Generic[_Pool]):
    """The connection pools of a transport. Each service has its own, since an address may later belong to another."""

    def __init__(
        self,
        module: Any,
        create: Callable[..., _Pool],
        balancers: Mapping[str, Balancer],
        identity: MeshIdentity | None,
        options: dict[str, Any],
        service_limits: httpx.Limits,
    ) -> None:
        trust_env = options.get("trust_env", True)
        proxy = options.pop("proxy", None)
        # Loading the CAs is slow, so the pools share one context.
        tls = module.create_ssl_context(
            verify=options.pop("verify", True), cert=options.pop("cert", None), trust_env=trust_env
        )
        self._services: dict[str, tuple[_Pool, Balancer]] = {}
        for host, balancer in balancers.items():
            verify = tls if identity is None else mutual_tls_context(identity, balancer.service)
            self._services[host] = create(verify=verify, **{**options, "limits": service_limits}), balancer
        self._default = create(verify=tls, proxy=proxy, **options)
        # httpx ignores HTTPS_PROXY and its relatives once it is given a transport.
        proxy_urls = getproxies() if trust_env and proxy is None else {}
        self._proxies = {
            scheme: create(verify=tls, proxy=url if "://" in url else f"http://{url}", **options)
            for scheme, url in proxy_urls.items()
            if scheme in ("http", "https", "all")
        }

    def route(self, url: httpx.URL) -> tuple[_Pool, Balancer | None]:
        """Return the pool for a URL, and the balancer if the URL names a service."""
        service = self._services.get(url.host)
        if service is not None and url.port is None:
            return service
        proxy = self._proxies.get(url.scheme, self._proxies.get("all"))
        if proxy is None or proxy_bypass(url.host if url.port is None else f"{url.host}:{url.port}"):
            return self._default, None
        return proxy, None

    def all(self) -> list[_Pool]:
        return [self._default, *self._proxies.values(), *(pool for pool, _ in self._services.values())]


def _attempts(module: Any, request: httpx.Request) -> HttpAttempts:
    is_repeatable = request.method in SAFE_METHODS and isinstance(request.stream, module.ByteStream)
    return HttpAttempts(partial(_classify, module), is_repeatable=is_repeatable)


def _instance_request(
    library: Library, request: httpx.Request, instance: ServiceInstance, attempts: HttpAttempts
) -> InstanceRequest:
    try:
        copy = library.request(request, library.url(request.url, instance))
    except UnicodeError as error:
        raise library.module.ConnectError(
            f"{instance.id} is registered with an invalid address, {instance}"
        ) from error
    timeouts = request.extensions.get("timeout", {})
    has_own_connect_timeout = timeouts.get("connect") != timeouts.get("read")
    if not has_own_connect_timeout and attempts.has_alternative:
        limit_s = connect_limit_s(timeouts.get("connect"), is_tls=request.url.scheme == "https")
        copy.extensions["timeout"] = {**timeouts, "connect": min(limit_s, timeouts.get("connect") or limit_s)}
    return copy


def _classify(module: Any, error: Exception) -> AttemptFailure:
    if isinstance(error, module.ConnectError | module.ConnectTimeout):
        return AttemptFailure.NOT_SENT
    if isinstance(error, module.ReadTimeout | module.WriteTimeout):
        return AttemptFailure.TIMED_OUT
    # The asynchronous pool does not wrap a TLS alert that arrives after the handshake.
    if isinstance(error, module.NetworkError | module.RemoteProtocolError | ssl.SSLError):
        return AttemptFailure.SENT
    return AttemptFailure.LOCAL


class InstanceUrl(_UrlBase):
    """A service's URL that connects to one instance. `copy_with` would parse the whole URL again for each request."""

    def __init__(self, url: httpx.URL, instance: ServiceInstance) -> None:
        super().__init__(url)
        self._instance = instance
        self._instance_host = instance.address.encode("idna")

    @property
    def raw_host(self) -> bytes:
        return self._instance_host

    @property
    def port(self) -> int:
        return self._instance.port


class InstanceRequest(_RequestBase):
    """A copy of a request for one instance. The Host header and the name that TLS verifies remain the service's."""

    def __init__(self, request: httpx.Request, url: InstanceUrl) -> None:
        # A shallow copy. httpx's constructor would build the URL and the headers again, for each attempt.
        vars(self).update(vars(request))
        self.url = url
        self.extensions = {"sni_hostname": request.url.host, **request.extensions}


@dataclass(slots=True)
class _OpenAttempt:
    """An attempt whose response body has not arrived yet."""

    attempts: HttpAttempts
    resend: Callable[[], Any]  # returns the next response, or an awaitable of it


class RetryingResponse(_ResponseBase):
    """A response that repeats its request if the instance dies while the body is read as a whole.

    A transport is not told whether its caller will stream the body, so the transport cannot read the body itself.
    """

    def __init__(self, response: httpx.Response, attempt: _OpenAttempt) -> None:
        # Take over the pool's response, with its open stream. httpx cannot be told to create a subclass.
        vars(self).update(vars(response))
        self._attempt: _OpenAttempt | None = attempt
        self._is_reading = False  # whether `aread` is running
        self._release_after_reading: asyncio.Semaphore | None = None

    def release_unless_reading(self, slots: asyncio.Semaphore) -> None:
        """Release the request's slot now, or leave that to `aread` if it is running.

        An unread response must not keep its slot. Its caller may be waiting for another request, as when it renews a
        token after a 401, or may use it as a WebSocket.
        """
        if self._is_reading:
            self._release_after_reading = slots
        else:
            slots.release()

    def read(self) -> bytes:
        attempt = self._take_attempt()
        if attempt is None:
            return super().read()
        try:
            super().read()
        except BaseException as error:
            if not attempt.attempts.retry_after_error(error):
                raise
            self.close()
            replacement = attempt.resend()
            replacement.request = self.request
            with closing(replacement):
                replacement.read()
            self._adopt(replacement, error)
        else:
            attempt.attempts.finish(self.status_code)
        return self.content

    async def aread(self) -> bytes:
        attempt = self._take_attempt()
        if attempt is None:
            return await super().aread()
        self._is_reading = True
        try:
            await super().aread()
        except BaseException as error:
            if not attempt.attempts.retry_after_error(error):
                raise
            await self.aclose()
            replacement = await attempt.resend()
            replacement.request = self.request
            async with aclosing(replacement):
                await replacement.aread()
            self._adopt(replacement, error)
        else:
            attempt.attempts.finish(self.status_code)
        finally:
            self._is_reading = False
            if self._release_after_reading is not None:
                self._release_after_reading.release()
                self._release_after_reading = None  # A semaphore would keep the response from being pickled.
        return self.content

    def iter_raw(self, chunk_size: int | None = None) -> Iterator[bytes]:
        self._finish_stream()
        return super().iter_raw(chunk_size)

    def aiter_raw(self, chunk_size: int | None = None) -> AsyncIterator[bytes]:
        self._finish_stream()
        return super().aiter_raw(chunk_size)

    def __del__(self) -> None:
        # A transport that wraps this one may keep only the stream, and never close the response.
        self._finish_stream()

    def close(self) -> None:
        self._finish_stream()
        super().close()

    async def aclose(self) -> None:
        self._finish_stream()
        if not self.is_closed:
            # A cancellation in the middle would leave the connection open for good.
            await asyncio.shield(super().aclose())

    def _take_attempt(self) -> _OpenAttempt | None:
        """Return the attempt to the first caller, which must end it."""
        attempt = self._attempt
        self._attempt = None
        return attempt

    def _finish_stream(self) -> None:
        """End the attempt, unless `read` has taken it. The duration of a stream is not the instance's latency."""
        attempt = self._take_attempt()
        if attempt is not None:
            attempt.attempts.finish(self.status_code)

    def _adopt(self, replacement: httpx.Response, error: BaseException) -> None:
        """Take the headers and the body of the repeated request, or raise `error` if its status differs."""
        # httpx has already decided on redirects and authentication by the first status.
        if replacement.status_code != self.status_code:
            raise error
        self.headers = replacement.headers
        self._content = replacement.content

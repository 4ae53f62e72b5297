"""The aiohttp sessions of `AsyncClient.http`."""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from http.cookies import BaseCookie
from typing import Any, Final, Literal, NamedTuple, cast
from weakref import WeakKeyDictionary, WeakSet

import aiohttp
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse
from aiohttp.abc import AbstractCookieJar
from aiohttp.base_protocol import BaseProtocol
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from raftreg.client.errors import NoInstance
from raftreg.client.identity import MeshIdentity
from raftreg.client.process.loop_thread import is_on_shared_loop
from raftreg.client.records import ServiceInstance
from raftreg.client.services.calls import Balancer, ChosenInstance, mutual_tls_context
from raftreg.client.services.discovery import Lookups
from raftreg.client.services.load_balancing import least_latency, random, round_robin, weighted
from raftreg.client.services.retries import SAFE_METHODS, AttemptFailure, HttpAttempts, connect_limit_s

log = logging.getLogger("raftreg.client")

_PLACEHOLDER_HOST: Final = "instance"  # a service's name need not be a valid host name
_SMALL_BODY_MAX: Final = 1 << 20
_TOTAL_S: Final = 300.0  # aiohttp's default
_TIMEOUT: Final = aiohttp.ClientTimeout(total=_TOTAL_S, sock_connect=connect_limit_s(None))
_TLS_TIMEOUT: Final = aiohttp.ClientTimeout(total=_TOTAL_S, sock_connect=connect_limit_s(None, is_tls=True))
_RECENT_SESSIONS_MAX: Final = 256
_INSTANCE_CONNECTIONS_MAX: Final = 100  # aiohttp's default for a whole pool
# Two hanging instances leave connections for the others, and a burst stays well below the usual 1,024 open files.
_SERVICE_CONNECTIONS_MAX: Final = 300
# gunicorn closes an idle connection after 2 s, and uvicorn after 5 s. A request that is sent just then would fail.
_KEEPALIVE_S: Final = 1.5

# Which response bodies are read while a retry is still possible. Only the synchronous session knows what its caller
# will do with the body.
read_ahead: ContextVar[Literal["none", "small", "all"]] = ContextVar("read_ahead", default="small")


class _CurrentRequest(NamedTuple):
    """What the application has asked for. aiohttp tells neither a middleware nor a cookie jar."""

    url: URL  # before any redirect
    cookie_names: frozenset[str]


_NO_REQUEST: Final = _CurrentRequest(URL(), frozenset())
_current_request: ContextVar[_CurrentRequest] = ContextVar("current_request", default=_NO_REQUEST)

_Tried = tuple[ServiceInstance, ...]


class _BalancingMiddleware:
    """Sends requests to the instances of a service, except after a redirect to another host."""

    def __init__(
        self,
        service: str,
        choose: Callable[[_Tried], Awaitable[ChosenInstance]],
        tls: ssl.SSLContext | None = None,
        on_response: Callable[[ClientResponse], None] = lambda _response: None,
    ) -> None:
        self._on_response = on_response
        self._hosts = (_PLACEHOLDER_HOST, service.lower())
        self._choose = choose
        self._tls = tls
        # An application's retry middleware sends a request again after it has been given an instance's URL.
        self._routed: WeakKeyDictionary[ClientRequest, URL] = WeakKeyDictionary()

    async def __call__(self, request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
        is_repeated = request in self._routed and self._routed[request].origin() == request.url.origin()
        if not is_repeated and not self._is_for_service(request.url):
            response = await handler(request)
            self._on_response(response)
            return response
        url_hosts = (
            request.url.host_port_subcomponent,
            f"{request.url.host_subcomponent}:{request.url.port}",
        )
        has_own_host = request.headers.get("Host") not in url_hosts
        if self._tls is not None:
            # Also after a redirect to `http://`. aiohttp has no setter for a request's context.
            request.url = request.url.with_scheme("https")
            request._ssl = self._tls
        is_repeatable = request.method in SAFE_METHODS and isinstance(
            request.body, bytes | aiohttp.BytesPayload
        )
        attempts = HttpAttempts(_classify, is_repeatable=is_repeatable)
        while True:
            if request.session.closed:  # The lookup would start its watch again, and nothing would end it.
                raise aiohttp.ClientConnectionError("The client is closed.")
            instance = attempts.begin(await self._choose(attempts.tried))
            try:
                request.url = self._routed[request] = _url_at(instance, request.url)
                if not has_own_host:
                    request.headers["Host"] = str(instance)
                response = await handler(request)
                self._on_response(response)
                if attempts.retry_after_status(response.status):
                    response.release()
                    continue
                if is_repeatable:
                    await _read_ahead(response)
            except BaseException as error:
                if not attempts.retry_after_error(error):
                    raise
            else:
                cast(_Response, response).finish_after_body(attempts)
                _keep_redirect_in_service(response, request, self._hosts)
                return response

    def _is_for_service(self, url: URL) -> bool:
        if url.host in self._hosts and url.is_default_port():
            return True
        requested = _current_request.get().url
        return url.host == requested.host and url.port == requested.port


def _url_at(instance: ServiceInstance, url: URL) -> URL:
    try:
        return url.with_host(instance.address).with_port(instance.port)
    except ValueError as error:
        raise aiohttp.InvalidURL(
            str(instance), "the instance is registered with an invalid address"
        ) from error


class _Response(ClientResponse):
    """A response whose attempt fails if the body breaks off or hangs while the caller reads it as a whole."""

    _attempts: HttpAttempts | None = None  # set until the attempt ends
    _stream: aiohttp.StreamReader = aiohttp.EMPTY_PAYLOAD

    def finish_after_body(self, attempts: HttpAttempts) -> None:
        self._attempts = attempts
        self._stream.on_eof(self._finish)

    async def read(self) -> bytes:
        attempts = self._attempts
        if attempts is None:
            return await super().read()
        self._attempts = None
        try:
            body = await super().read()
        except BaseException as error:
            attempts.fail(error)
            raise
        attempts.finish(self.status)
        return body

    @property
    def content(self) -> aiohttp.StreamReader:
        # The duration of a stream is not the instance's latency. aiohttp's `release` and `close` come here too.
        self._finish()
        return self._stream

    @content.setter
    def content(self, stream: aiohttp.StreamReader) -> None:
        self._stream = stream

    def __del__(self, _warnings: Any = None) -> None:
        self._finish()
        super().__del__()

    def _finish(self) -> None:
        if self._attempts is not None:
            self._attempts.finish(self.status)
            self._attempts = None


def _classify(error: Exception) -> AttemptFailure:
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return AttemptFailure.SLOW_TO_CONNECT
    if isinstance(error, aiohttp.ClientConnectorError | aiohttp.InvalidURL):
        return AttemptFailure.NOT_SENT
    # This includes a `sock_read` timeout. The caller's limit for the whole request is `total`.
    if isinstance(error, aiohttp.ClientError):
        return AttemptFailure.SENT
    if isinstance(error, TimeoutError):
        return AttemptFailure.TIMED_OUT
    return AttemptFailure.SENT if isinstance(error, OSError) else AttemptFailure.LOCAL


async def _read_ahead(response: ClientResponse) -> None:
    """Receive the body now, so that a request can be retried if the instance dies after sending the headers."""
    mode = read_ahead.get()
    is_small = response.content_length is not None and response.content_length <= _SMALL_BODY_MAX
    is_compressed = "Content-Encoding" in response.headers  # It may grow a thousandfold.
    if mode == "all":
        await response.read()
    elif mode == "small" and is_small and not is_compressed and not response.content.is_eof():
        try:
            # `response.read` would keep a copy, and return bytes again that the caller has streamed.
            body = await response.content.read()
        except BaseException:
            response.close()
            raise
        # Put the body back for the caller. The limit is so high that the reader never pauses.
        response.content = aiohttp.StreamReader(BaseProtocol(asyncio.get_running_loop()), limit=len(body) + 1)
        response.content.feed_data(body)
        response.content.feed_eof()


def _keep_redirect_in_service(
    response: ClientResponse, request: ClientRequest, hosts: tuple[str, ...]
) -> None:
    """Remove the service's own host from a redirect. aiohttp would see another origin, and drop credentials."""
    if not 300 <= response.status < 400:
        return
    try:
        target = URL(response.headers.get("Location", ""), encoded=True)
        if target.host and not target.scheme:  # as in //order/path
            target = target.with_scheme(request.url.scheme)
        # Frameworks build a redirect from the Host header, which the caller may have set.
        own_urls = request.url, URL(f"{request.url.scheme}://{request.headers['Host']}", encoded=True)
        names_instance = (target.host, target.port) in [(url.host, url.port) for url in own_urls]
        # An upgrade to HTTPS needs its scheme.
        is_upgrade = target.scheme not in ("http", request.url.scheme)
        names_service = target.host in hosts and target.is_default_port() and not is_upgrade
        if not (names_instance or names_service):
            return
    except ValueError:
        return  # aiohttp reports the invalid location when it follows the redirect.
    path = target.raw_path_qs + (f"#{target.raw_fragment}" if target.raw_fragment else "")
    headers = response.headers.copy()
    # On its own, a path that begins with two slashes would name a host.
    headers["Location"] = f"{response.url.origin()}{path}" if path.startswith("//") else path
    # aiohttp has no setter for a response's headers.
    response._headers = response._cache["headers"] = CIMultiDictProxy(headers)


class _SharedCookieJar(aiohttp.CookieJar):
    """Neither replaces nor stores a request's own cookies, which may belong to one user of the application."""

    def __init__(self, on_store: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self._on_store = on_store

    def filter_cookies(self, request_url: URL = URL()) -> BaseCookie[str]:  # noqa: B008  # URL is immutable.
        cookies = super().filter_cookies(request_url)
        for name in _current_request.get().cookie_names:
            cookies.pop(name, None)
        return cookies

    def update_cookies_from_headers(self, headers: Sequence[str], response_url: URL) -> None:
        own_names = _current_request.get().cookie_names
        shared = [header for header in headers if _cookie_name(header) not in own_names]
        super().update_cookies_from_headers(shared, response_url)
        if shared:
            self._on_store()


def _cookie_name(cookie: str) -> str:
    return cookie.partition("=")[0].strip()


def _cookie_names(headers: CIMultiDict[str], cookies: Mapping[str, object]) -> frozenset[str]:
    names = set(cookies)
    for header in headers.getall("Cookie", ()):
        names.update(_cookie_name(cookie) for cookie in header.split(";"))
    return frozenset(names)


def _with_connect_timeout(timeout: object) -> object:
    """Keep a dead host from using up a request's own timeout, which would leave no time for another instance."""
    if isinstance(timeout, int | float):
        timeout = aiohttp.ClientTimeout(total=timeout)
    if not isinstance(timeout, aiohttp.ClientTimeout) or timeout.connect or timeout.sock_connect:
        return timeout
    limit_s = timeout.total or timeout.sock_read
    if not limit_s:
        return timeout
    return aiohttp.ClientTimeout(
        total=timeout.total,
        sock_read=timeout.sock_read,
        sock_connect=connect_limit_s(limit_s),
        ceil_threshold=timeout.ceil_threshold,
    )


class _WithoutFinalizer:
    """Turns off aiohttp's warnings about an unclosed session, and about the subclass that this takes."""

    def __init_subclass__(cls) -> None:
        pass

    def __del__(self, _warnings: Any = None) -> None:
        pass


class _BalancedSession(_WithoutFinalizer, aiohttp.ClientSession):
    """A session for `_BalancingMiddleware`. If it borrows its connector, it may be dropped without being closed."""

    # In debug mode, aiohttp warns about attributes that are not listed here.
    ATTRS = aiohttp.ClientSession.ATTRS | {"is_retired"}
    is_retired = False  # whether `http` must create a new session, without this one's headers and cookies

    async def __aexit__(self, *error: object) -> None:
        """Leave a session of `http` open, because other tasks may have been given the same one."""
        self.is_retired = True
        if self.connector_owner:
            await self.close()

    async def _request(self, method: str, str_or_url: str | URL, **options: Any) -> ClientResponse:
        """aiohttp calls this once for each request of the application, and not for its redirects."""
        try:
            url = self._build_url(str_or_url)
        except ValueError as error:
            raise aiohttp.InvalidUrlClientError(str_or_url) from error
        if options.get("middlewares") is not None:
            # aiohttp would use these instead of the session's, and the request would not be balanced.
            options["middlewares"] = (*options["middlewares"], *self._middlewares)
        if "timeout" in options:
            options["timeout"] = _with_connect_timeout(options["timeout"])
        # Both options may be iterators, which can be read only once.
        headers = CIMultiDict(options.pop("headers", None) or ())
        cookies = dict(options.pop("cookies", None) or ())
        outer = _current_request.set(_CurrentRequest(url, _cookie_names(headers, cookies)))
        try:
            return await super()._request(
                method, str_or_url, headers=headers, cookies=cookies or None, **options
            )
        finally:
            # A middleware may have sent this request in the middle of another.
            # The garbage collector closes an abandoned request in another context, which raises ValueError.
            with suppress(ValueError):
                _current_request.reset(outer)


class ServiceSessions:
    """A client's sessions. Those of one service and identity share a connection pool."""

    def __init__(self) -> None:
        self._connectors: dict[str, aiohttp.TCPConnector] = {}
        self._contexts: dict[tuple[str, MeshIdentity], ssl.SSLContext] = {}
        # Sessions are cached for their cookies and default headers.
        self._permanent: dict[Hashable, _BalancedSession] = {}
        self._recent: dict[Hashable, _BalancedSession] = {}  # least recently used first
        self._warned_services: set[str] = set()
        self._responses: WeakSet[ClientResponse] = WeakSet()

    def get(
        self,
        lookups: Lookups,
        balancer: Balancer,
        identity: MeshIdentity | None,
        *,
        keep_cookies: bool | None,
    ) -> aiohttp.ClientSession:
        # Other arguments may be new in each call, as `consistent_hash(user)` is.
        is_permanent = balancer.by in (round_robin, random, weighted, least_latency) and not balancer.prefer
        cache = self._permanent if is_permanent else self._recent
        key = (
            balancer.service,
            balancer.tag,
            balancer.by,
            tuple(balancer.prefer.items()),
            identity,
            keep_cookies,
        )
        session = cache.pop(key, None)
        if session is None or session.closed or session.is_retired:
            session = self._create(lookups, balancer, identity, keep_cookies=keep_cookies)
        cache[key] = session
        if len(self._recent) > _RECENT_SESSIONS_MAX:
            least_recent = next(iter(self._recent))
            del self._recent[least_recent]
        return session

    async def close(self) -> None:
        """Close the connections, and with them all sessions."""
        self._permanent.clear()
        self._recent.clear()
        self._contexts.clear()
        # Closing a connector does not wake the tasks that are reading a body.
        for response in list(self._responses):
            if not response.closed:
                response.close()
        while self._connectors:
            _, connector = self._connectors.popitem()
            await connector.close()

    def _create(
        self,
        lookups: Lookups,
        balancer: Balancer,
        identity: MeshIdentity | None,
        *,
        keep_cookies: bool | None,
    ) -> _BalancedSession:
        service = balancer.service
        tls = None
        if identity is not None:
            # aiohttp reuses a connection only for the same context.
            if (service, identity) not in self._contexts:
                self._contexts[service, identity] = mutual_tls_context(identity, service)
            tls = self._contexts[service, identity]
        if service not in self._connectors:
            self._connectors[service] = aiohttp.TCPConnector(
                limit=_SERVICE_CONNECTIONS_MAX,
                limit_per_host=_INSTANCE_CONNECTIONS_MAX,
                keepalive_timeout=_KEEPALIVE_S,
            )
        session = _BalancedSession(
            f"{'http' if tls is None else 'https'}://{_PLACEHOLDER_HOST}",
            connector=self._connectors[service],
            connector_owner=False,
            cookie_jar=self._cookie_jar(service, keep_cookies=keep_cookies),
            middlewares=(
                _BalancingMiddleware(service, partial(_choose, lookups, balancer), tls, self._responses.add),
            ),
            response_class=_Response,
            timeout=_TIMEOUT if tls is None else _TLS_TIMEOUT,
        )
        # aiohttp's own retry would ignore the budget, and send a PUT or DELETE to a second instance.
        session._retry_connection = False
        return session

    def _cookie_jar(self, service: str, *, keep_cookies: bool | None) -> AbstractCookieJar:
        if (
            keep_cookies is None
        ):  # Earlier releases kept cookies, and a program may rely on that to stay logged in.
            return _SharedCookieJar(on_store=partial(self._warn_of_cookie, service))
        return _SharedCookieJar() if keep_cookies else aiohttp.DummyCookieJar()

    def _warn_of_cookie(self, service: str) -> None:
        if service not in self._warned_services:
            self._warned_services.add(service)
            log.warning(
                "The service %r has set a cookie, which `http` now sends for all callers in this program. If they act "
                "for different users, pass `keep_cookies=False`. Otherwise pass `keep_cookies=True`.",
                service,
            )


async def _choose(lookups: Lookups, balancer: Balancer, tried: _Tried) -> ChosenInstance:
    found = await lookups.find(balancer.service, tag=None, max_age=None)
    calls = lookups.calls(balancer.service)

    def choose() -> ChosenInstance:
        try:
            return balancer.choose(found, calls, tried)
        except NoInstance as error:
            raise NoInstanceToConnect(error.service, error.instances, error.wanted) from None
        except StopIteration as error:  # asyncio would never deliver it from a thread.
            raise RuntimeError("`by` raised StopIteration") from error

    is_built_in = getattr(balancer.by, "__module__", None) == round_robin.__module__
    if is_built_in or not is_on_shared_loop():
        return choose()
    # On the synchronous client's loop, a slow function would delay heartbeats and the renewals of locks.
    return await asyncio.to_thread(choose)


class NoInstanceToConnect(NoInstance, aiohttp.ClientConnectionError):
    """A `NoInstance` that handlers of aiohttp's connection errors catch too."""

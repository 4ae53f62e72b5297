"""The aiohttp sessions of `http()`."""

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, Self

import aiohttp
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse

from raftreg.client.calls import Choose
from raftreg.client.discovery import Lookups
from raftreg.client.loop_thread import shared_loop_thread
from raftreg.client.records import ServiceInstance

log = logging.getLogger("raftreg.client")


_TRIES_MAX: Final = 4  # instances tried per request
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_FAILED: Final = frozenset({502, 503, 504})  # returned by proxies and by servers that are shutting down
_READ_MAX: Final = 1 << 20  # responses up to this size are read before they count as successful
_CONNECT_S: Final = 1.0
_TOTAL_TIMEOUT_S: Final = 300.0  # aiohttp's default


def http_session(lookups: Lookups, service: str, choose: Choose) -> aiohttp.ClientSession:
    """Return a session whose requests go to the instances of a service. URLs are paths."""

    async def send(request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
        """Send a request to an instance, and retry on another one if that is safe."""
        failed: tuple[ServiceInstance, ...] = ()
        is_safe = request.method in _SAFE_METHODS
        while True:
            instance = await choose(failed)
            calls = lookups.calls(service)
            request.url = request.url.with_host(instance.address).with_port(instance.port)
            request.headers["Host"] = str(instance)
            is_last = len(failed) + 1 == _TRIES_MAX
            began = calls.begin(instance)
            succeeded: bool | None = None
            try:
                response = await handler(request)
                if is_safe and response.content_length is not None and response.content_length <= _READ_MAX:
                    await response.read()  # fail here, where a retry is possible, if the instance dies
                succeeded = response.status not in _FAILED
                if succeeded or is_last or not is_safe:
                    return response
                response.release()
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                succeeded = False
                log.debug("%s at %s: %s", request.method, request.url, error)
                # A request that never reached an instance is safe to retry, whatever its method.
                if is_last or not (is_safe or isinstance(error, aiohttp.ClientConnectorError)):
                    raise
            finally:
                calls.end(instance, began, succeeded=succeeded)
            failed += (instance,)

    timeout = aiohttp.ClientTimeout(total=_TOTAL_TIMEOUT_S, sock_connect=_CONNECT_S)
    return aiohttp.ClientSession("http://instance", middlewares=(send,), timeout=timeout)


@dataclass(frozen=True, slots=True)
class Fetched:
    """A fully read HTTP response from an instance."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def text(self) -> str:
        """The body decoded as UTF-8."""
        return self.body.decode("utf-8")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Do nothing. `with` is supported for symmetry with aiohttp's responses."""

    def json(self) -> Any:
        """Return the body as JSON."""
        return json.loads(self.body)


class HttpSession:
    """A synchronous HTTP session over a service's instances. It takes aiohttp's options, such as `json=`."""

    def __init__(self, session: Callable[[], aiohttp.ClientSession]) -> None:
        self._session = session

    def request(self, method: str, path: str, **options: Any) -> Fetched:
        """Send a request to one instance."""

        async def fetch() -> Fetched:
            async with self._session().request(method, path, **options) as response:
                return Fetched(response.status, response.headers, await response.read())

        return shared_loop_thread().run(fetch())

    def get(self, path: str, **options: Any) -> Fetched:
        """Send a GET, and retry on another instance if it fails."""
        return self.request("GET", path, **options)

    def post(self, path: str, **options: Any) -> Fetched:
        return self.request("POST", path, **options)

    def put(self, path: str, **options: Any) -> Fetched:
        return self.request("PUT", path, **options)

    def delete(self, path: str, **options: Any) -> Fetched:
        return self.request("DELETE", path, **options)

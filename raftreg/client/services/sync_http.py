"""The session of `Client.http`, which runs aiohttp's requests on the client's event loop."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Self

import aiohttp
from aiohttp.helpers import parse_mimetype
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from raftreg.client.process.loop_thread import shared_loop_thread
from raftreg.client.services.http_sessions import read_ahead


@contextmanager
def _sanitizing_errors() -> Iterator[None]:
    """Remove the request's credentials from aiohttp's error. Celery logs and stores its `repr`, which has them.

    A process pool must also be able to pickle the error. It cannot pickle aiohttp's read-only headers, the responses of
    earlier redirects, or the part of a response that arrived before a disconnection.
    """
    try:
        yield
    except aiohttp.ClientResponseError as error:
        no_headers: Any = CIMultiDict()
        error.request_info = error.request_info._replace(headers=no_headers)
        if error.headers is not None:
            error.headers = CIMultiDict(error.headers)
        error.history = ()
        error.args = (error.request_info, error.history)
        raise
    except aiohttp.ServerDisconnectedError as error:
        if not isinstance(error.message, str):
            error.message = "Server disconnected within the headers of its response"
            error.args = (error.message,)
        raise


@dataclass(frozen=True, slots=True)
class _ResponseHead:
    status: int
    headers: Mapping[str, str]
    reason: str = field(default="", kw_only=True, compare=False, repr=False)
    request_info: aiohttp.RequestInfo = field(
        default=aiohttp.RequestInfo(URL(), "GET", CIMultiDictProxy(CIMultiDict())),
        kw_only=True,
        compare=False,
        repr=False,
    )

    @_sanitizing_errors()
    def raise_for_status(self) -> None:
        """Raise `aiohttp.ClientResponseError` if the status is 400 or higher."""
        if self.status >= 400:
            raise aiohttp.ClientResponseError(
                self.request_info,
                (),
                status=self.status,
                message=self.reason,
                headers=CIMultiDict(self.headers),
            )


@dataclass(frozen=True, slots=True)
class Fetched(_ResponseHead):
    """A fully read HTTP response from an instance."""

    body: bytes

    @property
    def text(self) -> str:
        """The body, decoded with the charset in `Content-Type`. If that is missing or unknown, UTF-8 is used."""
        content_type = parse_mimetype(self.headers.get("Content-Type", ""))
        try:
            return self.body.decode(content_type.parameters.get("charset", "utf-8"))
        except LookupError:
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


@dataclass(frozen=True, slots=True)
class StreamedResponse(_ResponseHead):
    """An HTTP response whose body is still arriving."""

    _content: aiohttp.StreamReader

    def iter_bytes(self) -> Iterator[bytes]:
        """Yield the chunks of the body as they arrive."""
        while chunk := shared_loop_thread().run(self._content.readany()):
            yield chunk


class HttpSession:
    """A synchronous HTTP session over a service's instances. It takes aiohttp's options, such as `json=`."""

    def __init__(
        self, session: Callable[[], aiohttp.ClientSession], prepare: Callable[[], object] | None = None
    ) -> None:
        """Before each request, `prepare` runs in the caller's thread, and then `session` on the event loop."""
        self._session = session
        self._prepare = prepare

    def request(self, method: str, path: str, **options: Any) -> Fetched:
        """Send a request, and read the whole response."""

        async def fetch() -> Fetched:
            read_ahead.set("all")
            async with self._session().request(method, path, **options) as response:
                body = await response.read()
            return Fetched(
                response.status,
                response.headers,
                body,
                reason=response.reason or "",
                request_info=response.request_info,
            )

        if self._prepare is not None:
            self._prepare()
        with _sanitizing_errors():
            return shared_loop_thread().run(fetch())

    @contextmanager
    def stream(self, method: str, path: str, **options: Any) -> Iterator[StreamedResponse]:
        """Send a request, and yield the response once its headers have arrived."""

        async def send() -> aiohttp.ClientResponse:
            read_ahead.set("none")
            return await self._session().request(method, path, **options)

        if self._prepare is not None:
            self._prepare()
        with _sanitizing_errors():
            response = shared_loop_thread().run(send())
        try:
            yield StreamedResponse(
                response.status,
                response.headers,
                response.content,
                reason=response.reason or "",
                request_info=response.request_info,
            )
        finally:
            shared_loop_thread().run(response.__aexit__(None, None, None))

    def get(self, path: str, **options: Any) -> Fetched:
        return self.request("GET", path, **options)

    def head(self, path: str, *, allow_redirects: bool = False, **options: Any) -> Fetched:
        return self.request("HEAD", path, allow_redirects=allow_redirects, **options)

    def options(self, path: str, **options: Any) -> Fetched:
        return self.request("OPTIONS", path, **options)

    def post(self, path: str, **options: Any) -> Fetched:
        return self.request("POST", path, **options)

    def put(self, path: str, **options: Any) -> Fetched:
        return self.request("PUT", path, **options)

    def patch(self, path: str, **options: Any) -> Fetched:
        return self.request("PATCH", path, **options)

    def delete(self, path: str, **options: Any) -> Fetched:
        return self.request("DELETE", path, **options)

"""The parts of aiohttp that the HTTP server uses, and a check of the private names that it needs."""

from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.http_parser import RawRequestMessage
from aiohttp.http_writer import HttpVersion10, HttpVersion11
from aiohttp.streams import StreamReader
from aiohttp.web_protocol import RequestHandler as _RequestHandler
from aiohttp.web_request import BaseRequest
from aiohttp.web_response import Response, StreamResponse
from aiohttp.web_server import Server

from raftreg.errors import StartRefused
from raftreg.runtime.redaction import redact

__all__ = [
    "KNOWN_RELEASES",
    "BaseRequest",
    "HttpProcessingError",
    "HttpVersion10",
    "HttpVersion11",
    "RawRequestMessage",
    "RequestHandler",
    "Response",
    "Server",
    "StreamReader",
    "StreamResponse",
    "rfc822_formatted_time",
]

KNOWN_RELEASES = "aiohttp>=3.14.4,<3.15"  # releases with the private names that `aiohttp_protocol` uses


class RequestHandler(_RequestHandler):
    """aiohttp's protocol with redacted errors: a 400 for malformed HTTP quotes the line, which may hold a token."""

    __slots__ = ()

    def handle_error(
        self,
        request: BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> StreamResponse:
        return super().handle_error(request, status, exc, message and redact(message))


_PRIVATE_ATTRS = (
    "_messages _current_request _request_count _waiter _close _force_close _buffer_paused _reading_paused"
)
LACKING = ", ".join(name for name in _PRIVATE_ATTRS.split() if not hasattr(RequestHandler, name))
if LACKING:
    raise StartRefused(f"this release of aiohttp has no {LACKING}: install {KNOWN_RELEASES}")

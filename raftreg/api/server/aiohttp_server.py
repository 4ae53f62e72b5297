"""The server side of aiohttp, imported without its client side.

`import aiohttp` loads the client side too, which takes 0.1 s at each start of a node. That is twice as long as the
server side needs, mostly for the certificates that a client trusts. So this module registers the package without
running it, and imports the server modules. The package runs when other code first uses one of its names.

The same holds for `attr`, of which aiohttp uses one function. `urllib.request` finds the proxies of a client, so it is
loaded when that asks for them.

`connection` uses private names of aiohttp, which are checked here.
"""

import importlib.util
import sys
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

from raftreg.errors import StartRefused
from raftreg.runtime.redaction import redact

_FOR_CLIENTS = "urllib.request"


def _stand_in(name: str) -> ModuleType | None:
    """Register a package without running it. Return it, or None if it runs already."""
    spec = importlib.util.find_spec(name)
    if name in sys.modules or spec is None:
        return None
    package = importlib.util.module_from_spec(spec)
    sys.modules[name] = package
    return package


def _run_when_asked(package: ModuleType, given: str) -> None:
    """Run the package when one of its names is missing. `given` is the name that it got here."""

    def ask(name: str) -> object:
        del vars(package)["__getattr__"]
        assert package.__spec__ is not None
        assert package.__spec__.loader is not None
        package.__spec__.loader.exec_module(package)
        return getattr(package, name)

    del vars(package)[given]
    vars(package)["__getattr__"] = ask


def _later(name: str) -> Callable[..., Any]:
    """Return a function that loads the module of clients when it is called."""
    return lambda *arguments: getattr(import_module(_FOR_CLIENTS), name)(*arguments)


_aiohttp, _attr = _stand_in("aiohttp"), _stand_in("attr")
if _aiohttp is not None:
    vars(_aiohttp)["__version__"] = ""  # the only name that its own modules import from it
if _attr is not None:
    vars(_attr)["s"] = import_module("attr._make").attrs
_has_urllib = _FOR_CLIENTS in sys.modules
if not _has_urllib:
    _urllib = sys.modules[_FOR_CLIENTS] = ModuleType(_FOR_CLIENTS)
    vars(_urllib).update(getproxies=_later("getproxies"), proxy_bypass=_later("proxy_bypass"))

from aiohttp.helpers import rfc822_formatted_time  # noqa: E402
from aiohttp.http_exceptions import HttpProcessingError  # noqa: E402
from aiohttp.http_parser import RawRequestMessage  # noqa: E402
from aiohttp.http_writer import HttpVersion10, HttpVersion11  # noqa: E402
from aiohttp.streams import StreamReader  # noqa: E402
from aiohttp.web_protocol import RequestHandler as _RequestHandler  # noqa: E402
from aiohttp.web_request import BaseRequest  # noqa: E402
from aiohttp.web_response import Response, StreamResponse  # noqa: E402
from aiohttp.web_server import Server  # noqa: E402

if not _has_urllib:
    del sys.modules[_FOR_CLIENTS]
if _aiohttp is not None:
    _run_when_asked(_aiohttp, "__version__")
if _attr is not None:
    _run_when_asked(_attr, "s")

__all__ = [
    "KNOWN_RELEASES",
    "LACKING",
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

KNOWN_RELEASES = "aiohttp>=3.14.4,<3.15"  # releases with the private names that `connection` uses


class RequestHandler(_RequestHandler):
    """aiohttp's protocol. Its response to malformed HTTP quotes the line, which may hold a token."""

    __slots__ = ()

    def handle_error(
        self,
        request: BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> StreamResponse:
        """Return aiohttp's error response without secrets."""
        return super().handle_error(request, status, exc, message and redact(message))


def _lacking(names: tuple[str, ...]) -> str:
    """Return the private names that the installed release of aiohttp lacks."""
    return ", ".join(name for name in names if not hasattr(RequestHandler, name))


if _lacks := _lacking(("_messages", "_current_request", "_request_count")):
    raise StartRefused(f"this release of aiohttp has no {_lacks}: install {KNOWN_RELEASES}")
# Further private names, which the bypass needs. Without them aiohttp handles all requests.
_LEANED_ON_BY_SHORTCUT = (
    "_waiter",
    "_close",
    "_force_close",
    "_keepalive",
    "_keepalive_handle",
    "_keepalive_timeout",
    "_next_keepalive_close_time",
    "_process_keepalive",
    "_buffer_paused",
    "_reading_paused",
)
LACKING = _lacking(_LEANED_ON_BY_SHORTCUT)

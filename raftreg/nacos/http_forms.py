"""The parameters of a request to Nacos's HTTP API, and the envelope of its responses."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from raftreg.api.protocols import basic_password
from raftreg.api.responses import json_response
from raftreg.errors import Refused
from raftreg.http.message import (
    PARAMETERS_MAX,
    Request,
    Response,
    decode_percent,
    escapes_are_valid,
    text_response,
)
from raftreg.nacos.connections import NacosCall
from raftreg.runtime.event_loop import paced

_CHUNK: Final = 32 * 1024  # characters decoded at once
_SHORT_VALUE_MAX: Final = 512  # characters of a value that is decoded without yielding
_SECRET_MAX: Final = 1024  # bytes
_FLAGS: Final = {"true": True, "false": False}


class Form:
    """The parameters in the query string and the body. As in Nacos, an empty value counts as missing."""

    def __init__(self, values: Mapping[str, str], path: str = "") -> None:
        # Nacos trims the parameters of its naming service, but not those of configurations.
        self._values = {name: value.strip() for name, value in values.items()} if "/ns/" in path else values

    @classmethod
    async def parse(cls, request: Request) -> "Form":
        """Raises Refused (400). Consul's parser would cut a value at a semicolon, and drop a malformed one."""
        values = _encoded_values(request)
        for name, value in values.items():
            chunks = _decode(value)
            values[name] = _text(
                [one async for one in paced(chunks, 1)] if len(value) > _SHORT_VALUE_MAX else chunks
            )
        return cls(values, request.path)

    @classmethod
    def parse_small(cls, request: Request) -> "Form":
        """Like `parse`, without yielding. Raises Refused (413) for a large request."""
        if len(request.query.text) + len(request.body) > _CHUNK:
            raise Refused(413, "the request is too large")
        values = {name: _text(_decode(value)) for name, value in _encoded_values(request).items()}
        return cls(values, request.path)

    def get(self, *names: str) -> str:
        """Return the first of these parameters that is set, or ""."""
        return next(filter(None, map(self._values.get, names)), "")

    def required(self, *names: str) -> str:
        if value := self.get(*names):
            return value
        raise Refused(400, f"the parameter {names[0]} is missing or empty")

    def flag(self, *names: str) -> bool | None:
        text = self.get(*names).lower()
        if text and text not in _FLAGS:
            raise Refused(400, f"the parameter {names[0]} must be true or false")
        return _FLAGS.get(text)

    def integer(self, name: str, default: int | None = None) -> int:
        text = self.required(name) if default is None else self.get(name) or str(default)
        if not (text.isascii() and text.isdecimal() and len(text) <= 10):
            raise Refused(400, f"the parameter {name} must be a whole number")
        return int(text)


def _encoded_values(request: Request) -> dict[str, str]:
    """Return the first value of each parameter."""
    # Ignoring such a body could drop the namespace of a write.
    if request.body.startswith((b"{", b"--")):
        raise Refused(
            400, "the body is JSON or multipart: send a URL-encoded form, as curl --data-urlencode does"
        )
    text = f"{request.query.text}&{request.body.decode(errors='surrogateescape')}"
    pairs = [part.partition("=") for part in text.split("&", PARAMETERS_MAX)]
    if len(pairs) > PARAMETERS_MAX:
        raise Refused(400, f"a request may have up to {PARAMETERS_MAX} parameters")
    return {name: value for name, _, value in reversed(pairs) if value}


def _decode(value: str) -> Iterator[bytes]:
    start = 0
    while start < len(value):
        end = start + _CHUNK
        # An escape must stay in one chunk.
        if (escape := value.find("%", end - 2, end)) >= 0:
            end = escape
        chunk = value[start:end]
        start = end
        if not escapes_are_valid(chunk):
            raise Refused(400, "a parameter has an invalid escape: encode it, as curl --data-urlencode does")
        yield decode_percent(chunk.replace("+", " ")).encode(errors="surrogateescape")


def _text(chunks: Iterable[bytes]) -> str:
    try:
        return b"".join(chunks).decode()
    except UnicodeDecodeError:
        raise Refused(400, "a parameter is not valid UTF-8: set the client's encoding to UTF-8") from None


def credential_of(request: Request) -> str:
    """Return the token. Most clients log in first, but npm's sends its password with each request."""
    for name in ("password", "accessToken"):
        found = (b"&" + request.body).partition(f"&{name}=".encode())[2]
        encoded = found[:_SECRET_MAX].partition(b"&")[0].decode(errors="replace")
        if secret := decode_percent(encoded.replace("+", " ")) or request.query.get(name):
            return secret
    return request.headers.get("accessToken") or basic_password(request)


class HttpCall(NamedTuple):
    """A request that has passed a read barrier. `call` has a connection that lasts as long as the request."""

    request: Request
    form: Form
    call: NacosCall
    version: int

    def result(self, data: object) -> Response:
        """Return the data as it is in version 1, and in the envelope of later versions."""
        if self.version > 1:
            return json_response({"code": 0, "message": "success", "data": data})
        return text_response(200, data) if isinstance(data, str) else json_response(data)

    def failure(self, status: int, code: int, text: str) -> Response:
        if self.version > 1:
            return json_response({"code": code, "message": text, "data": None}, status=status)
        return text_response(status, text)

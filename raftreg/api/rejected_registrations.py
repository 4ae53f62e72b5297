"""The registrations that this node rejected recently, for `raftreg explain`.

Some clients, such as Spring Cloud 2026.0.0, ignore the error response and run unregistered.
"""

import json
from typing import Final

from raftreg.http.message import Request, Response
from raftreg.runtime.lru_cache import put_bounded
from raftreg.runtime.redaction import redact
from raftreg.structs import FrozenStruct

REJECTIONS_MAX: Final = 256
RETENTION_S: Final = 3600.0
_AGENT: Final = "/v1/agent/service/register"
_CATALOG_PATH: Final = "/v1/catalog/register"
_BODY_MAX: Final = 16 * 1024  # bytes; larger bodies are not parsed again
_TEXT_MAX: Final = 300  # characters of a name, ID or reason


class RejectedRegistration(FrozenStruct, frozen=True):
    """A request to register an instance, and why it failed. `client` is an IP address, or "" if it is unknown."""

    name: str
    id: str
    client: str
    status: int
    reason: str


class RejectedRegistrations:
    """The latest rejections, in memory. A repeated one is stored once, with its count and its last time."""

    def __init__(self) -> None:
        self._seen: dict[RejectedRegistration, tuple[int, float]] = {}  # oldest first

    def note(self, request: Request, response: Response, now: float) -> None:
        """Record the request if it is a registration that names its service, and the response is an error."""
        if response.status < 400 or request.method != "PUT" or request.path not in (_AGENT, _CATALOG_PATH):
            return
        name, service_id = _name_and_id(request)
        if not name:
            return
        reason = response.body[: 4 * _TEXT_MAX].decode("utf-8", "replace").strip()
        # JSON escapes can produce unpaired surrogates, which a response cannot encode.
        name, service_id, reason = (
            redact(text, request.secret, limit=_TEXT_MAX).encode(errors="replace").decode()
            for text in (name, service_id or name, reason)
        )
        rejected = RejectedRegistration(name, service_id, request.peer or "", response.status, reason)
        count, _ = self._seen.pop(rejected, (0, now))
        put_bounded(self._seen, rejected, (count + 1, now), REJECTIONS_MAX)

    def of(self, name: str, now: float) -> list[tuple[RejectedRegistration, int, float]]:
        """Return the recent rejections for a service name with their counts and last times, newest first."""
        return [
            (rejected, count, last)
            for rejected, (count, last) in reversed(self._seen.items())
            if rejected.name.lower() == name.lower() and now - last < RETENTION_S
        ]


def _name_and_id(request: Request) -> tuple[str, str]:
    """Return the service name and ID in the body of a registration, each "" if it has none."""
    try:
        body = json.loads(request.body) if len(request.body) <= _BODY_MAX else None
    except (ValueError, RecursionError):
        return "", ""
    if request.path == _CATALOG_PATH:
        body = _field(body, "service")
    name = _field(body, "service" if request.path == _CATALOG_PATH else "name")
    service_id = _field(body, "id")
    return name if isinstance(name, str) else "", service_id if isinstance(service_id, str) else ""


def _field(body: object, name: str) -> object:
    """Return a field of a JSON object by case-insensitive name, or None."""
    fields = body.items() if isinstance(body, dict) else ()
    return next((value for key, value in fields if key.lower() == name), None)

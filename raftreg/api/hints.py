"""Hints: one-sentence advice for a request that probably did not do what its sender intended.

The response stays compatible with Consul, and carries the hint in the `X-Raftreg-Hint` header. Hints and the reasons
for error responses are logged once per client and cause.
"""

import json
import logging
from typing import Final

from raftreg.formats.addresses import Address
from raftreg.http.message import Request, Response, encode_path, remote_address
from raftreg.registry.validation import without_values
from raftreg.runtime.logs import LogDeduplicator
from raftreg.runtime.redaction import MASK, any_uuid, redact

log = logging.getLogger(__name__)

HINT: Final = "X-Raftreg-Hint"
LOGGED_MAX: Final = 1000  # (client, cause) pairs to remember; evicted ones may be logged again
_QUOTED_MAX: Final = 60  # characters to quote from a request
_TEXT_MAX: Final = 300  # characters of an error response to log
_PATH_MAX: Final = 1000  # characters of a path to log
_ERROR_MAX: Final = 8192  # characters of an error response
_ACL: Final = "/acl/"
_AGENT_TOKEN: Final = "/agent/token/"


class Hints:
    """Adds hints to responses, and deduplicates their log messages."""

    def __init__(self) -> None:
        self._logged = LogDeduplicator(LOGGED_MAX)
        self._plain = LogDeduplicator(LOGGED_MAX)  # addresses that sent a token without TLS

    def give(self, request: Request, response: Response, cause: str, text: str) -> None:
        """Add a hint to a response.

        `cause` is the key for deduplication. Pass client input in `text` through `quoted`.
        """
        given = response.headers.get(HINT)
        text = redact(text)
        response.headers[HINT] = text if given is None else f"{given}; {text}"
        response.repeat = None  # Do not cache the response, so that each client is logged.
        if response.status < 400:
            self._log_once(request, "hint for", cause, text)

    def refused(self, request: Request, response: Response) -> Response:
        """Redact the text of an error response, log it with its hint, and return the response."""
        if response.status >= 400:
            text = redact(response.body.decode("utf-8", "surrogateescape"), limit=_ERROR_MAX)
            response.body = text.encode("utf-8", "surrogateescape")
            text = without_values(response.body.decode("utf-8", "replace")[:_TEXT_MAX])
            text = text.strip() or "there is no such path"
            hint = f"; {response.headers[HINT]}" if HINT in response.headers else ""
            self._log_once(request, "rejected a request from", text, f"{response.status} {text}{hint}")
        return response

    def warn_of_plain_token(self, request: Request) -> None:
        """Warn, once per address, about a remote client that sends a token without TLS."""
        connection = request.connection
        if connection is None or connection.get_extra_info("sslcontext") is not None:
            return
        if (peer := remote_address(connection)) is None or not self._plain.is_new(peer):
            return
        own = connection.get_extra_info("sockname")
        if not Address(peer, 0).is_loopback and not (isinstance(own, tuple) and own[0] == peer):
            log.warning(
                "%s sends its token over plain HTTP, where it can be intercepted. Configure that client "
                "to use HTTPS.",
                peer,
            )

    def _log_once(self, request: Request, what: str, cause: str, text: str) -> None:
        if not self._logged.is_new((request.peer, cause)):
            return
        text = _redacted(request, text)
        path = json.dumps(logged_path(request)[:_QUOTED_MAX])
        log.info("%s %s, %s %s: %s", what, request.peer or "a client", request.method, path, text)


def hide_secrets(text: str) -> str:
    """Redact the text, and treat every UUID in it as a secret."""
    return redact(text, hides=any_uuid)


def _redacted(request: Request, text: str, limit: int = _ERROR_MAX) -> str:
    """Redact text about a request. On ACL routes all UUIDs are masked, because clients confuse IDs and secrets."""
    path = request.path.lower()
    hides = any_uuid if _ACL in path or _AGENT_TOKEN in path else None
    return redact(text, request.secret, hides=hides, limit=limit)


def logged_path(request: Request) -> str:
    """Return the path with secrets masked. Legacy ACL paths end in a secret."""
    path = request.path
    lower = request.path.lower()
    before, found, _ = lower.partition(_AGENT_TOKEN)
    if found:
        path = f"{before}{found}{MASK}"
    elif (start := lower.find(_ACL)) >= 0:
        path = lower[: lower.find("/", start + len(_ACL)) + 1 or None] + MASK
    # The decoded path is redacted, because percent-encoding would disguise a secret.
    path = _redacted(request, path, _PATH_MAX)
    return encode_path(path) if "%" in request.raw_path else path


def quoted(text: str) -> str:
    """Redact, truncate and quote client input, so that it is safe in a header."""
    return json.dumps(redact(text, limit=_QUOTED_MAX))

"""Maps errors from the lower layers to Consul's status codes and error texts."""

import json
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from raftreg.access.authorizer import HIDDEN, RequiredPermission
from raftreg.api.context import ApiContext
from raftreg.api.hints import HINT, logged_path, quoted
from raftreg.api.schema.agent import CHECK_DEFINITION, SERVICE_DEFINITION
from raftreg.api.schema.catalog import DEREGISTER, REGISTER
from raftreg.api.schema.decode import ListOf, Object, Shape
from raftreg.datacenters.forwarder import NoPath
from raftreg.errors import (
    Denied,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftregError,
    Refused,
    Removed,
)
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.http.message import Request, Response, text_response
from raftreg.model import SIDECAR_ENDING
from raftreg.runtime.memory import drop_tracebacks
from raftreg.runtime.redaction import redact

log = logging.getLogger(__name__)

NO_LEADER = "No cluster leader"  # Consul's text; clients match it and try another server
MISSING = "X-Raftreg-Missing"  # the permission that a denied request lacks
FAILED_READ_HEADERS = {"X-Consul-Index": "1", "X-Consul-KnownLeader": "false", "X-Consul-LastContact": "0"}


def failure_response(error: RaftregError) -> Response:
    drop_tracebacks(error)
    match error:
        case Denied():
            response = text_response(error.status, error.text)
            response.headers[MISSING] = redact(error.missing)
            return response
        case NoPath():
            response = text_response(error.status, error.text)
            if error.reason:
                response.headers[HINT] = f"the last attempt failed: {error.reason}"
            return response
        case Refused():
            return text_response(error.status, error.text)
        case Removed():
            return text_response(500, f"{NO_LEADER}: {error}")
        case NoLeader() | NotLeader():
            return text_response(500, NO_LEADER)
        case Overloaded():
            response = text_response(503, str(error) or "too many requests in flight")
            response.headers["Retry-After"] = str(max(1, round(error.retry_after_s)))
            return response
        case OutcomeUnknown():
            return text_response(500, f"rpc error: outcome unknown: {error}")
        case _:
            return text_response(500, str(error))


def unexpected_response(request: Request, error: Exception) -> Response:
    """Log an unexpected exception with its traceback, and return a 500."""
    log.error("%s %s failed unexpectedly", request.method, logged_path(request), exc_info=error)
    return text_response(500, f"internal error: {type(error).__name__}")


def error_response(request: Request, error: Exception) -> Response:
    return failure_response(error) if isinstance(error, RaftregError) else unexpected_response(request, error)


# --- Hints in error responses, and hiding of names that the token may not read

_TEXT_BYTES_MAX: Final = 1000  # bytes of an error text to search
_STORED_NAME: Final = lazy_pattern(r'(service|node|session|query):(read|write) (".*")')
_BODIES: Final[Mapping[str, Object]] = {
    "/v1/agent/service/register": SERVICE_DEFINITION,
    "/v1/agent/check/register": CHECK_DEFINITION,
    "/v1/catalog/register": REGISTER,
    "/v1/catalog/deregister": DEREGISTER,
}
# Lowercase field names that clients borrow from other endpoints, and the correct name for each.
_FIELD_NAMES: Final[Mapping[str, Mapping[str, str]]] = {
    "/v1/agent/service/register": {"service": "Name"},
    "/v1/agent/check/register": {"servicename": "ServiceID", "service": "ServiceID"},
    "/v1/catalog/register": {"servicename": "Service.Service", "name": "Service.Service"},
}
_EXPECTED_TYPES: Final[Mapping[str, str]] = {
    "string": "a string in quotation marks",
    "int": "a number without quotation marks",
    "bool": "true or false without quotation marks",
    "[]string": "a list of strings",
    "map[string]string": "an object whose values are strings",
}


def explain(context: ApiContext, request: Request, response: Response) -> None:
    """Hide unreadable names in an error response, and add a hint if one matches."""
    _redact_name(context, request, response)
    if request.advice and response.status >= 400:
        response.body = b"%b. %b" % (response.body.removesuffix(b"."), request.advice.encode())
    if response.status == 405:
        allowed = [method for method in response.headers.get("Allow", "").split(",") if method != "OPTIONS"]
        if len(allowed) == 1:
            context.hints.give(request, response, "method", f"use {allowed[0]}, as in curl -X {allowed[0]}")
    if response.status < 400 or response.status == 405:
        return
    text = response.body[:_TEXT_BYTES_MAX].decode("utf-8", "replace")
    for cause, (pattern, hint) in _HINTS.items():
        found = pattern.search(text)
        message = hint(found, request) if found is not None else None
        if message is not None:
            context.hints.give(request, response, cause, message)
            return


def _redact_name(context: ApiContext, request: Request, response: Response) -> None:
    """Hide the name in a missing permission if the token may not read it and the client did not send it.

    A request that addresses a record by its ID must not reveal the record's service, node or name.
    """
    found = _STORED_NAME.fullmatch(response.headers.get(MISSING, ""))
    if found is None or context.access is None:
        return
    resource = found[1]
    access = found[2]
    name = json.loads(found[3])
    sent = f"{request.path}\n{request.body.decode('utf-8', 'surrogateescape')}".lower()
    if name in (HIDDEN, context.node_name) or name.lower().removesuffix(SIDECAR_ENDING) in sent:
        return
    with suppress(Refused):  # The token was just deleted, so it may read nothing.
        if context.access.enter(request.secret, request.peer or "").caller.rights.level(resource, name):
            return
    response.headers[MISSING] = str(RequiredPermission(resource, access, HIDDEN))
    before, named, _ = response.body.partition(f": Missing {resource}:{access} on ".encode())
    if named:
        response.body = before + named + HIDDEN.encode()


def _field_hint(found: re.Match[str], request: Request) -> str | None:
    """Suggest the field that the client meant, allowing for a typo or a prefix such as `Service`."""
    given = found[1].lower()
    shape = _BODIES.get(request.path)
    if shape is None:
        return None
    paths = {path.lower(): path for path in _paths(shape)}
    suggestion = _FIELD_NAMES.get(request.path, {}).get(given)
    for prefix in ("service", "check", "node"):
        suggestion = suggestion or paths.get(given.removeprefix(prefix))
    if suggestion is None:
        ends = {path.rpartition(".")[2]: path for path in reversed(paths)}
        import difflib  # imported lazily, for a faster start

        suggestion = next((paths[ends[end]] for end in difflib.get_close_matches(given, ends, 1)), None)
    return None if suggestion is None else f'there is no field {quoted(found[1])}: write "{suggestion}"'


def _paths(shape: Shape, prefix: str = "") -> Iterator[str]:
    """Yield all field names, outermost first. Nested ones are dotted, as in `Check.Interval`."""
    if isinstance(shape, ListOf):
        shape = shape.element
    if isinstance(shape, Object):
        yield from (prefix + name for name in shape.fields)
        for name, inner in shape.fields.items():
            yield from _paths(inner, f"{prefix}{name}.")


def _unit_hint(found: re.Match[str], request: Request) -> str:
    return f'a duration needs a unit: write "{found[1]}s" for seconds'


def _wait(found: re.Match[str], request: Request) -> str:
    return "a duration needs a unit, as in wait=10s"


def _type(found: re.Match[str], request: Request) -> str | None:
    expected = _EXPECTED_TYPES.get(found[2])
    return None if expected is None else f"{quoted(found[1].rpartition('.')[2])} takes {expected}"


def _fixed_hint(text: str) -> Callable[[re.Match[str], Request], str]:
    return lambda found, request: text


# By cause: a pattern for the error text, and the function that builds the hint.
_HINTS: Final[Mapping[str, tuple[re.Pattern[str], Callable[[re.Match[str], Request], str | None]]]] = {
    "field": (lazy_pattern(r'json: unknown field "([^"]{1,60})"'), _field_hint),
    "mesh": (
        lazy_pattern("^Connect must be enabled"),
        lambda found, request: "run `raftreg mesh enable`" if "/connect/" in request.path else None,
    ),
    "unit": (lazy_pattern(r'missing unit in duration "(-?[0-9.]{1,20})"'), _unit_hint),
    "wait": (lazy_pattern("Invalid wait time|Invalid max_stale"), _wait),
    "type": (lazy_pattern(r"cannot unmarshal \w+ into Go struct field (\S+) of type (\S+)"), _type),
    "scripts": (
        lazy_pattern("^Scripts are disabled"),
        _fixed_hint(
            "a script would run on a raftreg node, not on the service's host: use an HTTP or TCP check, or let the "
            "script report to a TTL check. With enable-local-script-checks, a node accepts scripts over loopback"
        ),
    ),
    "interval": (
        lazy_pattern("Invalid check: Interval must be > 0"),
        _fixed_hint('set how often to probe, as in "Interval": "10s"'),
    ),
    "check": (
        lazy_pattern("Invalid check: TTL must be > 0 for TTL checks"),
        _fixed_hint(
            'a check needs a target and an interval, as in "HTTP" and "Interval", or a "TTL" for heartbeats'
        ),
    ),
    "everywhere": (
        lazy_pattern("Invalid service address"),
        _fixed_hint(
            "clients cannot connect to a wildcard address: register an address at which they can reach the service"
        ),
    ),
    "heartbeat": (
        lazy_pattern("^Unknown check ID"),
        _fixed_hint(
            "no check has this ID: the check of a service web is called service:web; register it again"
        ),
    ),
    "no heartbeat": (
        lazy_pattern("does not have associated TTL"),
        _fixed_hint('the nodes probe this check themselves: only one with a "TTL" takes heartbeats'),
    ),
}

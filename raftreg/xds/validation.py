"""Validates config entries against what Envoy and gRPC clients accept, and against size limits.

The API rejects entries that fail these checks. xDS generation repeats them, because earlier releases stored such
entries, and Envoy rejects the routes of all services for one invalid field.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from raftreg.formats.durations import parse_duration
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.formats.regex import Pattern, PatternError

Body = Mapping[str, Any]
STRICT_WILDCARD: Final = (
    'a service-defaults entry named "*" makes no service strict; set MutualTLSMode in proxy-defaults instead'
)
ROUTES_MAX: Final = 1000  # per router
MATCHERS_MAX: Final = 32  # per route: headers, query parameters and methods, each
SPLITS_MAX: Final = 256  # destinations of a splitter, including those of nested splitters
SUBSETS_MAX: Final = 256  # per resolver
DESTINATIONS_MAX: Final = 4000  # summed over all routes of a router
ROUTES_SIZE_MAX: Final = 512 * 1024  # characters in the routes of a router, after splitting
FAILOVER_TARGETS_MAX: Final = 32  # per subset
DEPTH_MAX: Final = 32  # length of a chain of redirects or splitters
RETRIES_MAX: Final = 2**32 - 1
DURATION_S_MIN: Final = 0.001
DURATION_S_MAX: Final = 365 * 86_400.0
GRPC_RETRY_ON: Final = ("cancelled", "deadline-exceeded", "internal", "resource-exhausted", "unavailable")
# gRPC reports these as unavailable.
UNAVAILABLE_RETRY_ON: Final = ("5xx", "gateway-error", "reset", "connect-failure", "refused-stream")
RETRY_ON: Final = (*UNAVAILABLE_RETRY_ON, "envoy-ratelimited", "retriable-4xx", *GRPC_RETRY_ON)
STATUSES: Final = range(100, 600)
_TEXT_BYTES_MAX: Final = 4096
_NAME_BYTES_MAX: Final = 1024
_TOKEN: Final = lazy_pattern(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,256}")


def is_token(text: str) -> bool:
    """Return whether the text can be an HTTP method, or the name of a header or cookie."""
    return _TOKEN.fullmatch(text) is not None


def is_text(text: str, bytes_max: int = _TEXT_BYTES_MAX) -> bool:
    """Return whether the text is short and printable enough for a path or a header value."""
    return text.replace("\t", " ").isprintable() and len(text.encode()) <= bytes_max


def text_size(value: object) -> int:
    """Return the total length of the strings in a nested value, excluding dict keys."""
    if isinstance(value, str):
        return len(value)
    if isinstance(value, dict):
        return sum(map(text_size, value.values()))
    return sum(map(text_size, value)) if isinstance(value, list | tuple) else 0


def duration_error(name: str, text: str) -> str | None:
    """Return why a timeout is out of range, or None. An empty string means no timeout."""
    seconds = parse_duration(text) if text else 0.0
    if seconds < 0:
        return f"Bad {name} '{text}', must be >= 0"
    if seconds and not DURATION_S_MIN <= seconds <= DURATION_S_MAX:
        return f"Bad {name} '{text}', must be between 1ms and 8760h (a number without a unit is nanoseconds)"
    return None


@lru_cache(maxsize=4096)
def program_size(text: str) -> int:
    """Return the size of the compiled expression, which Envoy limits. Raises PatternError."""
    Pattern(text)
    import re2  # `Pattern` has already raised if the library is missing.

    options = re2.Options()
    options.log_errors = False
    try:
        # grpc-go wraps the expression like this, which fails after an unterminated \Q.
        return int(re2.compile(f"^(?:{text})$", options).programsize)
    except re2.error:
        raise PatternError("error parsing regexp: \\Q without \\E") from None


def path_regex(http: Body) -> str:
    """Return the path regex, or "". Adds `(?i)`, because clients ignore `case_sensitive` for a regex."""
    text: str = http.get("PathRegex", "")
    return f"(?i){text}" if text and http.get("CaseInsensitive") else text


def patterns_of(http: Body) -> list[str]:
    """Return the regular expressions in a route's match."""
    matchers = (*(http.get("Header") or ())[:MATCHERS_MAX], *(http.get("QueryParam") or ())[:MATCHERS_MAX])
    return [text for text in (path_regex(http), *(one.get("Regex") for one in matchers)) if text]


def pattern_error(text: str) -> str | None:
    """Return why the regular expression is invalid. Takes up to a few milliseconds, unless it is cached."""
    if not is_text(text):
        return "has a regular expression that is too long or has unprintable characters"
    try:
        program_size(text)
    except PatternError as error:
        return f"has an invalid regular expression: {error}"
    return None


def match_error(http: Body) -> str | None:
    """Return why a route's match cannot be encoded, apart from its regular expressions."""
    for field in ("Header", "QueryParam", "Methods"):
        if len(http.get(field) or ()) > MATCHERS_MAX:
            return f"{field} has more than {MATCHERS_MAX} elements"
    for method in http.get("Methods") or ():
        if not is_token(method):
            return f"Methods contains an invalid method {method[:40]!r}"
    texts = {field: http.get(field, "") for field in ("PathExact", "PathPrefix")}
    for field in ("Header", "QueryParam"):
        for place, matcher in enumerate(http.get(field) or ()):
            name = matcher.get("Name", "")
            is_header = field == "Header"
            if not (
                is_token(name.removeprefix(":")) if is_header else name and is_text(name, _NAME_BYTES_MAX)
            ):
                return f"{field}[{place}] has an invalid Name {name[:40]!r}"
            texts |= {
                f"{field}[{place}] {key}": matcher.get(key, "") for key in ("Exact", "Prefix", "Suffix")
            }
    for where, text in texts.items():
        if not is_text(text):
            return f"{where} has unprintable characters or more than {_TEXT_BYTES_MAX} bytes"
    return None


def destination_error(to: Body) -> str | None:
    """Return which option of a route's destination is out of range."""
    statuses = to.get("RetryOnStatusCodes") or ()
    if not is_text(to.get("PrefixRewrite", "")):
        return f"PrefixRewrite has unprintable characters or more than {_TEXT_BYTES_MAX} bytes"
    if not 0 <= to.get("NumRetries", 0) <= RETRIES_MAX:
        return f"NumRetries must be between 0 and {RETRIES_MAX}"
    if len(statuses) > len(STATUSES) or any(status not in STATUSES for status in statuses):
        return "RetryOnStatusCodes must be distinct HTTP status codes between 100 and 599"
    for condition in to.get("RetryOn") or ():
        if condition not in RETRY_ON:
            return f'contains an invalid retry condition: "{condition[:40]}"'
    return timeouts_error(to, "RequestTimeout", "IdleTimeout")


def timeouts_error(body: Body, *names: str) -> str | None:
    """Return why one of these timeouts is out of range."""
    return next(filter(None, (duration_error(name, body.get(name, "")) for name in names)), None)

"""Removes secrets from text before it reaches a log, a report or an error message.

`redact` recognizes a secret by its context (`token=...`, a header, the userinfo of a URL), by its form (a JWT), or
because it is the secret of a token that this node knows. Every pattern runs in linear time.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raftreg.formats.lazy_regex import lazy_pattern

MASK: Final = "..."
LENGTH_MAX: Final = 32 * 1024  # characters; this bounds the time of one call
_MARGIN: Final = 256  # characters past the limit that are examined, for a secret that spans the cut
_LITERAL_MIN: Final = 8  # a shorter "secret" would match ordinary words
_FLAGS: Final = re.IGNORECASE | re.ASCII

_QUOTES: Final = r"""[\\"']{0,4}"""
_VALUE: Final = r"""[^\s&;,/\\"']+"""
_PARAMETER: Final = lazy_pattern(
    rf"((?:token|secret(?:_?id)?|password|api_?key)(?:=|%(?:25){{0,3}}3d){_QUOTES}){_VALUE}", _FLAGS
)
# A header or a JSON field, also as Python prints a dictionary or a pair of bytes.
_FIELD: Final = lazy_pattern(
    rf"""((?:x-consul-token|authorization|secretid|bearertoken|"token(?=\\?"))(?:{_QUOTES}:|', (?=b?'))"""
    rf""" {{0,4}}(?:b(?='))?{_QUOTES}(?:(?:bearer|basic) {{1,4}})?)[^\s,\\"']+""",
    _FLAGS,
)
_BEARER: Final = lazy_pattern(r"(bearer(?: |\+|%20))[\w.~+/=-]{20,}", _FLAGS)
_USERINFO: Final = lazy_pattern(r'(://)[^\s/"]+(?=@)')
# Each pattern keeps its first group, and runs only if the text has one of these words in lower case.
_CONTEXT_PATTERNS: Final = (
    (_PARAMETER, ("=", "%")),
    (_FIELD, ("token", "authorization", "secretid")),
    (_BEARER, ("bearer",)),
    (_USERINFO, ("@",)),
)
_JWT: Final = lazy_pattern(r"eyJ[\w.-]{16,}", re.ASCII)
# A UUID, or the prefix of one that was already truncated.
_UUID: Final = lazy_pattern(
    r"""[0-9a-f]{8}-[0-9a-f]{4}-(?:([0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12})|[0-9a-f-]{0,21}(?=\\?["']|\.\.\.|…|\Z))""",
    _FLAGS,
)

_lookups: list[Callable[[str], bool]] = []


@contextmanager
def redacting_secrets(is_secret: Callable[[str], bool]) -> Iterator[None]:
    """Within the block, redact every UUID for which `is_secret` is true. Any thread that logs may call it."""
    _lookups.append(is_secret)
    try:
        yield
    finally:
        _lookups.remove(is_secret)


def any_uuid(uuid: str) -> bool:
    """Treat every UUID as a secret, for text in which a client may have put a secret in place of an ID."""
    return True


def redact(
    text: str, secret: str = "", *, hides: Callable[[str], bool] | None = None, limit: int = LENGTH_MAX
) -> str:
    """Return the text with `...` in place of each secret, truncated to `limit` characters.

    `secret` is the token of the current request, which may be unknown to this node. `hides` selects further UUIDs.
    """
    is_cut = len(text) > limit + _MARGIN
    text = text[: limit + _MARGIN]
    if len(secret) >= _LITERAL_MIN:
        text = text.replace(secret, MASK)
    if "-" in text:
        text = _without_uuids(text, hides)
    lower = text.lower()
    for pattern, words in _CONTEXT_PATTERNS:
        if any(word in lower for word in words):
            text = pattern.sub(_masked_value, text)
    if "eyJ" in text:
        text = _JWT.sub(_masked_jwt, text)
    return text[:limit] + MASK if is_cut or len(text) > limit else text


def _masked_value(found: re.Match[str]) -> str:
    return found[1] + MASK


def _masked_jwt(found: re.Match[str]) -> str:
    """Mask a JWT, but not a word that merely contains `eyJ`, such as `monkeyJumpsOverTheFence`."""
    is_in_word = found.string[found.start() - 1 : found.start()].isalpha()
    return found[0] if is_in_word and found[0].count(".") < 2 else MASK


def _without_uuids(text: str, hides: Callable[[str], bool] | None) -> str:
    parts = []
    done = 0
    position = 0
    while found := _UUID.search(text, position):
        if found[1] is None or _is_secret(found[0]) or (hides is not None and hides(found[0])):
            parts.append(text[done : found.start()])
            done = found.end()
        # The last digits of one UUID may be the first of the next.
        position = found.end() - 8
    return MASK.join([*parts, text[done:]])


def _is_secret(uuid: str) -> bool:
    return any(is_secret(form) for is_secret in _lookups for form in {uuid, uuid.lower(), uuid.upper()})

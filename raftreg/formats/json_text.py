"""Parses JSON within size limits and with the error texts of Go's encoding/json, and encodes JSON.

msgspec does both several times faster than the standard library. Input that it rejects falls back to the standard
library, which replaces invalid UTF-8, ignores trailing data, and reports the position of an error.
"""

import json
import math
import re
from itertools import accumulate
from typing import Final, NoReturn

import msgspec

from raftreg.errors import Refused

# --- Limits on the structure, so that decoding never blocks the event loop for long
#
# `check_text` runs before the parser and uses only a few passes in C. `check_lengths` runs on the parsed value.

DEPTH_MAX: Final = 256  # levels of nesting; Python's own limit differs between releases
VALUES_MAX: Final = 16_384
CONTAINERS_MAX: Final = 4_096  # objects and arrays, which cost several times as much as other values
ENTRIES_MAX: Final = 4_096  # of one array or object
ESCAPES_MAX: Final = 100_000
SMALL_BYTES: Final = DEPTH_MAX  # A body of this size cannot exceed any limit.
_LITERAL_BYTES: Final = 32  # allowed per value outside of strings, on average: long numbers are slow to parse
_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))
_DEPTH_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes: 1 and -1
_CHUNK_BYTES: Final = 16 * 1024
_MASK: Final = b"__"


def without_strings(text: bytes) -> bytes:
    """Return JSON text with all strings removed."""
    return b"".join(_mask_escapes(text).split(b'"')[::2])


def _mask_escapes(text: bytes) -> bytes:
    """Mask the escapes that could hide the end of a string."""
    return text.replace(b"\\\\", _MASK).replace(b'\\"', _MASK) if b"\\" in text else text


def check_text(body: bytes, values_max: int = VALUES_MAX, containers_max: int = CONTAINERS_MAX) -> bool:
    """Return whether the nesting is within DEPTH_MAX. Raises Refused (413) if the body exceeds another limit."""
    if b"\\" in body and body.count(b"\\") > ESCAPES_MAX:
        raise _too_many("escape sequences", ESCAPES_MAX)
    text = _mask_escapes(body)
    quotes = 0
    outside = []
    # In chunks, because allocating all strings at once takes twice as long.
    for at in range(0, len(text), _CHUNK_BYTES):
        parts = text[at : at + _CHUNK_BYTES].split(b'"')
        outside.append(b"".join(parts[quotes % 2 :: 2]))
        quotes += len(parts) - 1
        # Each value has at most two strings: its name, and itself.
        if quotes > 4 * values_max:
            raise _too_many("values", values_max)
    structure = b"".join(outside).translate(None, b" \t\r\n")
    steps = structure.translate(_DEPTH_STEPS, _NOT_BRACKETS)
    containers = steps.count(1)
    if containers > DEPTH_MAX:
        first = memoryview(steps)[: 2 * containers_max].cast("b")
        if max(accumulate(first)) > DEPTH_MAX:
            return False
    if containers > containers_max:
        raise _too_many("objects and arrays", containers_max)
    if containers + structure.count(b",") > values_max:
        raise _too_many("values", values_max)
    if len(structure) > values_max * _LITERAL_BYTES:
        raise _too_many("bytes outside of strings", values_max * _LITERAL_BYTES)
    return True


def is_plainly_small(body: bytes) -> bool:
    """Cheap check that a body is too small to exceed any limit, as nearly all are."""
    size = len(body)
    return size <= SMALL_BYTES or (size <= ENTRIES_MAX and body.count(b"[") + body.count(b"{") <= DEPTH_MAX)


def check_lengths(value: object) -> None:
    """Raise Refused (413) if an array or an object within `value` has more than ENTRIES_MAX entries."""
    pending: list[tuple[object, object]] = [("the body", value)]
    for name, found in pending:
        if not isinstance(found, list | dict):
            continue
        if len(found) > ENTRIES_MAX:
            raise too_long(str(name), len(found), ENTRIES_MAX)
        if isinstance(found, dict):
            pending += [pair for pair in found.items() if type(pair[1]) in (list, dict)]
        else:
            pending += [(name, inner) for inner in found if type(inner) in (list, dict)]


def too_long(name: str, length: int, limit: int) -> Refused:
    """Return the error for a list or a map with too many entries."""
    excerpt = name[:64].encode("utf-8", "replace").decode()
    return Refused(413, f"Request too large: {excerpt} has {length} entries (limit: {limit})")


def _too_many(what: str, limit: int) -> Refused:
    return Refused(413, f"Request too large: the JSON body has too many {what} (limit: {limit})")


TOO_DEEP: Final = f"exceeded max depth (limit: {DEPTH_MAX} levels)"
_BLANKS: Final = " \t\n\r"


class DecodeError(ValueError):
    """The body is malformed or has a wrong type. The message is Go's."""


class Number(float):
    """A JSON number with a fraction or an exponent. `text` is its original spelling."""

    text: str


def parse_json(body: bytes) -> object:
    """Parse the first JSON value of the body. A number with a point or an exponent is a `Number`.

    Raises Refused (413) if the body exceeds a limit on its structure.
    """
    if is_plainly_small(body):
        return _parse(body)
    if not check_text(body):
        raise DecodeError(TOO_DEEP)
    value = _parse(body)
    check_lengths(value)
    return value


def _parse(body: bytes) -> object:
    try:
        return _decode(body)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return _parse_text(body)


def _parse_text(body: bytes) -> object:
    """Parse with the standard library."""
    text = body.decode("utf-8", "replace")
    start = len(text) - len(text.lstrip(_BLANKS))
    if start == len(text):
        raise DecodeError("EOF")
    try:
        value, _ = _DECODER.raw_decode(text, start)
    except json.JSONDecodeError as error:
        raise DecodeError(_syntax_error(text, error)) from None
    except RecursionError:
        raise DecodeError(TOO_DEEP) from None
    except ValueError as error:
        raise DecodeError(str(error)) from None
    return value


def _number(text: str) -> float:
    number = Number(text)
    number.text = text
    return number


def as_float(number: int | float) -> float:
    """Convert to float, returning infinity on overflow."""
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf


_decode = msgspec.json.Decoder(float_hook=_number).decode


def _constant(name: str) -> NoReturn:
    raise ValueError(f"invalid character {_character(name.lstrip('-')[0])} looking for beginning of value")


def _integer(text: str) -> int | float:
    """Return an integer, or a `Number` if it exceeds 64 bits."""
    return int(text) if len(text) <= 20 else _number(text)


_DECODER = json.JSONDecoder(parse_float=_number, parse_int=_integer, parse_constant=_constant)


def _syntax_error(text: str, error: json.JSONDecodeError) -> str:
    """Translate an error from Python's parser into the closest message of Go's."""
    position = error.pos
    if error.msg.startswith("Illegal trailing comma"):  # Python 3.13 and newer point at the comma.
        position += 1 + len(text[position + 1 :]) - len(text[position + 1 :].lstrip(_BLANKS))
    if error.msg.startswith("Unterminated string"):
        return "unexpected EOF"
    if position >= len(text.rstrip(_BLANKS)):
        return "unexpected EOF"
    for literal in ("null", "true", "false"):
        length = _common_length(text[position:], literal)
        if length:
            if position + length >= len(text):
                return "unexpected EOF"
            bad_char = _character(text[position + length])
            expected_char = _character(literal[length])
            return f"invalid character {bad_char} in literal {literal} (expecting {expected_char})"
    where = "looking for beginning of value"
    if error.msg.startswith("Expecting property name") or error.msg.endswith("end of object"):
        where = "looking for beginning of object key string"
    elif error.msg.startswith("Expecting ':'"):
        where = "after object key"
    elif error.msg.startswith("Expecting ','"):
        where = "after array element" if _innermost(text[:position]) == "[" else "after object key:value pair"
    elif error.msg.startswith(("Invalid control", "Invalid \\")):
        where = "in string literal" if error.msg.startswith("Invalid control") else "in string escape code"
    return f"invalid character {_character(text[position])} {where}"


def _common_length(text: str, literal: str) -> int:
    length = 0
    while length < len(literal) and text[length : length + 1] == literal[length]:
        length += 1
    return length if length < len(literal) else 0


def _innermost(text: str) -> str:
    """Return the innermost bracket that is still open at the end of `text`, ignoring strings."""
    opened: list[str] = []
    for bracket in re.findall(r"[\[\]{}]", without_strings(text.encode()).decode()):
        if bracket in ("[", "{"):
            opened.append(bracket)
        elif bracket in ("]", "}") and opened:
            opened.pop()
    return opened[-1] if opened else ""


def _character(character: str) -> str:
    """Quote a character as Go does in messages."""
    return {"'": "'\\''", '"': "'\"'", "\n": "'\\n'", "\t": "'\\t'", "\r": "'\\r'"}.get(
        character, f"'{character}'"
    )


_encode = msgspec.json.Encoder().encode
_compact = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), check_circular=False).encode


def json_bytes(value: object, pretty: bool = False) -> bytes:
    """Encode `value` as JSON. Invalid UTF-8 becomes replacement characters, because JSON cannot carry it."""
    if pretty:  # The standard library indents in Python, which is fifty times slower.
        return msgspec.json.format(json_bytes(value), indent=4)
    try:
        return _encode(value)
    except (TypeError, UnicodeEncodeError):  # a `Number`, or invalid UTF-8
        text = _compact(value)
    try:
        return text.encode()
    except UnicodeEncodeError:
        return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace").encode()

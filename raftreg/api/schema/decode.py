"""Decodes JSON bodies against a schema, with Consul's error texts.

The rules are those of Go's encoding/json with unknown fields disallowed, as Consul's clients expect:
    * Field names are case-insensitive.
    * Numbers and strings are not interchangeable.
    * Bytes after the first value are ignored.
    * Invalid Unicode is replaced.

The result contains only the fields that were given, under their canonical names. A null field counts as missing. In
lists and maps, null is the zero value of the type.
"""

import binascii
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, cast

from raftreg.errors import Refused
from raftreg.formats import json_text
from raftreg.formats.durations import parse_duration
from raftreg.formats.json_text import TOO_DEEP, DecodeError, Number, as_float, parse_json
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.structs import FrozenStruct

_NOT_BASE64 = lazy_pattern("[^A-Za-z0-9+/]")
_SURROGATE = lazy_pattern("[\ud800-\udfff]")
_INT64_MAX: Final = 2**63 - 1
_UINT64_MAX: Final = 2**64 - 1
_DURATION_MAX: Final = 64  # characters
DEPTH_MAX: Final = json_text.DEPTH_MAX


class _Mismatch(Exception):
    """A value has the wrong type. Each enclosing object adds its field to `path` as the exception propagates."""

    def __init__(self, given: str, target: str) -> None:
        super().__init__(given, target)
        self.given = given
        self.target = target
        self.struct = ""
        self.path: list[str] = []

    def error(self) -> DecodeError:
        field_name = ".".join([self.struct, *reversed(self.path)])
        where = f"struct field {field_name} of type" if self.path else "value of type"
        return DecodeError(f"json: cannot unmarshal {self.given} into Go {where} {self.target}")


class Scalar(FrozenStruct, frozen=True):
    """A scalar. `name` is its Go type in error texts; `kind` selects the JSON that it accepts."""

    kind: Literal["string", "bool", "int", "float", "base64", "duration", "any", "space", "unsupported"]
    name: str


class ListOf(FrozenStruct, frozen=True):
    """An array. As an object's field, it is limited to `length_max` elements."""

    element: "Shape"
    name: str = "[]string"
    length_max: int = json_text.ENTRIES_MAX


class MapOf(FrozenStruct, frozen=True):
    """An object with arbitrary keys."""

    value: "Shape"
    name: str = "map[string]string"


@dataclass(frozen=True, slots=True)
class Object:
    """An object with known fields. Unknown fields are an error, or ignored if not `strict`.

    `aliases` are alternative field names, in lowercase. `type_name` is the Go type in error texts, by default
    structs.NAME. With `hides_path`, errors omit the path inside the object, as for a Go type with a custom decoder.
    """

    name: str
    fields: Mapping[str, "Shape"]
    aliases: Mapping[str, str] = field(default_factory=dict)
    strict: bool = True
    type_name: str = ""
    hides_path: bool = False
    _folded: dict[str, str] = field(init=False, repr=False, compare=False, default_factory=dict)

    def __post_init__(self) -> None:
        self._folded.update(self.aliases)
        self._folded.update({name.lower(): name for name in self.fields})

    def find(self, name: str) -> str | None:
        """Return the canonical name of a field, or None if it is unknown."""
        return name if name in self.fields else self._folded.get(name.lower())


Shape = Scalar | ListOf | MapOf | Object

STRING = Scalar("string", "string")
BOOL = Scalar("bool", "bool")
INT = Scalar("int", "int")
UINT = Scalar("int", "uint64")
FLOAT = Scalar("float", "float64")
BASE64 = Scalar("base64", "[]uint8")  # bytes in the result
# A string such as "10s", or a number of nanoseconds. Decoded to seconds.
DURATION = Scalar("duration", "time.Duration")
# Like DURATION, but other JSON types count as missing, as in Consul's check definitions.
LOOSE_DURATION = Scalar("duration", "interface {}")
ANY = Scalar("any", "interface {}")
# Names of namespaces and partitions, which only Consul Enterprise has.
NAMESPACE = Scalar("space", "string")
PARTITION = Scalar("space", "string")
# Fields of features that raftreg lacks, which must be empty. `name` is the feature.
PEER = Scalar("unsupported", "cluster peering")
SAMENESS_GROUP = Scalar("unsupported", "sameness groups")
STRINGS = ListOf(STRING)
STRING_MAP = MapOf(STRING)


def decode_body(body: bytes, shape: Object) -> dict[str, object]:
    """Decode a request body. Raises Refused (400) with `Request decode failed: ...` if it is invalid."""
    try:
        return decode(body, shape)
    except DecodeError as error:
        raise Refused(400, f"Request decode failed: {error}") from None


def decode(body: bytes, shape: Object) -> dict[str, object]:
    """Return the fields in the body. Raises DecodeError for malformed JSON and for wrong types."""
    return decode_parsed(parse_json(body), shape)


def decode_parsed(value: object, shape: Object) -> dict[str, object]:
    """Return the fields in parsed JSON, for example of a field with the shape ANY. Raises DecodeError like `decode`."""
    return cast("dict[str, object]", _decode(value, shape)) if value is not None else {}


def decode_list(body: bytes, shape: ListOf) -> list[Any]:
    """Decode a JSON array; null gives an empty list. Raises DecodeError if it is invalid."""
    return cast("list[Any]", _decode(parse_json(body), shape))


def _decode(value: object, shape: Shape) -> object:
    try:
        return _value(value, shape)
    except _Mismatch as mismatch:
        raise mismatch.error() from None
    except RecursionError:
        raise DecodeError(TOO_DEEP) from None


def _object(value: object, shape: Object) -> dict[str, object]:
    if not isinstance(value, dict):
        raise _Mismatch(_type_name(value), shape.type_name or f"structs.{shape.name}")
    result: dict[str, object] = {}
    fields = shape.fields
    for given, inner in value.items():
        expected = fields.get(given)
        # Fast path: most fields are ASCII strings that need no conversion.
        if type(inner) is str:
            if type(expected) is Scalar and expected.kind == "string" and inner.isascii():
                result[given] = inner
                continue
        elif type(expected) is not Object and _is_plain(inner, expected):
            result[given] = inner
            continue
        name = given if expected is not None else shape.find(given)
        if name is None:
            if shape.strict:
                raise DecodeError(f'json: unknown field "{_fix_surrogates(given)}"')
        elif inner is not None:
            expected = fields[name]
            if type(expected) is Scalar and expected.kind == "unsupported" and inner:
                raise Refused(400, f'Invalid field: "{name}" - raftreg does not support {expected.name}')
            if type(expected) is ListOf and type(inner) is list and len(inner) > expected.length_max:
                raise json_text.too_long(name, len(inner), expected.length_max)
            try:
                result[name] = (
                    _object(inner, expected) if type(expected) is Object else _value(inner, expected)
                )
            except _Mismatch as mismatch:
                inner_shape = shape.fields[name]
                element = inner_shape.element if isinstance(inner_shape, ListOf) else inner_shape
                if isinstance(element, Object) and element.hides_path:
                    mismatch.path.clear()
                    mismatch.struct = shape.name
                elif not mismatch.path:
                    mismatch.struct = shape.name
                mismatch.path.append(name)
                raise
    return result


def _is_plain(value: object, shape: Shape | None) -> bool:
    """Return whether the value needs no conversion, so that `_value` can be skipped."""
    kind = type(value)
    if kind is int:  # mypy does not narrow by `kind`.
        return shape is INT and -_INT64_MAX <= value <= _INT64_MAX  # type: ignore[operator]
    if shape is STRINGS or shape is STRING_MAP:
        return kind is (list if shape is STRINGS else dict) and _is_ascii(value)
    return shape is BOOL and kind is bool


def _is_ascii(value: object) -> bool:
    """Return whether this is a list or dict of ASCII strings. Joining them is faster than a loop."""
    try:
        if type(value) is dict:
            return "".join(value).isascii() and "".join(value.values()).isascii()
        return type(value) is list and "".join(value).isascii()
    except TypeError:
        return False


def _value(value: object, shape: Shape) -> object:
    # Class patterns of `match` would take several times as long.
    if isinstance(shape, Object):
        return _object({} if value is None else value, shape)
    if isinstance(shape, Scalar):
        return _base64(value) if shape is BASE64 and type(value) is str else _scalar(value, shape)
    if isinstance(shape, ListOf):
        if value is not None and not isinstance(value, list):
            raise _Mismatch(_type_name(value), shape.name)
        return [_value(inner, shape.element) for inner in value or ()]
    if not isinstance(value, dict):
        raise _Mismatch(_type_name(value), shape.name)
    return {_fix_surrogates(key): _value(inner, shape.value) for key, inner in value.items()}


_ZEROS: Mapping[str, object] = {
    "string": "",
    "space": "",
    "bool": False,
    "int": 0,
    "base64": b"",
    "duration": 0.0,
    "float": 0.0,
}


def _scalar(value: object, shape: Scalar) -> object:
    match shape.kind:
        case _ if value is None:
            return _ZEROS.get(shape.kind)
        case "string" if isinstance(value, str):
            return _fix_surrogates(value)
        case "bool" if isinstance(value, bool):
            return value
        case "int" if isinstance(value, int) and not isinstance(value, bool):
            low, high = (0, _UINT64_MAX) if shape is UINT else (-_INT64_MAX - 1, _INT64_MAX)
            if not low <= value <= high:
                raise _Mismatch(f"number {value}", shape.name)
            return value
        case "base64" if isinstance(value, str):
            return _base64(value)
        case "base64" if value == []:
            return b""
        case "int" if isinstance(value, Number):
            raise _Mismatch(f"number {value.text[:40]}", shape.name)
        case "float" if isinstance(value, int | float) and not isinstance(value, bool):
            return _float(value, shape)
        case "duration" if shape is LOOSE_DURATION and isinstance(value, bool | list | dict):
            return 0.0
        case "duration":
            return _duration(value)
        case "any" | "unsupported":
            return plain_json(value)
        case "space" if isinstance(value, str):
            return _check_default_namespace(value, "Namespace" if shape is NAMESPACE else "Partition")
        case _:
            raise _Mismatch(_type_name(value), shape.name)


def _check_default_namespace(value: str, name: str) -> str:
    """Raise Refused (400) for a namespace or partition other than the default."""
    if value not in ("", "default"):
        raise Refused(400, f'Invalid field: "{name}" - {name}s are a Consul Enterprise feature')
    return value


def _float(value: int | float, shape: Scalar) -> float:
    number = as_float(value)
    if not math.isfinite(number):
        raise _Mismatch("number", shape.name)
    return number


def _base64(text: str) -> bytes:
    """Decode base64 text. Line breaks within it are ignored, as in Go."""
    text = text.replace("\r", "").replace("\n", "")
    try:
        return binascii.a2b_base64(text, strict_mode=True)
    except ValueError:
        bad_match = _NOT_BASE64.search(text)
        at = len(text) // 4 * 4 if bad_match is None or text[bad_match.start()] == "=" else bad_match.start()
        raise DecodeError(f"illegal base64 data at input byte {at}") from None


def _duration(value: object) -> float:
    """Convert a Go duration string or a number of nanoseconds to seconds."""
    if isinstance(value, str):
        if len(value) > _DURATION_MAX:
            raise DecodeError(f"time: invalid duration (limit: {_DURATION_MAX} characters)")
        try:
            return parse_duration(value)
        except ValueError as error:
            raise DecodeError(_fix_surrogates(str(error))) from None
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise _Mismatch(_type_name(value), "time.Duration")
    if not abs(value) <= _INT64_MAX:
        raise _Mismatch("number", "time.Duration")
    return value / 1e9


def plain_json(value: object, depth: int = DEPTH_MAX) -> object:
    """Convert arbitrary JSON to plain values that any codec accepts. Raises DecodeError beyond `depth` levels."""
    if not depth:
        raise DecodeError(TOO_DEEP)
    match value:
        case str():
            return _fix_surrogates(value)
        case Number():
            return float(value) if math.isfinite(value) else 0.0
        case int() if abs(value) > _INT64_MAX:
            number = as_float(value)
            return number if math.isfinite(number) else 0.0
        case dict():
            return {_fix_surrogates(key): plain_json(inner, depth - 1) for key, inner in value.items()}
        case list():
            return [plain_json(inner, depth - 1) for inner in value]
        case _:
            return value


def _fix_surrogates(text: str) -> str:
    """Replace lone surrogates, which JSON escapes can produce."""
    if text.isascii():  # Python knows this without a scan.
        return text
    try:
        text.encode()  # twenty times as fast as the search
    except UnicodeEncodeError:
        return _SURROGATE.sub("\ufffd", text)
    return text


def _type_name(value: object) -> str:
    match value:
        case bool():
            return "bool"
        case str():
            return "string"
        case int() | float():
            return "number"
        case list():
            return "array"
        case _:
            return "object"

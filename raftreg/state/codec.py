"""Strict msgpack encoding of frozen records, for the Raft log and for snapshots.

A record is encoded as the array of its fields in the order of their annotations, so reordering fields changes the
format. An `int` is unsigned unless it is annotated as `Signed`, a `float` is finite, and `object` is any JSON value. A
leading byte holds the format version. Text is UTF-8; keys may be any bytes, and use Python's surrogateescape.

A later version raises NewerFormat. For any other unexpected bytes, `unpack` and `Shape.record` raise only ValueError:
wrong version, wrong types, missing or extra fields, numbers out of range, data nested too deeply.

There are two paths with identical bytes. The fast one uses msgspec and takes half the time. It exists for records whose
fields all have a `Plan`, and rejects at least what the checks reject. The caller then falls back to checking field by
field, which also handles text that is not UTF-8 and rows with a later field, and produces the error message. A
record that is declared with `array_like=True` is encoded by msgspec without a conversion in Python.
"""

import inspect
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from operator import attrgetter, or_
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Generic, Literal, TypeVar, Union, get_args, get_origin

import msgpack
import msgspec
from msgspec.structs import replace

from raftreg.errors import NewerFormat
from raftreg.structs import LATER, SIGNED, FrozenStruct

VERSION = 1
DEPTH_MAX = 64  # levels in the free-form fields of clients; far below msgpack's and Python's own limits
_VERSION_BYTE = bytes((VERSION,))
_UNSIGNED_MAX = 2**64 - 1
_INDEX_MAX = 2**62
# What msgpack raises for bytes that it cannot read.
MALFORMED = (ValueError, TypeError, OverflowError, RecursionError, MemoryError, msgpack.UnpackException)

T = TypeVar("T")
# Checks an unpacked value and returns the value for the record, or raises ValueError.
Field = Callable[[object], Any]


Convert = Callable[[Any], Any]

UNSIGNED: Final = Annotated[int, msgspec.Meta(ge=0)]
_FLOAT_MAX: Final = sys.float_info.max
FINITE: Final = Annotated[float, msgspec.Meta(ge=-_FLOAT_MAX, le=_FLOAT_MAX)]


class Plan(FrozenStruct, frozen=True):
    """How msgspec reads and writes one kind of field on the fast path. None means that no conversion is needed.

    A conversion is never called for a value of None.
    """

    type: Any  # for msgspec
    read: Convert | None = None  # from what msgspec gives to the value of the record, or raises ValueError
    write: Convert | None = None  # from the value of the record to what msgspec takes


PLANS: Final[dict[Any, Plan]] = {}  # by the check of a field


class Shape(Generic[T]):
    """The layout of one class of records: names and types of its fields, as its constructor has them. See `shape_of`.

    `later` has the fields that later releases added, oldest first. They precede the others in a row, newest first, and
    leading ones that are None are omitted. So a release can read every row in which the fields that it lacks are None.
    """

    def __init__(
        self,
        kind: type[T],
        /,
        *,
        later: tuple[str, Field] | list[tuple[str, Field]] | None = None,
        **fields: Field,
    ) -> None:
        self.kind = kind
        self.row: Callable[[T], tuple[object, ...]] = _fields_getter(tuple(fields))
        self._added_fields = [later] if isinstance(later, tuple) else later or []
        for at, (name, _) in enumerate(self._added_fields):
            self.row = _with_added_field(name, self.row, len(fields) + at)
        self.names = tuple(fields)
        self._checks = tuple(fields.values())
        self._size = len(fields)
        SHAPES[kind] = self
        # The fast path writes later fields unconverted.
        is_plain = all(check in PLANS and PLANS[check].write is None for _, check in self._added_fields)
        self.plan = plan_record(kind, self.row, self._checks, self.record, not later) if is_plain else None

    def record(self, row: object) -> T:
        """Convert an unpacked array to a record, or raise ValueError."""
        if type(row) is list and 0 < len(row) - self._size <= len(self._added_fields):
            return self._record_with_added_field(self._added_fields[len(row) - self._size - 1], row)
        if type(row) is not list or len(row) != self._size:
            raise ValueError(f"{self.kind.__name__} is not an array of {self._size} fields")
        try:
            return self.kind(*[check(value) for check, value in zip(self._checks, row, strict=True)])
        except ValueError as error:
            raise ValueError(f"{self.kind.__name__}: {self._malformed_field(row)}{error}") from None

    def _record_with_added_field(self, later: tuple[str, Field], row: list[object]) -> T:
        """Convert a row that starts with the later field."""
        name, check = later
        try:
            value = check(row[0])
        except ValueError as error:
            raise ValueError(f"{self.kind.__name__}: {name}: {error}") from None
        record: T = replace(self.record(row[1:]), **{name: value})  # type: ignore[type-var]
        return record

    def _malformed_field(self, row: list[object]) -> str:
        """Name the first malformed field. This runs only on errors, so it may be slow."""
        for name, check, value in zip(self.names, self._checks, row, strict=True):
            try:
                check(value)
            except ValueError:
                return f"{name}: "
        return ""


SHAPES: dict[type, Shape[Any]] = {}


def shape_of(kind: type[T]) -> Shape[T]:
    """Derive the layout of a record class from its annotations. Raises TypeError for one that cannot be encoded."""
    if kind in SHAPES:
        return SHAPES[kind]
    hints = inspect.get_annotations(kind)
    fields = {name: _field_of(hint) for name, hint in hints.items()}
    later = [
        (name, fields.pop(name)) for name, hint in hints.items() if LATER in getattr(hint, "__metadata__", ())
    ]
    if list(fields) != list(hints)[: len(fields)]:
        raise TypeError(f"{kind.__name__}: every field after a LATER field must be LATER too")
    return Shape(kind, later=later, **fields)


def _field_of(hint: Any) -> Field:
    """Return the check for an annotation. In `Annotated[T, function]`, the function is the check."""
    origin = get_origin(hint)
    args = get_args(hint)
    if origin is Annotated:
        if SIGNED in args:
            return integer
        check: Field = args[1] if callable(args[1]) else _field_of(args[0])
        return check
    if origin in (Union, UnionType) and args[1:] == (NoneType,):
        return optional(_field_of(args[0]))
    if origin is Literal:
        return one_of(*args)
    if origin is tuple and len(args) == 2:
        return many(_field_of(args[0])) if args[1] is ... else pair(*map(_field_of, args))
    if origin is Mapping and args[0] is str:
        return mapping(_field_of(args[1]))
    if hint in _SCALARS:
        return _SCALARS[hint]
    if isinstance(hint, type) and issubclass(hint, FrozenStruct):
        return shape_of(hint).record
    raise TypeError(f"a replicated record cannot have a field of type {hint}")


def _fields_getter(names: tuple[str, ...]) -> Callable[[Any], tuple[object, ...]]:
    """Return a function that gives the fields as a tuple, several times faster than dataclasses.astuple."""
    if not names:
        return lambda record: ()
    getter = attrgetter(*names)
    return getter if len(names) > 1 else lambda record: (getter(record),)


def _with_added_field(name: str, row: Convert, size: int) -> Callable[[Any], tuple[object, ...]]:
    """Return a function that puts the field `name` before the `size` older ones, unless it is None."""
    later = attrgetter(name)

    def whole(record: Any) -> tuple[object, ...]:
        value = later(record)
        older: tuple[object, ...] = row(record)
        return older if value is None else (value, *[None] * (size - len(older)), *older)

    return whole


def new_packer() -> Callable[[object], bytes]:
    """Return a function that packs one object. Threads must not share it."""
    packer = msgpack.Packer(default=_plain, unicode_errors="surrogateescape", autoreset=True)
    pack: Callable[[object], bytes] = packer.pack
    return pack


def _plain(value: object) -> object:
    """Convert what msgpack does not know: one of our records, or a mapping other than a dict."""
    shape = SHAPES.get(type(value))
    if shape is not None:
        return shape.row(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise ValueError(f"{type(value).__name__} cannot be encoded")


_pack = new_packer()


def pack(value: object) -> bytes:
    """Encode the version byte and a value, or raise ValueError. Only the event loop's thread may call it."""
    try:
        return _VERSION_BYTE + _pack(value)
    except (ValueError, TypeError, OverflowError) as error:
        _reset()
        raise ValueError(f"cannot be encoded: {error}") from None


def _reset() -> None:
    """Replace the packer after an error, because it may hold half of a value."""
    global _pack
    _pack = new_packer()


def unpack(data: bytes | memoryview, what: str) -> object:
    """Unpack what `pack` wrote. Raises ValueError, naming `what`, for anything else."""
    if not data:
        raise ValueError(f"{what}: no bytes at all")
    if data[0] > VERSION:
        raise NewerFormat(f"{what} of format version {data[0]}; this release knows {VERSION}")
    if data[0] != VERSION:
        raise ValueError(f"{what}: format version {data[0]} is not supported (this release knows {VERSION})")
    return unpack_bare(memoryview(data)[1:], what)


def unpack_bare(data: memoryview | bytes, what: str) -> object:
    """Unpack bytes without a version byte. Raises ValueError like `unpack`."""
    try:
        return msgpack.unpackb(data, unicode_errors="surrogateescape")
    except MALFORMED as error:
        raise ValueError(f"{what}: malformed: {error or type(error).__name__}") from None


def text(value: object) -> str:
    if type(value) is not str:
        raise ValueError("not a text")
    return value


def raw(value: object) -> bytes:
    if type(value) is not bytes:
        raise ValueError("not bytes")
    return value


def flag(value: object) -> bool:
    if type(value) is not bool:
        raise ValueError("not true or false")
    return value


def integer(value: object) -> int:
    """Accept an int, but not a bool."""
    if type(value) is not int:
        raise ValueError("not an integer")
    return value


def unsigned(value: object) -> int:
    """Accept an int from 0 to 2**64 - 1."""
    if type(value) is not int or value < 0 or value > _UNSIGNED_MAX:
        raise ValueError("not an unsigned 64 bit number")
    return value


def risen(value: object) -> int:
    """Accept an unsigned number that leaves room to be incremented within 64 bits."""
    number = unsigned(value)
    if number > _INDEX_MAX:
        raise ValueError("too large a number to count on from")
    return number


def seconds(value: object) -> float:
    """Return a finite float. An int becomes one, so that equal records have equal bytes."""
    if type(value) is int:
        return float(value)
    if type(value) is not float or not math.isfinite(value):
        raise ValueError("not a finite number")
    return value


def free(value: object, depth: int = DEPTH_MAX) -> object:
    """Accept a JSON value: None, bool, int, finite float, str, and lists and maps of these."""
    kind = type(value)
    if kind is str or kind is int or kind is bool or value is None:
        return value
    if kind is float and math.isfinite(value):  # type: ignore[arg-type]
        return value
    if depth == 0:
        raise ValueError(f"nested deeper than {DEPTH_MAX}")
    if isinstance(value, (dict, Mapping)):  # The test for dict is much faster.
        for key, item in value.items():
            if type(key) is not str:
                text(key)
            if type(item) is not str:
                free(item, depth - 1)
        return value
    if isinstance(value, (list, tuple)):
        for item in value:
            free(item, depth - 1)
        return value
    raise ValueError("not a JSON value")


_SCALARS: Final[dict[type, Field]] = {
    str: text,
    bytes: raw,
    bool: flag,
    int: unsigned,
    float: seconds,
    object: free,
}
PLANS.update(
    {
        text: Plan(str),
        raw: Plan(bytes),
        flag: Plan(bool),
        integer: Plan(int),
        unsigned: Plan(UNSIGNED),
        seconds: Plan(FINITE),
        free: Plan(Any, read=free),
    }
)


def optional(field: Field) -> Field:
    """Return a check for the field or None."""

    def check(value: object) -> Any:
        return None if value is None else field(value)

    plan_optional(field, check)
    return check


def one_of(*words: str) -> Field:
    """Return a check for one of these strings."""

    def check(value: object) -> str:
        if type(value) is not str or value not in words:
            raise ValueError(f"not one of {', '.join(words)}")
        return value

    plan_words(words, check)
    return check


def pair(first: Field, second: Field) -> Field:
    """Return a check for a tuple of two."""

    def check(value: object) -> tuple[Any, Any]:
        if type(value) is not list or len(value) != 2:
            raise ValueError("not an array of 2")
        return first(value[0]), second(value[1])

    return check


def many(field: Field) -> Field:
    """Return a check for a tuple of any length."""

    def check(value: object) -> tuple[Any, ...]:
        if type(value) is not list:
            raise ValueError("not an array")
        return tuple([field(item) for item in value])

    plan_many(field, check)
    return check


def mapping(field: Field) -> Field:
    """Return a check for a dict from text to the field."""

    def check(value: object) -> dict[str, Any]:
        if type(value) is not dict:
            raise ValueError("not a map")
        return {text(key): field(item) for key, item in value.items()}

    plan_mapping(field, check)
    return check


def row_decoder(*types: Any) -> Callable[[bytes | memoryview], tuple[Any, ...]]:
    """Return a function that decodes an array with one value of each type."""
    decoder: Any = msgspec.msgpack.Decoder(tuple[types])  # type: ignore[valid-type]
    decode: Callable[[bytes | memoryview], tuple[Any, ...]] = decoder.decode
    return decode


def plan_optional(field: Any, check: Any) -> None:
    """Register the fast path of `optional(field)`."""
    if plan := PLANS.get(field):
        PLANS[check] = Plan(plan.type | None, plan.read, plan.write)


def plan_many(field: Any, check: Any) -> None:
    """Register the fast path of `many(field)`."""
    if plan := PLANS.get(field):
        PLANS[check] = Plan(tuple[plan.type, ...], _convert_each(plan.read), _convert_each(plan.write))  # type: ignore[name-defined]


def plan_mapping(field: Any, check: Any) -> None:
    """Register the fast path of `mapping(field)`."""
    if plan := PLANS.get(field):
        PLANS[check] = Plan(dict[str, plan.type], _each_value(plan.read), _each_value(plan.write))  # type: ignore[name-defined]


def plan_words(words: Sequence[str], check: Any) -> None:
    """Register the fast path of `one_of(*words)`."""
    PLANS[check] = Plan(reduce(or_, (Literal[word] for word in words)))


def plan_record(
    kind: Callable[..., Any],
    row: Callable[[Any], tuple[Any, ...]],
    checks: Sequence[Any],
    check: Any,
    fixed: bool,
) -> Plan | None:
    """Register and return the fast path of a record, or return None if one of its fields has none.

    `fixed` is False if the record has a later field, which shifts the positions in `row`.
    """
    fields = [PLANS[each] for each in checks if each in PLANS]
    if not fields or len(fields) < len(checks) or not (fixed or all(plan.write is None for plan in fields)):
        return None
    read = _record_reader(kind, {at: plan.read for at, plan in enumerate(fields) if plan.read})
    writes = {at: plan.write for at, plan in enumerate(fields) if plan.write}
    is_array = isinstance(kind, type) and issubclass(kind, FrozenStruct) and kind.__struct_config__.array_like
    write = None if is_array and fixed and not writes else _row_writer(row, writes)
    PLANS[check] = plan = Plan(tuple[tuple(plan.type for plan in fields)], read, write)  # type: ignore[misc]
    return plan


def _each_value(convert: Convert | None) -> Convert | None:
    if convert is None:
        return None
    return lambda pairs: {key: None if value is None else convert(value) for key, value in pairs.items()}


def _convert_each(convert: Convert | None) -> Convert | None:
    if convert is None:
        return None
    return lambda values: tuple([None if value is None else convert(value) for value in values])


def _record_reader(kind: Callable[..., Any], converts: Mapping[int, Convert]) -> Convert:
    if not converts:
        return lambda row: kind(*row)
    items = tuple(converts.items())

    def read(row: tuple[Any, ...]) -> Any:
        fields = list(row)
        for at, convert in items:
            if (value := fields[at]) is not None:
                fields[at] = convert(value)
        return kind(*fields)

    return read


def _row_writer(row: Callable[[Any], tuple[Any, ...]], converts: Mapping[int, Convert]) -> Convert:
    if not converts:
        return row
    items = tuple(converts.items())

    def write(record: Any) -> list[Any]:
        fields = list(row(record))
        for at, convert in items:
            if (value := fields[at]) is not None:
                fields[at] = convert(value)
        return fields

    return write

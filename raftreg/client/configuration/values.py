"""Converts the bytes of one key to the type of a field, with msgspec or pydantic.

No error of this module contains the value, which may be a secret.
"""

import contextlib
import functools
import ipaddress
import json
import re
import types
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime, time
from enum import Enum
from pathlib import PurePath
from typing import Annotated, Any, Final, NamedTuple, NewType, Union, get_args, get_origin

import msgspec
import msgspec.inspect

Converter = Callable[[bytes], Any]  # raises ValueError for an invalid value

_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_NONE: Final = ("", "null")
_CONTAINERS: Final = (list, tuple, set, frozenset, dict)
_CONSTRAINTS: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")
# Types that msgspec does not know, and whose constructors parse a string.
_BUILT_FROM_TEXT: Final = (
    PurePath,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
)


def untyped(stored: bytes) -> Any:
    """Return a JSON array or object as a list or dictionary, and anything else as a string."""
    text = _text(stored)
    if text.lstrip().startswith(("[", "{")):
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(text)
    return text


def msgspec_converter(hint: Any) -> Converter | None:
    """Return the converter for a field with this annotation, or None if the type is not supported."""
    try:
        members = _supported_members(hint)
    except RecursionError:  # a type alias that contains itself
        return None
    if members in ([], [types.NoneType]):
        return None
    binary_type = next(filter(_is_binary, map(without_metadata, members)), None)

    def convert(stored: bytes) -> Any:
        if binary_type is None:
            return _convert(_text(stored), members)
        with contextlib.suppress(ValueError):
            value = _convert(_text(stored), members)
            if not isinstance(value, binary_type):
                return value
        return binary_type(stored)  # unchanged, even if it is not text

    return convert


def pydantic_converter(hint: Any, model_config: Mapping[str, Any], *, prefers_none: bool) -> Converter:
    """Return the converter for a field of a pydantic model.

    It only chooses between text and JSON. The model itself converts, so that its validators see the original input.
    With `prefers_none`, `null` and an empty value mean None even if the field also accepts a string.
    """
    import pydantic

    config = pydantic.ConfigDict(
        arbitrary_types_allowed=True,
        strict=bool(model_config.get("strict")),
        regex_engine=model_config.get("regex_engine", "rust-regex"),
    )
    # pydantic rejects a `config` for a type that has its own, but accepts it for a list of that type.
    list_type: Any = types.GenericAlias(list, hint)
    adapter: Any = pydantic.TypeAdapter(list_type, config=config)
    members = plain_members(hint)
    is_binary = all(member in (bytes, pydantic.SecretBytes, types.NoneType) for member in members)

    def is_valid(reading: Any) -> bool:
        try:
            adapter.validate_python([reading])
        except Exception:  # Outside its model, a validator that needs other fields may raise anything.
            return False
        return True

    def convert(stored: bytes) -> Any:
        if is_binary:
            return stored
        usual = untyped(stored)
        if prefers_none and usual in _NONE and types.NoneType in members:
            return None
        for reading in (usual, *_readings(_text(stored))):
            # pydantic would take True for the number 1.
            if isinstance(reading, bool) and bool not in members:
                continue
            if is_valid(reading):
                return reading
        if usual == "" and types.NoneType in members:
            return None
        return usual  # A validator of the model may still accept it. Otherwise the model reports why not.

    return convert


def union_members(hint: Any) -> tuple[Any, ...]:
    """Return the members of a union, or the type itself."""
    return get_args(hint) if get_origin(hint) in (Union, types.UnionType) else (hint,)


def without_metadata(hint: Any) -> Any:
    """Return `int` for `Annotated[int, ...]`."""
    return get_args(hint)[0] if get_origin(hint) is Annotated else hint


def without_alias(hint: Any) -> Any:
    """Return `int` for `Port` after `type Port = int` or `Port = NewType("Port", int)`."""
    if isinstance(hint, NewType):
        return without_alias(hint.__supertype__)
    # Python 3.11 lacks this class, and typing_extensions has its own.
    if type(hint).__name__ == "TypeAliasType":
        with contextlib.suppress(NameError):  # The type may be imported only for type checkers.
            return without_alias(hint.__value__)
    return hint


def plain_members(hint: Any) -> list[Any]:
    """Return the alternatives of a type, without aliases and `Annotated`."""
    members = union_members(without_metadata(without_alias(hint)))
    if members == (hint,):
        return [hint]
    return [one for member in members for one in plain_members(member)]


def type_name(hint: Any) -> str:
    if hint is types.NoneType:
        return "None"
    return hint.__name__ if isinstance(hint, type) else repr(hint).replace("typing.", "")


def _text(stored: bytes) -> str:
    """Decode a value, without the byte order mark that editors add to a file, and the break after a single line."""
    try:
        text = stored.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("expected text in UTF-8") from None
    line = text.removesuffix("\n").removesuffix("\r")
    # Several lines are a file, such as an SSH key, which may be invalid without its final line break.
    return text if "\n" in line else line


def _convert(value: Any, members: list[Any]) -> Any:
    """Convert a text or a part of a JSON value to the first of these types that accepts it."""
    if str in members and isinstance(value, str) and re.fullmatch(r"0\d+", value):
        return value  # As a number, a postal code or an account ID would lose its leading zeros.
    mismatches = _mismatches(value, members)
    for member in members:
        if any(member is mismatch.model for mismatch in mismatches):
            continue
        if member is types.NoneType:
            if value is None or value in _NONE:
                return None
            continue
        if member is int and isinstance(value, str) and (str in members or float in members):
            # msgspec takes "1.0" and "12e3" for integers, but the other member keeps a version or a hash intact.
            with contextlib.suppress(ValueError):
                return int(value)
            continue
        for reading in _readings(value) if isinstance(value, str) else [value]:
            with contextlib.suppress(ValueError, msgspec.ValidationError):
                return _convert_reading(reading, member)
    reasons = "".join(f"; {type_name(model)} has no field {key}" for model, key in mismatches)
    raise ValueError(f"expected {' or '.join(map(type_name, members))}{reasons}")


class _Mismatch(NamedTuple):
    """A model of a union, and a key that it would ignore."""

    model: Any
    key: str


def _mismatches(value: Any, members: list[Any]) -> list[_Mismatch]:
    """Return the models of a union that would ignore a key which belongs to another of its models.

    Models ignore unknown keys, so one whose fields all have defaults would accept any JSON object and lose its data.
    """
    if len(members) == 1:
        return []
    given = untyped(value.encode(errors="replace")) if isinstance(value, str) else value
    if not isinstance(given, dict):
        return []
    models = [(member, keys) for member in members if (keys := _json_keys(member)) is not None]
    known_keys = {key for _, keys in models for key in keys if key in given}
    mismatches = []
    for model, keys in models:
        if ignored_keys := known_keys - keys:
            mismatches.append(_Mismatch(model, min(ignored_keys)))  # One key is enough for the message.
    return mismatches


def _json_keys(hint: Any) -> frozenset[str] | None:
    """Return the keys that a model reads from a JSON object, or None if the type is not a model."""
    plain = without_metadata(hint)
    kind = get_origin(plain) or plain
    return _json_keys_of_class(kind) if isinstance(kind, type) else None


@functools.lru_cache(maxsize=256)  # Inspecting a class is too slow to repeat for each item of a list.
def _json_keys_of_class(kind: type) -> frozenset[str] | None:
    if issubclass(kind, Enum):
        return None  # msgspec cannot inspect all enums.
    keys: set[str] = set()
    if hasattr(kind, "__pydantic_fields__"):
        for name, field in kind.__pydantic_fields__.items():
            aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
            keys.update(key for key in (name, *aliases) if isinstance(key, str))
        return frozenset(keys)
    info: Any = msgspec.inspect.type_info(kind)
    if not hasattr(info, "fields"):
        return None
    keys.update(field.encode_name for field in info.fields)
    if getattr(info, "tag_field", None):
        keys.add(info.tag_field)
    return frozenset(keys)


def _convert_reading(value: Any, hint: Any) -> Any:
    """Convert with msgspec. Containers are taken apart here, so that an item may be spelled like a whole value."""
    container = get_origin(hint)
    if hint in (bytes, bytearray) and isinstance(value, str):
        return hint(value, "utf-8")  # msgspec would expect Base64.
    if hint in (time, datetime) and isinstance(value, str) and re.search(r":|^\d{4}-\d\d-", value):
        return hint.fromisoformat(value)  # msgspec would require a time with seconds.
    if _is_enum_of_floats(hint):
        return hint(msgspec.convert(value, float, strict=False))
    if container not in _CONTAINERS or not get_args(hint):
        return msgspec.convert(value, hint, strict=False, dec_hook=_convert_custom)
    item_types = [_supported_members(item) for item in get_args(hint) if item is not ...]
    if container is dict:
        pairs = msgspec.convert(value, dict).items()
        key_types, value_types = item_types
        return {_convert_item(key, key_types): _convert_item(item, value_types) for key, item in pairs}
    items = msgspec.convert(value, list)
    if len(item_types) == 1:  # also `tuple[int]`, which is often written for `tuple[int, ...]`
        item_types *= len(items)
    return container(_convert_item(item, members) for item, members in zip(items, item_types, strict=True))


def _convert_item(item: Any, members: list[Any]) -> Any:
    """Convert an item of a JSON value. JSON has its own numbers and `null`, so an item keeps its type if it may."""
    if type(item) in members:
        return item
    return _convert(item, members)


def _readings(text: str) -> Iterator[Any]:
    """Yield what a value may mean, the most literal meaning first."""
    yield text
    text = text.strip()
    yield text
    if text.lower() in _BOOLEANS:
        yield _BOOLEANS[text.lower()]
    # `int` and `float` read numbers that are not valid JSON, such as 1_000 and .5.
    parsers: tuple[Callable[[str], Any], ...] = (json.loads, int, float)
    for parse in parsers:
        with contextlib.suppress(ValueError, RecursionError):
            yield parse(text)


def _supported_members(hint: Any) -> list[Any]:
    """Return the alternatives of a type that a value can be converted to, in the order in which to try them."""
    # Keep `Annotated` only if it has constraints for msgspec to check.
    if not any(_is_constraint(one) for one in get_args(hint)):
        hint = without_metadata(hint)
    if without_alias(hint) is not hint:
        return _supported_members(without_alias(hint))
    if hint is object:
        return [Any]
    members = union_members(hint)
    if len(members) == 1:
        return [hint] if _is_supported(hint) else []
    # Every value is a valid string, so `int | str` must try `int` first.
    supported = [one for member in members for one in _supported_members(member)]
    # The order is None, all other types as declared, str, bytes.
    return sorted(supported, key=lambda one: (one is not types.NoneType, one is bytes, one is str))


def _is_constraint(metadata: object) -> bool:
    """Return whether msgspec checks this metadata, which may also be only a description."""
    if not isinstance(metadata, msgspec.Meta):
        return False
    return any(getattr(metadata, name) is not None for name in _CONSTRAINTS)


def _is_supported(hint: Any) -> bool:
    """Return whether a stored value can be converted to this type."""
    if get_origin(hint) in _CONTAINERS:
        # This module converts the items, so one supported member of a union is enough. `...` is that of a tuple.
        return all(_supported_members(item) for item in get_args(hint) if item is not ...)
    if _is_enum_of_floats(hint):
        return True
    try:
        info = msgspec.inspect.type_info(without_metadata(hint))
    except (TypeError, NameError):
        return False
    if isinstance(info, msgspec.inspect.CustomType):
        return _is_pydantic_type(info.cls) or _is_built_from_text(info.cls)
    if isinstance(info, msgspec.inspect.CollectionType | msgspec.inspect.DictType):
        # msgspec converts other collections as a whole, such as `Sequence[int]`.
        return all(_is_supported(item) for item in get_args(without_metadata(hint)) if item is not ...)
    return True


def _convert_custom(hint: Any, value: Any) -> Any:
    """Convert to a type that msgspec does not know."""
    if _is_pydantic_type(hint):
        import pydantic

        return pydantic.TypeAdapter(hint).validate_python(value)
    if _is_built_from_text(hint) and isinstance(value, str):
        return hint(value)
    raise TypeError(f"expected {type_name(hint)}")


def _is_binary(hint: Any) -> bool:
    return hint in (bytes, bytearray) or (_is_pydantic_type(hint) and type_name(hint) == "SecretBytes")


def _is_enum_of_floats(hint: Any) -> bool:
    """msgspec only knows enums of strings and of integers."""
    if not isinstance(hint, type) or not issubclass(hint, Enum):
        return False
    return {type(member.value) for member in hint} in ({float}, {float, int})


def _is_pydantic_type(hint: Any) -> bool:
    return hasattr(get_origin(hint) or hint, "__get_pydantic_core_schema__")


def _is_built_from_text(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, _BUILT_FROM_TEXT)

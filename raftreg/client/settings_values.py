"""Converts the bytes of one key to the type of a field, with msgspec or pydantic.

No error of this module contains the value, which may be a secret.
"""

import contextlib
import ipaddress
import json
import types
from collections.abc import Callable, Iterator
from pathlib import PurePath
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec
import msgspec.inspect

Converter = Callable[[bytes], Any]  # raises ValueError for an invalid value

_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_NONE: Final = ("", "null")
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
    is_optional = types.NoneType in union_members(hint)
    members = [member for member in union_members(hint) if member is not types.NoneType]
    members = [member for member in members if _is_supported(member)]
    if not members:
        return None
    # Every value is a valid string, so `int | str` must try `int` first.
    members.sort(key=lambda member: member in (str, bytes))

    def convert(stored: bytes) -> Any:
        if is_optional and stored.decode("utf-8-sig", "replace").strip() in _NONE:
            return None
        for member in members:
            # msgspec would expect Base64 for these.
            if (binary := without_metadata(member)) in (bytes, bytearray):
                return binary(stored)
            for reading in _readings(stored):
                with contextlib.suppress(msgspec.ValidationError):
                    return msgspec.convert(reading, member, strict=False, dec_hook=_convert_custom)
        raise ValueError(f"expected {type_name(hint)}")

    return convert


def pydantic_converter(hint: Any, *, is_strict: bool) -> Converter:
    """Return the converter for a field of a pydantic model.

    It only chooses between text and JSON. The model itself converts, so that its validators see the original input.
    """
    import pydantic

    config = pydantic.ConfigDict(arbitrary_types_allowed=True, strict=is_strict)
    # pydantic rejects a `config` for a type that has its own, but accepts it for a list of that type.
    list_type: Any = types.GenericAlias(list, hint)
    adapter: Any = pydantic.TypeAdapter(list_type, config=config)
    members = [without_metadata(member) for member in union_members(without_metadata(hint))]
    is_binary = all(member in (bytes, pydantic.SecretBytes, types.NoneType) for member in members)

    def convert(stored: bytes) -> Any:
        if is_binary:
            return stored
        usual = untyped(stored)
        for reading in (usual, *_readings(stored)):
            # pydantic would take True for the number 1.
            if isinstance(reading, bool) and bool not in members:
                continue
            with contextlib.suppress(ValueError, TypeError, AttributeError):
                adapter.validate_python([reading])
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


def type_name(hint: Any) -> str:
    return hint.__name__ if isinstance(hint, type) else repr(hint).replace("typing.", "")


def _text(stored: bytes) -> str:
    """Decode a value, without the byte order mark and the final line break that editors add to a file."""
    try:
        text = stored.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("expected text in UTF-8") from None
    return text.removesuffix("\n").removesuffix("\r")


def _readings(stored: bytes) -> Iterator[Any]:
    """Yield what a value may mean, the most literal meaning first."""
    text = _text(stored)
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


def _is_supported(hint: Any) -> bool:
    try:
        info = msgspec.inspect.type_info(without_metadata(hint))
    except (TypeError, NameError):
        return False
    if isinstance(info, msgspec.inspect.CustomType):
        return _is_pydantic_type(info.cls) or _is_built_from_text(info.cls)
    if isinstance(info, msgspec.inspect.CollectionType | msgspec.inspect.DictType):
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


def _is_pydantic_type(hint: Any) -> bool:
    return hasattr(get_origin(hint) or hint, "__get_pydantic_core_schema__")


def _is_built_from_text(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, _BUILT_FROM_TEXT)

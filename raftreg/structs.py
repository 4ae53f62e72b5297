"""msgspec base classes for records such as commands, queries and table rows.

A msgspec class is defined 40 times faster than a dataclass and instantiated 10 times faster, and a node defines more
than 200 at start-up. `dataclasses.replace`, `fields` and `asdict` also work on them, but `msgspec.structs.replace` is
faster.
"""

from dataclasses import Field, make_dataclass
from functools import cache
from typing import Annotated, Any, ClassVar, Final

from msgspec import Struct

# Markers in the annotations of replicated records, from which `raftreg.state.codec` derives their layout.
SIGNED: Final = "signed"
Signed = Annotated[int, SIGNED]  # A plain `int` must not be negative.
LATER: Final = "later"  # marks a trailing field that a later release added; its default is None


@cache
def _fields_of(kind: type[Struct]) -> dict[str, Field[Any]]:
    as_dataclass: Any = make_dataclass(kind.__name__, kind.__struct_fields__)
    fields: dict[str, Field[Any]] = as_dataclass.__dataclass_fields__
    return fields


class _Fields:
    """A descriptor that builds `__dataclass_fields__` on first access."""

    def __get__(self, record: Struct | None, kind: type[Struct]) -> dict[str, Field[Any]]:
        return _fields_of(kind)


class FrozenStruct(Struct, frozen=True):
    """An immutable, hashable record. Subclasses repeat `frozen=True` for the type checker."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]] = _Fields()  # type: ignore[assignment]


class TableRow(FrozenStruct, frozen=True, gc=False):
    """A record of strings, numbers and their collections. It cannot form cycles, so the GC does not track it."""


class MutableStruct(Struct):
    __dataclass_fields__: ClassVar[dict[str, Field[Any]]] = _Fields()  # type: ignore[assignment]

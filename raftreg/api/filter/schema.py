"""Row schemas: the fields that selectors can name, and the operators that each type supports.

A row is JSON-shaped. An omitted field has the zero value of its type.
"""

from collections.abc import Mapping
from typing import Literal

from raftreg.structs import FrozenStruct

Operator = Literal["Equal", "Not Equal", "In", "Not In", "Is Empty", "Is Not Empty", "Matches", "Not Matches"]


class ScalarField(FrozenStruct, frozen=True):
    """A string, an integer or a boolean."""

    name: Literal["string", "int", "bool"]


class ListField(FrozenStruct, frozen=True):
    """A list of scalars or structs. Selecting a struct field selects it in every element."""

    element: "Kind"


class MapField(FrozenStruct, frozen=True):
    """A map from strings; `Map.key` or `Map["key"]` selects a value."""

    value: "Kind"


class Struct(FrozenStruct, frozen=True):
    """Named fields. A struct itself supports no operator."""

    fields: Mapping[str, "Kind"]


class OptionalFields(Struct, frozen=True):
    """A struct that also supports the map operators, which test whether a field is present."""


Kind = ScalarField | ListField | MapField | Struct

STRING = ScalarField("string")
INT = ScalarField("int")
BOOL = ScalarField("bool")

_EQUALITY: frozenset[Operator] = frozenset({"Equal", "Not Equal"})
_TEXT: frozenset[Operator] = _EQUALITY | {"In", "Not In", "Matches", "Not Matches"}
_EMPTINESS: frozenset[Operator] = frozenset({"Is Empty", "Is Not Empty"})
_CONTAINER: frozenset[Operator] = _EMPTINESS | {"In", "Not In"}
_NONE: frozenset[Operator] = frozenset()


def operators_of(kind: Kind) -> frozenset[Operator]:
    match kind:
        case ScalarField("string"):
            return _TEXT
        case ScalarField():
            return _EQUALITY
        case MapField() | OptionalFields():
            return _CONTAINER
        case ListField(ScalarField()):
            return _CONTAINER
        case ListField():
            return _EMPTINESS
        case Struct():
            return _NONE


def subfield(kind: Kind, name: str) -> Kind | None:
    """Return the kind that `name` selects within a value of `kind`, or None."""
    match kind:
        case Struct(fields):
            return fields.get(name)
        case MapField(value):
            return value
        case ListField(Struct(fields)):
            return fields.get(name)
        case _:
            return None

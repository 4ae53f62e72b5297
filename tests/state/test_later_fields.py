"""Fields added by later releases. Older releases can read records that do not use them."""

from typing import Annotated

import pytest

from raftreg.state import codec
from raftreg.structs import LATER, FrozenStruct


class Part(FrozenStruct, frozen=True):
    name: str


class Grown(FrozenStruct, frozen=True):
    name: str
    second: Annotated[int | None, LATER] = None
    third: Annotated[Part | None, LATER] = None


SHAPE = codec.shape_of(Grown)
ROWS = [["a"], [0, "a"], [["b"], None, "a"], [["b"], 2, "a"]]
RECORDS = [Grown("a"), Grown("a", 0), Grown("a", None, Part("b")), Grown("a", 2, Part("b"))]


def test_later_fields_come_first_and_unused_ones_are_omitted():
    assert codec.pack(ROWS) == codec.pack(RECORDS)
    assert list(map(SHAPE.record, ROWS)) == RECORDS


@pytest.mark.parametrize("row", [["x", "a"], [1, 1, "a"], [None, None, None, "a"], [1, 1]])
def test_malformed_rows_are_reported(row):
    with pytest.raises(ValueError, match=r"^Grown"):
        SHAPE.record(row)

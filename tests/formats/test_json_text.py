"""The fast JSON parser and encoder agree with the standard library."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.errors import Refused
from raftreg.formats.json_text import DecodeError, Number, check_text, json_bytes, parse_json

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@given(VALUES)
def test_encoding_matches_the_standard_library_and_round_trips(value: object) -> None:
    expected = json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    assert expected == json_bytes(value)
    assert value == parse_json(expected)


@pytest.mark.parametrize(
    ("body", "value"),
    [
        (b' {"a":1} more', {"a": 1}),
        (b'"\xff"', "�"),
        (b'"\\ud800"', "\ud800"),
        (b"1" * 5000, float("inf")),
    ],
)
def test_input_that_the_fast_parser_rejects_falls_back(body: bytes, value: object) -> None:
    assert value == parse_json(body)


def test_float_keeps_its_source_text() -> None:
    """Errors quote it as the client wrote it."""
    number = parse_json(b"1.50")
    assert isinstance(number, Number)
    assert number.text == "1.50"


@pytest.mark.parametrize(
    ("body", "where"),
    [
        (b"[1, ]", "']' looking for beginning of value"),
        (b'{"a":1,}', "'}' looking for beginning of object key string"),
    ],
)
def test_errors_use_gos_wording(body: bytes, where: str) -> None:
    with pytest.raises(DecodeError, match=f"invalid character {where}"):
        parse_json(body)


@pytest.mark.parametrize("padding", range(4))
def test_strings_that_span_chunks_do_not_count_as_structure(padding: int) -> None:
    strings = b" " * padding + b'["' + b'[,\\"' * 20_000 + b'",'
    assert check_text(strings + b"[]]", 10, 2)
    with pytest.raises(Refused, match="too many objects and arrays"):
        check_text(strings + b"[[]]]", 10, 2)

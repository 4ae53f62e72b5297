"""The msgspec fast path is equivalent to the field-by-field codec."""

from unittest.mock import patch

import msgpack
from hypothesis import given
from hypothesis import strategies as st

from raftreg.errors import NewerFormat
from raftreg.state import codec, wire
from raftreg.state.commands import Command, WriteRequest
from raftreg.state.wire import decode_request, encode_request
from tests.state.test_commands import all_commands

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=3)
    | st.binary(max_size=3)
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(max_size=3) | st.integers(0, 3), inner, max_size=2)
    ),
    max_leaves=5,
)


def field_by_field(data: bytes) -> object:
    """The decoded request, or a marker that it was rejected."""
    with patch.object(wire, "_fast_reader", side_effect=KeyError):
        return outcome(data)


def outcome(data: bytes) -> object:
    """The request with its types (1 equals True), or a marker that it was rejected."""
    try:
        return repr(decode_request(data))
    except (ValueError, NewerFormat) as error:
        return str(error)


@given(all_commands)
def test_both_codecs_encode_the_same_bytes(command: Command) -> None:
    """These bytes are stored in Raft logs and sent to other nodes."""
    request = WriteRequest(bytes(16), 7, command)
    with patch.object(wire, "_encode", side_effect=TypeError):
        expected = encode_request(request)
    assert expected == encode_request(request)
    assert field_by_field(expected) == outcome(expected)


@given(all_commands, st.data())
def test_both_codecs_accept_and_reject_the_same_input(command: Command, data: st.DataObject) -> None:
    """Replaces one value of a row, at any depth."""
    row = codec.unpack(encode_request(WriteRequest(bytes(16), 7, command)), "request")
    place = row
    while True:
        at = data.draw(st.integers(0, len(place) - 1))
        if not (isinstance(place[at], list) and place[at] and data.draw(st.booleans())):
            break
        place = place[at]
    place[at] = data.draw(VALUES)
    changed = b"\x01" + msgpack.packb(row, unicode_errors="surrogateescape")
    assert field_by_field(changed) == outcome(changed)

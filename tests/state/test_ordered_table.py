"""The ordered table behaves like a sorted dict, and readers get stable views."""

from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.state import ordered_table
from raftreg.state.kv import Keys
from raftreg.state.ordered_table import ChunkedSequence, OrderedTable

PREFIXES = (b"", b"\x00", b"a", b"ab", b"\xff", b"\xff\xff")
names = st.one_of(
    st.binary(max_size=2), st.sampled_from([b"a", b"ab", b"abc", b"a/b", b"a/b/c", b"\xff\xff"])
)


@dataclass(frozen=True)
class Row:
    """A minimal row."""

    name: bytes
    modify_index: int


steps = st.one_of(
    st.tuples(st.just("put"), names),
    st.tuples(st.just("remove"), names),
    st.tuples(st.sampled_from(["under", "remove_under"]), st.sampled_from(PREFIXES)),
    st.tuples(st.sampled_from(["replace", "remove_all"]), st.sampled_from(PREFIXES), st.integers(1, 2)),
)


@settings(max_examples=300, deadline=None)
@given(st.lists(steps, max_size=60))
def test_table_matches_a_sorted_dict_and_isolates_readers(script: list[tuple[str, bytes, int]]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ordered_table, "BLOCK_MAX", 4)
        table: OrderedTable[Row] = OrderedTable()
        simple: dict[bytes, Row] = {}
        taken = []
        for index, (what, name, *step) in enumerate(script, 1):
            below = sorted(key for key in simple if key.startswith(name))
            some = below[:: step[0]] if step else []  # all names below the prefix, or every other one
            if what == "put":
                simple[name] = Row(name, index)
                table.put(name, simple[name])
            elif what == "remove" and name in simple:
                assert simple.pop(name) == table.remove(name)
            elif what == "replace":
                simple |= {key: Row(key, index) for key in some}
                table.replace(some, lambda old, index=index: [Row(row.name, index) for row in old])  # type: ignore[misc]
            elif what == "remove_all":
                assert [simple.pop(key) for key in some] == table.remove_all(some)
            elif what != "remove":
                found = table.under(name) if what == "under" else table.remove_under(name)
                taken.append((found, [simple[key] for key in below]))
                if what == "remove_under":
                    simple = {key: row for key, row in simple.items() if key not in below}
            assert (len(simple), simple.get(name)) == (len(table), table.get(name))
        taken.append((table.under(b""), [simple[key] for key in sorted(simple)]))
        for found, rows in taken:
            assert rows == list(found.rows)
            assert [row.name for row in rows] == list(found.names)
            assert max((row.modify_index for row in rows), default=0) == found.newest


@given(st.lists(st.lists(st.integers(), max_size=4), max_size=4), st.integers(-9, 9), st.integers(-9, 9))
def test_chunks_behave_as_one_sequence(lists: list[list[int]], start: int, stop: int) -> None:
    whole = [number for each in lists for number in each]
    pieces = ChunkedSequence(lists)
    assert whole == pieces
    assert (len(whole), whole[start:stop], whole[::2]) == (len(pieces), pieces[start:stop], pieces[::2])
    for place in range(-len(whole), len(whole)):
        assert whole[place] == pieces[place]
    with pytest.raises(IndexError):
        pieces[len(whole)]


@given(st.sets(names, max_size=30), st.sampled_from([b"", b"/", b"b", b"\xff", b"ab"]), st.integers(1, 5))
def test_separator_listing_yields_each_prefix_once_in_order(
    keys: set[bytes], separator: bytes, size: int
) -> None:
    ordered = sorted(keys)
    lists = [ordered[begin : begin + size] for begin in range(0, len(ordered), size)]
    cut = dict.fromkeys(
        name[: name.index(separator) + len(separator)] if separator and separator in name else name
        for name in ordered
    )
    found = Keys(ChunkedSequence(lists), 0, separator)
    assert [name.decode("utf-8", "surrogateescape") for name in cut] == list(found)
    assert bool(keys) == bool(found)

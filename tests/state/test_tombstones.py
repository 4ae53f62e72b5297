"""Tombstones, compared with a plain list."""

from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.state import tombstones
from raftreg.state.tombstones import Tombstones

NAMES = [bytes((first, second)) for first in b"\0a\xff" for second in b"\0ab\xff"]
PREFIXES = (b"", b"\0", b"a", b"ab", b"b", b"\xff", b"\xff\xff")
STEPS = st.tuples(
    st.sampled_from(["bury", "bury_sorted", "forget", "restore"]),
    st.lists(st.sampled_from(NAMES), unique=True),
    st.integers(0, 1),  # A transaction has several steps with one index.
)


@settings(derandomize=True, max_examples=400)
@given(st.integers(0, 10), st.integers(0, 3), st.integers(1, 3), st.lists(STEPS, max_size=12))
def test_bulk_deletion_equals_deleting_one_by_one(size_max, few, runs_max, steps):
    table, rows, floor, index = Tombstones(size_max), [], 0, 1
    with mock.patch.multiple(tombstones, _HASHED_MAX=few, _RECENT_COUNT=few, _RUNS_MAX=runs_max):
        for verb, names, later in steps:
            index += later
            held, before = table.hold(), rows
            if verb == "restore":
                table = Tombstones(size_max, table.floor, table.rows())
            elif verb == "bury_sorted":
                names = sorted(set(names) - dict(rows).keys())
                table.add_sorted(names, index)
                rows = rows + [(name, index) for name in names]
            elif names:
                rows = [row for row in rows if row[0] != names[0]]
                if verb == "bury":
                    table.add(names[0], index)
                    rows.append((names[0], index))
                else:
                    table.forget(names[0])
            while len(rows) > size_max:
                floor = rows.pop(0)[1]
            assert (before, rows, floor) == (list(held), table.rows(), table.floor)
            assert [dict(rows).get(name, floor) for name in NAMES] == list(map(table.index, NAMES))
            assert [
                max((at for name, at in rows if name.startswith(prefix)), default=0) for prefix in PREFIXES
            ] == list(map(table.newest_under, PREFIXES))
            for prefix in PREFIXES:
                for since in (0, index - 1, index):
                    assert max(since, table.newest_under(prefix)) == table.newest_since(prefix, since)

"""Diffs of values are those of difflib, and stay correct when their work is cut short."""

import difflib
import random

from raftreg.cli.kv import value_diff


def lines(marks, diff):
    return [line[1:] for line in diff if line[:1] in marks]


def test_hunks_equal_those_of_difflib():
    rng = random.Random(1)
    for _ in range(200):
        old = [b"%d" % rng.randrange(20) for _ in range(rng.randrange(30))]
        new = [line if rng.random() < 0.9 else b"x" for line in old if rng.random() < 0.9]
        expected = list(difflib.diff_bytes(difflib.unified_diff, old, new, lineterm=b""))[2:]
        assert expected == list(value_diff.value_differences(b"\n".join(old), b"\n".join(new)))


def test_beyond_the_budget_the_rest_is_shown_as_replaced(monkeypatch):
    monkeypatch.setattr(value_diff, "_STEPS_MAX", 1000)
    old = [b"%d" % number for number in range(100)]
    new = [line if number % 2 else b"x" + line for number, line in enumerate(old)]
    diff = list(value_diff.value_differences(b"\n".join(old), b"\n".join(new)))
    assert (old, new) == (lines(b" -", diff), lines(b" +", diff))
    assert 0 < len(lines(b" ", diff)) < 10

"""Unified diffs of the values of keys, in bounded time."""

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final

# difflib needs quadratic time or more. After this many steps, about a second, the rest is shown as replaced.
_STEPS_MAX: Final = 3_000_000


def is_text(content: bytes) -> bool:
    return b"\0" not in content and content.decode("utf-8", "ignore").encode() == content


def value_differences(old: bytes | None, new: bytes | None) -> Iterator[bytes]:
    """Yield the hunks of a unified diff, and a line for each difference that hunks cannot show. None is no key."""
    before = old or b""
    after = new or b""
    if before == after:
        if old != new:
            yield b"the key was deleted" if new is None else b"the key was created with an empty value"
    elif not is_text(before) or not is_text(after):
        yield b"binary values differ: %d and %d bytes" % (len(before), len(after))
    else:
        yield from _hunks(_lines(before), _lines(after))
        if before and after and before.endswith(b"\n") != after.endswith(b"\n"):
            yield b"the final newline was " + (b"added" if after.endswith(b"\n") else b"removed")


def _lines(content: bytes) -> list[bytes]:
    return content.removesuffix(b"\n").split(b"\n") if content else []


def _hunks(old: Sequence[bytes], new: Sequence[bytes]) -> Iterator[bytes]:
    for group in _matcher(old, new).get_grouped_opcodes():
        first = group[0]
        last = group[-1]
        yield b"@@ -%s +%s @@" % (_range(first[1], last[2]), _range(first[3], last[4]))
        for tag, old_start, old_end, new_start, new_end in group:
            yield from ((b" " if tag == "equal" else b"-") + line for line in old[old_start:old_end])
            if tag != "equal":
                yield from (b"+" + line for line in new[new_start:new_end])


def _range(start: int, end: int) -> bytes:
    return b"%d" % end if end - start == 1 else b"%d,%d" % (start + (end > start), end - start)


def _matcher(old: Sequence[bytes], new: Sequence[bytes]) -> Any:
    import difflib  # imported late for faster startup

    matcher: Any = difflib.SequenceMatcher(None, old, new)
    find = matcher.find_longest_match
    steps_left = _STEPS_MAX
    # A search visits each line of the old range, and each place where the new text has that line.
    steps = [0, *accumulate(1 + len(matcher.b2j.get(line, ())) for line in old)]

    def find_within_budget(old_start: int, old_end: int, new_start: int, new_end: int) -> Any:
        nonlocal steps_left
        if (cost := steps[old_end] - steps[old_start]) > steps_left:
            return old_start, new_start, 0
        steps_left -= cost
        return find(old_start, old_end, new_start, new_end)

    matcher.find_longest_match = find_within_budget
    return matcher

"""Checks blocking queries: they miss no change and do not return early without one."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from raftreg.checkers.history import Change, WatchedRead

WAKE_TIMEOUT_S = 0.5


@dataclass(frozen=True, slots=True)
class WatchFault:
    """`kind` is missed, late, needless or wrong. `change` is what the response should have shown, if any."""

    kind: str
    watch: WatchedRead
    change: Change | None = None

    def __str__(self) -> str:
        return f"{self.kind}: {self.watch}" + (f"\n  {self.change}" if self.change else "")


def check(
    watches: Iterable[WatchedRead], changes: Iterable[Change], patience_s: float = WAKE_TIMEOUT_S
) -> list[WatchFault]:
    """Return all violations, in the order of `watches`. `changes` lists what each node applied, in order.

    missed     returned nothing new, although the node applied a change over `patience_s` earlier
    late       returned a change more than `patience_s` after the node applied it
    needless   returned before the timeout with nothing new
    wrong      the value does not match the response's index, or no change has that index
    """
    applied: defaultdict[tuple[str, str], list[Change]] = defaultdict(list)
    for change in changes:
        applied[change.node, change.key].append(change)
    faults = []
    for watch in watches:
        fault = _first_violation(watch, applied[watch.node, watch.key], patience_s)
        if fault is not None:
            faults.append(fault)
    return faults


def _first_violation(watch: WatchedRead, changes: list[Change], timeout_s: float) -> WatchFault | None:
    """Return the first violation of one query. `changes` must be sorted by index and time."""
    next_change = bisect_right(changes, watch.after, key=lambda change: change.index)
    news = changes[next_change] if next_change < len(changes) else None
    if watch.index <= watch.after:
        if news is not None and news.at_s + timeout_s < watch.returned_s:
            return WatchFault("missed", watch, news)
        if watch.returned_s < watch.invoked_s + watch.wait_s:
            return WatchFault("needless", watch)
        return None
    current = bisect_right(changes, watch.index, key=lambda change: change.index) - 1
    observed = changes[current] if current >= 0 else None
    if news is None or observed is None or observed.index <= watch.after:
        return WatchFault("needless", watch)
    if observed.value != watch.value or observed.at_s > watch.returned_s:
        return WatchFault("wrong", watch, observed)
    if watch.returned_s > max(news.at_s, watch.invoked_s) + timeout_s:
        return WatchFault("late", watch, news)
    return None

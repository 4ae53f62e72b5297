"""Checks mutual exclusion: no two sessions hold a lock at once, and fencing tokens only increase.

A session definitely holds a lock from the acquire response until it sends the release or could have expired. An acquire
without a response proves nothing, so it is not a `Hold`.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter

from raftreg.checkers.history import Operation


@dataclass(frozen=True, slots=True)
class Hold:
    """An interval, ending at `until_s`, in which `session` definitely held `lock`.

    `acquired` and `released` are the calls that bound it. `fence` is the fencing token, if known. `taken` means that
    the release was rejected as if the session did not hold the lock, although the session was definitely alive.
    """

    lock: str
    session: str
    acquired: Operation
    until_s: float
    fence: int | None = None
    released: Operation | None = None
    taken: bool = False

    @property
    def since_s(self) -> float:
        return self.acquired.ended_s

    @property
    def calls(self) -> tuple[Operation, ...]:
        """The calls that began and ended the period."""
        return (self.acquired,) if self.released is None else (self.acquired, self.released)


@dataclass(frozen=True, slots=True)
class Guarded:
    """One accepted write that only the holder of `lock` may make."""

    lock: str
    session: str
    call: Operation


@dataclass(frozen=True, slots=True)
class LockFault:
    """`kind` is shared, taken, fence or unguarded; `calls` show the fault."""

    kind: str
    text: str
    calls: tuple[Operation, ...]

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}"


def check(holds: Iterable[Hold], guarded: Iterable[Guarded] = ()) -> list[LockFault]:
    """Return all violations, grouped by lock.

    shared      two sessions definitely held a lock at the same time
    taken       a holder's release was rejected
    fence       a later holder's fencing token is not greater
    unguarded   a guarded write was accepted while another session held the lock throughout
    """
    held: defaultdict[str, list[Hold]] = defaultdict(list)
    for hold in holds:
        held[hold.lock].append(hold)
    writes: defaultdict[str, list[Guarded]] = defaultdict(list)
    for write in guarded:
        writes[write.lock].append(write)
    faults = []
    for lock in sorted(held):
        mine = sorted(held[lock], key=attrgetter("since_s"))
        faults += _overlapping_holds(mine) + _stolen_locks(mine) + _fences(mine)
        faults += _unguarded_writes(mine, writes[lock])
    return faults


def _overlapping_holds(holds: list[Hold]) -> list[LockFault]:
    """Find overlapping holds. `holds` must be sorted by start time."""
    faults = []
    longest: Hold | None = None  # the one that ends last, among those that began earlier
    for hold in holds:
        if longest is not None and longest.session != hold.session and hold.since_s < longest.until_s:
            end = min(longest.until_s, hold.until_s)
            if hold.since_s < end:
                text = (
                    f"two sessions held {hold.lock} for {(end - hold.since_s) * 1000:.1f} ms at the same time"
                )
                faults.append(LockFault("shared", text, (*longest.calls, *hold.calls[1:], hold.acquired)))
        if longest is None or hold.until_s > longest.until_s:
            longest = hold
    return faults


def _stolen_locks(holds: list[Hold]) -> list[LockFault]:
    return [
        LockFault("taken", f"{hold.lock} was taken from the session that held it", hold.calls)
        for hold in holds
        if hold.taken
    ]


def _fences(holds: list[Hold]) -> list[LockFault]:
    """Compare each token with the greatest one issued before its lock was requested."""
    fenced = [hold for hold in holds if hold.fence is not None]
    by_invocation = sorted(fenced, key=lambda hold: hold.acquired.invoked_s)
    faults = []
    position = 0
    greatest: Hold | None = None
    for hold in by_invocation:
        while position < len(fenced) and fenced[position].since_s < hold.acquired.invoked_s:
            other = fenced[position]
            if greatest is None or (other.fence or 0) > (greatest.fence or 0):
                greatest = other
            position += 1
        fence = hold.fence or 0
        if greatest is not None and greatest.session != hold.session and fence <= (greatest.fence or 0):
            text = f"token {hold.fence} of {hold.lock} after {greatest.fence}"
            faults.append(LockFault("fence", text, (greatest.acquired, hold.acquired)))
    return faults


def _unguarded_writes(holds: list[Hold], writes: list[Guarded]) -> list[LockFault]:
    """Check each write against the earlier holds. Only the two that end last matter."""
    faults = []
    position = 0
    last_ending: list[Hold] = []  # the one that ends last, and the last one of another session
    for write in sorted(writes, key=lambda each: each.call.invoked_s):
        while position < len(holds) and holds[position].since_s < write.call.invoked_s:
            last_ending = _two_longest([*last_ending, holds[position]])
            position += 1
        for hold in last_ending:
            if hold.session != write.session and write.call.ended_s < hold.until_s:
                text = f"a write under {write.lock} was accepted from a session that did not hold it"
                faults.append(LockFault("unguarded", text, (*hold.calls, write.call)))
                break
    return faults


def _two_longest(holds: list[Hold]) -> list[Hold]:
    ordered = sorted(holds, key=attrgetter("until_s"), reverse=True)
    others = [hold for hold in ordered if hold.session != ordered[0].session]
    return [ordered[0], *others[:1]]

"""Counts the rights that requests lacked, so that a cluster can be closed without surprises."""

from typing import Final

from raftreg.clock import Clock
from raftreg.runtime.redaction import redact
from raftreg.structs import MutableStruct

KNOWN_TOKEN: Final = "a token that exists"  # what a client with an unknown or expired one lacks
ROWS_MAX: Final = 1000  # beyond it the oldest are dropped


class MissingRight(MutableStruct):
    """A right that a token or a client lacked. `who` is a description, or the address of a client without a token.

    `last_s` is the wall clock time.
    """

    who: str
    accessor: str
    needs: str
    count: int
    last_s: float


class MissingRights:
    """What this node refused, or will refuse in the mode deny."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._rows: dict[tuple[str, str, str], MissingRight] = {}
        self._together: dict[
            tuple[str, str, tuple[str, ...]], list[MissingRight]
        ] = {}  # rows that were noted at once

    def note(self, who: str, accessor: str, needs: tuple[str, ...]) -> None:
        """Count missing rights. Filtered reads do that each time, so it must cost little."""
        now, key = self._clock.wall(), (who, accessor, needs)
        rows = self._together.get(key)
        if rows is None:
            rows = [self._row(who, accessor, need) for need in needs]
            if len(self._together) >= ROWS_MAX:
                self._together.clear()
            self._together[key] = rows
        for row in rows:
            row.count += 1
            row.last_s = now

    def _row(self, who: str, accessor: str, need: str) -> MissingRight:
        who, need = redact(who), redact(need)
        row = self._rows.get((who, accessor, need))
        if row is None:
            row = self._rows[who, accessor, need] = MissingRight(who, accessor, need, 0, 0.0)
            if len(self._rows) > ROWS_MAX:
                del self._rows[next(iter(self._rows))]
                self._together.clear()
        return row

    def rows(self) -> list[MissingRight]:
        """Return all, the latest first."""
        return sorted(self._rows.values(), key=lambda row: row.last_s, reverse=True)

    def clear(self) -> None:
        """Forget all."""
        self._rows.clear()
        self._together.clear()

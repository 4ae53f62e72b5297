"""Counts the instances that are silent: a missed heartbeat or a failed probe made them critical.

The count is derived from the check records, so it is the same on all nodes and is not part of a snapshot.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from typing import Final

from raftreg.model import SILENT_SINCE, Check
from raftreg.state.changes import fold
from raftreg.state.host import Host
from raftreg.state.index_times import Times
from raftreg.structs import FrozenStruct

HOLD_PERCENT: Final = 30.0  # the default of the setting hold-removals-above
SILENT_MIN: Final = 10  # fewer silent instances never suspend removals
WINDOW_S: Final = 3600.0  # an instance that has been silent for longer does not count
LONG_AGO_MS: Final = 1  # the mark of a silent check that never counts, whatever the clock says


class RemovalHold(FrozenStruct, frozen=True):
    """So many instances are silent that DeregisterCriticalServiceAfter is suspended."""

    silent: int
    monitored: int

    @property
    def text(self) -> str:
        return f"{self.silent} of {self.monitored} instances are silent: none is deregistered"

    def json(self) -> dict[str, object]:
        return {"Silent": self.silent, "Instances": self.monitored, "Text": self.text}


def is_monitored(check: Check) -> bool:
    """Return whether the check belongs to an instance and has a TTL or a probe."""
    return check.probe is not None and check.probe.kind != "alias" and bool(check.service_id)


def mark_of(check: Check, name: str) -> int:
    """Return the value of a mark (see `raftreg.state.outages`), or 0 if the check does not have it."""
    value = check.definition.get(name) if check.definition and check.probe is not None else None
    return value if isinstance(value, int) else 0


class SilenceIndex:
    """The number of instances with a TTL or probe, and the times at which the silent ones failed."""

    def __init__(self) -> None:
        self.monitored = 0
        # (folded node name, service ID) -> check ID -> time in milliseconds since the epoch.
        self._silent_checks: dict[tuple[str, str], dict[str, int]] = {}
        # The latest of these times for each instance, sorted.
        self._times: list[int] = []

    def update(self, host: Host, old: Check | None, new: Check | None) -> None:
        """Account for a check that was added to the host, replaced or removed."""
        if old is not None and not is_monitored(old):
            old = None
        if new is not None and not is_monitored(new):
            new = None
        if old is None or new is None or old.service_id != new.service_id:
            if old is not None and _is_only_monitored(host, old):
                self.monitored -= 1
            if new is not None and _is_only_monitored(host, new):
                self.monitored += 1
        if old is not None and mark_of(old, SILENT_SINCE):
            self._set(old, 0)
        if new is not None and (since := mark_of(new, SILENT_SINCE)):
            self._set(new, since)

    def remove_instance(self, checks: Sequence[Check]) -> None:
        """Account for the removal of an instance with all of its checks."""
        self.monitored -= any(map(is_monitored, checks))
        for check in checks:
            if is_monitored(check) and mark_of(check, SILENT_SINCE):
                self._set(check, 0)

    def silent(self, wall_s: float, times: Times | None = None) -> int:
        """Return how many instances went silent within WINDOW_S before that time, and still are.

        `times` corrects the marks of a clock that was ahead, which would otherwise count until their date.
        """
        begin_ms = _window_begin_ms(wall_s)
        end = len(self._times)
        if times is not None and end and times.corrected(self._times[-1]) < begin_ms:
            end = bisect_right(self._times, times.now)
        return end - bisect_left(self._times, begin_ms, hi=end)

    def counted(self, wall_s: float) -> Iterator[list[tuple[str, str, int]]]:
        """Yield (node, check ID, mark) of the checks of each silent instance, or [] if it counts no longer."""
        begin_ms = _window_begin_ms(wall_s)
        for key in list(self._silent_checks):
            checks = self._silent_checks.get(key, {})
            counts = max(checks.values(), default=0) >= begin_ms
            yield [(key[0], check_id, since) for check_id, since in checks.items()] if counts else []

    def hold(self, wall_s: float, percent: float | None, times: Times | None = None) -> RemovalHold | None:
        """Return the hold if more than `percent` of the monitored instances are silent. None disables it."""
        silent = self.silent(wall_s, times)
        if percent is None or silent < SILENT_MIN or silent * 100 <= percent * self.monitored:
            return None
        return RemovalHold(silent, self.monitored)

    def _set(self, check: Check, since: int) -> None:
        key = fold(check.node), check.service_id
        checks = self._silent_checks.pop(key, {})
        if checks:
            del self._times[bisect_left(self._times, max(checks.values()))]
        if since:
            checks[check.id] = since
        else:
            del checks[check.id]
        if checks:
            self._silent_checks[key] = checks
            insort(self._times, max(checks.values()))


def _window_begin_ms(wall_s: float) -> float:
    return max((wall_s - WINDOW_S) * 1000, LONG_AGO_MS + 1)


def _is_only_monitored(host: Host, check: Check) -> bool:
    """Return whether the instance has no other check with a TTL or probe."""
    return not any(other.id != check.id and is_monitored(other) for other in host.checks_of(check.service_id))

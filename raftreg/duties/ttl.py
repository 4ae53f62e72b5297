"""The leader's deadlines for TTL checks. No I/O: the time is passed in."""

import heapq
from typing import Final, NamedTuple

from raftreg.duties.deadlines import AT_ONCE_MAX, Deadlines, Key
from raftreg.model import Check
from raftreg.runtime import SYNC_SERVICE
from raftreg.state.changes import fold
from raftreg.state.commands import CheckUpdate
from raftreg.state.outages import TTL_EXPIRED
from raftreg.structs import MutableStruct

OUTPUT_SYNC_S: Final = 300.0  # delay before an output-only change is written to the Raft log
REASON_SYNC_S: Final = 10.0  # the same for a failing check, if its new output has stayed the same for so long
RETRY_S: Final = 0.5
_REMAINING_S_MIN: Final = 1.0  # after a handover, for the heartbeats that the election has delayed


class RemainingTTL(NamedTuple):
    """The time that a silent check had left at the previous leader."""

    node: str
    check_id: str
    modify_index: int
    seconds: float


class _WatchedCheck(MutableStruct):
    """A check as it was last seen, with the output of its last heartbeat."""

    check: Check
    output: str
    output_due: float | None = None  # when to write an output that is not in the Raft log yet
    output_since: float = 0.0


class TTLChecks:
    def __init__(self) -> None:
        self._watched: dict[Key, _WatchedCheck] = {}
        self._deadlines = Deadlines()
        self._expiring: set[Key] = set()  # checks whose expiration is being committed
        # The deadlines of the checks that have had no heartbeat since this node became the leader.
        self._silent: dict[Key, float] = {}

    def clear(self) -> None:
        self._silent.clear()
        self._watched.clear()
        self._deadlines.clear()
        self._expiring.clear()

    def see(self, check: Check, now: float) -> None:
        """Track a new or changed check. Restarts its TTL, unless the change was its expiration."""
        key = key_of(check)
        if check.probe is None or check.probe.kind != "ttl":
            self.forget(key)
            return
        self._expiring.discard(key)
        self._silent.pop(key, None)
        self._watched[key] = _WatchedCheck(check, check.output)
        if check.status == "critical" and check.output.startswith(TTL_EXPIRED):
            self._deadlines.drop(key)
        else:
            self._deadlines.set(key, now + check.probe.ttl_s)

    def inherit(self, check: Check, now: float) -> None:
        """Track a check that has not changed since `now`, when this node became the leader.

        That may be seconds ago. The check is silent unless a heartbeat has arrived meanwhile, whose deadline stays.
        """
        key = key_of(check)
        if key in self._watched and self._watched[key].check.modify_index == check.modify_index:
            return
        had_heartbeat = key in self._watched
        self.see(check, now)
        due = self._deadlines.due(key)
        if due is not None and not had_heartbeat:
            self._silent[key] = due

    def restart(self, now: float) -> None:
        """Give every tracked check a full TTL."""
        for watched in list(self._watched.values()):
            self.see(watched.check, now)

    @property
    def has_silent(self) -> bool:
        return bool(self._silent)

    def remaining_of_silent(self, at: float, count_max: int) -> list[RemainingTTL]:
        """Return the time that the silent checks had left at a moment, for those that expire first."""
        keys = heapq.nsmallest(count_max, self._silent, key=lambda key: self._silent[key])
        return [
            RemainingTTL(*key, self._watched[key].check.modify_index, self._silent[key] - at) for key in keys
        ]

    def shorten(self, remaining: RemainingTTL, now: float) -> None:
        """Continue the previous leader's deadline, if the check is unchanged and still silent."""
        key = (remaining.node, remaining.check_id)
        if key in self._silent and self._watched[key].check.modify_index == remaining.modify_index:
            self._silent[key] = min(self._silent[key], now + max(remaining.seconds, _REMAINING_S_MIN))
            self._deadlines.set(key, self._silent[key])

    def forget(self, key: Key) -> None:
        self._silent.pop(key, None)
        self._watched.pop(key, None)
        self._deadlines.drop(key)
        self._expiring.discard(key)

    def refresh(self, check: Check, output: str, now: float) -> CheckUpdate | None:
        """Handle a heartbeat that leaves the status unchanged. Return a command if one must be written.

        That is the case if a changed output is due to be written, or if an expiration is in flight, which would
        otherwise override the heartbeat.
        """
        key = key_of(check)
        watched = self._watched.get(key)
        if watched is None or watched.check is not check:
            self.see(check, now)
            watched = self._watched.get(key)
        if watched is None or check.probe is None:
            return None
        self._deadlines.set(key, now + check.probe.ttl_s)
        self._silent.pop(key, None)
        if output != watched.output:
            watched.output = output
            watched.output_since = now
        is_lasting_failure = check.status != "passing" and now - watched.output_since >= REASON_SYNC_S
        if key in self._expiring:
            return CheckUpdate(check.node, check.id, check.status, output)
        if output == check.output:
            watched.output_due = None
        elif is_lasting_failure or check.service_name == SYNC_SERVICE:
            # Operators read here why an instance or a Kubernetes sync fails, so an outdated output would mislead.
            return CheckUpdate(check.node, check.id, check.status, output, check.modify_index)
        elif watched.output_due is None:
            watched.output_due = now + OUTPUT_SYNC_S
        elif watched.output_due <= now:
            watched.output_due = None
            return CheckUpdate(check.node, check.id, check.status, output, check.modify_index)
        return None

    def take_due(self, now: float) -> list[tuple[Key, CheckUpdate]]:
        """Return the commands that expire the due checks; at most AT_ONCE_MAX."""
        due: list[tuple[Key, CheckUpdate]] = []
        for key in self._deadlines.take_due(now, AT_ONCE_MAX):
            watched = self._watched[key]
            check = watched.check
            output = _expiry_output(watched.output)
            due.append((key, CheckUpdate(check.node, check.id, "critical", output, check.modify_index)))
            self._expiring.add(key)
        return due

    def retry(self, key: Key, now: float) -> None:
        """Schedule a retry after a failed expiration, unless a heartbeat has set a new deadline."""
        self._expiring.discard(key)
        if key in self._watched and key not in self._deadlines:
            self._deadlines.set(key, now + RETRY_S)

    def next_due(self) -> float | None:
        """Return a lower bound on the next deadline."""
        return self._deadlines.next_due()


def key_of(check: Check) -> Key:
    """Return a check's case-folded node name and its id."""
    return fold(check.node), check.id


def _expiry_output(output: str) -> str:
    """Return the output for an expired check, without nesting an earlier expiration message."""
    if not output or output.startswith(TTL_EXPIRED):
        return output or TTL_EXPIRED
    return f"{TTL_EXPIRED} (last output before timeout follows): {output}"

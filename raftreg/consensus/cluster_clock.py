"""Cluster time: the one source of the time for log entries, tokens and logins.

It is this node's wall clock while that is within TOLERANCE_S of the median of the voters' clocks, and the median
otherwise. The median is carried forward on the monotonic clock. So a jump of the wall clock has no effect, not even
before the next measurement, and the time stays right while no majority is reachable or its clocks disagree.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftreg.clock import Clock
from raftreg.consensus import Consensus, VoterClocks
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration

log = logging.getLogger(__name__)

TOLERANCE_S: Final = 5.0
# Two clocks cannot outvote each other. If they differ by more than this, they confirm nothing.
DISAGREEMENT_S: Final = 30.0
_NO_TIME_ERROR: Final = (
    "The time is unknown, because no majority of the voters agrees on it. Try again, or compare the "
    "clocks with `raftreg doctor`."
)


class ClusterClock:
    """A `raftreg.clock.Clock` whose `wall` is cluster time. `local` is the clock of the host.

    `is_confirmed` is False until the voters' clocks have agreed once since this process started. Until then `wall` is
    an estimate that is good enough to check whether a token has expired, but not for anything that is stored.
    """

    def __init__(self, local: Clock, consensus: Consensus, log_time_s: Callable[[], float]) -> None:
        """`log_time_s` returns the time of the last applied log entry."""
        self.local = local
        self.now = local.now
        self.uniform = local.uniform
        self.token = local.token
        self.uuid = local.uuid
        self._log_time_s = log_time_s
        # An origin is a wall clock minus the monotonic clock.
        self._origin = 0.0
        self._peers: tuple[float, ...] = ()
        self._warning = ""
        # A node in memory has no peers.
        on_clocks = getattr(consensus, "on_clocks", None)
        self.is_confirmed = self.is_alone = on_clocks is None
        if on_clocks is not None:
            on_clocks(self._update)

    def wall(self) -> float:
        """Return the cluster time in seconds since the Unix epoch."""
        own = self.local.wall()
        if self.is_alone:
            return own
        if not self.is_confirmed:
            return self._estimate(own)
        cluster_time = self._origin + self.now()
        return own if -TOLERANCE_S <= own - cluster_time <= TOLERANCE_S else cluster_time

    def confirmed_wall(self) -> float:
        """Return `wall` for a decision that is stored. Raises Refused (503) while the time is only an estimate."""
        if not self.is_confirmed:
            raise Refused(503, _NO_TIME_ERROR)
        return self.wall()

    def earliest_wall(self) -> float:
        """Return the time of the slowest voter, which later log entries are not behind, whichever node leads."""
        return self._estimate(self.wall())

    def skew_s(self) -> float:
        """Return how far the clock of the host is ahead of the voters' median; negative if it is behind."""
        if self.is_alone:
            return 0.0
        own = self.local.wall()
        return own - (self._origin + self.now() if self.is_confirmed else self._estimate(own))

    def _estimate(self, own: float) -> float:
        """Return the earliest known clock that is not behind the time in the Raft log."""
        now = self.now()
        floor = self._log_time_s()
        clocks = (own, *(origin + now for origin in self._peers))
        return min((time for time in clocks if time >= floor - DISAGREEMENT_S), default=floor)

    def _update(self, clocks: VoterClocks) -> None:
        own = self.local.wall() - self.now()
        self._peers = clocks.origins
        origins = sorted((*clocks.origins, own) if clocks.is_voter else clocks.origins)
        if clocks.has_older and not origins:
            origins = [own]
        # Releases that do not report their time cannot be waited for. Among them a node has only its own clock.
        if not origins or (2 * len(origins) <= clocks.voters and not clocks.has_older):
            if self.is_alone:
                self._origin = own
                self.is_alone = False
            return
        low, high = origins[(len(origins) - 1) // 2], origins[len(origins) // 2]
        previous = own if self.is_alone or not self.is_confirmed else self._origin
        self.is_alone = origins == [own] and not clocks.origins
        if high - low <= DISAGREEMENT_S:
            self._origin = min(max(previous, low), high)
            self.is_confirmed = True
        else:
            self._origin = previous
        self._report(own - self._origin, high - low)

    def _report(self, skew_s: float, disagreement_s: float) -> None:
        """Log when the clock of the host becomes wrong, and when it is right again."""
        # Hysteresis, so that a clock near the limit does not flood the log file.
        limit_s = TOLERANCE_S / 2 if self._warning == "skew" else TOLERANCE_S
        warning = "skew" if abs(skew_s) > limit_s else "split" if disagreement_s > DISAGREEMENT_S else ""
        if warning == self._warning:
            return
        self._warning = warning
        if warning == "skew":
            log.warning(
                "the clock of this host is %s %s the cluster's, so this node uses the cluster's time; "
                "run chrony or systemd-timesyncd here",
                format_duration(round(abs(skew_s))),
                "ahead of" if skew_s > 0 else "behind",
            )
        elif warning == "split":
            log.warning(
                "The clocks of the reachable voters differ by %s, and none has a majority%s. Run "
                "`raftreg doctor`.",
                format_duration(round(disagreement_s)),
                "" if self.is_confirmed else ": logins and new expiring tokens are rejected",
            )
        else:
            log.info("the clock of this host agrees with the cluster's again")

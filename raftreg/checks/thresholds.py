"""How many consecutive results change the status of a check."""

from raftreg.model import Probe, Status


class Thresholds:
    """Counts a check's consecutive successes and failures. A warning counts as a success, as in Consul."""

    __slots__ = ("_failures", "_failures_needed", "_failures_to_warn", "_successes", "_successes_needed")

    def __init__(self, probe: Probe, *, settled: bool) -> None:
        """`settled` means that the status came from an earlier probe.

        Otherwise the first result applies immediately.
        """
        self._successes_needed = probe.success_before_passing
        self._failures_needed = probe.failures_before_critical
        warn_threshold = (probe.options or {}).get("FailuresBeforeWarning")
        self._failures_to_warn = self._failures_needed
        if isinstance(warn_threshold, int) and warn_threshold > 0:
            self._failures_to_warn = warn_threshold
        self._successes = 0 if settled else self._successes_needed
        self._failures = 0 if settled else self._failures_needed

    def count(self, status: Status) -> bool:
        """Count a result. Return whether it has reached its threshold and so becomes the check's status."""
        if status == "critical":
            self._failures += 1
            self._successes = 0
            return self._failures >= self._failures_needed
        self._successes += 1
        self._failures = 0
        return self._successes >= self._successes_needed

    @property
    def warns(self) -> bool:
        """Whether the failures are enough for a warning, but too few for critical."""
        return self._failures_to_warn <= self._failures < self._failures_needed

"""The leader is killed with -9, or its host vanishes: the process is stopped, its connections stay.

Every target is measured as it is; nothing is said to it before the fault. A peer that is slow as shipped is measured
tuned for quick failover too, since the goals are held against that.
"""

from typing import Any

from bench.harness.figures import DOWN, Figure
from bench.harness.stats import curve, percentile
from bench.harness.targets import Target
from bench.workloads.base import Scope, Workload
from bench.workloads.leader_faults import drawn, outages, started

CASES = {"kill -9": "kill", "host vanishes": "pause"}


class Failover(Workload):
    """The longest gap between acknowledged writes."""

    name = "failover"
    is_long = True
    ours_only = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._drawn: dict[str, dict[str, Any]] = {}

    def run(self, target: Target, seed: int) -> list[Figure]:
        """Kills, then vanished hosts. Consul as shipped, which takes 15 s, is hit less often."""
        figures = self._gaps(target, seed)
        with started(target.tuned()) as tuned:
            return figures + (self._gaps(tuned, seed) if tuned is not None else [])

    def _gaps(self, target: Target, seed: int) -> list[Figure]:
        figures = []
        times = self.scope.choose(1, 5) if target.name == "consul" else self.scope.choose(5, 20)
        for case, name in CASES.items():
            found = outages(target, name, times, seed)
            self._drawn.update([drawn(target, name, found)])
            gaps = [outage.without_writes_s for outage in found]
            p50, longest = percentile(gaps, 0.5) * 1e3, max(gaps) * 1e3
            points = tuple(curve(gaps))
            figures.append(self.figure(case, "gap p50", "ms", DOWN, p50, points, target.name))
            figures.append(self.figure(case, "gap max", "ms", DOWN, longest, (), target.name))
        return figures

    def report(self) -> list[dict[str, Any]]:
        """The last of each kind."""
        return list(self._drawn.values())

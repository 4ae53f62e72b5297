"""The results of a comparison: one measurement per workload, case, metric, target and round."""

import csv
import json
from dataclasses import asdict, astuple, dataclass, field, fields
from pathlib import Path
from statistics import median

RATE = "1/s"
CPU_PER_REQUEST = "CPU per request"
HEADER_LOSS = "loss with a unique header"
# Workload, case and metric.
Key = tuple[str, str, str]


@dataclass(frozen=True, slots=True)
class Measurement:
    workload: str
    case: str
    metric: str
    target: str
    round: int
    value: float
    unit: str

    @property
    def key(self) -> Key:
        return self.workload, self.case, self.metric


@dataclass(slots=True)
class Results:
    """`missing` says what was skipped and why. `failures` says what went wrong."""

    machine: dict[str, str] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    measurements: list[Measurement] = field(default_factory=list)

    def targets(self) -> list[str]:
        return list(dict.fromkeys(one.target for one in self.measurements))

    def units(self) -> dict[Key, str]:
        """Return everything that was measured, in order. More is better for RATE, less for all other units."""
        return {one.key: one.unit for one in self.measurements}

    def by_round(self, key: Key, target: str) -> dict[int, float]:
        return {one.round: one.value for one in self.measurements if one.target == target and one.key == key}

    def values(self, key: Key, target: str) -> list[float]:
        return list(self.by_round(key, target).values())

    def ratios(self, key: Key, peer: str) -> list[float]:
        """Return raftreg's value divided by the peer's, for each round that has both."""
        ours, theirs = self.by_round(key, "raftreg"), self.by_round(key, peer)
        return [value / theirs[number] for number, value in ours.items() if theirs.get(number)]

    def best_peer(self, key: Key) -> str:
        """Return the best other product over HTTP, or "" if none was measured."""
        peers = [
            name for name in self.targets() if name.startswith(("consul", "etcd")) and "grpc" not in name
        ]
        medians = {name: median(values) for name in peers if (values := self.values(key, name))}
        best = max if self.units().get(key) == RATE else min
        return best(medians, key=medians.__getitem__, default="")

    def write(self, folder: Path) -> None:
        (folder / "results.json").write_text(json.dumps(asdict(self), indent=1) + "\n", "utf-8")
        with (folder / "results.csv").open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(
                [[one.name for one in fields(Measurement)], *map(astuple, self.measurements)]
            )

    @classmethod
    def read(cls, path: Path) -> "Results":
        """Read a results.json, or the directory that has one. Version 0.2.0 called the measurements `figures`."""
        raw = json.loads((path / "results.json" if path.is_dir() else path).read_text("utf-8"))
        rows = raw["figures"] if "figures" in raw else raw["measurements"]
        measurements = [Measurement(*(row[one.name] for one in fields(Measurement))) for row in rows]
        return cls(raw["machine"], raw["options"], raw["missing"], raw["failures"], measurements)

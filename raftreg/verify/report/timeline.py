"""Draws the timeline of a run: throughput, latency and node roles, overlaid with the faults."""

from collections import defaultdict
from itertools import pairwise

from raftreg.verify.history import FaultEvent, NodeSample, RecordedCall
from raftreg.verify.report.svg import Scale, area, box, drawing, line, polyline, seconds, text
from raftreg.verify.run import Run

WIDTH = 1180.0
LEFT = 92.0
RIGHT = 12.0
LABEL_ROW = 13.0
CALLS_HEIGHT = 120.0
LATENCY_HEIGHT = 120.0
NODE_HEIGHT = 18.0
GAP = 40.0
BUCKETS_MAX = 240
LATENCIES_S = (0.0003, 10.0)


def quantile(ordered: list[float], share: float) -> float:
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


class Timeline:
    """Lays out the panels of one run over a shared time axis."""

    def __init__(self, run: Run) -> None:
        self._record = run.record
        self._nodes = run.nodes
        self._done = [fault for fault in run.record.faults if not fault.problem]
        self._length_s = max(0.1, run.record.ended_s - run.record.began_s)
        self._x = Scale(0.0, self._length_s, LEFT, WIDTH - RIGHT)
        self._parts: list[str] = []
        count = max(1, min(BUCKETS_MAX, int(self._length_s * 4)))
        self._width_s = self._length_s / count
        self._buckets: list[list[RecordedCall]] = [[] for _ in range(count)]
        for call in run.record.calls:
            at = int((call.returned_s - run.record.began_s) / self._width_s)
            if 0 <= at < count:
                self._buckets[at].append(call)

    def draw(self) -> str:
        labels, rows = self._fault_labels()
        top = rows * LABEL_ROW + 14.0
        calls_top = top + 14.0
        latency_top = calls_top + CALLS_HEIGHT + GAP
        nodes_top = latency_top + LATENCY_HEIGHT + GAP
        bottom = nodes_top + len(self._nodes) * (NODE_HEIGHT + 4.0)
        self._bands(top - 6.0, bottom)
        self._parts += labels
        self._calls(calls_top)
        self._latency(latency_top)
        self._roles(nodes_top)
        self._axis(calls_top, bottom)
        return drawing(
            WIDTH, bottom + 36.0, self._parts, "Throughput, latency, node roles and faults over time"
        )

    def _x_at(self, moment_s: float) -> float:
        return self._x(moment_s - self._record.began_s)

    def _end(self, fault: FaultEvent) -> float:
        return fault.until_s if fault.until_s is not None else self._record.ended_s

    # Faults.

    def _bands(self, top: float, bottom: float) -> None:
        for fault in self._done:
            start = self._x_at(fault.since_s)
            end = self._x_at(self._end(fault))
            self._parts.append(box(start, top, max(1.5, end - start), bottom - top, "fault", fault.text))

    def _fault_labels(self) -> tuple[list[str], int]:
        """Place each label above its band, in the first row with room. Return the labels and the number of rows."""
        free: list[float] = []
        labels = []
        for number, fault in enumerate(self._record.faults, 1):
            if fault.problem:
                continue
            words = f"{number} {fault.kind}"
            start = min(self._x_at(fault.since_s), WIDTH - RIGHT - len(words) * 5.6)
            row = next((row for row, taken in enumerate(free) if taken < start), len(free))
            free[row : row + 1] = [start + len(words) * 5.6 + 6.0]
            labels.append(text(start, 10.0 + row * LABEL_ROW, words, "label faulty", hint=fault.text))
        return labels, len(free)

    # Lanes.

    def _title(self, top: float, words: str, legend: list[tuple[str, str]]) -> None:
        self._parts.append(text(LEFT, top - 7.0, words, "title"))
        x = LEFT + len(words) * 7.2 + 18.0
        for class_, meaning in legend:
            self._parts.append(box(x, top - 15.0, 10.0, 9.0, class_))
            self._parts.append(text(x + 14.0, top - 7.0, meaning, "label"))
            x += 26.0 + len(meaning) * 6.0

    def _calls(self, top: float) -> None:
        rates = [
            [sum(1 for call in bucket if call.ok is ok) / self._width_s for ok in (True, False, None)]
            for bucket in self._buckets
        ]
        maximum = max((sum(rate) for rate in rates), default=1.0) or 1.0
        y = Scale(0.0, maximum * 1.05, top + CALLS_HEIGHT, top)
        outcomes = [("answered", "completed"), ("refused", "rejected"), ("unknown", "outcome unknown")]
        self._title(top, "Operations per second", outcomes)
        self._grid(y, [(tick, f"{tick:,.0f}") for tick in y.ticks(4)])
        for layer, class_ in ((3, "unknown"), (2, "refused"), (1, "answered")):
            points = [
                (self._x((number + side) * self._width_s), y(sum(rate[:layer])))
                for number, rate in enumerate(rates)
                for side in (0, 1)
            ]
            self._parts.append(area(points, y(0.0), class_))

    def _latency(self, top: float) -> None:
        y = Scale(*LATENCIES_S, top + LATENCY_HEIGHT, top, is_log=True)
        self._title(top, "Latency", [("line-p50", "p50"), ("line-p99", "p99"), ("line-max", "max")])
        self._grid(y, [(tick, seconds(tick)) for tick in y.ticks()])
        spans = [
            sorted(call.returned_s - call.invoked_s for call in bucket if call.ok) for bucket in self._buckets
        ]
        for share, class_ in ((1.0, "line-max"), (0.99, "line-p99"), (0.5, "line-p50")):
            run: list[tuple[float, float]] = []
            for number, found in enumerate([*spans, []]):
                if found:
                    run.append((self._x((number + 0.5) * self._width_s), y(quantile(found, share))))
                else:  # No request completed in this bucket: leave a gap.
                    self._parts.append(polyline(run, class_))
                    run = []

    def _roles(self, top: float) -> None:
        legend = [
            ("leader", "leader"),
            ("follower", "follower"),
            ("candidate", "candidate"),
            ("silent", "unreachable"),
        ]
        self._title(top, "Node roles", legend)
        samples: defaultdict[str, list[NodeSample]] = defaultdict(list)
        for sample in self._record.samples:
            samples[sample.node].append(sample)
        for row, node in enumerate(self._nodes):
            y = top + row * (NODE_HEIGHT + 4.0)
            self._parts.append(text(LEFT - 8.0, y + 13.0, node, "label", "end"))
            self._role_row(y, samples[node])

    def _role_row(self, y: float, samples: list[NodeSample]) -> None:
        """Draw a box for each period of one role. The box of a leader shows its term."""
        run_samples = [each for each in samples if each.at_s <= self._record.ended_s]
        runs: list[tuple[NodeSample, float]] = []
        for before, after in pairwise([*run_samples, None]):
            assert before is not None
            end = after.at_s if after is not None else self._record.ended_s
            same = runs and (runs[-1][0].role, runs[-1][0].term) == (before.role, before.term)
            runs[-1:] = [(runs[-1][0], end)] if same else [*runs[-1:], (before, end)]
        for sample, until_s in runs:
            start = self._x_at(sample.at_s)
            end = self._x_at(until_s)
            hint = f"{sample.node}: {sample.role}, term {sample.term}"
            role_name = sample.role if sample.role in ("leader", "follower", "candidate") else "silent"
            self._parts.append(box(start, y, end - start, NODE_HEIGHT, role_name, hint))
            words = f"term {sample.term}"
            if role_name == "leader" and end - start > len(words) * 5.6 + 6.0:
                self._parts.append(text(start + 4.0, y + 13.0, words, "label on-leader"))

    # Axes.

    def _grid(self, y: Scale, ticks: list[tuple[float, str]]) -> None:
        for value, words in ticks:
            self._parts.append(line(LEFT, y(value), WIDTH - RIGHT, y(value), "grid"))
            self._parts.append(text(LEFT - 8.0, y(value) + 4.0, words, "label", "end"))

    def _axis(self, top: float, bottom: float) -> None:
        for tick in self._x.ticks(12):
            self._parts.append(line(self._x(tick), top, self._x(tick), bottom, "grid upright"))
            self._parts.append(text(self._x(tick), bottom + 16.0, f"{tick:g}", "label", "middle"))
        self._parts.append(
            text(WIDTH - RIGHT, bottom + 31.0, "Time since the start of the load (s)", "label", "end")
        )

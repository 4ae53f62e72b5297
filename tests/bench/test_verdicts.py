"""The verdicts and exit codes of `bench.faults`, `bench.members` and `bench.soak`."""

import subprocess
import sys
from pathlib import Path

import pytest

from bench import faults, members, node_loss, soak
from bench.harness import time_series as series
from tests.e2e.cluster import Cluster, Node
from tests.e2e.faults import Outcome


def row(scenario: str, gap_s: float, serving_s: float) -> faults.Row:
    """Three nodes and two rounds, one of which was perfect."""
    return faults.Row(3, scenario, [Outcome(0.01, 0.5, 1), Outcome(gap_s, serving_s, 1)])


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (row("kill:leader", 0.6, 3.0), ""),
        (row("kill:leader", 0.61, 1.0), "outage above 0.6 s"),
        (row("stop:leader", 0.21, 1.0), "outage above 0.2 s"),
        (row("power-cut:all", 9.0, 3.1), "not serving within 3 s"),
    ],
)
def test_the_worst_round_decides(result: faults.Row, expected: str) -> None:
    """One bad round misses the goal. Without a quorum, only the recovery time counts."""
    assert expected == result.verdict()
    assert faults.format_row(result).rstrip(" |").endswith(expected or "ok")


def test_a_lost_write_fails_the_scenario() -> None:
    """Good timings do not hide it."""
    result = row("kill:leader", 0.01, 0.1)
    result.error = "n1 lost 3 of 9"
    assert "FAILED: n1 lost 3 of 9" == result.verdict()


def test_a_power_cut_without_a_lossy_disk_is_skipped() -> None:
    """It is neither ok nor a failure."""
    result = row("power-cut:all", 9.0, 1.0)
    result.is_cut = False
    assert "" == result.verdict()
    assert faults.NOT_CUT in faults.format_row(result)
    text = faults.summary([result, row("kill:leader", 0.1, 1.0)], [], 60.0)
    assert text.endswith(f"every goal met; 1 of 2 scenarios {faults.NOT_CUT}")


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (AssertionError("n1 lost 3"), "n1 lost 3"),
        (
            subprocess.TimeoutExpired("agent", 60),
            "TimeoutExpired: Command 'agent' timed out after 60 seconds",
        ),
        (OSError(28, "No space left"), "OSError: [Errno 28] No space left"),
    ],
)
def test_an_error_fails_only_its_scenario(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: Exception, message: str
) -> None:
    """The other scenarios still run."""

    def breaks(*_: object) -> None:
        raise error

    monkeypatch.setattr(faults, "run_scenario", breaks)
    assert 1 == faults.main(["--nodes", "3", "--only", "kill:all", "--only", "stop:all"])
    *_, first, second, last = capsys.readouterr().out.splitlines()
    assert first.endswith(f"FAILED: {message} |")
    assert second.endswith(f"FAILED: {message} |")
    assert "2 of 2 scenarios failed" in last
    monkeypatch.setitem(members.SCENARIOS, "moves", members.Scenario(breaks, 3, ""))  # type: ignore[arg-type]
    assert 1 == members.main(["--only", "moves"])
    *_, row, last = capsys.readouterr().out.splitlines()
    assert row.endswith(f"FAILED: seed 1: {message} |")
    assert "1 of 1 scenarios failed" in last


def samples(**lines: list[float]) -> list[series.Row]:
    """Return one row per second."""
    count = len(next(iter(lines.values())))
    return [{"seconds": float(at)} | {name: line[at] for name, line in lines.items()} for at in range(count)]


WARM = [10.0] * 4 + [100.0] * 12
LEAK = [100.0 + 10.0 * at for at in range(16)]
KINDS = (
    "n1_rss_mib",
    "n1_disk_mib",
    "n1_fds",
    "p50_ms",
    "p99_ms",
    "n1_segments",
    "answers_per_s",
    "errors_per_s",
)


def test_growing_series_are_reported() -> None:
    """The warm-up is ignored, segments have a fixed limit, and request rates may change."""
    assert [] == series.grown(samples(n1_rss_mib=WARM, n1_segments=[2.0] * 16, requests_per_s=LEAK))
    assert ["n2_rss_mib grew from 155.0 to 235.0"] == series.grown(samples(n1_rss_mib=WARM, n2_rss_mib=LEAK))
    assert ["n1_segments reached 9, at most 4 are expected"] == series.grown(samples(n1_segments=[9.0]))


@pytest.mark.parametrize("name", ["n1_disk_mib", "n1_fds", "p50_ms", "p99_ms"])
def test_disk_descriptors_and_latency_must_stay_flat(name: str) -> None:
    """The last quarter is compared with the second, with some tolerance."""
    leak = [100.0] * 12 + [251.0] * 4
    assert [f"{name} grew from 100.0 to 251.0"] == series.grown(samples(**{name: leak}))
    assert [] == series.grown(samples(**{name: [100.0] * 12 + [110.0] * 4}))


def test_errors_count_as_a_share_of_responses() -> None:
    """The limit is 1 % over the whole run."""
    answers = [100.0] * 16
    assert [] == series.grown(samples(answers_per_s=answers, errors_per_s=[0.0] * 15 + [16.0]))
    assert ["1.1% of all responses were 5xx, at most 1%"] == series.grown(
        samples(answers_per_s=answers, errors_per_s=[0.0] * 15 + [17.0])
    )


def test_short_series_are_not_reported_as_flat() -> None:
    """Each short series is named, next to any problems."""
    enough = samples(**{name: [1.0] * 16 for name in KINDS})
    assert "all is there, all series are flat" == series.verdict([], enough, "all is there")
    few = samples(**{name: [1.0] * 15 for name in KINDS})
    text = (
        "not checked, too few samples: rss_mib (15), disk_mib (15), fds (15), p50_ms (15), p99_ms (15), "
        "segments (15), errors_per_s (15)"
    )
    assert text == series.verdict([], few)
    assert f"n1 ended\n{text}" == series.verdict(["n1 ended"], few, "all is there")
    before = [{name: value for name, value in row.items() if name != "errors_per_s"} for row in enough]
    assert "not checked, too few samples: errors_per_s (0)" == series.verdict([], before)


def test_saved_samples_can_be_checked_later(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Only the CSV file is needed."""
    file = tmp_path / "soak.csv"
    flat: dict[str, list[float]] = {name: [1.0] * 16 for name in KINDS} | {"errors_per_s": [0.0] * 16}
    for lines, code, message in (
        (flat, 0, "all series are flat"),
        (flat | {"n1_rss_mib": LEAK}, 1, "n1_rss_mib grew from 155.0 to 235.0"),
    ):
        series.write_csv(file, samples(**lines))
        assert code == soak.main(["--judge", str(file)])
        assert message == capsys.readouterr().out.splitlines()[-1]


class FakeCluster(Cluster):
    """Idle processes that die on SIGTERM, which a real node must not. n1 is the leader."""

    def start(self, *names: str) -> None:
        """Start without waiting for readiness."""
        for name in names or self.nodes:
            self[name].process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])

    def leader(self, *, other_than: str = "") -> Node:
        """Return n1."""
        return self["n1"]


def test_unexpected_exits_are_reported(tmp_path: Path) -> None:
    """Nodes that exited are restarted."""
    problems: list[str] = []
    with FakeCluster(tmp_path) as cluster:
        cluster.start()
        soak.restart_one(cluster, 1, problems)
        assert [] == problems
        for node, script in ((cluster["n2"], "exit(70)"), (cluster["n3"], "exit(0)")):
            node.kill()
            node.process = subprocess.Popen([sys.executable, "-c", script])
            node.process.wait()
        soak.restart_one(cluster, 2, problems)
        assert ["n2 exited unexpectedly with 70", "n3 exited unexpectedly with 0"] == problems
        assert 3 == len(cluster.running())
        soak.restart_one(cluster, 4, problems)
        assert ["n1 exited with -15 on SIGTERM, not with 0"] == problems[2:]


def test_samples_round_trip_through_csv(tmp_path: Path) -> None:
    """Missing values stay missing."""
    rows: list[series.Row] = [{"seconds": 2.0, "n1_fds": 40.0}, {"seconds": 4.0}]
    series.write_csv(tmp_path / "soak.csv", rows)
    assert rows == series.read_csv(tmp_path / "soak.csv")


def test_a_check_that_is_never_probed_again_has_the_largest_gap() -> None:
    """Gaps that ended before the period do not count, and one that began before it counts in full."""
    punctual, late, abandoned = [-50.0, 0.0, 10.0, 20.0, 30.0], [0.0, 18.0, 28.0, 99.0], [2.0]
    assert [10.0, 18.0, 33.0] == [
        node_loss.largest_gap([one], 5.0, 35.0) for one in (punctual, late, abandoned)
    ]

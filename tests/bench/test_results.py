"""Statistics, goals and tables of the comparisons."""

import json
import re
import runpy
import shutil
from dataclasses import asdict

import pytest

from bench import versus
from bench.compare import compare
from bench.harness import doc_tables, sizing, tables
from bench.harness.clusters import ROOT
from bench.harness.goals import GOALS, evaluate
from bench.harness.pages import read_block
from bench.harness.results import HEADER_LOSS, RATE, Measurement, Results
from bench.harness.watchers import Response
from bench.workloads import WORKLOADS
from bench.workloads.storm import delay_to_last_watcher_s

KEY = ("traffic", "traced writes, leader", "rate")


def results(ours=(10.0, 30.0), peer=(5.0, 10.0), **others):
    """Rounds of one metric of raftreg, etcd and other targets."""
    measurements = [
        Measurement(*KEY, target.replace("_", "-"), number, value, RATE)
        for target, values in ({"raftreg": ours, "etcd": peer} | others).items()
        for number, value in enumerate(values)
    ]
    return Results({"etcd": "3.5"}, missing=["consul: not installed"], measurements=measurements)


def test_ratios_compare_values_of_the_same_round():
    """The best peer is chosen among those that were measured over HTTP."""
    found = results(consul=(1.0, 1.0), etcd_grpc=(99.0, 99.0), raftreg_key=(99.0, 99.0))
    assert "etcd" == found.best_peer(KEY)
    assert [2.0, 3.0] == found.ratios(KEY, "etcd")


@pytest.mark.parametrize(
    ("found", "outcomes"), [(results(), [True]), (results(ours=(5.0, 10.0)), [False]), (results(peer=()), [])]
)
def test_a_goal_is_decided_by_the_median_ratio(found, outcomes):
    """Without a peer it is not decided."""
    assert outcomes == [is_met for *_, is_met in evaluate(found)]


def test_cases_that_lose_too_much_with_a_unique_header_miss_their_goal():
    losses = {"one key, leader": 20.0, "mixed, leader": -4.0}
    rows = [
        Measurement("traffic", case, HEADER_LOSS, "raftreg", 0, loss, "%") for case, loss in losses.items()
    ]
    found = Results(measurements=rows)
    assert [False, True] == [is_met for *_, is_met in evaluate(found)]


def test_goals_and_documented_rows_name_real_cases():
    """A misspelled case would silently stay empty. The headline run must cover every row of the docs."""

    def cases(*arguments):
        options = versus.parse(list(arguments))
        names = [name for name in options.only if name in WORKLOADS]
        workloads = [WORKLOADS[name](options, name) for name in names]
        return {(one.name, case) for one in workloads for case in one.cases()}

    assert {key[:2] for key in GOALS} <= cases()
    layouts = [*doc_tables.PERFORMANCE_TABLES.values(), doc_tables.README_TABLE]
    documented = {row.key[:2] for layout in layouts for row in layout.rows}
    assert documented <= cases("--headline")


def test_results_round_trip_through_their_files(tmp_path):
    """The format of version 0.2.0 is still read."""
    results().write(tmp_path)
    assert results() == Results.read(tmp_path)
    assert 5 == len((tmp_path / "results.csv").read_text().splitlines())
    old = asdict(results())
    old["figures"] = [row | {"better": "more is better", "curve": []} for row in old.pop("measurements")]
    (tmp_path / "results.json").write_text(json.dumps(old))
    assert results() == Results.read(tmp_path)


def test_the_report_has_the_spread_and_what_is_missing():
    """It also has the outcome of each goal."""
    text = tables.report(results())
    assert "| 20 (10 to 30) " in text
    assert re.search(r"\| 2\.5 \(2 to 3\) +\| >= 1\.5 \| met ", text)
    assert "not measured: consul: not installed" in text


def test_only_changes_beyond_the_noise_are_reported():
    """A single round says nothing about noise, so the threshold is higher then."""
    steady = results(ours=(100.0, 100.0), peer=())
    found = {rate: compare(steady, results((rate, rate), ()))[0][-1] for rate in (50.0, 97.0, 200.0)}
    assert {50.0: "WORSE", 97.0: "", 200.0: "better"} == found
    assert ["", "WORSE"] == [
        compare(results((100.0,), ()), results((rate,), ()))[0][-1] for rate in (80.0, 70.0)
    ]


@pytest.mark.parametrize(
    ("ours", "expected"),
    [
        ((30.0, 40.0, 50.0), "better: 2 times etcd's"),
        ((24.0, 40.0, 50.0), "better: 2 times etcd's (rounds overlap)"),
        ((5.0, 21.0, 50.0), "level with etcd"),
        ((5.0, 19.0, 50.0), "level with etcd"),
        ((5.0, 14.0, 50.0), "worse: 0.7 times etcd's (rounds overlap)"),
        ((5.0, 10.0, 14.0), "worse: 0.5 times etcd's"),
    ],
)
def test_only_medians_within_a_tenth_are_called_level(ours, expected):
    found = results(ours, peer=(15.0, 20.0, 25.0), consul=(1.0, 2.0, 3.0))
    assert expected == doc_tables.verdict(found, doc_tables.Row("Key writes", KEY))


def measured(workload, value_by_target):
    """Two rounds of each documented row of a workload. The second has twice the value of the first."""
    keys = {row.key for one in doc_tables.PERFORMANCE_TABLES.values() for row in one.rows}
    measurements = [
        Measurement(*key, target, number, value * (number + 1), RATE if key[2] == "rate" else "ms")
        for key in keys
        if key[0] == workload
        for target, value in value_by_target.items()
        for number in range(2)
    ]
    facts = {"disk": "ext4", "CPU steal time during the run": "1 %"} | dict.fromkeys(value_by_target, "9.9")
    return Results(facts, measurements=measurements)


@pytest.fixture
def clone(tmp_path):
    (tmp_path / "docs").mkdir()
    for page in ("README.md", "docs/performance.md"):
        shutil.copy(ROOT / page, tmp_path / page)
    return tmp_path


def test_a_workload_updates_only_its_own_rows_and_tables(clone):
    """The README compares failover with the tuned peers, and a peer that failed is named."""
    found = measured("failover", {"raftreg": 40.0, "etcd-fast": 100.0, "consul-fast": 2000.0, "etcd": 1.0})
    found.failures.append("failover on consul: it did not start")
    doc_tables.update_docs(found, clone, "failover")

    before, after = (read_block(root / "README.md", "summary").splitlines() for root in (ROOT, clone))
    assert "| raftreg | Consul 9.9 | etcd 9.9, JSON gateway |" in after[0]
    assert before[1:-1] == after[1:-1]
    assert after[-1].endswith("| 60 ms | 3 s | 150 ms | better: 0.4 times etcd's |")
    old_page, new_page = (root / "docs/performance.md" for root in (ROOT, clone))
    block = read_block(new_page, "failover")
    assert "Consul 9.9, etcd 9.9; 2 rounds" in block
    assert "- Not measured: failover on consul: it did not start" in block
    restored = new_page.read_text("utf-8").replace(block, read_block(old_page, "failover"))
    assert old_page.read_text("utf-8") == restored


def test_a_whole_headline_run_rewrites_every_table(clone):
    targets = dict.fromkeys(("consul", "consul-fast", "etcd", "etcd-fast", "etcd-grpc"), 2.0) | {
        "raftreg": 0.2
    }
    so_far = Results()
    for workload in doc_tables.workloads():
        found = measured(workload, targets)
        so_far.machine = found.machine
        so_far.measurements += found.measurements
        doc_tables.update_docs(so_far, clone, workload)
    assert len(doc_tables.README_TABLE.rows) == read_block(clone / "README.md", "summary").count("| 0.3 ")
    for name, layout in doc_tables.PERFORMANCE_TABLES.items():
        assert len(layout.rows) == read_block(clone / "docs/performance.md", name).count("(0.2 to 0.4)")


def test_a_table_without_results_of_raftreg_is_not_written(clone):
    doc_tables.update_docs(measured("failover", {"etcd": 1.0}), clone, "failover")
    assert (ROOT / "docs/performance.md").read_bytes() == (clone / "docs/performance.md").read_bytes()


def test_a_slower_write_is_worse_although_the_rounds_overlap():
    found = measured("writes", {"raftreg": 1.4, "etcd-grpc": 1.0})
    row = doc_tables.PERFORMANCE_TABLES["latency"].rows[0]
    assert "worse: 1.4 times etcd's (rounds overlap)" == doc_tables.verdict(found, row)


def test_capacity_is_limited_by_the_quota_or_by_connections():
    text = sizing.capacity_table(idle_mib=62, instance_mib=6 / 1024, connection_mib=58 / 1024)
    # Half the quota is 64 MiB at 5 KiB each. Half the memory leaves 450 MiB at 64 KiB each.
    assert "| 1 GiB | 128 MiB | 13,000 | 7,200 |" in text


def test_the_page_has_a_place_for_every_table():
    for name in (*doc_tables.PERFORMANCE_TABLES, "fleet", "large", "costs", "memory"):
        assert read_block(ROOT / "docs/performance.md", name)


def test_the_output_of_raftreg_bench_is_spread_over_its_page():
    """A warning stands with the setup, at the top."""
    with_output = runpy.run_path(str(ROOT / "docs/update_benchmarks.py"))["with_output"]
    blocks = ["raftreg 9", "Election 1", "Replication 2", "Consistency 3", "Impact 4", "Time 5"]
    output = "\n\n".join([*blocks, "Warning busy", "summary", "report"])
    page = with_output((ROOT / "docs/benchmarks.md").read_text("utf-8"), output)
    assert ["raftreg 9\nWarning busy", *blocks[1:]] == re.findall(r"(?s)```text\n(.*?)\n```", page)


def test_a_change_has_reached_a_watcher_with_the_first_response_at_or_after_its_index():
    prompt = [Response(5, at=1.1), Response(7, at=1.2), Response(9, at=1.3)]
    merging = [Response(5, at=1.1), Response(9, at=4.0), Response(11, at=8.0)]
    assert 3.0 == delay_to_last_watcher_s([prompt, merging], index=7, due=1.0)

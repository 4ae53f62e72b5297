"""Statistics, goals and tables of the comparisons."""

import json
import re
import shutil
from dataclasses import asdict

import pytest

from bench import versus
from bench.compare import compare
from bench.harness import tables
from bench.harness.clusters import ROLES, ROOT
from bench.harness.goals import GOALS, evaluate
from bench.harness.results import HEADER_LOSS, RATE, Measurement, Results
from bench.workloads import WORKLOADS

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
    documented = {
        row.key(role)[:2] for _, _, rows in tables.DOC_TABLES.values() for row in rows for role in ROLES
    }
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


def test_update_docs_replaces_only_the_generated_blocks(tmp_path):
    """The pages have a marker for every block."""
    (tmp_path / "docs").mkdir()
    pages = ("README.md", "docs/performance.md")
    for page in pages:
        shutil.copy(ROOT / page, tmp_path / page)
    found = results(etcd_grpc=(1234.0,))
    tables.update_docs(found, tmp_path)
    before, after = ("".join((root / page).read_text("utf-8") for page in pages) for root in (ROOT, tmp_path))
    assert all(block in after for block in tables.doc_tables(found).values())
    assert "| Key writes | 20 | n/a | 7.5; gRPC 1,200 | 2.50±0.50 | n/a |" in after
    generated = re.compile(r"(?s)<!-- bench: .*?<!-- /bench -->")
    assert generated.sub("", before) == generated.sub("", after)

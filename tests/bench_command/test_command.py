"""`raftreg bench` as a user runs it: its own cluster, an existing one, failures and Ctrl-C."""

import asyncio
import json
import os
import runpy
import signal
import subprocess
import sys
from collections import Counter

import pytest
from click.testing import CliRunner

from raftreg.bench import consistency, election, impact, machine, replication, run, summary
from raftreg.bench.load import NotMeasured
from raftreg.cli.root import raftreg
from raftreg.formats.addresses import Address
from raftreg.verify.options import CannotVerify, VerifyOptions
from tests.docs.pages import ROOT
from tests.verify.server import Cluster
from tests.verify.test_command import left_behind

PATIENCE_S = 200.0


def start(folder, *arguments):
    """The command, with `folder` as its working and temporary directory."""
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(folder)}
    line = [sys.executable, "-m", "raftreg", "bench", *arguments]
    return subprocess.Popen(
        line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environ, cwd=folder
    )


def test_a_run_measures_all_parts_and_leaves_only_its_report(tmp_path):
    """Every fault, every load and every check has a result, and the report has six captioned plots."""
    process = start(tmp_path, "--rounds", "1", "--seconds", "3", "--json")
    output, progress = process.communicate(timeout=PATIENCE_S)
    assert 0 == process.returncode, output + progress
    found = json.loads(output)
    assert ["kill", "stop", "pause", "partition"] == list(found["election"]), found["problems"]
    assert all(
        0 < each["detect"] <= each["elect"] and each["outage"] > 0 for each in found["election_rounds"]
    )
    assert replication.CASES == [(each["clients"], each["value_bytes"]) for each in found["replication"]]
    assert all(each["watched_commit"] for each in found["replication"])
    assert all(len(each["applied"]) == 2 for each in found["replication"])
    assert 100 == found["open_loop"][0]["rate"]
    assert found["consistency"]["tried"]["faults"]
    assert list(impact.FAULTS) == [each["fault"] for each in found["impact"]], found["problems"]
    for each in found["impact"]:
        assert (0, 0, 0) == (each["wakeups"], each["changed_lookups"], each["lost_locks"]), each
        assert all(each["noticed_s"].values()), each
        assert each["retried_requests"] or each["fault"] in ("none", "lost_route")
    assert "election: " in progress
    assert any("ran for only 0.15 s" in warning for warning in found["warnings"])
    report = tmp_path / "raftreg-bench.html"
    assert [str(report)] == left_behind(tmp_path)
    html = report.read_text("utf-8")
    assert 6 == html.count("<svg") == html.count("<figcaption>")
    assert all(text in html for text in ("can be shorter", "can be lower than Commit", "150 ms at each rate"))
    assert "<td>rolling restart</td>" in html
    assert not any(text in html for text in ("<script", "<link", "src=", "url("))
    assert_the_readme_can_be_generated(html, found)


def assert_the_readme_can_be_generated(html, results):
    script = runpy.run_path(str(ROOT / "docs/update_benchmarks.py"))
    old = (ROOT / "README.md").read_text("utf-8")
    new = script["with_results"](old, script["raw_data"](html))
    outage = summary.ms(results["election"]["partition"]["outage"]["p50"])
    assert f"partition of the leader | {outage} ms (median)" in new
    assert results["verdict"]["consistency"] in new
    assert old.count("\n") == new.count("\n")


def test_ctrl_c_removes_the_nodes_and_keeps_the_results_so_far(tmp_path):
    """The consistency part is interrupted, and the replication results are still reported."""
    process = start(tmp_path, "--seconds", "1", "--rounds", "100")
    next(line for line in process.stderr if "consistency: " in line)
    process.send_signal(signal.SIGINT)
    output, errors = process.communicate(timeout=PATIENCE_S)
    assert (130, False) == (process.returncode, "Traceback" in errors)
    assert "A write commits in" in output
    assert "the run was interrupted" in output
    assert [str(tmp_path / "raftreg-bench.html")] == left_behind(tmp_path)


def test_ctrl_c_while_the_command_line_loads_prints_no_traceback():
    """The interrupt arrives during an import."""
    program = """
import sys, raftreg.cli
class Interrupting:
    def find_spec(self, name, *_):
        if name == "click":
            raise KeyboardInterrupt
sys.meta_path.insert(0, Interrupting())
raftreg.cli.main()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (130, "") == (done.returncode, done.stderr)


def test_an_abandoned_tls_handshake_prints_no_traceback(monkeypatch, caplog):
    """Other errors of the event loop are still logged."""

    async def parts(runner):
        report = asyncio.get_running_loop().call_exception_handler
        report({"message": "Fatal error on SSL protocol", "exception": RuntimeError("the handler is closed")})
        report({"message": "Future exception was never retrieved", "exception": ConnectionResetError()})
        report({"message": "something else"})

    monkeypatch.setattr(run._Runner, "_parts", parts)
    run.bench(run.BenchOptions(), print)
    assert ["something else"] == caplog.messages


@pytest.fixture
def bench(tmp_path, monkeypatch):
    """Run the command in this process against a mock cluster. Returns the result and the report."""

    def invoke(cluster, *arguments):
        async def inspect(runner):
            await cluster.open()

        monkeypatch.setattr("raftreg.cli.trials.bench.remote_target", lambda given: cluster)
        monkeypatch.setattr(run._Runner, "_inspect", inspect)
        report = tmp_path / "report.html"
        result = CliRunner().invoke(raftreg, ["bench", "--quiet", "--out", str(report), *arguments])
        return result, report.read_text("utf-8") if report.exists() else ""

    return invoke


class Listening(Cluster):
    """A mock cluster that opens its ports once, and accepts pauses without acting on them."""

    abilities = frozenset({"pause"})

    async def open(self):
        if not self.urls:
            await super().open()

    async def act(self, action, node):
        """Do nothing."""


def test_a_violation_fails_the_run_and_comes_first(bench):
    """The exit code is 1, and the violating history precedes every table."""
    for seconds in ("1", "8"):
        result, html = bench(Listening("lost-write"), "consistency", "--seconds", seconds)
        if result.exit_code:
            break
    assert 1 == result.exit_code
    assert "VIOLATED" in result.output
    assert "set: no lost or resurrected keys" in result.output
    body = html.partition("<body>")[2]
    assert body.index("VIOLATED") < body.index("culprit") < body.index("<table>")


class Denying(Listening):
    """A mock cluster that denies the requests for which `is_denied(method, path)` is true."""

    def __init__(self, is_denied):
        super().__init__()
        self.is_denied = is_denied

    def answer(self, node, method, path, query, body):
        if self.is_denied(method, path):
            return 403, "Permission denied"
        return super().answer(node, method, path, query, body)


def test_a_read_only_token_is_not_a_violation():
    """Both bench and verify stop before the load, and say what the token lacks."""

    async def attempt(start):
        cluster = Denying(lambda method, path: method != "GET")
        await cluster.open()
        try:
            with pytest.raises(CannotVerify, match="may not write keys under raftreg-verify/"):
                await start(cluster)
        finally:
            await cluster.close()

    asyncio.run(attempt(lambda cluster: run._Runner(run.BenchOptions(remote=cluster), print)._inspect()))
    asyncio.run(
        attempt(lambda cluster: consistency.check(VerifyOptions(1, urls=cluster.urls), cluster, print))
    )


def test_a_missing_permission_is_not_an_unhealthy_cluster(bench):
    """The warning points to the policy."""
    result, _ = bench(Denying(lambda method, path: path.endswith("/status")), "replication")
    assert 1 == result.exit_code
    assert "give the token the policy" in result.output


def test_every_node_gets_stale_reads():
    """They do not depend on the other clients, which stall on a partitioned node."""
    urls = {"n1": Address("127.0.0.1", 0)}
    options = VerifyOptions(0.5, urls=urls, workloads=("registers",), clients=1, rate=2.0, stale_rate=50.0)
    calls = asyncio.run(consistency.check(options, Cluster(), lambda progress: None)).run.record.calls
    reads = Counter(call.node for call in calls if not call.is_write)
    assert min(reads[node] for node in ("n1", "n2", "n3")) >= 2


def test_a_failed_round_costs_one_line_and_no_other_result(bench, monkeypatch):
    """It is counted, its text stays text, and the other rounds are reported. So is a busy machine."""
    outcomes = iter([None, NotMeasured("HTTP 500: <b>\x1b[2J"), None, KeyError("Role"), None])

    async def failover(cluster, fault):
        if error := next(outcomes):
            raise error
        return election.Failover(fault, 0.1, 0.11, (0.0, 0.12), [(-0.001, 0.0), (0.0, 0.12)], 0)

    async def busy_cores():
        return 1.5

    monkeypatch.setattr(election, "failover", failover)
    monkeypatch.setattr(machine, "busy_cores", busy_cores)
    cluster = Listening()
    result, html = bench(cluster, "election", "--rounds", "5", "--allow-faults")
    assert 0 == result.exit_code, result.output
    for text in (
        "3 (+2 failed)",
        "pause round 2: HTTP 500: <b>\\x1b[2J\n",
        "pause round 4: KeyError('Role')\n",
        "120 ms (pause)",
        "Detected and Elected count from the fault",
        "does not support kill, stop, partition",
        "kept 1.5 CPU cores busy",
    ):
        assert text in result.output
    assert "HTTP 500: &lt;b&gt;" in html
    assert {} == cluster.store.keys


def test_a_part_without_results_fails_the_run(bench, monkeypatch):
    """A fault that keeps failing is given up, and no empty report is written."""

    async def failover(cluster, fault):
        raise NotMeasured("no election | Traceback (most recent call last): | File")

    monkeypatch.setattr(election, "failover", failover)
    result, html = bench(Listening(), "election", "--allow-faults")
    assert (1, "") == (result.exit_code, html)
    assert "skipped the other pause rounds after 2 failures" in result.output
    assert "round 1: no election\n" in result.output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["elections"], "is not one of"),
        (["--rounds", "0"], "not in the range"),
        (["--seconds", "nan"], "--seconds must be a number"),
        (["--delay", "1s"], "at most 50ms with --timing lan"),
        (["election", "--delay", "5ms"], "only to the replication part"),
        (["election", "--http", "127.0.0.1:0"], "pass --allow-faults"),
        (["impact", "--http", "127.0.0.1:0"], "needs a cluster that bench starts"),
        (["--http", "127.0.0.1:0", "--nodes", "5"], "--nodes applies only to a cluster that bench starts"),
        (["--http", "127.0.0.1:0", "--instances", "5"], "--instances applies only to a cluster that bench"),
        (["--instances", "-1"], "not in the range"),
        (["--out", "/no/such/directory/report.html"], "cannot be written"),
        (["--out", f"{sys.executable}/report.html"], "cannot be written: Not a directory"),
        (["--out", "x" * 300], "cannot be written"),
        (["--http", ""], "--http is empty"),
        (["--out", ""], "needs a file name"),
    ],
)
def test_wrong_usage_is_rejected_before_anything_starts(arguments, message):
    """With exit code 2."""
    result = CliRunner().invoke(raftreg, ["bench", *arguments])
    assert 2 == result.exit_code
    assert message in result.output

"""`python -m bench` as a user runs it."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from bench import RENAMED, compare, versus
from bench.__main__ import BUILT_IN, COMPARISONS, SCRIPTS, command
from bench.harness.clusters import ROOT, temporary_cluster
from bench.workloads import WORKLOADS
from tests.bench.test_results import results


def python(*arguments, cwd=ROOT):
    """Return the exit code and the output of a Python process."""
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
        cwd=cwd,
        env=environ,
    )
    return done.returncode, done.stdout + done.stderr


def test_list_names_every_benchmark():
    """A new module or workload must be added to the list."""
    modules = {path.stem for path in (ROOT / "bench").glob("[a-z]*.py")} - {"versus"} | {"event_loop"}
    assert modules == set(SCRIPTS)
    assert {"headline", *WORKLOADS} == set(COMPARISONS)
    code, output = python("-m", "bench", "list")
    assert 0 == code
    assert [*COMPARISONS, *BUILT_IN, *SCRIPTS] == [
        line.split()[0] for line in output.splitlines() if line[0] == " "
    ]


def test_list_ends_quietly_when_its_reader_is_gone():
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = [sys.executable, "-m", "bench", "list"]
        done = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, check=False, cwd=ROOT)
    assert b"" == done.stderr


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("run soak --minutes 1", "bench.soak --minutes 1"),
        ("turns", "bench.event_loop"),
        ("traffic --quick", "bench.versus --only traffic --quick"),
        ("headline", "bench.versus --headline"),
        ("run election", "raftreg bench election"),
        ("--quick --only reads", "bench.versus --quick --only reads"),
    ],
)
def test_a_name_selects_its_module(given, expected):
    """Options without a name go to the comparison."""
    assert expected.split() == command(given.split())


def test_a_benchmark_runs_by_name_and_by_its_old_module():
    """An unknown name points to the list."""
    for arguments in (["bench", "run", "checker"], ["bench.judging"]):
        code, output = python("-m", *arguments, "--calls", "150")
        assert (0, "150 operations") == (code, output[:14])
    assert set(RENAMED.values()) <= set(SCRIPTS)
    assert "GET /v1/snapshot" in python("-m", "bench.turns", "--list")[1]
    assert (2, "bench: unknown benchmark 'x': `bench/run.sh list` shows the names\n") == python(
        "-m", "bench", "x"
    )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--versus zookeeper", "unknown name 'zookeeper': choose from consul,"),
        ("--only reads,dreams", "unknown name 'dreams': choose from resources,"),
        ("--url 127.0.0.1:8500", "write http://HOST:PORT"),
        ("--url http://127.0.0.1:1 --versus etcd", "leave out --versus"),
        ("--data /no/such/folder", "/no/such/folder is not a directory"),
        ("--out /dev/null/out", "cannot create the directory"),
        ("--rounds 0", "at least 1"),
        ("--update-docs", "use --headline"),
        ("--headline --quick --update-docs", "without --quick"),
    ],
)
def test_wrong_usage_is_rejected(capsys, arguments, message):
    """The exit code is 2."""
    with pytest.raises(SystemExit, match="2"):
        versus.parse(arguments.split())
    assert message in capsys.readouterr().err


def test_an_unreachable_cluster_is_named(capsys, tmp_path):
    """No results are written."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{reserved.getsockname()[1]}"
        assert 1 == versus.main(["--url", url, "--only", "writes", "--out", str(tmp_path / "out")])
    assert f"{url} does not respond" in capsys.readouterr().err
    assert [] == list(tmp_path.iterdir())


def test_a_running_cluster_is_measured_without_faults(tmp_path):
    """Workloads that need their own cluster are skipped with a reason."""
    with temporary_cluster(1) as cluster:
        url = f"http://127.0.0.1:{cluster['n1'].http}"
        assert 0 == versus.main(["--url", url, "--quick", "--only", "watch,failover", "--out", str(tmp_path)])
    written = json.loads((tmp_path / "results.json").read_text())
    assert ["failover: it must start its own cluster"] == written["missing"]
    assert "| watch / 1000 watchers, leader / p50 " in (tmp_path / "tables.md").read_text()


def test_a_deployment_is_measured_for_watchers_and_sidecars(tmp_path):
    arguments = ["--quick", "--only", "storm-policies,sidecars", "--out", str(tmp_path)]
    code, output = python("-m", "bench", *arguments)
    assert 0 == code, output
    measurements = json.loads((tmp_path / "results.json").read_text())["measurements"]
    assert {"deployment", "one token", "a token each"} == {one["case"] for one in measurements}
    assert all(one["value"] > 0 for one in measurements)


def test_compare_reports_regressions(tmp_path: Path):
    """It also runs as a file, from another directory."""
    for name, rate in (("old", 100.0), ("new", 50.0)):
        (tmp_path / name).mkdir()
        results(ours=(rate, rate), peer=()).write(tmp_path / name)
    code, output = python(compare.__file__, "old", "new", cwd=tmp_path)
    assert 1 == code
    assert "traffic / traced writes, leader / rate on raftreg: 100 -> 50" in output
    assert 0 == python(compare.__file__, "new", "old", cwd=tmp_path)[0]
    code, output = python(compare.__file__, "old", "other", cwd=tmp_path)
    assert 2 == code
    assert "pass a directory that bench/run.sh wrote" in output

"""The test suite's own rules: which tests are slow, and how `async def` tests run."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
FILES = {
    "unit/test_sample.py": """
import asyncio, pytest
from tests.asynchronous import async_test

def runner(tmp_path, scenario, value):
    asyncio.run(scenario(tmp_path, value))

@pytest.mark.parametrize("wanted", [1, 2])
@async_test(runner, value=1)
async def test_on_runner(directory, value, *, wanted):
    assert directory.is_dir() and value == wanted

async def test_plain(tmp_path):
    await asyncio.sleep(0)
    assert not tmp_path.is_dir()

@pytest.mark.slow
def test_slow(): ...
""",
    "sim/test_sample.py": """
import pytest

def test_in_slow_directory(): ...

@pytest.mark.quick
def test_quick(): ...
""",
}


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    """What became of each sample test in a default run, in order."""
    root = tmp_path_factory.mktemp("suite")
    for name, text in FILES.items():
        (root / "tests" / name).parent.mkdir(parents=True)
        (root / "tests" / name).write_text(text)
    for name in ("conftest.py", "asynchronous.py", "failures.py", "retention.py", "retries.py"):
        shutil.copy(HERE / name, root / "tests")
    options = ["--import-mode=importlib", "-v", "-m", "not slow", "tests"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=root,
        env={"TMPDIR": str(root)},
        capture_output=True,
        text=True,
        check=False,
    )
    found = {}
    for name, outcome in re.findall(r"^tests/\S+::(\S+) ([A-Z]+)", done.stdout, re.MULTILINE):
        found.setdefault(name, []).append(outcome)
    assert found, done.stdout + done.stderr
    return found


def test_async_tests_run_and_can_fail(outcomes):
    """With or without a runner."""
    assert ["PASSED"] == outcomes["test_on_runner[1]"]
    assert ["FAILED"] == outcomes["test_on_runner[2]"] == outcomes["test_plain"]


def test_slow_tests_are_left_out_by_default(outcomes):
    """By their marker or their directory, unless they are marked `quick`."""
    assert {"test_quick"} == {"test_slow", "test_in_slow_directory", "test_quick"} & outcomes.keys()

"""Which client tests run, and what a run says about the others."""

import subprocess
import sys

import pytest

from tests.interop.installed import ROOT

_TESTS = """
import pytest
from pathlib import Path
from tests.interop import installed

installed.CLIENTS = Path(__file__).parent

@pytest.mark.slow_client
def test_slow(): pass

@installed.needs("broken", "absent")
def test_missing(): pass
"""


@pytest.mark.parametrize(
    ("options", "totals"), [([], "1 skipped, 1 deselected"), (["--slow-clients"], "1 passed, 1 skipped")]
)
def test_slow_clients_are_optional_and_missing_ones_are_named_last(tmp_path, options, totals):
    """The line before the totals says why each program is missing."""
    (tmp_path / "test_example.py").write_text(_TESTS)
    (tmp_path / "broken.log").touch()
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-cpyproject.toml",
        "-ptests.interop.conftest",
        *options,
        tmp_path,
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    skipped, last = done.stdout.splitlines()[-2:]
    assert last.startswith(totals)
    assert "broken could not be installed: see .clients/broken.log; absent is not installed" in skipped


def test_the_previous_path_of_this_directory_has_the_same_markers():
    path = "tests/clients/test_selection.py"
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", "-m", "slow and real_time", path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert 1 == done.stdout.count("::test_the_previous_path"), done.stdout

"""The programs in the client's manual pass type checking. tests/docs runs them and checks their output."""

import subprocess
import sys

from tests.client.samples import programs
from tests.docs.pages import ROOT


def test_no_sample_is_exempt_from_running():
    assert [] == [block.code for block in programs() if block.how.startswith("skip")]


def test_type_checkers_accept_the_samples(tmp_path):
    for number, block in enumerate(programs()):
        name = block.how.removeprefix("save ") if block.how.startswith("save ") else f"program_{number}.py"
        (tmp_path / name).write_text(block.code)
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", ROOT / ".mypy_cache", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stdout

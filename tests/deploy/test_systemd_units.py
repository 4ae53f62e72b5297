"""The units in `cluster/systemd`, validated by systemd-analyze."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interop.installed import ROOT, needs_program

UNITS = ROOT / "cluster" / "systemd"
SERVICES = ("raftreg.service", "raftreg-backup.service")
EXPOSURE_MAX = 1.1  # what is left is the network, and files of the system that can be read


@needs_program("systemd-analyze")
def test_units_pass_systemd_verify(tmp_path: Path) -> None:
    for unit in UNITS.iterdir():
        text = unit.read_text(encoding="utf-8").replace("/opt/raftreg/bin/raftreg", sys.executable)
        (tmp_path / unit.name).write_text(text, encoding="utf-8")
    command = ["systemd-analyze", "verify", "--man=no", *map(str, tmp_path.iterdir())]
    verified = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (0, "") == (verified.returncode, verified.stderr)


@needs_program("systemd-analyze")
@pytest.mark.parametrize("service", SERVICES)
def test_units_have_a_low_exposure_score(service: str) -> None:
    command = ["systemd-analyze", "security", "--offline=yes", "--no-pager", str(UNITS / service)]
    judged = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    found = re.search(r"Overall exposure level for \S+: ([\d.]+)", judged)
    assert found is not None
    assert float(found[1]) <= EXPOSURE_MAX, judged

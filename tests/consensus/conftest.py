"""Shared fixtures of the consensus tests."""

from pathlib import Path

import pysyncobj.syncobj
import pytest

from tests.consensus.fake_engines import Host
from tests.fake_clock import FakeClock


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """A fake clock that pysyncobj also uses."""
    fake = FakeClock()
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", fake.now)
    return fake


@pytest.fixture
def host(tmp_path: Path, clock: FakeClock) -> Host:
    """A member `a` of a, b, c, connected to both."""
    return Host(tmp_path / "a", clock)

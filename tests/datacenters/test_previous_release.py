"""A cluster of this release and one of the first release with links stay linked, in both directions."""

import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.datacenters.processes import link_states, linked_nodes, register
from tests.e2e.cluster import wait_until
from tests.failures import safety_check

ROOT = Path(__file__).parents[2]
RELEASE = "0e3cc1a7"
GIT = shutil.which("git")
HAS_RELEASE = (
    GIT
    and subprocess.run(
        [GIT, "cat-file", "-e", RELEASE], cwd=ROOT, capture_output=True, check=False
    ).returncode
    == 0
)
pytestmark = [
    pytest.mark.slow,
    pytest.mark.real_time,
    pytest.mark.skipif(not HAS_RELEASE, reason="needs the git history of this repository"),
]


@pytest.fixture
def release(tmp_path):
    """The directory with the release's package."""
    archive = subprocess.check_output([GIT, "archive", RELEASE, "raftreg"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", str(tmp_path)], input=archive, check=True)
    return tmp_path


def test_lookups_and_writes_work_in_both_directions(tmp_path, release):
    environ = {"PYTHONPATH": str(release), "PYTHONSAFEPATH": "1"}
    with linked_nodes(tmp_path / "nodes", environs={"dc2": environ}) as (new, old):
        assert "Warnings" not in old.get("/v1/raftreg/datacenters").json()[0]
        directions = (new, old, "dc2"), (old, new, "dc1")
        for near, far, dc in directions:
            register(far, "web", 80)
            path = f"/v1/health/service/web?dc={dc}"
            for change in ("check/warn/service:web", "check/pass/service:web", "service/deregister/web"):
                assert far.put(f"/v1/agent/{change}").status == 200
                with safety_check():
                    wait_until("the copy is equal", lambda: near.get(path).json() == far.get(path).json())  # noqa: B023
            assert near.put(f"/v1/kv/a?dc={dc}", dc.encode()).json()
            assert near.get(f"/v1/kv/a?dc={dc}&raw").body == far.get("/v1/kv/a?raw").body == dc.encode()
        # Longer than a link may go without evidence.
        end = time.monotonic() + 6
        while time.monotonic() < end:
            for near, _, dc in directions:
                assert link_states(near) == {dc: "up"}
                assert near.get(f"/v1/catalog/nodes?dc={dc}&max_stale=3s").status == 200
            time.sleep(0.2)

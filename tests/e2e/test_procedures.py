"""The procedures of docs/recovery.md get a node out of the trouble that they describe."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.commands import raftreg
from tests.e2e.test_disk_full import SmallDisk

PAGE = Path(__file__).parents[2] / "docs" / "recovery.md"
VALUE = os.urandom(100_000)
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small file system")


def _blocks(heading):
    section = PAGE.read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w+\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def _run(block, node):
    """Return the output of the commands. Only `doctor`, which has findings, may exit with another code than 0."""
    output = ""
    for line in block.replace(":8500", f":{node.http}").splitlines():
        program, *arguments = shlex.split(line)
        if program == "raftreg":
            done = raftreg(*arguments, at=node)
        else:
            done = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
        assert done.returncode in ((3, 4) if arguments == ["doctor"] else (0,)), done.stdout + done.stderr
        output += done.stdout
    return output


def _fill(node):
    """Write until a write is rejected, and return the error."""
    wait_until("the feature level", lambda: node.status()["FeatureLevel"] == LEVEL_MAX)
    replies = (node.put(f"/v1/kv/cache/{number}", VALUE) for number in range(300))
    rejected = next(reply for reply in replies if reply.status != 200)
    assert 507 == rejected.status, rejected.text
    return rejected.text


def test_quota_reached(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    diagnose, delete, setting, reload = _blocks("Quota reached")
    settings = tmp_path / "node.toml"
    settings.write_text('max-state-bytes = "1MiB"')
    with Cluster(tmp_path, 1, config=str(settings)) as cluster:
        cluster.start()
        node = cluster["n1"]
        assert "storage quota exceeded" in _fill(node)
        assert 'keys "cache/"' in _run(diagnose, node)
        _run(delete, node)
        assert 200 == node.put("/v1/kv/new", VALUE).status
        _run("raftreg snapshot restore before.snap", node)
        assert 507 == node.put("/v1/kv/new", VALUE).status
        settings.write_text(setting)
        _run(reload, node)
        assert 200 == node.put("/v1/kv/new", VALUE).status


@pytest.fixture
def disk(tmp_path):
    small = SmallDisk(tmp_path / "disk")
    assert small.is_mounted, "a small file system cannot be mounted"
    yield small
    small.close()


@needs_root
def test_disk_full(disk):
    (procedure,) = _blocks("Disk full")
    with Cluster(disk.folder, 1) as cluster:
        cluster.start()
        node = cluster["n1"]
        assert "not enough free disk space" in _fill(node)
        assert 'keys "cache/"' in _run(procedure, node)
        assert node.get("/v1/raftreg/doctor").json()["DiskFree"] > 20 << 20
        assert 200 == node.put("/v1/kv/new", VALUE).status


@needs_root
def test_a_low_disk_is_freed_of_overwritten_values(disk):
    """The state does not shrink, and the Raft log has only one segment."""
    with Cluster(disk.folder, 1) as cluster:
        cluster.start()
        node = cluster["n1"]
        for _ in range(300):
            value = os.urandom(100_000)
            wait_until("room", lambda value=value: node.put("/v1/kv/one", value).status == 200, 20)
        assert "because the disk is low" in node.said()

"""Recovering a cluster from one data directory loses nothing, even if the process is killed."""

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftreg.clock import SystemClock
from raftreg.consensus.cluster.bootstrap import found_cluster
from raftreg.consensus.node import RaftNode, RaftSettings
from raftreg.consensus.storage.disk import RealDisk
from raftreg.errors import StartRefused
from raftreg.registry import Registry, Replica
from raftreg.registry.recovery import RecoveryDirectory
from raftreg.state import State
from raftreg.state.commands import KVSet
from raftreg.state.queries import KVGet
from tests.e2e.cluster import free_ports

pytestmark = pytest.mark.real_time


class Cut(Exception):
    """Simulates the death of the process."""


class DyingDisk(RealDisk):
    """A disk under a process that is killed before its n-th change."""

    def __init__(self, left: int) -> None:
        self.left = left

    def _change(self) -> None:
        if self.left == 0:
            raise Cut
        self.left -= 1

    def open(self, path: Path, *, create: bool = False) -> int:
        if create:
            self._change()
        return super().open(path, create=create)

    def write(self, handle: int, offset: int, data: bytes) -> None:
        self._change()
        super().write(handle, offset, data)

    def truncate(self, handle: int, size: int) -> None:
        self._change()
        super().truncate(handle, size)

    def fdatasync(self, handle: int) -> None:
        self._change()

    def rename(self, source: Path, target: Path) -> None:
        self._change()
        super().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._change()
        super().unlink(path)

    def make_directory(self, path: Path) -> None:
        self._change()
        super().make_directory(path)

    def sync_directory(self, path: Path) -> None:
        self._change()


def on_node(
    path: Path, scenario: Callable[[Registry], Awaitable[None]], *, snapshot_entries: int = 20_000
) -> str:
    """Run n1 as the single voter on a directory, and return its cluster ID."""

    async def main() -> str:
        clock, replica, port = SystemClock(), Replica(State()), free_ports(1)[0]

        def fatal(error: BaseException) -> None:
            raise error

        settings = RaftSettings(
            name="n1",
            data_dir=path,
            listen=("127.0.0.1", port),
            peers={"n1": ("127.0.0.1", port)},
            cluster_key=None,
            snapshot_entries=snapshot_entries,
        )
        node = RaftNode(settings, replica, clock, fatal)
        registry = Registry(node, replica, clock, node_name="n1", datacenter="dc1")
        await node.start()
        try:
            await asyncio.wait_for(scenario(registry), 20)
            return node.status().cluster_id
        finally:
            await node.stop()

    return asyncio.run(main())


async def write_some(registry: Registry) -> None:
    """Keys k0 to k29."""
    for number in range(30):
        await registry.write(KVSet(f"k{number}", f"v{number}".encode()))


async def read_all(registry: Registry) -> None:
    """They are all there, in a cluster that can write."""
    for number in range(30):
        found = (await registry.read(KVGet(f"k{number}"))).value
        assert found is not None
        assert f"v{number}".encode() == found.value
    await registry.write(KVSet("after", b"recovery"))


def contents(path: Path) -> dict[str, bytes]:
    """Every file below a directory but the lock."""
    files = (file for file in path.rglob("*") if file.is_file() and file.name != "lock")
    return {str(file.relative_to(path)): file.read_bytes() for file in files}


def test_indexes_after_a_recovery_exceed_those_of_the_lost_writes(tmp_path: Path) -> None:
    """A fencing token is an index, so a lower one would be rejected by the system that it protects."""
    indexes = []

    async def write(registry: Registry) -> None:
        await write_some(registry)
        indexes.append((await registry.write(KVSet("last", b""))).index)

    path = tmp_path / "n1"
    on_node(path, write)
    lagging = shutil.copytree(path, tmp_path / "lagging")
    on_node(path, write)
    on_node(path, write)
    with RecoveryDirectory(lagging, SystemClock()) as survivor:
        survivor.make_cluster()
    on_node(lagging, write)
    assert indexes == sorted(set(indexes))


def test_lost_and_found_is_left_in_place(tmp_path: Path) -> None:
    """It belongs to root and cannot be moved."""
    on_node(tmp_path, write_some)
    (tmp_path / "lost+found").mkdir()
    with RecoveryDirectory(tmp_path, SystemClock()) as remains:
        _, former = remains.make_cluster()
    assert (tmp_path / "lost+found").is_dir()
    assert not (former / "lost+found").exists()


@pytest.mark.parametrize("snapshot_entries", [20_000, 10], ids=["log", "snapshots"])
def test_recovered_cluster_has_all_data_and_a_new_id(tmp_path: Path, snapshot_entries: int) -> None:
    path = tmp_path / "n1"
    old = on_node(path, write_some, snapshot_entries=snapshot_entries)
    before = contents(path)
    with RecoveryDirectory(path, SystemClock()) as remains:
        assert before == contents(path)
        assert (30, ["n1"], old) == (remains.contents.keys, remains.members(), remains.survivor.cluster_id)
        new, former = remains.make_cluster()
    assert before == contents(former)
    assert new != old
    assert new == on_node(path, read_all)
    with RecoveryDirectory(path, SystemClock()) as again:
        assert (31, new) == (again.contents.keys, again.survivor.cluster_id)
        newer, _ = again.make_cluster()
    assert newer == on_node(path, read_all)


def test_directory_in_use_or_invalid_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "n1"

    async def look(registry: Registry) -> None:
        with pytest.raises(StartRefused, match=f"in use by a running node .pid {os.getpid()}"):
            RecoveryDirectory(path, SystemClock())

    on_node(path, look)
    for wrong in (tmp_path, tmp_path / "nothing"):
        with pytest.raises(StartRefused, match=r"no such directory|not the data directory"):
            RecoveryDirectory(wrong, SystemClock())


def test_directory_without_a_log_is_rejected(tmp_path: Path) -> None:
    found_cluster(tmp_path, "n1", "127.0.0.1:1", SystemClock())
    for _ in range(2):
        with pytest.raises(StartRefused, match="log: the log is missing"):
            RecoveryDirectory(tmp_path, SystemClock())
        (tmp_path / "log").mkdir(exist_ok=True)


@pytest.mark.slow
def test_recovery_is_atomic_when_killed_at_any_step(tmp_path: Path) -> None:
    base = tmp_path / "base"
    old = on_node(base, write_some, snapshot_entries=10)
    found: list[str] = []
    for cut in range(1000):
        path = tmp_path / f"cut{cut}"
        shutil.copytree(base, path)
        died = _recover_until(path, cut)
        with RecoveryDirectory(
            path, SystemClock()
        ) as remains:  # Like a start, this completes a committed recovery.
            assert 30 == remains.contents.keys
            found.append("old" if remains.survivor.cluster_id == old else "new")
            if cut % 5 == 0:
                remains.make_cluster()
        if cut % 20 == 0 or not died:
            on_node(path, read_all)
        shutil.rmtree(path)
        if not died:
            break
    assert sorted(found, key=["old", "new"].index) == found, "the decision is one moment"
    assert {"old", "new"} == set(found)


def _recover_until(path: Path, changes: int) -> bool:
    """Recover, and get killed after that many disk changes. Return False if it finished first."""
    try:
        with RecoveryDirectory(path, SystemClock(), DyingDisk(changes)) as remains:
            remains.make_cluster()
    except Cut:
        return True
    return False

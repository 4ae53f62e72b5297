"""Tests of the end-to-end helpers: their checks must be able to fail."""

import asyncio
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import aiohttp
import pytest

from tests.dev_node import DevNode
from tests.e2e import members
from tests.e2e.cluster import Cluster, Node, free_ports, wait_until
from tests.e2e.power import LossyDisk, LossyDisks
from tests.e2e.witness import Witness, reads_again, witnessed
from tests.failures import DeadlineMissed, is_retryable

REFUSAL = "rejected this node: not admitted: n1 has the data of cluster {}, but n3 is in cluster {}\n"


@pytest.fixture
def mute(tmp_path: Path) -> Iterator[Node]:
    """A node with a log from an earlier run, whose process neither responds nor logs."""
    http, raft = free_ports(2)
    node = Node("n1", http, raft, tmp_path / "n1", tmp_path / "n1.log", [])
    node.log.write_text("n1.1 in cluster former: log up to entry 1\n" + REFUSAL.format("former", "ours"))
    node.log_bytes = node.log.stat().st_size
    node.process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    yield node
    if node.process is not None:
        node.kill()


def test_rejection_counts_only_if_logged_since_the_last_start(mute: Node) -> None:
    assert not members.is_refused(mute, "ours")
    with mute.log.open("a") as log:
        log.write("n1.1 in cluster former: log up to entry 6\n")
    assert not members.is_refused(mute, "ours")
    with mute.log.open("a") as log:
        log.write(REFUSAL.format("former", "ours"))
    assert members.is_refused(mute, "ours")


def test_exit_for_another_reason_is_not_a_rejection(mute: Node) -> None:
    assert mute.process is not None
    mute.process.kill()
    mute.process.wait()
    with pytest.raises(AssertionError, match="n1 ended with -9"):
        members.is_refused(mute, "ours")


async def write_for(traffic: Witness, seconds: float) -> None:
    """What the writers of a scene do, without readers."""
    async with aiohttp.ClientSession() as session:
        writing = asyncio.create_task(traffic._write_steadily(session))
        await asyncio.sleep(seconds)
        traffic.stopping = True
        await writing


def test_failed_write_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []

    async def breaks(self, session, turn, target, value):
        seen.append(target)
        raise ValueError("no index")

    monkeypatch.setattr(Witness, "_write", breaks)
    traffic = Witness(free_ports(1), writers=8)
    asyncio.run(write_for(traffic, 0.5))
    assert ["a write: ValueError no index"] * len(seen) == traffic.violations
    assert seen.count(f"{traffic.registers}0") > 1


async def test_a_stopped_writer_does_not_wait_for_dead_nodes() -> None:
    with ExitStack() as running:
        witness = Witness([running.enter_context(DevNode()).port])

        def work() -> None:
            running.close()
            wait_until("a failed write", lambda: any("PUT" in kind for kind in list(witness.failures)))
            raise InterruptedError

        with pytest.raises(InterruptedError):
            await witness.watch(work)
    assert [] == witness.violations


def test_a_missed_deadline_does_not_hide_a_violation(tmp_path: Path) -> None:
    def work(witness: Witness) -> None:
        witness.violations.append("a stale read")
        raise DeadlineMissed

    with pytest.raises(AssertionError, match="a stale read") as failure:
        witnessed(Cluster(tmp_path, size=0), work)
    assert not is_retryable(failure.value)


class Slow(list[int]):
    """A port list that blocks, and signals when a client starts choosing."""

    def __init__(self, ports: list[int]) -> None:
        super().__init__(ports)
        self.asked = threading.Event()

    def __len__(self) -> int:
        count = super().__len__()
        self.asked.set()
        threading.Event().wait(0.2)
        return count


def test_member_is_not_removed_while_a_client_is_choosing_it() -> None:
    ports = Slow(free_ports(2))
    last = ports[-1]
    traffic = Witness(ports)
    left = threading.Event()

    def leave() -> None:
        ports.asked.wait()
        traffic.leaves(last)
        left.set()

    thread = threading.Thread(target=leave)
    thread.start()
    with traffic._choose(1) as port:
        assert last == port
        assert not left.wait(0.3)
    thread.join()
    assert left.is_set()


class Reads(Counter[tuple[int, str]]):
    """Reports nine completed reads of each kind, and two more of some kinds after the first look."""

    def __init__(self, answering: list[tuple[int, str]]) -> None:
        super().__init__()
        self.answering = answering

    def __missing__(self, kind: tuple[int, str]) -> int:
        return 9

    def copy(self) -> "Reads":
        before = Reads([])
        before.update(self)
        threading.Timer(0.1, self.answer).start()
        return before

    def answer(self) -> None:
        """Two more of each kind."""
        for kind in self.answering:
            self[kind] += 2


def test_node_serves_only_after_new_reads_in_each_mode(tmp_path: Path) -> None:
    nodes = [
        Node(name, port, 0, tmp_path, tmp_path, []) for name, port in zip("ab", free_ports(2), strict=True)
    ]
    witness = Witness([node.http for node in nodes])
    a, b = nodes
    rest = [(a.http, ""), (a.http, "consistent"), (b.http, "")]
    witness.reads = Reads(rest)
    with pytest.raises(AssertionError, match=f"consistent reads at {b.http}: not within"):
        reads_again(witness, nodes, 1.0)
    witness.reads.answering = [*rest, (b.http, "consistent")]
    reads_again(witness, nodes)
    assert 13 == witness.reads[a.http, ""]


def test_disks_are_unmounted_if_mounting_is_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = []
    real = LossyDisk.open

    def interrupted(disk: LossyDisk) -> None:
        real(disk)
        opened.append(disk)
        if len(opened) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr(LossyDisk, "open", interrupted)
    with pytest.raises(KeyboardInterrupt), LossyDisks(Cluster(tmp_path)):
        pass
    assert 3 == len(opened)
    assert [] == list(tmp_path.glob("*.img"))
    assert str(tmp_path) not in Path("/proc/mounts").read_text()

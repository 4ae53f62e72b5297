"""Notifications to systemd, received on a test socket."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from raftreg.clock import SystemClock
from raftreg.consensus.memory import LocalConsensus
from raftreg.errors import NoLeader
from raftreg.registry import Replica
from raftreg.server import systemd
from raftreg.state import State
from tests.dev_node import DevNode
from tests.e2e.cluster import Cluster, wait_until

pytestmark = pytest.mark.real_time


class Manager:
    """A fake systemd notification socket."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("\0" + address[1:] if address.startswith("@") else address)
        self._socket.settimeout(20)

    def heard(self) -> list[str]:
        """The lines of the next message."""
        return self._socket.recv(4096).decode().split("\n")

    def hear(self, line: str) -> list[str]:
        """All lines up to the message with this one."""
        lines: list[str] = []
        while line not in lines:
            lines += self.heard()
        return lines

    def close(self) -> None:
        self._socket.close()


@pytest.fixture(params=["{folder}/notify", "@raftreg-{folder}"], ids=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    """With a socket in the file system, or one with an abstract name."""
    listening = Manager(request.param.format(folder=tmp_path))
    yield listening
    listening.close()


@pytest.mark.slow
def test_node_notifies_ready_watchdog_and_stopping(manager: Manager, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", manager.address)
    with DevNode(node="n1"):
        assert ["WATCHDOG=1", "STATUS=leads n1", "READY=1"] == manager.heard()
        assert ["WATCHDOG=1"] == manager.heard()
        assert ["WATCHDOG=1"] == manager.heard()
    assert "STATUS=stopping" in manager.hear("STOPPING=1")


@pytest.mark.slow
def test_a_member_is_ready_when_it_has_caught_up(tmp_path: Path) -> None:
    """But the first node of a new cluster is ready at once, for the second is perhaps started after that."""
    first, second = Manager(str(tmp_path / "first")), Manager(str(tmp_path / "second"))
    with closing(first), closing(second), Cluster(tmp_path) as cluster:
        node = cluster["n1"]
        node.environ["NOTIFY_SOCKET"] = first.address
        node.start()
        assert "STATUS=no cluster yet: waiting for n2, n3" in first.hear("READY=1")
        cluster.start("n2", "n3")
        for name in ("n1", "n2", "n3"):
            cluster[name].kill()
        node.environ["NOTIFY_SOCKET"] = second.address
        # Otherwise n2 would have to be up before n1 gives up waiting, which the next test covers.
        node.module = "tests.server.waiting_node"
        node.start()

        def reports_no_leader() -> bool:
            lines = second.heard()
            assert "READY=1" not in lines
            return any(line.startswith("STATUS=There is no leader") for line in lines)

        wait_until("n1 reports that there is no leader", reports_no_leader)
        assert "READY=1" not in second.heard()
        cluster["n2"].start()
        assert any(line.startswith(("STATUS=follows ", "STATUS=leads ")) for line in second.hear("READY=1"))


class Alone:
    """The registry of a member without a leader."""

    def __init__(self) -> None:
        self.consensus = self
        self._status = replace(LocalConsensus(Replica(State()), SystemClock()).status(), role="candidate")

    def status(self) -> object:
        return self._status

    async def check_ready(self) -> None:
        raise NoLeader("no leader")


def test_member_without_a_leader_does_not_block_unit_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Units that start one after another would deadlock."""
    manager = Manager(str(tmp_path / "notify"))
    monkeypatch.setattr(systemd, "LONELY_S", 0.0)

    async def scenario() -> None:
        telling = systemd.Systemd(Alone(), SystemClock(), {"NOTIFY_SOCKET": manager.address})
        await telling.start()
        assert "READY=1" in await asyncio.to_thread(manager.heard)
        await telling.stop()

    asyncio.run(scenario())
    manager.close()

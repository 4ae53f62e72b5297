"""Replication flow control for learners."""

from pathlib import Path
from typing import Any

import pytest

from raftreg.consensus.core.progress import WINDOW_BYTES, WINDOW_ENTRIES
from raftreg.consensus.messages import APPEND_ENTRIES
from tests.consensus.nets import Net
from tests.fake_clock import FakeClock

COUNT = 5 * WINDOW_ENTRIES


@pytest.fixture
def net(tmp_path: Path, clock: FakeClock) -> Net:
    """a leads b and c, with a long log."""
    net = Net(tmp_path, clock, "abc", entries=100 * COUNT).led_by("a")
    for number in range(COUNT):
        net.put("a", b"%d" % number)
    net.run(0.1)
    assert COUNT == len(net.machines["b"].applied)
    return net


class Watched:
    """Counts, and optionally drops, the entries sent to a member."""

    def __init__(self, net: Net, member: str) -> None:
        self.net, self.member = net, member
        self.sent = self.burst = 0
        self.losing = False
        net.loses = self._see

    def _see(self, source: str, target: str, message: list[Any]) -> bool:
        if target != self.member or message[0] != APPEND_ENTRIES:
            return False
        self.sent += len(message[6])
        return self.losing and bool(message[6])

    def run(self, seconds: float) -> None:
        """Advance time. `burst` is the most that was sent in one message round."""
        for _ in range(int(seconds * 100)):
            for _ in range(4):
                before = self.sent
                self.net.step()
                self.burst = max(self.burst, self.sent - before)
            self.net.clock.time += 0.01


def test_lagging_learner_is_sent_one_window_at_a_time(net: Net) -> None:
    net.start("l")
    outcome = net.change("a", "add", "l")
    watched = Watched(net, "l")
    watched.run(0.5)
    assert [True] == outcome
    assert WINDOW_ENTRIES // 2 < watched.burst < 2 * WINDOW_ENTRIES
    assert COUNT <= watched.sent < COUNT + WINDOW_ENTRIES
    assert net.engines["a"].member.log.last == net.engines["l"].member.log.last
    net.run(0.2)
    assert net.machines["a"].applied == net.machines["l"].applied
    assert net.engines["a"].progress.caught_up("l")


def test_slow_learner_does_not_delay_commits(net: Net) -> None:
    net.start("l")
    watched = Watched(net, "l")
    net.change("a", "add", "l")
    watched.run(0.01)
    assert watched.sent
    net.unsynced.add("l")
    net.run(0.1)
    written = net.put("a", b"meanwhile")
    net.run(0.02)
    assert [(COUNT + 1, True)] == written
    assert not net.engines["a"].progress.caught_up("l")
    assert net.engines["l"].member.log.last < 4 * WINDOW_ENTRIES
    assert net.engines["a"].snapshotter._must_wait()  # The entries that it needs are not compacted.
    net.unsynced.clear()
    net.run(0.5)
    assert net.machines["a"].applied == net.machines["l"].applied


def test_throttled_learner_still_gets_heartbeats(net: Net) -> None:
    net.start("l")
    net.change("a", "add", "l")
    net.run(0.0)
    net.unsynced.add("l")
    net.run(0.5)
    assert net.clock.time - net.engines["l"].election.leader_contact < 0.2
    assert net.engines["a"].progress.heard_within("l", 0.2)


def test_dropped_appends_are_resent(net: Net) -> None:
    net.start("l")
    net.change("a", "add", "l")
    watched = Watched(net, "l")
    watched.losing = True
    watched.run(0.5)
    assert WINDOW_ENTRIES <= watched.sent < 2 * WINDOW_ENTRIES
    watched.losing = False
    watched.run(0.3)
    assert net.engines["l"].member.log.last < COUNT
    net.run(1.0)
    assert net.engines["a"].member.log.last == net.engines["l"].member.log.last


def test_reconnected_learner_resumes_after_its_last_ack(net: Net) -> None:
    net.start("l")
    net.change("a", "add", "l")
    net.run(0.0)
    net.unsynced.add("l")
    net.run(0.1)
    net.kill("l")
    net.unsynced.clear()
    assert net.start("l").member.log.last < COUNT
    net.run(0.5)
    assert net.engines["a"].member.log.last == net.engines["l"].member.log.last


def test_window_is_also_bounded_in_bytes(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "abc").led_by("a")
    for _ in range(20):
        net.put("a", bytes(WINDOW_BYTES // 2))
    net.run(0.1)
    net.start("l")
    net.change("a", "add", "l")
    watched = Watched(net, "l")
    watched.run(0.5)
    assert 2 <= watched.burst <= 4
    assert net.engines["a"].member.log.last == net.engines["l"].member.log.last


def test_caught_up_learner_is_not_throttled(net: Net) -> None:
    net.join("a", "l")
    net.unsynced.add("l")
    for number in range(20):
        net.put("a", b"y%d" % number)
        net.step()
    net.run(0.0)
    assert net.engines["a"].member.log.last == net.engines["l"].member.log.last


def test_removing_a_learner_aborts_its_snapshot_transfer(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "abc", entries=10).led_by("a")
    for number in range(40):
        net.put("a", bytes(100_000) + b"%d" % number)
        net.run(0.02)
    net.start("l")
    net.isolate("l")
    net.change("a", "add", "l")
    net.run(0.1)
    net.cut.clear()
    for _ in range(100):
        if "l" in net.engines["a"].transfer.active:
            break
        net.clock.time += 0.01
        net.step()
    assert "l" in net.engines["a"].transfer.active
    outcome = net.change("a", "remove", "l")
    assert {} == net.engines["a"].transfer.active
    net.run(0.2)
    assert [True] == outcome
    assert net.engines["l"].member.applied_index < 10
    net.change("a", "add", "l")
    net.run(0.5)
    assert net.machines["a"].applied == net.machines["l"].applied

"""A node that meets data from a newer release reports it and waits, without skipping anything."""

from pathlib import Path
from typing import Any

import msgpack
import pytest
from msgspec.structs import force_setattr

from raftreg.consensus import ChangeKind, MemberChange
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.members import CONFIG, Members
from raftreg.consensus.storage.checksum import crc32c
from raftreg.consensus.storage.raft_log import MembersEntry
from raftreg.consensus.storage.snapshot_files import Snapshot, SnapshotStore, decode, encode
from raftreg.errors import Damaged, NewerFormat, Refused
from raftreg.versions import LEVEL_MAX as LEVEL
from tests.consensus import rpc
from tests.consensus.nets import Net
from tests.fake_clock import FakeClock

MEMBERS = Members("test", frozenset("abc"))
OLD, NEW = "b", "c"


@pytest.fixture
def trio(tmp_path: Path, clock: FakeClock) -> Net:
    """a leads b and c; b does not know the command NEWER."""
    net = Net(tmp_path, clock, "abc").led_by("a")
    net.machines[OLD].unknown.add(b"NEWER")
    return net


def _write(net: Net, *commands: bytes) -> None:
    leader = next(raft for raft in net.engines.values() if raft.member.leading)
    for command in commands:
        leader.propose(command, lambda result, known: None)
    net.run(0.05)


def test_unknown_command_blocks_apply_but_not_replication(
    trio: Net, caplog: pytest.LogCaptureFixture
) -> None:
    _write(trio, b"1", b"NEWER", b"2")
    _write(trio, b"3")
    raft = trio.engines[OLD]
    assert ([b"1"], [b"1", b"NEWER", b"2", b"3"]) == (trio.machines[OLD].applied, trio.machines[NEW].applied)
    assert (
        trio.engines["a"].progress.acked_index(OLD)
        == trio.engines["a"].member.log.last
        == raft.member.log.last
    )
    assert "entry 4 of the log: a command of the future; upgrade raftreg on this node" in raft.newer.text
    assert 1 == sum("command of the future" in record.message for record in caplog.records)
    assert raft.at_rest  # No busy loop while it waits.


def test_node_that_cannot_apply_still_votes_and_acks(trio: Net) -> None:
    _write(trio, b"NEWER")
    trio.kill(NEW)
    _write(trio, b"2")
    assert [b"NEWER", b"2"] == trio.machines["a"].applied
    trio.start(NEW)
    trio.run(0.1)
    trio.kill("a")
    assert trio.elect(NEW)


def test_a_node_that_cannot_apply_does_not_lead(trio: Net) -> None:
    _write(trio, b"NEWER")
    assert not trio.elect(OLD)
    trio.elect(NEW)
    leader = trio.engines[NEW]
    trio.run(0.2)
    assert leader.election.transfer_leadership(OLD) == OLD
    trio.run(0.5)
    assert leader.member.leading


def test_leader_that_cannot_apply_transfers_leadership(trio: Net) -> None:
    trio.machines["a"].unknown.add(b"NEWER")
    _write(trio, b"NEWER")
    for _ in range(100):
        trio.run(0.05)
        if trio.engines[NEW].member.leading:
            break
        for raft in trio.engines.values():
            raft.election.deadline = min(raft.election.deadline, trio.clock.time + 0.2)
    assert [NEW] == [name for name, raft in trio.engines.items() if raft.member.leading]


def test_upgraded_node_resumes_applying_from_its_log(trio: Net) -> None:
    _write(trio, b"1", b"NEWER", b"2")
    trio.kill(OLD)
    raft = trio.start(OLD)
    trio.run(0.2)
    assert [b"1", b"NEWER", b"2"] == trio.machines[OLD].applied
    assert raft.newer.text == ""


@pytest.mark.parametrize("many", ["entries", "bytes"])
def test_entries_waiting_for_an_upgrade_are_not_held_in_memory(
    trio: Net, many: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if many == "bytes":
        monkeypatch.setattr("raftreg.consensus.core.newer_formats.RETAINED_BYTES", 1000)
    for raft in trio.engines.values():
        raft.member.snapshot_entries = 20 if many == "entries" else 10_000
    commands = [b"1", b"NEWER", *(b"%030d" % number for number in range(100))]
    old = trio.engines[OLD]
    for position in range(0, len(commands), 10):
        trio.cut_off("ab") if position == 50 else trio.mend("ab")
        _write(trio, *commands[position : position + 10])
        assert len(old.member.log) <= 60
    trio.run(0.5)
    assert (
        trio.engines["a"].member.log.last
        == trio.engines["a"].progress.acked_index(OLD)
        == old.member.commit_index
    )
    assert len(old.member.log) <= 45
    assert trio.elect(NEW)
    _write(trio, b"last")
    trio.kill(OLD)
    trio.start(OLD)
    trio.run(0.5)
    assert [*commands, b"last"] == trio.machines[OLD].applied


@pytest.mark.parametrize(
    "entry", [CONFIG + msgpack.packb([9, "test", {"of": "the future"}]), b"\x00\x07x", b"\x09"]
)
def test_unknown_entry_kind_blocks_later_entries(trio: Net, entry: bytes) -> None:
    old = trio.engines[OLD]
    last = old.member.log.last
    term = old.member.term
    append = rpc.append_entries(
        stamp=1,
        term=term,
        commit=last + 2,
        prev_index=last,
        prev_term=term,
        entries=[(entry, term), (b"\x00\x00x", term)],
    )
    trio.engines[OLD].receive("a", append)
    old.tick()
    assert (last, last + 2) == (old.member.applied_index, old.member.log.last)
    assert f"entry {last + 1} of the log" in old.newer.text
    assert frozenset("abc") == old.member.members.voters


def test_truncated_member_set_of_a_newer_release_is_harmless(trio: Net) -> None:
    old = trio.engines[OLD]
    last, term = old.member.log.last, old.member.term
    newer = CONFIG + msgpack.packb([9, "test"])
    old.receive(
        "a",
        rpc.append_entries(
            stamp=1, term=term, commit=last, prev_index=last, prev_term=term, entries=[(newer, term)]
        ),
    )
    assert "a member set of format 9" in old.newer.text
    old.receive(
        NEW,
        rpc.append_entries(
            stamp=1,
            term=term + 1,
            commit=last,
            prev_index=last,
            prev_term=term,
            entries=[(b"\x01", term + 1), (b"\x01", term + 1)],
        ),
    )
    assert old.newer.text == ""


# -- snapshots --
def _snapshot(level: int = 1) -> Snapshot:
    return Snapshot(
        (b"\x01", 9, 2), (b"\x01", 8, 2), MembersEntry(1, 1, MEMBERS), [msgpack.packb([b"s"])], level
    )


def _blob(level: int = 1) -> bytes:
    return b"".join(encode("test", _snapshot(level)))


FORMER_SNAPSHOT = bytes.fromhex(
    "726166747265672d736e617073686f74010a"  # the magic
)


def _with_version(version: int) -> bytes:
    """A snapshot with another version in its header, and a valid checksum."""
    head = msgpack.packb([version, "test", {"of": "the future"}])
    parts = [len(head).to_bytes(4, "little"), crc32c(head).to_bytes(4, "little"), head, bytes(8)]
    return FORMER_SNAPSHOT + b"".join(parts)


def test_feature_level_1_writes_the_original_snapshot_format() -> None:
    blob = _blob()
    head = msgpack.unpackb(blob[26 : 26 + int.from_bytes(blob[18:22], "little")])
    assert [1, "test", [b"\x01", 9, 2], [b"\x01", 8, 2], [1, 1, MEMBERS.encode()]] == head
    assert _snapshot() == decode("s", "test", blob)
    assert _snapshot(2) == decode("s", "test", _blob(2))


def test_newer_snapshot_is_not_reported_as_corrupt() -> None:
    for blob, what in (
        (_with_version(4), "format version 4 is newer than this raftreg knows"),
        (
            _blob(LEVEL + 1),
            f"feature level {LEVEL + 1} is newer than this raftreg knows",
        ),
    ):
        with pytest.raises(NewerFormat, match=what) as refused:
            decode("dir/snapshot-9", "test", blob)
        assert str(refused.value).startswith("dir/snapshot-9: ")
        assert "Start the newer raftreg that wrote it" in str(refused.value)
    with pytest.raises(Damaged, match="a head of format 0"):
        decode("s", "test", _with_version(0))


def test_a_node_does_not_start_on_the_snapshot_of_a_newer_release(tmp_path: Path, clock: FakeClock) -> None:
    net = Net(tmp_path, clock, "abc")
    net.kill(OLD)
    store = SnapshotStore(tmp_path / OLD, "test")
    store.save(_snapshot(LEVEL + 1))
    newer = f"snapshot-00000000000000000009: feature level {LEVEL + 1} is newer"
    with pytest.raises(NewerFormat, match=newer):
        net.start(OLD)
    assert [9] == store.indexes()


def test_newer_snapshot_from_the_leader_is_rejected_once_and_not_resent(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = Net(tmp_path, clock, "abc", entries=5).led_by("a")
    net.kill(OLD)
    for number in range(30):
        _write(net, b"%d" % number)
    snapshots: list[Any] = []
    adopt = SnapshotStore.adopt

    def newer(store: SnapshotStore) -> Snapshot:
        snapshots.append(1)
        raise NewerFormat("of a newer release")

    monkeypatch.setattr(SnapshotStore, "adopt", newer)
    monkeypatch.setattr(net, "_start_jobs", None, raising=False)
    raft = _start_catching(net)
    net.run(4.0)
    assert snapshots == [1]
    assert "of the leader: of a newer release; upgrade raftreg on this node" in raft.newer.text
    assert [] == net.machines[OLD].applied
    monkeypatch.setattr(SnapshotStore, "adopt", adopt)
    net.kill(OLD)
    raft = net.start(OLD)
    net.run(2.0)
    assert (net.machines["a"].applied, "") == (net.machines[OLD].applied, raft.newer.text)


def _start_catching(net: Net) -> Raft:
    """Start OLD with jobs that return their exceptions, as the worker thread does."""
    raft = net.start(OLD)

    def jobs(work: Any, done: Any) -> None:
        try:
            outcome = work()
        except NewerFormat as error:
            outcome = error
        done(outcome)

    force_setattr(raft.callbacks, "jobs", jobs)
    return raft


@pytest.mark.parametrize("kind", ["add", "promote", "replace"])
@pytest.mark.parametrize(
    ("known", "why"),
    [
        ((1, 1), "e knows levels 1 to 1: upgrade raftreg on e"),
        (
            (LEVEL + 1, LEVEL + 2),
            f"e knows levels {LEVEL + 1} to {LEVEL + 2}. Start that node with a release",
        ),
    ],
)
def test_node_below_the_current_feature_level_is_rejected(
    kind: ChangeKind, known: tuple[int, int], why: str, trio: Net
) -> None:
    if kind == "promote":
        trio.join("a", "e")
    levels = {"e": known}
    force_setattr(trio.engines["a"].callbacks, "levels_of", levels.get)
    change = "a", kind, "e", "c" if kind == "replace" else ""
    (refused,) = trio.change(*change)
    assert str(refused).startswith(f"the cluster is at feature level {LEVEL}, and {why}")
    levels["e"] = (1, LEVEL)
    outcome = trio.change(*change)
    trio.run(0.2)
    assert [True] == outcome


def test_raised_feature_level_is_announced_once_on_apply(trio: Net) -> None:
    raft, told = trio.engines["a"], []
    force_setattr(raft.callbacks, "on_members", lambda: told.append(raft.member.applied_index))
    trio.put("a", b"x")
    trio.run(0.1)
    assert [] == told
    trio.machines["a"].feature_level = LEVEL + 1
    trio.put("a", b"y")
    trio.put("a", b"z")
    trio.run(0.1)
    assert [raft.member.applied_index] == told


# -- the gate --
def test_standby_requires_a_feature_level_that_all_members_support(trio: Net) -> None:
    trio.machines["a"].feature_level = 1
    with pytest.raises(Refused, match="a standby needs feature level 2, and the cluster is at 1"):
        trio.engines["a"].changes.begin(MemberChange("add", "d", standby=True), lambda result, known: None)
    trio.machines["a"].feature_level = 2
    trio.engines["a"].changes.begin(MemberChange("add", "d", standby=True), lambda result, known: None)
    assert frozenset("d") == trio.engines["a"].member.members.standbys

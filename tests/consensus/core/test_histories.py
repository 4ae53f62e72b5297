"""A member remembers what it has committed, and can tell another history from a shorter or longer one."""

from pathlib import Path

import pytest

from raftreg import versions
from raftreg.consensus.members import APP, NO_OP
from raftreg.consensus.storage import history as history_module
from raftreg.consensus.storage.history import History
from raftreg.errors import Diverged
from tests.consensus.fake_engines import Host, MemoryLog
from tests.fake_clock import FakeClock

WRITES = [(APP + b"%d" % number, 1) for number in range(5)]


def follower(path: Path, level: int = versions.HISTORIES) -> Host:
    """A follower with the entries 2 to 6, of which those up to 4 are committed."""
    host = Host(path, FakeClock())
    host.machine.feature_level = level
    host.append("b", 1, 1, 0, WRITES, commit=4)
    host.raft.tick()
    return host


def restarted_after_two_seconds(host: Host) -> Host:
    host.raft.commit_records.tick()
    host.raft.commit_records.tick()
    return Host(host.store.directory, host.clock, log=MemoryLog(host.log.records))


def test_restarted_member_keeps_its_committed_entries(tmp_path: Path) -> None:
    host = restarted_after_two_seconds(follower(tmp_path))
    with pytest.raises(Diverged, match="raftreg recover"):
        host.append("c", 2, 3, 1, [(NO_OP, 2)])
    assert 6 == host.raft.member.log.last


def test_restarted_member_gives_up_its_uncommitted_entries(tmp_path: Path) -> None:
    host = restarted_after_two_seconds(follower(tmp_path))
    host.append("c", 2, 4, 1, [(NO_OP, 2)])
    assert 2 == host.raft.member.log.term_at(5)


def test_restarted_member_knows_its_checksum_before_it_applies_anything(tmp_path: Path) -> None:
    before = follower(tmp_path)
    after = restarted_after_two_seconds(before)
    assert [] == after.machine.applied
    assert 4 == after.raft.member.history.last_index
    assert before.raft.member.history.latest() == after.raft.member.history.latest()


def test_commit_record_waits_for_the_next_entry(tmp_path: Path) -> None:
    host = follower(tmp_path)
    records = host.log.seq
    host.raft.commit_records.tick()
    assert records == host.log.seq
    host.append("b", 1, 6, 1, WRITES)
    assert 4 == host.raft.member.log.recorded_commit
    assert records + len(WRITES) + 1 == host.log.seq


def test_nothing_is_recorded_while_an_older_release_may_read_the_log(tmp_path: Path) -> None:
    host = follower(tmp_path, level=versions.HISTORIES - 1)
    records = host.log.seq
    assert records == restarted_after_two_seconds(host).log.seq
    assert [] == host.raft.member.history.latest()


def history_of(entries: str) -> History:
    """One entry per letter, from index 2 on. A space begins the next term with its no-op."""
    history = History()
    for position, letter in enumerate(entries):
        history.add(letter.encode(), position + 2, term=1 + entries[: position + 1].count(" "))
    return history


@pytest.mark.parametrize(
    ("other", "differs"),
    [
        ("abc", False),
        ("abc de", False),
        ("abc defg hij", False),
        ("abcx", True),
        ("ab ", True),
        ("abc xe", True),
    ],
)
def test_snapshot_knows_enough_to_check_a_member_that_is_behind(other: str, differs: bool) -> None:
    original = history_of("abc defg hi")
    loaded = History(original.summary_at(original.last_index, term=3))
    assert differs == any(map(loaded.contradicts, history_of(other).latest()))


def test_pruned_history_contradicts_none_of_its_prefixes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "RECENT_MAX", 2)
    monkeypatch.setattr(history_module, "CHECKPOINTS_MAX", 3)
    entries = "abc  defg hijkl"
    history = history_of(entries)
    history.prune(history.last_index)
    for length in range(len(entries) + 1):
        assert not any(map(history.contradicts, history_of(entries[:length]).latest()))
    assert any(map(history.contradicts, history_of("abc  defg hijx").latest()))

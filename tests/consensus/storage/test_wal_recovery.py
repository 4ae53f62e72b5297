"""WAL recovery after crashes and corruption: truncate a torn tail, reject damage, never lose synced data."""

import logging
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.consensus.storage.disk import RealDisk, SyncFailed
from raftreg.consensus.storage.segments import Segments, segment_name
from raftreg.consensus.storage.wal import Wal
from raftreg.errors import Damaged, StartRefused
from tests.consensus.disks import CachedDisk, FaultyDisk

CLUSTER, MEMBER = "c0ffee", "n1.0123"
BATCHES = [
    [b"term 1"],
    [b"entry 1", b"entry 2" * 3],
    [b"", b"entry 3"],
    [b"entry 4" * 6, b"vote", b"entry 5"],
]


def written(directory: Path, batches: list[list[bytes]], *, mark: bool, segment_bytes: int = 1 << 20) -> None:
    """A log as a killed process leaves it: all batches durable, with or without the final mark."""
    segments = Segments(directory, CLUSTER, MEMBER, segment_bytes, RealDisk())
    assert [] == list(segments.recover())
    for number, records in enumerate(batches):
        if segments.is_full(sum(map(len, records))):
            segments.begin(number)
        segments.write(records, number)
    if mark:
        segments.mark()
    segments.abandon()


def recovered(directory: Path) -> list[bytes]:
    """The records that a fresh process finds."""
    wal = Wal(directory, CLUSTER, MEMBER)
    try:
        return list(wal.recover())
    finally:
        wal._segments.abandon()


def recovered_or_refused(directory: Path) -> list[bytes] | None:
    """The recovered records, or None if recovery fails."""
    try:
        return recovered(directory)
    except StartRefused:
        return None


def flat(batches: list[list[bytes]]) -> list[bytes]:
    """All records in order."""
    return [record for batch in batches for record in batch]


def end_of(path: Path) -> int:
    """The offset after the last non-zero byte."""
    return len(path.read_bytes().rstrip(b"\0"))


@contextmanager
def copy_of(directory: Path) -> Iterator[Path]:
    """A copy that the test may corrupt."""
    with TemporaryDirectory() as temporary:
        target = Path(temporary) / "log"
        shutil.copytree(directory, target)
        yield target


def flip(path: Path, bit: int) -> None:
    """Flip one bit in a file."""
    data = bytearray(path.read_bytes())
    data[bit // 8] ^= 1 << bit % 8
    path.write_bytes(data)


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """A log of four batches, whose process was killed when idle."""
    written(tmp_path / "log", BATCHES, mark=True)
    return tmp_path / "log"


def test_records_come_back_in_order(log: Path) -> None:
    assert flat(BATCHES) == recovered(log)
    assert flat(BATCHES) == recovered(log)


def test_empty_directory_is_an_empty_log(tmp_path: Path) -> None:
    assert [] == recovered(tmp_path / "log")
    assert [segment_name(1)] == [path.name for path in (tmp_path / "log").iterdir()]


@pytest.mark.parametrize("rest", [b"", b"\0" * 5000], ids=["cut", "zeros"])
def test_batch_torn_at_any_byte_is_recovered_whole_or_not_at_all(tmp_path: Path, rest: bytes) -> None:
    written(tmp_path / "short", BATCHES[:-1], mark=False)
    written(tmp_path / "whole", BATCHES, mark=False)
    start, end = (end_of(tmp_path / name / segment_name(1)) for name in ("short", "whole"))
    data = (tmp_path / "whole" / segment_name(1)).read_bytes()[:end]
    for cut in range(start, end + 1):
        with copy_of(tmp_path / "short") as directory:
            (directory / segment_name(1)).write_bytes(data[:cut] + rest)
            assert flat(BATCHES if cut == end else BATCHES[:-1]) == recovered(directory)


@settings(max_examples=60, deadline=None)
@given(lost=st.sets(st.integers(0, 15), min_size=1), marked=st.booleans())
def test_lost_sectors_of_an_unsynced_batch_do_not_affect_earlier_ones(lost: set[int], marked: bool) -> None:
    big = [bytes([number]) * 700 for number in range(1, 11)]
    with TemporaryDirectory() as temporary:
        log = Path(temporary)
        written(log, BATCHES, mark=marked)
        path = log / segment_name(1)
        before = path.read_bytes()[: len(path.read_bytes().rstrip(b"\0"))].ljust(16 * 512, b"\0")
        segments = Segments(log, CLUSTER, MEMBER, 1 << 20, RealDisk())
        list(segments.recover())
        segments.write(big, 9)
        segments.abandon()
        after = path.read_bytes()[: 16 * 512]
        sectors = [
            (before if number in lost else after)[number * 512 : number * 512 + 512] for number in range(16)
        ]
        path.write_bytes(b"".join(sectors))
        assert recovered(log) in (flat(BATCHES), flat([*BATCHES, big]))


def segments_on(directory: Path, disk: RealDisk) -> tuple[Segments, list[list[bytes]]]:
    """A fresh process's log, and the batches that it found."""
    segments = Segments(directory, CLUSTER, MEMBER, 1 << 20, disk)
    return segments, list(segments.recover())


@pytest.mark.parametrize("failures", [1, 3])
def test_batch_of_a_failed_sync_is_rewritten(tmp_path: Path, failures: int) -> None:
    """It is still in the page cache, but another sync would not write it."""
    log, disk = tmp_path / "log", CachedDisk()
    segments, _ = segments_on(log, disk)
    segments.write([b"first"], 1)
    segments.mark()
    disk.fails = True
    with pytest.raises(SyncFailed):
        segments.write([b"second"], 2)
    segments.abandon()
    for _ in range(failures - 1):
        disk.fails = True
        with pytest.raises(StartRefused):
            segments_on(log, disk)
    segments, batches = segments_on(log, disk)
    segments.abandon()
    assert [[b"first"], [b"second"]] == batches
    disk.cut_power(log / segment_name(1))
    assert [b"first", b"second"] == recovered(log)


@pytest.mark.parametrize(("mark", "writes"), [(True, 1), (False, 2)])
def test_only_a_batch_without_a_mark_is_written_again(tmp_path: Path, mark: bool, writes: int) -> None:
    written(tmp_path, BATCHES, mark=mark)
    disk = FaultyDisk()
    segments, batches = segments_on(tmp_path, disk)
    segments.abandon()
    assert BATCHES == batches
    assert writes == disk.done.count("write")
    assert flat(BATCHES) == recovered(tmp_path)


def test_torn_tail_is_truncated_with_one_warning(log: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = log / segment_name(1)
    end = end_of(path)
    path.write_bytes(path.read_bytes()[:end] + b"half a batch")
    with caplog.at_level(logging.WARNING):
        assert flat(BATCHES) == recovered(log)
        assert flat(BATCHES) == recovered(log)
    (warning,) = caplog.messages
    assert str(path) in warning
    assert "12 bytes" in warning


@pytest.mark.slow
def test_no_flipped_bit_shortens_a_log_silently(log: Path) -> None:
    path = log / segment_name(1)
    end = end_of(path)
    path.write_bytes(path.read_bytes()[: end + 8])
    harmless = 0
    for bit in range(8 * (end + 8)):
        with copy_of(log) as directory:
            flip(directory / segment_name(1), bit)
            found = recovered_or_refused(directory)
            assert found is None or flat(BATCHES) == found
            harmless += found is not None
    # Only the mark (36 bytes) and the zeros after it may be flipped without harm.
    assert 8 * (36 + 8) == harmless


@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_no_flipped_bit_silently_shortens_a_multi_segment_log(data: st.DataObject) -> None:
    batches = data.draw(
        st.lists(st.lists(st.binary(max_size=60), min_size=1, max_size=4), min_size=2, max_size=9)
    )
    with TemporaryDirectory() as temporary:
        log = Path(temporary)
        written(log, batches, mark=True, segment_bytes=200)
        path = data.draw(st.sampled_from(sorted(log.iterdir())))
        flip(path, data.draw(st.integers(0, 8 * end_of(path) - 1)))
        assert recovered_or_refused(log) in (None, flat(batches))


def test_damage_names_file_offset_and_remedy(log: Path) -> None:
    flip(log / segment_name(1), 8 * (end_of(log / segment_name(1)) - 100))
    with pytest.raises(Damaged) as caught:
        recovered(log)
    assert str(log / segment_name(1)) == caught.value.path
    assert f"at offset {caught.value.offset}" in str(caught.value)
    assert "If the original files exist, put them back" in str(caught.value)


def test_torn_batch_containing_a_segment_copy_is_still_torn(tmp_path: Path, log: Path) -> None:
    written(tmp_path / "copy", [*BATCHES, [(log / segment_name(1)).read_bytes()[:2000], b"x"]], mark=False)
    path = tmp_path / "copy" / segment_name(1)
    path.write_bytes(path.read_bytes()[: end_of(path) - 1])
    assert flat(BATCHES) == recovered(tmp_path / "copy")


def test_missing_and_shortened_segments_are_damage(tmp_path: Path) -> None:
    written(tmp_path / "log", [[b"x" * 100] for _ in range(6)], mark=True, segment_bytes=200)
    first, second = (tmp_path / "log" / segment_name(number) for number in (1, 2))
    with copy_of(tmp_path / "log") as directory:
        (directory / second.name).unlink()
        with pytest.raises(Damaged, match=f"{second.name}: segment is missing"):
            recovered(directory)
    for size in (first.stat().st_size - 1, 120, 10, 0):
        with copy_of(tmp_path / "log") as directory:
            (directory / first.name).write_bytes(first.read_bytes()[:size])
            with pytest.raises(Damaged, match=first.name):
                recovered(directory)


def test_half_created_segment_is_removed(log: Path) -> None:
    (log / "00000000000000000002.new").write_bytes(b"RAFTR")
    assert flat(BATCHES) == recovered(log)
    assert [segment_name(1)] == [path.name for path in log.iterdir()]


@pytest.mark.parametrize(("cluster", "member"), [("decaf", MEMBER), (CLUSTER, "n2.4567")])
def test_segment_of_another_member_or_cluster_is_rejected(log: Path, cluster: str, member: str) -> None:
    with pytest.raises(StartRefused) as caught:
        list(Wal(log, cluster, member).recover())
    assert f"belongs to member {MEMBER} of cluster {CLUSTER}" in str(caught.value)
    assert f"this is member {member} of cluster {cluster}" in str(caught.value)


def test_misplaced_batch_fails_validation(log: Path) -> None:
    path = log / segment_name(1)
    data = path.read_bytes()[: end_of(path)]
    path.write_bytes(data + data[60:])
    assert flat(BATCHES) == recovered(log)


def test_newer_format_is_rejected_untouched(log: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftreg.consensus.storage.segment_format.FORMAT_VERSION", 2)
    written(log.parent / "new", [[b"x"]], mark=True)
    monkeypatch.undo()
    with pytest.raises(StartRefused, match="format version 2 is newer"):
        recovered(log.parent / "new")

"""On-disk checksums stay compatible with older releases."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftreg.consensus.storage.atomic_files import read_checked, write_checked
from raftreg.consensus.storage.checksum import crc32c
from raftreg.consensus.storage.segment_format import (
    LargeRecord,
    SegmentHeader,
    batch_chunks,
    decode_header,
    encode_batch,
)
from raftreg.runtime.memory import LARGE_BYTES

# Written by release 0.1.0, which had the checksums from another package.
HEADER = SegmentHeader("c1f0", "n1.ab", 3, 17, 5)
WRITTEN_HEADER = "524146545257414c010000000f0000001f7a643595a463316630a56e312e6162031105"
WRITTEN_BATCH = (
    "f35742a61300000011000000000000000600000000000000"
    "02000000380c3114a5f0afc8050000000600000066697273747365636f6e64"
)
WRITTEN_FILE = "5241465452545354010000000500000064465e5992a26e3103"


@pytest.mark.parametrize(
    ("data", "expected", "expected_after_one"),
    [
        (b"", 0, 1),
        (b"123456789", 0xE3069283, 0x173844CB),
        (bytes(32), 0x8A9136AA, 0xB737E661),  # this and what follows: RFC 3720, B.4
        (b"\xff" * 32, 0x62A8AB43, 0x5F0E7B88),
        (bytes(range(32)), 0x46DD794E, 0x7B7BA985),
        (bytes(range(31, -1, -1)), 0x113FDB5C, 0x2C990B97),
    ],
)
def test_checksums_match_the_standard_vectors(data: bytes, expected: int, expected_after_one: int) -> None:
    assert expected == crc32c(data)
    assert expected_after_one == crc32c(data, 1)


def test_log_bytes_match_older_releases() -> None:
    assert WRITTEN_HEADER == HEADER.encode().hex()
    assert (HEADER, len(HEADER.encode())) == decode_header(bytes.fromhex(WRITTEN_HEADER))
    assert 537068315 == HEADER.seed()
    assert WRITTEN_BATCH == encode_batch(HEADER.seed(), 64, 17, 6, [b"first", b"second"]).hex()


def test_a_large_record_is_written_without_a_copy() -> None:
    large = bytes(range(256)) * (LARGE_BYTES // 256)
    in_pieces = LargeRecord([b"head", large, b"tail"])
    pieces = batch_chunks(HEADER.seed(), 64, 17, 6, [b"first", in_pieces, b"last"])
    assert any(piece is large for piece in pieces)
    whole = encode_batch(HEADER.seed(), 64, 17, 6, [b"first", b"head" + large + b"tail", b"last"])
    assert whole == b"".join(pieces)


def test_small_file_bytes_match_older_releases(tmp_path: Path) -> None:
    write_checked(tmp_path / "file", b"RAFTRTST", 1, ["n1", 3])
    assert WRITTEN_FILE == (tmp_path / "file").read_bytes().hex()
    assert ["n1", 3] == read_checked(tmp_path / "file", b"RAFTRTST", 1, "")


@pytest.mark.parametrize("why", ["not compiled", "no software"])
def test_no_node_starts_without_compiled_checksums(why: str, tmp_path: Path) -> None:
    package, data_dir = tmp_path / "crc32c", tmp_path / "data"
    package.mkdir()
    broken = {
        "not compiled": "from ._crc32c import crc32c",
        "no software": "def crc32c(data, value=0): raise RuntimeError('no hardware support')",
    }
    (package / "__init__.py").write_text(broken[why], encoding="utf-8")
    settings = ["--node", "n1", "--data-dir", str(data_dir), "--raft", "127.0.0.1:8300"]
    done = subprocess.run(
        [sys.executable, "-m", "raftreg", "init", *settings],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    reason = {"not compiled": "No module named 'crc32c._crc32c'", "no software": "no hardware support"}[why]
    assert 1 == done.returncode
    assert done.stderr.startswith(f"raftreg: the package crc32c does not work here ({reason}): install it")
    assert 1 == len(done.stderr.splitlines())
    assert not data_dir.exists()

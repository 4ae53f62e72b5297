"""Snapshot archives round-trip, and damaged ones are rejected."""

import contextlib
import gzip
import hashlib
import io
import json
import tarfile

import pytest

from raftreg.api.schema import snapshot_archive
from raftreg.errors import Refused

META = snapshot_archive.Meta(index=7, term=3, servers=[("id-1", "10.0.0.1:8300")], wall_s=1700000000.5)
PACKED = b"".join(snapshot_archive.pack(META, [b"the ", b"dump"]))


def files() -> dict[str, bytes]:
    """The files of the archive."""
    with tarfile.open(fileobj=io.BytesIO(PACKED), mode="r:gz") as tar:
        return {header.name: tar.extractfile(header).read() for header in tar}  # type: ignore[union-attr]


def packed(contents: dict[str, bytes]) -> bytes:
    """An archive of these files, with whatever hashes they have."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        for name, content in contents.items():
            header = tarfile.TarInfo(name)
            header.size = len(content)
            tar.addfile(header, io.BytesIO(content))
    return buffer.getvalue()


def with_sums(contents: dict[str, bytes]) -> dict[str, bytes]:
    """The files with right hashes."""
    named = {name: content for name, content in contents.items() if name != "SHA256SUMS"}
    lines = "".join(f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in named.items())
    return named | {"SHA256SUMS": lines.encode()}


def test_archive_round_trips_with_consul_compatible_metadata() -> None:
    assert [b"the dump"] == snapshot_archive.unpack([PACKED])
    contents = files()
    assert ["meta.json", "state.bin", "SHA256SUMS"] == list(contents)
    meta = json.loads(contents["meta.json"])
    assert {
        "Version": 1,
        "ID": "3-7-1700000000500",
        "Index": 7,
        "Term": 3,
        "Peers": "ka0xMC4wLjAuMTo4MzAw",
        "Configuration": {"Servers": [{"Suffrage": 0, "ID": "id-1", "Address": "10.0.0.1:8300"}]},
        "ConfigurationIndex": 1,
        "Size": len(contents["state.bin"]),
    } == meta


def test_nothing_follows_the_end_of_the_tar() -> None:
    """Consul's tools reject more than two empty blocks."""
    unpacked = gzip.decompress(PACKED)
    assert bytes(1024) == unpacked[-1024:]
    assert bytes(1536) != unpacked[-1536:]


def refusal(data: bytes) -> str:
    """Return the error for an invalid archive."""
    with pytest.raises(Refused) as caught:
        snapshot_archive.unpack([data])
    return caught.value.text


@pytest.mark.slow
def test_every_flipped_bit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Including the gzip header and block padding, which no inner checksum covers."""
    monkeypatch.setattr(snapshot_archive, "rest", lambda: None)
    dump = [bytes(range(256)) * 2]
    whole = b"".join(snapshot_archive.pack(META, dump))
    assert dump == snapshot_archive.unpack([whole])
    for bit in range(8 * len(whole)):
        flipped = bytearray(whole)
        flipped[bit // 8] ^= 1 << bit % 8
        assert refusal(bytes(flipped)), bit


def test_recompressed_archive_is_accepted() -> None:
    with io.BytesIO() as buffer:
        with gzip.GzipFile("backup", "wb", fileobj=buffer) as stream:
            stream.write(gzip.decompress(PACKED))
        assert [b"the dump"] == snapshot_archive.unpack([buffer.getvalue()])


def test_every_truncation_is_detected() -> None:
    # the last eight bytes are the gzip trailer; without it the error is EOF
    for size in range(len(PACKED) - 8):
        assert refusal(PACKED[:size])


@pytest.mark.parametrize("place", range(0, len(PACKED), 7))
def test_changed_byte_is_rejected_or_harmless(place: int) -> None:
    damaged = bytearray(PACKED)
    damaged[place] ^= 0x41
    with contextlib.suppress(Refused):
        assert [b"the dump"] == snapshot_archive.unpack([bytes(damaged)])


def test_invalid_archives_get_consuls_errors() -> None:
    contents = files()
    integrity = "failed to read snapshot file: failed checking integrity of snapshot:"
    assert "failed to decompress snapshot: EOF" == refusal(b"")
    assert "failed to decompress snapshot: unexpected EOF" == refusal(b"nope")
    assert "failed to decompress snapshot: gzip: invalid header" == refusal(b"something longer")
    changed = contents | {"state.bin": contents["state.bin"] + b"x"}
    assert f'{integrity} hash check failed for "state.bin"' == refusal(packed(changed))
    without = {name: content for name, content in contents.items() if name != "SHA256SUMS"}
    assert f'{integrity} file missing for "meta.json"' == refusal(packed(without))
    more = packed(contents | {"q.sh": b"x"})
    assert 'failed to read snapshot file: unexpected file "q.sh" in snapshot' == refusal(more)
    assert "meta.json says" in refusal(packed(with_sums(changed)))
    foreign = {"meta.json": json.dumps({"Version": 1, "Size": 3}).encode(), "state.bin": b"xyz"}
    assert "only archives of raftreg" in refusal(packed(with_sums(foreign)))
    for meta in (b"[]", b"x", b'{"Version": 2, "Size": 1}', b'{"Version": 1, "Size": "1"}', b"[" * 100_000):
        assert "snapshot" in refusal(packed(with_sums(contents | {"meta.json": meta})))


def test_decompression_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_archive, "UNPACKED_MAX", 1_000_000)
    with pytest.raises(Refused) as caught:
        snapshot_archive.unpack([gzip.compress(bytes(10_000_000))])
    assert 413 == caught.value.status

"""Consul's snapshot archive format: a gzipped tar of meta.json, state.bin and SHA256SUMS.

`state.bin` is a magic prefix and a dump of `raftreg.state`. The other files are for `consul snapshot inspect` and the
verification in `consul snapshot save`. Hashes and sizes are verified before any content is used, and the unpacked size
is limited.

Those hashes do not cover every bit of the compressed file. So an extra field in the gzip header, which other programs
skip (RFC 1952, 2.3.1.1), holds a hash of everything after it. The field is optional: older releases did not write it,
and recompressing drops it.
"""

import gzip
import hashlib
import io
import json
import struct
import tarfile
import zlib
from base64 import b64encode
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgpack

from raftreg.clock import rest
from raftreg.errors import Refused
from raftreg.state.snapshot import over_quota
from raftreg.structs import FrozenStruct

_OVERHEAD_BYTES: Final = 16 << 20  # bytes of tombstones and headers, which the storage quota does not count
UNPACKED_MAX: Final = 1024 * 1024 * 1024  # limit on the uncompressed archive
MAGIC: Final = b"raftreg state\0"
_VERSION: Final = 1
_GZIP_LEVEL: Final = 1
_CHUNK_BYTES: Final = 256 * 1024  # bytes per chunk; larger copies hold the GIL for too long
_DEFLATE_BYTES: Final = 64 * 1024  # bytes to compress between pauses, which leave CPU time for writes
_GZIP_HEAD: Final = 10  # bytes
# Offset of the gzip flags byte, and its FEXTRA bit.
_FLAGS = 3
_EXTRA = 0x04
# Deflate, FEXTRA, no mtime, fastest level, unknown OS; then XLEN, and the ID and length of the subfield.
_HEAD: Final = bytes.fromhex("1f8b0804 00000000 04ff 2400") + b"RR" + bytes.fromhex("2000")
_HEAD_SIZE: Final = len(_HEAD) + hashlib.sha256().digest_size
_META = "meta.json"
_STATE = "state.bin"
_SUMS = "SHA256SUMS"


class Meta(FrozenStruct, frozen=True):
    """Snapshot metadata. `servers` holds (ID, Raft address) pairs; `wall_s` is in seconds since the epoch."""

    index: int
    term: int
    servers: Sequence[tuple[str, str]]
    wall_s: float
    is_stale: bool = False  # no leader confirmed that it has every acknowledged write


def pack(meta: Meta, dump: Iterable[bytes]) -> list[bytes]:
    """Build an archive from a state dump, both in chunks. This is slow: call it in a worker thread."""
    state = deque([MAGIC])
    digest = hashlib.sha256(MAGIC)
    for chunk in dump:
        state.append(chunk)
        digest.update(chunk)
    size = sum(map(len, state))
    described = json.dumps(_meta_json(meta, size), separators=(",", ":")).encode() + b"\n"
    sums = f"{hashlib.sha256(described).hexdigest()}  {_META}\n{digest.hexdigest()}  {_STATE}\n".encode()
    packed = _Gzip()
    for name, content in ((_META, deque([described])), (_STATE, state), (_SUMS, deque([sums]))):
        header = tarfile.TarInfo(name)
        header.size = sum(map(len, content))
        header.mode = 0o600
        header.mtime = int(meta.wall_s)
        packed.write(header.tobuf(tarfile.USTAR_FORMAT))
        while content:  # Free each chunk once it is compressed.
            packed.write(content.popleft())
        packed.write(bytes(-header.size % tarfile.BLOCKSIZE))
    # Exactly two empty blocks: Consul's tools reject anything after the end marker, even tarfile's padding.
    packed.write(bytes(2 * tarfile.BLOCKSIZE))
    return packed.finish()


class _Gzip:
    """Writes a gzip file in chunks, with a hash of the compressed data in its header."""

    def __init__(self) -> None:
        self._chunks: list[bytes] = []
        self._digest = hashlib.sha256()
        self._deflate = zlib.compressobj(_GZIP_LEVEL, zlib.DEFLATED, -zlib.MAX_WBITS)
        self._crc = self._size = self._bytes_since_pause = 0

    def write(self, data: bytes) -> None:
        self._crc = zlib.crc32(data, self._crc)
        self._size += len(data)
        for begin in range(0, len(data), _DEFLATE_BYTES):
            if self._bytes_since_pause >= _DEFLATE_BYTES:
                self._bytes_since_pause = 0
                rest()
            part = memoryview(data)[begin : begin + _DEFLATE_BYTES]
            self._bytes_since_pause += len(part)
            self._keep(self._deflate.compress(part))

    def finish(self) -> list[bytes]:
        """Finish the file and return its chunks."""
        self._keep(self._deflate.flush() + struct.pack("<II", self._crc, self._size % 2**32))
        return [_HEAD + self._digest.digest(), *self._chunks]

    def _keep(self, chunk: bytes) -> None:
        if chunk:
            self._digest.update(chunk)
            self._chunks.append(chunk)


def _file_of(chunks: list[bytes]) -> io.BufferedReader:
    """Return a file object that reads the chunks once, sequentially. This empties the list."""
    return io.BufferedReader(_ChunkReader(chunks), _CHUNK_BYTES)


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: list[bytes]) -> None:
        self._chunks = deque(filter(None, chunks))
        chunks.clear()
        self._place = self._read = 0  # offsets in the file and in the first chunk

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        """Return True, although only forward seeks work."""
        return True

    def seek(self, place: int, whence: int = io.SEEK_SET) -> int:
        """Seek forward. `io.IOBase.tell` also calls this to get the current offset."""
        if whence == io.SEEK_SET:
            while self._place < place and self.read(min(place - self._place, _CHUNK_BYTES)):
                pass
        return self._place

    def readinto(self, buffer: Any) -> int:
        if not self._chunks:
            return 0
        chunk = self._chunks[0]
        found = memoryview(chunk)[self._read : self._read + len(buffer)]
        buffer[: len(found)] = found
        self._place += len(found)
        self._read += len(found)
        if self._read == len(chunk):
            self._chunks.popleft()
            self._read = 0
        return len(found)


def _meta_json(meta: Meta, size: int) -> dict[str, object]:
    addresses = [address for _, address in meta.servers]
    servers = [{"Suffrage": 0, "ID": server, "Address": address} for server, address in meta.servers]
    return {
        "Version": _VERSION,
        "ID": f"{meta.term}-{meta.index}-{int(meta.wall_s * 1000)}",
        "Index": meta.index,
        "Term": meta.term,
        "Peers": b64encode(msgpack.packb(addresses, use_bin_type=False)).decode("ascii"),
        "Configuration": {"Servers": servers},
        "ConfigurationIndex": 1,
        "Size": size,
        **({"Stale": True} if meta.is_stale else {}),
    }


def unpack(archive: list[bytes], quota: int | None = None) -> list[bytes]:
    """Verify an archive and return its state dump. Empties `archive`. Call it in a worker thread.

    Raises Refused with the reason if the archive is invalid or too large.
    """
    return unpack_all(archive, quota)[1]


def unpack_all(archive: list[bytes], quota: int | None = None) -> tuple[Meta, list[bytes]]:
    """Like `unpack`, but also return the metadata."""
    is_intact = _is_intact(archive)
    try:
        files = _files(_decompress(archive, quota))
    except tarfile.TarError:
        raise _unreadable("failed to read or write snapshot data: unexpected EOF") from None
    _check_sums(files)
    meta = _meta(files[_META].content)
    state = files[_STATE]
    if meta["Size"] != state.size:
        raise _unreadable(f"state.bin has {state.size} bytes, and meta.json says {meta['Size']}")
    begin = state.pieces[0] if state.pieces else b""
    if not begin.startswith(MAGIC):
        raise _unreadable("state.bin was not written by raftreg: only archives of raftreg can be restored")
    if not is_intact:
        raise _unreadable("failed checking integrity of snapshot: hash check failed for the compressed file")
    return _parse_meta(meta), [begin[len(MAGIC) :], *state.pieces[1:]]


def _is_intact(archive: list[bytes]) -> bool:
    """Verify the hash in the gzip header. A header without an extra field passes."""
    head = b""
    digest = hashlib.sha256()
    for chunk in archive:
        missing = _HEAD_SIZE - len(head)
        head += chunk[:missing]
        for begin in range(missing, len(chunk), _CHUNK_BYTES):
            digest.update(memoryview(chunk)[begin : begin + _CHUNK_BYTES])
            rest()
    has_hash = len(head) > _FLAGS and head[_FLAGS] & _EXTRA
    return not has_hash or head == _HEAD + digest.digest()


def _unreadable(why: str) -> Refused:
    return Refused(500, f"failed to read snapshot file: {why}")


def _decompress(archive: list[bytes], quota: int | None) -> list[bytes]:
    """Return the tar file in chunks. The caller checks whether it is truncated."""
    packed_size = sum(map(len, archive))
    if not packed_size:
        raise Refused(500, "failed to decompress snapshot: EOF")
    chunks: list[bytes] = []
    size = 0
    try:
        with gzip.GzipFile(fileobj=_file_of(archive)) as stream:
            while chunk := stream.read(_CHUNK_BYTES):
                size += len(chunk)
                if quota is not None and size > quota + _OVERHEAD_BYTES:
                    raise over_quota(quota)
                if size > UNPACKED_MAX:
                    raise Refused(
                        413, f"the snapshot is larger than {UNPACKED_MAX} bytes without its compression"
                    )
                chunks.append(chunk)
                rest()
    except EOFError:
        if not chunks:
            raise Refused(500, "failed to decompress snapshot: unexpected EOF") from None
        raise _unreadable("failed to read or write snapshot data: unexpected EOF") from None
    except gzip.BadGzipFile:
        why = "unexpected EOF" if packed_size < _GZIP_HEAD else "gzip: invalid header"
        raise Refused(500, f"failed to decompress snapshot: {why}") from None
    except (OSError, zlib.error) as error:
        raise Refused(500, f"failed to decompress snapshot: {error}") from None
    return chunks


def _files(tar_data: list[bytes]) -> dict[str, "_File"]:
    """Return the files of the tar by name. Raises Refused for any unexpected file."""
    files: dict[str, _File] = {}
    with tarfile.open(fileobj=_file_of(tar_data), mode="r:") as tar:
        for header in tar:
            if header.name not in (_META, _STATE, _SUMS) or not header.isreg():
                raise _unreadable(f'unexpected file "{header.name}" in snapshot')
            if header.name in files:
                raise _unreadable(f'file "{header.name}" is there twice')
            content = tar.extractfile(header)
            files[header.name] = found = _File()
            while content is not None and (chunk := content.read(_CHUNK_BYTES)):
                found.add(chunk)
                rest()
            if found.size != header.size:
                raise _unreadable("failed to read or write snapshot data: unexpected EOF")
    return files


class _File:
    """The content of a file in chunks, with its SHA-256 hash."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.size = 0
        self._digest = hashlib.sha256()

    def add(self, chunk: bytes) -> None:
        self.pieces.append(chunk)
        self.size += len(chunk)
        self._digest.update(chunk)

    @property
    def digest(self) -> str:
        return self._digest.hexdigest()

    @property
    def content(self) -> bytes:
        return b"".join(self.pieces)


def _check_sums(files: Mapping[str, _File]) -> None:
    """Raise Refused unless each file exists and has the hash in SHA256SUMS."""
    integrity = "failed checking integrity of snapshot:"
    sums: dict[str, str] = {}
    for line in files.get(_SUMS, _File()).content.decode("utf-8", "replace").splitlines():
        digest, _, name = line.partition("  ")
        sums[name] = digest
    for name in (_META, _STATE):
        if name not in files or name not in sums:
            raise _unreadable(f'{integrity} file missing for "{name}"')
        if files[name].digest != sums[name]:
            raise _unreadable(f'{integrity} hash check failed for "{name}"')


def _parse_meta(meta: Mapping[str, Any]) -> Meta:
    """Convert the content of meta.json to `Meta`."""
    try:
        servers = [(str(server["ID"]), str(server["Address"])) for server in meta["Configuration"]["Servers"]]
        milliseconds = int(str(meta["ID"]).rpartition("-")[2])
        return Meta(
            int(meta["Index"]), int(meta["Term"]), servers, milliseconds / 1000, meta.get("Stale") is True
        )
    except (ValueError, KeyError, TypeError) as error:
        raise _unreadable(f"failed to decode snapshot metadata: {error}") from None


def _meta(data: bytes) -> dict[str, Any]:
    """Parse meta.json. Raises Refused unless it has a supported version and a size."""
    try:
        meta = json.loads(data)
        version = meta["Version"]
        size = meta["Size"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise _unreadable(f"failed to decode snapshot metadata: {error}") from None
    if version != _VERSION or not isinstance(size, int):
        raise _unreadable(f"unsupported snapshot version {str(version)[:20]}")
    return dict(meta)

"""Reads the ZIP file that Nacos's console exports.

Each configuration is an entry GROUP/DATAID, and the namespace is not recorded. The newer format adds `.metadata.yml`
with the types. The older one may add `.meta.yml`, which only has application names.
"""

import io
import zipfile
import zlib
from typing import Final

from raftreg.cli.common.output import warn
from raftreg.cli.kv.changes import VALUE_MAX, PlannedChange, format_keys
from raftreg.errors import Refused
from raftreg.formats.documents import DocumentValidator, InvalidDocument
from raftreg.nacos.names import TYPE_FLAGS, config_key

ENTRIES_MAX: Final = 20_000
BYTES_MAX: Final = 64 << 20  # of the file, and of its unpacked entries
_METADATA: Final = ".metadata.yml"
_METADATA_MAX: Final = 4 << 20  # bytes
_IGNORED_FILES: Final = (".meta.yml", ".DS_Store")
# Flags of an entry.
_ENCRYPTED = 0x1
_UTF8_NAME = 0x800
_SPLIT_HINT: Final = "export fewer configurations at a time"


def read_nacos_export(content: bytes, namespace: str | None) -> list[PlannedChange]:
    """Return a write for each configuration. Raises ValueError if any entry is invalid."""
    if len(content) > BYTES_MAX:
        raise ValueError(f"the ZIP file is larger than {BYTES_MAX >> 20} MiB; {_SPLIT_HINT}")
    # Counting the signatures of the directory's records is much faster than parsing them.
    if content.count(b"PK\x01\x02") > ENTRIES_MAX:
        raise ValueError(f"the ZIP file has more than {ENTRIES_MAX} entries; {_SPLIT_HINT}")
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            files = _unpack(archive)
    except (
        zipfile.BadZipFile,
        zlib.error,
        EOFError,
        NotImplementedError,
        UnicodeError,
        OverflowError,
    ) as error:
        raise ValueError(f"the ZIP file is damaged ({error}); export it again") from None
    types = _types(files.pop(_METADATA)) if _METADATA in files else {}
    if missing := sorted(types.keys() - files.keys()):
        raise ValueError(f"{_METADATA} lists {format_keys(missing)}, which the ZIP file lacks")
    if not files:
        raise ValueError("the ZIP file has no configurations")
    changes = [_change(namespace, name, value, types.get(name, "")) for name, value in files.items()]
    if secret := [name for name in files if name.partition("/")[2].startswith("cipher-")]:
        warn(f"Nacos exported {format_keys(secret)} decrypted, and raftreg stores values unencrypted")
    return changes


def _unpack(archive: zipfile.ZipFile) -> dict[str, bytes]:
    if sum(entry.file_size for entry in archive.infolist()) > BYTES_MAX:
        raise ValueError(f"the ZIP file unpacks to more than {BYTES_MAX >> 20} MiB; {_SPLIT_HINT}")
    files: dict[str, bytes] = {}
    for entry in archive.infolist():
        name = _name(entry)
        # Archivers add such entries when someone edits an export and packs it again.
        if name.endswith("/") or name.startswith("__MACOSX/") or name.rpartition("/")[2] in _IGNORED_FILES:
            continue
        limit = _METADATA_MAX if name == _METADATA else VALUE_MAX
        if name in files:
            raise ValueError(f'"{name}" appears twice')
        if entry.file_size > limit:
            raise ValueError(f'"{name}" has {entry.file_size} bytes, and the limit is {limit}')
        # With other methods, the library does not limit how much it unpacks at once.
        if entry.flag_bits & _ENCRYPTED or entry.compress_type not in (
            zipfile.ZIP_STORED,
            zipfile.ZIP_DEFLATED,
        ):
            raise ValueError(f'"{name}" is encrypted, or compressed with another method than deflate')
        with archive.open(entry) as file:
            files[name] = file.read(entry.file_size + 1)
    return files


def _name(entry: zipfile.ZipInfo) -> str:
    """Some archivers write UTF-8 without setting its flag, or separate directories with a backslash."""
    name = entry.orig_filename
    try:
        return (name if entry.flag_bits & _UTF8_NAME else name.encode("cp437").decode()).replace("\\", "/")
    except UnicodeError:
        raise ValueError(f'the name "{name}" is not valid UTF-8; use the file as Nacos exported it') from None


def _types(metadata: bytes) -> dict[str, str]:
    """Return the type of each configuration by the name of its entry."""
    try:
        document = DocumentValidator("yaml").parse(metadata)[0]
    except InvalidDocument as error:
        raise ValueError(f"{_METADATA}: {error}") from None
    items = document.get("metadata") if isinstance(document, dict) else None
    if not isinstance(items, list) or not all(
        isinstance(item, dict) and item.keys() >= {"group", "dataId"} for item in items
    ):
        raise ValueError(f"{_METADATA} must have a list `metadata`, with a group and a dataId in each item")
    return {f"{item['group']}/{item['dataId']}": str(item.get("type") or "") for item in items}


def _change(namespace: str | None, name: str, value: bytes, type_name: str) -> PlannedChange:
    parts = name.split("/")
    if len(parts) != 2 or {"", ".", ".."} & set(parts):
        raise ValueError(f'"{name}" is not named GROUP/DATAID, as in an export from Nacos')
    try:
        value.decode()
        return PlannedChange(config_key(namespace, *parts), value, TYPE_FLAGS.get(type_name.lower(), 0))
    except UnicodeDecodeError:
        raise ValueError(f'"{name}" is not valid UTF-8, so Nacos clients could not read it') from None
    except Refused as refused:
        raise ValueError(f'"{name}": {refused.text}') from None

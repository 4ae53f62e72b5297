"""Settings for the audit log and for per-client limits."""

import resource
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftreg.structs import FrozenStruct

OFF: Final = "off"
AUTO: Final = "auto"
AUDITS: Final = ("writes", "all")
OPEN_FILES: Final = 65_536  # the limit that a node requests


class AuditOptions(FrozenStruct, frozen=True):
    """The audit log's file, whether it includes reads, and its rotation."""

    file: Path
    has_reads: bool
    rotate_bytes: int  # 0 disables rotation
    files_max: int  # rotated files to retain


class ClientLimits(FrozenStruct, frozen=True):
    """The limits for one client; None means no limit."""

    rate: float | None = None  # requests per second
    connections: int | None = None


def raise_open_files() -> None:
    """Raise the soft limit on open files, up to the hard limit. Shells and containers often default to 1024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with suppress(ValueError, OSError):  # The system may have a lower limit of its own.
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))


def connections_max(given: int | str) -> int | None:
    """Resolve the connection limit. `auto` is half of the open file limit, leaving the rest to the node."""
    if isinstance(given, int):
        return given
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if given == OFF or files == resource.RLIM_INFINITY else max(1, files // 2)


def parse_rate(text: str) -> float | str:
    """Parse requests per second, or `off`."""
    if text.lower() in (OFF, "0"):
        return OFF
    whole, _, rest = text.partition(".")
    if not (whole + rest).isdigit() or not text.isascii() or not 0 < float(text) <= 1e6:
        raise ValueError(f'bad rate "{text}": write the number of requests per second, such as 100, or off')
    return float(text)


def parse_connections(text: str) -> int | str:
    """Parse a number of connections, `auto` or `off`."""
    if text.lower() in (OFF, AUTO):
        return text.lower()
    if not text.isascii() or not text.isdigit() or int(text) < 1:
        raise ValueError(f'"{text}" is not a number of connections: write 1 or more, auto or off')
    return int(text)


def parse_file_size(text: str) -> int:
    """Parse a number of bytes; 0 means no limit."""
    if not text.isascii() or not text.isdigit():
        raise ValueError(f'"{text}" is not a number of bytes: write 104857600 for 100 MiB, or 0 for no limit')
    return int(text)

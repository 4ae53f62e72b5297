"""The audit log: one JSON line per event, written by a thread so that no request waits for the disk.

Lines are formatted on the event loop, because a thread would contend with it for the GIL. They are queued while the
file is unwritable, and dropped once the queue is full. The thread also rotates the file by size, and reopens it if
another program moved it.
"""

import asyncio
import json
import logging
import os
import stat
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from itertools import accumulate
from typing import Final, NamedTuple

from raftreg.config import Config
from raftreg.config.client_limits import AuditOptions

log = logging.getLogger(__name__)

WAITING_MAX: Final = 20_000  # queue size; further events are dropped
GATHER_S: Final = 0.05  # events within this window are written as one batch
RETRY_S: Final = 1.0  # after a failed write
_BATCH_MAX: Final = 500  # events per write
_STOP_TIMEOUT_S: Final = 2.0  # time allowed for flushing at shutdown
_MODE: Final = 0o600


class AuditEvent(NamedTuple):
    """A request and its authorization decision. A log line has these fields in this order."""

    time: float  # wall clock
    id: str
    node: str
    accessor: str
    remote: str
    method: str
    path: str
    needs: str
    decision: str
    status: int


_LINE_FORMAT: Final = (
    '{"time":"%s.%03dZ",' + "".join(f'"{name}":%s,' for name in AuditEvent._fields[1:-1]) + '"status":%d}\n'
)
_encode_json: Final = json.JSONEncoder().encode


async def wait_for_restart(config: Config) -> str:
    """The reload handler for a disabled audit log: reports that enabling it needs a restart."""
    return "" if config.audit is None else "enabling the audit log requires a restart"


class AuditFile:
    """The audit log of one node. `dropped` counts the events that were lost."""

    def __init__(self, options: AuditOptions) -> None:
        self.dropped = 0
        self._options = options
        self._waiting: deque[bytes] = deque()
        self._is_awake = True  # the thread will check the queue without being woken
        self._wake = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._lock = threading.Lock()  # guards the file
        self._file = -1
        self._logged: set[str] = set()  # ongoing problems that were already logged
        self._dropped_before = 0  # drops that were already logged

    @property
    def has_reads(self) -> bool:
        return self._options.has_reads

    async def start(self) -> None:
        """Start the writer thread. Failure to open the file is logged and is not fatal."""
        self._wake.set()
        self._thread.start()

    def note(self, event: AuditEvent, **more: str) -> None:
        """Queue an event with `more` fields, or drop it if the queue is full. Call only from the event loop thread."""
        if len(self._waiting) >= WAITING_MAX:
            self.dropped += 1
            return
        line = _line(event)
        if more:
            line = line[:-2] + b"," + json.dumps(more, separators=(",", ":")).encode()[1:] + b"\n"
        self._waiting.append(line)
        if not self._is_awake:
            self._is_awake = True
            self._wake.set()

    async def reload(self, config: Config) -> str:
        """Reopen the file with the new settings. On OSError the old file stays in use."""
        if config.audit is None:
            return "disabling the audit log requires a restart"
        await asyncio.to_thread(self._reopen, config.audit)
        return f"opened {config.audit.file} again"

    async def stop(self) -> None:
        """Flush the queue, waiting at most `_STOP_TIMEOUT_S`."""
        self._stopping.set()
        self._wake.set()
        if self._thread.is_alive():
            await asyncio.to_thread(self._thread.join, _STOP_TIMEOUT_S)

    # The methods below run in the writer thread.

    def _run(self) -> None:
        self._write([])  # Report a file that cannot be opened now rather than at the first event.
        while not self._stopping.is_set():
            self._wake.wait()
            self._wake.clear()
            self._stopping.wait(GATHER_S)
            self._is_awake = False
            while not self._write_waiting() and not self._stopping.wait(RETRY_S):
                self._log_dropped()
        self._write_waiting()
        self.dropped += len(self._waiting)
        self._log_dropped(is_over=True)

    def _write_waiting(self) -> bool:
        """Drain the queue. Return False on a write error."""
        waiting = self._waiting
        while waiting:
            lines = [waiting.popleft() for _ in range(min(len(waiting), _BATCH_MAX))]
            written = self._write(lines)
            if written < len(lines):
                waiting.extendleft(reversed(lines[written:]))
                return False
        self._log_dropped(is_over=True)
        return True

    def _write(self, lines: list[bytes]) -> int:
        """Return the number of lines written. Errors are logged."""
        done = 0
        try:
            with self._lock:
                self._find_file()
                while done < len(lines):
                    done += self._append(lines[done:])
        except OSError as error:
            self._log_once(
                "file",
                f"the audit log {self._options.file} cannot be written: {error.strerror}; the node keeps running and "
                f"queues up to {WAITING_MAX} events",
            )
        else:
            if "file" in self._logged:
                self._logged.discard("file")
                log.info("the audit log %s is written again", self._options.file)
        return done

    def _append(self, lines: Sequence[bytes]) -> int:
        """Write as many lines as fit within the rotation size, and return their number.

        A failed write leaves no partial line.
        """
        state = os.fstat(self._file)
        limit = self._options.rotate_bytes
        size = state.st_size
        count = len(lines)
        if limit and stat.S_ISREG(state.st_mode):
            if size and size + len(lines[0]) > limit and self._rotate():
                size = 0
            ends = accumulate(map(len, lines), initial=size)
            count = max(1, sum(end <= limit for end in ends) - 1)
        data = memoryview(b"".join(lines[:count]))
        try:
            while data:
                data = data[os.write(self._file, data) :]
        except OSError:
            with suppress(OSError):  # Pipes and terminals cannot be truncated.
                os.ftruncate(self._file, size)
            raise
        return count

    def _rotate(self) -> bool:
        """Rename FILE to FILE.1, FILE.1 to FILE.2, and so on. On failure, keep the file and return False."""
        path = os.fspath(self._options.file)
        try:
            for number in range(self._options.files_max, 0, -1):
                with suppress(FileNotFoundError):
                    os.replace(f"{path}.{number - 1}" if number > 1 else path, f"{path}.{number}")
            self._replace_file(_open_file(self._options))
        except OSError as error:
            self._log_once("rotation", f"the audit log {path} cannot be rotated, and grows: {error.strerror}")
            return False
        self._logged.discard("rotation")
        return True

    def _find_file(self) -> None:
        """Open the file, or reopen it if it was moved or deleted."""
        if self._file >= 0:
            with suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(self._file), os.stat(self._options.file)):
                    return
            self._replace_file(-1)
        self._replace_file(_open_file(self._options))

    def _replace_file(self, file: int) -> None:
        previous = self._file
        self._file = file
        if previous >= 0:
            os.close(previous)

    def _reopen(self, options: AuditOptions) -> None:
        with self._lock:
            self._replace_file(_open_file(options))
            self._options = options

    def _log_once(self, problem: str, text: str) -> None:
        """Log a problem only once while it lasts."""
        if problem not in self._logged:
            self._logged.add(problem)
            log.error(text)

    def _log_dropped(self, *, is_over: bool = False) -> None:
        """Log that events are being dropped, and their total once the dropping ends."""
        count = self.dropped - self._dropped_before
        if not count:
            return
        self._log_once("drops", "events are missing in the audit log, because writing cannot keep up")
        if is_over:
            self._logged.discard("drops")
            self._dropped_before = self.dropped
            log.warning("%d events are missing in the audit log", count)


def _open_file(options: AuditOptions) -> int:
    """Open the file with mode 0600. An existing file keeps its mode unless that is world-accessible."""
    file = os.open(options.file, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOCTTY, _MODE)
    mode = os.fstat(file).st_mode
    if stat.S_ISREG(mode) and mode & stat.S_IRWXO:
        with suppress(OSError):  # The file belongs to another user.
            os.fchmod(file, _MODE)
    return file


def _line(event: AuditEvent) -> bytes:
    """Format an event. The layout is fixed, so only its strings need the JSON encoder."""
    second, ms = divmod(int(event.time * 1000), 1000)
    texts = map(_encode_json, event[1:-1])
    return (_LINE_FORMAT % (_format_second(second), ms, *texts, event.status)).encode("ascii")


@lru_cache(maxsize=1)
def _format_second(time: int) -> str:
    return datetime.fromtimestamp(time, UTC).isoformat().removesuffix("+00:00")

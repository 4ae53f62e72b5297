"""Logging to standard error: one line per event, as text or JSON.

Tracebacks are folded into the event's line. Values from `extra` follow the message as key=value, or become keys of the
JSON object. Both formats redact secrets, whichever module or library logged the event.

The log level applies only to raftreg's loggers. Libraries log warnings and above, because at debug level one of them
logs every header that it sends.
"""

import json
import logging
import os
import select
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Hashable
from datetime import UTC, datetime
from typing import Final, TextIO

from raftreg.runtime.lru_cache import put_bounded
from raftreg.runtime.redaction import redact

_PACKAGE_LOG = logging.getLogger("raftreg")

# --- Suppression of repeated messages, so that a retrying client cannot flood the log

REMEMBERED_MAX = 256


class LogDeduplicator:
    """A bounded set of recently logged messages. When it is full, the oldest may be logged again."""

    def __init__(self, limit: int = REMEMBERED_MAX) -> None:
        self._limit = limit
        self._logged: dict[Hashable, None] = {}

    def is_new(self, what: Hashable) -> bool:
        """Record `what`, and return whether it was seen for the first time."""
        if what in self._logged:
            return False
        put_bounded(self._logged, what, None, self._limit)
        return True


_STANDARD_ATTRS = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}

# These loggers warn on every request or lost connection, so only their errors are logged.
_NOISY_LOGGERS = ("aiohttp.access", "aiohttp.server", "asyncio")


QUEUE_BYTES: Final = 1 << 20
FLUSH_S: Final = 1.0  # how long an exiting process waits for the reader of its log


class BackgroundHandler(logging.Handler):
    """Writes to a file descriptor from a thread, so that a stalled reader cannot block the code that logs.

    Lines that do not fit into the queue, or cannot be written, are counted in `dropped`, and reported in the log once
    it accepts lines again. It bypasses `sys.stderr`, whose lock a blocked thread would still hold at exit.
    """

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self.dropped = self._reported = 0
        self._descriptor = descriptor
        self._lines: deque[bytes] = deque()
        self._bytes = 0  # queued or being written
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = f"{self.format(record)}\n".encode(errors="backslashreplace")
        except Exception as error:
            line = f"cannot format a log line of {record.name}: {type(error).__name__}\n".encode()
        with self._changed:
            if self._bytes + len(line) > QUEUE_BYTES:
                self.dropped += 1
                return
            self._lines.append(line)
            self._bytes += len(line)
            self._changed.notify_all()

    def flush(self) -> None:
        """Wait up to FLUSH_S until all lines are written."""
        with self._changed:
            self._changed.wait_for(lambda: not self._bytes, FLUSH_S)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                # A pipe keeps a write of this size in one piece, even if other processes write to it too.
                data = self._lines.popleft()
                while self._lines and len(data) + len(self._lines[0]) <= select.PIPE_BUF:
                    data += self._lines.popleft()
            lost = self._write(data)
            with self._changed:
                self._bytes -= len(data)
                self.dropped += lost
                if not lost and not self._lines and self.dropped > self._reported:
                    text = "%d log lines were dropped, because standard error was blocked or not writable"
                    count = self.dropped - self._reported
                    self._reported = self.dropped
                    self.emit(_PACKAGE_LOG.makeRecord(__name__, logging.WARNING, "", 0, text, (count,), None))
                self._changed.notify_all()

    def _write(self, data: bytes) -> int:
        """Return the number of lines that could not be written."""
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # Another process has made the shared descriptor non-blocking.
                select.select([], [self._descriptor], [])
            except OSError:
                break
        return data.count(b"\n")


def dropped_lines() -> int:
    """Return how many log lines could not be written to standard error."""
    return sum(one.dropped for one in logging.getLogger().handlers if isinstance(one, BackgroundHandler))


def configure(
    level: str, *, as_json: bool, stream: TextIO | None = None, in_background: bool = False
) -> None:
    """Log at `level` and above to `stream` (default: standard error), replacing existing handlers.

    With `in_background`, neither log lines nor Python's warnings block. The stream then needs a file descriptor.
    """
    stream = sys.stderr if stream is None else stream
    handler: logging.Handler = logging.StreamHandler(stream)
    # Standard error is None if the process was started without one.
    if in_background and stream:
        handler = BackgroundHandler(stream.fileno())
        logging.captureWarnings(True)
    handler.setFormatter(JsonFormatter() if as_json else LineFormatter())
    handler.setLevel(level.upper())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    _PACKAGE_LOG.setLevel(level.upper())
    for name in _NOISY_LOGGERS:
        logging.getLogger(name).setLevel(logging.ERROR)


def set_level(level: str) -> bool:
    """Set the log level for standard error, and return whether it changed. Each `Tap` keeps its level."""
    number = logging.getLevelNamesMapping()[level.upper()]
    streams = [handler for handler in logging.getLogger().handlers if not isinstance(handler, Tap)]
    differs = any(handler.level != number for handler in streams)
    for handler in streams:
        handler.setLevel(number)
    if _TAPS:
        _BASE_LEVELS[:] = [number, number]
        _open()
    else:
        _PACKAGE_LOG.setLevel(number)
    return differs


class Tap(logging.Handler):
    """A context manager that passes log lines at `level` and above to `take`, whatever the configured level.

    `take` is called in the logging thread, with the line and no trailing newline.
    """

    def __init__(self, level: str, take: Callable[[str], None], *, as_json: bool = False) -> None:
        super().__init__(level.upper())
        self.setFormatter(MonitorFormatter() if as_json else LineFormatter())
        self._take = take

    def emit(self, record: logging.LogRecord) -> None:
        self._take(self.format(record))

    def __enter__(self) -> "Tap":
        if not _TAPS:
            _BASE_LEVELS[:] = [_PACKAGE_LOG.level, _PACKAGE_LOG.getEffectiveLevel()]
        _TAPS.append(self)
        logging.getLogger().addHandler(self)
        _open()
        return self

    def __exit__(self, *_: object) -> None:
        logging.getLogger().removeHandler(self)
        _TAPS.remove(self)
        _open()


_TAPS: list[Tap] = []
_BASE_LEVELS: list[int] = []  # the raftreg logger's configured and effective level without taps


def _open() -> None:
    """Lower the logger's level only as far as the taps need, so that unwanted records cost nothing."""
    requested_level, effective_level = _BASE_LEVELS
    _PACKAGE_LOG.setLevel(min([effective_level, *(tap.level for tap in _TAPS)]) if _TAPS else requested_level)


class LineFormatter(logging.Formatter):
    """Formats lines such as `2025-06-01T12:00:00.123Z INFO    consensus.node: leader is n2 term=3`."""

    def format(self, record: logging.LogRecord) -> str:
        extras = "".join(f" {key}={value}" for key, value in _extras(record).items())
        folded = _folded_traceback(record)
        text = f"{_source(record)}: {record.getMessage()}{extras}{f' | {folded}' if folded else ''}"
        return f"{_time(record)} {record.levelname:<7} {_one_line(redact(text))}"


class JsonFormatter(logging.Formatter):
    """Formats a JSON object with time, level, source, message, the `extra` values and any exception."""

    def format(self, record: logging.LogRecord) -> str:
        return json.dumps(_redacted(self._event(record)), separators=(",", ":"))

    def _event(self, record: logging.LogRecord) -> dict[str, object]:
        event: dict[str, object] = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "source": _source(record),
            "message": record.getMessage(),
            **_extras(record),
        }
        folded = _folded_traceback(record)
        if folded:
            event["exception"] = folded
        return event


class MonitorFormatter(JsonFormatter):
    """Adds the keys that readers of Consul's JSON log expect."""

    def _event(self, record: logging.LogRecord) -> dict[str, object]:
        event = super()._event(record)
        return {
            "@level": {"WARNING": "warn", "CRITICAL": "error"}.get(record.levelname, event["level"]),
            "@message": event["message"],
            "@module": event["source"],
            "@timestamp": event["time"],
            **event,
        }


def _redacted(value: object) -> object:
    """Redact each string before it is encoded, so that the line stays valid JSON."""
    match value:
        case dict():
            return {redact(str(key)): _redacted(inner) for key, inner in value.items()}
        case list() | tuple():
            return [_redacted(inner) for inner in value]
        case None | int() | float():
            return value
    return redact(str(value))


def _extras(record: logging.LogRecord) -> dict[str, object]:
    return {key: value for key, value in record.__dict__.items() if key not in _STANDARD_ATTRS}


def _time(record: logging.LogRecord) -> str:
    moment = datetime.fromtimestamp(record.created, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _source(record: logging.LogRecord) -> str:
    return record.name.removeprefix("raftreg.")


def _folded_traceback(record: logging.LogRecord) -> str:
    if not record.exc_info or record.exc_info[1] is None:
        return ""
    lines = "".join(traceback.format_exception(record.exc_info[1])).splitlines()
    return " | ".join(line.strip() for line in lines if line.strip())


def _one_line(text: str) -> str:
    return text.replace("\r", "\\r").replace("\n", "\\n")

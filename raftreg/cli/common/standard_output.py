"""A standard output that either writes every byte or makes the command fail."""

import io
import os
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftreg.errors import RaftregError


class OutputFailed(RaftregError):
    """Standard output cannot be written. Not an OSError, which commands take for a network error and retry."""


class _Descriptor(io.RawIOBase):
    def __init__(self, number: int) -> None:
        self._number = number
        self.discards = False

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._number

    def isatty(self) -> bool:
        return os.isatty(self._number)

    def write(self, data: Any) -> int:
        while not self.discards:
            try:
                return os.write(self._number, data)
            except BlockingIOError:  # Another process has made the shared descriptor non-blocking.
                select.select([], [self._number], [])
            except BrokenPipeError:  # as after `| head`; click exits with 1 and no message
                raise
            except OSError as error:
                raise OutputFailed(f"cannot write the output: {error.strerror}") from None
        return len(data)


@contextmanager
def checked_output() -> Iterator[None]:
    """Replace `sys.stdout` within the block, and flush it when the block exits with code 0.

    The replacement always has a buffer. Without one, as with PYTHONUNBUFFERED, Python ignores a partial write.
    """
    # None if the process was started without standard output
    original: Any = sys.stdout
    # The calling program has redirected it.
    if original is not sys.__stdout__:
        yield
        return
    raw = _Descriptor(-1 if original is None else original.fileno())
    errors = getattr(original, "errors", "strict")
    stream = sys.stdout = io.TextIOWrapper(
        io.BufferedWriter(raw),
        getattr(original, "encoding", "utf-8"),
        "backslashreplace" if errors == "strict" else errors,
        line_buffering=True,
    )
    try:
        yield
    except SystemExit as ended:
        if not ended.code:
            stream.flush()
        raise
    finally:
        # Otherwise the interpreter would try the unwritten bytes again, and print a traceback.
        raw.discards = True
        sys.stdout = original

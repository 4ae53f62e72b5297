"""Validates documents in child processes that have limits on CPU time and memory.

A JSON Schema can need time and memory exponential in the size of a value, and the library can be neither limited nor
interrupted. The kernel therefore ends a worker that exceeds a limit, and the next value starts a new one.

A request is one frame with the format, the schema and the value. The worker announces each stage that it begins, so
that its parent knows what was too expensive, and ends with a result.
"""

import atexit
import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from io import BufferedIOBase
from pathlib import Path
from typing import Any, Final

import msgpack

from raftreg.errors import Overloaded
from raftreg.formats.documents import DocumentValidator, InvalidDocument

MEMORY_BYTES: Final = 256 << 20  # address space of a worker; macOS does not enforce it
# CPU seconds of each stage. A busy machine does not change which values are accepted.
CPU_S: Final = {"compile": 2.0, "parse": 10.0, "match": 1.0, "explain": 0.1}
_EXPLAIN_S_PER_BYTE: Final = 1e-6
_SILENT_S: Final = 30.0  # A worker that sends nothing for this long has been stopped or starved.
_COMPILED_MAX: Final = 128
_OUT_OF_MEMORY: Final = 3  # exit code
# Native code aborts if an allocation fails, and crashes if its stack overflows.
_MEMORY_EXITS: Final = (_OUT_OF_MEMORY, -signal.SIGABRT, -signal.SIGSEGV, -signal.SIGBUS)
_TOO_EXPENSIVE: Final = {
    "compile": "compiling the schema needs too much time or memory; simplify it",
    "parse": "parsing the value needs too much time or memory; split it into several keys",
    "match": "validation needs too much time or memory; simplify the value or the schema",
    "explain": "the value does not match the schema; finding the position needs too much time or memory",
}


class InvalidSchema(ValueError):
    """The schema cannot be used. The text names the position and the reason in one line."""


def validate(format_name: str, schema: str, value: bytes | None) -> str:
    """Return why the value is invalid, or "". With None for the value, only the schema is checked.

    Blocks, and each concurrent call has its own worker. Raises InvalidSchema, or Overloaded if the worker failed for a
    reason other than a limit.
    """
    request = (format_name, schema, value)
    try:
        worker = _IDLE.pop()
    except IndexError:
        stage, text = _Worker().run(request)
    else:
        stage, text = worker.run(request, may_retry=True)
    if text and stage == "compile":
        raise InvalidSchema(text)
    return text


class _Worker:
    """The parent's end of one child process."""

    def __init__(self) -> None:
        try:
            parent_socket, child_socket = socket.socketpair()
            with parent_socket, child_socket:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", __name__],
                    stdin=child_socket.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "RUST_BACKTRACE": "0"},
                    start_new_session=True,
                )
                parent_socket.settimeout(_SILENT_S)
                # The file keeps the socket open.
                self._stream = parent_socket.makefile("rwb")
        except OSError as error:
            raise Overloaded(f"cannot start the process that validates values: {error}") from None

    def run(self, request: object, *, may_retry: bool = False) -> tuple[str, str]:
        """Return the last stage and its error, or "". A worker that survives becomes idle."""
        stage = "start"
        try:
            _send(self._stream, request)
            while (frame := _receive(self._stream))[1] is None:
                stage = frame[0]
        except TimeoutError:
            self.close()
            raise Overloaded("the process that validates values does not respond: try again") from None
        except (EOFError, OSError):
            code = self.close()
        else:
            _IDLE.append(self)
            return stage, frame[1]
        # An old worker may have been killed while it was idle, or its memory may be taken by other schemas.
        if may_retry and code != -signal.SIGPROF:
            return _Worker().run(request)
        if stage in _TOO_EXPENSIVE and (code == -signal.SIGPROF or code in _MEMORY_EXITS):
            return stage, f"at /: {_TOO_EXPENSIVE[stage]}"
        raise Overloaded(f"the process that validates values exited with status {code}: try again")

    def close(self) -> int:
        """End the process and return its exit status. That of a process that is already exiting does not change."""
        self._process.kill()
        # Unsent bytes cannot be flushed any more.
        with suppress(OSError):
            self._stream.close()
        return self._process.wait()


_IDLE: Final[list[_Worker]] = []


@atexit.register
def _close_idle() -> None:
    while _IDLE:
        _IDLE.pop().close()


def _send(stream: BufferedIOBase, message: object) -> None:
    data = msgpack.packb(message)
    stream.write(len(data).to_bytes(4) + data)
    stream.flush()


def _receive(stream: BufferedIOBase) -> Any:
    size = int.from_bytes(stream.read(4))
    data = stream.read(size)
    if not size or len(data) < size:
        raise EOFError
    return msgpack.unpackb(data)


# --- The child process

_validator_for: Final = lru_cache(_COMPILED_MAX)(DocumentValidator)


def _check(begin: Callable[[str, float], None], format_name: str, schema: str, value: bytes | None) -> str:
    try:
        begin("compile", 0.0)
        validator = _validator_for(format_name, schema)
        if value is not None:
            begin("parse", 0.0)
            documents = validator.parse(value)
            begin("match", 0.0)
            mismatches = validator.mismatches(documents)
            if mismatches:
                begin("explain", len(value) * _EXPLAIN_S_PER_BYTE)
                raise validator.explain(mismatches[0])
    except InvalidDocument as error:
        return str(error)
    return ""


def _limit_process() -> None:
    # The default action ends the process, even inside native code.
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if sys.platform == "linux":
        inherited = resource.getrlimit(resource.RLIMIT_AS)[0]
        limit = MEMORY_BYTES if inherited == resource.RLIM_INFINITY else min(inherited, MEMORY_BYTES)
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
        # If memory runs out, the kernel should kill this process and not the node. A sandbox may forbid this.
        with suppress(OSError):
            Path("/proc/self/oom_score_adj").write_text("1000")


def _serve(stream: BufferedIOBase) -> None:
    """Handle requests until the parent closes the socket or exits."""

    def begin(stage: str, extra_s: float) -> None:
        signal.setitimer(signal.ITIMER_PROF, CPU_S[stage] + extra_s)
        _send(stream, (stage, None))

    _limit_process()
    try:
        while True:
            text = _check(begin, *_receive(stream))
            signal.setitimer(signal.ITIMER_PROF, 0)
            _send(stream, ("", text))
    except MemoryError:
        os._exit(_OUT_OF_MEMORY)
    except EOFError:
        return


if __name__ == "__main__":
    _serve(socket.socket(fileno=0).makefile("rwb"))

"""Script checks: a program's exit code is the check's status, as with Nagios plugins.

The program runs as the node's user, without a shell and with no stdin. RAFTREG_ variables, which may hold the cluster
key, are removed from its environment. On timeout its whole process group is killed.
"""

import asyncio
import contextlib
import errno
import os
import signal
from collections.abc import Mapping
from typing import Final

from raftreg.checks.dial import RESOURCE_ERRNOS, NotProbed, ProbeFailed, system_text
from raftreg.checks.result import CheckOutcome, Tail, output_max
from raftreg.formats.durations import format_duration
from raftreg.model import Probe, Status

DISABLED: Final = "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' to true"
TIMEOUT_S: Final = 30.0
_READ_MAX: Final = 64 * 1024
_STATUS_BY_EXIT: Final[Mapping[int, Status]] = {0: "passing", 1: "warning"}


class ScriptProbe:
    """Runs a check's program once per call."""

    def __init__(self, probe: Probe, environ: Mapping[str, str], *, enabled: bool) -> None:
        options = probe.options or {}
        arguments = options.get("ScriptArgs")
        self._arguments = [str(one) for one in arguments] if isinstance(arguments, list | tuple) else []
        self._timeout_s = probe.timeout_s or TIMEOUT_S
        self._output_max = output_max(options.get("OutputMaxSize"))
        self._environ = {name: value for name, value in environ.items() if not name.startswith("RAFTREG_")}
        self._enabled = enabled

    async def __call__(self) -> CheckOutcome:
        """Return passing for exit code 0, warning for 1, else critical."""
        if not self._enabled:
            raise ProbeFailed(DISABLED)
        reading, writing = os.pipe()
        try:
            process = await self._start(writing)
        except BaseException:
            os.close(reading)
            raise
        finally:
            os.close(writing)
        output = _Output(reading, Tail(self._output_max))
        try:
            async with asyncio.timeout(self._timeout_s):
                await output.ended
                code = await process.wait()
        except BaseException as error:
            # This kills its child processes too, unless they left the process group.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            if isinstance(error, TimeoutError):
                raise ProbeFailed(self._timeout_text(output.tail)) from None
            raise
        finally:
            output.close()
        return CheckOutcome(_STATUS_BY_EXIT.get(code, "critical"), _output_text(output.tail))

    async def _start(self, output: int) -> asyncio.subprocess.Process:
        """Start the program with stdout and stderr on descriptor `output`. Raises ProbeFailed if it cannot run."""
        try:
            return await asyncio.create_subprocess_exec(
                *self._arguments,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=self._environ,
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            if isinstance(error, OSError) and error.errno in RESOURCE_ERRNOS:
                raise NotProbed(system_text(error)) from None
            raise ProbeFailed(_start_error_text(self._arguments[0], error)) from None

    def _timeout_text(self, tail: Tail) -> str:
        text = f"Timed out ({format_duration(self._timeout_s)}) running check"
        return f"{text}\n\n{_output_text(tail)}" if tail.total else text


class _Output:
    """Reads a program's output until it, and every child that inherited the pipe, has closed it."""

    def __init__(self, reading: int, tail: Tail) -> None:
        self.tail = tail
        self._reading = reading
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[None] = self._loop.create_future()
        os.set_blocking(reading, False)
        self._loop.add_reader(reading, self._read)

    def _read(self) -> None:
        try:
            data = os.read(self._reading, _READ_MAX)
        except BlockingIOError:
            return
        if data:
            self.tail.add(data)
            return
        self._loop.remove_reader(self._reading)
        if not self.ended.done():
            self.ended.set_result(None)

    def close(self) -> None:
        self._loop.remove_reader(self._reading)
        os.close(self._reading)


def _start_error_text(program: str, error: OSError | ValueError) -> str:
    """Describe a failure to start the program, with the text of Go's os/exec."""
    if not isinstance(error, OSError):
        return f'exec: "{program}": {error}'
    if "/" not in program and error.errno == errno.ENOENT:
        return f'exec: "{program}": executable file not found in $PATH'
    return f"fork/exec {program}: {system_text(error)}"


def _output_text(tail: Tail) -> str:
    if tail.total > tail.kept:
        return f"Captured {tail.kept} of {tail.total} bytes\n...\n{tail.text}"
    return tail.text

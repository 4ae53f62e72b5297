"""The files through which the processes of one server coordinate."""

import multiprocessing
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

import raftreg.client.process.gunicorn_hooks as gunicorn_hooks
import raftreg.client.process.uwsgi_hooks as uwsgi_hooks

_PART_MAX: Final = 100  # characters of a service or an address in a file name
_START_TIME_FIELD: Final = 19  # in /proc/PID/stat, counted from 0 after the name


class ServerFiles:
    """A lock file for the workers of one instance, and a mark for each running master that has got past its start."""

    def __init__(self, service: str, port: int, address: str | None) -> None:
        folder = _temporary_directory() / f"raftreg-{os.getuid()}"
        folder.mkdir(mode=0o700, exist_ok=True)
        if folder.stat().st_uid != os.getuid():
            raise PermissionError(f"{folder} belongs to another user: remove it, or set TMPDIR")
        name = "-".join(quote(part, safe="")[:_PART_MAX] for part in (service, address, str(port)) if part)
        self.lock = folder / f"{name}.lock"
        self._marks = folder / f"{name}.masters"
        master = _master_pid()
        self._own_mark = None if master is None else self._marks / _process_name(master)

    @property
    def has_server_started(self) -> bool:
        """Whether a process of this same server has called `record_start`."""
        return self._own_mark is not None and self._own_mark.exists()

    def record_start(self) -> None:
        """Tell later workers that the server has started, and remove the marks of servers that have ended."""
        if self._own_mark is None or self.has_server_started:
            return
        with suppress(OSError):  # On a full disk, later workers behave like the first one.
            self._marks.mkdir(exist_ok=True)
            self._own_mark.touch()
            for mark in self._marks.iterdir():
                pid, _, _start_time = mark.name.partition("-")
                if pid.isdigit() and mark.name != _process_name(int(pid)):
                    mark.unlink(missing_ok=True)


def _temporary_directory() -> Path:
    """Return the same directory for all workers, also on a full disk.

    `tempfile` tests each directory with a write, so it would then choose another one, or raise.
    """
    for directory in (os.environ.get("TMPDIR"), "/tmp"):
        if directory and os.access(directory, os.W_OK | os.X_OK):
            return Path(directory).absolute()
    return Path(tempfile.gettempdir())


def _master_pid() -> int | None:
    """Return the process that replaces this one's workers, or None if this process belongs to no such server."""
    if uwsgi_hooks.is_active():
        return uwsgi_hooks.master_pid()
    is_uvicorn_worker = multiprocessing.parent_process() is not None
    if is_uvicorn_worker or gunicorn_hooks.current_worker() is not None:
        return os.getppid()
    return None


def _process_name(pid: int) -> str:
    """Return a process ID with its start time, if that is known. A restarted container uses the same ID again."""
    try:
        # The program's name comes second, in parentheses, and may contain spaces.
        _, _, after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
    except OSError:
        return str(pid)
    return f"{pid}-{after_name.split()[_START_TIME_FIELD].decode()}"

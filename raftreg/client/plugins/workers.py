"""Registers the worker processes of a server as one instance, from the first worker's start to the last one's exit.

Each worker holds a shared lock on a file. A worker that can upgrade it to an exclusive lock on exit is the last.
The file lists the workers that have left since the latest one joined.
"""

import asyncio
import fcntl
import multiprocessing
import os
import signal
import socket
import tempfile
import weakref
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypedDict
from urllib.parse import quote

from raftreg.client.client import AsyncClient
from raftreg.client.readiness import ReadyFunction
from raftreg.client.registration import AfterWorkerExit, InstanceSpec
from raftreg.client.shutdown import stopping
from raftreg.client.watch import run_blocking
from raftreg.clock import SystemClock

_TCP_LISTEN: Final = "0A"  # the LISTEN state in /proc/net/tcp
_SUCCESSOR_WAIT_S: Final = 0.7  # how long to wait for a replacement worker while the port is open
_POLL_S: Final = 0.05


class Options(TypedDict, total=False):
    """The optional arguments of `AsyncClient.registered`."""

    address: str | None
    tags: Sequence[str]
    meta: dict[str, str]
    weight: int
    ttl: float
    drain: float
    required: bool
    ready: ReadyFunction | None


class Worker:
    """Coordinates this process with the other workers of its server."""

    def __init__(self, service: str, port: int) -> None:
        folder = Path(tempfile.gettempdir()) / f"raftreg-{os.getuid()}"
        folder.mkdir(mode=0o700, exist_ok=True)
        if folder.stat().st_uid != os.getuid():
            raise PermissionError(f"{folder} belongs to another user: remove it, or set TMPDIR")
        self.is_server_stopping = False  # set where the server reveals it
        self.has_left_gap = False  # whether this worker left the instance registered for a successor
        self._port = port
        self._file = (folder / f"{quote(service, safe='')[:100]}-{port}.lock").open("a+b", buffering=0)
        self._file.truncate(0)
        self._gunicorn_worker = _gunicorn_worker()
        self._siblings_at_start = _siblings()
        _workers.add(self)

    async def enter(self) -> None:
        """Join the workers. Waits while a previous last worker is deregistering."""
        await run_blocking(fcntl.flock, self._file, fcntl.LOCK_SH)
        stopping.has_master = self._gunicorn_worker is not None or await run_blocking(_has_master, self._port)

    async def is_port_foreign(self) -> bool:
        """Return whether another process of this host listens on the port, and this one does not."""
        return await run_blocking(_is_port_foreign, self._port)

    async def leave(self, *, told: bool) -> AfterWorkerExit:
        """Leave the workers and report what remains. If this was the last one, none can join until `close`."""
        with suppress(OSError):  # On a full disk, the instance at worst stays until its TTL expires.
            self._file.write(b"%d\n" % os.getpid())
        remaining = await self._find_remaining(told)
        self.has_left_gap = remaining is AfterWorkerExit.A_GAP
        return remaining

    async def _find_remaining(self, told: bool) -> AfterWorkerExit:
        """Tell a server that stops from one that replaces its last worker. If in doubt, wait for a successor."""
        clock = SystemClock()
        deadline = clock.now() + _SUCCESSOR_WAIT_S
        while self._is_alone():
            # gunicorn stops if a worker cannot load the application.
            has_failed_to_load = not told and not getattr(self._gunicorn_worker, "booted", True)
            if self.is_server_stopping or has_failed_to_load:
                return AfterWorkerExit.NOTHING
            parent_listens = _parent_listens(self._port)
            if self._is_replaced_by_gunicorn(parent_listens):
                return AfterWorkerExit.A_GAP
            match parent_listens:
                case False:
                    return AfterWorkerExit.NOTHING
                case True if multiprocessing.parent_process() is None:
                    return AfterWorkerExit.A_GAP  # gunicorn closes its port before it stops its workers
                case True if told:
                    return AfterWorkerExit.NOTHING  # uvicorn closes its port after it stops its workers
                case True if stopping.precedes_server:
                    return AfterWorkerExit.A_GAP  # this worker reached its request limit
            if clock.now() >= deadline or not _accepts(self._port):
                return AfterWorkerExit.NOTHING
            fcntl.flock(self._file, fcntl.LOCK_UN)  # A new worker may take it.
            await asyncio.sleep(_POLL_S)
        return AfterWorkerExit.OTHERS

    def _is_replaced_by_gunicorn(self, parent_listens: bool | None) -> bool:
        """Recognize a replacement where the master's socket is hidden (`--user`) or absent (`--reuse-port`)."""
        worker = self._gunicorn_worker
        if worker is None or not (parent_listens is None or worker.cfg.reuse_port):
            return False
        if worker.nr >= worker.max_requests:
            return True
        # In a reload, gunicorn forks the new workers before it stops the old ones.
        self._file.seek(0)
        departed = set(self._file.read().split())
        return bool(_siblings() - self._siblings_at_start - departed)

    def close(self) -> None:
        """Release the file lock."""
        self._file.close()

    def _is_alone(self) -> bool:
        """Try to take the exclusive lock, which succeeds only if no other worker holds the shared one."""
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


_workers: weakref.WeakSet[Worker] = weakref.WeakSet()


def _close_inherited_files() -> None:
    """A file lock lasts while any process has the file open, so a child that outlives the server would keep it."""
    for worker in _workers:
        worker.close()


os.register_at_fork(after_in_child=_close_inherited_files)


@asynccontextmanager
async def registered_worker(
    registry: AsyncClient | None, service: str, port: int, options: Options
) -> AsyncIterator[Worker]:
    """Keep the server registered while this worker runs. Creates a client if `registry` is None."""
    client = registry or AsyncClient()
    worker = Worker(service, port)
    try:
        await worker.enter()
        async with client._registered_program(InstanceSpec(service, port, **options), worker):
            yield worker
    finally:
        worker.close()
        if registry is None:
            await client.close()


def _accepts(port: int) -> bool:
    """Return whether a local process listens on the port. Blocking, since no thread can start during exit."""
    with socket.socket() as probe:
        probe.settimeout(0.2)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _gunicorn_worker() -> Any:
    """Return gunicorn's object for this worker process, or None. The handler of SIGUSR1 is one of its methods."""
    owner = getattr(signal.getsignal(signal.SIGUSR1), "__self__", None)
    return owner if getattr(owner, "ppid", None) == os.getppid() else None


def _siblings() -> set[bytes]:
    """Return the process IDs of the parent's children, or none if this cannot be found out."""
    parent = os.getppid()
    try:
        return set(Path(f"/proc/{parent}/task/{parent}/children").read_bytes().split())
    except OSError:
        return set()


def _has_master(port: int) -> bool:
    """Return whether this process is a worker of a server. uvicorn starts its workers before its port listens."""
    return multiprocessing.parent_process() is not None or bool(_parent_listens(port))


def _parent_listens(port: int) -> bool | None:
    """Return whether the parent process listens on the port, or None if this cannot be found out."""
    if os.getppid() == 0:  # PID 1 of a container
        return False
    try:
        return not _listening_sockets(port).isdisjoint(_open_files(os.getppid()))
    except OSError:
        return None


def _is_port_foreign(port: int) -> bool:
    try:
        sockets = _listening_sockets(port)
        return bool(sockets) and sockets.isdisjoint(_open_files(os.getpid()))
    except OSError:
        return False


def _open_files(pid: int) -> set[str]:
    """Return the targets of a process's file descriptors. Raises OSError."""
    files = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):  # It was closed meanwhile.
            files.add(os.readlink(f"/proc/{pid}/fd/{name}"))
    return files


def _listening_sockets(port: int) -> set[str]:
    """Return the sockets that listen on the port, named as in the links of /proc/PID/fd. Raises OSError."""
    sockets = set()
    for table in Path("/proc/net").glob("tcp*"):  # A host without IPv6 has no `tcp6`.
        # The first line has the column titles.
        for line in table.read_text("ascii").splitlines()[1:]:
            _slot, local, _remote, state, _queues, _timer, _retries, _uid, _timeout, inode, *_ = line.split()
            _host, _, hex_port = local.rpartition(":")
            if state == _TCP_LISTEN and int(hex_port, 16) == port:
                sockets.add(f"socket:[{inode}]")
    return sockets

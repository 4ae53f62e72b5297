"""Registers the worker processes of a server as one instance, from the first worker's start to the last one's exit.

Each worker holds a shared lock on a file. A worker that can upgrade it to an exclusive lock on exit is the last.
The file lists the workers that have left since the latest one joined.
"""

import asyncio
import fcntl
import multiprocessing
import os
import socket
import weakref
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, TypedDict

import raftreg.client.process.gunicorn_hooks as gunicorn_hooks
import raftreg.client.process.ports as ports
import raftreg.client.process.uwsgi_hooks as uwsgi_hooks
from raftreg.client.client import AsyncClient
from raftreg.client.core.watch import run_blocking
from raftreg.client.plugins.server_files import ServerFiles
from raftreg.client.process.shutdown import stopping
from raftreg.client.serving.readiness import ReadyFunction
from raftreg.client.serving.registration import AfterWorkerExit, InstanceSpec
from raftreg.clock import SystemClock

_SUCCESSOR_WAIT_S: Final = 0.7  # how long to wait for a replacement worker while the port is open
_POLL_S: Final = 0.05
_MASTER_POLL_S: Final = 0.25  # a small part of the default drain, during which the other workers still serve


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

    def __init__(self, service: str, port: int, address: str | None = None) -> None:
        self.files = ServerFiles(service, port, address)
        self.is_replacement = self.files.has_server_started
        self.is_server_stopping = False  # set where the server reveals it
        self.has_left_gap = False  # whether this worker left the instance registered for a successor
        self._port = port
        self._file = self.files.lock.open("a+b", buffering=0)
        self._file.truncate(0)
        self._gunicorn_worker = gunicorn_hooks.current_worker()
        self._master_socket = gunicorn_hooks.MasterSocket.find(self._gunicorn_worker)
        self._siblings_at_start = _siblings()
        _workers.add(self)

    async def enter(self) -> None:
        """Join the workers. Waits while a previous last worker is deregistering."""
        await run_blocking(fcntl.flock, self._file, fcntl.LOCK_SH)
        stopping.has_master = self._gunicorn_worker is not None or await run_blocking(_has_master, self._port)

    async def is_port_foreign(self) -> bool:
        """Return whether another process of this host listens on the port, and this one does not."""
        return await run_blocking(ports.is_port_foreign, self._port)

    async def until_server_stops(self) -> None:
        """Return once gunicorn's master has closed its port. For any other server, wait forever.

        A sync worker handles SIGTERM only when it returns to Python, which a database driver can delay for minutes.
        """
        if self._master_socket is None:
            await asyncio.Event().wait()
            return
        while True:
            await asyncio.sleep(_MASTER_POLL_S)
            # The workers of a killed master may go on serving.
            if self._master_socket.is_closed and os.getppid() == self._gunicorn_worker.ppid:
                return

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
            may_wait = clock.now() < deadline
            if self._master_socket is not None:
                remaining = _judge_by_master_socket(self._master_socket, told=told, may_wait=may_wait)
            else:
                remaining = self._judge_by_port(told=told, may_wait=may_wait)
            if remaining is not None:
                return remaining
            fcntl.flock(self._file, fcntl.LOCK_UN)  # A new worker may take it.
            await asyncio.sleep(_POLL_S)
        return AfterWorkerExit.OTHERS

    def _judge_by_port(self, *, told: bool, may_wait: bool) -> AfterWorkerExit | None:
        """Return what follows the last worker, or None if it is too early to tell."""
        parent_listens = ports.parent_listens(self._port)
        if self._is_replaced_by_gunicorn(parent_listens):
            return AfterWorkerExit.A_GAP
        match parent_listens:
            case None if uwsgi_hooks.is_worker():
                return (
                    AfterWorkerExit.A_GAP
                )  # `uid` hides the master. If the port closes, the watchdog deregisters.
            case False:
                return AfterWorkerExit.NOTHING
            case True if multiprocessing.parent_process() is None:
                return AfterWorkerExit.A_GAP  # A forking master that still listens replaces this worker.
            case True if told:
                return AfterWorkerExit.NOTHING  # uvicorn closes its port after it stops its workers
            case True if stopping.precedes_server:
                return AfterWorkerExit.A_GAP  # this worker reached its request limit
        return None if may_wait and _accepts(self._port) else AfterWorkerExit.NOTHING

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
    spec = InstanceSpec(service, port, **options)
    worker = Worker(spec.service, port, spec.address)
    try:
        await worker.enter()
        if worker.is_replacement:
            # gunicorn and uvicorn stop all workers if a new one raises, which would make a registry outage their own.
            spec = replace(spec, required=False)
        async with client._registered_program(spec, worker):
            worker.files.record_start()
            yield worker
    finally:
        worker.close()
        if registry is None:
            await client.close()


def _judge_by_master_socket(
    master_socket: gunicorn_hooks.MasterSocket, *, told: bool, may_wait: bool
) -> AfterWorkerExit | None:
    """Return what follows gunicorn's last worker, or None if it is too early to tell."""
    if master_socket.is_closed:
        return AfterWorkerExit.NOTHING
    if told and may_wait:
        return None  # systemd signals all processes at once, and the master may not have reacted yet.
    return AfterWorkerExit.A_GAP


def _accepts(port: int) -> bool:
    """Return whether a local process listens on the port. Blocking, since no thread can start during exit."""
    with socket.socket() as probe:
        probe.settimeout(0.2)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _siblings() -> set[bytes]:
    """Return the process IDs of the parent's children, or none if this cannot be found out."""
    parent = os.getppid()
    try:
        return set(Path(f"/proc/{parent}/task/{parent}/children").read_bytes().split())
    except OSError:
        return set()


def _has_master(port: int) -> bool:
    """Return whether this process is a worker of a server. uvicorn starts its workers before its port listens."""
    return multiprocessing.parent_process() is not None or bool(ports.parent_listens(port))

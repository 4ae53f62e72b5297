"""Keeps a program registered while it runs. Heartbeats are sent from the program's own event loop."""

import asyncio
import contextlib
import json
import logging
import math
import os
import signal
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any, Final, Protocol, Self

from raftreg.client.errors import Unavailable, Unknown
from raftreg.client.failover import RegistryRequest
from raftreg.client.transport import Requests
from raftreg.errors import RaftregError, Refused
from raftreg.formats.addresses import address_towards

log = logging.getLogger("raftreg.client")

# --- Graceful shutdown
#
# Servers close their port on SIGTERM and only then run shutdown hooks. So this module intercepts the signal,
# deregisters and drains while the server keeps serving, and then passes the signal on. A repeated signal is passed on
# immediately.

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# Handlers that are not replaced. By default, Ctrl-C raises KeyboardInterrupt, which exits the `registered` block or
# interrupts a notebook cell.
_DEFAULT_HANDLERS: Final = (None, signal.SIG_IGN, signal.default_int_handler)


class OwnInstance(Protocol):
    """A service registration of this process."""

    loop: asyncio.AbstractEventLoop

    async def leave(self, *, told: bool = False) -> None:
        """Deregister. `told` means that a signal caused it, so the port is still open."""


class GracefulShutdown:
    """Tracks this process's registrations and intercepts its stop signals."""

    def __init__(self) -> None:
        self._registrations: set[OwnInstance] = set()
        self._previous_handlers: dict[int, tuple[asyncio.AbstractEventLoop | None, Any]] = {}
        self._received_signals: set[int] = set()

    @property
    def precedes_server(self) -> bool:
        """Whether this module has intercepted a server's SIGTERM handler."""
        return self._previous_handlers.get(signal.SIGTERM, (None, signal.SIG_DFL))[1] is not signal.SIG_DFL

    def add(self, registration: OwnInstance) -> None:
        self._registrations.add(registration)

    def remove(self, registration: OwnInstance) -> None:
        """Stop tracking a registration, and restore the signal handlers after the last one."""
        self._registrations.discard(registration)
        if not self._registrations and threading.current_thread() is threading.main_thread():
            self._restore_handlers()

    def come_first(self, *, without_handler: bool = False) -> None:
        """Install this module's signal handlers in front of the current ones. Works only in the main thread.

        With `without_handler`, also intercept signals that have no handler, as under Flask's `app.run()`.
        """
        if threading.current_thread() is not threading.main_thread() or not self._registrations:
            return
        loop = asyncio._get_running_loop()
        for number in _SIGNALS:
            handler, loop_handler = signal.getsignal(number), _loop_handler(loop, number)
            if loop_handler is not None and loop is not None:
                if loop_handler._callback != self._on_signal:
                    self._previous_handlers[number] = loop, loop_handler
                    loop.add_signal_handler(number, self._on_signal, number)
            elif handler not in (*_DEFAULT_HANDLERS, self._on_signal) and (
                _is_replaceable(handler, loop) or (without_handler and _is_unhandled(number))
            ):
                self._previous_handlers[number] = None, handler
                signal.signal(number, self._on_signal)

    def forget(self) -> None:
        """In a forked child, drop the parent's registrations."""
        self._registrations.clear()

    def _on_signal(self, number: int, frame: FrameType | None = None) -> None:
        """Handle a signal: start deregistration the first time, and pass it on the second time."""
        if number in self._received_signals or not self._registrations:
            self._received_signals.clear()
            self._restore_handlers()
            signal.raise_signal(number)
            return
        self._received_signals.add(number)
        if len(self._received_signals) == 1:  # Ctrl-C reaches a worker, and then its parent sends SIGTERM.
            registrations = list(self._registrations)
            asyncio.run_coroutine_threadsafe(self._end(registrations, number), registrations[0].loop)

    async def _end(self, registrations: Sequence[OwnInstance], number: int) -> None:
        """Deregister each instance on its own event loop, then pass the signal on to the server."""
        leaving = [asyncio.run_coroutine_threadsafe(one.leave(told=True), one.loop) for one in registrations]
        for result in await asyncio.gather(*map(asyncio.wrap_future, leaving), return_exceptions=True):
            if result is not None:
                log.error("cannot deregister an instance, so it expires with its TTL", exc_info=result)
        if number in self._received_signals:
            os.kill(os.getpid(), number)

    def _restore_handlers(self) -> None:
        """Restore the previous handlers, except where ours has since been replaced.

        Main thread only. Signal handlers always run there, although under gevent `threading` may report a greenlet.
        """
        for number, (loop, handler) in self._previous_handlers.items():
            if loop is None:
                if signal.getsignal(number) == self._on_signal:
                    signal.signal(number, handler)
            elif (
                present := _loop_handler(loop, number)
            ) is not None and present._callback == self._on_signal:
                loop.add_signal_handler(number, handler._callback, *handler._args)
        self._previous_handlers.clear()


def _is_replaceable(handler: Any, loop: asyncio.AbstractEventLoop | None) -> bool:
    """Return whether this module can safely replace a Python signal handler.

    It cannot replace uvloop's, which hides its callback. Without a loop, the default action is left alone, because the
    main thread may never return to Python to run a handler.
    """
    return getattr(handler, "__self__", 0) is not loop if loop is not None else callable(handler)


def _is_unhandled(number: int) -> bool:
    """Return whether the signal has its default action. Python does not see handlers that a C program sets later."""
    try:
        status = Path("/proc/self/status").read_bytes()
    except OSError:
        return signal.getsignal(number) is signal.SIG_DFL
    return not int(status.partition(b"\nSigCgt:")[2].partition(b"\n")[0] or b"0", 16) >> (number - 1) & 1


def _loop_handler(loop: asyncio.AbstractEventLoop | None, number: int) -> Any:
    """Return the event loop's handler for a signal. asyncio has no public API for this, and uvloop hides it."""
    return getattr(loop, "_signal_handlers", {}).get(number)


stopping: Final = GracefulShutdown()
os.register_at_fork(after_in_child=stopping.forget)


_BEATS_PER_TTL: Final = 3
_POLL_S: Final = 0.05  # poll interval while the port is not yet listening
_STARTUP_WAIT_S: Final = 5.0  # warn if the port is not listening after this long
_RETRY_S: Final = 1.0  # after a registration that failed
_DEREGISTER_S: Final = 2.0  # timeout for deregistration; after that the TTL expires
_STARTUP_TTL_S: Final = 30.0  # TTL while a replacement worker loads; the server queues connections meanwhile
_DEREGISTER_AFTER: Final = "1m"  # An instance without heartbeats is removed after this time.
_LOOPBACK: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class InstanceSpec:
    """The instance to register. `address` defaults to the local address that reaches the registry."""

    service: str
    port: int
    address: str | None = None
    tags: Sequence[str] = ()
    meta: Mapping[str, str] = field(default_factory=dict)
    weight: int = 1
    ttl: float = 10.0
    drain: float = 2.0
    required: bool = False

    def __post_init__(self) -> None:
        if not self.service or not 0 < self.port < 65536:
            raise ValueError(
                f'"{self.service}" at port {self.port}: a service has a name, and a port from 1 to 65535'
            )


class AfterWorkerExit(Enum):
    """The state of a server after one of its workers exits."""

    OTHERS = "other workers run"
    A_GAP = "its server is about to begin another worker"
    NOTHING = "the server ends"


class WorkerGroup(Protocol):
    """Coordinates the worker processes of a server, which share one registration."""

    async def leave(self, *, told: bool) -> AfterWorkerExit:
        """Leave the workers and report what remains. `told` means that a signal caused the exit."""

    def close(self) -> None:
        """Allow new workers to join."""


class RegisteredProgram:
    """A service registration that lasts for the duration of an `async with` block."""

    def __init__(
        self, requests: Requests, what: InstanceSpec, timeout_s: float, worker: WorkerGroup | None = None
    ) -> None:
        """A `worker` exits after its server has closed the port, unless a signal arrives first."""
        self._requests, self._spec, self._timeout_s, self._worker = requests, what, timeout_s, worker
        self._finished = asyncio.Event()
        self._heartbeat_task: asyncio.Task[None] | None = None
        self._leaving: asyncio.Task[bool] | None = None
        self._address = what.address
        self._maybe_registered = False
        self.registered = False

    @property
    def id(self) -> str | None:
        """The instance ID, which is stable across restarts. None until the address is known."""
        return None if self._address is None else f"{self._spec.service}-{self._address}-{self._spec.port}"

    async def __aenter__(self) -> Self:
        if self._spec.required:
            await self._requests.send(RegistryRequest("GET", "/v1/status/leader"), self._timeout_s)
        self.loop = asyncio.get_running_loop()
        stopping.add(self)
        if self._worker is not None:
            stopping.come_first()  # servers install their signal handlers before they run start-up hooks
        self._heartbeat_task = asyncio.create_task(
            self._keep(), name=f"raftreg: {self._spec.service} is registered"
        )
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.leave()
        finally:
            stopping.remove(self)

    async def leave(self, *, told: bool = False) -> None:
        """Deregister the instance, then wait for the drain period if the port is still open. Idempotent."""
        is_first = self._leaving is None
        if self._leaving is None:
            self._leaving = asyncio.create_task(self._deregister(told), name=f"raftreg: {self.id} ends")
        was_registered = await asyncio.shield(self._leaving)
        if is_first and was_registered and (told or self._worker is None):
            await asyncio.sleep(self._spec.drain)

    async def _deregister(self, is_explicit: bool) -> bool:
        """Deregister unless other workers remain. Return whether the instance was registered."""
        self._finished.set()
        if self._heartbeat_task is not None:
            # Let a pending registration finish, or it could arrive after the deregistration.
            await asyncio.wait({self._heartbeat_task}, timeout=_DEREGISTER_S)
            self._heartbeat_task.cancel()
        was_registered, self.registered = self.registered, False
        try:
            if self.id is None or not (self._maybe_registered or self._worker):
                return False  # Another worker may have registered the instance.
            # A worker that exits before registering was signalled before our handler was installed.
            is_explicit = is_explicit or not was_registered
            left = AfterWorkerExit.NOTHING
            if self._worker is not None:
                left = await self._worker.leave(told=is_explicit)
            if left is AfterWorkerExit.NOTHING:
                request = RegistryRequest("PUT", f"/v1/agent/service/deregister/{self.id}", accept=(200, 404))
                await self._requests.send(request, _DEREGISTER_S)
            elif left is AfterWorkerExit.A_GAP:
                await self._register(max(self._spec.ttl, _STARTUP_TTL_S))
        except RaftregError as failure:
            log.warning("cannot deregister %s, so it expires with its TTL: %s", self.id, failure)
        finally:
            if self._worker is not None:
                self._worker.close()
        return was_registered

    async def _keep(self) -> None:
        """Register the instance and send heartbeats. Register again if the registry has lost it."""
        while not self._finished.is_set():
            pause_s = _RETRY_S
            try:
                await self._find_address()
                if not self.registered:
                    await self._until_listening()
                    if self._finished.is_set():
                        return
                    stopping.come_first()  # a listening server has installed its signal handlers
                    await self._register(self._spec.ttl)
                else:
                    await self._beat()
                if self.registered:
                    pause_s = self._spec.ttl / _BEATS_PER_TTL
            except RaftregError as failure:
                log.warning("%s: %s", self.id or self._spec.service, failure)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(
                    self._finished.wait(), pause_s * self._requests.clock.uniform(0.8, 1.0)
                )

    async def _find_address(self) -> None:
        """Find the local address that reaches the nodes. Raises Unavailable if no node name resolves."""
        while self._address is None:
            self._address = await asyncio.to_thread(address_towards, self._requests.nodes.addresses)
            if self._address is None:
                await self._requests.send(RegistryRequest("GET", "/v1/status/leader"), self._timeout_s)

    async def _until_listening(self) -> None:
        """Return once the port accepts connections, because frameworks run their start-up hooks before they listen."""
        warn_at = self._requests.clock.now() + _STARTUP_WAIT_S
        while not self._finished.is_set():
            if self._requests.clock.now() > warn_at:
                warn_at = math.inf
                service, port = self._spec.service, self._spec.port
                log.warning("%s is not registered yet: nothing listens on its port %d", service, port)
            for host in dict.fromkeys((self._address, _LOOPBACK)):
                with contextlib.suppress(OSError, TimeoutError):
                    async with asyncio.timeout(1.0):
                        _, writer = await asyncio.open_connection(host, self._spec.port)
                    writer.close()
                    return
            await asyncio.sleep(_POLL_S)

    async def _register(self, ttl_s: float) -> None:
        self._maybe_registered = True
        body = json.dumps(self._definition(ttl_s)).encode()
        request = RegistryRequest("PUT", "/v1/agent/service/register", body=body)
        await self._requests.send(request, self._timeout_s)
        self.registered = True
        log.info("registered %s", self.id)
        await self._beat()  # a record from a previous run may still have its old status

    async def _beat(self) -> None:
        """Renew the TTL. A rejection triggers a new registration; an unreachable node does not."""
        beat_s = min(self._timeout_s, self._spec.ttl / _BEATS_PER_TTL)
        try:
            reply = await self._requests.send(
                RegistryRequest("PUT", f"/v1/agent/check/pass/service:{self.id}", accept=(200, 404)), beat_s
            )
            self.registered = reply.status == 200
        except (Unavailable, Unknown) as failure:
            log.info("no heartbeat of %s: %s", self.id, failure)
        except Refused as refusal:
            log.info("no heartbeat of %s: %s", self.id, refusal)
            self.registered = False

    def _definition(self, ttl_s: float) -> dict[str, Any]:
        what = self._spec
        check = {
            "CheckID": f"service:{self.id}",
            "Name": "heartbeat",
            "TTL": f"{ttl_s:g}s",
            "Status": "passing",
            "DeregisterCriticalServiceAfter": _DEREGISTER_AFTER,
        }
        return {
            "Name": what.service,
            "ID": self.id,
            "Address": self._address,
            "Port": what.port,
            "Tags": list(what.tags),
            "Meta": dict(what.meta),
            "Weights": {"Passing": what.weight, "Warning": 1},
            "Check": check,
        }

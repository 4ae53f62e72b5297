"""Keeps a program registered while it runs. Heartbeats are sent from the program's own event loop."""

import asyncio
import contextlib
import json
import logging
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum
from numbers import Real
from types import TracebackType
from typing import Any, Final, Protocol, Self

import raftreg.client.process.ports as ports
from raftreg.client.core.blocking_queries import REJECTION_GRACE_S, missing_permissions
from raftreg.client.core.transport import Requests
from raftreg.client.core.watch import run_blocking
from raftreg.client.errors import Unavailable, Unknown
from raftreg.client.failover import RegistryRequest
from raftreg.client.process.blocks import run_to_completion
from raftreg.client.process.shutdown import stopping
from raftreg.client.records import plain_text
from raftreg.client.services.discovery import Lookups
from raftreg.client.serving.host_address import SOURCE_HEADER, SOURCE_PATH, AddressChoice, choose_address
from raftreg.client.serving.readiness import Readiness, ReadyFunction
from raftreg.client.serving.restores import RestoreDetector
from raftreg.client.supervision import WatchState, barrier_request
from raftreg.errors import Denied, RaftregError, Refused
from raftreg.formats.addresses import Address, address_towards, is_here

log = logging.getLogger("raftreg.client")

_BEATS_PER_TTL: Final = 3
_POLL_S: Final = 0.05  # poll interval while the port is not yet listening
_SIGNAL_HANDLER_S: Final = 0.05  # for the event loop to read a signal and run its handler
_STARTUP_WAIT_S: Final = 5.0  # warn if the port is not listening after this long
_RETRY_S: Final = 1.0  # after a failure, and while the application is not ready
_FAILOVER_S: Final = 5.0  # heartbeats that keep failing for this long are an outage
_DEREGISTER_S: Final = 2.0  # timeout for deregistration; after that the TTL expires
# A worker that is being replaced waits only this long for a pending registration, because requests queue meanwhile.
_REPLACEMENT_WAIT_S: Final = 0.25
_STARTUP_TTL_S: Final = 30.0  # TTL while a replacement worker loads; the server queues connections meanwhile
_DEREGISTER_AFTER: Final = "1m"  # An instance without heartbeats is removed after this time.
_LOOPBACK: Final = "127.0.0.1"
_WILDCARD_ADDRESSES: Final = ("0.0.0.0", "::", "[::]")
_WEIGHT_MAX: Final = 65535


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
    ready: ReadyFunction | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.port, int):
            raise TypeError(f"`port` must be an integer, not {self.port!r}")
        if not self.service or not 0 < self.port < 65536:
            raise ValueError(
                f'"{self.service}" at port {self.port}: a service has a name, and a port from 1 to 65535'
            )
        if not isinstance(self.ttl, Real | Decimal) or not 0 < self.ttl < math.inf:
            raise ValueError(f"`ttl` must be a positive number of seconds, not {self.ttl!r}")
        if self.ready is not None and not callable(self.ready):
            raise TypeError(f"`ready` must be a function, not {type(self.ready).__name__}")
        object.__setattr__(self, "service", plain_text(self.service))
        object.__setattr__(self, "address", plain_text(self.address))
        # A string is a sequence too, but its letters are not what the caller means.
        is_one_tag = isinstance(self.tags, str) and self.tags != ""
        object.__setattr__(self, "tags", (self.tags,) if is_one_tag else tuple(self.tags or ()))
        self._check_options()

    def _check_options(self) -> None:
        """Raise now for values that would otherwise fail in the background, or only when the program ends."""
        if self.address in _WILDCARD_ADDRESSES:
            raise ValueError(
                f"`address` must be one that callers can reach, not {self.address}. Omit it for the default."
            )
        # The nodes take None for an empty string.
        if not all(isinstance(tag, str | None) for tag in self.tags):
            raise TypeError(f"`tags` must be strings, not {self.tags!r}")
        for key, value in dict(self.meta or {}).items():
            if not isinstance(value, str | None):
                raise TypeError(f"`meta` must have strings as values, but {key!r} is {type(value).__name__}")
        if self.weight not in range(1, _WEIGHT_MAX + 1):
            raise ValueError(f"`weight` must be an integer from 1 to {_WEIGHT_MAX}, not {self.weight!r}")
        if not isinstance(self.drain, Real | Decimal):
            raise TypeError(f"`drain` must be a number of seconds, not {self.drain!r}")

    def id_at(self, address: str) -> str:
        """Return the ID of the instance at this address."""
        return f"{self.service}-{address}-{self.port}"


class AfterWorkerExit(Enum):
    """The state of a server after one of its workers exits."""

    OTHERS = "other workers run"
    A_GAP = "its server is about to begin another worker"
    NOTHING = "the server ends"


class WorkerGroup(Protocol):
    """Coordinates the worker processes of a server, which share one registration."""

    is_replacement: bool  # whether the server had started before this worker

    async def leave(self, *, told: bool) -> AfterWorkerExit:
        """Leave the workers and report what remains. `told` means that a signal caused the exit."""

    async def is_port_foreign(self) -> bool:
        """Return whether another process of this host listens on the port, and this one does not."""

    async def until_server_stops(self) -> None:
        """Return if the server is seen to stop, even though this worker has not handled a signal."""

    def close(self) -> None:
        """Allow new workers to join."""


class RegisteredProgram:
    """A service registration that lasts for the duration of an `async with` block."""

    def __init__(
        self,
        requests: Requests,
        what: InstanceSpec,
        timeout_s: float,
        worker: WorkerGroup | None = None,
        lookups: Lookups | None = None,
    ) -> None:
        """A `worker` exits after its server has closed the port, unless a signal arrives first."""
        self._requests = requests
        self._spec = what
        self._timeout_s = timeout_s
        self._worker = worker
        self._lookups = lookups
        self._interval_s = float(what.ttl) / _BEATS_PER_TTL
        self._readiness = Readiness(what.service, what.ready, self._interval_s)
        self._state = WatchState(f"registration of {what.service}", requests.clock)
        self._restores = RestoreDetector(requests.clock)
        self._finished = asyncio.Event()
        self._heartbeat_task: asyncio.Task[None] | None = None
        self._server_watch: asyncio.Task[None] | None = None
        self._is_replacement = worker is not None and worker.is_replacement
        self._leaving: asyncio.Task[bool] | None = None
        self._is_leave_called = False
        self._pid = os.getpid()  # of the process that enters the block
        self._address = what.address
        self._source: str | None = None  # see `_find_source`
        self._choice: AddressChoice | None = None  # overrides `_address`, except in the ID
        self._maybe_registered = False
        self._is_port_foreign = False
        self._is_binding_checked = False
        self.registered = False

    @property
    def id(self) -> str | None:
        """The instance ID, which is stable across restarts. None until the address is known."""
        return None if self._address is None else self._spec.id_at(self._address)

    async def __aenter__(self) -> Self:
        self._requests.require_loop()
        if self._heartbeat_task is not None:
            raise RuntimeError("A registration can be entered only once. Call `registered` again.")
        self._pid = os.getpid()
        self.loop = asyncio.get_running_loop()
        stopping.add(self)
        if self._worker is not None:
            stopping.come_first()  # servers install their signal handlers before they run start-up hooks
        started: asyncio.Future[None] = self.loop.create_future()
        self._heartbeat_task = asyncio.create_task(self._run(started), name=f"raftreg: {self._state.subject}")
        try:
            # The task ends first if a required registration fails, or if a signal arrives.
            await asyncio.wait(
                {started, self._heartbeat_task},
                timeout=_REPLACEMENT_WAIT_S if self._is_replacement else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            if self._heartbeat_task.done() and not self._heartbeat_task.cancelled():
                self._heartbeat_task.result()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        if self._worker is not None and self._leaving is None:
            self._server_watch = asyncio.create_task(self._leave_with_server(self._worker))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._pid != os.getpid():
            return  # This is a forked child, and the registration belongs to its parent.
        try:
            await self.leave()
        finally:
            was_postponed = stopping.has_postponed_signal
            stopping.remove(self)
        if was_postponed and not stopping.has_postponed_signal:
            # A handler may cancel this task. That must arrive here, and not in the cleanup that follows the block.
            await asyncio.sleep(_SIGNAL_HANDLER_S)

    async def leave(self, *, told: bool = False) -> None:
        """Deregister the instance, then wait for the drain period if the port is still open. Idempotent."""
        if self._pid != os.getpid():
            raise RuntimeError(f"Only the process that registered {self.id} can deregister it.")
        is_first = not self._is_leave_called
        self._is_leave_called = True
        was_registered = await run_to_completion(self._start_leaving(is_explicit=told))
        # Without a signal, a worker's server has stopped serving already, so there is nothing to drain.
        if is_first and was_registered and (told or self._worker is None):
            await asyncio.sleep(float(self._spec.drain))

    async def _leave_with_server(self, worker: WorkerGroup) -> None:
        """Deregister without the drain, which follows when this worker gets to handle its signal."""
        await worker.until_server_stops()
        self._start_leaving(is_explicit=True)

    def _start_leaving(self, *, is_explicit: bool) -> asyncio.Task[bool]:
        if self._leaving is None:
            self._leaving = asyncio.create_task(
                self._deregister(is_explicit), name=f"raftreg: {self.id} ends"
            )
        return self._leaving

    async def _deregister(self, is_explicit: bool) -> bool:
        """Deregister unless other workers remain. Return whether the instance was registered."""
        await self._stop_background_tasks(may_be_replaced=self._worker is not None and not is_explicit)
        has_confirmation = self.registered
        # For a replacement, an earlier worker has registered the instance.
        was_registered = has_confirmation or self._is_replacement
        self.registered = False
        try:
            if self.id is None or not (self._maybe_registered or self._worker):
                return False  # Another worker may have registered the instance.
            # A worker that exits before registering was signalled before our handler was installed.
            is_explicit = is_explicit or not was_registered or stopping.missed_signal
            remaining = AfterWorkerExit.NOTHING
            if self._worker is not None:
                remaining = await self._worker.leave(told=is_explicit)
            if remaining is AfterWorkerExit.NOTHING:
                await self._send_deregistration()
            elif remaining is AfterWorkerExit.A_GAP and has_confirmation:
                await self._extend_ttl()
        except RaftregError as failure:
            log.warning("cannot deregister %s, so it expires with its TTL: %s", self.id, failure)
        finally:
            if self._worker is not None:
                self._worker.close()
        return was_registered

    async def _stop_background_tasks(self, *, may_be_replaced: bool) -> None:
        self._finished.set()
        if self._server_watch is not None:
            self._server_watch.cancel()
        if self._heartbeat_task is not None:
            # Let a pending registration finish, or it could arrive after the deregistration.
            timeout_s = _REPLACEMENT_WAIT_S if may_be_replaced else _DEREGISTER_S
            await asyncio.wait({self._heartbeat_task}, timeout=timeout_s)
            self._heartbeat_task.cancel()
        if may_be_replaced and self._readiness.is_first_call_running:
            log.warning(
                "This worker of %s ends before `ready` has returned, so it has sent no heartbeat. "
                "If all workers do, the instance turns critical. Make `ready` faster, or let workers live longer.",
                self._spec.service,
            )

    async def _extend_ttl(self) -> None:
        """Keep the instance passing while the server loads its next worker."""
        try:
            # This must leave time for a second node. Otherwise a hung one could apply the write after the successor's.
            async with asyncio.timeout(_DEREGISTER_S):
                await self._register(max(self._spec.ttl, _STARTUP_TTL_S))
        except TimeoutError:
            log.info("No node has confirmed a longer TTL for %s while its worker is replaced.", self.id)

    async def _deregister_if_port_closes(self, within_s: float) -> None:
        """Deregister on behalf of a process that has died, unless others keep serving its port."""
        await self._find_address()
        deadline = self._requests.clock.now() + within_s
        while await self._is_listening():
            if self._requests.clock.now() > deadline:
                return
            await asyncio.sleep(_RETRY_S)
        await self._send_deregistration()

    async def _send_deregistration(self) -> None:
        request = RegistryRequest("PUT", f"/v1/agent/service/deregister/{self.id}", accept=(200, 404))
        await self._requests.send(request, _DEREGISTER_S)

    async def _run(self, started: asyncio.Future[None]) -> None:
        """Try to register, resolve `started`, and then send heartbeats until the program leaves."""
        with self._requests.watches.including(self._state):
            try:
                await self._start()
            except RaftregError as error:
                if self._spec.required:
                    raise
                self._report(error)
            started.set_result(None)
            if self.registered:
                with contextlib.suppress(RaftregError):  # The heartbeats report a failure.
                    await self._was_restored()  # records what later checks compare with
                await self._pause()
            while not self._finished.is_set():
                try:
                    await self._renew()
                except Exception as error:
                    self._report(error)
                await self._pause()

    async def _start(self) -> None:
        """Register now if the port listens. An optional registration tries each node once, to delay no startup."""
        once = not self._spec.required
        await self._find_address(once=once)
        if stopping.missed_signal:
            self._finished.set()  # Registering would attract callers to a server that is stopping.
        elif await self._is_listening():
            await self._register_listening(once=once)
            if self._lookups is not None:
                await self._lookups.refresh_if_cached(self._spec.service)
        elif self._spec.required:
            await self._check_permission()

    async def _check_permission(self) -> None:
        """Raise now if the later registration is bound to fail."""
        await self._requests.send(RegistryRequest("GET", "/v1/status/leader"), self._timeout_s)
        if await missing_permissions(self._requests, [f"service:write:{self._spec.service}"]):
            permission = f'service:write "{self._spec.service}"'
            raise Denied(permission, text=f"Permission denied: the token lacks {permission}")

    async def _renew(self) -> None:
        """Send a heartbeat, and register if the registry does not have the instance or was restored."""
        # A job worker that merely imports the application must not keep a dead server passing.
        if self.registered and self._is_port_foreign and not await self._is_listening():
            self.registered = False
        if self.registered:
            await self._readiness.update()
            await self._beat()
        if not self.registered:
            await self._wait_and_register()
        # This also follows a first registration at once, to record what later checks compare with.
        if self.registered and await self._was_restored():
            log.debug("The registry was restored or replaced, so %s is registered again.", self.id)
            self.registered = False
            await self._wait_and_register()

    async def _was_restored(self) -> bool:
        if not self._restores.begin_check():
            return False
        reply = await self._requests.send(barrier_request(), min(self._timeout_s, self._interval_s))
        return self._restores.was_restored(reply)

    async def _wait_and_register(self) -> None:
        await self._find_address()
        await self._find_source()
        await self._until_listening()
        await self._register_listening()

    def _report(self, error: Exception) -> None:
        log.debug("The %s is retried.", self._state.subject, exc_info=error)
        is_unreachable = isinstance(error, Unavailable | Unknown)
        self._state.fail(error, grace_s=_FAILOVER_S if is_unreachable else REJECTION_GRACE_S)

    async def _pause(self) -> None:
        is_passing = self.registered and self._state.failure is None and not self._readiness.problem
        pause_s = self._interval_s if is_passing else min(self._interval_s, _RETRY_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s * self._requests.clock.uniform(0.8, 1.0)):
                await self._finished.wait()

    async def _find_address(self, *, once: bool = False) -> None:
        """Find the local address that reaches the nodes. Raises Unavailable if no node name resolves."""
        while self._address is None:
            self._address = await run_blocking(address_towards, self._requests.nodes.addresses)
            if self._address is None:
                await self._requests.send(
                    RegistryRequest("GET", "/v1/status/leader"), self._timeout_s, once=once
                )

    async def _find_source(self, *, once: bool = False) -> None:
        """If the default address is loopback, ask from which address the nodes see this host."""
        is_loopback_default = self._spec.address is None and Address(self._address or "", 0).is_loopback
        if is_loopback_default and self._source is None:
            reply = await self._requests.send(RegistryRequest("GET", SOURCE_PATH), self._timeout_s, once=once)
            self._source = reply.headers.get(SOURCE_HEADER, "")

    async def _choose_address(self) -> None:
        if self._address and self._source and self._choice is None:
            spec = self._spec
            self._choice = await choose_address(
                spec.service, spec.port, loopback=self._address, source=self._source
            )
            if self._choice is not None and self._choice.warning:
                log.warning("%s", self._choice.warning)

    async def _is_listening(self) -> bool:
        address = self._source if self._source and is_here(self._source) else self._address
        # Loopback comes first, because an address behind NAT may not respond to its own host.
        for host in dict.fromkeys((_LOOPBACK, address or _LOOPBACK)):
            if await ports.accepts_connections(host, self._spec.port):
                return True
        return False

    async def _until_listening(self) -> None:
        """Return once the port accepts connections, because frameworks run their start-up hooks before they listen."""
        warn_at = self._requests.clock.now() + _STARTUP_WAIT_S
        while not self._finished.is_set() and not await self._is_listening():
            if self._requests.clock.now() > warn_at:
                warn_at = math.inf
                problem = f"{self._spec.service} is not registered yet: nothing listens on its port {self._spec.port}"
                log.warning("%s", problem)
                self._state.fail_without_warning(problem)
            await asyncio.sleep(_POLL_S)

    async def _register_listening(self, *, once: bool = False) -> None:
        if not self._finished.is_set():
            self._is_port_foreign = self._worker is not None and await self._worker.is_port_foreign()
            await self._find_source(once=once)
            await self._choose_address()
            await self._warn_if_unreachable()
            await self._readiness.update()
        if not self._finished.is_set():  # The program may have left meanwhile.
            stopping.come_first()  # a listening server has installed its signal handlers
            await self._register(self._spec.ttl, once=once)

    async def _warn_if_unreachable(self) -> None:
        """Warn once. This is no reason to stay unregistered, because a proxy or NAT may forward to loopback."""
        if self._is_binding_checked or not self._address or self._address == _LOOPBACK:
            return
        self._is_binding_checked = True
        if await run_blocking(ports.is_hidden_from, self._address, self._spec.port):
            log.warning(
                "%s is registered at %s, but port %d listens only on loopback, so callers may not reach it. "
                "Let the server listen on that address or on 0.0.0.0.",
                self._spec.service,
                self._address,
                self._spec.port,
            )

    async def _register(self, ttl_s: float, *, once: bool = False) -> None:
        body = json.dumps(self._definition(ttl_s)).encode()
        request = RegistryRequest("PUT", "/v1/agent/service/register", body=body)
        maybe_registered_before = self._maybe_registered
        # Set before the request, which may take effect even if it is cancelled or its outcome is unknown.
        self._maybe_registered = True
        try:
            await self._requests.send(request, self._timeout_s, once=once)
        except (Refused, Unavailable):  # Both mean that nothing was written.
            self._maybe_registered = maybe_registered_before
            raise
        self.registered = True
        log.debug("registered %s", self.id)
        await self._beat()  # a record from a previous run may still have its old status

    async def _beat(self) -> None:
        """Renew the TTL. A rejection triggers a new registration; an unreachable node does not."""
        problem = self._readiness.problem
        path = f"/v1/agent/check/{'fail' if problem else 'pass'}/service:{self.id}"
        request = RegistryRequest("PUT", path, {"note": problem or None}, accept=(200, 404))
        try:
            reply = await self._requests.send(request, min(self._timeout_s, self._interval_s))
        except Refused:
            self.registered = False
            raise
        self.registered = reply.status == 200
        if self.registered:
            self._state.confirm()
        else:
            log.info("The registry has lost %s, so it is registered again.", self.id)

    def _definition(self, ttl_s: float) -> dict[str, Any]:
        spec = self._spec
        check = {
            "CheckID": f"service:{self.id}",
            "Name": "heartbeat",
            "TTL": f"{ttl_s:.15g}s",  # The nodes reject an exponent, as in 1e+06s.
            "Status": self._readiness.status,
            "DeregisterCriticalServiceAfter": _DEREGISTER_AFTER,
        }
        return {
            "Name": spec.service,
            "ID": self.id,
            "Address": self._address if self._choice is None else self._choice.address,
            "Port": spec.port,
            "Tags": list(spec.tags),
            "Meta": dict(spec.meta),
            "Weights": {"Passing": int(spec.weight), "Warning": 1},
            "Check": check,
        }

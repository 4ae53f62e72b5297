"""Simulated clients, which make sequential calls through the real registry of a random host."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from hashlib import sha256
from typing import Any

from raftreg.checkers.history import ObservedRead, Operation, WatchedRead
from raftreg.errors import NotApplied, OutcomeUnknown, Refused
from raftreg.model import Check, Node, Service, Session
from raftreg.registry import ReadOptions, Registry
from raftreg.registry.read_cache import ReadMode
from raftreg.sim.host import TIMEOUT_S, HostGroup, SimulatedHost
from raftreg.sim.invariants import WATCHED_KEYS
from raftreg.sim.progress import in_time
from raftreg.state.commands import (
    Command,
    Deregister,
    KVDelete,
    KVLock,
    KVSet,
    KVUnlock,
    Register,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    SessionCreate,
    SessionDestroy,
)
from raftreg.state.queries import KVGet, KVList, ServiceHealth

# --- Clients that compete for one lock, each with its own session

LOCK = "lock"
NODE = "lockers"
HOLD_S = 0.3
PAUSE_S = 0.5
CALL_TIMEOUT_S = 6.0


class Locker:
    """In a loop: creates a session, tries to acquire the lock, holds it briefly, and releases it."""

    def __init__(self, cluster: HostGroup, number: int) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.chance = cluster.chance.stream("locker", number)
        self.number = number
        self._round = 0
        self._schedule(1.0 + self.chance.random(), self._begin)

    def _schedule(self, seconds: float, step: object, *args: object) -> None:
        self.loop.after(seconds, self._spawn, step, args)

    def _spawn(self, step: object, args: tuple[object, ...]) -> None:
        if self.cluster.busy:
            self.loop.spawn(step(*args))  # type: ignore[operator]  # one of the methods below

    async def _write(self, command: Command) -> object:
        """Write through a random host. Return the result, or None on failure or an unknown outcome.

        Times out, rather than being dropped, if that host crashes.
        """
        host = self.cluster.hosts[self.chance.choice(self.cluster.doors)]
        if not host.up or host.registry is None:
            return None
        future: asyncio.Future[object] = self.loop.create_future()
        self.loop.soon(host.process, self._send, host.registry, command, future)
        self.loop.after(CALL_TIMEOUT_S, _settle, future, None)
        return await future

    def _send(self, registry: Registry, command: Command, future: asyncio.Future[object]) -> None:
        self.loop.spawn(self._call(registry, command, future))

    async def _call(self, registry: Registry, command: Command, future: asyncio.Future[object]) -> None:
        try:
            result = (await in_time(self.cluster, registry, registry.write(command), TIMEOUT_S)).value
        except (NotApplied, OutcomeUnknown, Refused):
            result = None
        self.loop.soon(self.loop.world, _settle, future, result)

    async def _begin(self) -> None:
        self._round += 1
        session = f"00000000-0000-4000-a000-{self.number:04d}{self._round:08d}"
        await self._write(Register(NODE, Node(NODE, "", "10.0.0.9")))
        await self._write(SessionCreate(Session(session, NODE)))
        for _ in range(5):
            if await self._write(KVLock(LOCK, session.encode(), 0, session)) is True:
                self.cluster.checks.holds(session)
                self._schedule(self.chance.random() * HOLD_S, self._end, session)
                return
        self._schedule(0.0, self._end, session)

    async def _end(self, session: str) -> None:
        """Release the lock. From now on another session may have it, whatever the outcome of this call."""
        self.cluster.checks.held.discard(session)
        if self.chance.random() < 0.5:
            await self._write(KVUnlock(LOCK, b"", 0, session))
        await self._write(SessionDestroy(session))
        self._schedule(self.chance.random() * PAUSE_S, self._begin)


def _settle(future: asyncio.Future[object], result: object) -> None:
    if not future.done():
        future.set_result(result)


REGISTERS = ("r0", "r1", "r2", "r3")
WATCH_S = 2.0
LARGE_BYTES = 600  # larger than a log slice in the simulation
LARGE = 0.1  # fraction of ledger writes that are large


class SimulatedClient:
    """A sequential client. After a call times out it takes a new number, like a new process."""

    def __init__(self, cluster: HostGroup, number: int) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.chance = cluster.chance.stream("client", number)
        self.number = number
        self._seen: dict[str, int] = {}  # register -> its last observed index
        self._acked_index = 0  # index of the client's newest acknowledged write
        self._call = 0  # sequence number of the call in flight
        self._count = 0
        self.probing = 0  # extra calls in flight
        kinds: list[tuple[Callable[[SimulatedHost, Registry], Awaitable[None]], int]] = [
            (self._write, 5),
            (self._cas, 3),
            (self._read, 8),
            (self._create_unique_key, 6),
            (self._register, 2),
            (self._delete, 1),
            (self._restore, cluster.profile.restores),
        ]
        self._kinds = [kind for kind, _ in kinds]
        self._weights = [weight for _, weight in kinds]
        self._pause()

    def _pause(self) -> None:
        delay = self.chance.expovariate(1.0 / self.cluster.profile.think_s)
        self.loop.after(delay, self._start_call)

    def _start_call(self) -> None:
        """Start a call on a random host, unless that host is down."""
        cluster = self.cluster
        if not cluster.busy:
            return
        host = cluster.hosts[self.chance.choice(cluster.doors)]
        if not host.up or host.registry is None:
            self._pause()
            return
        work = self.chance.choices(self._kinds, self._weights)[0]
        self._call += 1
        self.loop.soon(host.process, self._begin, work, host, host.registry, self._call)
        self.loop.after(CALL_TIMEOUT_S, self._give_up, self._call)

    def _begin(self, work: Any, host: SimulatedHost, registry: Registry, call: int) -> None:
        self.loop.spawn(self._run_call(work, host, registry, call))

    async def _run_call(self, work: Any, host: SimulatedHost, registry: Registry, call: int) -> None:
        try:
            await work(host, registry)
        finally:
            if call == self._call and host.up:
                self._call += 1
                self._pause()

    def _give_up(self, call: int) -> None:
        if call == self._call:
            self._call += 1
            self.number += 1000
            self._pause()

    def write_now(self, host: SimulatedHost, registry: Registry) -> None:
        """Make an additional write. Its outcome counts only if it is acknowledged."""
        self.loop.spawn(self._create_unique_key(host, registry))

    def read_now(self, registry: Registry, mode: ReadMode) -> None:
        self.probing += 1
        self.loop.spawn(self._checked_read(registry, KVGet(REGISTERS[0]), mode)).add_done_callback(
            self._on_probe_done
        )

    def overwrite_now(self, host: SimulatedHost, registry: Registry) -> None:
        """Make an additional write to a key that no other call uses."""
        self.probing += 1
        work = self._change(host, registry, "probe", "probe", None, KVSet("probe", self._value()))
        self.loop.spawn(work).add_done_callback(self._on_probe_done)

    def _on_probe_done(self, _: object) -> None:
        self.probing -= 1

    # -- calls --
    async def _change(
        self, host: SimulatedHost, registry: Registry, kind: str, key: str, argument: object, command: Command
    ) -> Any:
        """Write, and record the outcome in the history. Return the result, or None on an error."""
        cluster = self.cluster
        call = Operation(
            client=self.number,
            kind=kind,
            key=key,
            argument=argument,
            result=None,
            invoked_s=self.loop.now,
            returned_s=None,
            ok=None,
        )
        slot = cluster.open_call(call)
        try:
            written = await in_time(cluster, registry, registry.write(command), TIMEOUT_S)
        except NotApplied:
            cluster.close_call(slot, replace(call, returned_s=self.loop.now, ok=False))
            return None
        except (OutcomeUnknown, Refused):
            # The call stays open, so the checker allows it to take effect at any later time, or never.
            return None
        result: object = written.index
        if kind == "cas":
            result = (True, written.index) if written.value else (False, None)
        cluster.acknowledged += 1
        self._acked_index = max(self._acked_index, written.index)
        if cluster.trapped == host.name:
            # A fault has waited for this moment: the write must survive a crash just after its acknowledgement.
            cluster.trapped = None
            self.loop.after(self.chance.random() * 0.0006, host.crash)
            self.loop.after(0.6, host.start)
        cluster.checks.acked_index = max(cluster.checks.acked_index, written.index)
        cluster.close_call(slot, replace(call, result=result, returned_s=self.loop.now, ok=True))
        return written

    def _value(self) -> bytes:
        self._count += 1
        return f"{self.number}-{self._count}".encode()

    async def _write(self, host: SimulatedHost, registry: Registry) -> None:
        key = self.chance.choice(REGISTERS)
        value = self._value()
        result = await self._change(host, registry, "write", key, value, KVSet(key, value))
        if result is not None:
            self._seen[key] = result.index

    async def _cas(self, host: SimulatedHost, registry: Registry) -> None:
        key = self.chance.choice(REGISTERS)
        value = self._value()
        expected = self._seen.get(key, 0)
        result = await self._change(
            host, registry, "cas", key, (expected, value), KVSet(key, value, cas=expected)
        )
        if result is not None and result.value:
            self._seen[key] = result.index

    async def _delete(self, host: SimulatedHost, registry: Registry) -> None:
        key = REGISTERS[-1]
        await self._change(host, registry, "delete", key, None, KVDelete(key))

    async def _create_unique_key(self, host: SimulatedHost, registry: Registry) -> None:
        """Create a unique key with CAS. A result of False would mean that the write was applied twice."""
        cluster = self.cluster
        key = f"ledger/{self.number}-{self._count}"
        self._count += 1
        slot = len(cluster.ledger)
        cluster.ledger.append((key, False))
        value = key.encode() + bytes(LARGE_BYTES if self.chance.random() < LARGE else 0)
        result = await self._change(host, registry, "ledger", key, None, KVSet(key, value, cas=0))
        if result is not None:
            if not result.value:
                text = f"{key} already existed when its only write was applied"
                cluster.checks.violated("applied once", text)
            cluster.ledger[slot] = (key, True)

    async def _restore(self, host: SimulatedHost, registry: Registry) -> None:
        """Take a snapshot on one host, and restore the cluster from it."""
        dump = b"".join(registry.state.freeze_archive()())
        number = f"{self.number}-{self._count}"
        self._count += 1
        begin = RestoreBegin(number, registry.state.index)
        commit = RestoreCommit(number, sha256(dump[1:]).hexdigest())
        for step in (begin, RestoreChunk(number, 0, dump[1:]), commit):
            if await self._change(host, registry, "restore", "archive", None, step) is None:
                return

    async def _register(self, host: SimulatedHost, registry: Registry) -> None:
        """Register or deregister a service through any host."""
        node = f"web-{self.chance.randrange(3)}"
        if self.chance.random() < 0.2:
            command: Command = Deregister(node, "web" if self.chance.random() < 0.5 else None)
        else:
            service = Service(node, "web", "web", port=self.chance.randrange(3))
            check = Check(
                node, "alive", "alive", self.chance.choice(("passing", "critical")), service_id="web"
            )
            command = Register(node, Node(node, "", "10.0.0.1"), service, (check,))
        await self._change(host, registry, "register", node, None, command)
        await self._checked_read(registry, ServiceHealth("web"))

    async def _checked_read(self, registry: Registry, query: Any, mode: ReadMode = "default") -> None:
        """Make a read, and check that it reflects every acknowledged write."""
        needed = self.cluster.checks.acked_index
        try:
            await in_time(self.cluster, registry, registry.read(query, ReadOptions(mode)), TIMEOUT_S)
        except NotApplied:
            return
        self._check_fresh(registry, needed, mode)

    def _check_fresh(self, registry: Registry, needed: int, mode: str) -> None:
        self.cluster.reads += 1
        if registry.state.index < needed:
            at = registry.state.index
            text = f"{registry.node_name} answers a {mode} read at {at}; {needed} was acknowledged"
            self.cluster.checks.violated("stale read", text)

    def _check_own_writes(self, registry: Registry, least: int) -> None:
        """Check that a stale read with `min_index` sees that write, on any node."""
        if registry.state.index < least:
            text = f"{registry.node_name} answers at {registry.state.index} where {least} was asked for"
            self.cluster.checks.violated("own writes", text)

    async def _read(self, host: SimulatedHost, registry: Registry) -> None:
        key = self.chance.choice(REGISTERS)
        mode = self.chance.choice(("default", "default", "consistent", "stale"))
        cluster = self.cluster
        number = self.number
        invoked = self.loop.now
        needed = cluster.checks.acked_index
        process = host.process
        least = self._acked_index if mode == "stale" and self.chance.random() < 0.5 else 0
        try:
            options = ReadOptions(mode=mode, min_index=least)  # type: ignore[arg-type]  # one of three
            read_result = await in_time(cluster, registry, registry.read(KVGet(key), options), TIMEOUT_S)
        except (NotApplied, Refused):
            return
        entry = read_result.value
        now = self.loop.now
        result = None if entry is None else (entry.value, entry.modify_index)
        if mode == "stale":
            self._check_own_writes(registry, least)
            place = f"{process.name}/{process.number}"  # A restarted process goes back to its snapshot.
            cluster.sightings.append(ObservedRead(place, key, read_result.index, result, invoked, now))
            return
        self._check_fresh(registry, needed, mode)
        if entry is not None:
            self._seen[key] = entry.modify_index
        slot = cluster.open_call(Operation(number, "read", key, None, result, invoked, now, True))
        cluster.close_call(slot, cluster.operations[slot])
        cluster.sightings.append(ObservedRead(process.name, key, read_result.index, result, invoked, now))


class Watcher:
    """Makes blocking queries on random hosts."""

    def __init__(self, cluster: HostGroup, number: int) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.chance = cluster.chance.stream("watcher", number)
        self._next()

    def _next(self) -> None:
        self.loop.after(self.chance.uniform(0.1, 0.6), self._start_call)

    def _start_call(self) -> None:
        cluster = self.cluster
        if not cluster.busy:
            return
        host = cluster.hosts[self.chance.choice(cluster.doors)]
        self._next()
        if host.up and host.registry is not None:
            self.loop.soon(host.process, self._begin, host, host.registry)

    def _begin(self, host: SimulatedHost, registry: Registry) -> None:
        work = self._watch if self.chance.random() < 0.7 else self._watch_prefix
        self.loop.spawn(work(host, registry))

    async def _watch(self, host: SimulatedHost, registry: Registry) -> None:
        """Make stale blocking queries, which must return as soon as the local value changes."""
        key = self.chance.choice(WATCHED_KEYS)
        process = f"{host.name}/{host.process.number}"
        first = registry.local(KVGet(key))
        if first.value is None or not registry.standing.has_caught_up:
            return
        after = first.index
        for _ in range(3):
            invoked = self.loop.now
            reading = registry.read(KVGet(key), ReadOptions("stale", after, WATCH_S))
            result = await in_time(self.cluster, registry, reading, WATCH_S)
            if host.stopping or result.value is None:
                return
            watch = WatchedRead(
                process, key, after, WATCH_S, result.index, result.value.value, invoked, self.loop.now
            )
            self.cluster.watches.append(watch)
            after = max(after, result.index)

    async def _watch_prefix(self, host: SimulatedHost, registry: Registry) -> None:
        """Make a blocking query with default consistency.

        Its result must reflect the writes that were acknowledged before it began.
        """
        needed = self.cluster.checks.acked_index
        index = registry.local(KVList("ledger/")).index
        try:
            reading = registry.read(KVList("ledger/"), ReadOptions("default", index, WATCH_S))
            result = await in_time(self.cluster, registry, reading, TIMEOUT_S + WATCH_S + TIMEOUT_S)
        except (NotApplied, asyncio.CancelledError):
            return
        if not host.stopping and result.index < index:
            text = f"{host.name} answers index {result.index} after {index}"
            self.cluster.checks.violated("steps back", text)
        if not host.stopping:
            self.cluster.reads += 1
            if registry.state.index < needed:
                text = (
                    f"{host.name} ends a blocking read at {registry.state.index}; {needed} was acknowledged"
                )
                self.cluster.checks.violated("stale blocking read", text)

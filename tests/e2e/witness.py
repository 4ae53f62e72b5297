"""A checked workload: monotonic registers, written and read on every node during faults.

Writers increment registers and create a key for each step. Both are compare-and-set where possible, so a write that is
applied twice is detected. Default and consistent reads on every node must return at least what was acknowledged, or
read by anyone, before they began.
"""

import asyncio
import base64
import itertools
import statistics
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import aiohttp

from tests.e2e.cluster import Cluster, Node, Reply, wait_until
from tests.failures import safety_check

MODES = ("", "consistent")
REQUEST_TIMEOUT_S = 1.5  # a paused node does not respond, so the client fails over
PATIENCE_S = 90.0  # longer than the nodes' own timeouts
PAUSE_S = 0.01
WRITE_EVERY_S = 0.005  # in an open loop
EXCUSED_S = 5.0  # for so long after the end of a node a client may find that a connection to it is gone
STOPPED = "the readers and writers were stopped"  # by Ctrl-C; the scenario must then stop too


@dataclass(slots=True)
class Witness:
    """Writers and readers, and what they saw. By default each node has its own, and they retry after any failure.

    Attributes:
        ports: Those of the current members.
        writers: The number of registers; by default one per port.
        is_strict: Clients fail over only if a connection breaks. An error status or a timeout is a violation,
            except that a node may reject stale reads between its restart and `returns`.
        is_open_loop: A write starts every few milliseconds, and all requests go to the members in turn. A broken
            connection is a violation unless the scenario has announced it with `ends` or `leaves`.
    """

    ports: list[int]
    writers: int = 0
    modes: tuple[str, ...] = MODES
    is_strict: bool = False
    is_open_loop: bool = False
    name: str = field(default_factory=lambda: uuid.uuid4().hex)  # separates several witnesses in one cluster
    acknowledged: dict[str, int] = field(default_factory=dict)  # key -> value
    floors: dict[str, int] = field(default_factory=dict)  # register -> greatest value acknowledged or read
    acks_at: list[float] = field(default_factory=list)  # time.monotonic()
    latencies: list[tuple[float, float]] = field(default_factory=list)  # the start and duration of each write
    violations: list[str] = field(default_factory=list)
    reads: Counter[tuple[int, str]] = field(default_factory=Counter)  # completed reads, by port and mode
    failures: Counter[str] = field(default_factory=Counter)  # error statuses and broken connections
    index: int = 0  # greatest X-Consul-Index of an acknowledged write
    stopping: bool = False
    is_aborted: bool = False  # stopping after an error or Ctrl-C, so pending writes are abandoned
    _indexes: dict[str, int] = field(default_factory=dict)  # key -> index of its last write
    _ended: dict[int, float] = field(default_factory=dict)  # port -> until when its node was down
    _busy: set[str] = field(default_factory=set)  # registers with a pending write
    _in_flight: Counter[int] = field(default_factory=Counter)  # by port
    _lock: threading.Lock = field(default_factory=threading.Lock)  # held to change or to choose from `ports`

    @property
    def registers(self) -> str:
        """The prefix of the registers."""
        return f"{self.name}/register/"

    @property
    def steps(self) -> str:
        """The prefix of the keys that are written once."""
        return f"{self.name}/step/"

    def longest_gap_s(self, since: float, until: float) -> float:
        """The longest time without an acknowledged write between two moments."""
        inside = [since, *sorted(moment for moment in self.acks_at if since <= moment <= until), until]
        return max(after - before for before, after in itertools.pairwise(inside))

    def p99_s(self, since: float, until: float) -> float:
        """The 99th percentile latency of the writes that began between two moments; 0 without any."""
        inside = [took_s for began, took_s in self.latencies if since <= began <= until]
        return statistics.quantiles(inside, n=100)[98] if len(inside) > 1 else 0.0

    async def watch(self, work: Callable[[], None]) -> None:
        """Run `work` in a thread, with writers and readers around it."""
        self.writers = self.writers or len(self.ports)
        timeout = aiohttp.ClientTimeout(total=PATIENCE_S if self.is_strict else REQUEST_TIMEOUT_S)
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=timeout) as session:
            for number in range(self.writers):
                await self._increment(session, number, f"{self.registers}{number}")
            clients = [
                self._count_up(session, number) for number in range(self.writers) if not self.is_open_loop
            ]
            clients += [self._write_steadily(session)] if self.is_open_loop else []
            turns = range(1 if self.is_open_loop else len(self.ports))
            clients += [self._read_on(session, turn, mode) for turn in turns for mode in self.modes]
            running = [asyncio.ensure_future(client) for client in clients]
            try:
                await asyncio.to_thread(work)
            except BaseException:
                self.is_aborted = True
                raise
            finally:
                self.stopping = True
                ended = await asyncio.gather(*running, return_exceptions=True)
        for error in ended:
            if error is not None:
                raise error

    # Notifications from the scenario.

    def comes(self, node: Node) -> None:
        """A member takes requests from now on."""
        assert not self.stopping, STOPPED
        with self._lock:
            self.ports.append(node.http)

    def leaves(self, port: int) -> None:
        """Stop sending requests to a member that is about to be removed, and wait for those in flight."""
        assert not self.stopping, STOPPED
        with self._lock:
            self.ports.remove(port)
        wait_until(f"{port} has responded", lambda: not self._in_flight[port], PATIENCE_S)

    def ends(self, node: Node) -> None:
        """A member is about to be killed; clients do not know."""
        self._ended[node.http] = float("inf")

    def returns(self, node: Node) -> None:
        self._ended[node.http] = time.monotonic()

    # Requests.

    @contextmanager
    def _choose(self, turn: int) -> Iterator[int]:
        """Choose a member for one request. `leaves` waits until the block ends."""
        with self._lock:
            port = self.ports[turn % len(self.ports)]
            self._in_flight[port] += 1
        try:
            yield port
        finally:
            self._in_flight[port] -= 1

    async def _send(self, session, port: int, method: str, target: str, **options) -> Reply | None:
        """Send one request. Return None after a failure, which may be a violation."""
        began, url = time.monotonic(), f"http://127.0.0.1:{port}/v1/kv/{target}"
        try:
            async with session.request(method, url, **options) as response:
                reply = Reply(response.status, response.headers, await response.read())
            if reply.status == 200 or (method, reply.status) == ("GET", 404):
                return reply
            kind, text = str(reply.status), reply.text.strip()
            # A restarted node waits only briefly to catch up, then rejects a stale read instead of serving old data.
            was_starting = began <= self._ended.get(port, float("-inf"))
            is_excused = was_starting and target.endswith("&stale") and text == "No cluster leader"
        except (aiohttp.ClientError, TimeoutError) as error:
            kind, text = type(error).__name__, str(error)
            was_down = self._ended.get(port, float("-inf")) >= began - EXCUSED_S or port not in self.ports
            is_excused = not isinstance(error, TimeoutError) and (was_down or not self.is_open_loop)
        self.failures[f"{method} {kind}"] += 1
        if self.is_strict and not is_excused:
            self.violations.append(f"{method} {url}: {kind} {text}, after {time.monotonic() - began:.2f} s")
        return None

    async def _count_up(self, session, number: int) -> None:
        """Write sequentially. A strict client stays with the node that it failed over to."""
        turn, register = number, f"{self.registers}{number}"
        while not self.stopping and not (self.is_strict and self.violations):
            turn = await self._increment(session, turn if self.is_strict else number, register)
            if self.is_aborted:
                # The increment may have been abandoned, and the key of the previous step exists already.
                break
            value = self.acknowledged[register]
            await self._write(
                session, turn if self.is_strict else number, f"{self.steps}{number}/{value:07}", value
            )

    async def _write_steadily(self, session) -> None:
        tasks, due = set(), time.monotonic()
        for number in itertools.takewhile(lambda _: not self.stopping, itertools.count()):
            task = asyncio.create_task(self._write_one(session, number))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
            due = max(due + WRITE_EVERY_S, time.monotonic() - 0.1)  # Do not catch up on a long backlog.
            await asyncio.sleep(max(0.0, due - time.monotonic()))
        await asyncio.gather(*tasks)

    async def _write_one(self, session, number: int) -> None:
        """Increment a register, or write a unique key: alternately, and whenever the previous write is pending."""
        register = f"{self.registers}{number // 2 % self.writers}"
        try:
            if number % 2 or register in self._busy:
                await self._write(session, number, f"{self.steps}{number:07}", number)
            else:
                await self._increment(session, number, register)
        except Exception as error:
            self.violations.append(f"a write: {type(error).__name__} {error}")

    async def _increment(self, session, turn: int, register: str) -> int:
        self._busy.add(register)
        try:
            return await self._write(session, turn, register, self.acknowledged.get(register, 0) + 1)
        finally:
            self._busy.discard(register)

    async def _write(self, session, turn: int, key: str, value: int) -> int:
        """Perform one write, resending it to the next node as needed. Return the turn of the last attempt."""
        headers, began = {"Idempotency-Key": str(uuid.uuid4())}, time.monotonic()
        target = f"{key}?cas={self._indexes.get(key, 0)}"
        while not (self.is_strict and self.violations):
            with self._choose(turn) as port:
                reply = await self._send(session, port, "PUT", target, data=str(value), headers=headers)
            if reply is not None:
                self._wrote(key, value, reply, began)
                break
            if self.is_aborted:
                # After Ctrl-C there may be no node left to take the write.
                break
            if time.monotonic() > began + PATIENCE_S:
                self.violations.append(f"{key}: nobody took it within {PATIENCE_S:g} s")
                break
            turn += 1
            await asyncio.sleep(PAUSE_S)
        return turn

    def _wrote(self, key: str, value: int, reply: Reply, began: float) -> None:
        self.acks_at.append(time.monotonic())
        self.latencies.append((began, time.monotonic() - began))
        if reply.text.strip() != "true":
            self.violations.append(f"{key} = {value}: got {reply.text.strip()}, so it was applied before")
        self.acknowledged[key] = value
        self._indexes[key] = int(reply.headers["X-Consul-Index"])
        self.index = max(self.index, self._indexes[key])
        if key.startswith(self.registers):
            self.floors[key] = max(value, self.floors.get(key, 0))

    async def _read_on(self, session, turn: int, mode: str) -> None:
        """Read the registers again and again. Unless reads are stale, values and indexes must never decrease."""
        indexes: Counter[int] = Counter()
        while not self.stopping:
            floors = {} if mode == "stale" else dict(self.floors)
            with self._choose(turn) as port:
                reply = await self._send(session, port, "GET", f"{self.registers}?recurse&{mode}")
            if reply is not None:
                who, index, values = (
                    f"{port} {mode or 'default'}",
                    int(reply.headers["X-Consul-Index"]),
                    _values(reply),
                )
                for key, floor in floors.items():
                    if values.get(key, 0) < floor:
                        self.violations.append(
                            f"{who}: {key} is {values.get(key)}, but {floor} was there before"
                        )
                if index < indexes[port] and mode != "stale":
                    self.violations.append(f"{who}: index {index} after {indexes[port]}")
                indexes[port] = max(indexes[port], index)
                self.floors |= {key: max(value, self.floors.get(key, 0)) for key, value in values.items()}
                self.reads[port, mode] += 1
            turn += self.is_open_loop
            await asyncio.sleep(PAUSE_S if reply is None or self.is_open_loop else 0.002)

    # Afterwards.

    def check_violations(self) -> None:
        assert not self.violations, f"{len(self.violations)} violations, the first: {self.violations[:5]}"

    @safety_check()
    def check(self, cluster: Cluster) -> None:
        """AssertionError unless no reader saw anything stale and every running node holds what was acknowledged."""
        self.check_violations()
        for node in cluster.running():
            lost = self.lost_on(node)
            assert {} == lost, f"{node.name} lost {len(lost)} of {len(self.acknowledged)}"
        wait_until("equal digests", lambda: equal_digests(cluster))

    def held_by(self, node: Node) -> dict[str, int]:
        """The keys of this witness in the node's own copy, once it has applied the last acknowledged write."""
        return _values(node.get(f"/v1/kv/{self.name}/?recurse&stale&min-index={self.index}"))

    def lost_on(self, node: Node) -> dict[str, int | None]:
        """What was acknowledged and is not there, with what the node holds instead."""
        found = self.held_by(node)
        # A register may be ahead by one write whose response was lost.
        return {
            key: found.get(key)
            for key, value in self.acknowledged.items()
            if found.get(key, 0) < value or (key.startswith(self.steps) and found[key] > value)
        }


def _values(reply: Reply) -> dict[str, int]:
    rows = reply.json() if reply.status == 200 else []
    return {row["Key"]: int(base64.b64decode(row["Value"])) for row in rows}


def equal_digests(cluster: Cluster) -> bool:
    """Whether all running nodes have applied the same number of commands and hold the same bytes."""
    states = {
        (status["StateIndex"], status["StateDigest"])
        for status in (node.status("?digest") for node in cluster.running())
    }
    return len(states) == 1


def witnessed(cluster: Cluster, work: Callable[[Witness], None], nodes=None, **options) -> Witness:
    """Run an action under load at these nodes, by default all, and check for lost writes and stale reads."""
    witness = Witness([node.http for node in nodes or cluster.nodes.values()], **options)
    try:
        asyncio.run(witness.watch(lambda: work(witness)))
    except Exception:
        # A violation stops strict writers, so the action sees only a missed deadline, which would be retried.
        witness.check_violations()
        raise
    witness.check(cluster)
    return witness


# Only writers, which must see no error from a node that runs.
under_writes = partial(witnessed, writers=2, modes=(), is_strict=True)


def under_traffic(cluster: Cluster, work: Callable[[Witness], None]) -> Witness:
    """Like `witnessed`, with a steady load on the running nodes, whose clients must see no error."""
    options = {"writers": 8, "modes": (*MODES, "stale"), "is_strict": True, "is_open_loop": True}
    return witnessed(cluster, work, cluster.running(), **options)


def acks_again(witness: Witness, timeout_s: float = 30.0, count: int = 1) -> None:
    """Wait until that many new writes are acknowledged."""
    enough = len(witness.acks_at) + count
    wait_until("an acknowledged write", lambda: witness.stopping or len(witness.acks_at) >= enough, timeout_s)
    assert not witness.stopping, STOPPED


def reads_again(witness: Witness, nodes: list[Node], timeout_s: float = 30.0) -> None:
    """Wait until each of these nodes has served a new read in each mode."""
    known = witness.reads.copy()
    for port, mode in ((node.http, mode) for node in nodes for mode in MODES):
        # Two, because a read in flight may have begun earlier.
        wait_until(
            f"{mode or 'default'} reads at {port}",
            partial(_has_read, witness, port, mode, known[port, mode] + 2),
            timeout_s,
        )


def _has_read(witness: Witness, port: int, mode: str, count: int) -> bool:
    assert not witness.stopping, STOPPED
    return witness.reads[port, mode] >= count

"""A client of the cluster under test. It makes one call at a time, to any node, and records each with its outcome."""

import asyncio
import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from raftreg.addresses import Address
from raftreg.checkers.chance import Stream
from raftreg.checkers.history import Operation
from raftreg.clock import Clock
from raftreg.tls.client import ClientTls
from raftreg.verify.exchange import NodeAnswer, NodeConnection, NotSent, Unanswered
from raftreg.verify.record import RecordedCall, RunRecord

# Statuses of a definite answer: done, refused by a condition, or absent.
ANSWERS = (200, 404, 409)
NOTHING_HAPPENED = "No cluster leader"  # a node that was removed adds more text
REFUSED_S = 0.1  # pause after a refused connection, which leaves the processor to nodes that start
MOVES_SHARE = 0.02  # share of calls before which a client changes its node without need


@dataclass(frozen=True, slots=True)
class CallEnd:
    """The end of one call. `ok` is as in `Operation`; `answer` is set if it is True."""

    client: int
    node: str
    life: str
    invoked_s: float
    returned_s: float
    ok: bool | None
    answer: NodeAnswer | None

    def operation(self, kind: str, key: str, argument: object = None, result: object = None) -> Operation:
        """Return the call as a part of a history."""
        end = None if self.ok is None else self.returned_s
        return Operation(self.client, kind, key, argument, result, self.invoked_s, end, self.ok)


@dataclass(slots=True)
class SharedRun:
    """The values that all clients of a run share.

    `lives` counts the processes of each node so far, because a new process may have lost what the last one knew.
    """

    nodes: Mapping[str, Address]
    clock: Clock
    record: RunRecord
    timeout_s: float
    prefix: str  # begins every name that the run makes
    token: str = field(default="", repr=False)  # sent with every request
    tls: ClientTls | None = None
    is_raftreg: bool = True
    lives: dict[str, int] = field(default_factory=dict)
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    is_own: bool = False  # whether the run started the cluster, and may change its settings

    def connect(self, node: str, timeout_s: float) -> NodeConnection:
        """Return a new connection to a node, which connects when needed."""
        return NodeConnection(self.nodes[node], timeout_s, self.token, self.tls)

    def life(self, node: str) -> str:
        """Return the name of the node with the number of its process."""
        return f"{node}/{self.lives.get(node, 1)}"

    def ended(self, node: str) -> None:
        """Count a process that ended, or that is about to be ended."""
        self.lives[node] = self.lives.get(node, 1) + 1


class Caller:
    """One client. After a call with an unknown outcome it continues under another number, like a new process."""

    def __init__(self, world: SharedRun, workload: str, chance: Stream, period_s: float = 0.0) -> None:
        """`period_s` is the least time from the beginning of one call to that of the next."""
        self.world, self.workload, self.chance = world, workload, chance
        self._period_s, self._next_s = period_s, world.clock.now() + period_s * chance.random()
        self.number = next(world.numbers)
        self._counts = itertools.count(1)
        self._move()
        self._connections = {node: world.connect(node, world.timeout_s) for node in world.nodes}

    def close(self) -> None:
        """Close all connections."""
        for connection in self._connections.values():
            connection.close()

    def value(self) -> str:
        """Return a text that no other call writes."""
        return f"{self.number}.{next(self._counts)}"

    def _choose_node(self) -> str:
        """Return the client's present node.

        If all clients called every node, one silent node would soon block all of them.
        """
        if self.chance.random() < MOVES_SHARE:
            self._move()
        return self._node

    def _move(self) -> None:
        self._node = self.chance.choice(list(self.world.nodes))

    async def read(self, path: str, node: str | None = None) -> CallEnd:
        """Send a GET request. If it gets no answer, its outcome does not matter."""
        return await self._call("GET", path, b"", node, is_write=False)

    async def ask(self, method: str, path: str, body: bytes) -> CallEnd:
        """Send a read with another method than GET."""
        return await self._call(method, path, body, None, is_write=False)

    async def write(self, method: str, path: str, body: bytes = b"", node: str | None = None) -> CallEnd:
        """Send a request that changes something."""
        return await self._call(method, path, body, node, is_write=True)

    async def _rest(self) -> None:
        """Wait for the client's next turn. Missed turns are not made up."""
        now = self.world.clock.now()
        if now < self._next_s:
            await asyncio.sleep(self._next_s - now)
        self._next_s = max(now, self._next_s) + self._period_s

    async def _call(
        self, method: str, path: str, body: bytes, node: str | None, *, is_write: bool
    ) -> CallEnd:
        await self._rest()
        world, node = self.world, node or self._choose_node()
        life, client, invoked = world.life(node), self.number, world.clock.now()
        answer: NodeAnswer | None = None
        ok: bool | None
        try:
            answer = await self._connections[node].request(method, path, body)
            ok = _outcome(answer)
        except NotSent:
            ok = False
            self._next_s = max(self._next_s, world.clock.now() + REFUSED_S)
        except Unanswered:
            ok = None
        returned = world.clock.now()
        if answer is None:
            self._move()
        world.record.calls.append(RecordedCall(self.workload, node, is_write, invoked, returned, ok))
        if ok is None and is_write:
            world.record.unknown += 1
            self.number = next(world.numbers)
        return CallEnd(client, node, life, invoked, returned, ok, answer if ok else None)


def _outcome(answer: NodeAnswer) -> bool | None:
    """Return True for an answered call, False for a refused one that changed nothing, None for an unknown outcome."""
    if answer.status in ANSWERS:
        return True
    refused = 400 <= answer.status < 500 or answer.status == 503 or answer.text.startswith(NOTHING_HAPPENED)
    return False if refused else None

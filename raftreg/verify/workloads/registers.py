"""Registers: all clients write and compare-and-set a few keys at a time, and read them in every mode."""

import base64
import itertools
import json
from collections import defaultdict
from collections.abc import Hashable

from raftreg.checkers.history import ObservedRead, Operation
from raftreg.verify.client import CallOutcome, RecordingClient, SharedRun
from raftreg.verify.history import Verdict, empty, failed, passed
from raftreg.verify.staleness import Staleness, measure
from raftreg.verify.workloads.base import FRESH_MODES, Workload, linear_verdict, parameters

ACTIVE_KEYS = 4
CALLS_PER_KEY = 300  # keys are rotated because long histories are expensive to check
KINDS = ("write", "cas", "default", "consistent", "stale", "own")
WEIGHTS = (5, 5, 5, 4, 3, 2)
Seen = tuple[str, int] | None


def observed_value(reply: CallOutcome) -> Seen:
    """Return the value and ModifyIndex from a completed read, or None if the key does not exist."""
    assert reply.answer is not None
    if reply.answer.status != 200:
        return None
    (entry,) = json.loads(reply.answer.body)
    return base64.b64decode(entry["Value"] or "").decode(), int(entry["ModifyIndex"])


class Registers(Workload):
    """Records one history per consistency mode, over the same writes."""

    name = "registers"
    share = 5

    def __init__(self, world: SharedRun) -> None:
        super().__init__(world)
        self._calls = itertools.count()
        self._seen: defaultdict[tuple[int, str], int] = defaultdict(int)  # by client and key: last index
        self.changes: list[Operation] = []
        self.reads: dict[str, list[Operation]] = {mode: [] for mode in (*FRESH_MODES, "stale")}
        self.sightings: list[ObservedRead] = []
        # Reads with min-index, and the index of the client's own write.
        self.own: list[tuple[Operation, int]] = []

    def _key(self, caller: RecordingClient) -> str:
        generation = next(self._calls) // (ACTIVE_KEYS * CALLS_PER_KEY)
        return f"register/{generation}-{caller.chance.randrange(ACTIVE_KEYS)}"

    def _path(self, key: str) -> str:
        return f"/v1/kv/{self.world.prefix}/{key}"

    async def step(self, caller: RecordingClient) -> None:
        key = self._key(caller)
        kind = caller.chance.choices(KINDS, WEIGHTS)[0]
        if kind == "write":
            await self._write(caller, key)
        elif kind == "cas":
            await self._cas(caller, key)
        elif kind == "own":
            await self._read_own(caller, key)
        elif kind == "stale":
            if caller.chance.random() < 0.5:
                # Read right after a write, when replication lag is visible.
                await self._write(caller, key)
            await self._read(caller, key, kind, self._some_node(caller))
        else:
            await self._read(caller, key, kind)

    async def read_stale(self, caller: RecordingClient, node: str) -> None:
        """Read one of the keys from this node's local state."""
        await self._read(caller, self._key(caller), "stale", node)

    async def finish(self, caller: RecordingClient) -> None:
        """Read the latest keys on every node, in the default and consistent modes."""
        generation = next(self._calls) // (ACTIVE_KEYS * CALLS_PER_KEY)
        for number, node, mode in itertools.product(range(ACTIVE_KEYS), self.world.nodes, FRESH_MODES):
            key = f"register/{generation}-{number}"
            await self._read(caller, key, mode, node)

    async def _write(self, caller: RecordingClient, key: str) -> int | None:
        value = caller.value()
        reply = await caller.write("PUT", self._path(key), value.encode())
        index = self._write_index(reply)
        self.changes.append(reply.operation("write", key, value, index))
        return index

    async def _cas(self, caller: RecordingClient, key: str) -> None:
        expected = self._seen[caller.number, key]
        value = caller.value()
        reply = await caller.write("PUT", f"{self._path(key)}?cas={expected}", value.encode())
        done = reply.answer is not None and reply.answer.text == "true"
        result = (done, self._write_index(reply) if done else None)
        self.changes.append(reply.operation("cas", key, (expected, value), result))

    def _write_index(self, reply: CallOutcome) -> int | None:
        """Return the index of a write, which only raftreg includes in its response."""
        return reply.answer.index if reply.answer is not None and self.world.is_raftreg else None

    async def _read(self, caller: RecordingClient, key: str, mode: str, node: str | None = None) -> None:
        client = caller.number
        reply = await caller.read(f"{self._path(key)}{parameters(mode)}", node)
        if reply.answer is None:
            return
        seen = observed_value(reply)
        self.reads[mode].append(reply.operation("read", key, None, seen))
        self._record_read(reply, key, mode, seen)
        if seen is not None:
            self._seen[client, key] = seen[1]

    def _record_read(self, reply: CallOutcome, key: str, mode: str, value: Hashable) -> None:
        assert reply.answer is not None
        # A raftreg node serves every read from its local state. Consul forwards some reads to the leader.
        place = reply.life if self.world.is_raftreg else f"{reply.life} {mode}"
        index = reply.answer.index or 0
        self.sightings.append(ObservedRead(place, key, index, value, reply.invoked_s, reply.returned_s))

    def _some_node(self, caller: RecordingClient) -> str:
        """Return a random node, so that stale reads also reach followers."""
        return caller.chance.choice(list(self.world.nodes))

    async def _read_own(self, caller: RecordingClient, key: str) -> None:
        """Write, then read the value back from a random node with min-index."""
        index = await self._write(caller, key)
        if index is None:
            return
        reply = await caller.read(f"{self._path(key)}?stale&min-index={index}", self._some_node(caller))
        if reply.answer is not None:
            seen = observed_value(reply)
            self.own.append((reply.operation("read", key, None, seen), index))
            self._record_read(reply, key, "stale", seen)

    def verdicts(self) -> list[Verdict]:
        """Check linearizability in each mode, and read-your-writes."""
        default = self.changes + self.reads["default"] + self.reads["consistent"]
        found = [
            linear_verdict("registers: ?consistent reads", self.changes + self.reads["consistent"]),
            linear_verdict("registers: default reads", default),
        ]
        return found + ([self._own_verdict()] if self.world.is_raftreg else [])

    def _own_verdict(self) -> Verdict:
        check = "registers: own writes (min-index)"
        for read, index in self.own:
            if not isinstance(read.result, tuple) or read.result[1] < index:
                writes = [each for each in self.changes if each.key == read.key and each.result == index]
                return failed(check, f"a read with min-index {index} returned {read.result}", [*writes, read])
        if not self.own:
            return empty(check, "no such read completed")
        return passed(check, f"{len(self.own):,} reads of a client's own write at any node")

    def staleness(self) -> Staleness:
        """Return the ages of ?stale reads."""
        return measure(self.changes, self.reads)

"""A set: clients create each key once under one prefix, remove some of them, and list the prefix."""

import itertools
import json
import sys
from collections import defaultdict

from raftreg.checkers.history import Operation
from raftreg.verify.client import RecordingClient, SharedRun
from raftreg.verify.history import Verdict, empty, failed, passed
from raftreg.verify.workloads.base import FRESH_MODES, Workload, parameters, set_verdict

KEYS_PER_GROUP = 150
KINDS = ("add", "remove", "read")
WEIGHTS = (6, 1, 3)


class UniqueKeys(Workload):
    """Creates keys by compare-and-set against absence, so a creation that is applied twice fails the second time."""

    name = "set"
    share = 3

    def __init__(self, world: SharedRun) -> None:
        super().__init__(world)
        self._added = itertools.count()
        self._group = 0
        # Group and key, by client.
        self._own_keys: defaultdict[int, list[tuple[str, str]]] = defaultdict(list)
        self.operations: list[Operation] = []
        self.refused: list[Operation] = []  # creations that found their unique key already present

    async def step(self, caller: RecordingClient) -> None:
        """Add a key, remove one, or list a group."""
        kind = caller.chance.choices(KINDS, WEIGHTS)[0]
        if kind == "remove" and self._own_keys[caller.number]:
            await self._remove(caller)
        elif kind == "read":
            # Sometimes read a group that gets no more keys.
            group = self._group if caller.chance.random() < 0.8 else caller.chance.randint(0, self._group)
            await self._list(caller, group, caller.chance.choice(FRESH_MODES))
        else:
            await self._add(caller)

    async def finish(self, caller: RecordingClient) -> None:
        """List every group, on the nodes in round-robin order."""
        nodes = itertools.cycle(self.world.nodes)
        for group in range(self._group + 1):
            await self._list(caller, group, "consistent", next(nodes))

    def _prefix(self, group: int) -> str:
        return f"set/{group}/"

    def _path(self, key: str) -> str:
        return f"/v1/kv/{self.world.prefix}/{key}"

    async def _add(self, caller: RecordingClient) -> None:
        self._group = next(self._added) // KEYS_PER_GROUP
        group = self._prefix(self._group)
        key = caller.value()
        client = caller.number
        reply = await caller.write("PUT", f"{self._path(group + key)}?cas=0", key.encode())
        was_refused = reply.answer is not None and reply.answer.text != "true"
        operation = reply.operation("add", group, key, "refused" if was_refused else None)
        if was_refused:
            self.refused.append(operation)
        elif reply.ok:
            self._own_keys[client].append((group, key))
        self.operations.append(operation)

    async def _remove(self, caller: RecordingClient) -> None:
        group, key = self._own_keys[caller.number].pop(0)
        reply = await caller.write("DELETE", self._path(group + key))
        self.operations.append(reply.operation("remove", group, key))

    async def _list(self, caller: RecordingClient, group: int, mode: str, node: str | None = None) -> None:
        prefix = self._prefix(group)
        reply = await caller.read(f"{self._path(prefix)}{parameters(mode, 'keys')}", node)
        if reply.answer is not None:
            names = json.loads(reply.answer.body) if reply.answer.status == 200 else []
            # Many responses contain the same names, so intern them.
            keys = tuple(sys.intern(name.removeprefix(f"{self.world.prefix}/{prefix}")) for name in names)
            self.operations.append(reply.operation("read", prefix, mode, keys))

    def verdicts(self) -> list[Verdict]:
        """Check that no key is lost, resurrected or created twice."""
        keys_verdict = set_verdict("set: lost and resurrected keys", self.operations, "keys")
        return [keys_verdict, self._write_once_verdict()]

    def _write_once_verdict(self) -> Verdict:
        check = "set: written once"
        adds = [each for each in self.operations if each.kind == "add" and each.known]
        if self.refused:
            text = f"{self.refused[0].argument} was rejected as existing, but no other client creates it"
            return failed(check, text, self.refused[:1])
        if not adds:
            return empty(check, "no creation completed")
        return passed(check, f"{len(adds):,} creations, none applied twice")

"""Injects one fault after another and monitors the nodes. The seed determines the order and durations."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from raftreg.checkers.randomness import RandomStreams, Stream
from raftreg.testing.process import CannotAct
from raftreg.verify.client import NoResponse, NotSent, SharedRun
from raftreg.verify.history import FaultEvent, NodeSample
from raftreg.verify.options import FAULTS
from raftreg.verify.proxies import Pair
from raftreg.verify.target import (
    ADD,
    CUT,
    FILL,
    KILL,
    MEMBERS,
    PAUSE,
    REMOVE,
    REPAIR,
    REPLACE,
    SLOW,
    STOP,
    UNDONE_BY,
    WIPE,
    VerifyTarget,
)

# --- Partition topologies, each a list of directed links to cut

Shape = tuple[str, list[Pair]]
"""A description, and the directions that are cut."""


def between(groups: Sequence[Sequence[str]]) -> list[Pair]:
    """Return both directions between all nodes of different groups."""
    return [(a, b) for one in groups for other in groups if one is not other for a in one for b in other]


def isolated(nodes: Sequence[str], victim: str, chance: Stream) -> Shape:
    others = [node for node in nodes if node != victim]
    return f"{victim} | {' '.join(others)}", between([[victim], others])


def halves(nodes: Sequence[str], victim: str, chance: Stream) -> Shape:
    """Put the victim into the smaller of two groups."""
    others = chance.sample([node for node in nodes if node != victim], len(nodes) - 1)
    size = (len(nodes) - 1) // 2
    minority = sorted([victim, *others[: size - 1]])
    majority = sorted(others[size - 1 :])
    return f"{' '.join(minority)} | {' '.join(majority)}", between([minority, majority])


def bridge(nodes: Sequence[str], victim: str, chance: Stream) -> Shape:
    """Make two groups that are connected through the victim only."""
    others = chance.sample([node for node in nodes if node != victim], len(nodes) - 1)
    half = len(others) // 2
    left = sorted(others[:half])
    right = sorted(others[half:])
    return f"{' '.join(left)} | {' '.join(right)}, both see {victim}", between([left, right])


def ring(nodes: Sequence[str], victim: str, chance: Stream) -> Shape:
    """Connect each node with its two neighbours only. Among three nodes, cut one link."""
    if len(nodes) < 4:
        other = chance.choice([node for node in nodes if node != victim])
        return f"the link {victim} - {other}", between([[victim], [other]])
    order = chance.sample(list(nodes), len(nodes))
    near = {(a, b) for a, b in zip(order, order[1:] + order[:1], strict=True)}
    cut = [(a, b) for a in order for b in order if a != b and (a, b) not in near and (b, a) not in near]
    return f"a ring {' - '.join(order)}", cut


def shattered(nodes: Sequence[str], victim: str, chance: Stream) -> Shape:
    """Isolate every node, so that no majority is left."""
    return f"{' | '.join(nodes)}", between([[node] for node in nodes])


def deaf(nodes: Sequence[str], victim: str, chance: Stream) -> Shape:
    """Cut all links to the victim: it can send but not receive."""
    return f"{victim} cannot receive", [(node, victim) for node in nodes if node != victim]


def dumb(nodes: Sequence[str], victim: str, chance: Stream) -> Shape:
    """Cut all links from the victim: it can receive but not send."""
    return f"{victim} cannot send", [(victim, node) for node in nodes if node != victim]


ShapeMaker = Callable[[Sequence[str], str, Stream], Shape]
PARTITIONS: tuple[ShapeMaker, ...] = (isolated, halves, bridge, ring, shattered)
ONE_WAY: tuple[ShapeMaker, ...] = (deaf, dumb)


# --- Monitoring from outside: roles, terms, unresponsive nodes and crashes

SAMPLE_S = 0.2
SAMPLE_OF_OTHERS_S = 1.0  # /v1/agent/self is a large response
TIMEOUT_S = 0.5
SILENT = "silent"


class Monitor:
    """Polls every node during the load, and records crashes."""

    def __init__(self, world: SharedRun, target: VerifyTarget) -> None:
        self._world = world
        self._target = target
        self._latest: dict[str, NodeSample] = {}
        self._connections = {node: world.connect(node, TIMEOUT_S) for node in world.nodes}

    async def run(self) -> None:
        """Sample until cancelled."""
        try:
            while True:
                await self.look()
                await asyncio.sleep(SAMPLE_S if self._world.is_raftreg else SAMPLE_OF_OTHERS_S)
        finally:
            for connection in self._connections.values():
                connection.close()

    async def look(self) -> None:
        """Sample every node once."""
        for text in self._target.deaths():
            self._world.record.deaths.append(text)
            self._world.ended(text.split(" ", 1)[0])
        for sample in await asyncio.gather(*(self._sample(node) for node in self._world.nodes)):
            self.note(sample)

    def note(self, sample: NodeSample) -> None:
        self._latest[sample.node] = sample
        self._world.record.samples.append(sample)

    @property
    def leader(self) -> str | None:
        """The node that claims to be leader; if several do, the one with the highest term."""
        leaders = [sample for sample in self._latest.values() if sample.role == "leader"]
        return max(leaders, key=lambda sample: sample.term).node if leaders else None

    @property
    def is_calm(self) -> bool:
        """Whether every node responds and there is a leader."""
        silent = [sample for sample in self._latest.values() if sample.role == SILENT]
        return self.leader is not None and not silent

    async def _sample(self, node: str) -> NodeSample:
        path = "/v1/raftreg/status" if self._world.is_raftreg else "/v1/agent/self"
        role = SILENT
        term = 0
        try:
            response = await self._connections[node].request("GET", path)
            if response.status == 200:
                role, term = role_and_term(json.loads(response.body))
        except (NotSent, NoResponse):
            pass  # The sample marks the node as unresponsive.
        return NodeSample(node, self._world.clock.now(), role, term)


def role_and_term(document: dict[str, Any]) -> tuple[str, int]:
    """Return role and term, from the status of a raftreg node or from Consul's /v1/agent/self."""
    if "Role" in document:
        return document["Role"], document["Term"]
    raft = document.get("Stats", {}).get("raft", {})
    return str(raft.get("state", "follower")).lower(), int(raft.get("term", 0))


# --- The kinds of faults
#
# All choices depend only on the seed and on which node is the current leader.

SLOW_S = (0.005, 0.06)


@dataclass(slots=True)
class FaultStage:
    """The cluster that faults act on. `undo` lists the (action, node) pairs that revert the active faults."""

    world: SharedRun
    target: VerifyTarget
    monitor: Monitor
    undo: list[tuple[str, str]] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        return list(self.world.nodes)

    def victim(self, chance: Stream) -> str:
        """Choose a node: the leader with probability 1/2, otherwise any node."""
        wants_leader = chance.random() < 0.5
        other = chance.choice(self.names)
        return (self.monitor.leader or other) if wants_leader else other

    def victims(self, chance: Stream) -> list[str]:
        """Choose a minority of the nodes that includes `victim()`."""
        victim = self.victim(chance)
        count = chance.randint(1, max(1, (len(self.names) - 1) // 2))
        others = chance.sample([node for node in self.names if node != victim], count - 1)
        return sorted([victim, *others])

    async def act(self, action: str, node: str) -> None:
        """Apply an action to a node, and record how `heal` reverts it."""
        self.undo.append((UNDONE_BY[action], node))
        ends = action in (KILL, STOP, WIPE, REMOVE, REPLACE)
        if ends:
            self.world.ended(node)  # A supervisor may restart it immediately.
        await self.target.act(action, node)
        if ends:
            self.world.ended(node)  # The old process may have responded until now.
        if action in (WIPE, REMOVE, REPLACE):
            await self.target.act("start", node)

    async def heal(self) -> None:
        """Revert all faults and restart crashed nodes. If any step fails, raises CannotAct after trying the rest."""
        left = list(self.undo)
        problems = []
        for action, node in left:
            if action == REPAIR:
                continue  # This needs a healthy network, so it runs below.
            try:
                await self.target.act(action, node)
            except CannotAct as error:
                problems.append(str(error))
        # Cleared only now, so that an interrupted call can be repeated.
        self.undo.clear()
        try:
            await self.target.heal()
            for action, node in left:
                if action == REPAIR:
                    await self.target.act(action, node)
            if {KILL, STOP} & self.target.abilities and self.world.record.deaths:
                for node in self.names:
                    await self.target.act("start", node)
        except CannotAct as error:
            problems.append(str(error))
        if problems:
            raise CannotAct("; ".join(problems))


Begin = Callable[[FaultStage, Stream], Awaitable[tuple[str, tuple[str, ...]]]]
"""Injects a fault. Returns its description and its nodes."""


def _on_victims(action: str, words: str) -> Begin:
    async def begin(stage: FaultStage, rng: Stream) -> tuple[str, tuple[str, ...]]:
        nodes = stage.victims(rng)
        for node in nodes:
            await stage.act(action, node)
        return f"{words} {' '.join(nodes)}", tuple(nodes)

    return begin


def _partition(shapes: tuple[ShapeMaker, ...], words: str, *, silently: bool | None = None) -> Begin:
    async def begin(stage: FaultStage, rng: Stream) -> tuple[str, tuple[str, ...]]:
        shape = rng.choice(shapes)
        quiet = rng.random() < 0.5
        victim = stage.victim(rng)
        text, pairs = shape(stage.names, victim, rng)
        is_quiet = quiet if silently is None else silently
        await stage.target.cut(pairs, silently=is_quiet)
        how = " (connections stay open)" if is_quiet and silently is None else ""
        return f"{words} {text}{how}", tuple(sorted({node for pair in pairs for node in pair}))

    return begin


async def _delay_node(stage: FaultStage, rng: Stream) -> tuple[str, tuple[str, ...]]:
    """Delay all data from and to a node."""
    delay_s = rng.uniform(*SLOW_S)
    victim = stage.victim(rng)
    pairs = [pair for node in stage.names if node != victim for pair in ((victim, node), (node, victim))]
    await stage.target.slow(pairs, delay_s)
    return f"links of {victim} delayed by {delay_s * 1000:.0f} ms", (victim,)


def _on_one(action: str, words: str) -> Begin:
    async def begin(stage: FaultStage, rng: Stream) -> tuple[str, tuple[str, ...]]:
        node = stage.victim(rng)
        await stage.act(action, node)
        return words.format(node), (node,)

    return begin


async def _restart_all(stage: FaultStage, rng: Stream) -> tuple[str, tuple[str, ...]]:
    """Kill all nodes at about the same time."""
    nodes = rng.sample(stage.names, len(stage.names))
    for node in nodes:
        await stage.act(KILL, node)
    return "kill -9 of all nodes", tuple(sorted(nodes))


@dataclass(frozen=True, slots=True)
class FaultKind:
    """One kind of fault. `needs` is the ability that the target must have."""

    name: str
    needs: str
    begin: Begin
    is_of_network: bool = False


KINDS: dict[str, FaultKind] = {
    fault.name: fault
    for fault in (
        FaultKind("kill", KILL, _on_victims(KILL, "kill -9")),
        FaultKind("stop", STOP, _on_victims(STOP, "SIGTERM")),
        FaultKind("pause", PAUSE, _on_victims(PAUSE, "pause")),
        FaultKind("partition", CUT, _partition(PARTITIONS, "partition"), True),
        FaultKind("one-way", CUT, _partition(ONE_WAY, "one-way:", silently=True), True),
        FaultKind("slow", SLOW, _delay_node, True),
        FaultKind("restart-all", KILL, _restart_all),
        FaultKind("wipe", MEMBERS, _on_one(WIPE, "lost disk of {}")),
        FaultKind("remove", MEMBERS, _on_one(REMOVE, "removal of {}")),
        FaultKind("add", MEMBERS, _on_one(ADD, "extra member")),
        FaultKind("replace", MEMBERS, _on_one(REPLACE, "replacement of {}")),
        FaultKind("disk-full", FILL, _on_victims(FILL, "disk full:")),
    )
}
assert set(KINDS) == set(FAULTS)


PAUSE_S = (0.4, 1.2)
LASTS_S = (0.8, 2.4)
LONG_S = (2.4, 6.0)
LONG_SHARE = 0.15  # share of long faults after the first round
PAIR_SHARE = 0.3  # share of combined network and node faults after the first round
CALM_TIMEOUT_S = 6.0  # maximum wait for recovery before the next fault
SECONDS_PER_FAULT = 4.5  # including pauses; shorter runs scale all times down


class Nemesis:
    """Injects the faults of one run. A kind that fails on the target is recorded and not tried again."""

    def __init__(
        self,
        stage: FaultStage,
        chance: RandomStreams,
        kinds: tuple[str, ...],
        seconds: float,
        tell: Callable[[str], None],
        *,
        waits_for_recovery: bool = False,
    ) -> None:
        self._waits_for_recovery = waits_for_recovery
        self._stage = stage
        self._rng = chance
        self._report = tell
        self._kinds = [KINDS[name] for name in kinds if KINDS[name].needs in stage.target.abilities]
        done = {kind.name for kind in self._kinds}
        self._skipped_kinds = tuple(name for name in kinds if name not in done)
        # In the first round each kind has a time slot, so that even a short run covers all of them.
        self._slot_s = seconds / (len(self._kinds) + 0.5)
        self._pace = min(1.0, self._slot_s / SECONDS_PER_FAULT)
        self._events: list[FaultEvent] = []  # the active faults
        self._finished = asyncio.Event()

    @property
    def left_out(self) -> tuple[str, ...]:
        """The requested kinds that the target does not support."""
        return self._skipped_kinds

    def end(self) -> None:
        """Make `run` heal the active faults and return."""
        self._finished.set()

    async def run(self) -> None:
        """Inject faults until `end` is called."""
        began_s = self._stage.world.clock.now()
        for number, kind in enumerate(self._order()):
            if kind not in self._kinds:
                continue
            rng = self._rng.stream("fault", number)
            first_round = number < len(self._kinds)
            pause_s = rng.uniform(*PAUSE_S) * self._pace
            is_long = not first_round and rng.random() < LONG_SHARE
            lasts_s = rng.uniform(*(LONG_S if is_long else LASTS_S)) * self._pace
            others = [other for other in self._kinds if other.is_of_network != kind.is_of_network]
            is_pair = not first_round and rng.random() < PAIR_SHARE and others
            pair = [kind, rng.choice(others)] if is_pair else [kind]
            if await self._is_over_after(pause_s):
                return
            for each in pair:
                await self._begin(each, rng)
            is_over = await self._is_over_after(lasts_s)
            await self._undo()
            left_s = began_s + (number + 1) * self._slot_s - self._stage.world.clock.now()
            has_deadline = first_round and not self._waits_for_recovery
            if is_over or await self._wait_for_recovery(left_s if has_deadline else CALM_TIMEOUT_S):
                return

    def _order(self) -> Iterator[FaultKind]:
        """Yield the kinds in shuffled rounds, for as long as there are any."""
        order_rng = self._rng.stream("order of faults")
        while self._kinds:
            yield from order_rng.sample(self._kinds, len(self._kinds))

    async def _begin(self, kind: FaultKind, rng: Stream) -> None:
        stage = self._stage
        event = FaultEvent(kind.name, kind.name, (), stage.world.clock.now())
        stage.world.record.faults.append(event)
        self._events.append(event)
        self._report(event.text)
        try:
            event.text, event.nodes = await kind.begin(stage, rng)
        except CannotAct as error:
            event.problem = str(error)
            self._kinds = [each for each in self._kinds if each is not kind]
            self._skipped_kinds = (*self._skipped_kinds, kind.name)
        self._report(event.text)

    async def _undo(self) -> None:
        try:
            await self._stage.heal()
        except CannotAct as error:
            for event in self._events:
                event.problem = event.problem or str(error)
        for event in self._events:
            event.until_s = self._stage.world.clock.now()
        self._events.clear()
        self._report("")

    async def _is_over_after(self, seconds: float) -> bool:
        try:
            await asyncio.wait_for(self._finished.wait(), seconds)
        except TimeoutError:
            return False
        return True

    async def _wait_for_recovery(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the cluster to recover. Return whether the run is over."""
        clock = self._stage.world.clock
        give_up = clock.now() + timeout_s
        while not self._stage.monitor.is_calm and clock.now() < give_up:
            if await self._is_over_after(0.1):
                return True
        return self._finished.is_set()

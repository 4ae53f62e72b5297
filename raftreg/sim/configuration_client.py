"""A client that changes rules, writes, rolls back and rolls out keys, and checks their histories on all hosts."""

from collections.abc import Sequence
from functools import partial

from raftreg.duties.rollouts import ALL_STEPS_PASSED, RolloutDuty
from raftreg.duties.supervisor import DutyWorker
from raftreg.errors import NotApplied, OutcomeUnknown, Refused
from raftreg.model import Node, Service
from raftreg.registry import Registry
from raftreg.sim.host import HostGroup, SimulatedHost
from raftreg.state import State, Topic
from raftreg.state.commands import Command, KVDelete, KVSet, LevelRaise, Ok, Register
from raftreg.state.configuration.history import KeyVersion
from raftreg.state.configuration.rollouts import ROLLOUTS, KeyChange, Rollout, RolloutEnd, RolloutStart
from raftreg.state.configuration.ruled_writes import KVRollback
from raftreg.state.configuration.rules import Author, KeyRule, RuleSet
from raftreg.versions import ROLLOUT_EVIDENCE

_PAUSE_S = 0.06
_PREFIX = "config/"
_KEYS = ("config/a", "config/b")
_ROLLOUT_KEY = "config/staged"  # Few plain writes go here, so that rollouts can reach their last step.
_INSTANCES = ("web1", "web2")
_HISTORY_LENGTH = 100
_WAIT_S = 1.0
_DRIFT = 0.9  # A host's clock may run fast.
_INVALID = b"{"  # begins a value that is not JSON


class ConfigurationClient:
    """Each write has a unique reason. `acknowledged` has the key, index and value of those that made a version."""

    def __init__(self, cluster: HostGroup) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.chance = cluster.chance.stream("configuration", 0)
        self.acknowledged: list[tuple[str, int, bytes | None]] = []
        self._rejected: set[str] = set()  # the reasons of writes that definitely failed
        self._count = 0
        self._registries: dict[str, Registry] = {}  # by host, for its current process
        self._schedule()

    def _schedule(self) -> None:
        self.loop.after(self.chance.expovariate(1.0 / _PAUSE_S), self._start_call)

    def _start_call(self) -> None:
        if not self.cluster.busy:
            return
        self._schedule()
        host = self.cluster.hosts[self.chance.choice(self.cluster.doors)]
        if host.up and host.registry is not None:
            self.loop.soon(host.process, self._begin, host, host.registry)

    def _begin(self, host: SimulatedHost, registry: Registry) -> None:
        if self._registries.get(host.name) is not registry:
            self._registries[host.name] = registry
            worker = DutyWorker()
            duty = RolloutDuty(registry, worker.wake)
            registry.on_topics(duty.on_topics)
            registry.on_topics(partial(self._check_entry, host, registry.state))
            registry.consensus.on_change(worker.wake)
            self.loop.spawn(worker.run(duty))
        self.check_histories(host.name, registry.state)
        if registry.state.kv_rollouts.staged:
            instance = self.chance.choice(_INSTANCES)
            self.loop.spawn(registry.fetches.report(instance, "", registry.state.index, _ROLLOUT_KEY.__eq__))
        steps = self._set_rule, self._set, self._roll_back, self._roll_out
        step = self.chance.choices(steps, (2, 5, 1, 2))[0]
        self.loop.spawn(step(registry) if registry.state.kv_rules.rules else self._prepare(registry))

    async def _write(self, registry: Registry, command: Command) -> Ok | None:
        """Return the result if the write was acknowledged."""
        self._count += 1
        why = str(self._count)
        try:
            return await registry.write(command, author=Author(why=why))
        except NotApplied:
            self._rejected.add(why)
        except Refused as refused:
            if refused.status != 500:
                self._rejected.add(why)
        except OutcomeUnknown:
            pass
        return None

    async def _prepare(self, registry: Registry) -> None:
        node = Node("app", "", "192.0.2.1")
        for name in _INSTANCES:
            await self._write(registry, Register("app", node, Service("app", name, "web")))
        await self._write(registry, LevelRaise(ROLLOUT_EVIDENCE))
        await self._set_rule(registry)

    async def _set_rule(self, registry: Registry) -> None:
        rule = KeyRule(_PREFIX, _HISTORY_LENGTH, self.chance.choice(("", "json")))
        await self._write(registry, RuleSet(rule))

    def _value(self) -> bytes:
        self._count += 1
        return self.chance.choice((b"", _INVALID)) + b"%d" % self._count

    async def _set(self, registry: Registry) -> None:
        key = self.chance.choices((*_KEYS, _ROLLOUT_KEY), (20, 20, 1))[0]
        value = self._value()
        if self.chance.random() < 0.1:
            await self._write(registry, KVDelete(key))
        elif written := await self._write(registry, KVSet(key, value)):
            self.acknowledged.append((key, written.index, value))

    async def _roll_back(self, registry: Registry) -> None:
        key = self.chance.choice(_KEYS)
        versions = _versions(registry.state, key)
        entry = registry.state.kv.get(key)
        if entry is not None and len(versions) > 1:
            change = KeyChange(key, versions[-2].value, cas=entry.modify_index)
            written = await self._write(registry, KVRollback((change,)))
            if written and written.value:
                self.acknowledged.append((key, written.index, change.value))

    async def _roll_out(self, registry: Registry) -> None:
        running = registry.state.kv_rollouts.running()
        if not running:
            changes = (KeyChange(_ROLLOUT_KEY, self._value().removeprefix(_INVALID)),)
            steps = self.chance.choice(((50,), (50, 100)))
            rollout = Rollout(str(self._count), "web", changes, (), 50, steps, _WAIT_S)
            await self._write(registry, RolloutStart(rollout))
        elif self.chance.random() < 0.05:
            written = await self._write(registry, RolloutEnd(running[0].id, promote=True))
            if written:
                self.acknowledged.append((_ROLLOUT_KEY, written.index, running[0].changes[0].value))

    def check_histories(self, name: str, state: State) -> None:
        """Check that a host has a version for each acknowledged write that it applied, and for no failed one."""
        violated = self.cluster.checks.violated
        for key in (*_KEYS, _ROLLOUT_KEY):
            versions = _versions(state, key)
            values = {version.index: version.value for version in versions}
            oldest = versions[0].index if len(versions) > _HISTORY_LENGTH else 0
            for written, index, value in self.acknowledged:
                if written == key and oldest <= index <= state.index and values.get(index, b"") != value:
                    violated("histories", f"{name} lacks the version of {key} at index {index}")
            for version in versions:
                if version.author.why in self._rejected:
                    violated(
                        "histories", f"{name} has a version of {key} at {version.index}, whose write failed"
                    )

    def _check_entry(self, host: SimulatedHost, state: State, topics: Sequence[Topic]) -> None:
        """After each entry, check that no value has bypassed its rule, and that no promotion came too early."""
        checks = self.cluster.checks
        rule = state.kv_rules.index.find(_PREFIX.encode())
        for entry in state.kv.under(_PREFIX).rows if rule is not None and rule.format else ():
            if entry.modify_index > state.kv_rules.changed and entry.value.startswith(_INVALID):
                checks.violated(
                    "validation", f"{host.name} stores an invalid {entry.key} at {entry.modify_index}"
                )
        if ROLLOUTS not in topics or host.raft is None:
            return
        member = host.raft.member
        term = member.log.term_at(member.applied_index + 1) or 0
        leader_for_s = self.loop.now - checks.terms_began_s.get(term, 0.0)
        for rollout in state.kv_rollouts.rollouts.values():
            is_new = rollout.modify_index == state.kv_rollouts.changed
            if is_new and rollout.reason == ALL_STEPS_PASSED and leader_for_s < _WAIT_S * _DRIFT:
                message = f"rollout {rollout.id} was promoted {leader_for_s:.3f} s after an election"
                checks.violated("rollout timer", message)


def _versions(state: State, key: str) -> Sequence[KeyVersion]:
    history = state.kv_history.get(key.encode())
    return () if history is None else history.versions

"""Healthy instances and lock holders, which check that they do not notice the failure of a member.

Every host runs the real duties and the real prober. The targets of these probes never fail, but a host that is
isolated, paused or without a route cannot reach them. `applications` adds those that do fail.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from raftreg.checks import Prober
from raftreg.checks.factory import Ask
from raftreg.checks.result import CheckOutcome
from raftreg.duties import Duties
from raftreg.duties.messages import RENEWAL_CALL
from raftreg.errors import RaftregError
from raftreg.model import SERF_HEALTH, Check, Probe, Service, Session
from raftreg.model.instances import is_passing
from raftreg.registry import ReadOptions, Registry
from raftreg.sim.applications import DEAD_SERVICES, HEARTBEAT_S, NO_RESPONSE, Applications, send_heartbeat
from raftreg.sim.host import HostGroup, SimulatedHost
from raftreg.state import State, Topic
from raftreg.state.commands import KVLock, Register, SessionCreate
from raftreg.state.outages import outage_of
from raftreg.state.queries import KVGet
from raftreg.versions import LEVEL_MAX

_GRACE_S = 7.0
_DRIFT = 0.9  # A host's clock may run fast.
_TICK_S = 0.1
_RENEW_TICKS = 6
_TTL_S = 2.5  # shorter than the read timeout, so that a session could expire before its holder is warned
_INSTANCES = 4  # of each member
_ON_MACHINE = {"local", "loopback", "unchecked"}  # instances that only their member can vouch for
_PROBE_S = 0.2
_OUTAGE_S = 1.5  # A host that is isolated or paused for longer fails its probes.
_REACTION_S = 5.0  # for an election, the detection of a failure, and a round of probes


class _Targets:
    """The probes of one host."""

    def __init__(self, fleet: "Fleet", host: SimulatedHost) -> None:
        self._fleet = fleet
        self._host = host

    def make(self, probe: Probe) -> Ask:
        return partial(self._probe, str((probe.options or {})["TCP"]))

    def close(self) -> None:
        pass

    async def _probe(self, target: str) -> CheckOutcome:
        cluster = self._fleet.cluster
        name = self._host.name
        began = cluster.loop.now
        is_isolated = cluster.network.within_reach(name, _OUTAGE_S) == {name}
        is_deaf = cluster.network.hears_no_one(name, _OUTAGE_S)
        await asyncio.sleep(_PROBE_S)
        if not target.startswith("api-"):
            return self._fleet.applications.probe(name, target)
        # These two failures get no indirect probe, so the node itself must know that they prove nothing.
        if is_deaf:
            return CheckOutcome("critical", "connection refused by a firewall")
        if cluster.loop.now - began > _OUTAGE_S:
            return CheckOutcome("critical", "the response was cut off by the timeout")
        # A node that still hears the leader cannot know that its own packets are dropped.
        if is_isolated or name == self._fleet.without_route:
            return NO_RESPONSE
        self._fleet.probed_at[target] = cluster.loop.now
        return CheckOutcome("passing", f"connected from {name}")


class Fleet:
    """Each member has instances with an address, one without, and three sessions.

    The session `renewed NAME` is renewed through all hosts, `idle NAME` never, and `pinned NAME` only through its own
    host, where its holder also watches a lock.
    """

    def __init__(self, cluster: HostGroup) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.probed_at: dict[str, float] = {}  # by target
        self.applications = Applications(cluster)
        self.without_route: str | None = None  # the host that reaches its peers, but no instance
        self._ready: dict[str, float] = {}  # when each member had all its records
        # The processes on which a holder believes that it has its lock.
        self._lock_holders: dict[str, Registry] = {}
        # When each host last ran with all its links.
        self._fully_connected_at = dict.fromkeys(cluster.names, 0.0)
        self._reachable_at = dict.fromkeys(cluster.names, 0.0)  # when it last ran with any link
        self._lost: set[str] = set()  # hosts that may have been absent for the grace period
        self._index = 0  # of the newest state that was checked
        self._registered_index = 0  # of the last registration
        self._ticks = 0
        for host in cluster.hosts.values():
            host.after_start = self._join
        self._tick()

    def _tick(self) -> None:
        cluster = self.cluster
        now = self.loop.now
        self.loop.at(now + _TICK_S, self.loop.world, self._tick)
        self._ticks += 1
        for name, host in cluster.hosts.items():
            runs = host.registry is not None and host.process.paused_until <= now
            links = [
                cluster.network.calm_since(name, other) <= now for other in cluster.names if other != name
            ]
            if runs and any(links):
                self._reachable_at[name] = now
            if runs and all(links) and host.registry is not None and host.registry.consensus.has_leader():
                self._fully_connected_at[name] = now
            elif now - self._fully_connected_at[name] > _GRACE_S * _DRIFT:
                self._lost.add(name)
            if runs:
                self.loop.soon(host.process, self._tick_host, host, host.registry)
        self._check_reaction()

    def _tick_host(self, host: SimulatedHost, registry: Registry) -> None:
        if self._ticks % round(HEARTBEAT_S / _TICK_S) == 0:
            self.loop.spawn(send_heartbeat(registry))
        if self._ticks % _RENEW_TICKS == 0:
            for session in (*(f"renewed {name}" for name in self.cluster.names), f"pinned {host.name}"):
                self.loop.spawn(_renew(registry, session))

    async def _join(self, host: SimulatedHost, registry: Registry) -> None:
        """Start what a real node runs, and then the clients of this host.

        As in a real node, the duties exist before the node can win an election and get calls for them.
        """
        name = host.name
        duties = Duties(
            registry, node_id="", address=name, raft_port=1, http_address=f"{name}:2", member_grace_s=_GRACE_S
        )
        registry.on_topics(partial(self._check_entry, host, registry.state))
        await registry.standing.pauses.start()
        await duties.start()
        await Prober(registry, lambda check, output: None, _Targets(self, host)).start()
        while name not in self._ready:
            await asyncio.sleep(_TICK_S)
            if registry.state.level == LEVEL_MAX:
                with suppress(RaftregError):  # Until the host is ready, this is tried again.
                    await self._register(registry, name)
                    self._ready[name] = self.loop.now
                    self._index = max(self._index, registry.state.index)
                    await self._hold_lock(registry, name)

    async def _register(self, registry: Registry, name: str) -> None:
        for target in _targets_of(name):
            probe = Probe(
                "tcp", interval_s=1.0, timeout_s=1.0, deregister_after_s=60.0, options={"TCP": target}
            )
            check = Check(name, target, target, "passing", service_id=target, probe=probe)
            service = Service(name, target, "api", address="192.0.2.1")
            written = await registry.write(Register(name, service=service, checks=(check,), moves=True))
            self._registered_index = max(self._registered_index, written.index)
        await registry.write(Register(name, service=Service(name, "local", "local")))
        await self.applications.register(registry, name)
        for kind, ttl_s in (("renewed", _TTL_S), ("idle", 3600.0), ("pinned", _TTL_S)):
            if registry.state.sessions.get(f"{kind} {name}") is None:
                session = Session(f"{kind} {name}", name, ttl_s=ttl_s, node_checks=(SERF_HEALTH,))
                await registry.write(SessionCreate(session))

    async def _hold_lock(self, registry: Registry, name: str) -> None:
        """Take a lock, and believe in it until a blocking query fails or shows that it is gone."""
        key = f"lock of {name}"
        session = f"pinned {name}"
        await registry.write(KVLock(key, b"", 0, session))
        found = await registry.read(KVGet(key))
        try:
            while found.value is not None and found.value.session == session and not registry.stopping:
                self._lock_holders[name] = registry
                found = await registry.read(KVGet(key), ReadOptions(index=found.index, wait_s=60.0))
        finally:
            self._lock_holders.pop(name, None)

    def _check_entry(self, host: SimulatedHost, state: State, topics: Sequence[Topic]) -> None:
        """Check a state when the first host reaches it."""
        if state.index <= self._index or len(self._ready) < len(self.cluster.names):
            return
        self._index = state.index
        violated = self.cluster.checks.violated
        self.applications.check_state(state)
        row = state.catalog.row("api")
        instances = () if row is None else row[2]
        if sum(is_passing(checks) for _, _, checks in instances) != _INSTANCES * len(self._ready):
            violated("healthy instances", "a lookup lacks an instance whose target never failed")
        if not self._lost and state.catalog.service_index("api") > self._registered_index:
            violated("short absence", "a lookup has changed, although no member was away for long")
        for name in self._ready:
            if state.sessions.get(f"renewed {name}") is None:
                violated("renewed session", f"the session of {name} has ended, although it is being renewed")
            if state.sessions.get(f"idle {name}") is None and name not in self._lost:
                violated("short absence", f"a session of {name} has ended, although it was not away for long")
            if ("session", f"pinned {name}") in topics and state.sessions.get(f"pinned {name}") is None:
                self._check_holder_warned(self.cluster.hosts[name], host)
        if len(self._lost) == 1:
            self._check_spread(state, Counter(node.name for node, _, _ in instances), *self._lost)

    def _check_holder_warned(self, host: SimulatedHost, leader: SimulatedHost) -> None:
        """A paused process cannot warn anyone, and a holder that still has contact sees the loss itself."""
        assumes_lock = host.registry is not None and self._lock_holders.get(host.name) is host.registry
        is_cut_off = host.name not in self.cluster.network.within_reach(leader.name, 1.0)
        if assumes_lock and is_cut_off and host.process.paused_until < self.loop.now - _GRACE_S:
            self.cluster.checks.violated("warned holder", f"the holder at {host.name} lost its lock unawares")

    def _check_spread(self, state: State, counts: Counter[str], lost: str) -> None:
        survivors = [name for name in self.cluster.names if name != lost]
        # A survivor that was absent for a moment got nothing meanwhile.
        were_present = all(self._never_absent(name) for name in survivors)
        shares = [len(state.catalog.hosts[name].services) for name in survivors]
        if were_present and not counts[lost] and max(shares) - min(shares) > 1:
            self.cluster.checks.violated("shares", f"the instances of {lost} were spread as {dict(counts)}")

    def _never_absent(self, name: str) -> bool:
        host = self.cluster.hosts[name]
        others = (one for one in self.cluster.names if one not in self._lost)
        links = [self.cluster.network.calm_since(name, other) for other in others if other != name]
        return max(host.calm_since(), *links) < min(self._ready.values())

    def _check_reaction(self) -> None:
        """Check what a majority must have achieved after a while without faults."""
        cluster = self.cluster
        now = self.loop.now
        since, majority = cluster.progress.most_stable_majority()
        is_ready = len(self._ready) == len(cluster.names)
        if not is_ready or now - max(since, *self._ready.values()) < _REACTION_S:
            return
        registry = cluster.hosts[majority[0]].registry
        if registry is not None:
            self.applications.check_bounds(registry, stable_s=now - max(since, *self._ready.values()))
        for name in cluster.names:
            for target in _targets_of(name):
                probed_at = self.probed_at.get(target, 0.0)
                bound_s = self._probe_gap_bound_s(name, probed_at)
                if now - probed_at > bound_s:
                    cluster.checks.violated("probes", f"no node has probed {target} for {bound_s:g} s")
            host = None if registry is None else registry.state.catalog.host(name)
            if (
                host
                and now - self._reachable_at[name] > _REACTION_S
                and any(is_passing(host.instance(one)[2]) for one in _ON_MACHINE & host.services.keys())
            ):
                cluster.checks.violated(
                    "own machine", f"{name} is away, but the instance on its machine passes"
                )

    def _probe_gap_bound_s(self, member: str, probed_at: float) -> float:
        """Return how long the instances of a member may go without a probe.

        A member that can send but not receive seems present until it closes its silent connections.
        """
        network = self.cluster.network
        peers = (other for other in self.cluster.names if other != member)
        had_network_fault = any(network.calm_since(member, peer) > probed_at for peer in peers)
        return _REACTION_S + (network.silence_s if had_network_fault else 0.0)

    def check_end(self, state: State) -> None:
        """Check that all members are back, with their own instances."""
        for name in self._ready:
            host = state.catalog.hosts[name]
            if (
                outage_of(state.catalog, name)
                or any(check.service_name not in DEAD_SERVICES for check in host.failing.values())
                or not host.services.keys() >= {*_targets_of(name)}
            ):
                text = f"in the end {name} has {sorted(host.services)}, and fails {sorted(host.failing)}"
                self.cluster.checks.violated("shares", text)


def _targets_of(name: str) -> list[str]:
    return [f"api-{name}-{number}" for number in range(_INSTANCES)]


async def _renew(registry: Registry, session: str) -> None:
    with suppress(RaftregError):  # The next renewal follows soon.
        await registry.tell_leader(RENEWAL_CALL, session)

"""Applications on the members' machines, and applications that are dead. The latter must be noticed in bounded time."""

from contextlib import suppress

from raftreg.checks.result import CheckOutcome
from raftreg.duties.messages import TTL_CALL, Heartbeat
from raftreg.errors import RaftregError
from raftreg.model import MEMBER_ABSENT, Check, Node, Probe, Service, Session
from raftreg.model.instances import is_passing
from raftreg.registry import Registry
from raftreg.sim.host import HostGroup
from raftreg.state import State
from raftreg.state.commands import KVLock, Register, SessionCreate

NO_RESPONSE = CheckOutcome("critical", "timed out", is_unreachable=True)
DEAD_SERVICES = ("dead-host", "fragile")
HEARTBEAT_S = 1.8
_EXTERNAL_NODE = "external"
_DEAD_HOLDER = "dead holder"  # a session, and the key that it locks
_CHECK_TTL_S = 4.0
_SESSION_TTL_S = 2.5
# The bounds count from when a majority was last disturbed. A transfer of leadership is no disturbance.
_DEAD_HOST_BOUND_S = 7.0  # an election, a takeover, and a direct and an indirect probe
_DEAD_TTL_BOUND_S = 2 * _CHECK_TTL_S + 1.5  # One election restarts the TTL.
_COMMIT_S = 1.5


class Applications:
    """The services, by name:

    loopback    on each member's machine, healthy, with a check of localhost
    fragile     likewise, but it dies when its member is first absent, as in a reboot
    unchecked   at each member's address, without a check
    dead-host   registered through each member, on a host that never responds
    beating     healthy, with heartbeats through all members
    silent      with a TTL, but without heartbeats
    """

    def __init__(self, cluster: HostGroup) -> None:
        self._cluster = cluster
        self._rebooted: set[str] = set()
        self._elections = 0
        self._elected_at = 0.0

    async def register(self, registry: Registry, member: str) -> None:
        for name in ("loopback", "fragile"):
            probe = Probe("tcp", interval_s=60.0, options={"TCP": f"localhost:{name}_{member}"})
            await _register(registry, Service(member, name, name, address=member), probe)
        await registry.write(
            Register(member, service=Service(member, "unchecked", "unchecked", address=member))
        )
        probe = Probe("tcp", interval_s=1.0, timeout_s=1.0, options={"TCP": "dead-host"})
        await _register(registry, Service(member, f"dead-{member}", "dead-host", address="192.0.2.2"), probe)
        if member == self._cluster.names[0]:
            await _register_external(registry)

    def probe(self, member: str, target: str) -> CheckOutcome:
        if target == "dead-host":
            return NO_RESPONSE
        name, _, owner = target.removeprefix("localhost:").partition("_")
        if owner != member:
            self._cluster.checks.violated("own machine", f"{member} probed localhost for {owner}")
        if name == "fragile" and member in self._rebooted:
            return CheckOutcome("critical", "connection refused")
        return CheckOutcome("passing", "connected")

    def check_state(self, state: State) -> None:
        violated = self._cluster.checks.violated
        for member in self._cluster.names:
            host = state.catalog.hosts[member]
            if not host.services.keys() >= {"loopback", "fragile", "unchecked"}:
                violated("own machine", f"an instance on the machine of {member} was moved")
            elif MEMBER_ABSENT + "fragile" in host.checks:
                self._rebooted.add(member)
            elif member in self._rebooted and is_passing(host.instance("fragile")[2]):
                violated("dead instance", f"the return of {member} revived a dead instance")
        if not _has_passing(state, "beating"):
            violated("healthy instances", "a TTL expired, although its heartbeats never stopped")

    def check_bounds(self, registry: Registry, stable_s: float) -> None:
        """Check the state of a host whose majority has been undisturbed for that long."""
        checks = self._cluster.checks
        now = self._cluster.loop.now
        for name, bound_s in (("dead-host", _DEAD_HOST_BOUND_S), ("silent", _DEAD_TTL_BOUND_S)):
            if stable_s > bound_s and _has_passing(registry.state, name):
                checks.violated("dead instance", f"{name} still passes after {bound_s:g} s")
        # Each election restarts the TTL of a session.
        if checks.elections != self._elections:
            self._elections = checks.elections
            self._elected_at = now
        bound_s = _SESSION_TTL_S + registry.standing.detection_s + _COMMIT_S
        if min(stable_s, now - self._elected_at) > bound_s and registry.state.sessions.get(_DEAD_HOLDER):
            checks.violated("dead holder", f"a dead holder still has its lock after {bound_s:g} s")


async def send_heartbeat(registry: Registry) -> None:
    with suppress(RaftregError):  # It is sent through the other members too.
        await registry.tell_leader(TTL_CALL, Heartbeat(_EXTERNAL_NODE, "beating", "passing", "").payload())


async def _register_external(registry: Registry) -> None:
    await registry.write(Register(_EXTERNAL_NODE, Node(_EXTERNAL_NODE, "", "192.0.2.3")))
    for name in ("beating", "silent"):
        await _register(registry, Service(_EXTERNAL_NODE, name, name), Probe("ttl", ttl_s=_CHECK_TTL_S))
    if registry.state.sessions.get(_DEAD_HOLDER) is None:
        await registry.write(SessionCreate(Session(_DEAD_HOLDER, _EXTERNAL_NODE, ttl_s=_SESSION_TTL_S)))
    await registry.write(KVLock(_DEAD_HOLDER, b"", 0, _DEAD_HOLDER))


async def _register(registry: Registry, service: Service, probe: Probe) -> None:
    check = Check(service.node, service.id, service.name, "passing", service_id=service.id, probe=probe)
    await registry.write(Register(service.node, service=service, checks=(check,), moves=True))


def _has_passing(state: State, name: str) -> bool:
    row = state.catalog.row(name)
    return row is not None and any(is_passing(checks) for _, _, checks in row[2])

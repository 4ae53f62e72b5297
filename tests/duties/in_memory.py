"""A single-node in-memory registry with a fake clock, peers and leadership."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Generic, Protocol, TypeVar

from raftreg.consensus import PeerStatus, Role, Status
from raftreg.consensus.memory import LocalConsensus
from raftreg.model import Check, Node, Probe, Service
from raftreg.registry import Registry, Replica
from raftreg.state import State, Topic
from raftreg.state.commands import Register
from raftreg.state.queries import CheckById
from tests.fake_clock import FakeClock


class StagedConsensus(LocalConsensus):
    """An in-memory node whose status the test sets."""

    peers: tuple[PeerStatus, ...] = ()
    role: Role = "leader"
    members_committed = True

    def status(self) -> Status:
        status = super().status()
        return replace(
            status,
            role=self.role,
            peers=self.peers or status.peers,
            members_committed=self.members_committed,
        )


class Stage:
    """The registry and clock that duties act on."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        replica = Replica(State())
        self.consensus = StagedConsensus(replica, self.clock, name="n1")
        self.registry = Registry(self.consensus, replica, self.clock, node_name="n1", datacenter="dc1")

    def peer(self, name: str, last_contact_s: float | None) -> PeerStatus:
        """A member that was last seen that long ago."""
        return PeerStatus(f"{name}.1", name, f"127.0.0.1:{ord(name[-1])}", True, True, last_contact_s)

    async def register(self, node: str, *checks: Check, service: Service | None = None) -> None:
        """Register a node with what is given on it."""
        record = Node(node, "", "10.0.0.1")
        await self.registry.write(Register(node, node=record, service=service, checks=checks))

    def check(self, node: str, check_id: str) -> Check:
        """A check that must be there."""
        found = self.registry.local(CheckById(node, check_id)).value
        assert found is not None, f"{check_id} on {node} is gone"
        return found


class Duty(Protocol):
    """The interface of a periodic leader task."""

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Handle a state change."""
        ...

    async def step(self) -> float:
        """Run one step, and return the delay until the next."""
        ...


D = TypeVar("D", bound=Duty)


class DutyStage(Stage, Generic[D]):
    """A stage with a duty on it, which is stepped by hand."""

    def __init__(self, make: Callable[[Registry, Callable[[], None]], D]) -> None:
        super().__init__()
        self.woken = 0
        self.duty = make(self.registry, self._wake)
        self.registry.on_topics(self.duty.on_topics)

    def _wake(self) -> None:
        self.woken += 1

    async def at(self, time: float) -> float:
        """Set the clock to that many seconds after the start, run a step, and return the requested delay."""
        self.clock.time = 1000.0 + time
        return await self.duty.step()


def ttl_check(
    check_id: str, ttl_s: float, *, status: str = "passing", service_id: str = "", reap_s: float = 0
) -> Check:
    """A TTL check of node n1."""
    probe = Probe("ttl", ttl_s=ttl_s, deregister_after_s=reap_s)
    return Check("n1", check_id, check_id, status=status, service_id=service_id, type="ttl", probe=probe)


def alias_check(check_id: str, service_id: str, **options: str) -> Check:
    """An alias check of a service of node n1."""
    return Check(
        "n1", check_id, check_id, service_id=service_id, type="alias", probe=Probe("alias", options=options)
    )

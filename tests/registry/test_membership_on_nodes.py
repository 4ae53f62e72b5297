"""Growing, wiping and shrinking a cluster of real nodes in one process: log, sockets, duties and all."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftreg.clock import SystemClock
from raftreg.consensus.node import RaftNode, RaftSettings
from raftreg.duties import Duties, autopilot
from raftreg.errors import NoLeader, Removed
from raftreg.model import Autopilot
from raftreg.registry import MemberChangeRequest, Registry, Replica
from raftreg.registry.recovery import RecoveryDirectory
from raftreg.state import State
from raftreg.state.commands import KVSet, Ok
from raftreg.state.features.autopilot import AutopilotSet
from raftreg.state.queries import KVGet, Nodes
from tests.asynchronous import until
from tests.consensus.real_cluster import CALM
from tests.e2e.cluster import free_ports

pytestmark = pytest.mark.real_time

NAMES = ("n1", "n2", "n3", "n4")


class Host:
    """A running node with its duties."""

    def __init__(self, node: RaftNode, registry: Registry, duties: Duties) -> None:
        self.node, self.registry, self.duties = node, registry, duties

    def voters(self) -> list[str]:
        """Names, as this node sees them."""
        return [peer.name for peer in self.node.status().peers if peer.voter]

    async def stop(self) -> None:
        """Stop gracefully."""
        await self.duties.stop()
        await self.node.stop()


class Hosts:
    """Nodes by name; `fatal` holds what would have ended a process."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
        self.running: dict[str, Host] = {}
        self.fatal: list[BaseException] = []

    def address(self, name: str) -> tuple[str, int]:
        """Where a node listens."""
        return "127.0.0.1", self.ports[name]

    async def start(
        self, name: str, *, join: str = "", peers: dict[str, tuple[str, int]] | None = None
    ) -> Host:
        """A node in the directory of its name."""
        clock, replica = SystemClock(), Replica(State())
        settings = RaftSettings(
            name=name,
            data_dir=self.directory / name,
            listen=self.address(name),
            peers=peers or {},
            cluster_key=None,
            join=[self.address(join)] if join else [],
            **CALM,
        )
        node = RaftNode(settings, replica, clock, self.fatal.append)
        registry = Registry(node, replica, clock, node_name=name, datacenter="dc1")
        uuid = f"00000000-0000-4000-8000-0000000000{name[1:]:0>2}"
        port = self.ports[name]
        duties = Duties(
            registry,
            node_id=uuid,
            address="127.0.0.1",
            raft_port=port,
            http_address=f"{name}:80",
            rejoin=True,
        )
        await node.start()
        await duties.start()
        host = self.running[name] = Host(node, registry, duties)
        return host

    async def stop(self, name: str) -> None:
        await self.running.pop(name).stop()

    @property
    def leader(self) -> str:
        """The name of the one that leads, "" if none does."""
        leading = [name for name, host in self.running.items() if host.node.status().role == "leader"]
        return leading[0] if leading else ""

    async def until(self, true: Callable[[], bool]) -> None:
        await until(true)
        assert [] == self.fatal


def check(directory: Path, scenario: Callable[[Hosts], Awaitable[None]]) -> None:
    """Run a scenario; what still runs at its end is stopped."""

    async def main() -> None:
        hosts = Hosts(directory)
        try:
            await scenario(hosts)
        finally:
            for host in hosts.running.values():
                await host.stop()

    asyncio.run(main())


async def check_life_of_a_cluster(hosts: Hosts) -> None:
    """1 -> 2 -> 3 voters, a wiped one comes back, the leader goes."""
    first = await hosts.start("n1", peers={"n1": hosts.address("n1")})
    await hosts.until(lambda: hosts.leader == "n1")
    await first.registry.write(AutopilotSet(Autopilot(server_stabilization_ns=200_000_000)))
    await first.registry.write(KVSet("key", b"value"))
    # n2 waits for a nonexistent peer until it is told to join.
    lost = {"n2": hosts.address("n2"), "n1": ("127.0.0.1", free_ports(1)[0])}
    second = await hosts.start("n2", peers=lost)
    second.node.join(hosts.address("n1"))
    await first.registry.membership.change(MemberChangeRequest("add", "n2"))
    await hosts.until(lambda: ["n1", "n2"] == second.voters())
    third = await hosts.start("n3", join="n1")
    await second.registry.membership.change(MemberChangeRequest("add", "n3"))
    await hosts.until(lambda: ["n1", "n2", "n3"] == third.voters())
    assert "n1" == await third.registry.membership.transfer("n1")
    await _wipe(hosts, "n3")
    leader = hosts.running["n1"].registry
    await leader.membership.change(MemberChangeRequest("remove", "n1"))
    await hosts.until(lambda: hosts.running["n1"].node.status().removed and hosts.leader in ("n2", "n3"))
    rest = hosts.running["n3"].registry
    await hosts.until(lambda: ["n2", "n3"] == [node.name for node in rest.local(Nodes()).value])
    await hosts.running["n2"].registry.membership.leave()
    await hosts.until(lambda: ["n3"] == hosts.running["n3"].voters())
    found = (await rest.read(KVGet("key"))).value
    assert found is not None
    assert b"value" == found.value


async def _wipe(hosts: Hosts, name: str) -> None:
    """It loses its disk, and is a voter again under another id."""
    former = hosts.running[name].node.status().id
    await hosts.stop(name)
    shutil.rmtree(hosts.directory / name)
    host = await hosts.start(name, join="n1")
    assert former != host.node.status().id

    def votes() -> bool:
        peers = hosts.running["n1"].node.status().peers
        return {peer.id for peer in peers if peer.name == name and peer.voter} == {host.node.status().id}

    await hosts.until(votes)


async def check_end_of_a_membership(hosts: Hosts) -> None:
    """n2 removes itself while writing. Afterwards it rejects requests, although n1 would still respond to it."""
    first = await hosts.start("n1", peers={"n1": hosts.address("n1")})
    await hosts.until(lambda: hosts.leader == "n1")
    second = await hosts.start("n2", join="n1")
    await first.registry.membership.change(MemberChangeRequest("add", "n2"))
    await hosts.until(lambda: ["n1", "n2"] == [node.name for node in second.registry.local(Nodes()).value])
    tasks: list[asyncio.Task[Ok]] = []

    async def write_on() -> None:
        while not second.node.is_removed():
            tasks.append(asyncio.create_task(second.registry.write(KVSet("early", b"v"))))
            await asyncio.sleep(0.005)

    writing = asyncio.create_task(write_on())
    await asyncio.sleep(0.1)
    assert (await second.registry.membership.change(MemberChangeRequest("remove", "n2"))).done
    await writing
    answers = await asyncio.gather(*tasks, return_exceptions=True)
    # Only writes that begin in the loop iteration in which it learns of its removal may be rejected.
    assert not [answer for answer in answers[:-1] if isinstance(answer, BaseException)]
    calls = (
        second.registry.write(KVSet("late", b"v")),
        second.registry.tell_leader("any", None),
        second.registry.read(KVGet("early")),
    )
    for call in calls:
        with pytest.raises(
            Removed, match=r"This node was removed .* add it again with `raftreg operator raft add n2"
        ):
            await asyncio.wait_for(call, 1)
    with pytest.raises(NoLeader, match="This node was removed"):
        await second.registry.check_ready()
    assert (await first.registry.read(KVGet("late"))).value is None
    await first.registry.membership.change(MemberChangeRequest("add", "n2"))
    await hosts.until(lambda: not second.node.is_removed())
    assert (await second.registry.write(KVSet("again", b"v"))).value is True


def test_removed_node_finishes_accepted_writes_and_rejects_new_ones(tmp_path: Path) -> None:
    check(tmp_path, check_end_of_a_membership)


async def check_recovery(hosts: Hosts, log: pytest.LogCaptureFixture) -> None:
    """n2 and n3 lose their disks and wait as pending nodes; then n1 is recovered as a new cluster."""
    names = NAMES[:3]
    peers = {name: hosts.address(name) for name in names}
    for name in names:
        await hosts.start(name, peers=peers)
    await hosts.until(lambda: hosts.leader != "")
    await hosts.running["n1"].registry.write(KVSet("key", b"value"))
    for name in names:
        await hosts.stop(name)
    for name in ("n2", "n3"):
        shutil.rmtree(hosts.directory / name)
    for name in names:
        await hosts.start(name, peers=peers)
    await hosts.until(lambda: all(host.node.status().cluster_id for host in hosts.running.values()))
    await hosts.stop("n1")

    def make_cluster() -> None:
        with RecoveryDirectory(hosts.directory / "n1", SystemClock()) as remains:
            # As `raftreg recover` does. It cannot tell pending nodes from voters, so it retires nobody.
            remains.make_cluster(supersedes=not remains.running_majority())

    await asyncio.to_thread(make_cluster)
    told = [f"{name} (127.0.0.1:{hosts.ports[name]}) rejected this node" for name in ("n2", "n3")]
    for _ in range(2):  # It stays so.
        log.clear()
        host = await hosts.start("n1", peers=peers)
        await hosts.until(lambda: all(text in log.text for text in told))
        await hosts.until(lambda: hosts.leader == "n1")
        await host.registry.write(KVSet("after", b"recovery"))
        found = (await host.registry.read(KVGet("key"))).value
        assert found is not None
        assert b"value" == found.value
        await hosts.stop("n1")


@pytest.mark.slow
def test_recovered_node_leads_alone_beside_its_old_peers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    check(tmp_path, lambda hosts: check_recovery(hosts, caplog))


@pytest.mark.slow
def test_cluster_grows_heals_and_shrinks_without_data_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(autopilot, "DEAD_S", 2.0)
    monkeypatch.setattr(autopilot, "STAYS_S", 0.5)

    check(tmp_path, check_life_of_a_cluster)

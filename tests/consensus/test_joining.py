"""Nodes that join, rejoin, move and leave, on real disks and sockets."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftreg import versions
from raftreg.clock import SystemClock
from raftreg.consensus import MemberChange, PeerStatus, Status
from raftreg.consensus.node import RaftNode, RaftSettings
from raftreg.errors import NotLeader, OutcomeUnknown, Refused, StartRefused
from raftreg.formats.addresses import Address
from tests.asynchronous import async_test, until
from tests.consensus.fake_engines import ListMachine
from tests.consensus.real_cluster import NAMES, PATIENCE_S, Trio
from tests.e2e.cluster import free_ports

pytestmark = pytest.mark.real_time


class Growth(Trio):
    """One bootstrapped node, and others that know only a member's address."""

    async def found(self, name: str) -> RaftNode:
        """The first node, alone."""
        return await self.begin(name, peers={name: self.address(name)})

    def address(self, name: str) -> tuple[str, int]:
        """Where a node listens."""
        if name not in self.addresses:
            self.addresses[name] = ("127.0.0.1", free_ports(1)[0])
        return self.addresses[name]

    async def begin(
        self, name: str, *through: str, peers: dict[str, tuple[str, int]] | None = None, directory: str = ""
    ) -> RaftNode:
        """Start a node that joins through others."""
        settings = RaftSettings(
            name,
            self.directory / (directory or name),
            self.address(name),
            peers or {},
            None,
            join=[self.address(other) for other in through],
            snapshot_entries=self.snapshot_entries,
            **self.timings,
        )
        machine = self.machines[name] = ListMachine()
        node = self.nodes[name] = RaftNode(settings, machine, SystemClock(), self._ender(name))
        await node.start()
        return node

    async def take_in(self, node: RaftNode, old: str = "") -> None:
        """Add a pending node or replace a member with it, wait until it has caught up, and promote it."""
        member = node.status().id
        await until(lambda: member in {each.id for each in self._leaders_view().strangers})
        await self.change(MemberChange("replace" if old else "add", member, old))
        await until(lambda: any(each.id == member and each.caught_up for each in self._leaders_view().peers))
        await self.change(MemberChange("promote", member))
        await until(lambda: any(each.id == member and each.voter for each in node.status().peers))

    async def change(self, change: MemberChange) -> None:
        """Change the membership through the current leader, which may change on a busy machine."""
        async with asyncio.timeout(PATIENCE_S):
            while not done(change, self._leaders_view()):
                try:
                    await (await self.leader_of()).change_members(change)
                except (NotLeader, OutcomeUnknown, Refused):
                    await asyncio.sleep(0.05)

    def _leaders_view(self) -> Status:
        """The leader's status, or any node's if there is no leader."""
        views = sorted((node.status() for node in self.nodes.values()), key=lambda view: view.term)
        return next((view for view in reversed(views) if view.role == "leader"), views[-1])

    async def leader_of(self) -> RaftNode:
        """The leader among the current members."""

        def leading() -> RaftNode | None:
            return next((node for node in self.nodes.values() if node.status().role == "leader"), None)

        await until(lambda: leading() is not None)
        leader = leading()
        assert leader is not None
        return leader


def peer_of(node: RaftNode, member: str) -> PeerStatus:
    """A member as a node sees it."""
    return next(peer for peer in node.status().peers if peer.id == member)


def done(change: MemberChange, view: Status) -> bool:
    """Whether a change is in the member set that is in use."""
    voters = {peer.id for peer in view.peers if peer.voter}
    members = {peer.id for peer in view.peers}
    if change.kind == "promote":
        return change.member in voters
    if change.kind == "remove":
        return view.members_committed and change.member not in members
    return change.member in members


def with_growth(tmp_path: Path, scenario: Callable[[Growth], Awaitable[None]]) -> None:
    """Run a scenario; what still runs at its end is stopped."""

    async def main() -> None:
        growth = Growth(tmp_path)
        try:
            await scenario(growth)
        finally:
            await growth.stop()

    asyncio.run(main())


async def three(growth: Growth) -> tuple[RaftNode, RaftNode, RaftNode]:
    """n1, and n2 and n3 that joined one after the other, each through the one before it."""
    n1 = await growth.found("n1")
    n2 = await growth.begin("n2", "n1")
    await growth.take_in(n2)
    n3 = await growth.begin("n3", "n2")
    await growth.take_in(n3)
    return n1, n2, n3


def all_connected(*nodes: RaftNode) -> bool:
    """Whether the nodes form a full mesh."""
    return all(peer.connected for node in nodes for peer in node.status().peers)


@async_test(with_growth)
async def test_one_node_grows_to_three_with_one_join_address(growth: Growth) -> None:
    nodes = await three(growth)
    await until(lambda: all_connected(*nodes))
    leader = await growth.leader_of()
    index, _ = await leader.propose(b"x")
    for node in nodes:
        await node.wait_applied(index)
    members = [node.status().id for node in nodes]
    addresses = [str(Address(*growth.addresses[name])) for name in NAMES]
    for node in nodes:
        assert members == [peer.id for peer in node.status().peers]
        assert addresses == [peer.address for peer in node.status().peers]
    await growth.stop()
    again = [await growth.begin(name) for name in NAMES]
    await until(lambda: all_connected(*again))
    # Their logs differ. The one with the longest may still campaign when another has won, until it follows that.
    await until(lambda: {node.status().leader_id for node in again} in [{one} for one in members])
    index, _ = await (await growth.leader_of()).propose(b"y")
    await again[2].wait_applied(index)
    assert [b"x", b"y"] == growth.machines["n3"].applied
    assert {} == growth.ended


@async_test(with_growth)
async def test_removed_node_does_not_campaign_and_can_be_readded(growth: Growth) -> None:
    nodes = await three(growth)
    leader = await growth.leader_of()
    gone = next(node for node in nodes if node is not leader)
    member = gone.status().id
    await growth.change(MemberChange("remove", member))
    await until(lambda: gone.status().removed)
    assert member not in {peer.id for peer in gone.status().peers}
    await growth.stop(gone.settings.name)
    gone = await growth.begin(gone.settings.name)
    await until(lambda: gone.status().removed)
    await until(lambda: [member] == [each.id for each in leader.status().strangers])
    assert gone.runner is not None
    election = gone.runner.raft.election
    campaigns = election.round  # None, unless the removal notice took longer than an election timeout.
    await asyncio.sleep(2 * gone.settings.election_timeout_max_s)
    assert campaigns == election.round
    await growth.take_in(gone)
    assert not gone.status().removed


@async_test(with_growth)
async def test_wiped_node_replaces_its_old_identity(growth: Growth) -> None:
    await three(growth)
    leader = await growth.leader_of()
    name = next(name for name in NAMES if name != leader.settings.name)
    old = growth.nodes[name].status().id
    await growth.stop(name)
    await leader.propose(b"x")
    node = await growth.begin(name, leader.settings.name, directory="empty")
    await growth.take_in(node, old)
    assert node.status().id != old
    assert old not in {peer.id for peer in node.status().peers}
    index, _ = await (await growth.leader_of()).propose(b"y")
    await node.wait_applied(index)
    assert [b"x", b"y"] == growth.machines[name].applied


@pytest.mark.slow
@async_test(with_growth)
async def test_member_with_a_fully_outdated_member_set_rejoins(growth: Growth) -> None:
    nodes = await three(growth)
    await growth.stop("n1")
    for name in ("n4", "n5"):
        await growth.take_in(await growth.begin(name, "n2"))
    for gone in nodes[1:]:
        await growth.change(MemberChange("remove", gone.status().id))
        await growth.stop(gone.settings.name)
    index, _ = await (await growth.leader_of()).propose(b"x")
    n1 = await growth.begin("n1", "n2", "n4")
    await n1.wait_applied(index)
    await until(lambda: all_connected(n1))
    assert ["n1", "n4", "n5"] == [peer.name for peer in n1.status().peers]


@async_test(with_growth)
async def test_pending_node_recognizes_members_missing_from_its_log(growth: Growth) -> None:
    await growth.found("n1")
    n2 = await growth.begin("n2", "n1")
    await growth.take_in(n2)
    n3 = await growth.begin("n3", "n1", "n2")
    await until(lambda: ["n1", "n2"] == [peer.name for peer in n3.status().peers] and all_connected(n3))
    assert () == n3.status().strangers


@async_test(with_growth)
async def test_member_keeps_its_identity_at_a_new_address(growth: Growth) -> None:
    n1, n2, n3 = await three(growth)
    member = n3.status().id
    await growth.stop("n3")
    del growth.addresses["n3"]
    moved = await growth.begin("n3")
    address = str(Address(*growth.addresses["n3"]))
    await until(lambda: all_connected(n1, n2, moved))
    assert [address] * 3 == [peer_of(node, member).address for node in (n1, n2, moved)]


@pytest.mark.slow
@async_test(with_growth)
async def test_copy_from_the_single_node_era_is_detected(growth: Growth, *, tmp_path: Path) -> None:
    await growth.found("n1")
    await growth.stop("n1")
    shutil.copytree(tmp_path / "n1", tmp_path / "copy")
    await growth.begin("n1")
    for name in ("n2", "n3"):
        await growth.take_in(await growth.begin(name, "n1"))
    await growth.stop("n1")
    leader = await growth.leader_of()
    copy = await growth.begin("n1", directory="copy")
    await until(lambda: "n1" in growth.ended)
    assert "is an old copy" in str(growth.ended["n1"])
    assert copy.status().role == "follower"
    await leader.propose(b"x")


@async_test(with_growth)
async def test_member_name_is_free_only_after_its_process_exits(growth: Growth) -> None:
    n1 = await growth.found("n1")
    await growth.take_in(await growth.begin("n2", "n1"))
    growth.nodes["first"] = growth.nodes.pop("n2")
    del growth.addresses["n2"]
    fresh = await growth.begin("n2", "n1", directory="fresh")
    await asyncio.sleep(0.3)
    assert ("starting", ()) == (fresh.status().role, n1.status().strangers)
    await (await growth.leader_of()).propose(b"x")
    await growth.stop("first")
    await until(lambda: [fresh.status().id] == [each.id for each in n1.status().strangers])
    assert {} == growth.ended


@async_test(with_growth)
async def test_name_of_a_live_member_cannot_be_taken_in_another_case(
    growth: Growth, *, caplog: pytest.LogCaptureFixture
) -> None:
    n1 = await growth.found("n1")
    second = await growth.begin("N1", "n1")
    await until(lambda: "another process calls itself n1 too" in caplog.text)
    assert ("starting", ()) == (second.status().role, n1.status().strangers)
    assert {} == growth.ended


def test_pending_node_is_dropped_when_the_feature_level_exceeds_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "levels", lambda: "1..1")

    async def scenario(growth: Growth) -> None:
        n1 = await growth.found("n1")
        growth.machines["n1"].feature_level = 1
        await (await growth.leader_of()).propose(b"a")  # It was noticed that the level is 1.
        old = await growth.begin("n2", "n1")
        growth.machines["n2"].feature_level = 1
        await until(lambda: [old.status().id] == [each.id for each in n1.status().strangers])
        growth.machines["n1"].feature_level = 2
        await (await growth.leader_of()).propose(b"x")
        await until(lambda: () == n1.status().strangers and "upgrade raftreg on n2" in old.status().too_old)
        assert {} == growth.ended

    with_growth(tmp_path, scenario)


@async_test(with_growth)
async def test_bootstrapping_node_joins_when_told_to(growth: Growth) -> None:
    n1 = await growth.found("n1")
    await growth.leader_of()
    n2 = await growth.begin("n2", peers={name: growth.address(name) for name in ("n2", "n3")})
    assert n1._peers is not None
    assert n2._peers is not None
    refusal = n2._peers.judge(n1._peers.own_hello()) or ""
    assert "n1 is not in its `--peers`. Start n2 with `--join" in refusal
    n2.join(growth.address("n1"))
    await growth.take_in(n2)
    assert [True, True] == [peer.voter for peer in n2.status().peers]
    assert {} == growth.ended


@async_test(with_growth)
async def test_repeated_join_address_is_dialed_once(growth: Growth) -> None:
    n2 = await growth.begin("n2", "n1")
    for _ in range(3):
        n2.join(growth.address("n1"))
        n2.join(growth.address("n3"))
    assert [growth.address("n1"), growth.address("n3")] == list(n2.settings.join)


@async_test(with_growth)
async def test_node_without_cluster_or_peers_lists_the_three_ways_to_start(
    growth: Growth, *, tmp_path: Path
) -> None:
    for _ in range(2):
        with pytest.raises(StartRefused) as refused:
            await growth.begin("n1")
        for way in ("--peers", "--join", f"raftreg init --node n1 --data-dir {tmp_path / 'n1'}"):
            assert way in str(refused.value)
        assert not (tmp_path / "n1").exists()
    growth.nodes.clear()

"""Operator requests on real nodes: membership changes and leadership transfer."""

import asyncio

import pytest

from raftreg.consensus import MemberChange
from raftreg.consensus.node import RaftNode
from raftreg.errors import HandingOver, NotLeader, OutcomeUnknown, Refused
from tests.asynchronous import async_test, until
from tests.consensus.real_cluster import Trio, with_trio

pytestmark = pytest.mark.real_time


async def _taken(node: RaftNode, change: MemberChange) -> int:
    """Return the index of a change, retrying until the leader has heard from enough voters."""
    while True:
        try:
            return await node.change_members(change)
        except Refused as refused:
            if "voters would be alive" not in refused.text:
                raise
            await asyncio.sleep(0.02)


@async_test(with_trio)
async def test_leadership_is_transferred_to_the_named_voter(trio: Trio) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()
    assert leader.status().id == await leader.transfer_leadership(leader.status().id)
    await leader.propose(b"x")
    await until(lambda: all(peer.match_index == leader.status().last_index for peer in leader.status().peers))
    assert follower.status().id == await leader.transfer_leadership(follower.status().id)
    await until(lambda: follower.status().role == "leader")
    with pytest.raises(NotLeader):
        await leader.transfer_leadership()


@async_test(with_trio)
async def test_transfer_to_an_absent_voter_or_non_voter_is_rejected(trio: Trio) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()
    away = follower.status().id
    await trio.stop(follower.settings.name)
    await until(lambda: not all(peer.connected for peer in leader.status().peers))
    for to, why in ((away, "is not connected"), ("n9.nobody", "n9.nobody is not a voter")):
        with pytest.raises(Refused, match=why) as caught:
            await leader.transfer_leadership(to)
        assert 409 == caught.value.status
    assert "leader" == leader.status().role


@async_test(with_trio)
async def test_removal_returns_its_index_and_reaches_every_node(trio: Trio) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()
    gone = follower.status().id
    index = await _taken(leader, MemberChange("remove", gone))
    stays = [node for node in trio.nodes.values() if node is not follower]
    await until(lambda: all(node.status().members_index == index for node in stays))
    await until(lambda: all(node.status().members_committed for node in stays))
    assert not any(peer.id == gone for node in stays for peer in node.status().peers)
    with pytest.raises(Refused, match="is not a member"):
        await leader.change_members(MemberChange("remove", gone))
    with pytest.raises(NotLeader):
        await follower.change_members(MemberChange("remove", gone))


@async_test(with_trio)
async def test_removing_the_leader_redirects_to_the_next_leader(trio: Trio) -> None:
    await trio.start()
    first = await trio.leader()
    await until(lambda: all(peer.caught_up for peer in first.status().peers))
    gone = MemberChange("remove", first.status().id)
    with pytest.raises(HandingOver):
        await first.change_members(gone)
    others = [node for node in trio.nodes.values() if node is not first]
    await until(lambda: any(node.status().role == "leader" for node in others))
    (second,) = (node for node in others if node.status().role == "leader")
    await _taken(second, gone)
    assert 2 == len(second.status().peers)


@async_test(with_trio)
async def test_change_on_a_deposed_leader_has_an_unknown_outcome(
    trio: Trio, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()
    await until(lambda: all(peer.caught_up for peer in leader.status().peers))
    monkeypatch.setattr(leader._transport, "send", lambda member, message: True)  # Nothing arrives any more.
    with pytest.raises(OutcomeUnknown, match="check the member list"):
        await leader.change_members(MemberChange("remove", follower.status().id))
    assert "leader" != leader.status().role

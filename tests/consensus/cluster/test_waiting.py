"""Nodes without a cluster that are told to join each other."""

from pathlib import Path

import pytest

from raftreg.consensus.cluster.address_book import RAFT
from raftreg.consensus.cluster.bootstrap import Bootstrap
from raftreg.consensus.cluster.waiting import RECENT_S, JoinStatus
from raftreg.consensus.network.handshake import Hello
from raftreg.consensus.node import RaftNode
from raftreg.consensus.settings import RaftSettings
from raftreg.errors import NoLeader, Refused
from tests.asynchronous import async_test, until
from tests.consensus.test_joining import Growth, with_growth

HERE, THERE = ("10.0.0.1", 8300), ("10.0.0.2", 8300)


async def _why(node: RaftNode) -> str:
    """The reason that /readyz gives for a waiting node."""
    with pytest.raises(NoLeader) as waits:
        await node.read_index()
    return str(waits.value)


async def _until(growth: Growth, node: RaftNode, text: str) -> str:
    """Wait until the node's reason contains the text, and return the reason."""
    peers = node._peers
    assert peers is not None
    await until(lambda: text in str(peers.waiting))
    return await _why(node)


@async_test(with_growth)
async def test_two_clusterless_nodes_joining_each_other_keep_waiting(growth: Growth) -> None:
    n1, n2 = [
        await growth.begin(name, peers={each: growth.address(each) for each in (name, mate)})
        for name, mate in (("n1", "n3"), ("n2", "n4"))
    ]
    n1.join(growth.address("n2"))
    n2.join(growth.address("n1"))
    for node, other, mate in ((n1, "n2", "n3"), (n2, "n1", "n4")):
        why = await _until(growth, node, "--peers")
        assert f"has not joined its cluster yet: waiting for {mate}. " in why
        assert "neither has a cluster yet. Add it to that list, correct its `--node`" in why
        with pytest.raises(Refused, match="neither has a cluster yet"):
            node.join(growth.address(other))
    await growth.begin("n3", peers={each: growth.address(each) for each in ("n1", "n3")})
    await until(lambda: n2.status().cluster_id != "")
    assert n1.status().cluster_id == n2.status().cluster_id
    assert {} == growth.ended


@async_test(with_growth)
async def test_join_rejects_self_and_peers_waiting_for_the_same_node(growth: Growth) -> None:
    peers = {name: growth.address(name) for name in ("n1", "n2", "n3")}
    n1, n2 = await growth.begin("n1", peers=peers), await growth.begin("n2", peers=peers)
    assert (await _until(growth, n1, "waiting for n3")).endswith("waiting for n3")
    with pytest.raises(Refused, match="n2 has no cluster either, and both nodes are waiting for n3"):
        n1.join(growth.address("n2"))
    with pytest.raises(Refused, match="That address is n2 itself"):
        n2.join(growth.address("n2"))
    assert {} == growth.ended


def test_rejection_expires_unless_it_is_repeated(tmp_path: Path) -> None:
    time = [100.0]
    waiting = JoinStatus(Bootstrap("n1", "n1.a", ()), lambda: time[0])
    settings = RaftSettings("n1", tmp_path, HERE, {}, None)
    waiting.refused(Hello(1, None, "n2", "b", "x", 1, {RAFT: "10.0.0.2:8300"}), "not admitted: no cluster")
    assert "no cluster" == waiting.no_use(settings, THERE)
    assert str(waiting).endswith("to join. no cluster")
    time[0] += RECENT_S
    assert None is waiting.no_use(settings, THERE)
    assert "waiting for a member of the cluster to join" == str(waiting)
    waiting.told("n2", "unproved: busy", THERE)
    assert "n2 rejected this node: busy" == waiting.no_use(settings, THERE)
    waiting.refused(Hello(1, "c", "n2", "b", "x", 1, {RAFT: "10.0.0.2:8300"}), "another cluster")
    assert "n2 rejected this node: busy" == waiting.no_use(settings, THERE)

"""How a node reacts when peers reject it."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from raftreg.clock import SystemClock
from raftreg.consensus.cluster import cluster_peers as consensus_circle
from raftreg.consensus.cluster.admission import Admission
from raftreg.consensus.cluster.bootstrap import FORGETFUL, NOT_ADMITTED
from raftreg.consensus.cluster.cluster_peers import PeerActions
from raftreg.consensus.cluster.identity import open_data_dir
from raftreg.consensus.cluster.peers import Peers
from raftreg.consensus.members import Members
from raftreg.consensus.network.handshake import Hello
from raftreg.consensus.settings import RaftSettings
from raftreg.consensus.storage.raft_log import MembersEntry


def _run(work: Callable[[], object]) -> None:
    work()


class Circle:
    """n1 in a cluster of three, connected to at most n3."""

    def __init__(self, *, met: bool) -> None:
        self.newest = MembersEntry(1, 1, Members("c", frozenset({"n1.a", "n2.b", "n3.c"})))
        self.admission = Admission(
            "n1.a",
            lambda: self.newest.members,
            send=lambda member, message: True,
            count_start=lambda: None,
            up=lambda member: None,
            later=lambda work: None,
            is_new=True,
        )
        if met:
            self.admission.met(Hello(1, "c", "n3", "c", "nonce", 1, {}))


class Refused:
    """The peers of n1. Records fatal errors instead of exiting."""

    def __init__(self, folder: Path, cluster_peers: Circle | None, *, peers: bool = True) -> None:
        addresses = {f"n{number}": ("127.0.0.1", number) for number in (1, 2, 3)} if peers else {}
        settings = RaftSettings("n1", folder, ("127.0.0.1", 1), addresses, None)
        data_dir = open_data_dir(folder, "n1", SystemClock())
        self.ends: list[str] = []
        self.peers = Peers(
            settings,
            data_dir,
            PeerActions(
                send=lambda member, message: True,
                reset=lambda member: None,
                aim=lambda targets: None,
                later=lambda seconds, work: None,
                now=lambda: 0.0,
            ),
            adopt=lambda genesis, made_here: None,
            guarded=_run,
            on_fatal=lambda error: self.ends.append(str(error)),
        )
        self.peers.cluster_peers = cast(consensus_circle.ClusterPeers | None, cluster_peers)


@pytest.fixture
def refused(tmp_path: Path) -> Refused:
    """n1, already accepted by one of its peers."""
    return Refused(tmp_path / "n1", Circle(met=True))


def test_node_exits_if_one_peer_knows_a_newer_start_of_it(refused: Refused) -> None:
    refused.peers.told_refused("n2", f"{FORGETFUL}an old copy")
    assert ["n2 rejected this node: an old copy"] == refused.ends
    assert "n2 rejected this node: an old copy" == refused.peers.data_dir.identity.outdated


@pytest.mark.parametrize("text", [f"{NOT_ADMITTED}not a member", f"unproved: {FORGETFUL}an old copy", "busy"])
def test_other_rejections_do_not_stop_an_admitted_node(refused: Refused, text: str) -> None:
    refused.peers.told_refused("n2", text)
    assert [] == refused.ends


def test_rejections_are_counted_per_case_insensitive_name(tmp_path: Path) -> None:
    refused = Refused(tmp_path / "n1", Circle(met=False))
    for name in ("n2", "N2"):
        refused.peers.told_refused(name, f"{NOT_ADMITTED}go away")
    assert [] == refused.ends
    refused.peers.told_refused("N3", f"{NOT_ADMITTED}go away")
    assert 1 == len(refused.ends)


def test_node_exits_when_a_majority_of_peers_rejects_it(tmp_path: Path) -> None:
    refused = Refused(tmp_path / "n1", Circle(met=False))
    refused.peers.told_refused("n2", f"{NOT_ADMITTED}another cluster")
    refused.peers.told_refused("n9", f"{NOT_ADMITTED}another cluster")
    assert [] == refused.ends
    refused.peers.told_refused("n3", f"{NOT_ADMITTED}another cluster")
    assert ["n3 rejected this node: another cluster"] == refused.ends


@pytest.mark.parametrize("alone", [True, False])
def test_recovered_node_ignores_rejections_from_its_old_cluster(tmp_path: Path, *, alone: bool) -> None:
    cluster_peers = Circle(met=False)
    refused = Refused(tmp_path / "n1", cluster_peers)
    data_dir = refused.peers.data_dir
    data_dir.identity = replace(data_dir.identity, recovered=True)
    if alone:
        cluster_peers.newest = MembersEntry(1, 1, Members("c", frozenset({data_dir.identity.member_id})))
    for name in ("n2", "n3"):
        refused.peers.told_refused(name, f"{NOT_ADMITTED}another cluster")
    assert ([] if alone else ["n3 rejected this node: another cluster"]) == refused.ends


@pytest.mark.parametrize("peers", [True, False])
def test_joining_node_retries_after_rejection(tmp_path: Path, *, peers: bool) -> None:
    refused = Refused(tmp_path / "n1", None, peers=peers)
    refused.peers.told_refused("n2", f"{NOT_ADMITTED}n1 is not in the --peers of n2")
    assert (["n2 rejected this node: n1 is not in the --peers of n2"] if peers else []) == refused.ends


@pytest.mark.parametrize("join", [False, True])
def test_bootstrapping_node_accepts_a_cluster_only_when_told_to_join(tmp_path: Path, *, join: bool) -> None:
    peers = Refused(tmp_path, None).peers
    if join:
        peers.settings = replace(peers.settings, join=[("127.0.0.1", 7)])
    with_cluster, without = (
        Hello(1, "c", "n7", "x", "nonce", 1, {}),
        Hello(1, None, "n7", "x", "nonce", 1, {}),
    )
    assert join == (peers.judge(with_cluster) is None)
    assert "n7 is not in the `--peers` of n1" in (peers.judge(without) or "")
    assert peers.judge(Hello(1, None, "n2", "b", "nonce", 1, {})) is None

"""A rolling upgrade from the previous release, with real processes of both releases."""

import subprocess

import pytest

from bench.upgrade import follow_locks, unpack_release, use_checkout
from raftreg import __version__
from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster

PREVIOUS_COMMIT = "e23325d5"
PREVIOUS_VERSION = "0.3.0"
DOWN_S = 1.5  # long enough for the leader to mark the node absent


def test_upgrade_from_the_previous_release_keeps_locks_and_fails_no_request(tmp_path):
    try:
        use_previous = unpack_release(PREVIOUS_COMMIT, tmp_path / "release")
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a clone that has commit {PREVIOUS_COMMIT}")
    versions_of_peers = {}

    def use_current(node):
        peer = next(one for one in cluster.nodes.values() if one is not node)
        versions_of_peers.setdefault(peer.name, peer.status()["Version"])
        use_checkout(node)

    with Cluster(tmp_path / "cluster") as cluster:
        # This raises if a request fails or a lock is lost.
        follow_locks(cluster, use_previous, use_current, DOWN_S)
        statuses = [node.status() for node in cluster.nodes.values()]
    assert PREVIOUS_VERSION in versions_of_peers.values()
    assert {__version__} == {status["Version"] for status in statuses}
    assert {LEVEL_MAX} == {status["FeatureLevel"] for status in statuses}

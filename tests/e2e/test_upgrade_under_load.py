"""A rolling upgrade from the previous release, with real processes of both releases."""

import shutil
import subprocess

import pytest

from bench.upgrade import ROOT, follow_locks, unpack_release, use_checkout
from raftreg import __version__
from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster

PREVIOUS_COMMIT = "1c7823fa"
PREVIOUS_VERSION = "0.4.0"
DOWN_S = 1.5  # long enough for the leader to mark the node absent


def has_previous_commit():
    command = ["git", "-C", str(ROOT), "cat-file", "-e", PREVIOUS_COMMIT]
    return bool(shutil.which("git")) and subprocess.run(command, capture_output=True).returncode == 0


@pytest.mark.skipif(not has_previous_commit(), reason=f"needs git and a clone with commit {PREVIOUS_COMMIT}")
def test_upgrade_from_the_previous_release_keeps_locks_and_fails_no_request(tmp_path):
    use_previous = unpack_release(PREVIOUS_COMMIT, tmp_path / "release")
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

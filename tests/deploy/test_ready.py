"""`raftreg ready`: whether a node may receive requests, and whether it may stop."""

import shutil
import threading

import pytest

from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.fleet import readiness, run


@pytest.fixture
def cluster(tmp_path):
    """Three nodes."""
    with Cluster(tmp_path) as running:
        running.start()
        yield running


def test_node_may_stop_while_a_majority_of_healthy_voters_is_left(cluster):
    """A rolling restart waits for the node before."""
    first, second, third = cluster.nodes.values()
    cli = Runner(f"127.0.0.1:{first.http}")
    assert "ready\n" == cli.output("ready", "--wait", "1m")
    result = cli.run("ready", "--to-stop", "--wait", "1m")
    assert (0, "n1 may stop: 2 of 3 voters are left\n") == (result.exit_code, result.stdout)
    third.kill()
    told = "n1 must not stop now: 1 of 3 voters would be left, and 2 are needed; n3 failed or is still catching up"
    wait_until("the leader misses n3", lambda: cli.run("ready", "--to-stop").exit_code == 1)
    result = cli.run("ready", "--to-stop", "--wait", "1s")
    assert (1, "", f"raftreg: {told}") == (result.exit_code, result.stdout, result.stderr.splitlines()[-1])
    starting = threading.Timer(0.5, cluster.start, ("n3",))
    starting.start()
    result = cli.run("ready", "--to-stop", "--wait", "1m")
    starting.join()
    assert (0, "n1 may stop: 2 of 3 voters are left\n") == (result.exit_code, result.stdout)
    second.kill()
    third.kill()
    wait_until("the leader's lease has expired", lambda: "not ready: " in cli.run("ready").stderr)
    assert "No cluster leader" in cli.run("ready", "--to-stop").stderr


def test_only_voter_must_not_stop():
    with DevNode(node="n1") as node:
        told = Runner(node.address).run("ready", "--to-stop", "--wait", "1s").stderr
    assert told.endswith("n1 must not stop now: 0 of 1 voters would be left, and 1 are needed\n")


def test_node_without_a_cluster_may_stop(cluster):
    run("operator", "raft", "remove", "n3", "--http-addr", f"127.0.0.1:{cluster['n1'].http}")
    third = cluster["n3"]
    wait_until("n3 knows it", lambda: third.status()["Removed"])
    told = "n3 may stop: it is not a cluster member\n"
    assert told == Runner(f"127.0.0.1:{third.http}").output("ready", "--to-stop")
    third.kill()
    shutil.rmtree(third.data)
    for node in cluster.running():
        node.kill()
    third.start()
    wait_until("n3 answers", lambda: readiness(third) or None)
    assert told == Runner(f"127.0.0.1:{third.http}").output("ready", "--to-stop")


def test_ready_waits_for_a_node_that_is_not_listening_yet():
    assert "cannot reach http://127.0.0.1:1" in Runner("127.0.0.1:1").failure("ready")

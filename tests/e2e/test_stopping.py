"""Graceful shutdown: a node transfers leadership and finishes its requests."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

from tests.e2e.cluster import Cluster, finish_get, start_get, start_put, wait_until
from tests.e2e.witness import Witness, acks_again, under_writes


def test_sigterm_transfers_leadership_and_exits_0(cluster: Cluster) -> None:
    leader = cluster.leader()
    term = leader.status()["Term"]
    leader.signal(signal.SIGTERM)
    assert 0 == leader.wait()
    successor = cluster.leader(other_than=leader.name)
    assert "handing leadership over" in leader.log.read_text()
    assert term < successor.status()["Term"]
    cluster.start(leader.name)


def test_ctrl_c_stops_a_node_like_sigterm(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    node.signal(signal.SIGINT)
    assert 0 == node.wait()


def test_other_signals_do_not_end_a_node(cluster: Cluster) -> None:
    """Each is one line in the log. SIGHUP, which may also come from a closed terminal, reads files again."""
    node = cluster.followers()[0]
    for number in (signal.SIGPIPE, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        node.signal(number)
    wait_until("lines in the log", lambda: node.log.read_text().count(" changes nothing: ") == 2)
    wait_until("a reload", lambda: "reloaded (SIGHUP): nothing changed" in node.log.read_text())
    assert 200 == node.get("/readyz").status


def test_sighup_does_not_kill_a_starting_node(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    os.mkfifo(file)
    with subprocess.Popen([sys.executable, "-m", "raftreg", "agent", "--config", str(file)]) as process:
        with file.open("wb", buffering=0) as pipe:
            pipe.write(b"no-such-setting = 1")
            process.send_signal(signal.SIGHUP)
        assert 2 == process.wait(30)


def test_writers_of_the_other_nodes_see_no_error_while_the_leader_stops(cluster: Cluster) -> None:
    leader = cluster.leader()

    def stop_leader(witness: Witness) -> None:
        acks_again(witness, count=20)
        leader.signal(signal.SIGTERM)
        assert 0 == leader.wait()
        acks_again(witness, count=20)

    assert not under_writes(cluster, stop_leader, cluster.followers(), writers=8).failures


def test_blocking_queries_get_a_response_before_shutdown(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    assert 200 == node.put("/v1/kv/key", b"value").status
    index = node.get("/v1/kv/key").headers["x-consul-index"]

    waiting = start_get(node.http, f"/v1/kv/key?index={index}&wait=60s")
    # Once a later request has completed, the node has read the blocking query.
    assert 200 == node.get("/v1/kv/key").status
    node.signal(signal.SIGTERM)
    assert finish_get(waiting).startswith("HTTP/1.1 200 ")
    assert 0 == node.wait()


def test_a_leader_that_lost_its_majority_still_stops(cluster: Cluster) -> None:
    leader = cluster.leader()
    for node in cluster.followers():
        node.signal(signal.SIGSTOP)
    waiting = start_put(leader.http, "/v1/kv/key", b"value")
    wait_until("the leader gave up", lambda: leader.status()["Role"] != "leader")
    leader.signal(signal.SIGTERM)
    assert 0 == leader.wait(9.0)  # less than the time that a write may take
    waiting.close()


def test_a_stopped_node_leaves_its_port_free(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    node.signal(signal.SIGTERM)
    assert 0 == node.wait()
    for port in (node.http, node.raft):
        with socket.socket() as probe:
            assert 0 != probe.connect_ex(("127.0.0.1", port))

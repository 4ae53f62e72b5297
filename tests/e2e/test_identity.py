"""Accidents with data directories in a running cluster are reported, and lose no data."""

import shutil
import signal
from contextlib import suppress

import pytest

from tests.e2e.cluster import Cluster, Node, wait_until
from tests.e2e.witness import Witness, acks_again, witnessed


def copy(source: Node, target: Node) -> None:
    """What `cp -a` makes of a data directory, whether its node runs or not."""

    def copy_file(old: str, new: str) -> None:
        # A running node renames its temporary files.
        with suppress(FileNotFoundError):
            shutil.copy2(old, new)

    shutil.copytree(source.data, target.data, copy_function=copy_file, dirs_exist_ok=True)


def exit_line(node: Node) -> str:
    """The last line of a process that exits with an error for the operator to fix."""
    code = node.wait()
    lines = node.log.read_text().splitlines()
    assert 1 == code, lines[-10:]
    assert "ERROR" in lines[-1], lines[-10:]
    return lines[-1]


def logs(nodes: list[Node]) -> str:
    """All that these nodes logged."""
    return "".join(node.log.read_text() for node in nodes)


def others(cluster: Cluster, node: Node) -> list[Node]:
    """The other members."""
    return [other for other in cluster.nodes.values() if other.name != node.name]


def is_in(node: Node) -> bool:
    """Whether a node is ready and every peer has let it in; False also if its process ends right now."""
    try:
        return node.get("/readyz").status == 200 and all(peer["Connected"] for peer in node.status()["Peers"])
    except OSError:
        return False


def readiness(node: Node) -> str | None:
    """Why a node is not ready; None if it is ready or does not respond yet."""
    try:
        reply = node.get("/readyz")
    except OSError:
        return None
    return reply.text if reply.status == 503 else None


def what_became_of(node: Node) -> str:
    """Whether a started node was admitted by every peer or has exited; "" if neither."""
    assert node.process is not None
    if node.process.poll() is not None:
        return "ended"
    return "in" if is_in(node) else ""


def only_with(node: Node, other: Node, witness: Witness) -> None:
    """Make writes whose quorum includes this follower but not the other."""
    other.signal(signal.SIGSTOP)
    for _ in range(3 * len(witness.ports)):
        acks_again(witness)
    other.signal(signal.SIGCONT)
    wait_until("everybody is in", lambda: is_in(node) and is_in(other))


@pytest.fixture
def cluster(cluster: Cluster) -> Cluster:
    """Three nodes that have all connected to each other, which they need in order to detect a copy."""
    for node in cluster.running():
        wait_until(f"{node.name} is in", lambda node=node: is_in(node))  # type: ignore[misc]  # a default of its own
    return cluster


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_wiped_member_becomes_pending_and_prints_the_command_to_run(cluster: Cluster, role: str) -> None:

    def accident(witness: Witness) -> None:
        node = cluster.leader() if role == "leader" else cluster.followers()[0]
        node.kill()
        shutil.rmtree(node.data)
        node.start()
        command = f"raftreg operator raft replace {node.name}"
        wait_until("the leader says so", lambda: command in cluster.leader().log.read_text())
        wait_until("it says so", lambda: command in (readiness(node) or ""))
        assert f"this node is not a member of cluster {cluster.leader().status()['ClusterID']}" in logs(
            [node]
        )
        acks_again(witness)
        node.kill()

    assert [] == witnessed(cluster, accident).violations


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_copy_of_a_running_node_exits_and_the_original_stays(cluster: Cluster, role: str) -> None:

    def accident(witness: Witness) -> None:
        node = cluster.leader() if role == "leader" else cluster.followers()[0]
        guest = cluster.guest(node.name, "copy")
        copy(node, guest)
        acks_again(witness)
        guest.start()
        line = exit_line(guest)
        assert "two processes run on copies of one data directory" in line
        assert "copies of one data directory" in logs(others(cluster, node))
        wait_until("the original is in", lambda: is_in(node))

    assert [] == witnessed(cluster, accident).violations


def test_outdated_copy_exits_however_often_it_is_restarted(cluster: Cluster) -> None:

    def accident(witness: Witness) -> None:
        node = cluster.followers()[0]
        guest = cluster.guest(node.name, "backup")
        copy(node, guest)
        for _ in range(2):
            node.kill()
            cluster.start(node.name)
        node.kill()
        acks_again(witness)
        guest.start()
        assert "is an old copy" in exit_line(guest)
        assert f"refused {node.name}" in logs(others(cluster, node))
        for _ in range(4):
            guest.start()
            assert "found to be an old copy and not used any more" in exit_line(guest)
        cluster.start(node.name)
        wait_until("the original is in", lambda: is_in(node))

    assert [] == witnessed(cluster, accident).violations


def test_copy_that_lacks_acknowledged_entries_exits_before_admission(cluster: Cluster) -> None:

    def accident(witness: Witness) -> None:
        node, other = cluster.followers()
        guest = cluster.guest(node.name, "copy")
        copy(node, guest)
        only_with(node, other, witness)
        term = cluster.leader().status()["Term"]
        node.kill()
        guest.start()
        if wait_until("the copy is in or ended", lambda: what_became_of(guest) or None) == "in":
            # There was an election meanwhile, and the new leader knows nothing of those acks.
            assert term < cluster.leader().status()["Term"]
            return
        assert "the node had acknowledged entry" in exit_line(guest)
        assert f"refused {node.name}" in cluster.leader().log.read_text()
        cluster.start(node.name)
        wait_until("the original is in", lambda: is_in(node))

    assert [] == witnessed(cluster, accident).violations


def test_moved_directory_rejoins_with_updated_peers(cluster: Cluster) -> None:

    def accident(witness: Witness) -> None:
        moving = cluster.followers()[0]
        moving.kill()
        guest = cluster.guest(moving.name, "moved")
        shutil.move(moving.data, guest.data)
        peers = cluster.peers.replace(f":{moving.raft}", f":{guest.raft}")
        cluster.guests.remove(guest)
        cluster.nodes[moving.name] = guest
        guest.arguments += ["--peers", peers]
        guest.start()
        for node in others(cluster, guest):
            node.kill()
            node.arguments += ["--peers", peers]
            cluster.start(node.name)
            acks_again(witness)
        wait_until("the moved node is ready", guest.is_ready)

    assert [] == witnessed(cluster, accident).violations


def test_cloned_cluster_is_rejected_by_the_original(cluster: Cluster) -> None:

    def accident(witness: Witness) -> None:
        clones = [cluster.guest(name, f"clone-{name}") for name in cluster.nodes]
        for clone in clones:
            copy(cluster[clone.name], clone)
        acks_again(witness)
        for clone in clones:
            # Each clone reaches itself at its own address, and everybody else at that of the original.
            own = cluster[clone.name]
            clone.arguments += ["--peers", cluster.peers.replace(f":{own.raft}", f":{clone.raft}")]
            clone.start()
        for clone in clones:
            assert "two processes run on copies of one data directory" in exit_line(clone)
        for node in cluster.running():
            wait_until(f"{node.name} is in", lambda node=node: is_in(node))  # type: ignore[misc]  # see above

    assert [] == witnessed(cluster, accident).violations

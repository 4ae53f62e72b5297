"""A cluster and the one that `raftreg recover` made from it do not serve side by side."""

import asyncio
import signal
from pathlib import Path

from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.clock import SystemClock
from raftreg.consensus.cluster.identity import open_data_dir, read_identity
from raftreg.consensus.core.member import ROLLED_BACK_HINT
from tests.e2e.cluster import Cluster, Node, wait_until
from tests.e2e.test_identity import exit_line, is_in


def recover(node: Node, *options: str, exit_code: int = 0) -> str:
    result = CliRunner().invoke(raftreg, ["recover", "--data-dir", str(node.data), *options])
    assert exit_code == result.exit_code, result.output
    return result.output


def recover_from(node: Node) -> str:
    return recover(node, "--from-this-node", "--yes-i-understand", str(read_identity(node.data).cluster_id))


def keyed_cluster(folder: Path) -> Cluster:
    key = str(folder / "key")
    assert 0 == CliRunner().invoke(raftreg, ["keygen", key]).exit_code
    return Cluster(folder, cluster_key_file=key)


def test_old_members_halt_until_they_are_resumed(tmp_path: Path) -> None:
    with keyed_cluster(tmp_path) as cluster:
        cluster.start()
        assert 200 == cluster["n1"].put("/v1/kv/order", b"paid").status
        for node in cluster.running():
            node.kill()
        output = recover_from(cluster["n1"])
        assert "still running" not in output
        assert "If they are only cut off" in output
        cluster.start("n1")
        old_members = [cluster["n2"], cluster["n3"]]
        for node in old_members:
            node.start()
        for node in old_members:
            message = exit_line(node)
            assert "which `raftreg recover` has replaced" in message
            assert f"raftreg snapshot save FILE --data-dir {node.data}" in message
            assert f"note: {node.name} has halted" in recover(node)

        cluster["n1"].kill()
        cluster["n2"].start()
        assert "raftreg recover --resume" in exit_line(cluster["n2"])

        assert "has not halted" in recover(cluster["n1"], "--resume", exit_code=1)
        for node in old_members:
            recover(node, "--resume")
        cluster.start("n2", "n3")
        assert "paid" == cluster["n2"].get("/v1/kv/order?raw").text


def test_a_node_that_lost_its_disk_cannot_be_recovered(tmp_path: Path) -> None:
    """Its successor would be empty, and would halt the members that have the data."""
    with keyed_cluster(tmp_path) as cluster:
        cluster.start()
        node = cluster["n3"]
        cluster_id = str(read_identity(node.data).cluster_id)
        node.kill()
        node.data.rename(tmp_path / "lost")
        node.start()
        wait_until("n3 is pending", lambda: "raftreg operator raft replace n3" in node.log.read_text())
        node.kill()
        assert "has none of the cluster's data" in recover(node)
        output = recover(node, "--from-this-node", "--yes-i-understand", cluster_id, exit_code=1)
        assert "has none of the cluster's data" in output


def test_an_outvoted_survivor_is_recovered_only_after_the_majority_has_stopped(tmp_path: Path) -> None:
    with keyed_cluster(tmp_path) as cluster:
        cluster.start()
        node = cluster["n1"]
        node.kill()
        directory = open_data_dir(node.data, "n1", SystemClock())
        directory.halt(ROLLED_BACK_HINT)
        asyncio.run(directory.close())
        before = read_identity(node.data)

        output = recover(node, "--from-this-node", "--yes-i-understand", str(before.cluster_id), exit_code=1)
        assert "Stop n2, n3" in output
        assert before == read_identity(node.data)

        cluster["n2"].kill()
        cluster["n3"].kill()
        output = recover_from(node)
        assert "save a backup of both" in output
        assert "loses no data" not in output


def test_mistaken_recovery_halts_only_the_recovered_node(tmp_path: Path) -> None:
    with keyed_cluster(tmp_path) as cluster:
        cluster.start()
        node = cluster["n1"]
        wait_until("n1 has met both peers", lambda: is_in(node))
        node.signal(signal.SIGTERM)
        node.wait()
        output = recover_from(node)
        assert "still running (n2, n3)" in output
        assert "If this was a mistake or a drill, leave the other nodes alone" in output
        node.start()
        assert "still has a leader" in exit_line(node)
        assert 200 == cluster["n2"].put("/v1/kv/order", b"paid").status

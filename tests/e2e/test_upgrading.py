"""Rolling upgrades of real nodes, and data written by an older release."""

import base64
import signal
import subprocess
from pathlib import Path

from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, Node, wait_until
from tests.e2e.witness import under_writes
from tests.failures import safety_check

FORMER, NEXT = {"RELEASE": "former"}, {"RELEASE": str(LEVEL_MAX + 1)}
DATA = Path(__file__).with_name("former.tar.gz")


def as_release(node: Node, environ: dict[str, str] | None) -> None:
    """From its next start on the node runs another release; None is this one."""
    node.module = "raftreg" if environ is None else "tests.e2e.older_release"
    node.environ = environ or {}


def level_of(node: Node) -> int:
    """The feature level that a node knows of."""
    level: int = node.status()["FeatureLevel"]
    return level


def restart(node: Node, environ: dict[str, str] | None) -> None:
    """Stop a node gracefully and start it as another release."""
    node.signal(signal.SIGTERM)
    assert 0 == node.wait()
    as_release(node, environ)
    node.start()


def upgrade_all(cluster: Cluster) -> None:
    nodes = cluster.nodes.values()
    for node in nodes:
        assert {1} == {level_of(other) for other in nodes}
        restart(node, None)
        wait_until(f"{node.name} is ready", node.is_ready)
    wait_until("the level", lambda: {LEVEL_MAX} == {level_of(node) for node in nodes})


def refusal(node: Node, part: str) -> str | None:
    """Why a node is not ready, if that is for the reason that is expected."""
    assert node.process is not None
    assert node.process.poll() is None, node.tail()
    try:
        answer = node.get("/readyz", timeout_s=5.0)
    except OSError:
        return None
    return answer.text if answer.status == 503 and part in answer.text else None


def test_rolling_upgrade_under_writes_loses_nothing(tmp_path: Path) -> None:
    with (cluster := Cluster(tmp_path)):
        for node in cluster.nodes.values():
            as_release(node, FORMER)
        cluster.start()
        record = under_writes(cluster, lambda _: upgrade_all(cluster))
        assert len(record.acknowledged) > 5
        n1, n2, n3 = cluster.nodes.values()
        for key, value in record.acknowledged.items():
            assert str(value) == n1.get(f"/v1/kv/{key}?raw").text

        restart(n3, FORMER)
        why = wait_until("a refusal", lambda: refusal(n3, f"feature level {LEVEL_MAX}"))
        assert "upgrade raftreg on" in why
        assert f"feature level {LEVEL_MAX}" in n3.status()["TooOld"]
        wait_until(
            "n3 is told", lambda: "n3 knows levels 1 to 1: upgrade raftreg on n3" in n3.log.read_text()
        )
        assert 200 == n1.put("/v1/kv/more", b"x").status
        restart(n3, None)
        wait_until("n3 is ready", n3.is_ready)
        assert "x" == n3.get("/v1/kv/more?raw&consistent").text
        assert LEVEL_MAX == level_of(n2)


def test_nodes_with_a_key_encrypt_once_all_are_upgraded(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    key.write_text(base64.b64encode(bytes(32)).decode())
    key.chmod(0o600)
    with (cluster := Cluster(tmp_path / "c", cluster_key_file=str(key))):
        for node in cluster.nodes.values():
            as_release(node, FORMER)
        cluster.start()
        under_writes(cluster, lambda _: upgrade_all(cluster))
        n1, _, n3 = cluster.nodes.values()
        n3.kill()
        as_release(n3, FORMER)
        n3.start()
        with safety_check():
            wait_until("a refusal", lambda: "it does not encrypt" in n1.said())
        assert not n3.is_ready()


def test_feature_level_waits_for_the_older_nodes(tmp_path: Path) -> None:
    with (cluster := Cluster(tmp_path)):
        n1, n2, n3 = cluster.nodes.values()
        as_release(n3, NEXT)
        cluster.start()
        wait_until("the level", lambda: {LEVEL_MAX} == {level_of(node) for node in cluster.nodes.values()})
        n3.signal(signal.SIGTERM)
        n3.wait()
        restart(n2, NEXT)
        cluster.start("n3")
        advice = f"Feature level {LEVEL_MAX + 1} is not active yet: n1 supports only level {LEVEL_MAX}"
        wait_until("advice", lambda: any(note.startswith(advice) for note in n3.status()["Advice"]))
        assert {LEVEL_MAX} == {level_of(node) for node in (n1, n2, n3)}
        restart(n1, NEXT)
        wait_until("the next level", lambda: {LEVEL_MAX + 1} == {level_of(node) for node in (n2, n3)})


def test_data_of_the_first_release_is_read(tmp_path: Path) -> None:
    """A data directory that its process left behind when it was killed: snapshots, log, identity."""
    with (cluster := Cluster(tmp_path, size=1)):
        node = cluster["n1"]
        node.data.mkdir(exist_ok=True)
        subprocess.run(["tar", "-xf", str(DATA), "-C", str(node.data)], check=True)
        cluster.start()
        wait_until("the level", lambda: level_of(node) == LEVEL_MAX)
        values = {f"k{number % 40}": f"v{number}" for number in range(1, 261)}
        assert values == {key: node.get(f"/v1/kv/{key}?raw").text for key in values}
        (lock,) = node.get("/v1/kv/lock").json()
        assert (200, "bG9ja2Vk") == (node.get(f"/v1/session/info/{lock['Session']}").status, lock["Value"])
        assert [80] == [row["ServicePort"] for row in node.get("/v1/catalog/service/web").json()]

"""Every acknowledged write is present exactly once on every node, whatever was killed."""

import time

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.witness import Witness, acks_again, under_writes

KILLS = 4
KILL_EVERY_S = 4.0
WRITERS = 32


@pytest.mark.newest
def test_acknowledged_writes_survive_killed_leaders_and_a_killed_cluster(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """Under 32 writers and a leader killed every 4 s nothing is lost or done twice; nor when all are killed at once."""
    killed = []

    def kill_leaders(witness: Witness) -> None:
        for _ in range(KILLS):
            time.sleep(KILL_EVERY_S)
            leader = cluster.leader()
            leader.kill()
            killed.append(leader.name)
            cluster.start(leader.name)
        acks_again(witness)

    record = under_writes(cluster, kill_leaders, writers=WRITERS)
    gap_s = record.longest_gap_s(min(record.acks_at), max(record.acks_at))
    with capsys.disabled():
        print(
            f"\n{len(record.acks_at)} writes acknowledged, {record.failures.total()} resent, killed: {killed}, "
            f"longest gap between acknowledged writes: {gap_s * 1000:.0f} ms"
        )
    assert all(record.acknowledged == record.held_by(node) for node in cluster.running())

    for node in cluster.running():
        node.kill()
    began = time.monotonic()
    cluster.start()
    with capsys.disabled():
        print(f"all three killed at once, ready again after {time.monotonic() - began:.1f} s")
    assert all(record.acknowledged == record.held_by(node) for node in cluster.running())
    record.check(cluster)

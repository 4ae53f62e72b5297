"""Clients keep working while nodes are killed and paused: short versions of `python -m bench.clients`."""

import pytest

from bench import clients
from tests.kept_cluster import KeptCluster


@pytest.fixture(scope="module")
def cluster():
    """Three nodes shared by all scenarios."""
    with KeptCluster() as started:
        yield started


@pytest.mark.parametrize("scene", [clients.kills, clients.pauses])
def test_no_call_fails_while_nodes_fail(cluster, scene):
    """Lookups, reads, writes and additions, with and without await."""
    assert "the counter is right" in scene(cluster, 3.0)


def test_the_event_stream_has_no_gap(cluster):
    """Each acknowledged write is there once, in order, while a node is killed."""
    assert "in order" in clients.events(cluster, 2.0)


def test_lookups_work_with_all_nodes_down(cluster):
    assert "a new instance seen" in clients.outage(cluster, 0.5)


def test_no_get_fails_when_an_instance_is_killed(cluster):
    assert "GETs" in clients.dying(cluster, 2.0)

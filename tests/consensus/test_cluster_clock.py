"""Cluster time follows the majority of the voters' clocks, as `PeerClocks` measures them."""

import pytest

from raftreg.consensus import messages as m
from raftreg.consensus.cluster.peer_clocks import PeerClocks
from raftreg.consensus.cluster_clock import ClusterClock
from raftreg.consensus.network.handshake import FEATURES, Hello
from raftreg.errors import Refused
from tests.fake_clock import FakeClock

EPOCH = 1_700_000_000.0
YEAR = 365 * 86_400.0
WRONG = pytest.mark.parametrize("wrong", [YEAR, -YEAR, 100.0])


class Node(FakeClock):
    """The clocks of node "a". Its wall clock is `offset` ahead of the true time."""

    def __init__(self, offset=0.0, voters="abc"):
        super().__init__()
        self.offset, self.sent = offset, []
        self.peers = PeerClocks(self, lambda member, message: self.sent.append((member, message)))
        self.clock = ClusterClock(self, self, lambda: EPOCH + 1000)
        self.peers.set_voters("a.1", {f"{name}.1" for name in voters})

    def wall(self):
        return EPOCH + self.time + self.offset

    def on_clocks(self, callback):
        self.peers.on_change = callback

    def meet(self, name, levels="1..6"):
        self.peers.met(Hello(1, "cluster", name, "1", "nonce", 1, {FEATURES: levels}))

    def hear(self, delay=0.0, **offsets):
        """Measure peers whose clocks are that far off."""
        for name, offset in offsets.items():
            self.meet(name)
            response = [m.TIME, self.sent[-1][1][1], EPOCH + self.time + offset]
            self.time += delay
            self.peers.received(f"{name}.1", response)

    @property
    def error(self):
        """How wrong cluster time is."""
        return self.clock.wall() - EPOCH - self.time


@WRONG
def test_wrong_local_clock_is_outvoted(wrong, caplog):
    node = Node(wrong)
    for offsets in ({}, {"b": 0.0}):
        node.hear(**offsets)
        with pytest.raises(Refused, match="The time is unknown"):
            node.clock.confirmed_wall()
    assert 0 == node.error
    node.hear(c=0.0)
    assert (EPOCH + node.time, wrong) == (node.clock.confirmed_wall(), node.clock.skew_s())
    assert f"{'ahead of' if wrong > 0 else 'behind'} the cluster's" in caplog.text


def test_earliest_wall_is_that_of_the_slowest_voter():
    node = Node(2.0)
    node.hear(b=0.0, c=-3.0)
    assert EPOCH + node.time - 3 == node.clock.earliest_wall()


@WRONG
def test_clock_jump_has_no_effect_even_without_a_majority(wrong):
    node = Node()
    node.hear(b=0.0)
    node.offset = wrong
    assert 0 == node.error
    node.hear(b=0.0)
    assert 0 == node.error
    node.peers.lost("b.1")
    node.time += 3600
    assert (0, True) == (node.error, node.clock.is_confirmed)


@WRONG
def test_wrong_clock_of_a_peer_has_no_effect(wrong):
    """Clocks of nodes that do not vote are not counted."""
    node = Node()
    node.hear(b=0.0)
    node.hear(b=wrong, x=wrong, y=wrong)
    assert 0 == node.error
    node.hear(c=0.0)
    assert 0 == node.error


def test_local_clock_is_used_within_tolerance_and_a_majority_can_move_time():
    node = Node(2.0)
    node.hear(b=0.0, c=0.0)
    assert 2 == node.error
    node.hear(b=600.0, c=600.0)
    assert 600 == node.error


def test_responses_delayed_by_a_process_pause_are_discarded():
    """They would set the time back and revive expired tokens."""
    node = Node()
    node.hear(b=0.0, c=0.0)
    node.hear(delay=3600.0, b=0.0, c=0.0)
    assert 0 == node.error


def test_single_voter_and_node_among_older_releases_use_their_own_clock():
    """Older releases get no request, which they would log as unknown."""
    single, upgraded = Node(voters="a"), Node()
    upgraded.meet("b", "1..5")
    upgraded.peers.measure()
    assert [] == upgraded.sent
    for node in (single, upgraded):
        node.offset = 600.0
        assert node.wall() == node.clock.confirmed_wall()

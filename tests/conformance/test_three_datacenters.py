"""The responses of three WAN-joined Consul 1.8.7 servers, replayed against three linked datacenters."""

import pytest

from raftreg.datacenters.link import RTT_TOLERANCE_S
from tests.conformance.corpus import load
from tests.conformance.replay import Replay, Target
from tests.datacenters.processes import flag, link_states, linked_nodes
from tests.e2e.cluster import wait_until

SCENARIOS = load("datacenters")
SETUP, KILLED = SCENARIOS.pop("datacenters-setup"), SCENARIOS.pop("datacenters-killed")


def has_equal_distances(node):
    """Restart a node that measured a long round trip because the machine was busy, so that it measures again."""
    links = node.get("/v1/raftreg/datacenters").json() if node.is_ready() else []
    if not links or any(link["Error"] or link["State"] != "up" for link in links):
        return False
    is_near = all(link["RoundTripMs"] < RTT_TOLERANCE_S * 1000 for link in links)
    if not is_near:
        node.kill()
        node.start()
    return is_near


@pytest.mark.timeout(300)
def test_responses_match_consul(tmp_path):
    """The scenarios share the services of the first, so they run in order."""
    with linked_nodes(tmp_path, 3) as nodes:
        wait_until("equal distances", lambda: all(map(has_equal_distances, nodes)), 200)
        targets = [
            Target.at(
                f"http://127.0.0.1:{node.http}", ("127.0.0.1", int(flag(node, "dns").partition(":")[2]))
            )
            for node in nodes
        ]
        for scenario in (SETUP, *SCENARIOS.values()):
            Replay(scenario, targets).run()
        nodes[1].kill()
        assert wait_until("the link is down", lambda: link_states(nodes[0])["dc2"] == "down")
        Replay(KILLED, targets).run()

"""ACL scenarios recorded from Consul 1.8.7, replayed against clusters with and without ACLs."""

import pytest

from tests.conformance.corpus import TOKEN, load, replay_all
from tests.conformance.test_scenarios import start, targets_of

SCENARIOS = {name: scenario for name, scenario in load("recorded").items() if "acl" in scenario}
CLUSTERS = {"closed": ("deny", 1), "three closed nodes": ("deny", 3), "open": ("allow", 1)}


@pytest.fixture(scope="module", params=CLUSTERS)
def differences(request, tmp_path_factory):
    """What differed, by scenario. The one that waits for a minute runs on one cluster."""
    mode, size = CLUSTERS[request.param]
    wanted = [one for one in SCENARIOS.values() if one["acl"] == mode and not (one.get("slow") and size > 1)]
    with start(tmp_path_factory.mktemp("acl"), size, acl=mode) as cluster:
        for node in cluster.nodes.values():
            node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = TOKEN
        cluster.start()
        yield replay_all(wanted, targets_of(cluster, TOKEN))


def test_acl_responses_match_consul(differences):
    assert differences
    assert {} == {name: str(difference) for name, difference in differences.items() if difference}

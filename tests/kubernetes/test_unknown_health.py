"""What the nodes say about a passing pod that may be gone, or that gets no calls."""

import pytest

from raftreg.model.kubernetes import WITHDRAWALS_WORK
from tests.asynchronous import until
from tests.dev_node import DevNode
from tests.kubernetes.catalog_client import Catalog

META = {"kubernetes-cluster": "prod", "kubernetes-namespace": "shop", "kubernetes-service": "web"}
POD = {
    "Node": "prod-shop",
    "Address": "10.1.0.1",
    "Service": {"ID": "pod", "Service": "web", "Address": "10.1.0.1", "Port": 80, "Meta": META},
}
SYNC = {
    "Name": "raftreg-sync",
    "ID": "raftreg-sync-prod-shop",
    "Address": "prod-shop",
    "Check": {"CheckID": "sync", "TTL": "1h", "Status": "passing"},
}


@pytest.fixture
def catalog():
    with DevNode() as node:
        catalog = Catalog(node.port)
        catalog.call("PUT", "catalog/register", POD)
        catalog.call("PUT", "agent/service/register", SYNC)
        yield catalog


def verdicts(catalog):
    instances = catalog.call("GET", "raftreg/explain/web")["Instances"]
    return {one["ID"]: [one["Verdict"], *(reason["Cause"] for reason in one["Reasons"])] for one in instances}


@pytest.mark.parametrize("failure", ["check/fail/sync", "service/deregister/raftreg-sync-prod-shop"])
def test_pods_have_unknown_health_without_a_working_sync(catalog, failure):
    catalog.call("PUT", "agent/check/warn/sync")
    assert {"pod": ["in"]} == verdicts(catalog)
    assert "Unknown" not in catalog.call("GET", "raftreg/services?name=web")[0]
    catalog.call("PUT", f"agent/{failure}")
    assert {"pod": ["unknown", "sync-failed"]} == verdicts(catalog)
    assert (
        "web: 0 of 1 instances in, 1 of unknown health"
        == catalog.call("GET", "raftreg/explain/web")["Summary"]
    )
    assert 1 == catalog.call("GET", "raftreg/services?name=web")[0]["Unknown"]
    assert 1 == len(catalog.rows("web?passing"))


def test_a_rollout_needs_the_lock_and_the_check_of_the_sync(catalog):
    body = {"Service": "web", "Changes": [{"Key": "app/a", "Value": "MQ=="}], "Percent": 100}
    catalog.call("PUT", "raftreg/kv/rules/app/", {})
    rollout = catalog.call("POST", "raftreg/kv/rollouts", body)

    def health():
        return catalog.call("GET", f"raftreg/kv/rollouts/{rollout['ID']}")["Targets"][0]["Health"]

    assert "unknown" == health()
    session = catalog.call("PUT", "session/create", {"Checks": []})["ID"]
    catalog.call("PUT", f"kv/raftreg/kubernetes/prod/shop?acquire={session}")
    assert "healthy" == health()
    catalog.call("PUT", "agent/check/fail/sync")
    assert "unknown" == health()


def test_an_instance_that_strict_mutual_tls_omits_is_not_in(catalog):
    sidecar = {"SidecarService": {"Port": 21000, "Checks": [{"TTL": "1h", "Status": "passing"}]}}
    machine = {"Name": "web", "ID": "vm", "Address": "192.0.2.1", "Port": 80, "Connect": sidecar}
    catalog.call("PUT", "connect/ca/configuration", {})
    catalog.call("PUT", "agent/service/register", machine)
    assert {"pod": ["in"], "vm": ["in"]} == verdicts(catalog)
    catalog.call("PUT", "config", {"Kind": "service-defaults", "Name": "web", "MutualTLSMode": "strict"})
    assert {"pod": ["warning", "no-sidecar"], "vm": ["in"]} == verdicts(catalog)


@pytest.mark.slow
async def test_the_report_that_withdrawals_work_expires_with_the_ttl(catalog):
    catalog.call("PUT", "agent/service/register", SYNC | {"Check": SYNC["Check"] | {"TTL": "300ms"}})
    catalog.call("PUT", "agent/check/update/sync", {"Status": "critical", "Output": WITHDRAWALS_WORK})
    await until(lambda: verdicts(catalog) == {"pod": ["unknown", "sync-failed"]})


def test_explain_does_not_advise_passing_the_check_of_a_sync_by_hand(catalog):
    catalog.call("PUT", "agent/check/fail/sync")
    (instance,) = catalog.call("GET", "raftreg/explain/raftreg-sync")["Instances"]
    assert "the sync recovers by itself" in instance["Reasons"][0]["Back"]

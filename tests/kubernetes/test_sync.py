"""The sync goes on, or says why it cannot, when something changes around it."""

import itertools
import json
from functools import partial

import pytest

from raftreg.client.keys.lock_keys import acquire_operations
from raftreg.errors import Denied, Refused
from raftreg.kubernetes import pod_sync
from raftreg.kubernetes.plan import SideUnreachable
from tests.asynchronous import until
from tests.dev_node import DevNode
from tests.e2e.cluster import request
from tests.kubernetes.catalog_client import Catalog
from tests.kubernetes.running import running_sync

pytestmark = [pytest.mark.slow, pytest.mark.real_time]
A, B, C = "10.1.0.1", "10.1.0.2", "10.1.0.3"
MACHINE = "192.0.2.9"


@pytest.fixture
def catalog():
    with DevNode(**{"max-state-bytes": "1MiB"}) as node:
        yield Catalog(node.port)


@pytest.fixture
def sync(kubernetes, catalog, tmp_path):
    """Starts a sync. The Service web has the ready pods A and B."""
    kubernetes.service("web", "register")
    kubernetes.pods("web", {A: True, B: True})
    return partial(running_sync, kubernetes.kubeconfig(tmp_path), catalog.address)


def fill_quota(catalog):
    numbers = itertools.count()
    for size in (100_000, 5000, 100):
        while request(catalog.port, "PUT", f"/v1/kv/fill/{next(numbers)}", b"x" * size).status == 200:
            pass


async def test_the_sync_goes_on_after_a_restore(kubernetes, catalog, sync):
    async with sync():
        await until(lambda: catalog.has_health("passing"))
        backup = request(catalog.port, "GET", "/v1/snapshot").body
        kubernetes.pods("web", {C: True})
        await until(lambda: catalog.statuses("web") == {C: "passing"})
        assert 200 == request(catalog.port, "PUT", "/v1/snapshot", backup).status
        await until(lambda: catalog.statuses("web") == {C: "passing"})


async def test_a_full_quota_holds_back_only_new_pods_and_is_logged_once(kubernetes, catalog, sync, caplog):
    async with sync():
        await until(lambda: catalog.has_health("passing"))
        fill_quota(catalog)
        kubernetes.pods("web", {A: False, B: True, C: True})
        await until(lambda: catalog.has_health("critical", "507"))
        assert {A: "critical", B: "passing"} == catalog.statuses("web")
        # The removal makes room for only one of the two new pods.
        kubernetes.pods("web", {A: True, C: True, "10.1.0.4": True})
        await until(lambda: catalog.statuses("web") == {A: "passing"})
        catalog.call("DELETE", "kv/fill/?recurse")
        await until(lambda: catalog.has_health("passing"))
        assert 3 == len(catalog.rows("web"))
    assert 1 == caplog.text.count("Cannot register")


async def test_a_typo_leaves_the_last_valid_annotations_in_force_even_after_a_restart(
    kubernetes, catalog, sync
):
    kubernetes.service(
        "web", "register", "import", annotations={"raftreg/name": "shop", "raftreg/tags": "v2"}
    )
    catalog.machine("shop", MACHINE)
    async with sync():
        await until(lambda: catalog.has_health("passing"))
        kubernetes.service("web", "register", "import", annotations={"raftreg/nmae": "shop"})
        await until(lambda: catalog.has_health("warning", "raftreg/nmae"))
    async with sync():
        kubernetes.pods("web", {A: False, C: True})
        catalog.machine("shop", MACHINE, "critical")
        await until(lambda: catalog.statuses("shop") == {A: "critical", C: "passing", MACHINE: "critical"})
        await until(lambda: kubernetes.imported("web") == {MACHINE: False})
    assert 2 == len(catalog.rows("shop?tag=v2"))


async def test_maintenance_and_weights_survive_a_move_between_slices(kubernetes, catalog, sync, monkeypatch):
    def pod_id(address):
        return f"pod-{address}.web.shop.prod"

    kubernetes.pods("web", {C: True}, "other")
    async with sync():
        await until(lambda: catalog.has_health("passing"))
        catalog.call(
            "PUT", "raftreg/weight", {"Node": "prod-shop", "Service": "web", "ID": pod_id(A), "Weight": 7}
        )
        catalog.call("PUT", f"agent/service/maintenance/{pod_id(B)}?enable=true")
        # Once the sync has repaired this, it has also seen the edits.
        catalog.call("PUT", "catalog/deregister", {"Node": "prod-shop", "ServiceID": pod_id(C)})
        await until(lambda: C in catalog.statuses("web"))
        kubernetes.delete("endpointslices", "web-a")
        await until(lambda: catalog.statuses("web?passing") == {C: "passing"})
        kubernetes.service("web", "register", annotations={"raftreg/tags": "v2"})
        kubernetes.pods("web", {A: True, B: True}, "other")
        await until(lambda: catalog.statuses("web?tag=v2") == {A: "passing", B: "passing"})
        (row,) = catalog.rows("web?passing")
        assert 7 == row["Service"]["Weights"]["Passing"]

        monkeypatch.setattr(pod_sync, "_RETAIN_S", 0)
        kubernetes.delete("endpointslices", "web-other")
        await until(lambda: not catalog.rows("web"))


async def test_the_check_always_has_the_current_reason_why_an_import_cannot_work(kubernetes, catalog, sync):
    kubernetes.service("db", "import")
    async with sync():
        await until(lambda: catalog.has_health("warning", 'no instance of "db"'))
        catalog.machine("db", "2001:db8::7")
        await until(lambda: catalog.has_health("warning", "ipFamilies lack IPv6"))
        assert {} == kubernetes.imported("db")
        kubernetes.service("db", "import", type="ExternalName")
        await until(lambda: catalog.has_health("warning", "ExternalName"))
        kubernetes.service("db", "import", internalTrafficPolicy="Local")
        await until(lambda: catalog.has_health("warning", "internalTrafficPolicy"))
        kubernetes.service("db", "import", ipFamilies=["IPv6"])
        await until(lambda: catalog.has_health("passing"))


async def test_a_forbidden_address_does_not_keep_a_failed_instance_ready(kubernetes, catalog, sync):
    kubernetes.service("db", "import")
    kubernetes.intercept = lambda request: "192.0.2.66" in str(request.body) and request.reject(403)
    catalog.machine("db", MACHINE)
    async with sync():
        await until(lambda: kubernetes.imported("db"))
        catalog.machine("db", "192.0.2.66")
        catalog.machine("db", MACHINE, "critical")
        await until(lambda: kubernetes.imported("db") == {MACHINE: False})
        await until(lambda: catalog.has_health("critical", "403"))
        assert catalog.has_health("critical", "Cannot import the Service db")


async def test_an_empty_new_cluster_removes_no_imported_endpoint(kubernetes, catalog, sync, tmp_path):
    kubernetes.service("db", "import")
    with DevNode() as previous:
        Catalog(previous.port).machine("db", MACHINE)
        async with running_sync(kubernetes.kubeconfig(tmp_path), previous.address):
            await until(lambda: kubernetes.imported("db"))
    async with sync():
        await until(lambda: catalog.has_health("warning", "the registry was replaced"))
        assert {MACHINE: True} == kubernetes.imported("db")
        catalog.machine("db", MACHINE)
        await until(lambda: catalog.has_health("passing"))
        catalog.call("PUT", "catalog/deregister", {"Node": "vm"})
        await until(lambda: not kubernetes.imported("db"))


async def test_a_sync_that_starts_at_a_full_quota_still_removes_pods_and_reports(kubernetes, catalog, sync):
    async with sync():
        await until(lambda: catalog.has_health("passing"))
    catalog.call("PUT", "agent/service/deregister/raftreg-sync-prod-shop")
    fill_quota(catalog)
    # Only the lock of an existing sync may exceed the quota.
    other = json.dumps({"Name": "raftreg/kubernetes/prod/other", "TTL": "10s"}).encode()
    assert 507 == request(catalog.port, "PUT", "/v1/session/create", other).status
    kubernetes.pods("web", {A: False, C: True})
    async with sync():
        await until(lambda: catalog.statuses("web") == {A: "critical"})
        await until(lambda: catalog.has_health("critical", "507"))


async def test_a_new_pod_whose_write_times_out_does_not_keep_the_old_ones(kubernetes, catalog, sync):
    def time_out(sent):
        return SideUnreachable("timeout") if C.encode() in (sent.body or b"") else None

    async with sync(time_out):
        await until(lambda: catalog.has_health("passing"))
        kubernetes.pods("web", {C: True})
        await until(lambda: not catalog.rows("web"))
        await until(lambda: catalog.has_health("critical", "timeout"))


async def test_a_label_that_is_neither_true_nor_false_gets_a_warning(kubernetes, catalog, sync):
    metadata = {"name": "db", "uid": "db", "labels": {"raftreg/import": "yes"}}
    kubernetes.put("services", {"metadata": metadata, "spec": {}})
    async with sync():
        await until(lambda: catalog.has_health("warning", 'raftreg/import is "yes"'))


async def test_a_rejection_makes_pods_unknown_only_if_it_keeps_one_passing(kubernetes, catalog, sync):
    denied = [C]

    def deny(sent):
        return Refused(403, "denied") if any(address.encode() in sent.body for address in denied) else None

    def verdicts():
        return {one["Verdict"] for one in catalog.call("GET", "raftreg/explain/web")["Instances"]}

    kubernetes.service("db", "register")
    kubernetes.pods("db", {C: True})
    async with sync(deny):
        await until(lambda: catalog.has_health("critical", "Service db"))
        await until(lambda: verdicts() == {"in"})
        denied.append(B)
        kubernetes.pods("web", {A: True})
        await until(lambda: verdicts() == {"unknown"})
        denied.remove(B)
        await until(lambda: verdicts() == {"in"})
        kubernetes.intercept = lambda request: request.reject(503)
        # The open watches end with the next event.
        kubernetes.is_closed = True
        kubernetes.service("other")
        await until(lambda: verdicts() == {"unknown"})


async def test_a_rejected_token_is_logged_once_for_all_services(kubernetes, catalog, sync, caplog):
    def reject(sent):
        return Denied("", text="ACL not found") if b"ServiceID" in sent.body else None

    kubernetes.service("db", "register")
    kubernetes.pods("db", {C: True})
    async with sync(reject):
        await until(lambda: catalog.has_health("critical", "Failed pods are still removed"))
    assert 1 == caplog.text.count("ACL not found")


async def test_writes_that_resemble_those_of_the_sync_cannot_fill_the_headroom_of_the_quota(catalog, sync):
    async with sync():
        await until(lambda: catalog.has_health("passing"))
    session = catalog.call("PUT", "session/create", {})["ID"]
    fill_quota(catalog)

    def status_of(path, body):
        return request(catalog.port, "PUT", f"/v1/{path}", json.dumps(body).encode()).status

    instance = {"Service": "raftreg-sync", "ID": "raftreg-sync-prod-shop"}
    sessions = [{"Name": "raftreg/kubernetes/prod/shop", "TTL": "1h"}] * 20
    statuses = {
        # The sessions come first, because they use up the last bytes below the quota.
        "session": [status_of("session/create", one) for one in sessions][-1],
        "key": status_of("txn", acquire_operations("raftreg/kubernetes/prod/SHOP", session, 0, None)),
        "instance": status_of("catalog/register", {"Node": "vm", "Address": MACHINE, "Service": instance}),
    }
    assert {"key": 507, "instance": 507, "session": 507} == statuses

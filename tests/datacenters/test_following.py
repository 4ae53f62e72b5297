"""Programs that follow another datacenter tell what is hidden, left out and deleted apart."""

from dataclasses import replace

import pytest

from raftreg.cli.watches.following import FollowedQuery
from raftreg.client import AsyncClient
from raftreg.client.failover import KnownNodes, RegistryRequest
from raftreg.client.services.discovery import INSTANCES
from raftreg.clock import SystemClock
from tests.asynchronous import until
from tests.datacenters.sites import ROOT, Sites, quick_links

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

CATALOG = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'
ANONYMOUS = "00000000-0000-0000-0000-000000000002"


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    quick_links(monkeypatch)
    monkeypatch.setattr("raftreg.client.core.transport.WAIT_S", 0.1)


async def change_policy(site, policy, **fields):
    assert (await site.put(f"/v1/acl/policy/{policy['ID']}", policy | fields, token=ROOT)).json


def error_of(client):
    return client.health().watches[0].error or ""


@pytest.mark.parametrize("dc", ["dc2", "*"])
async def test_lookup_keeps_instances_when_its_policy_is_limited_to_the_local_datacenter(tmp_path, dc):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web")
        dc1 = await sites.start("dc1", {"dc2": dc2}, acl="deny")
        await dc1.until_copied(dc2)
        token, policy = await dc1.create_token(CATALOG)
        async with AsyncClient(dc1.address, token=token["SecretID"]) as client:
            assert 1 == len(await client.lookup("web", dc=dc))
            await change_policy(dc1, policy, Datacenters=["dc1"])
            await until(lambda: "ACLs hide" in error_of(client))
            assert 1 == len(await client.lookup("web", dc=dc))


@pytest.mark.parametrize(
    ("remaining", "lacking"),
    [
        ('node_prefix "" { policy = "read" }', 'service:read "web" in datacenter dc2'),
        ('service_prefix "" { policy = "read" }', 'node:read "n1" in datacenter dc2'),
    ],
)
async def test_lookup_in_all_datacenters_keeps_the_instances_that_one_of_them_hides(
    tmp_path, remaining, lacking
):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", id="remote")
        dc1 = await sites.start("dc1", {"dc2": dc2}, acl="deny")
        await dc1.register("web", id="local", node="n1.dc1")
        await dc1.until_copied(dc2)
        token, policy = await dc1.create_token(CATALOG)
        _, everywhere = await dc1.create_token(remaining)
        policies = {"Policies": [{"ID": policy["ID"]}, {"ID": everywhere["ID"]}]}
        assert (await dc1.put(f"/v1/acl/token/{token['AccessorID']}", policies, token=ROOT)).json
        async with AsyncClient(dc1.address, token=token["SecretID"]) as client:
            assert 2 == len(await client.lookup("web", dc="*"))
            await change_policy(dc1, policy, Datacenters=["dc1"])
            await until(lambda: lacking in error_of(client))
            assert 2 == len(await client.lookup("web", dc="*"))
            assert (await dc1.put("/v1/catalog/deregister", {"Node": "n1.dc1"}, token=ROOT)).json
            instances = client._lookups.of("*")._watched["web"]
            await until(lambda: ["remote"] == [one.id for one in instances.result(None)])
            await change_policy(dc1, policy)
            await until(lambda: client.health().ok)


async def test_remote_instances_do_not_end_the_retention_of_a_replaced_local_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr("raftreg.client.services.discovery.INSTANCES", replace(INSTANCES, refill_s=0.0))
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", id="remote")
        previous = await sites.start("dc1", {"dc2": dc2})
        await previous.register("web", id="local")
        await previous.until_copied(dc2)
        empty = await sites.start("dc1", {"dc2": dc2})
        await empty.until_copied(dc2)
        async with AsyncClient([previous.address, empty.address]) as client:
            client._requests.nodes = KnownNodes(client._requests.urls, SystemClock(), in_given_order=True)
            assert 2 == len(await client.lookup("web", dc="*"))
            await previous.stop()
            await until(lambda: "replaced by one that lacks local" in error_of(client))
            await empty.register("web", id="new")
            await until(lambda: client.health().ok)
            assert {"new", "remote"} == {one.id for one in await client.lookup("web", dc="*")}


async def test_lookup_in_all_datacenters_sees_a_deregistration_beside_a_hidden_instance(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", node="visible", id="web-1")
        await dc2.register("web", node="hidden", id="web-2")
        dc1 = await sites.start("dc1", {"dc2": dc2}, acl="deny")
        await dc1.until_copied(dc2)
        token, _ = await dc1.create_token(
            'service "web" { policy = "read" }\nnode "visible" { policy = "read" }'
        )
        async with AsyncClient(dc1.address, token=token["SecretID"]) as client:
            assert 1 == len(await client.lookup("web", dc="*"))
            assert (await dc2.put("/v1/catalog/deregister", {"Node": "visible"})).json
            await dc1.until_copied(dc2)
            assert () == (await client.lookup("web", dc="*", max_age=0)).all
            assert client.health().ok


@pytest.mark.parametrize("is_anonymous", [False, True])
async def test_watch_reports_no_deletion_when_another_datacenter_hides_keys(tmp_path, is_anonymous):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="deny")
        dc1 = await sites.start("dc1", {"dc2": dc2}, {"dc2": ROOT})
        await dc1.until_copied(dc2)
        assert (await dc2.put("/v1/kv/shared/colour", "blue", token=ROOT)).json
        token, policy = await dc2.create_token('key_prefix "shared/" { policy = "read" }')
        assert (await dc2.put(f"/v1/acl/token/{ANONYMOUS}", {"Policies": token["Policies"]}, token=ROOT)).json
        async with AsyncClient(dc1.address, token="" if is_anonymous else token["SecretID"]) as client:
            parameters = {"dc": "dc2", "recurse": True}
            request = RegistryRequest("GET", "/v1/kv/shared/", parameters, accept=(200, 404))
            rows = FollowedQuery(client._requests, request, "prefix", "shared/")._rows
            await rows.update(await client._requests.send(request, 10))
            await change_policy(dc2, policy, Rules=CATALOG)
            await rows.update(await client._requests.send(request, 10))
            assert ["shared/colour"] == [row["Key"] for row in rows.rows]
            assert 'lacks key:read "shared/colour"' in str(rows.problem)


async def test_warning_names_the_links_token_as_a_cause_of_lost_instances(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="deny")
        await dc2.register("web")
        token, policy = await dc2.create_token(CATALOG)
        dc1 = await sites.start("dc1", {"dc2": dc2}, {"dc2": token["SecretID"]})
        await dc1.until_copied(dc2)
        async with AsyncClient(dc1.address) as client:
            await client.lookup("web", dc="dc2")
            await change_policy(dc2, policy, Rules=CATALOG + 'service "web" { policy = "deny" }')
            await until(lambda: error_of(client))
            assert "the link's token lost a permission" in error_of(client)
            await change_policy(dc2, policy)
            await until(lambda: client.health().ok)


async def test_lookup_in_all_datacenters_warns_while_one_is_left_out(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("raftreg.client.core.blocking_queries._LEFT_OUT_GRACE_S", 0.2)
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", id="remote")
        wire = await sites.wire(dc2)
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.register("web", id="local")
        await dc1.until_copied(dc2)
        async with AsyncClient(dc1.address) as client:
            assert 2 == len(await client.lookup("web", dc="*"))
            wire.drop()
            await until(lambda: "leaves out dc2" in error_of(client))
            # The other datacenters are current, so callers with `max_age` still fail over to them.
            assert ["local"] == [one.id for one in await client.lookup("web", dc="*", max_age=0)]
            wire.restore()
            await until(lambda: client.health().ok)
            assert 2 == len(await client.lookup("web", dc="*"))
    assert 1 == caplog.text.count("is not up to date")


async def test_warning_names_a_lagging_copy_as_a_cause_of_lost_instances(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", id="old")
        wire = await sites.wire(dc2)
        lagging = await sites.start("dc1", {"dc2": wire})
        await lagging.until_copied(dc2)
        wire.drop()
        await dc2.register("web", id="new")
        current = await sites.start("dc1", {"dc2": dc2})
        await current.until_copied(dc2)
        async with AsyncClient([current.address, lagging.address]) as client:
            client._requests.nodes = KnownNodes(client._requests.urls, SystemClock(), in_given_order=True)
            assert 2 == len(await client.lookup("web", dc="dc2"))
            await current.stop()
            await until(lambda: error_of(client))
            assert "the copy is behind" in error_of(client)
            assert 2 == len(await client.lookup("web", dc="dc2"))
            wire.restore()
            await until(lambda: client.health().ok)

"""Which tokens apply in another datacenter, which addresses get them, and how mistakes are reported."""

import asyncio
import json
import logging

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftreg.model.acl import ANONYMOUS_SECRET
from tests.asynchronous import until
from tests.certificates import Authority
from tests.datacenters.sites import ROOT, Sites, quick_links
from tests.datacenters.test_forwarding import NO_PATH, SECRET, outcome, pair, relay
from tests.datacenters.test_tools import run
from tests.e2e.cluster import Cluster, wait_until

pytestmark = pytest.mark.slow
READ = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


async def test_policies_and_identities_apply_in_the_datacenter_that_is_read(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites, acl="deny")
        await dc1.register("web", address="10.1.0.1")
        await dc2.register("web", address="10.2.0.1")
        await dc1.until_copied(dc2)

        async def visible(token):
            replies = [
                await dc1.get(f"/v1/health/service/web?dc={dc}", token=token) for dc in ("dc1", "dc2", "*")
            ]
            return [[row["Node"]["Address"][3] for row in reply.json] for reply in replies]

        expected = {"dc1": [["1"], [], ["1"]], "dc2": [[], ["2"], ["2"]], "dc3": [[], [], []]}
        for name, rows in expected.items():
            token, policy = await dc1.create_token(READ, Datacenters=[name])
            body = {"ServiceIdentities": [{"ServiceName": "api", "Datacenters": [name]}]}
            identity = (await dc1.put("/v1/acl/token", body, token=ROOT)).json
            assert await visible(token["SecretID"]) == await visible(identity["SecretID"]) == rows, name
        await dc1.put(f"/v1/acl/policy/{policy['ID']}", policy | {"Datacenters": ["dc2"]}, token=ROOT)
        assert await visible(token["SecretID"]) == expected["dc2"]


async def test_failover_needs_a_permission_in_the_other_datacenter(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites, acl="deny")
        await dc2.register("web")
        await dc1.until_copied(dc2)
        query = {"Name": "web", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}}
        assert (await dc1.request("POST", "/v1/query", query, token=ROOT)).json
        for name, count in (("dc1", 0), ("dc2", 1)):
            token, _ = await dc1.create_token(READ, Datacenters=[name])
            assert (
                len((await dc1.get("/v1/query/web/execute", token=token["SecretID"])).json["Nodes"]) == count
            )


async def test_a_local_token_is_not_sent(tmp_path):
    tokens = []

    async def record(request, send):
        tokens.append((request.headers["X-Consul-Token"], request.query.get("token")))
        return web.Response()

    async with Sites(tmp_path) as sites:
        address = await relay(sites, await sites.start("dc2"), record)
        dc1 = await sites.start("dc1", {"dc2": address}, acl="deny")
        await dc1.until_up("dc2")
        assert (await dc1.put("/v1/acl/token", {"SecretID": SECRET, "Local": True}, token=ROOT)).json
        for token in (SECRET, None, ROOT):
            await dc1.get("/v1/kv/a?dc=dc2", token=token)
        await dc1.get(f"/v1/kv/a?dc=dc2&token={SECRET}")
        assert tokens == [(one, None) for one in (ANONYMOUS_SECRET, ANONYMOUS_SECRET, ROOT, ANONYMOUS_SECRET)]


@pytest.mark.real_time
async def test_a_node_without_a_leader_does_not_send_a_token_that_may_be_local(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        with Cluster(tmp_path / "dc1", 2, acl="deny", datacenters=f"dc2={dc2.address}") as dc1:
            for node in dc1.nodes.values():
                node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = ROOT

            def read(token):
                return dc1["n2"].get(f"/v1/kv/a?dc=dc2&token={token}")

            def check():
                dc1.start()
                assert dc1["n2"].get(f"/v1/acl/token/self?token={ROOT}").status == 200
                assert read(SECRET).status == 404
                dc1["n1"].kill()
                wait_until("the lease of the leader has expired", lambda: read(SECRET).status != 404)
                assert "does not know the token" in read(SECRET).text
                assert read(ROOT).status == 404

            # The other site runs on this event loop.
            await asyncio.to_thread(check)


@pytest.mark.parametrize(
    ("status", "text", "reason"),
    [(404, "", "too old"), (403, "ACL not found", "status 403"), (200, "<html>", "not a raftreg node")],
)
async def test_an_unproven_address_gets_no_token_and_cannot_drop_the_copy(
    tmp_path, monkeypatch, status, text, reason
):
    quick_links(monkeypatch)
    received = set()

    async def respond(request):
        received.add((request.path, request.headers.get("X-Consul-Token")))
        return web.Response(status=status, text=text)

    async with Sites(tmp_path) as sites, RawTestServer(respond) as other:
        dc2 = await sites.start("dc2", acl="deny")
        await dc2.register("web")
        dc1 = await sites.start("dc1", {"dc2": [dc2, f"127.0.0.1:{other.port}"]}, {"dc2": ROOT})
        await dc1.until_copied(dc2)
        link = dc1.datacenters.links["dc2"]
        await until(lambda: any(reason in warning for warning in link.warnings()))
        await dc2.stop()
        await until(lambda: not link.is_up)
        assert outcome(await dc1.get("/v1/kv/a?dc=dc2", token=SECRET)) == NO_PATH
        assert (await dc1.get("/v1/health/service/web?dc=dc2")).json
        assert received == {("/v1/raftreg/catalog", ANONYMOUS_SECRET)}


async def test_a_link_that_may_read_nothing_is_down_and_says_why(tmp_path, caplog):
    caplog.set_level(logging.WARNING)
    async with Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"dc2": await sites.start("dc2", acl="deny")}, {"dc-2": ROOT})
        await until(lambda: "link to dc2" in caplog.text and "may read no node" in caplog.text)
        assert outcome(await dc1.get("/v1/health/service/web?dc=dc2")) == NO_PATH
        findings = json.loads((await run(dc1, "doctor", "--json")).stdout)["Findings"]
        texts = {finding["ID"]: json.dumps(finding) for finding in findings}
        assert "Add a token" in texts["datacenter-down"]
        assert "dc-2" in texts["datacenter-link"]


async def test_a_link_to_the_own_name_is_reported(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"dc1": await sites.start("dc2")})
        assert "the name of this datacenter" in (await run(dc1, "doctor")).stdout


async def test_a_site_that_requires_client_certificates_is_linked(tmp_path):
    authority = Authority(tmp_path)
    ca, (certificate, key) = authority.files.certificate, authority.issue("node")
    https = {"https": "127.0.0.1:0", "tls_cert_file": certificate, "tls_key_file": key}
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", **https, tls_client_ca_file=ca)
        links = {"dc2": f"https://127.0.0.1:{dc2.server.https_port}"}
        for flags in (https, {"datacenter_cert_file": certificate, "datacenter_key_file": key}):
            dc1 = await sites.start("dc1", links, datacenter_ca_file=ca, **flags)
            await dc1.until_up("dc2")
            assert (await dc1.put("/v1/kv/a?dc=dc2", "x")).json
        dc3 = await sites.start("dc3", links, datacenter_ca_file=ca)
        await until(lambda: "datacenter-cert-file" in dc3.datacenters.links["dc2"].error)

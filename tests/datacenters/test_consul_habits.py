"""What users of Consul's WAN federation expect of links."""

import asyncio
import sys

import pytest

from tests.asynchronous import until
from tests.datacenters.sites import ROOT, Sites, quick_links
from tests.datacenters.test_forwarding import outcome, pair
from tests.datacenters.test_network import wired
from tests.datacenters.test_tools import run
from tests.e2e.cluster import Cluster, wait_until
from tests.failures import safety_check

pytestmark = pytest.mark.slow


async def test_forwarding_works_without_the_stream(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"us_east": await sites.start("us_east", acl="deny")})
        with safety_check():
            await until(lambda: "403" in dc1.datacenters.links["us_east"].error)
        assert (await dc1.put("/v1/kv/a?dc=us_east", "x", token=ROOT)).json
        assert (await dc1.get("/v1/kv/a?dc=us_east&stale&raw", token=ROOT)).text == "x"
        assert [
            row["Node"] for row in (await dc1.get("/v1/coordinate/nodes?dc=us_east", token=ROOT)).json
        ] == ["n0"]


async def test_wan_members_include_linked_datacenters(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites, acl="deny")
        await dc1.until_copied(dc2)

        async def members(query, token=ROOT):
            rows = (await dc1.get(f"/v1/agent/members?{query}", token=token)).json
            return [(row["Name"], row["Tags"]["dc"], row["Status"]) for row in rows]

        own, remote = ("n0.dc1", "dc1", 1), ("n0.dc2", "dc2", 1)
        assert await members("") == [("n0", "dc1", 1)]
        assert await members("wan=1") == [own, remote]
        for name, member in (("dc1", own), ("dc2", remote)):
            token, _ = await dc1.create_token('node_prefix "" { policy = "read" }', Datacenters=[name])
            assert await members("wan=1", token["SecretID"]) == [member]
        await dc2.stop()
        await until(lambda: not dc1.datacenters.links["dc2"].is_up)
        assert await members("wan=1") == [own, ("n0.dc2", "dc2", 4)]


async def test_lock_and_snapshot_take_a_datacenter(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites)
        await until(lambda: all(site.server.state.catalog.host("n0") for site in (dc1, dc2)))
        log = tmp_path / "arguments"
        program = tmp_path / "job.py"
        program.write_text(f"import sys; open({str(log)!r}, 'w').write(' '.join(sys.argv[1:]))")

        async def lock(*words):
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "raftreg", "lock", "--http-addr", dc1.address, *words
            )
            assert await process.wait() == 0

        await lock("remote", "--dc", "dc2", sys.executable, program)
        await lock("local", sys.executable, program, "--dc", "dc2")
        assert log.read_text() == "--dc dc2"
        assert (await dc1.get("/v1/kv/?keys")).json == ["local/.lock"]
        assert (await dc2.get("/v1/kv/?keys")).json == ["remote/.lock"]

        file = tmp_path / "dc2.snap"
        assert (await run(dc1, "snapshot", "save", str(file), "--dc", "dc2")).exit_code == 0
        assert (await dc1.put("/v1/snapshot", file.read_bytes())).status == 200
        assert (await dc1.get("/v1/kv/?keys")).json == ["remote/.lock"]
        offline = await run(dc1, "snapshot", "save", str(file), "--dc", "dc2", "--data-dir", str(tmp_path))
        assert "omit --data-dir" in offline.stderr


async def test_the_command_line_reports_an_old_copy(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc1, dc2, wire = await wired(sites)
        await dc2.register("web", address="10.2.0.1")
        await dc1.until_copied(dc2)
        assert (await run(dc1, "services", "find", "web", "--dc", "dc2")).stderr == ""
        wire.drop()
        await until(lambda: not dc1.datacenters.links["dc2"].is_up)
        for words in (("services", "find", "web"), ("services",)):
            result = await run(dc1, *words, "--dc", "dc2")
            assert (result.exit_code, "web" in result.stdout) == (0, True)
            assert result.stderr.count("comes from a copy of dc2 that is") == 1


async def test_the_command_line_names_a_datacenter_that_a_search_of_all_lacks(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc1, dc2, wire = await wired(sites)
        await dc1.register("web", address="10.1.0.1")
        await dc1.until_copied(dc2)
        assert (await run(dc1, "services", "find", "web", "--dc", "*")).stderr == ""
        wire.drop()
        await until(lambda: not dc1.datacenters.links["dc2"].is_up)
        for words in (("services", "find", "web"), ("services",)):
            result = await run(dc1, *words, "--dc", "*")
            assert (result.exit_code, "web" in result.stdout) == (0, True)
            assert result.stderr.count("the result leaves out dc2") == 1


async def test_a_copy_ignores_near_and_rejects_merging_only_for_proxies(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites)
        await dc2.register("web")
        await dc2.register("proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": "web"})
        await dc1.until_copied(dc2)
        merged = "/v1/health/service/proxy?merge-central-config"
        for dc in ("dc2", "*"):
            for parameter in ("near=_agent", "merge-central-config"):
                assert len((await dc1.get(f"/v1/health/service/web?dc={dc}&{parameter}")).json) == 1
            assert (await dc1.get(f"{merged}&dc={dc}")).status == 400
        assert len((await dc1.get(f"{merged}&dc=dc2&consistent")).json) == 1


async def test_a_merged_lookup_rejects_a_minimum_index(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, _ = await pair(sites)
        path = "/v1/catalog/services?dc=*&stale"
        for reply in (
            await dc1.get(f"{path}&min-index=999"),
            await dc1.get(path, headers={"X-Raftreg-Min-Index": "999"}),
        ):
            assert (reply.status, "min-index" in reply.text) == (400, True)


async def test_each_client_of_a_linked_node_has_its_own_rate_limit(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", client_rate=5)
        dc1 = await sites.start("dc1", {"dc2": dc2}, trusted_proxies="127.0.0.1")
        await dc1.until_up("dc2")

        async def status(client):
            return (await dc1.get("/v1/kv/a?dc=dc2", headers={"X-Forwarded-For": client})).status

        assert {await status(f"10.0.0.{number}") for number in range(50)} == {404}
        assert 429 in await asyncio.gather(*(status("10.0.1.1") for _ in range(50)))


async def test_watches_stay_exempt_from_the_connection_limit_when_their_address_fails(tmp_path):
    async with Sites(tmp_path) as sites:
        # These stand for two nodes of one cluster.
        nodes = [await sites.start("dc2", http_max_conns_per_client=5) for _ in range(2)]
        failed, other = [await sites.wire(node) for node in nodes]
        dc1 = await sites.start("dc1", {"dc2": failed})
        await dc1.until_up("dc2")
        await dc1.relink({"dc2": [failed, other]})
        await nodes[0].register("web")
        await dc1.until_copied(nodes[0])
        watches = asyncio.gather(*(dc1.get("/v1/kv/a?dc=dc2&raw&index=1") for _ in range(30)))
        await until(lambda: failed.connections > 30)
        await failed.stop()
        await until(lambda: other.connections > 30 or watches.done())
        await nodes[1].put("/v1/kv/a", "new")
        assert {outcome(reply) for reply in await watches} == {(200, "new")}


@pytest.mark.real_time
async def test_stale_reads_and_diagnostics_reach_a_site_without_a_leader(tmp_path):
    with Cluster(tmp_path / "dc2", 2, dc="dc2") as dc2:
        dc2.start()
        assert dc2["n1"].put("/v1/kv/a", b"x").json()
        assert dc2["n2"].get("/v1/kv/a?raw&consistent").text == "x"
        dc2["n1"].kill()
        wait_until("there is no leader", lambda: dc2["n2"].get("/v1/status/leader").json() == "")
        async with Sites(tmp_path) as sites:
            dc1 = await sites.start("dc1", {"dc2": [f"127.0.0.1:{node.http}" for node in dc2.nodes.values()]})
            assert outcome(await dc1.get("/v1/kv/a?dc=dc2&raw&stale")) == (200, "x")
            assert (await dc1.get("/v1/status/leader?dc=dc2")).json == ""
            assert len((await dc1.get("/v1/operator/raft/configuration?dc=dc2&stale")).json["Servers"]) == 2
            assert not dc1.datacenters.links["dc2"].is_up

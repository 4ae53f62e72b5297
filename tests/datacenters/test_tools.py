"""Linked datacenters in monitoring, the command line and the Python client."""

import asyncio
import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.client import AsyncClient, NoInstance, Unavailable
from raftreg.client.services import discovery
from raftreg.errors import Refused
from tests.asynchronous import until
from tests.datacenters.sites import ROOT, Sites, quick_links
from tests.e2e.cluster import free_ports


async def run(site, *words, stdin=None):
    return await asyncio.to_thread(CliRunner().invoke, raftreg, [*words, "--http-addr", site.address], stdin)


async def test_links_are_reported(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web")
        closed = f"127.0.0.1:{free_ports(1)[0]}"
        dc1 = await sites.start("dc1", {"dc3": closed, "dc2": dc2})
        await dc1.until_copied(dc2)
        await until(lambda: closed in dc1.datacenters.links["dc3"].error)
        up, down = (await dc1.get("/v1/raftreg/datacenters")).json
        assert min(up.pop("AgeMs"), up.pop("RoundTripMs")) >= 0
        assert 1 < up.pop("Index") <= dc2.server.state.index
        assert (up.pop("Bytes") > 1000, up.pop("Warnings")) == (True, [])
        assert up == {"Name": "dc2", "State": "up", "Address": dc2.address, "Instances": 2, "Error": ""}
        assert (down["State"], down["AgeMs"], down["Instances"]) == ("down", None, 0)

        metrics = (await dc1.get("/metrics")).text
        assert 'raftreg_datacenter_up{datacenter="dc2"} 1' in metrics
        assert 'raftreg_datacenter_up{datacenter="dc3"} 0' in metrics
        assert 'raftreg_datacenter_age_seconds{datacenter="dc2"}' in metrics

        status = await run(dc1, "status")
        rows = [line.split()[:3] for line in status.stdout.splitlines()]
        assert status.exit_code == 0
        assert ["dc2", "up", dc2.address] in rows
        assert f"note: dc3: {closed}" in status.stdout
        links = json.loads((await run(dc1, "status", "--json")).stdout)["Datacenters"]
        assert [link["State"] for link in links] == ["up", "down"]
        findings = json.loads((await run(dc1, "doctor", "--json")).stdout)["Findings"]
        (finding,) = (one for one in findings if one["ID"] == "datacenter-down")
        assert "dc3" in finding["What"]


async def test_status_works_without_the_permission_to_list_links(tmp_path, monkeypatch):
    async with Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"dc2": f"127.0.0.1:{free_ports(1)[0]}"}, acl="deny")
        token, _ = await dc1.create_token('agent_prefix "" { policy = "read" }')
        for secret, is_shown in ((token["SecretID"], False), (ROOT, True)):
            monkeypatch.setenv("RAFTREG_HTTP_TOKEN", secret)
            status = await run(dc1, "status")
            assert (status.exit_code, "dc2" in status.stdout) == (0, is_shown)


async def test_commands_take_a_datacenter(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", address="10.2.0.1")
        dc1 = await sites.start("dc1", {"dc2": dc2})
        await dc1.register("web", address="10.1.0.1")
        await dc1.until_copied(dc2)
        assert (await run(dc1, "kv", "put", "a", "two", "--dc", "dc2")).exit_code == 0
        assert (await run(dc1, "kv", "--dc", "dc2", "get", "a")).stdout.strip() == "two"
        exported = (await run(dc1, "kv", "export", "--dc", "dc2")).stdout.replace('"a"', '"b"')
        assert (await run(dc1, "kv", "import", "-", "--dc", "dc2", stdin=exported)).exit_code == 0
        assert (await dc2.get("/v1/kv/?keys")).json == ["a", "b"]
        assert (await run(dc1, "kv", "put", "a", "x", "--dc", "")).exit_code == 2
        assert "No path to datacenter" in (await run(dc1, "kv", "put", "a", "x", "--dc", "nope")).stderr
        assert (await dc1.get("/v1/kv/?keys")).json == []

        found = (await run(dc1, "services", "find", "web", "--dc", "dc2")).stdout
        assert ("10.2.0.1" in found, "10.1.0.1" in found) == (True, False)
        for dc, count in (("dc2", 1), ("*", 2)):
            counts = json.loads((await run(dc1, "services", "--json", "--dc", dc)).stdout)
            assert [one["Passing"] for one in counts if one["Name"] == "web"] == [count]
        for verb in ("register", "deregister"):
            assert "a node of dc2" in (await run(dc1, "services", verb, "api", "--dc", "dc2")).stderr
            assert (await run(dc1, "services", verb, "api", "--dc", "dc1")).exit_code == 0


async def test_the_client_looks_up_other_datacenters(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    monkeypatch.setattr("raftreg.client.services.discovery._HEARTBEAT_S", 0.1)
    monkeypatch.setattr(discovery, "INSTANCES", replace(discovery.INSTANCES, refill_s=600.0))
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", address="10.2.0.1")
        wire = await sites.wire(dc2)
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.register("web", address="10.1.0.1")
        await dc1.until_copied(dc2)
        async with AsyncClient(dc1.address) as client:

            async def addresses(dc):
                return [one.address for one in await client.lookup("web", dc=dc)]

            async def only_local():
                return await addresses("*") == ["10.1.0.1"]

            assert await addresses(None) == ["10.1.0.1"]
            assert await addresses("*") == ["10.1.0.1", "10.2.0.1"]
            assert (await client.pick("web", dc="dc2")).address == "10.2.0.1"
            with pytest.raises(NoInstance):
                await client.pick("db", dc="dc2")
            with pytest.raises(Refused, match="No path to datacenter"):
                await client.lookup("web", dc="nope")
            wire.drop()
            await until(only_local)
            assert await addresses("dc2") == ["10.2.0.1"]
            with pytest.raises(Unavailable, match="copy of datacenter dc2"):
                await client.lookup("web", dc="dc2", max_age=0.1)


@pytest.mark.slow
async def test_lookup_keeps_the_instances_that_a_recreated_datacenter_lacks(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web")
        wire = await sites.wire(dc2)
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.until_copied(dc2)
        async with AsyncClient(dc1.address) as client:
            instances = (await client.lookup("web", dc="dc2")).all
            recreated = await sites.start("dc2")
            # With higher indexes than before, only the copy's ID reveals the replacement.
            for number in range(20):
                await recreated.register("other", node=f"n{number}")
            wire.port = recreated.server.http_port
            await dc2.stop()
            await until(lambda: "was replaced" in str(client.health().watches[0].error))
            assert instances == (await client.lookup("web", dc="dc2")).all

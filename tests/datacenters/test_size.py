"""What a link costs in memory, traffic and time on the event loop."""

import asyncio
from collections import Counter

import pytest

from raftreg.datacenters.export import CatalogExport
from raftreg.runtime.event_loop import REQUESTS
from tests.asynchronous import until
from tests.datacenters.sites import ROOT, Sites, quick_links
from tests.datacenters.test_network import wired

pytestmark = pytest.mark.slow


async def add_checks(site, node, count, size, prefix="c"):
    checks = [
        {"Name": f"{prefix}{k}", "Status": "passing", "Notes": f"{k % 10}" * size} for k in range(count)
    ]
    body = {"Node": node, "Address": "10.0.0.1", "Checks": checks}
    assert (await site.put("/v1/catalog/register", body, token=ROOT)).json


async def test_a_copy_above_the_quota_keeps_its_last_state_and_recovers(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web")
        dc1 = await sites.start("dc1", {"dc2": dc2}, max_state_bytes="2MiB")
        await dc1.until_copied(dc2)
        link = dc1.datacenters.links["dc2"]
        await add_checks(dc2, "large", 8, 400_000)
        await until(lambda: "max-state-bytes" in link.error)
        assert (link.is_up, link.copy.size_bytes < 2**21) == (False, True)
        assert (await dc1.get("/v1/health/service/web?dc=dc2")).json
        await dc2.put("/v1/catalog/deregister", {"Node": "large"})
        await dc1.until_up("dc2")
        assert link.error == ""


async def test_a_node_that_exceeds_a_frame_is_copied(tmp_path, monkeypatch):
    monkeypatch.setattr("raftreg.datacenters.frames.FRAME_BYTES_MAX", 1_000_000)
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await add_checks(dc2, "large", 20, 100_000)
        dc1 = await sites.start("dc1", {"dc2": dc2})
        await dc1.until_copied(dc2)
        assert len((await dc1.get("/v1/health/node/large?dc=dc2")).json) == 20


async def test_a_changed_check_is_sent_alone_and_once_per_backlog(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc1, dc2, wire = await wired(sites)
        await add_checks(dc2, "host", 20, 50_000)
        await dc1.until_copied(dc2)
        wire.drop()
        before = wire.received
        for number in range(20):
            await add_checks(dc2, "host", 1, 50_001 + number)
        wire.restore()
        await dc1.until_copied(dc2)
        assert 50_000 < wire.received - before < 100_000
        path = "/v1/health/node/host?dc=dc2"
        assert (await dc1.get(path)).json == (await dc2.get(path)).json


async def test_failover_continues_during_a_new_full_copy(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    rules = 'node_prefix "" { policy = "read" } service "web" { policy = "read" }'
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="deny")
        token, policy = await dc2.create_token(rules)
        for name in ("web", "api"):
            await dc2.register(name)
        await add_checks(dc2, "host", 5, 40_000)
        wire = await sites.wire(dc2)
        dc1 = await sites.start("dc1", {"dc2": wire}, {"dc2": token["SecretID"]})
        await dc1.until_copied(dc2)
        # The copy takes twice as long as the link may be silent.
        wire.rate = 100_000
        policy["Rules"] += ' service "api" { policy = "read" }'
        assert (await dc2.put(f"/v1/acl/policy/{policy['ID']}", policy, token=ROOT)).json
        while "api" not in (services := (await dc1.get("/v1/catalog/services?dc=*")).json):
            assert "web" in services
            await asyncio.sleep(0.02)


async def test_streams_share_the_time_of_an_event_loop_iteration(tmp_path, monkeypatch):
    steps, iteration, full_copy = Counter(), 0, CatalogExport._full_copy
    wakeups, is_behind = Counter(), CatalogExport.is_behind.fget

    def counted(export):
        for data in full_copy(export):
            steps[iteration] += 1
            yield data

    def noted(export):
        wakeups[iteration] += 1
        return is_behind(export)

    async def receive(text):
        nonlocal iteration
        frames = asyncio.gather(*(reader.readuntil(text) for reader, _ in streams))
        while not frames.done():
            iteration += 1
            await asyncio.sleep(0)
        await frames

    monkeypatch.setattr(CatalogExport, "_full_copy", counted)
    monkeypatch.setattr(CatalogExport, "is_behind", property(noted))
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        for number in range(10):
            await add_checks(dc2, f"host{number}", 1, 10)
        monkeypatch.setattr("raftreg.datacenters.export.UNITS_MAX", 1)
        streams = [await asyncio.open_connection("127.0.0.1", dc2.server.http_port) for _ in range(100)]
        for _, writer in streams:
            writer.write(b"GET /v1/raftreg/catalog?name=dc2 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        await receive(b"complete")
        wakeups.clear()
        await asyncio.gather(receive(b"changed"), dc2.register("changed"))
        most_wakeups = max(wakeups.values())  # Now, because `iteration` stands still while the streams close.
        for _, writer in streams:
            writer.close()
    # The counter advances in the middle of an iteration, so it may cover parts of two.
    assert max(steps.values()) <= 2 * REQUESTS
    assert most_wakeups < len(streams)

"""Links on a network that is neither working nor plainly down."""

import asyncio
import random
import time
from collections import Counter

import pytest
from aiohttp import web

from tests.asynchronous import until
from tests.datacenters.sites import Sites, quick_links
from tests.datacenters.test_forwarding import NO_PATH, outcome, relay

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


async def wired(sites, **flags):
    dc2 = await sites.start("dc2", **flags)
    wire = await sites.wire(dc2)
    dc1 = await sites.start("dc1", {"dc2": wire})
    await dc1.until_up("dc2")
    return dc1, dc2, wire


async def test_a_watch_leaves_a_connection_that_a_firewall_forgot(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    monkeypatch.setattr("raftreg.datacenters.link.DOWN_S", 30.0)
    async with Sites(tmp_path) as sites:
        dc1, dc2, wire = await wired(sites)
        await dc2.put("/v1/kv/a", "old")
        index = (await dc2.get("/v1/kv/a")).index
        watch = asyncio.ensure_future(dc1.get(f"/v1/kv/a?dc=dc2&raw&index={index}&wait=5m"))
        await asyncio.sleep(0.2)
        wire.forget()
        await dc2.put("/v1/kv/a", "new")
        assert (await asyncio.wait_for(watch, 20)).text == "new"


async def test_a_request_that_gets_no_response_ends_after_its_wait(tmp_path, monkeypatch):
    monkeypatch.setattr("raftreg.datacenters.forwarder.RESPONSE_S", 0.3)

    async def stay_silent(request, send):
        await until(lambda: request.transport is None)
        return web.Response()

    async with Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"dc2": await relay(sites, await sites.start("dc2"), stay_silent)})
        await dc1.until_up("dc2")
        reply = await asyncio.wait_for(dc1.get("/v1/kv/a?dc=dc2&index=9&wait=100ms"), 20)
        assert outcome(reply) == NO_PATH
        assert "no response in time" in reply.headers["X-Raftreg-Hint"]
        (link,) = (await dc1.get("/v1/raftreg/datacenters")).json
        assert (link["State"], "no response in time" in link["Warnings"][0]) == ("up", True)


async def test_a_rejected_retry_does_not_hide_an_applied_write(tmp_path):
    attempts = []

    async def lose_then_reject(request, send):
        attempts.append(request)
        if len(attempts) == 1:
            (await send()).close()
            request.transport.abort()
        return web.Response(status=429)

    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        dc1 = await sites.start("dc1", {"dc2": await relay(sites, dc2, lose_then_reject)})
        await dc1.until_up("dc2")
        reply = await dc1.put("/v1/kv/a?dc=dc2", "x")
        assert (reply.status, len(attempts)) == (500, 2)
        assert reply.text.startswith("rpc error: outcome unknown")
        assert (await dc2.get("/v1/kv/a?raw")).text == "x"


async def test_the_age_includes_the_backlog(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc1, dc2, wire = await wired(sites)
        wire.rate = 20_000
        for number in range(10):
            check = {"Name": "c", "Notes": "x" * 40_000}
            await dc2.put(
                "/v1/catalog/register", {"Node": f"h{number}", "Address": "10.0.0.1", "Check": check}
            )
        await dc2.register("late")
        await asyncio.sleep(1.2)
        reply = await dc1.get("/v1/health/service/late?dc=dc2")
        assert (reply.json, int(reply.headers["X-Consul-LastContact"]) >= 1200) == ([], True)
        assert outcome(await dc1.get("/v1/health/service/late?dc=dc2&max_stale=1s")) == NO_PATH
        assert "lags behind" in dc1.datacenters.links["dc2"].error


async def test_failover_and_merged_lookups_report_and_limit_the_age_of_a_copy(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    monkeypatch.setattr("raftreg.datacenters.link.DOWN_S", 30.0)
    async with Sites(tmp_path) as sites:
        dc1, dc2, wire = await wired(sites)
        await dc2.register("web", address="10.2.0.1")
        await dc1.until_copied(dc2)
        query = {"Name": "web", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}}
        assert (await dc1.request("POST", "/v1/query", query)).json
        wire.drop()
        await until(lambda: dc1.datacenters.links["dc2"].age_s > 0.4)
        assert int((await dc1.get("/v1/query/web/execute")).headers["X-Consul-LastContact"]) >= 400
        for path in ("/v1/query/web/execute?", "/v1/health/service/web?dc=*&"):
            reply = await dc1.get(f"{path}max_stale=1m")
            assert ("10.2.0.1" in reply.text, int(reply.headers["X-Consul-LastContact"]) >= 400) == (
                True,
                True,
            )
            reply = await dc1.get(f"{path}max_stale=300ms")
            assert (reply.status, "10.2.0.1" in reply.text) == (200, False), path


async def test_the_watch_of_a_lock_leaves_a_silent_connection_while_the_link_is_up(tmp_path, monkeypatch):
    monkeypatch.setattr("raftreg.datacenters.forwarder.RESPONSE_S", 1.5)
    monkeypatch.setattr("raftreg.api.forwarding._LOCK_WAIT", "200ms")
    attempts = []

    async def lose_the_first(request, send):
        attempts.append(request)
        if len(attempts) == 1:
            await until(lambda: request.transport is None)
        return web.Response(text=request.query["wait"])

    async with Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"dc2": await relay(sites, await sites.start("dc2"), lose_the_first)})
        await dc1.until_up("dc2")
        # This is the request with which Go's client monitors a lock that it holds.
        path = "/v1/kv/job/.lock?consistent=&dc=dc2&index=9"
        assert (await asyncio.wait_for(dc1.get(path), 20)).status == 200
        assert (len(attempts), (await dc1.get(f"{path}&wait=1m")).text) == (2, "1m")


class Load:
    """Clients of dc1 that use dc2, and the responses that they received."""

    def __init__(self, dc1, dc2):
        self.dc1, self.dc2, self.is_running = dc1, dc2, True
        self.written_at = []  # when each version of an instance was acknowledged in dc2
        self.lookups = []  # version, start of the request, reported age
        self.writes = {}  # outcomes by name
        self.holder, self.acquisitions, self.overlaps = None, 0, 0

    async def repeat(self, step, *arguments):
        while self.is_running:
            await step(*arguments)
            await asyncio.sleep(0.01)

    async def change(self):
        meta = {"version": str(len(self.written_at)), "padding": "x" * 500}
        await self.dc2.register("web", Meta=meta)
        self.written_at.append(time.monotonic())

    async def look_up(self):
        began = time.monotonic()
        reply = await self.dc1.get("/v1/health/service/web?dc=dc2")
        version = int(reply.json[0]["Service"]["Meta"]["version"])
        self.lookups.append((version, began, int(reply.headers["X-Consul-LastContact"]) / 1000))

    async def write(self):
        """Create a session, which would exist twice if the write were applied twice."""
        name = f"write-{len(self.writes)}"
        self.writes[name] = None
        reply = await self.dc1.put("/v1/session/create?dc=dc2", {"Name": name, "Checks": []})
        is_unknown = reply.text.startswith("rpc error")
        self.writes[name] = "acknowledged" if reply.status == 200 else "unknown" if is_unknown else "rejected"

    async def lock(self, site, session):
        """Hold the lock briefly. As in Consul's clients, a release is repeated until its outcome is certain."""
        reply = await site.put(f"/v1/kv/lock?dc=dc2&acquire={session}")
        if outcome(reply) == (200, "true"):
            self.overlaps += self.holder is not None
            self.holder, self.acquisitions = session, self.acquisitions + 1
            await asyncio.sleep(0.02)
            stored = (await self.dc2.get("/v1/kv/lock")).json[0].get("Session")
            self.overlaps += stored != session
            self.holder = None
        while (  # noqa: ASYNC110 - it retries
            reply.text != "false" and (await site.put(f"/v1/kv/lock?dc=dc2&release={session}")).status != 200
        ):
            await asyncio.sleep(0.02)


async def disturb(wires, rng):
    """Apply each fault to one address or to both, in a random order."""
    faults = ["delay", "throttle", "drop", "forget", "reset", "reset"]
    for fault in rng.sample(faults, len(faults)):
        affected = wires if fault == "drop" else rng.sample(wires, rng.choice((1, 2, 2)))
        for wire in affected:
            if fault == "delay":
                wire.delay_s = rng.uniform(0.05, 0.3)
            elif fault == "throttle":
                wire.rate = rng.randrange(3_000, 20_000)
            else:
                getattr(wire, fault)()
        await asyncio.sleep(rng.uniform(1.6, 2.0) if fault == "drop" else rng.uniform(0.3, 1.0))
        for wire in affected:
            wire.delay_s, wire.rate = 0.002, None
            wire.restore()
        await asyncio.sleep(rng.uniform(0.0, 0.4))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.safety
async def test_guarantees_hold_under_load_and_faults(tmp_path, monkeypatch, seed):
    quick_links(monkeypatch)
    monkeypatch.setattr("raftreg.datacenters.forwarder.RESPONSE_S", 1.0)
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        wires = [await sites.wire(dc2) for _ in range(2)]
        dc1 = await sites.start("dc1", {"dc2": wires})
        load = Load(dc1, dc2)
        await load.change()
        await dc1.until_copied(dc2)
        async with asyncio.TaskGroup() as clients:
            for step in (load.change, load.look_up, load.write, load.write):
                clients.create_task(load.repeat(step))
            for site in (dc1, dc1, dc2):
                session = (await dc2.put("/v1/session/create", {"Checks": []})).json["ID"]
                clients.create_task(load.repeat(load.lock, site, session))
            await disturb(wires, random.Random(seed))
            await dc1.until_up("dc2")
            load.is_running = False
        await dc1.until_copied(dc2)
        await load.look_up()
        applied = Counter(session["Name"] for session in (await dc2.get("/v1/session/list")).json)

    assert load.lookups[-1][0] == len(load.written_at) - 1
    for version, began, age_s in load.lookups:
        # The age is rounded down to a millisecond.
        assert all(began - missed <= age_s + 0.001 for missed in load.written_at[version + 1 : version + 2])
    allowed = {"acknowledged": {1}, "rejected": {0}, "unknown": {0, 1}}
    assert [name for name, result in load.writes.items() if applied[name] not in allowed[result]] == []
    assert (load.overlaps, load.acquisitions > 0) == (0, True)
    # The faults had an effect.
    assert set(load.writes.values()) == set(allowed)
    assert max(age_s for _, _, age_s in load.lookups) > 1

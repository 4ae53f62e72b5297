"""The delta, and the cache of encoded lists."""

import asyncio
import random
from collections import Counter

import pytest

from raftreg.eureka import reads
from raftreg.eureka.mirror import DELTA_RETENTION_S
from raftreg.http.large_json import ConcatenatedBody
from raftreg.model import Check, Node, Service
from raftreg.state.commands import Deregister, KVSet, Register, Rehome
from tests.eureka.harness import serving


async def test_the_delta_has_each_recent_change_once():
    async with serving() as server:
        for name in "abcd":
            await server.register("shop", name, hostName="vm")
        await server.wait_s(DELTA_RETENTION_S + 1)
        assert ("UP_4_", {}) == await server.fetch("apps/delta")
        await server.register("shop", "a", status="DOWN")
        await server.register("shop", "a")
        await server.call("DELETE", "/eureka/apps/SHOP/b")
        await server.expire("shop/c")
        await server.wait_s(DELTA_RETENTION_S)
        assert {"SHOP/a": "MODIFIED", "SHOP/b": "DELETED", "SHOP/c": "MODIFIED"} == await server.delta()
        code, listed = await server.fetch("apps/delta")
        assert ("DOWN_1_UP_2_", "vm") == (code, listed["SHOP/b"]["hostName"])
        await server.wait_s(1)
        assert {} == await server.delta()


async def test_time_without_a_leader_does_not_count():
    async with serving() as server:
        await server.register()
        await server.wait_s(10)
        server.cluster.elect(None)
        for _ in range(2 * DELTA_RETENTION_S):
            server.mirror.tick()
        server.cluster.elect("leader")
        assert {"SHOP/a": "MODIFIED"} == await server.delta()


async def test_the_first_fetch_at_a_node_has_earlier_deletions():
    async with serving() as server:
        await server.register()
        await server.consul("agent/service/register", {"Name": "pay"})
        await server.call("DELETE", "/eureka/apps/SHOP/a")
        await server.consul("agent/service/deregister/pay")
        assert {"SHOP/a": "DELETED", "PAY/n1:pay": "DELETED"} == await server.delta()


async def test_a_node_follows_registrations_before_its_first_fetch():
    async with serving() as server:
        await server.mirror.start()
        await server.register(hostName="vm")
        while not server.mirror.apps:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await server.call("DELETE", "/eureka/apps/SHOP/a")
        assert "vm" == (await server.fetch("apps/delta"))[1]["SHOP/a"]["hostName"]
        await server.mirror.stop()


async def test_a_node_that_missed_changes_sends_all_instances():
    async with serving() as server:
        for name in "ab":
            await server.register("shop", name)
        await server.wait_s(DELTA_RETENTION_S + 1)
        await server.call("DELETE", "/eureka/apps/SHOP/b")
        server.registry.recent.begin(server.registry.state.index)
        assert {"SHOP/a": "MODIFIED", "SHOP/b": "DELETED"} == await server.delta()


async def test_a_list_is_encoded_once_until_an_instance_changes():
    async with serving() as server:
        await server.register()
        await server.fetch()
        body = server.response.large.whole
        await server.leader.write(KVSet("a", b""))
        await server.call("PUT", "/eureka/apps/SHOP/a")
        await server.fetch()
        assert body is server.response.body
        await server.expire()
        assert "DOWN_1_" == (await server.fetch())[0]


async def test_a_large_list_is_complete_although_the_catalog_changes_meanwhile():
    async with serving() as server:
        for number in range(500):
            await server.leader.write(
                Register("n1", service=Service("n1", str(number), "web", address="10.0.0.1"))
            )
        await server.leader.write(Register("n2", Node("n2", "", "10.1.1.2")))
        fetching = asyncio.ensure_future(server.fetch())
        while not fetching.done():
            await server.leader.write(Rehome("n1", "n2"))
            await asyncio.sleep(0)
        code, listed = fetching.result()
        assert ("UP_500_", 500) == (code, len(listed))


def _random_command(rng):
    node, other = rng.sample(("x", "y"), 2)
    one, check, status = rng.choice("abc"), rng.choice("kl"), rng.choice(("passing", "critical"))
    service = Service(node, one, rng.choice(("web", "Web", "db")), address=rng.choice(("", "10.0.0.9")))
    host = Node(node, "", rng.choice(("10.1.1.1", "10.1.1.2")))
    checks = (Check(node, check, "", status, service_id=rng.choice((one, ""))),)
    return rng.choice(
        [
            *[Register(node, host, service, checks)] * 3,
            Register(node, host, checks=(Check(node, check, "", status),)),
            Deregister(node, service_id=one),
            Deregister(node, check_id=check),
            rng.choice((Deregister(node), Rehome(node, other))),
        ]
    )


@pytest.mark.parametrize("seed", range(2))
async def test_a_client_that_applies_deltas_has_the_full_list(seed):
    rng, copy = random.Random(seed), {}
    async with serving() as server:
        for _ in range(50):
            for _ in range(rng.randint(1, 3)):
                await server.leader.write(_random_command(rng))
            code, changes = await server.fetch("apps/delta")
            for key, one in changes.items():
                copy[key] = one | {"actionType": "ADDED"}
                if one["actionType"] == "DELETED":
                    del copy[key]
            counts = sorted(Counter(one["status"] for one in copy.values()).items())
            assert code == "".join(f"{status}_{count}_" for status, count in counts)
            await server.wait_s(DELTA_RETENTION_S + 1)
            following = server.mirror, server.answer
            server.serve()
            assert (code, copy) == await server.fetch()
            server.mirror, server.answer = following


async def test_fetches_that_arrive_while_a_large_list_is_encoded_share_the_next_one(monkeypatch):
    monkeypatch.setattr(reads, "_SMALL_LIST_MAX", 0)
    may_encode, bodies, complete = asyncio.Event(), [], ConcatenatedBody.complete

    async def slowly(body, *arguments, **options):
        bodies.append(body)
        await may_encode.wait()
        return await complete(body, *arguments, **options)

    monkeypatch.setattr(ConcatenatedBody, "complete", slowly)
    async with serving() as server:
        fetches = []
        for name in "abcde":
            await server.register("shop", name)
            fetches.append(asyncio.ensure_future(server.fetch("apps/delta")))
            while server.mirror.version < server.registry.state.index:  # noqa: ASYNC110
                await asyncio.sleep(0)
        may_encode.set()
        assert ["UP_1_", *["UP_5_"] * 4] == [code for code, _ in await asyncio.gather(*fetches)]
        assert 2 == len(set(bodies))

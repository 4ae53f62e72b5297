"""Configurations as keys: types, check-and-set, listeners, rules and rollouts."""

from hashlib import md5

import pytest

from tests.nacos.client import nacos_node

pytestmark = pytest.mark.real_time

APP = {"dataId": "app.yml", "group": "G", "tenant": ""}
KEY = "nacos/public/G/app.yml"


async def content(client):
    return (await client.ok("ConfigQueryRequest", **APP))["content"]


async def test_empty_configuration_is_current_with_either_md5():
    async with nacos_node() as node:
        client = await node.connect()
        await node.api("PUT", f"kv/{KEY}", b"")
        digests = "", md5(b"").hexdigest(), md5(b"a").hexdigest()
        assert [0, 0, 1] == [len(await client.listen("app.yml", digest)) for digest in digests]


async def test_configuration_is_a_key_with_a_type():
    async with nacos_node() as node:
        client = await node.connect()
        kind, missing = await client.call("ConfigQueryRequest", APP)
        assert ("ConfigQueryResponse", 500, 300) == (kind, missing["resultCode"], missing["errorCode"])
        await client.ok("ConfigPublishRequest", **APP, content="a: 端口", additionMap={"type": "properties"})
        found = await client.ok("ConfigQueryRequest", **APP | {"tenant": "public"})
        assert ("properties", "b10b2d784346f86fc1c2eca805d9a997") == (found["contentType"], found["md5"])
        assert "a: 端口" == found["content"] == (await node.http("GET", f"/v1/kv/{KEY}?raw")).text
        await node.api("PUT", f"kv/{KEY}", b"a: \xff")
        found = await client.ok("ConfigQueryRequest", **APP)
        assert ("yaml", md5(found["content"].encode()).hexdigest()) == (found["contentType"], found["md5"])
        for _ in range(2):
            await client.ok("ConfigRemoveRequest", **APP)
        assert 404 == (await node.http("GET", f"/v1/kv/{KEY}")).status


async def test_any_cas_md5_creates_but_only_the_right_one_replaces():
    async with nacos_node() as node:
        client = await node.connect()
        await client.ok("ConfigPublishRequest", **APP, content="1", casMd5="0")
        _, response = await client.call("ConfigPublishRequest", APP | {"content": "2", "casMd5": "0"})
        assert (500, "1") == (response["errorCode"], await content(client))
        await client.ok("ConfigPublishRequest", **APP, content="3", casMd5=md5(b"1").hexdigest())
        assert "3" == await content(client)


async def test_listeners_add_up_and_are_notified_with_their_own_tenant():
    async with nacos_node() as node:
        client = await node.connect()
        await node.api("PUT", f"kv/{KEY}", b"1")
        assert [APP] == await client.listen("app.yml")
        assert [] == await client.listen("app.yml", md5(b"1").hexdigest())
        assert [] == await client.listen("other", tenant="public")
        for method, path in (("PUT", KEY), ("DELETE", "nacos/?recurse")):
            await node.api(method, f"kv/{path}", b"2")
            assert APP.items() < (await client.push("ConfigChangeNotifyRequest")).items()
        await client.listen("app.yml", listen=False)
        for key in (KEY, "nacos/public/G/other"):
            await node.api("PUT", f"kv/{key}", b"3")
        push = await client.push("ConfigChangeNotifyRequest")
        assert ("other", "public") == (push["dataId"], push["tenant"])


async def test_rules_and_rollbacks_apply():
    async with nacos_node() as node:
        client = await node.connect()
        await node.api("PUT", "raftreg/kv/rules/nacos/", {"Format": "json"})
        for text, kind in (("1", "json"), ("2", "text")):
            await client.ok("ConfigPublishRequest", **APP, content=text, additionMap={"type": kind})
        _, response = await client.call("ConfigPublishRequest", APP | {"content": "{"})
        assert "invalid value" in response["message"]
        _, first = await node.api("GET", f"raftreg/kv/history/{KEY}")
        await node.api("POST", "raftreg/kv/rollback", {"Key": KEY, "To": first["Index"]})
        found = await client.ok("ConfigQueryRequest", **APP)
        assert ("1", "json", "127.0.0.1") == (found["content"], found["contentType"], first["From"])


async def test_instance_in_a_rollout_is_known_by_its_connection_or_address():
    async with nacos_node() as node:
        await node.api("PUT", "raftreg/kv/rules/nacos/", {})
        await node.api("PUT", f"kv/{KEY}", b"old")
        chosen, neighbour, by_address = [await node.connect() for _ in range(3)]
        elsewhere = await node.connect(ip="10.9.0.12")
        await chosen.register("web", 1)
        await neighbour.register("web", 2)
        await by_address.listen("app.yml")
        body = {"Service": "web", "Instances": ["web/10.9.0.11:1"], "Changes": [{"Key": KEY, "Value": "new"}]}
        rollout = await node.api("POST", "raftreg/kv/rollouts", body)
        await by_address.push("ConfigChangeNotifyRequest")
        clients = chosen, neighbour, by_address, elsewhere
        assert ["new", "old", "new", "old"] == [await content(client) for client in clients]
        await node.api("POST", f"raftreg/kv/rollouts/{rollout['ID']}/abort")
        await by_address.push("ConfigChangeNotifyRequest")
        assert ["old"] * 4 == [await content(client) for client in clients]


async def test_each_connection_is_evidence_for_one_instance_of_a_rollout():
    async with nacos_node() as node:
        await node.api("PUT", "raftreg/kv/rules/nacos/", {})
        await node.api("PUT", f"kv/{KEY}", b"old")
        clients = [await node.connect() for _ in range(5)]
        for port, client in enumerate(clients[:3], 1):
            await client.register("web", port)
        body = {"Service": "web", "Percent": 100, "Changes": [{"Key": KEY, "Value": "new"}]}
        rollout = await node.api("POST", "raftreg/kv/rollouts", body)

        async def fetched():
            targets = (await node.api("GET", f"raftreg/kv/rollouts/{rollout['ID']}"))["Targets"]
            return [one["Version"] is not None for one in targets]

        await clients[2].listen("app.yml", md5(b"old").hexdigest())
        assert [False, False, False] == await fetched()
        await clients[2].listen("app.yml", md5(b"new").hexdigest())
        assert [False, False, True] == await fetched()
        assert ["new", "new"] == [await content(clients[3]) for _ in range(2)]
        assert [True, False, True] == await fetched()
        await content(clients[4])
        assert [True, True, True] == await fetched()


async def test_a_client_that_has_the_value_already_confirms_it_in_the_next_step():
    async with nacos_node() as node:
        await node.api("PUT", "raftreg/kv/rules/nacos/", {})
        naming, first, second = [await node.connect() for _ in range(3)]
        await naming.register("web", 1)
        await (await node.connect()).register("web", 2)
        body = {"Service": "web", "Steps": [50, 100], "Wait": "0s", "Changes": [{"Key": KEY, "Value": "new"}]}
        await node.api("POST", "raftreg/kv/rollouts", body)
        for client in first, second:
            await client.listen("app.yml", md5(b"new").hexdigest())
        assert "app.yml" == (await first.push("ConfigChangeNotifyRequest"))["dataId"]

"""Persistent instances that earlier releases stored are converted."""

import pytest

from raftreg.formats.addresses import Address
from raftreg.model import PROTOCOL, Node, Service
from raftreg.model.instances import NACOS
from raftreg.nacos.instances import maintenance_check
from raftreg.state.commands import Register
from raftreg.versions import KEY_RULES
from tests.asynchronous import until
from tests.nacos.client import nacos_node

pytestmark = [pytest.mark.real_time, pytest.mark.slow]

IPV6 = "[2001:db8::1]"


async def store_old(node, ip, port, *, weight=1.0, is_drained=False):
    """Store an instance of the cluster `east` as 0.2.0 did."""
    extra = {PROTOCOL: NACOS, NACOS: {"Weight": weight, "Cluster": "east", "Connection": ""}}
    service = Service("old", f"web/{Address(ip, port)}/east", "web", address=ip, port=port, extra=extra)
    checks = (maintenance_check(service, "by an operator"),) if is_drained else ()
    # No API writes such a record any more.
    registry = node.server.datacenters._local
    await registry.write(Register("old", Node("old", "", "192.0.2.1"), service, checks))


async def send(node, method, ip, port, **fields):
    instance = {"serviceName": "web", "ip": ip, "port": port, "clusterName": "east", "ephemeral": "false"}
    assert "ok" == (await node.form(method, "v1/ns/instance", **instance, **fields)).text


async def fill_quota(node):
    await node.api("PUT", "kv/fill", b"x" * 100_000)
    quota = node.server.datacenters._local.quota
    quota.use_limit(quota.used - 5000)


async def addresses(node, query=""):
    rows = await node.api("GET", f"health/service/web?{query}")
    return sorted((row["Service"]["Port"], row["Service"]["Address"]) for row in rows)


async def test_a_restored_backup_is_converted_without_any_request():
    async with nacos_node() as node:
        await store_old(node, IPV6, 1)
        await store_old(node, IPV6, 2, is_drained=True)
        await store_old(node, IPV6, 3, weight=0.0)
        await store_old(node, "192.0.2.4", 4, weight=0.0)
        await store_old(node, "192.0.2.5 ", 5)
        # This instance has both records, as after it registered again with 0.3.0.
        await send(node, "POST", IPV6, 6)
        await store_old(node, IPV6, 6)
        await node.api("PUT", "snapshot", (await node.http("GET", "/v1/snapshot")).body)
        serving = [(1, "2001:db8::1"), (5, "192.0.2.5"), (6, "2001:db8::1")]
        everything = sorted([*serving, (2, "2001:db8::1"), (3, "2001:db8::1"), (4, "192.0.2.4")])

        async def is_converted():
            return everything == await addresses(node) and serving == await addresses(node, "passing")

        await until(is_converted)
        hosts = await (await node.connect()).hosts("web")
        assert {IPV6, "192.0.2.4", "192.0.2.5"} == {host["ip"] for host in hosts}
        await send(node, "PUT", IPV6, 2, enabled="true")
        await send(node, "PUT", IPV6, 3, weight=1)
        await send(node, "POST", "192.0.2.4", 4)
        assert everything == await addresses(node, "passing")


async def test_requests_find_an_old_record_during_an_upgrade():
    async with nacos_node(max_feature_level=KEY_RULES) as node:
        await store_old(node, IPV6, 1)
        await store_old(node, IPV6, 2)
        await send(node, "POST", IPV6, 1)
        await send(node, "DELETE", IPV6, 2)
        assert [(1, "2001:db8::1")] == await addresses(node)


async def test_a_token_for_the_service_alone_registers_an_old_record_again():
    async with nacos_node(max_feature_level=KEY_RULES, acl="deny") as node:
        secret, _ = await node.token('service "web" { policy = "write" }')
        await store_old(node, IPV6, 1, is_drained=True)
        await send(node, "POST", IPV6, 1, accessToken=secret)
        assert [(1, "2001:db8::1")] == await addresses(node)
        assert [] == await addresses(node, "passing")


async def test_a_full_quota_does_not_reject_an_old_record_that_registers_again():
    async with nacos_node(max_feature_level=KEY_RULES) as node:
        await store_old(node, "192.0.2.4", 4, weight=0.0)
        await fill_quota(node)
        await send(node, "POST", "192.0.2.4", 4, weight=0)
        assert [] == await addresses(node, "passing")


async def test_a_rejected_conversion_does_not_hold_back_the_others(caplog):
    async with nacos_node() as node:
        await store_old(node, "192.0.2.4", 4, weight=0.0)
        await send(node, "POST", IPV6, 6)
        await store_old(node, IPV6, 6)
        await fill_quota(node)
        await node.api("PUT", "snapshot", (await node.http("GET", "/v1/snapshot")).body)
        await until(lambda: "cannot be converted yet: storage quota exceeded" in caplog.text)
        assert [(4, "192.0.2.4"), (6, "2001:db8::1")] == await addresses(node)

"""Names that are accepted can be used by every route that takes them, whatever characters they hold."""

from typing import Any
from urllib.parse import quote

import pytest

from tests.api.in_process import Node, run
from tests.asynchronous import async_test

NAMES = [
    "/dubbo/org.x.Y/providers",
    "a//b",
    "//",
    "a/../b",
    "..",
    "./a/.",
    "a/",
    "a b",
    "a\u00a0b",
    "a\nb\0",
    "a%2Fb",
    "a?b#c&d;e+f",
    "x/execute",
    "execute",
    "register",
    "deregister",
    "deregister/a",
    "größe",
    '<b>"',
    "\U0001f600\u200b",
]


def escaped(name: str) -> str:
    """A name as it is written into a path; clients and servers take dots that are not escaped for path syntax."""
    return quote(name, safe="").replace(".", "%2E")


async def told(node: Node, target: str) -> Any:
    """The JSON of a GET that succeeds."""
    reply = await node.get(target)
    assert 200 == reply.status, reply
    return reply.json


@pytest.mark.parametrize("name", NAMES)
@async_test(run)
async def test_service_and_check_are_addressable_by_any_accepted_name(node: Node, *, name: str) -> None:
    path = escaped(name)
    body = {"ID": name, "Name": name, "Port": 1, "Check": {"CheckID": name, "TTL": "60s"}}
    assert 200 == (await node.put("/v1/agent/service/register", body)).status
    for place in ("catalog/service", "health/service", "health/checks"):
        assert 1 == len(await node.rows(f"/v1/{place}/{path}")), place
    assert name == (await told(node, f"/v1/agent/service/{path}"))["ID"]
    for place in ("id", "name"):
        assert 503 == (await node.get(f"/v1/agent/health/service/{place}/{path}")).status
    for word in ("pass", "warn", "fail"):
        assert 200 == (await node.put(f"/v1/agent/check/{word}/{path}")).status
    assert 200 == (await node.put(f"/v1/agent/check/update/{path}", {"Status": "passing"})).status
    assert 200 == (await node.get(f"/v1/agent/health/service/id/{path}")).status
    assert 200 == (await node.put(f"/v1/agent/service/maintenance/{path}?enable=true")).status
    assert 503 == (await node.get(f"/v1/agent/health/service/id/{path}")).status
    await node.put(f"/v1/agent/check/deregister/{path}")
    assert ["_service_maintenance:" + name] == list(await node.table("/v1/agent/checks"))
    await node.put(f"/v1/agent/service/deregister/{path}")
    assert {} == await node.table("/v1/agent/services")


@pytest.mark.parametrize("name", NAMES)
@async_test(run)
async def test_node_is_addressable_by_any_accepted_name(node: Node, *, name: str) -> None:
    path = escaped(name)
    body = {"Node": name, "Address": "10.0.0.1", "Service": {"Service": "web"}}
    assert 200 == (await node.put("/v1/catalog/register", body)).status
    assert name == (await told(node, f"/v1/catalog/node/{path}"))["Node"]["Node"]
    assert name == (await told(node, f"/v1/catalog/node-services/{path}"))["Node"]["Node"]
    assert [] == await node.rows(f"/v1/health/node/{path}")
    await node.put("/v1/session/create", {"Node": name, "Checks": []})
    assert 1 == len(await node.rows(f"/v1/session/node/{path}"))


@pytest.mark.parametrize("name", NAMES)
@async_test(run)
async def test_key_is_addressable_by_any_accepted_name(node: Node, *, name: str) -> None:
    path = "/v1/kv/" + escaped(name)
    operation = {"KV": {"Verb": "set", "Key": name, "Value": "eA=="}}
    assert 200 == (await node.put("/v1/txn", [operation])).status
    assert "x" == (await node.get(f"{path}?raw")).text
    assert [name] == await told(node, f"{path}?keys")
    assert "true" == (await node.put(path, "y")).text
    assert [name] == [row["Key"] for row in await node.rows("/v1/kv/?recurse")]
    assert "true" == (await node.call("DELETE", path)).text
    assert [] == await node.rows("/v1/kv/?keys")


@pytest.mark.parametrize("name", NAMES)
@async_test(run)
async def test_query_event_and_config_entry_are_addressable_by_name(node: Node, *, name: str) -> None:
    path = escaped(name)
    body = {"Name": name, "Service": {"Service": "web"}}
    assert 200 == (await node.call("POST", "/v1/query", body)).status
    assert "web" == (await told(node, f"/v1/query/{path}/execute"))["Service"]
    assert name == (await told(node, f"/v1/query/{path}/explain"))["Query"]["Name"]
    assert 200 == (await node.put(f"/v1/event/fire/{path}")).status
    assert [name] == [row["Name"] for row in await node.rows(f"/v1/event/list?name={path}")]
    assert "true" == (await node.put("/v1/config", {"Kind": "service-defaults", "Name": name})).text
    assert name == (await told(node, f"/v1/config/service-defaults/{path}"))["Name"]
    assert 200 == (await node.call("DELETE", f"/v1/config/service-defaults/{path}")).status
    assert [] == await node.rows("/v1/config/service-defaults")


@async_test(run)
async def test_reserved_ids_are_rejected(node: Node) -> None:
    before = await node.rows("/v1/health/service/consul")
    reply = await node.put("/v1/agent/service/register", {"Name": "consul", "Port": 5})
    assert (400, True) == (reply.status, "choose another" in reply.text)
    reply = await node.put("/v1/agent/check/register", {"Name": "serfHealth", "TTL": "10s"})
    assert (400, True) == (reply.status, "choose another" in reply.text)
    # The node would remove this check, and the instance would pass without it.
    check = {"CheckID": "_member_absent:web", "TTL": "10s"}
    reply = await node.put("/v1/agent/service/register", {"Name": "web", "Check": check})
    assert (400, True) == (reply.status, "choose another" in reply.text)
    assert before == await node.rows("/v1/health/service/consul")


@pytest.mark.parametrize("name", ["/dubbo/org.x.Y/providers", "http://host/a", "a/../b"])
@async_test(run)
async def test_unescaped_slashes_in_a_service_id_work(node: Node, *, name: str) -> None:
    body = {"Name": name, "Port": 1, "Check": {"TTL": "60s"}}
    assert 200 == (await node.put("/v1/agent/service/register", body)).status
    assert 200 == (await node.put(f"/v1/agent/check/pass/service:{name}")).status
    for place in ("catalog/service", "health/service", "health/checks"):
        assert 1 == len(await node.rows(f"/v1/{place}/{name}")), place
    for place in ("service", "health/service/id", "health/service/name"):
        assert 200 == (await node.get(f"/v1/agent/{place}/{name}")).status, place
    assert 301 == (await node.get(f"/v1//agent/service/{name}")).status
    assert 301 == (await node.put(f"/v1/kv/{name}")).status
    assert 200 == (await node.put(f"/v1/agent/service/maintenance/{name}?enable=true")).status
    assert 200 == (await node.put(f"/v1/agent/check/deregister/service:{name}")).status
    assert 200 == (await node.put(f"/v1/agent/service/deregister/{name}")).status
    assert {} == await node.table("/v1/agent/services")
    assert 301 == (await node.get(f"/v1/health/service/{name}")).status


@pytest.mark.parametrize("name", ["x" * 70_000, "ü" * 11_000], ids=["plain", "escaped"])
@async_test(run)
async def test_names_too_long_for_a_request_line_are_rejected(node: Node, *, name: str) -> None:
    host = {"Node": "x", "Address": "10.0.0.1"}
    bodies = [
        ("agent/service/register", {"Name": name, "ID": "web"}),
        ("agent/service/register", {"Name": "web", "ID": name}),
        ("agent/check/register", {"Name": name, "TTL": "10s"}),
        ("catalog/register", host | {"Node": name}),
        ("catalog/register", host | {"Service": {"Service": name}}),
        ("catalog/register", host | {"Check": {"CheckID": name}}),
        ("config", {"Kind": "service-defaults", "Name": name}),
        ("txn", [{"KV": {"Verb": "set", "Key": name}}]),
    ]
    for path, body in bodies:
        reply = await node.put(f"/v1/{path}", body)
        assert (4, True) == (reply.status // 100, "too long for a path" in reply.text), path
    assert 200 == (await node.put("/v1/txn", [{"KV": {"Verb": "delete", "Key": name}}])).status
    assert 200 == (await node.put("/v1/agent/service/register", {"Name": "x" * 60_000})).status

"""Intentions through the HTTP API: precedence, both ways to write them, bad input, permissions and events."""

import asyncio
import random

import pytest

from raftreg.mesh.intentions import deciding_rule, effective_rules
from raftreg.state import State
from raftreg.state.commands import LevelRaise
from raftreg.versions import LEVEL_MAX
from tests.access.populated_node import SECRET, grant
from tests.access.test_tables import ADMIN, close, guarded
from tests.api.in_process import Node, run
from tests.asynchronous import async_test

PATH, AUTHORIZE = "/v1/connect/intentions", "/v1/agent/connect/authorize"
KIND = "service-intentions"


def run_with_mesh(scenario):
    async def prepared(node):
        guarded(node)
        await node.registry.write(LevelRaise(LEVEL_MAX))
        assert 200 == (await node.put("/v1/connect/ca/configuration", {"Provider": "consul"})).status
        await scenario(node)

    run(prepared)


def exact(source, destination):
    return f"{PATH}/exact?source={source}&destination={destination}"


async def store(node, *rules):
    for rule in rules:
        names, action = rule.split()
        reply = await node.put(exact(*names.split(">")), {"Action": action})
        assert (200, "true") == (reply.status, reply.text.strip())


async def create(node, source, destination, action="allow", **more):
    body = {"SourceName": source, "DestinationName": destination, "Action": action, **more}
    return await node.call("POST", PATH, body)


def summary(rows):
    return [f"{row['SourceName']}>{row['DestinationName']} {row['Action']}" for row in rows]


async def is_allowed(node, source, destination):
    """Both routes that decide a call must agree."""
    checked = await node.get(f"{PATH}/check?source={source}&destination={destination}")
    uri = f"spiffe://{node.registry.state.mesh_ca.record.trust_domain}/ns/default/dc/dc1/svc/{source}"
    authorized = await node.call("POST", AUTHORIZE, {"Target": destination, "ClientCertURI": uri})
    assert checked.json == {"Allowed": authorized.json["Authorized"]}
    assert checked.headers["X-Raftreg-Reason"] == authorized.json["Reason"]
    return checked.json["Allowed"]


@async_test(run)
async def test_intentions_are_rejected_until_the_mesh_is_enabled(node: Node):
    await node.registry.write(LevelRaise(LEVEL_MAX))
    for reply in (await create(node, "a", "b"), await node.get(PATH), await node.call("POST", AUTHORIZE, {})):
        assert (500, "Connect must be enabled in order to use this endpoint") == (reply.status, reply.text)
    entry = {"Kind": KIND, "Name": "db", "Sources": [{"Name": "web", "Action": "allow"}]}
    assert 400 == (await node.put("/v1/config", entry)).status
    assert 500 == (await node.get(f"/v1/config/{KIND}")).status


@async_test(run_with_mesh)
async def test_precedence_is_that_of_consul(node: Node):
    assert not await is_allowed(node, "web", "db")
    await store(node, "*>* allow", "web>* deny", "*>db deny", "web>db allow", "api>cache deny")
    rows = await node.rows(PATH)
    assert ["api>cache deny", "web>db allow", "*>db deny", "web>* deny", "*>* allow"] == summary(rows)
    assert [9, 9, 8, 6, 5] == [row["Precedence"] for row in rows]
    calls = [("web", "db"), ("api", "db"), ("web", "x"), ("api", "x")]
    assert [True, False, False, True] == [await is_allowed(node, *call) for call in calls]
    matched = await node.table(f"{PATH}/match?by=destination&name=db&name=default/x")
    assert {"db": rows[1:], "default/x": rows[3:]} == matched
    assert {"api": [rows[0], rows[2], rows[4]]} == await node.table(f"{PATH}/match?by=source&name=api")
    assert [rows[1], rows[3]] == await node.rows(f"{PATH}?filter=SourceName==web")


@async_test(run_with_mesh)
async def test_case_does_not_get_around_a_deny_rule(node: Node):
    await store(node, "*>* allow", "web>DB deny")
    assert not any([await is_allowed(node, source, to) for source in ("web", "WEB") for to in ("db", "Db")])
    assert "duplicate intention found: DENY" in (await create(node, "Web", "db")).text


@async_test(run_with_mesh)
async def test_random_changes_keep_decisions_and_sizes_right(node: Node):
    choose, model, names = random.Random(1).choice, {}, ("a", "b", "c", "*")
    for _ in range(120):
        source, destination, action = choose(names), choose(names), choose(("allow", "deny", None))
        if action:
            await store(node, f"{choose((source, source.upper()))}>{destination} {action}")
        else:
            await node.call("DELETE", exact(source, destination))
        model[source, destination] = action
        table, caller, callee = node.registry.state.config, choose("abcd"), choose("abcd")
        candidates = ((caller, callee), ("*", callee), (caller, "*"), ("*", "*"))
        rule = deciding_rule(table, caller, callee)
        assert next(filter(None, map(model.get, candidates)), None) == (rule and rule.fields["Action"])
        effective = effective_rules(table, callee)
        assert rule == next((one for one in effective if one.source.lower() in (caller, "*")), None)
        assert "*" not in [one.source for one in effective[:-1]]
    loaded = State()
    loaded.load(node.registry.state.dump())
    assert loaded.config.entries.size_bytes == node.registry.state.config.entries.size_bytes


@async_test(run_with_mesh)
async def test_intention_keeps_its_id_through_changes(node: Node):
    identifier = (await create(node, "web", "db", Meta={"a": "b"})).json["ID"]
    by_id = f"{PATH}/{identifier}"
    await store(node, "web>db deny", "tool>db deny")
    row = (await node.get(by_id)).json
    assert ("deny", {"a": "b"}) == (row["Action"], row["Meta"])
    assert "duplicate" in (await node.put(by_id, row | {"SourceName": "tool"})).text
    assert "Cannot modify DestinationName" in (await node.put(by_id, row | {"DestinationName": "x"})).text
    assert {"ID": identifier} == (await node.put(by_id, row | {"SourceName": "api", "Meta": {}})).json
    renamed = (await node.get(exact("api", "db"))).json
    assert (identifier, {}, row["CreatedAt"]) == (renamed["ID"], renamed["Meta"], renamed["CreatedAt"])
    assert (await node.call("DELETE", by_id)).json is True
    assert ["tool>db deny"] == summary(await node.rows(PATH))
    assert 404 == (await node.get(by_id)).status
    assert "Cannot delete non-existent" in (await node.call("DELETE", by_id)).text


@async_test(run_with_mesh)
async def test_entries_and_single_intentions_are_the_same_data(node: Node):
    sources = [{"name": "*", "action": "deny"}, {"Name": "web", "Action": "allow", "Namespace": "default"}]
    reply = await node.put("/v1/config", {"Kind": KIND, "Name": "db", "Sources": sources, "Meta": {"a": "b"}})
    assert (True, None) == (reply.json, reply.headers.get("Warning"))
    await create(node, "api", "db", Description="orders")
    entry = (await node.get(f"/v1/config/{KIND}/db")).json
    assert (["web", "api", "*"], {"a": "b"}) == ([one["Name"] for one in entry["Sources"]], entry["Meta"])
    assert (await node.put(f"/v1/config?cas={entry['ModifyIndex']}", entry)).json is True
    rows = await node.rows(PATH)
    assert ["orders", "", ""] == [row["Description"] for row in rows]
    assert 400 == (await node.put(f"{PATH}/{rows[0]['ID']}", rows[0] | {"SourceName": "other"})).status
    for row in rows:
        assert (await node.call("DELETE", f"{PATH}/{row['ID']}")).json is True
    assert [] == await node.rows(f"/v1/config/{KIND}")


@async_test(run_with_mesh)
async def test_concurrent_changes_of_one_destination_lose_nothing(node: Node):
    await store(node, *(f"old{number}>db allow" for number in range(10)))
    await asyncio.gather(
        *(store(node, f"a{number}>db deny") for number in range(20)),
        *(create(node, f"b{number}", "db") for number in range(20)),
        *(node.call("DELETE", exact(f"old{number}", "db")) for number in range(10)),
    )
    expected = {f"{letter}{number}" for letter in "ab" for number in range(20)}
    assert expected == {row["SourceName"] for row in await node.rows(PATH)}


@async_test(run_with_mesh)
async def test_repeated_creation_returns_the_first_id(node: Node):
    body, headers = {"SourceName": "a", "DestinationName": "b", "Action": "deny"}, {"Idempotency-Key": "k"}
    first, second = [(await node.call("POST", PATH, body, headers)).json for _ in range(2)]
    assert first == second == {"ID": (await node.rows(PATH))[0]["ID"]}


@async_test(run_with_mesh)
async def test_blocking_match_returns_after_a_change(node: Node):
    target = f"{PATH}/match?by=destination&name=db"
    index = (await node.get(target)).headers["X-Consul-Index"]
    waiting = asyncio.create_task(node.get(f"{target}&index={index}"))
    await asyncio.sleep(0.01)
    assert not waiting.done()
    await store(node, "web>* deny")
    assert ["web>* deny"] == summary((await waiting).json["db"])


WEB = {"Name": "web", "Action": "allow"}


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"Sources": [WEB | {"Permissions": [{"Action": "deny"}]}]}, "Sources[0].Permissions"),
        *(
            ({"Sources": [WEB | {name: "x"}]}, f"Sources[0].{name}")
            for name in ("Namespace", "Partition", "Peer", "SamenessGroup", "Type", "Action", "Unknown")
        ),
        ({"JWT": {"Providers": [{"Name": "okta"}]}}, "field JWT"),
        ({"Namespace": "x"}, "Namespace"),
        ({"Sources": [WEB, WEB | {"Name": "WEB"}]}, "more than once"),
        ({"Sources": []}, "At least one source"),
        ({"Sources": [WEB | {"Name": f"s{number}"} for number in range(1001)]}, "the limit is 1000"),
        *(({"Sources": [WEB | {"Name": name}]}, "Sources[0].Name") for name in ("", "a b", "a*", "a" * 129)),
        ({"Name": "a/b"}, "Invalid Name"),
    ],
)
@async_test(run_with_mesh)
async def test_invalid_entry_changes_nothing(node: Node, *, fields, text):
    index = node.registry.state.index
    reply = await node.put("/v1/config", {"Kind": KIND, "Name": "db", "Sources": [WEB]} | fields)
    assert (True, index) == (reply.status >= 400 and text in reply.text, node.registry.state.index), reply


@pytest.mark.parametrize(
    "fields",
    [
        *({name: "x"} for name in ("SourceNS", "DestinationNS", "SourcePartition", "DestinationPartition")),
        *(
            {name: "x"}
            for name in ("SourcePeer", "SourceSamenessGroup", "SourceType", "Action", "ID", "Typo")
        ),
        {"Permissions": [{"Action": "deny"}]},
        {"JWT": {"Providers": [{}]}},
        {"SourceName": "wéb"},
        {"DestinationName": "db\n"},
        {"Description": "x" * 513},
        {"Meta": {"a": "x" * 2048}},
    ],
    ids=lambda fields: next(iter(fields)),
)
@async_test(run_with_mesh)
async def test_invalid_intention_is_rejected_with_its_field(node: Node, *, fields):
    reply = await create(node, "web", "db", **fields)
    assert (True, []) == (reply.status >= 400 and next(iter(fields)) in reply.text, await node.rows(PATH)), (
        reply
    )


@async_test(run_with_mesh)
async def test_full_destination_accepts_changes_but_no_more_sources(node: Node):
    sources = [WEB | {"Name": f"s{number}"} for number in range(1000)]
    assert (await node.put("/v1/config", {"Kind": KIND, "Name": "db", "Sources": sources})).json is True
    assert "limit: 1000" in (await create(node, "web", "db")).text
    await store(node, "s999>db deny")
    assert not await is_allowed(node, "s999", "db")


@async_test(run_with_mesh)
async def test_other_trust_domains_and_namespaces_are_not_allowed(node: Node):
    await store(node, "*>* allow")
    body = {"Target": "db", "ClientCertURI": "spiffe://other.consul/ns/default/dc/dc1/svc/web"}
    assert (await node.call("POST", AUTHORIZE, body)).json["Authorized"] is False
    assert 400 == (await node.call("POST", AUTHORIZE, body | {"ClientCertURI": "web"})).status
    for field in ("Namespace", "Partition"):
        assert 200 == (await node.call("POST", AUTHORIZE, body | {field: "default"})).status
        reply = await node.call("POST", AUTHORIZE, body | {field: "other"})
        assert (400, True) == (reply.status, field in reply.text)
    assert 400 == (await node.get(f"{PATH}/check?source=other/web&destination=db")).status


ALL = ["api>cache deny", "web>db allow", "tool>* deny"]


@pytest.mark.parametrize(
    ("rules", "visible", "writable"),
    [
        ('service "db" { policy = "write" }', ALL[1:], []),
        ('service "DB" { policy = "deny" intentions = "write" }', ALL[1:], ["db"]),
        ('service "api" { policy = "read" }', ALL[::2], []),
        ('service_prefix "" { policy = "write" intentions = "deny" }', [], []),
        ('service_prefix "" { policy = "read" intentions = "write" }', ALL, ["db", "cache", "*"]),
        (
            'service_prefix "" { policy = "read" intentions = "write" } service "db" { policy = "write" }',
            ALL,
            ["cache"],
        ),
        ('service "*" { policy = "write" intentions = "write" }', ALL[2:], []),
        ('operator = "write"', [], []),
    ],
)
@async_test(run_with_mesh)
async def test_acl_rule_for_intentions(node: Node, *, rules, visible, writable):
    await store(node, *ALL)
    await close(node)
    await grant(node, rules)
    token = {"X-Consul-Token": SECRET}
    assert visible == summary((await node.call("GET", PATH, None, token)).json)
    events = (await node.call("GET", "/v1/raftreg/activity?kind=intention", None, token)).json
    assert [rule.partition(">")[0] for rule in reversed(visible)] == [event["Source"] for event in events]
    for row in (await node.call("GET", PATH, None, {"X-Consul-Token": ADMIN})).json:
        for target in (f"{PATH}/{row['ID']}", exact(row["SourceName"], row["DestinationName"])):
            expected = 200 if summary([row])[0] in visible else 403
            assert expected == (await node.call("GET", target, None, token)).status
    for name in ("db", "cache", "*"):
        single = await node.call("PUT", exact("new", name), {"Action": "deny"}, token)
        entry = await node.call("PUT", "/v1/config", {"Kind": KIND, "Name": name, "Sources": [WEB]}, token)
        assert single.status == entry.status == (200 if name in writable else 403)


@async_test(run_with_mesh)
async def test_events_name_each_changed_source(node: Node):
    await store(node, "web>db allow", "api>db allow", "a>b deny")
    await node.put(
        "/v1/config", {"Kind": KIND, "Name": "db", "Sources": [WEB, {"Name": "*", "Action": "deny"}]}
    )
    events = await node.rows("/v1/raftreg/activity?kind=intention&service=db")
    assert [("set", "web", True), ("set", "api", True), ("set", "*", False), ("delete", "api", None)] == [
        (event["Action"], event["Source"], event.get("Allowed")) for event in reversed(events)
    ]


@async_test(run_with_mesh)
async def test_a_caller_can_be_denied_when_the_quota_is_full(node):
    await store(node, "*>db allow")
    await node.put("/v1/kv/filler", b"x" * 20_000)
    quota = node.registry.quota
    quota.use_limit(quota.used)
    assert 507 == (await node.put(exact("api", "cache"), {"Action": "allow"})).status
    await store(node, "web>db deny")
    assert not await is_allowed(node, "web", "db")

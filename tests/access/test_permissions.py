"""Permissions that depend on existing records."""

import asyncio
import json
from dataclasses import replace

import pytest

from raftreg.access import AclResolver
from raftreg.access.dns_view import DnsLookup
from raftreg.api import create_handler
from raftreg.model import Service
from raftreg.registry import read_cache
from raftreg.state.commands import KVOperand, LevelRaise, Transaction, TxnOperation
from raftreg.state.features.acl import AclModeSet
from raftreg.state.queries import KVKeys, ServiceHealth
from raftreg.versions import LEVEL_MAX
from tests.access.populated_node import SECRET, grant, rule, token_with
from tests.access.test_tables import ADMIN, close, guarded
from tests.api.in_process import Node, run
from tests.asynchronous import async_test


def ask(node, method, path, body=None, token=SECRET, **headers):
    """One request with a token."""
    return node.call(method, path, body, {"X-Consul-Token": token, **headers})


SCRIPT = {"Name": "web", "Check": {"Args": ["true"], "Interval": "10s"}}
CASES = {
    "a script check": ("PUT", "/v1/agent/service/register", SCRIPT, rule("service", "web"), rule("agent", "n1")),
    "an id of another service": (
        "PUT", "/v1/agent/service/register", {"ID": "old", "Name": "web"}, rule("service", "web"),
        rule("service", "old"),
    ),
    "a check of another service": (
        "PUT", "/v1/agent/check/register", {"ID": "web", "Name": "web", "TTL": "9s", "ServiceID": "old"}, "",
        rule("service", "old"),
    ),
    "a sidecar": (
        "PUT", "/v1/agent/service/register", {"Name": "web", "Port": 1, "Connect": {"SidecarService": {}}},
        rule("service", "web"), rule("service", "web-sidecar-proxy"),
    ),
    "a service by its node": (
        "PUT", "/v1/catalog/deregister", {"Node": "n1", "ServiceID": "old"}, rule("node", "n2"), rule("node", "n1"),
    ),
    "a node under a new name": (
        "PUT", "/v1/catalog/register",
        {"Node": "new", "Address": "10.0.0.9", "ID": "11111111-2222-3333-4444-666666666666"}, rule("node", "new"),
        rule("node", "known"),
    ),
    "a transaction on a service": (
        "PUT", "/v1/txn", [{"Service": {"Verb": "delete", "Node": "n1", "Service": {"ID": "old", "Service": "web"}}}],
        rule("service", "web"), rule("service", "old"),
    ),
    "a service with its check": (
        "PUT", "/v1/txn",
        [{"Service": {"Verb": "set", "Node": "n1", "Service": {"ID": "w", "Service": "web"}}},
         {"Check": {"Verb": "set", "Check": {"Node": "n1", "CheckID": "c", "Name": "c", "ServiceID": "w"}}}],
        rule("service", "old"), rule("service", "web"),
    ),
    "a query that has another name": (
        "PUT", "/v1/query/{query}", {"Name": "b", "Service": {"Service": "x"}}, rule("query", "b"), rule("query", "a"),
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", CASES)
@async_test(run)
async def test_change_needs_permission_on_the_record_it_replaces(node: Node, *, name):
    method, path, body, some, missing = CASES[name]
    guarded(node, scripts="any")
    known = {"Node": "known", "Address": "10.0.0.8", "ID": "11111111-2222-3333-4444-666666666666"}
    await node.put("/v1/catalog/register", known)
    await node.put("/v1/agent/service/register", {"ID": "old", "Name": "old"})
    query = (await node.call("POST", "/v1/query", {"Name": "a", "Service": {"Service": "x"}})).json["ID"]
    await close(node)
    await grant(node, some)
    refused = await ask(node, method, path.format(query=query), body)
    assert refused.status in (403, 409), refused
    assert "ermission denied" in refused.text, refused
    await grant(node, some + missing)
    granted = await ask(node, method, path.format(query=query), body)
    assert 200 == granted.status, granted


@async_test(run)
async def test_idempotency_key_is_scoped_to_the_token(node: Node):
    guarded(node)
    await node.put("/v1/kv/secret", b"treasure")
    await close(node)
    await grant(node, rule("key", "a"))
    steps = [
        {"KV": {"Verb": "set", "Key": "a", "Value": "eA=="}},
        {"KV": {"Verb": "get", "Key": "secret"}},
    ]
    key = {"Idempotency-Key": "once"}
    first = await ask(node, "PUT", "/v1/txn", steps, ADMIN, **key)
    assert 2 == len(first.json["Results"])
    again = await ask(node, "PUT", "/v1/txn", steps, **key)
    assert ["a"] == [row["KV"]["Key"] for row in again.json["Results"]]


@async_test(run)
async def test_prepared_query_runs_with_its_stored_token(node: Node):
    guarded(node)
    await node.put("/v1/agent/service/register", {"Name": "web"})
    await close(node)
    await grant(node, rule("query", "q", "read"))
    body = {"Name": "q", "Token": ADMIN, "Service": {"Service": "web"}}
    query = (await ask(node, "POST", "/v1/query", body, ADMIN)).json["ID"]
    assert "<hidden>" == (await ask(node, "GET", f"/v1/query/{query}")).json[0]["Token"]
    assert 1 == len((await ask(node, "GET", "/v1/query/q/execute")).json["Nodes"])
    await grant(node, 'acl = "read"\n' + rule("query_prefix", "", "read"))
    for path in (f"/v1/query/{query}", "/v1/query"):
        assert "<hidden>" == (await ask(node, "GET", path)).json[0]["Token"], "to read all is not enough"


@async_test(run)
async def test_a_blocking_query_for_a_service_ends_when_its_permission_goes(node: Node):
    """It returns what the token may see then, which is nothing."""
    guarded(node)
    await node.put("/v1/agent/service/register", {"Name": "web"})
    await close(node)
    await grant(node, rule("service", "web", "read") + rule("node", "n1", "read"))
    path = "/v1/health/service/web"
    index = (await ask(node, "GET", path)).headers["X-Consul-Index"]
    waiting = asyncio.ensure_future(ask(node, "GET", f"{path}?index={index}&wait=9s"))
    await asyncio.sleep(0.05)
    await grant(node, "")
    assert [] == json.loads((await asyncio.wait_for(waiting, 5)).text)


@async_test(run)
async def test_configured_token_preempts_bootstrap(node: Node):
    access = AclResolver(node.registry, node.context.clock, least="deny", first_token=ADMIN)
    node.answer = create_handler(replace(node.context, access=access))
    await node.registry.write(LevelRaise(LEVEL_MAX))
    assert 403 == (await node.put("/v1/acl/bootstrap")).status


@async_test(run)
async def test_large_transaction_is_authorized_in_batches(node: Node):
    guarded(node)
    await close(node)
    await grant(node, rule("key", "a/1", "read"))
    steps = tuple(TxnOperation("set", kv=KVOperand(f"a/{number}")) for number in range(5000))
    await node.registry.write(Transaction(steps))
    reading = asyncio.ensure_future(ask(node, "PUT", "/v1/txn", [{"KV": {"Verb": "get-tree", "Key": "a/"}}]))
    turns = 0
    while not reading.done():
        turns += 1
        await asyncio.sleep(0)
    assert ["a/1"] == [row["KV"]["Key"] for row in reading.result().json["Results"]]
    assert turns > 2


@async_test(run)
async def test_a_repeated_request_gets_its_first_result(node: Node):
    """Even if the service that granted the permission is gone."""
    guarded(node)
    await node.put("/v1/agent/service/register", {"Name": "web"})
    await close(node)
    await grant(node, rule("service", "web"))
    body, key = {"Node": "n1", "ServiceID": "web"}, {"Idempotency-Key": "once"}
    replies = [await ask(node, "PUT", "/v1/catalog/deregister", body, **key) for _ in range(2)]
    assert [(200, "true")] * 2 == [(reply.status, reply.text) for reply in replies]
    assert 403 == (await ask(node, "PUT", "/v1/catalog/deregister", body)).status


def test_cache_of_filtered_lists_is_bounded(monkeypatch):
    """Each visible part has its own list. The limit has room for the names of the keys and for two long lists."""
    monkeypatch.setattr(read_cache, "_ENCODED_MAX", 120_000)

    async def scenario(node: Node) -> None:
        guarded(node)
        await close(node)
        steps = tuple(TxnOperation("set", kv=KVOperand(f"a/{number}")) for number in range(1000))
        await node.registry.write(Transaction(steps))
        secrets = [
            await token_with(
                node, f"t{number}", rule("key_prefix", "a/") + rule("key", f"a/{number}", "deny")
            )
            for number in range(3)
        ]
        whole = await node.registry.read(KVKeys("a/"))
        for secret, is_kept in zip(secrets, (True, True, False), strict=True):
            seen = await node.context.access.enter(secret, "").read(KVKeys("a/"))
            assert 999 == len(seen.value)
            again = await node.registry.read(KVKeys("a/"))
            assert is_kept == (again.encodings is whole.encodings)

    run(scenario)


@async_test(run)
async def test_enabling_acls_does_not_restart_a_blocking_querys_wait(node: Node):
    guarded(node)
    await node.put("/v1/kv/a", b"1")
    index = (await node.get("/v1/kv/a")).headers["X-Consul-Index"]
    waiting = asyncio.ensure_future(ask(node, "GET", f"/v1/kv/a?index={index}&wait=1s", None, ADMIN))
    await asyncio.sleep(0.05)
    await close(node)
    async with asyncio.timeout(1.6):
        assert 200 == (await waiting).status


@async_test(run)
async def test_long_dns_answer_is_authorized_once(node: Node):
    guarded(node)
    await close(node)
    steps = tuple(TxnOperation("set", service=Service("n1", f"w{number}", "web")) for number in range(600))
    await node.registry.write(Transaction(steps))
    lookup = DnsLookup(node.context.access)
    answers = [lookup(ServiceHealth("web")) for _ in range(2)]
    assert answers[0] is answers[1]
    assert ((), {'node:read "n1"'}) == (answers[0].value, set(lookup.lacked()))
    lookup(ServiceHealth("web"))
    assert {'node:read "n1"'} == set(lookup.lacked())
    await node.registry.write(AclModeSet("allow"))
    assert 600 == len(lookup(ServiceHealth("web")).value)

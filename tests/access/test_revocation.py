"""A deleted token, or a permission that was taken away, stops working at once, also at a node that lags."""

import asyncio
import itertools
import json
from dataclasses import replace

import pytest

from raftreg.access import AclResolver
from raftreg.api import create_handler
from raftreg.api.context import ApiContext
from raftreg.api.routes import OPEN, ROUTES
from raftreg.duties.checks import CheckDuty
from raftreg.duties.messages import RENEWAL_CALL, TTL_CALL
from raftreg.duties.node_health import OwnNodeDuty
from raftreg.duties.sessions import SessionDuty
from raftreg.http.message import QueryString, Request
from raftreg.model import Node, Service
from raftreg.model.acl import MANAGEMENT, AclPolicy, AclRole, AclToken
from raftreg.state.commands import (
    ACLS_OFF,
    Deregister,
    KVSet,
    LevelRaise,
    Precondition,
    Register,
    WriteRequest,
)
from raftreg.state.features.acl import AclModeSet, PolicyDelete, PolicyPut, RolePut, TokenDelete, TokenPut
from raftreg.state.wire import decode_request, encode_request
from raftreg.versions import LEVEL_MAX, PRECONDITIONS
from tests.access.populated_node import rule
from tests.access.test_each_route import INTENTION, ROWS, by_guard, target_of
from tests.api.in_process import NODE_ID
from tests.api.trio import Member
from tests.asynchronous import async_test, until
from tests.fake_cluster import FakeCluster

ADMIN = "bbbbbbbb-2222-3333-4444-555555555555"
SECRET, ACCESSOR = "cccccccc-2222-3333-4444-555555555555", "c" * 36
KEYS = rule("key_prefix", "")


class Pair:
    """A leader, and the API of the follower n1."""

    def __init__(self):
        self.cluster = FakeCluster("leader", "n1")
        for name in self.cluster.nodes:
            self.cluster.nodes[name] = Member(self.cluster, name)
        self.follower = self.cluster.nodes["n1"]
        self.leader, self.registry = (self.cluster.registry(name, timeout_s=0.5) for name in ("leader", "n1"))
        self.leader.on_leader_call(
            TTL_CALL, CheckDuty(self.leader, lambda: None).on_heartbeat, linearizable=True
        )
        self.leader.on_leader_call(RENEWAL_CALL, SessionDuty(self.leader, lambda: None).on_renewal)
        clock = self.registry.clock
        self.access = AclResolver(self.registry, clock)
        self.answer = create_handler(ApiContext(self.registry, clock, "n1", NODE_ID, access=self.access))

    async def start(self, level):
        await self.leader.write(LevelRaise(level))
        await OwnNodeDuty(self.registry, node_id=NODE_ID, address="127.0.0.1", raft_port=8300).step()
        await self.leader.write(TokenPut(AclToken("b" * 36, ADMIN, "admin", (MANAGEMENT,)), is_new=True))
        await self.leader.write(KVSet("a/b", b"treasure"))
        await self.access.catch_up()

    async def enable(self, rules=None, **fields):
        """Enable ACLs, with a token that has these rules, or all permissions."""
        await self.leader.write(PolicyPut(AclPolicy("p", "p", rules=rules or ""), is_new=True))
        token = AclToken(ACCESSOR, SECRET, "", (MANAGEMENT if rules is None else "p",))
        await self.leader.write(TokenPut(replace(token, **fields), is_new=True))
        await self.leader.write(AclModeSet("deny"))

    def send(self, method, target, body=None, token=SECRET, **headers):
        path, _, query = target.partition("?")
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        headers |= {"X-Consul-Token": token} if token else {}
        return asyncio.ensure_future(
            self.answer(Request(method, path, path, QueryString.parse(query), headers, data))
        )

    async def after(self, command, *request, **options):
        """The response to a request that arrives after the command was acknowledged, but before n1 applies it."""
        self.follower.lags = True
        await self.leader.write(command)
        response = self.send(*request, **options)
        await asyncio.sleep(0.02)
        self.follower.lags = False
        self.follower.catch_up()
        return await response

    def value(self, key):
        entry = self.leader.state.kv.get(key)
        return entry and entry.value


def run(scenario, level=LEVEL_MAX):
    async def main():
        pair = Pair()
        await pair.start(level)
        await asyncio.wait_for(scenario(pair), 10)

    asyncio.run(main())


GUARDED = [f"{method} {route.path}" for route in ROUTES for method in route.methods if route.guard != OPEN]


@pytest.mark.parametrize("name", [*GUARDED, "PUT /v1/raftreg/acl/mode"])
@async_test(run)
async def test_every_route_rejects_a_token_whose_deletion_the_node_has_not_applied(pair, *, name):
    """The request waits for the node to catch up, or the leader rejects it."""
    await pair.enable()
    for path, body in (
        ("/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "9s", "Status": "passing"}}),
        ("/v1/agent/check/register", {"Name": "disk", "TTL": "9s", "Status": "passing"}),
    ):
        assert 200 == (await pair.send("PUT", path, body)).status
    session = await pair.send("PUT", "/v1/session/create", {"TTL": "60s"})
    query = await pair.send("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})
    ids = {"session": json.loads(session.body)["ID"], "query": json.loads(query.body)["ID"]}
    if "/connect/" in name or "/mesh/" in name:
        assert 200 == (await pair.send("PUT", "/v1/connect/ca/configuration", {"Provider": "consul"})).status
        intention = await pair.send("POST", "/v1/connect/intentions", INTENTION)
        ids["intention"] = json.loads(intention.body)["ID"]
    row, (method, path) = ROWS.get(name) or by_guard(name), name.split()
    response = await pair.after(TokenDelete(ACCESSOR), method, target_of(path, row.target, ids), row.body)
    assert response.status in (403, 500), response
    assert b"ACL not found" in response.body


@pytest.mark.parametrize("level", [PRECONDITIONS - 1, PRECONDITIONS])
@pytest.mark.parametrize(
    "command",
    [
        TokenDelete(ACCESSOR),
        TokenPut(AclToken(ACCESSOR, SECRET, ""), is_new=False),
        PolicyPut(AclPolicy("p", "p", rules=rule("key_prefix", "", "read")), is_new=False),
        PolicyDelete("p"),
    ],
)
def test_a_write_needs_its_permission_at_its_position_in_the_log(command, level):
    """Below the feature level for preconditions, a read barrier has the same effect."""

    async def scenario(pair):
        await pair.enable(KEYS)
        assert 403 == (await pair.after(command, "PUT", "/v1/kv/a/b", b"forged")).status
        assert b"treasure" == pair.value("a/b")

    run(scenario, level)


@async_test(run)
async def test_a_permission_that_came_through_a_role_goes_with_it(pair):
    """The version of a token covers its roles."""
    await pair.enable(KEYS, policies=(), roles=("r",))
    await pair.leader.write(RolePut(AclRole("r", "r", policies=("p",)), is_new=True))
    assert 200 == (await pair.send("PUT", "/v1/kv/x", b"1")).status
    assert 403 == (await pair.after(RolePut(AclRole("r", "r"), is_new=False), "PUT", "/v1/kv/x", b"2")).status
    assert b"1" == pair.value("x")


@async_test(run)
async def test_a_write_that_is_still_allowed_after_a_change_is_applied_once(pair):
    """The second attempt has another request ID, and a repeated request finds it."""
    await pair.enable(KEYS)
    request, key = ("PUT", "/v1/kv/new?cas=0", b"1"), {"Idempotency-Key": "k"}
    change = PolicyPut(AclPolicy("p", "p", rules=rule("key", "new")), is_new=False)
    assert b"true" == (await pair.after(change, *request, **key)).body.strip()
    assert b"true" == (await pair.send(*request, **key)).body.strip()


def _overtake(pair, edits):
    """Edit the token's policy just before each of the next requests of n1 reaches the leader."""
    call_leader, numbers = pair.follower.call_leader, iter(edits)

    async def after_an_edit(*arguments, **options):
        if (number := next(numbers, None)) is not None:
            rules = "\n".join((KEYS, rule("service", "web"), rule("key", str(number))))
            await pair.leader.write(PolicyPut(AclPolicy("p", "p", rules=rules), is_new=False))
        return await call_leader(*arguments, **options)

    pair.follower.call_leader = after_an_edit


@pytest.mark.parametrize("target", ["/v1/kv/x", "/v1/agent/check/pass/service:web"])
@async_test(run)
async def test_many_edits_that_keep_the_permission_do_not_fail_a_request(pair, *, target):
    pair.registry.write_timeout_s = 10.0
    await pair.enable(f"{KEYS}\n{rule('service', 'web')}")
    service = {"Name": "web", "Check": {"TTL": "9s", "Status": "passing"}}
    assert 200 == (await pair.send("PUT", "/v1/agent/service/register", service)).status
    _overtake(pair, range(20))
    before = len(pair.cluster.log)
    assert 200 == (await pair.send("PUT", target)).status
    assert len(pair.cluster.log) >= before + 20


@async_test(run)
async def test_a_write_that_is_always_overtaken_ends_at_the_write_timeout(pair):
    pair.registry.write_timeout_s = 0.0
    await pair.enable(KEYS)
    _overtake(pair, itertools.count())
    assert (503, None) == ((await pair.send("PUT", "/v1/kv/x", b"1")).status, pair.value("x"))


@async_test(run)
async def test_a_change_to_another_token_costs_no_second_attempt(pair):
    """Frequent logins therefore do not starve other writes."""
    await pair.enable(KEYS)
    before = len(pair.cluster.log)
    other = TokenPut(AclToken("d" * 36, "other", ""), is_new=True)
    assert 200 == (await pair.after(other, "PUT", "/v1/kv/x", b"1")).status
    assert before + 2 == len(pair.cluster.log)


@pytest.mark.parametrize(("token", "status", "value"), [("", 403, b"treasure"), (ADMIN, 200, b"new")])
@async_test(run)
async def test_a_write_is_authorized_if_acls_are_enabled_before_it_is_applied(pair, *, token, status, value):
    """The node accepted it while it still believed that ACLs were disabled."""
    assert status == (await pair.after(AclModeSet("deny"), "PUT", "/v1/kv/a/b", b"new", token)).status
    assert value == pair.value("a/b")


@async_test(run)
async def test_a_write_does_not_reach_a_record_that_got_another_owner_on_its_way(pair):
    """The write was authorized, and then the ID went to another service."""
    await pair.enable(rule("service", "web"))
    await pair.leader.write(Register("n1", service=Service("n1", "x", "web")))
    pair.cluster.faults = ["hang"]
    response = pair.send("PUT", "/v1/catalog/deregister", {"Node": "n1", "ServiceID": "x"})
    await until(lambda: not pair.cluster.faults)
    await pair.leader.write(Register("n1", service=Service("n1", "x", "db")))
    pair.cluster.released.set()
    assert 403 == (await response).status
    assert "db" == pair.leader.state.catalog.host("n1").services["x"].name


@async_test(run)
async def test_a_new_permission_for_a_service_counts_at_a_node_that_lags(pair):
    """The node catches up before it returns an empty result."""
    await pair.enable("")
    await pair.leader.write(Register("n1", service=Service("n1", "web", "web")))
    rules = rule("service", "web", "read") + rule("node", "n1", "read")
    change = PolicyPut(AclPolicy("p", "p", rules=rules), is_new=False)
    assert 1 == len(json.loads((await pair.after(change, "GET", "/v1/health/service/web")).body))


@pytest.mark.real_time
@async_test(run)
async def test_without_a_leader_a_token_reads_stale_data_but_downloads_no_snapshot_and_operates_nothing(pair):
    """Last known ACLs are enough for stale reads only."""
    await pair.enable()
    pair.cluster.elect(None)
    assert b"treasure" == (await pair.send("GET", "/v1/kv/a/b?stale&raw")).body
    for request in (("GET", "/v1/snapshot?stale"), ("PUT", "/v1/agent/token/default", {"Token": SECRET})):
        response = await pair.send(*request)
        assert (500, b"No cluster leader") == (response.status, response.body)


WAITS = [
    "/v1/kv/a/b?index=9999",
    "/v1/kv/a/b?index=9999&stale",
    "/v1/kv/a?recurse&index=9999",
    "/v1/health/service/web?index=9999",
    "/v1/catalog/nodes?index=9999",
    "/v1/acl/tokens?index=9999",
    "/v1/event/list?index=1",
    "/v1/agent/service/web?hash={hash}",
]


async def waiting(pair, target, token=SECRET):
    await pair.leader.write(Register("n1", service=Service("n1", "web", "web")))
    shown = await pair.send("GET", "/v1/agent/service/web", token=token)
    response = pair.send("GET", target.format(hash=shown.headers["X-Consul-ContentHash"]), token=token)
    await asyncio.sleep(0.05)
    assert not response.done()
    return response


@pytest.mark.real_time
@pytest.mark.parametrize("target", WAITS)
@async_test(run)
async def test_a_waiting_request_ends_when_its_token_is_deleted(pair, *, target):
    """It gets 403 at once, not at the next change or the end of its wait."""
    await pair.enable()
    response = await waiting(pair, target)
    await pair.leader.write(TokenPut(AclToken("d" * 36, "other", ""), is_new=True))
    await asyncio.sleep(0.02)
    assert not response.done(), "other tokens do not concern it"
    await pair.leader.write(TokenDelete(ACCESSOR))
    assert 403 == (await response).status


@pytest.mark.real_time
@pytest.mark.parametrize("target", [target for target in WAITS if "/acl/" not in target])
@async_test(run)
async def test_a_waiting_request_without_a_token_ends_when_acls_are_enabled(pair, *, target):
    """It is then authorized like a new request."""
    response = await waiting(pair, target, token="")
    await pair.enable()
    response = await response
    assert response.status in (403, 404) or [] == json.loads(response.body)


@pytest.mark.real_time
@async_test(run)
async def test_a_blocking_query_ends_when_its_permission_goes(pair):
    """The token still exists, but its policy does not."""
    await pair.enable(KEYS + rule("service", "web"))
    response = await waiting(pair, WAITS[0])
    await pair.leader.write(PolicyDelete("p"))
    assert 403 == (await response).status


@pytest.mark.real_time
@async_test(run)
async def test_a_blocking_query_ends_when_its_token_expires(pair):
    """No entry in the Raft log has to wake it."""
    await pair.enable(expires_ns=round((pair.registry.clock.wall() + 0.7) * 1e9))
    assert 403 == (await (await waiting(pair, WAITS[0]))).status


@pytest.mark.parametrize("target", ["/v1/agent/monitor", "/v1/raftreg/events"])
@async_test(run)
async def test_a_silent_stream_ends_when_its_token_is_deleted(pair, *, target):
    """The stream does not depend on a later message to notice."""
    await pair.enable()
    stream = (await pair.send("GET", target)).stream
    await anext(stream)
    await pair.leader.write(TokenDelete(ACCESSOR))
    assert [] == [chunk async for chunk in stream]


@pytest.mark.parametrize("command", [KVSet("k", b"v"), KVSet("\udcff", b"v"), Deregister("n", "s")])
@pytest.mark.parametrize(
    "precondition", [None, ACLS_OFF, Precondition("a", 2**64 - 1, (("service", "n", "\udcff", "web>"),))]
)
def test_a_precondition_survives_encoding(command, precondition):
    """Text that is not UTF-8 takes the slow path of the codec."""
    request = WriteRequest(b"i" * 16, 7, command, precondition)
    assert request == decode_request(encode_request(request))


@pytest.mark.parametrize(
    "request_",
    [
        ("PUT", "/v1/catalog/deregister", {"Node": "big"}),
        ("GET", "/v1/agent/service/twice"),
        ("PUT", "/v1/acl/token/" + "d" * 36, {}),
    ],
)
@async_test(run)
async def test_a_lagging_node_rejects_a_request_without_a_token_once_acls_are_enabled(pair, *, request_):
    """Neither the first steps of a large removal nor the details of an error get through."""
    await pair.leader.write(Register("big", Node("big", "", "10.0.0.9")))
    for number in range(70):
        await pair.leader.write(Register("big", service=Service("big", f"s{number}", "s")))
    for address in ("1.test", "2.test"):
        await pair.leader.write(
            Register(address, Node(address, "", address), Service(address, "twice", "db"))
        )
    assert 403 == (await pair.after(AclModeSet("deny"), *request_, token="")).status
    assert 70 == len(pair.leader.state.catalog.host("big").services)


@async_test(run)
async def test_a_transaction_that_only_reads_is_authorized_once_acls_are_enabled(pair):
    """It is a PUT, but has no position in the Raft log."""
    body = [{"KV": {"Verb": "get", "Key": "a/b"}}]
    assert b"dHJlYXN1cmU=" in (await pair.send("PUT", "/v1/txn", body, token="")).body
    assert (
        b"dHJlYXN1cmU=" not in (await pair.after(AclModeSet("deny"), "PUT", "/v1/txn", body, token="")).body
    )


@pytest.mark.parametrize(
    "request_", [("GET", "/v1/acl/token/self"), ("PUT", "/v1/acl/policy", {"Name": "p"})]
)
@async_test(run)
async def test_the_acl_api_works_at_a_lagging_node_once_acls_are_enabled(pair, *, request_):
    """Scripts create their policies right after the bootstrap, at any node."""
    assert 200 == (await pair.after(AclModeSet("allow"), *request_, token=ADMIN)).status


@async_test(run)
async def test_a_large_removal_stops_when_its_token_is_deleted(pair):
    """The node was authorized to begin, and the deletion precedes its first step in the Raft log."""
    await pair.enable()
    await pair.leader.write(Register("big", Node("big", "", "10.0.0.9")))
    for number in range(70):
        await pair.leader.write(Register("big", service=Service("big", f"s{number}", "s")))
    forward = pair.follower.call_leader

    async def delete_first(data):
        await pair.leader.write(TokenDelete(ACCESSOR))
        return await forward(data)

    pair.follower.call_leader = delete_first
    assert 403 == (await pair.send("PUT", "/v1/catalog/deregister", {"Node": "big"})).status
    assert 70 == len(pair.leader.state.catalog.host("big").services)


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "PUT /v1/agent/service/maintenance/web?enable=false",
        "PUT /v1/agent/check/pass/service:web?note=forged",
        "DELETE /v1/raftreg/acl/missing",
        "GET /v1/acl/templated-policies",
        "GET /v1/coordinate/datacenters",
        "GET /v1/agent/services?consistent",
        "GET /v1/event/list?consistent",
        "GET /v1/raftreg/targets?consistent",
    ],
)
@async_test(run)
async def test_without_a_leader_the_last_known_acls_allow_no_write_and_no_consistent_read(pair, *, name):
    """The token may have been deleted meanwhile. That also goes for requests that would change only this node."""
    await pair.enable()
    web = {"Name": "web", "Check": {"TTL": "9s", "Status": "passing"}}
    assert 200 == (await pair.send("PUT", "/v1/agent/service/register", web)).status
    pair.cluster.elect(None)
    assert 500 == (await pair.send(*name.split())).status
    checks = await pair.send("GET", "/v1/agent/checks")
    assert "" == json.loads(checks.body)["service:web"]["Output"]

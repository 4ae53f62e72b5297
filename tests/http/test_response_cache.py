"""The response cache returns what the handler would return."""

import asyncio
from base64 import b64encode
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.dispatch import body_limit
from raftreg.api.middleware import listener_calls
from raftreg.api.routes import EAGER
from raftreg.clock import SystemClock
from raftreg.config.client_limits import ClientLimits
from raftreg.http import response_cache as module
from raftreg.http.listener import Listener
from raftreg.model import Check, Node, Service
from raftreg.model.acl import MANAGEMENT, AclPolicy, AclToken
from raftreg.runtime.metrics import Metrics
from raftreg.state.commands import CheckUpdate, KVDelete, KVSet, LevelRaise, Register
from raftreg.state.features.acl import AclModeSet, PolicyPut, TokenPut
from raftreg.versions import LEVEL_MAX
from tests.asynchronous import async_test, until
from tests.fake_cluster import FakeCluster
from tests.http.test_bypass import DATE, Wire, turns
from tests.http.test_listener import get

pytestmark = [pytest.mark.real_time, pytest.mark.usefixtures("checked_transitions")]

ADMIN = "bbbbbbbb-2222-3333-4444-555555555555"


class Door:
    """A node with two listeners, each with one client: `known` has the fast paths and `fresh` uses only aiohttp."""

    def __init__(self, cluster, name, limits, audit, certificate=None):
        self.node, self.registry = cluster.nodes[name], cluster.registry(name)
        self.access = AclResolver(self.registry, SystemClock())
        self.metrics = Metrics()
        context = ApiContext(
            self.registry, SystemClock(), name, "id", access=self.access, certificate=certificate
        )
        calls = listener_calls(context, self.metrics, limits, audit)
        listening = (calls.answer, body_limit(), "127.0.0.1", 0)
        options = {"eager": EAGER, "policy": self.access.policy, "needs_all_headers": calls.needs_all_headers}
        self.answers = calls.known
        self.known = Listener(*listening, **options, known=self.answers, writes=calls.writes)
        self.fresh = Listener(*listening, policy=self.access.policy)

    async def start(self):
        await self.access.catch_up()
        await self.known.start()
        await self.fresh.start()
        self.client, self.other = Wire(self.known.connect()), Wire(self.fresh.connect())
        await turns()
        return self

    async def ask(self, data, client=None):
        """Return the raw response without its Date header."""
        client = client or self.client
        client.answers = b""
        client.say(data)
        while not client.answers:
            await turns(1)
        await turns(3)  # Then aiohttp waits for the next request.
        return DATE.sub(b"", client.answers)

    async def teach(self, data):
        """Repeat the request until it takes a fast path, and return the response. Single keys are not cached."""
        for _ in range(3):
            answer = await self.ask(data)
        is_key = data.startswith(b"GET /v1/kv/") and b"keys" not in data and b"recurse" not in data
        assert is_key == (self.answers.find(data) is None)
        return answer


def run(scenario, limits=ClientLimits(), audit=None, certificate=None):  # noqa: B008 - it is frozen
    """Run a scenario with a leader and a follower."""

    async def main():
        cluster = FakeCluster("a", "b")
        leader, follower = [await Door(cluster, name, limits, audit, certificate).start() for name in "ab"]
        try:
            await asyncio.wait_for(scenario(cluster, leader, follower), 20)
        finally:
            for listener in (leader.known, leader.fresh, follower.known, follower.fresh):
                await listener.stop(0.1)

    asyncio.run(main())


def registered(node, port, status):
    """The registration of an instance with a check."""
    check = Check(node, "c", "c", status, service_id="web")
    return Register(node, Node(node, "", "1.2.3.4"), Service(node, "web", "web", port=port), (check,))


KEYS = ("a", "a/b", "c")
TARGETS = (
    *(f"/v1/kv/{key}?" for key in KEYS),
    "/v1/kv/a?raw&",
    "/v1/kv/a?recurse&",
    "/v1/kv/?keys&",
    "/v1/health/service/web?",
    "/v1/health/service/web?passing&",
    "/v1/health/service/web?near=n1&",
    "/v1/catalog/services?",
    "/v1/health/state/any?",
    "/v1/session/list?",
)
MODES = (
    "",
    "stale",
    "consistent",
    "pretty",
    "index=1&wait=1ms",
    "max_stale=1s&stale",
    "min-index=1",
)
HEADERS = (
    (),
    ("Accept-Encoding: gzip",),
    ("traceparent: 1", "X-Request-Id: first"),
    ("accept-encoding: gzip", "User-Agent: b", "X-Request-Id: second"),
    ("X-Consul-Namespace: other",),
    ("Cache-Control: max-age=x",),
    ("X-Raftreg-Min-Index: x",),
)
READS = tuple(get(target + mode, *headers) for target in TARGETS for mode in MODES for headers in HEADERS)
WRITES = (
    *(KVSet(key, value) for key in KEYS for value in (b"", b"1", b"2" * 300)),
    *map(KVDelete, KEYS),
    *(registered(node, port, "passing") for node in ("n1", "n2") for port in (1, 2)),
    CheckUpdate("n1", "c", "critical", ""),
)
ASKED = st.tuples(st.integers(0, 1), st.sampled_from(READS))


@given(st.lists(st.sampled_from(WRITES) | ASKED | ASKED, max_size=30))
@settings(max_examples=30, deadline=None)
def test_cached_response_equals_a_fresh_one(steps):

    async def scenario(cluster, *doors):
        for step in steps:
            if not isinstance(step, tuple):
                await doors[0].registry.write(step)
                continue
            door = doors[step[0]]
            for _ in range(3):
                expected = await door.ask(step[1], door.other)
                assert expected == await door.ask(step[1])

    run(scenario)


@pytest.mark.parametrize("form", ["", "&recurse"])
@async_test(run)
async def test_follower_catches_up_before_it_responds(cluster, leader, follower, *, form):
    for mode in (form, form + "&consistent"):
        await leader.registry.write(KVSet("a", b"old"))
        assert b64encode(b"old") in await follower.teach(get(f"/v1/kv/a?{mode}"))
        follower.node.lags = True
        await leader.registry.write(KVSet("a", b"new"))
        follower.client.answers = b""
        follower.client.say(get(f"/v1/kv/a?{mode}"))
        await turns()
        assert b"" == follower.client.answers
        follower.node.lags = False
        follower.node.catch_up()
        await until(lambda: b64encode(b"new") in follower.client.answers)


@pytest.mark.parametrize("form", ["raw", "keys"])
@async_test(run)
async def test_concurrent_reads_share_one_read_index_round(cluster, leader, follower, *, form):
    await leader.registry.write(KVSet("a", b"1"))
    question = get(f"/v1/kv/a?{form}")
    await follower.teach(question)
    clients = [Wire(follower.known.connect()) for _ in range(10)]
    await turns()
    for client in clients:
        await follower.ask(question, client)
    del follower.node.read_indexes[:]
    for client in clients:
        client.answers = b""
        client.say(question)
    await until(lambda: all(b" 200 OK" in client.answers for client in clients))
    assert [False] == follower.node.read_indexes


@pytest.mark.parametrize("form", ["", "&keys"])
@async_test(run)
async def test_without_a_leader_only_stale_reads_are_served(cluster, leader, follower, *, form):
    await leader.registry.write(KVSet("a", b"1"))
    for mode in ("stale", "pretty"):
        await follower.teach(get(f"/v1/kv/a?{mode}{form}"))
    cluster.elect(None)
    await asyncio.sleep(0.01)  # Leader contact is checked periodically.
    assert b"X-Consul-KnownLeader: false" in await follower.ask(get(f"/v1/kv/a?stale{form}"))
    follower.client.say(get(f"/v1/kv/a?pretty{form}"))
    await turns()
    follower.client.answers = b""
    cluster.elect("a")
    await until(lambda: b"X-Consul-KnownLeader: true" in follower.client.answers)


@pytest.mark.parametrize("form", ["", "&keys"])
@async_test(run)
async def test_stale_read_reports_the_current_last_contact(cluster, leader, follower, *, form):
    question = get(f"/v1/kv/a?stale{form}")
    await follower.teach(question)
    follower.node.leader_contact_s = 0.25
    await asyncio.sleep(0.01)
    assert b"X-Consul-LastContact: 250\r\n" in await follower.ask(question)


@async_test(run)
async def test_enabling_acls_invalidates_the_cache(cluster, leader, follower):
    for command in (
        LevelRaise(LEVEL_MAX),
        KVSet("a", b"treasure"),
        TokenPut(AclToken("a" * 36, ADMIN, "admin", (MANAGEMENT,)), is_new=True),
    ):
        await leader.registry.write(command)
    question, of_admin = get("/v1/kv/a?recurse"), get("/v1/kv/a?recurse", f"X-Consul-Token: {ADMIN}")
    for door in (leader, follower):
        await door.teach(question)
    generation = leader.answers.generation
    answer = leader.answers.find(question)
    await leader.registry.write(AclModeSet("deny"))
    leader.answers.keep(question, answer, 1, generation)
    for door in (leader, follower):
        assert b" 404 " in await door.ask(question)
        assert b64encode(b"treasure") in await door.teach(of_admin)


@async_test(run)
async def test_filtered_response_is_cached_per_token_until_permissions_change(cluster, leader, follower):
    """Anonymous requests are counted separately, so they are not cached."""

    def policy(rules, *, is_new):
        return PolicyPut(AclPolicy("c" * 36, "some", rules=rules), is_new=is_new)

    for command in (
        LevelRaise(LEVEL_MAX),
        KVSet("a/open", b""),
        KVSet("a/secret", b""),
        policy('key "a/open" { policy = "read" }', is_new=True),
        TokenPut(AclToken("a" * 36, ADMIN, "some", ("c" * 36,)), is_new=True),
        TokenPut(AclToken("b" * 36, "d" * 36, "admin", (MANAGEMENT,)), is_new=True),
        AclModeSet("deny"),
    ):
        await leader.registry.write(command)
    question, of_nobody = get("/v1/kv/a?keys", f"X-Consul-Token: {ADMIN}"), get("/v1/kv/a?keys")
    for door in (leader, follower):
        answer = await door.teach(question)
        assert answer.endswith(b'["a/open"]')
        assert answer == await door.ask(question) == await door.ask(question, door.other)
        assert [5] == [row.count for row in door.access.missing.rows()]
        for _ in range(3):
            assert b"a/open" not in await door.ask(of_nobody)
        assert door.answers.find(of_nobody) is None
    await leader.registry.write(policy('key "a/secret" { policy = "read" }', is_new=False))
    for door in (leader, follower):
        assert (await door.ask(question)).endswith(b'["a/secret"]')


@async_test(run)
async def test_requests_with_the_cached_parameter_bypass_the_cache(cluster, leader, follower):
    found = [await leader.ask(get("/v1/health/service/web?cached")) for _ in range(4)]
    assert [False, True, True, True] == [b"X-Cache: HIT" in answer for answer in found]


@pytest.mark.parametrize("form", ["raw", "keys"])
@async_test(run)
async def test_fast_reads_are_counted_in_the_metrics(cluster, leader, follower, *, form):
    for door in (leader, follower):
        await door.teach(get(f"/v1/kv/a?{form}"))
        for _ in range(5):
            await door.ask(get(f"/v1/kv/a?{form}"))
        text = door.metrics.render().decode()
        assert 'raftreg_http_requests_total{family="kv",method="GET",status="404"} 8.0' in text
        assert 'raftreg_http_request_seconds_count{family="kv"} 8.0' in text


@async_test(run, ClientLimits(rate=5.0))
async def test_rate_limited_client_bypasses_the_cache(cluster, leader, follower):
    found = [b" 429 " in await leader.ask(get("/v1/kv/a")) for _ in range(10)]
    assert [False] * 5 + [True] * 5 == found


def test_auditing_reads_bypasses_the_cache():
    noted = []
    audit = SimpleNamespace(has_reads=True, note=noted.append)

    async def scenario(cluster, leader, follower):
        for _ in range(5):
            await leader.ask(get("/v1/kv/a"))
        assert 5 == len(noted)

    run(scenario, audit=audit)


@pytest.mark.parametrize(("name", "most"), [("RESPONSES_MAX", 10), ("BYTES_MAX", 1000)])
def test_cache_is_bounded_by_count_and_size(name, most, monkeypatch):
    monkeypatch.setattr(module, name, most)

    async def scenario(cluster, leader, follower):
        for number in range(30):
            await leader.registry.write(KVSet(str(number), bytes(80)))
            await leader.teach(get(f"/v1/kv/{number}?recurse"))
        cached = sum(leader.answers.find(get(f"/v1/kv/{number}?recurse")) is not None for number in range(30))
        assert 0 < cached <= 10

    run(scenario)


@pytest.mark.parametrize(
    "target",
    ["/v1/kv/h?keys&separator={}", "/v1/kv/a{}%F0%9F%98%80" + "k" * 900 + "?keys"],
    ids=["hidden", "wide"],
)
def test_size_limit_includes_what_a_cached_read_holds(target, monkeypatch):
    """Each read holds over 3,000 bytes beside its response: the names of missing permissions, or a decoded key."""
    monkeypatch.setattr(module, "BYTES_MAX", 16_000)

    async def scenario(cluster, leader, follower):
        for command in (
            LevelRaise(LEVEL_MAX),
            *(KVSet(f"h{number}" + "ä" * 200, b"") for number in range(5)),
            PolicyPut(AclPolicy("c" * 36, "some", rules='key_prefix "a" { policy = "read" }'), is_new=True),
            TokenPut(AclToken("a" * 36, ADMIN, "some", ("c" * 36,)), is_new=True),
            TokenPut(AclToken("b" * 36, "d" * 36, "admin", (MANAGEMENT,)), is_new=True),
            AclModeSet("deny"),
        ):
            await leader.registry.write(command)
        requests = [get(target.format(number), f"X-Consul-Token: {ADMIN}") for number in range(10, 20)]
        for request in requests:
            await leader.teach(request)
        assert sum(leader.answers.find(request) is not None for request in requests) <= 4

    run(scenario)


def test_least_recently_used_response_is_evicted(monkeypatch):
    monkeypatch.setattr(module, "RESPONSES_MAX", 2)

    async def scenario(cluster, *doors):
        for door in doors:
            for key in "abac":
                await door.ask(get(f"/v1/kv/{key}?keys"))
            assert ["a", "c"] == [key for key in "abc" if door.answers.find(get(f"/v1/kv/{key}?keys"))]

    run(scenario)


@async_test(run)
async def test_cached_response_has_the_current_date(cluster, leader, follower):
    await leader.registry.write(KVSet("a", b""))
    await leader.teach(get("/v1/kv/a?keys"))
    before = leader.client.answers
    with patch.object(module, "rfc822_formatted_time", lambda: "tomorrow"):
        await leader.ask(get("/v1/kv/a?keys"))
    assert DATE.sub(b"Date: tomorrow\r\n", before, 1) == leader.client.answers


def test_replaced_response_is_accounted_at_its_new_size(monkeypatch):
    monkeypatch.setattr(module, "BYTES_MAX", 1000)
    known = module.ResponseCache()
    for size in (1, 400):
        for request in (b"a", b"b", b"c"):
            known.keep(request, SimpleNamespace(size=0), size, known.generation)
    assert [False, True, True] == [known.find(request) is not None for request in (b"a", b"b", b"c")]

"""The hot routes, which use no coroutine, give the same responses as the handlers."""

import asyncio
import json
import re
from types import SimpleNamespace

import pytest

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.dispatch import body_limit
from raftreg.api.middleware import listener_calls
from raftreg.api.routes import EAGER
from raftreg.clock import SystemClock
from raftreg.config.client_limits import ClientLimits
from raftreg.http.listener import Listener
from raftreg.model.acl import MANAGEMENT, AclPolicy, AclToken
from raftreg.runtime.metrics import Metrics
from raftreg.state.commands import KVSet, LevelRaise
from raftreg.state.features.acl import AclModeSet, PolicyPut, TokenDelete, TokenPut
from raftreg.versions import LEVEL_MAX, PRECONDITIONS
from tests.asynchronous import async_test, until
from tests.fake_cluster import FakeCluster
from tests.http.test_bypass import Wire, said, turns

pytestmark = pytest.mark.real_time

CHANGING = re.compile(rb"(Date|Server-Timing|X-Consul-Index): [^\r]+")  # from one write to the next
SESSION = "11111111-2222-3333-4444-555555555555"
NODE = {"Node": "n", "Address": "10.0.0.1"}


class Door:
    """A node with two listeners: `direct` uses the write fast path and `usual` does not."""

    def __init__(self, cluster, name, limits=ClientLimits(), audit=None):  # noqa: B008 - it is frozen
        self.node, self.registry = cluster.nodes[name], cluster.registry(name, timeout_s=0.2)
        self.access, self.metrics = AclResolver(self.registry, SystemClock()), Metrics()
        context = ApiContext(self.registry, SystemClock(), name, "id", access=self.access)
        calls = listener_calls(context, self.metrics, limits, audit)
        self.begun = self.handled = 0
        self._handler = calls.answer
        begin = self.registry.begin_write
        self.registry.begin_write = lambda *given: self._count() or begin(*given)
        self.direct, self.usual = (
            Listener(
                self._handle,
                body_limit(),
                "127.0.0.1",
                0,
                eager=EAGER,
                writes=writes,
                policy=self.access.policy,
            )
            for writes in (calls.writes, None)
        )

    def _handle(self, request):
        self.handled += 1
        return self._handler(request)

    def _count(self):
        self.begun += 1

    async def start(self):
        await self.access.catch_up()
        await self.direct.start()
        await self.usual.start()
        return self

    async def client(self, listener, head):
        """Return a client that has sent one request, which `begun` does not count."""
        wire = Wire(listener.connect())
        await turns()
        begun = self.begun
        await heard(wire, head)
        self.begun = begun
        return wire


def has_last_body(responses):
    """A large body is sent over several event loop iterations."""
    _, _, last_response = responses.rpartition(b"HTTP/1.1")
    head, _, body = last_response.partition(b"\r\n\r\n")
    length = re.search(rb"Content-Length: (\d+)", head, re.IGNORECASE)
    return length is None or len(body) >= int(length[1])


async def heard(wire, *requests):
    """Return the responses to some requests."""
    wire.answers = b""
    for request in requests:
        wire.say(request)
    await until(lambda: wire.answers.count(b"HTTP/1.1") == len(requests))
    if not requests[-1].startswith(b"HEAD"):
        await until(lambda: has_last_body(wire.answers))
    await turns(3)
    return CHANGING.sub(rb"\1", wire.answers)


def run(scenario, names=("a",), level=LEVEL_MAX, **options):
    """Run a scenario against the first node's listeners."""

    async def main():
        cluster = FakeCluster(*names)
        door = await Door(cluster, names[-1], **options).start()
        if len(names) > 1:
            cluster.registry(names[0])
        await door.registry.write(LevelRaise(level))
        try:
            await asyncio.wait_for(scenario(cluster, door), 20)
        finally:
            await door.direct.stop(0.1)
            await door.usual.stop(0.1)

    asyncio.run(main())


def register(**fields):
    """A catalog registration."""
    return said(
        b"PUT", b"/v1/catalog/register", b"Host: x", body=json.dumps(NODE | fields).encode().ljust(200)
    )


def put(target, body=b"1", *headers):
    """A write of a key."""
    return said(b"PUT", target.encode(), b"Host: x", *headers, body=body)


@pytest.mark.parametrize(
    ("request_", "is_direct"),
    [
        (put("/v1/kv/a"), True),
        (put("/v1/kv/a/b"), True),
        (put("/v1/kv/a", b"1", b"traceparent: 1", b"X-Request-Id: r", b"X-Other: 1"), True),
        (put("/v1/kv/"), False),
        (put("/v1/kv/a%2Fb"), True),
        (put("/v1/kv/a%2"), False),
        (put("/v1/kv/a//b"), False),
        (put("/v1/kv/./b"), False),
        (put("/v1/kv/a?cas=0"), True),
        (put("/v1/kv/a?flags=1&dc=dc1"), True),
        (put("/v1/kv/a?acquire=" + SESSION), True),
        (put("/v1/kv/a?release=" + SESSION), True),
        (put("/v1/kv/a?cas=0&acquire=" + SESSION), False),
        (put("/v1/kv/a?dc=dc2"), False),
        (put("/v1/kv/a?ns=other"), False),
        (put("/v1/catalog/register/a", json.dumps(NODE).encode()), False),
        (put("/v1/kv/a?flags=x"), False),
        (put("/v1/kv/a", b"1", b"Idempotency-Key: k"), False),
        (put("/v1/kv/a", b"1", b"Origin: http://elsewhere.example"), False),
        (put("/v1/kv/a", b"1", b"X-Consul-Namespace: other"), False),
        (put("/v1/session/create", b"{}"), False),
        (register(), True),
        (register(Service={"Service": "web", "Port": 80}), True),
        (register(Check={"Name": "c", "ServiceID": "none"}), True),  # The state machine rejects it.
        (register(Datacenter="dc2"), False),
        (register(SkipNodeUpdate=True), False),
        (register(Adress="10.0.0.1"), False),
        (register(Service={"ID": "web"}), False),
    ],
)
@async_test(run)
async def test_response_matches_the_handlers(cluster, door, *, request_, is_direct):
    answers = []
    for listener in (door.usual, door.direct):
        wire = await door.client(listener, request_)
        answers.append(await heard(wire, request_))
    assert answers[0] == answers[1]
    assert is_direct == bool(door.begun)
    assert {4} == set(door.metrics.requests.values())


@async_test(run)
async def test_pipelined_writes_get_responses_in_order(cluster, door):
    wire = await door.client(door.direct, put("/v1/kv/a"))
    get = said(b"GET", b"/v1/kv/a?raw", b"Host: x")
    answers = await heard(wire, put("/v1/kv/a", b"2"), get, put("/v1/kv/a", b"3"), get)
    assert [b"true", b"2", b"true", b"3"] == [
        one.partition(b"\r\n\r\n")[2] for one in answers.split(b"HTTP/1.1")[1:]
    ]
    assert door.begun


@async_test(run, names=("a", "b"))
async def test_write_without_a_leader_times_out(cluster, door):
    wires = [await door.client(listener, put("/v1/kv/a")) for listener in (door.usual, door.direct)]
    cluster.elect(None)
    usual, direct = [await heard(wire, put("/v1/kv/a")) for wire in wires]
    assert usual == direct
    assert b"500 Internal Server Error" in direct
    assert 1 == door.begun


@async_test(run)
async def test_write_completes_after_its_client_disconnects(cluster, door):
    wire = await door.client(door.direct, put("/v1/kv/a"))
    wire.say(put("/v1/kv/gone"))
    wire.hang_up()
    reader = await door.client(door.direct, put("/v1/kv/a"))
    assert b"200 OK" in await heard(reader, said(b"GET", b"/v1/kv/gone", b"Host: x"))


@async_test(run)
async def test_shutdown_waits_for_pending_write_responses(cluster, door):
    wire = await door.client(door.direct, put("/v1/kv/a"))
    wire.answers = b""
    wire.say(put("/v1/kv/last"))
    await door.direct.stop(5.0)
    assert b"200 OK" in wire.answers
    assert 1 == door.begun


@async_test(run)
async def test_write_is_authorized_when_acls_are_enabled(cluster, door):
    wire = await door.client(door.direct, put("/v1/kv/a"))
    assert b"200 OK" in await heard(wire, put("/v1/kv/a"))
    token = AclToken("a" * 8, "b" * 8, "", policies=(MANAGEMENT,))
    for command in (LevelRaise(LEVEL_MAX), TokenPut(token, True), AclModeSet("deny")):
        await door.registry.write(command)
    assert b"403 Forbidden" in await heard(wire, put("/v1/kv/a"))


@async_test(run, names=("a", "b"))
async def test_a_token_writes_keys_directly_until_it_is_deleted(cluster, door):
    """The response is that of the handler, also at a follower that has not applied the deletion."""
    leader = cluster.registry("a")
    policy = AclPolicy("p", "p", rules='key "a" { policy = "write" }')
    for command in (
        LevelRaise(LEVEL_MAX),
        TokenPut(AclToken("admin", "root", "", (MANAGEMENT,)), True),
        PolicyPut(policy, True),
        TokenPut(AclToken("some", "secret", "", ("p",)), True),
        AclModeSet("deny"),
    ):
        await leader.write(command)
    allowed, other = (put(f"/v1/kv/{key}", b"1", b"X-Consul-Token: secret") for key in "ab")
    wire, usual = await door.client(door.direct, allowed), await door.client(door.usual, allowed)
    assert await heard(usual, allowed) == await heard(wire, allowed)
    assert 1 == door.begun
    assert b"403 Forbidden" in await heard(wire, other)
    door.node.lags = True
    await leader.write(TokenDelete("some"))
    await leader.write(KVSet("a", b"kept"))
    asyncio.get_running_loop().call_later(0.02, door.node.catch_up)
    assert b"403 Forbidden" in await heard(wire, allowed)
    assert (2, b"kept") == (door.begun, leader.state.kv.get("a").value)


@async_test(run, names=("a", "b"))
async def test_a_write_is_rejected_if_acls_are_enabled_before_it_is_applied(cluster, door):
    """A lagging follower accepts it without a token, and then authorizes it like any other."""
    leader = cluster.registry("a")
    await leader.write(LevelRaise(LEVEL_MAX))
    wire = await door.client(door.direct, put("/v1/kv/a"))
    door.node.lags = True
    await leader.write(TokenPut(AclToken("a" * 36, "secret", "", (MANAGEMENT,)), True))
    await leader.write(AclModeSet("deny"))
    asyncio.get_running_loop().call_later(0.02, door.node.catch_up)
    assert b"403 Forbidden" in await heard(wire, put("/v1/kv/a", b"2"))
    assert (1, b"1") == (door.begun, leader.state.kv.get("a").value)


@async_test(run, limits=ClientLimits(rate=1000))
async def test_rate_limit_applies_to_every_write(cluster, door):
    wire = await door.client(door.direct, put("/v1/kv/a"))
    assert b"200 OK" in await heard(wire, put("/v1/kv/a"))
    assert 0 == door.begun


def get(target, *headers):
    return said(b"GET", target.encode(), b"Host: x", *headers)


async def needs_handler(door, request):
    """Return whether a repeated request runs its handler. Its response must be the handler's either way."""
    usual, direct = [await door.client(listener, request) for listener in (door.usual, door.direct)]
    expected, handled = await heard(usual, request), door.handled
    assert expected == await heard(direct, request)
    return door.handled > handled


@pytest.mark.parametrize("names", ["a", "ab"], ids=["leader", "follower"])
def test_key_reads_match_the_handlers(names):
    direct = [
        *(get(f"/v1/kv/{key}") for key in ("a", "absent", "a/", "empty", "medium", "%C3%A4", "%FF")),
        *(get(f"/v1/kv/a?{query}") for query in ("raw", "stale", "consistent", "pretty", "dc=dc1", "dc=")),
        get("/v1/kv/medium", b"Accept-Encoding: gzip"),
        get("/v1/kv/a", b"X-Request-Id: r", b"traceparent: 1"),
        said(b"GET", b"/v1/kv/a", b"Host: registry.example.com"),
    ]
    handled = [
        *(get(f"/v1/kv/{key}") for key in ("", "large", "a//b", "./a", "%2")),
        *(get(f"/v1/kv/a?{query}") for query in ("keys", "dc=dc2", "stale&consistent", "ns=b", "wait=x")),
        get("/v1/kv/a", b"X-Raftreg-Min-Index: x"),
        get("/v1/catalog/register"),
        said(b"GET", b"/v1/kv/a", b"Host: x", body=b"1"),
    ]

    async def scenario(cluster, door):
        leader = door.registry if names == "a" else cluster.registry("a")
        values = {"a": b"1", "empty": b"", "medium": bytes(2000), "large": bytes(200_000)}
        for key, value in (values | {"ä": b"2", "\udcff": b"3"}).items():
            await leader.write(KVSet(key, value))
        assert (await heard(await door.client(door.direct, direct[0]), get("/v1/kv/a?raw"))).endswith(b"\n1")
        assert handled == [request for request in direct + handled if await needs_handler(door, request)]

    run(scenario, names)


async def enable_acls(registry, mode):
    """Create the token `secret`, which may read the key `a`."""
    for command in (
        LevelRaise(LEVEL_MAX),
        *(KVSet(key, b"treasure") for key in "ab"),
        TokenPut(AclToken("admin", "root", "", (MANAGEMENT,)), True),
        PolicyPut(AclPolicy("p", "p", rules='key "a" { policy = "read" }'), True),
        TokenPut(AclToken("some", "secret", "", ("p",)), True),
        AclModeSet(mode),
    ):
        await registry.write(command)


@pytest.mark.parametrize("mode", ["allow", "deny"])
@async_test(run)
async def test_only_a_rule_lets_a_token_skip_the_handler(cluster, door, *, mode):
    """The handler reports the permissions that are missing, also if the default policy allows the request."""
    await enable_acls(door.registry, mode)
    token = b"X-Consul-Token: secret"
    direct = [get("/v1/kv/a", token), get("/v1/kv/a?token=secret"), put("/v1/kv/c?token=root")]
    handled = [get("/v1/kv/b", token), get("/v1/kv/a"), get("/v1/kv/a?token=x"), put("/v1/kv/a", b"", token)]
    assert handled == [request for request in direct + handled if await needs_handler(door, request)]


@async_test(run, names=("a", "b"))
async def test_a_read_is_authorized_after_the_follower_has_caught_up(cluster, door):
    leader, request = cluster.registry("a"), get("/v1/kv/a", b"X-Consul-Token: secret")
    for change in (lambda: enable_acls(leader, "deny"), lambda: leader.write(TokenDelete("some"))):
        sent = request if door.access.mode == "deny" else get("/v1/kv/a")
        wire = await door.client(door.direct, sent)
        door.node.lags = True
        await change()
        asyncio.get_running_loop().call_later(0.02, door.node.catch_up)
        assert b"403 Forbidden" in await heard(wire, sent)


@async_test(run, names=("a", "b"))
async def test_read_without_a_leader_times_out(cluster, door):
    wires = [await door.client(listener, get("/v1/kv/a")) for listener in (door.usual, door.direct)]
    cluster.elect(None)
    usual, direct = [await heard(wire, get("/v1/kv/a")) for wire in wires]
    assert usual == direct
    assert b"500 Internal Server Error" in direct


def test_audit_log_gets_every_write_and_after_a_reload_every_read():
    events = []
    audit = SimpleNamespace(has_reads=False, note=events.append)

    async def scenario(cluster, door):
        wire = await door.client(door.direct, put("/v1/kv/a"))
        await heard(wire, get("/v1/kv/a"))
        assert (1, 1) == (len(events), door.handled)
        audit.has_reads = True
        await heard(wire, get("/v1/kv/a"))
        assert 2 == len(events)

    run(scenario, audit=audit)


@async_test(run, level=PRECONDITIONS - 1)
async def test_a_write_without_a_precondition_goes_to_the_handler_for_its_read_barrier(cluster, door):
    wire = await door.client(door.direct, put("/v1/kv/a"))
    assert b"200 OK" in await heard(wire, put("/v1/kv/a"))
    assert 0 == door.begun

"""Identical blocking queries share one read, and each gets the response that it would get alone."""

import asyncio
import base64
import gzip

import pytest

from raftreg.api.endpoints import kv
from raftreg.api.registry_calls import read
from raftreg.clock import SystemClock
from raftreg.config import load
from raftreg.model.acl import MANAGEMENT, AclPolicy, AclToken
from raftreg.state.commands import KVOperand, KVSet, LevelRaise, Transaction, TxnOperation
from raftreg.state.features.acl import AclModeSet, PolicyPut, TokenPut
from raftreg.tls.server import ServedCertificate
from raftreg.versions import LEVEL_MAX
from tests.asynchronous import async_test, until
from tests.failures import safety_check
from tests.http.test_bypass import DATE, Wire, turns
from tests.http.test_listener import get
from tests.http.test_response_cache import ADMIN, run

pytestmark = [pytest.mark.real_time, pytest.mark.usefixtures("checked_transitions")]

PLAIN = get("/v1/kv/a?raw")


def waiting(door, wait="60s", more=""):
    """Return a blocking query at the current index."""
    return get(f"/v1/kv/a?raw&index={door.registry.state.index}&wait={wait}{more}")


async def clients(door, count):
    """Return clients that have each had one response."""
    found = [Wire(door.known.connect()) for _ in range(count)]
    await turns()
    for client in found:
        await door.ask(PLAIN, client)
        client.answers = b""
    return found


def topics(door):
    """How many topics have waiters."""
    return len(door.registry._replica.watch)


@async_test(run)
async def test_identical_blocking_queries_share_one_read(cluster, leader, follower):
    await leader.registry.write(KVSet("a", b"old"))
    for number, door in enumerate((leader, follower)):
        await door.ask(PLAIN)
        some = await clients(door, 100)
        question = waiting(door)
        before = door.metrics.render()
        for client in some:
            client.say(question)
            await turns(3)
        await until(lambda: door.answers.waits.members == 99)  # noqa: B023
        assert b"raftreg_http_blocking_queries 100.0" in door.metrics.render()
        await leader.registry.write(KVSet("b", b""))
        await turns()
        assert not any(client.answers for client in some)
        await leader.registry.write(KVSet("a", b"new %d" % number))
        await until(lambda: all(client.answers for client in some))  # noqa: B023
        assert {await door.ask(PLAIN, door.other)} == {DATE.sub(b"", one.answers) for one in some}
        assert (0, 0) == (door.answers.waits.members, topics(door))
        assert counted(door.metrics.render()) - counted(before) == 101


def counted(metrics):
    """The requests with status 200."""
    line = next(
        line for line in metrics.splitlines() if b'requests_total{family="kv"' in line and b"200" in line
    )
    return float(line.split()[-1])


@async_test(run)
async def test_shared_read_lasts_until_its_last_client_leaves(cluster, leader, follower):
    await leader.ask(PLAIN)
    for leaving in (1, 3):
        some = await clients(leader, 3)
        question = waiting(leader)
        for client in some:
            client.say(question)
        for client in some[:leaving]:
            client.hang_up()
        await turns()
        assert (leaving < 3) == topics(leader)
        await leader.registry.write(KVSet("a", b"new"))
        await until(lambda: all(client.answers.endswith(b"new") for client in some[leaving:]))  # noqa: B023


@async_test(run)
async def test_each_client_keeps_its_own_wait_time(cluster, leader, follower):
    loop = asyncio.get_running_loop()
    await leader.ask(PLAIN)
    first, second = await clients(leader, 2)
    question = waiting(leader, "200ms")
    first.say(question)
    await asyncio.sleep(0.1)
    began = loop.time()
    second.say(question)
    await until(lambda: bool(first.answers))
    assert b"" == second.answers
    await until(lambda: bool(second.answers))
    assert loop.time() - began >= 0.2


@async_test(run)
async def test_lagging_follower_catches_up_before_blocking(cluster, leader, follower):
    await leader.registry.write(KVSet("a", b"old"))
    await follower.ask(PLAIN)
    first, second = await clients(follower, 2)
    question = waiting(follower)
    first.say(question)
    await turns()
    follower.node.lags = True
    await leader.registry.write(KVSet("a", b"new"))
    asked = len(follower.node.read_indexes)
    second.say(question)
    await turns()
    assert len(follower.node.read_indexes) == asked + 1
    follower.node.catch_up()
    await until(lambda: all(client.answers.endswith(b"new") for client in (first, second)))


@async_test(run)
async def test_enabling_acls_reauthorizes_waiting_clients(cluster, leader, follower):
    await leader.registry.write(LevelRaise(LEVEL_MAX))
    await leader.registry.write(TokenPut(AclToken("a" * 36, ADMIN, "admin", (MANAGEMENT,)), is_new=True))
    await leader.ask(PLAIN)
    some = await clients(leader, 3)
    for client in some:
        client.say(waiting(leader))
    await leader.registry.write(AclModeSet("deny"))
    await leader.registry.write(KVSet("a", b"treasure"))
    with safety_check():
        await until(lambda: all(b" 403 " in client.answers for client in some))
    assert not any(b"treasure" in client.answers for client in some)


@pytest.mark.parametrize("is_revoked", [False, True])
@async_test(run)
async def test_filtered_queries_of_one_token_share_a_read(cluster, leader, follower, *, is_revoked):
    """Each of them counts its missing permission, and all end when the token loses its own."""

    def policy(rules, *, is_new):
        return PolicyPut(AclPolicy("c" * 36, "some", rules=rules), is_new=is_new)

    for command in (
        LevelRaise(LEVEL_MAX),
        KVSet("a/secret", b""),
        policy('key "a/open" { policy = "read" }', is_new=True),
        TokenPut(AclToken("a" * 36, ADMIN, "some", ("c" * 36,)), is_new=True),
        TokenPut(AclToken("b" * 36, "d" * 36, "admin", (MANAGEMENT,)), is_new=True),
        AclModeSet("deny"),
    ):
        await leader.registry.write(command)
    some = [Wire(follower.known.connect()) for _ in range(10)]
    for client in some:
        client.say(get(f"/v1/kv/a?keys&index={leader.registry.state.index}", f"X-Consul-Token: {ADMIN}"))
        await turns(3)
    await until(lambda: follower.answers.waits.members == 9)
    if is_revoked:
        await leader.registry.write(policy('key "other" { policy = "read" }', is_new=False))
    await leader.registry.write(KVSet("a/open", b""))
    await until(lambda: all(client.answers for client in some))
    assert not any(b"secret" in client.answers for client in some)
    assert [not is_revoked] * 10 == [client.answers.endswith(b'["a/open"]') for client in some]
    assert [10] == [row.count for row in follower.access.missing.rows() if "secret" in str(row)]


@async_test(run)
async def test_shutdown_responds_to_all_waiting_clients(cluster, leader, follower):
    await leader.ask(PLAIN)
    some = await clients(leader, 100)
    for client in some:
        client.say(waiting(leader))
        await turns(1)
    await leader.registry.stop()
    await leader.known.stop(1.0)
    assert all(b" 404 " in client.answers for client in some)


@async_test(run)
async def test_response_is_sent_in_the_iteration_that_applies_the_change(cluster, leader, follower):
    await leader.registry.write(KVSet("a", b"old"))
    await follower.ask(PLAIN)
    (client,) = await clients(follower, 1)
    client.say(waiting(follower, more="&stale"))
    follower.node.lags = True
    await leader.registry.write(KVSet("a", b"new"))
    await turns()
    heard = asyncio.get_running_loop().create_future()

    def apply():
        follower.node.catch_up()
        heard.set_result(client.answers)

    asyncio.get_running_loop().call_soon(apply)
    assert (await heard).endswith(b"new")


@async_test(run)
async def test_first_request_of_a_connection_can_share_a_read(cluster, leader, follower):
    await leader.registry.write(KVSet("a", b"old"))
    await leader.ask(PLAIN)
    question = waiting(leader)
    some = [Wire(leader.known.connect()) for _ in range(20)]
    for client in some:
        client.say(question)
    await until(lambda: leader.answers.waits.members == 19)
    await leader.registry.write(KVSet("a", b"new"))
    await until(lambda: leader.answers.waits.members == 0)
    await turns()
    assert all(client.answers.endswith(b"new") for client in some)


class ArrivedAt(Wire):
    """A client that connected to this address of the node."""

    def __init__(self, address, protocol):
        self._address = address
        super().__init__(protocol)

    def get_extra_info(self, name, default=None):
        return (self._address, 8500) if name == "sockname" else default


@async_test(run)
async def test_dns_rebinding_request_cannot_join_a_shared_read(cluster, leader, follower):
    await leader.registry.write(KVSet("a", b"treasure"))
    foreign = get("/v1/kv/a?keys").replace(b"Host: x", b"Host: page.example")
    elsewhere, here = (ArrivedAt(address, leader.known.connect()) for address in ("10.0.0.1", "127.0.0.1"))
    await turns()
    for _ in range(3):
        assert b'["a"]' in await leader.ask(foreign, elsewhere)
    assert leader.answers.find(foreign) is not None
    assert b" 403 " in await leader.ask(foreign, here)


def test_name_that_leaves_the_certificate_gets_no_cached_or_shared_response(tmp_path):
    flags = {"node": "n1", "data-dir": str(tmp_path), "raft": "127.0.0.1:8300", "https": "127.0.0.1:8501"}
    key = {"RAFTREG_CLUSTER_KEY": base64.b64encode(b"k" * 32).decode()}
    certificate = ServedCertificate(load(flags | {"allowed-hosts": "old.example"}, key), SystemClock())

    async def scenario(cluster, leader, follower):
        await leader.registry.write(KVSet("a", b"treasure"))
        requests = PLAIN, get("/v1/kv/a?keys"), waiting(leader)
        read, listing, wait = (one.replace(b"Host: x", b"Host: old.example") for one in requests)
        first, second = (ArrivedAt("127.0.0.1", leader.known.connect()) for _ in range(2))
        assert b"treasure" in await leader.ask(read, first)
        assert b" 200 " in await leader.ask(listing, first)
        first.say(wait)
        await until(lambda: leader.answers.waits.open)
        await certificate.reload(load(flags, key))
        assert b" 403 " in await leader.ask(read, second)
        assert b" 403 " in await leader.ask(listing, second)
        assert b" 403 " in await leader.ask(wait, second)

    run(scenario, certificate=certificate)


def body_of(response):
    """Return the body of a response, or None until it is complete."""
    head, _, body = response.partition(b"\r\n\r\n")
    if f"Content-Length: {len(body)}\r\n".encode() not in head + b"\r\n":
        return None
    return gzip.decompress(body) if b"Content-Encoding: gzip" in head else body


@pytest.mark.parametrize("encoding", ["gzip", "identity"])
@pytest.mark.parametrize("value_size", [10, 3000, 6000], ids=["one write", "chunks", "encoded in steps"])
def test_watchers_of_a_large_result_share_one_response(monkeypatch, value_size, encoding):
    """The first client does not read, which must not delay the others."""
    reads = []

    async def counting(context, options, query):
        reads.append(query)
        return await read(context, options, query)

    async def scenario(cluster, leader, follower):
        keys = (TxnOperation("set", kv=KVOperand(f"b/{number}", bytes(value_size))) for number in range(100))
        index = (await leader.registry.write(Transaction(tuple(keys)))).index
        first, *others = await clients(leader, 5)
        monkeypatch.setattr(kv, "read", counting)
        for client in (first, *others):
            client.say(get(f"/v1/kv/b/?recurse&index={index}", f"Accept-Encoding: {encoding}"))
        await until(lambda: leader.answers.waits.members == 4)
        first._protocol.pause_writing()
        await leader.registry.write(KVSet("b/new", b""))
        await until(lambda: all(body_of(client.answers) for client in others))
        assert 1 == len(reads)
        first._protocol.resume_writing()
        leader.other.answers = b""
        leader.other.say(get("/v1/kv/b/?recurse"))
        await until(lambda: body_of(first.answers) and body_of(leader.other.answers))
        assert {body_of(leader.other.answers)} == {body_of(client.answers) for client in (first, *others)}
        await until(lambda: leader.known._budgets.responses.used == 0)

    run(scenario)

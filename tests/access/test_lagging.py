"""A lagging node makes the same authorization decisions as the rest of the cluster."""

import asyncio

import pytest

from raftreg.access import AclResolver
from raftreg.api import create_handler
from raftreg.api.context import ApiContext
from raftreg.clock import SystemClock
from raftreg.http.message import QueryString, Request
from raftreg.model.acl import MANAGEMENT, AclPolicy, AclToken
from raftreg.state.commands import KVSet, LevelRaise, RestoreCommit, WriteRequest
from raftreg.state.features.acl import AclModeSet, PolicyPut, TokenDelete, TokenPut
from raftreg.state.wire import encode_batch, encode_request
from raftreg.versions import LEVEL_MAX
from tests.asynchronous import async_test
from tests.fake_cluster import run

pytestmark = pytest.mark.real_time

ADMIN = "bbbbbbbb-2222-3333-4444-555555555555"
SOME = "cccccccc-2222-3333-4444-555555555555"


class Behind:
    """A cluster with ACLs enabled, and the API of a node that has applied none of its log."""

    def __init__(self, cluster, *, timeout_s=5.0, **settings):
        self.cluster, self.node = cluster, cluster.nodes["b"]
        self.node.lags = True
        self.leader, registry = cluster.registry("a"), cluster.registry("b", timeout_s=timeout_s)
        clock = SystemClock()
        self.access = AclResolver(registry, clock, **settings)
        context = ApiContext(registry, clock, "b", clock.uuid(), access=self.access)
        self.answer = create_handler(context)

    async def close(self):
        """Enable ACLs and store a secret."""
        write = self.leader.write
        await write(LevelRaise(LEVEL_MAX))
        await write(KVSet("app/x", b"treasure"))
        await write(TokenPut(AclToken("a" * 36, ADMIN, "admin", (MANAGEMENT,)), is_new=True))
        await write(AclModeSet("deny"))

    async def ask(self, method, path, token="", body=b""):
        """Send a request, let the node catch up, and return the response."""
        path, _, query = path.partition("?")
        headers = {"X-Consul-Token": token} if token else {}
        request = Request(method, path, path, QueryString.parse(query), headers, body)
        asking = asyncio.ensure_future(self.answer(request))
        await asyncio.sleep(0.05)
        self.node.catch_up()
        return await asking


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/kv/app/x"),
        ("GET", "/v1/kv/?recurse"),
        ("PUT", "/v1/kv/app/x"),
        ("DELETE", "/v1/kv/?recurse"),
        ("PUT", "/v1/agent/service/register"),
        ("GET", "/v1/snapshot"),
        ("POST", "/v1/raftreg/members/remove"),
    ],
)
@async_test(run)
async def test_starting_node_enforces_acls_on_its_first_request(cluster, *, method, path):
    behind = Behind(cluster)
    await behind.close()
    response = await behind.ask(method, path, body=b'{"Name": "web"}' if method != "GET" else b"")
    assert response.status in (403, 404), response
    assert b"treasure" not in response.body
    assert b"treasure" == cluster.nodes["a"].machine.state.kv.get("app/x").value


@async_test(run)
async def test_starting_node_catches_up_before_reporting_acls_disabled(cluster):
    behind = Behind(cluster)
    await behind.close()
    assert 200 == (await behind.ask("GET", "/v1/acl/token/self", ADMIN)).status


@async_test(run)
async def test_a_new_token_works_at_once_at_all_nodes(cluster):
    """Also at one that has not heard of it, or of its new policy."""
    behind = Behind(cluster)
    await behind.close()
    assert 200 == (await behind.ask("GET", "/v1/kv/app/x", ADMIN)).status
    await behind.leader.write(TokenPut(AclToken("c" * 36, SOME, "some", ("p",)), is_new=True))
    assert 403 == (await behind.ask("GET", "/v1/kv/app/x", SOME)).status
    rules = 'key_prefix "app/" { policy = "write" }'
    await behind.leader.write(PolicyPut(AclPolicy("p", "some", rules=rules), is_new=True))
    assert 200 == (await behind.ask("GET", "/v1/kv/app/x", SOME)).status
    await behind.leader.write(PolicyPut(AclPolicy("p", "some"), is_new=False))
    response = await behind.ask("GET", "/v1/kv/app/?recurse", SOME)
    assert 404 == response.status, "and one that was taken away counts no more"


@async_test(run)
async def test_restarted_node_rejects_a_write_with_a_token_that_was_deleted_while_it_was_down(cluster):
    """Without a snapshot it starts at feature level 1, and finds the token in its Raft log."""
    behind = Behind(cluster)
    await behind.close()
    await behind.leader.write(TokenPut(AclToken("c" * 36, SOME, "some", (MANAGEMENT,)), is_new=True))
    behind.node.stored = len(cluster.log)
    await behind.leader.write(TokenDelete("c" * 36))
    await behind.access.start()
    assert 403 == (await behind.ask("PUT", "/v1/kv/app/x", SOME, b"forged")).status
    assert b"treasure" == behind.leader.state.kv.get("app/x").value


@async_test(run)
async def test_empty_node_that_allows_by_default_rejects_a_write_if_the_cluster_denies(cluster):
    behind = Behind(cluster, least="allow")
    await behind.close()
    assert 403 == (await behind.ask("PUT", "/v1/kv/app/x", body=b"forged")).status
    assert b"treasure" == behind.leader.state.kv.get("app/x").value


async def restart(behind, *, entries):
    """Start the node with so many entries in its log, none of which it has applied, and without a leader."""
    behind.cluster.elect(None)
    behind.node.stored = entries
    await behind.access.start()


async def ask_self(behind, token=""):
    """Return the status and text of a request that the node serves locally."""
    request = Request("GET", "/v1/agent/self", "/v1/agent/self", QueryString.parse(""), {}, b"")
    request.headers.update({"X-Consul-Token": token} if token else {})
    response = await behind.answer(request)
    return response.status, response.body.decode()


@async_test(run)
async def test_restart_without_a_leader_keeps_acls_enabled(cluster):
    """The tokens in its Raft log work. An unknown one fails at once, as in Consul."""
    behind = Behind(cluster)
    await behind.close()
    await restart(behind, entries=len(cluster.log))
    assert 403 == (await ask_self(behind))[0]
    assert 200 == (await ask_self(behind, ADMIN))[0]
    async with asyncio.timeout(2):
        status, text = await ask_self(behind, SOME)
    assert (500, True) == (
        status,
        text.startswith("No cluster leader: this node does not know the token"),
    )
    await behind.access.stop()


@async_test(run)
async def test_restart_without_a_leader_keeps_acls_disabled(cluster):
    behind = Behind(cluster)
    await cluster.registry("a").write(KVSet("a", b"1"))
    await restart(behind, entries=len(cluster.log))
    assert 200 == (await ask_self(behind))[0]
    await behind.access.stop()


@async_test(run)
async def test_restart_after_a_restore_serves_nothing_until_caught_up(cluster):
    """The snapshot may have enabled ACLs."""
    behind = Behind(cluster, timeout_s=0.2)
    cluster.log.append(encode_batch([encode_request(WriteRequest(b"1" * 16, 0, RestoreCommit("x", "")))]))
    await restart(behind, entries=1)
    assert (500, "No cluster leader") == await ask_self(behind)
    await behind.access.stop()


@async_test(run)
async def test_lowered_acl_mode_applies_only_once_committed(cluster):
    behind = Behind(cluster)
    await behind.close()
    await behind.leader.write(AclModeSet("off"))
    await restart(behind, entries=len(cluster.log))
    assert 403 == (await ask_self(behind))[0]
    cluster.elect("a")
    behind.node.catch_up()
    await behind.access.catch_up()
    assert 200 == (await ask_self(behind))[0]
    await behind.access.stop()


@async_test(run)
async def test_configured_token_works_from_the_first_request(cluster):
    behind = Behind(cluster, least="deny", first_token=ADMIN)
    behind.node.lags = False
    asking = asyncio.ensure_future(ask_self(behind, ADMIN))
    await asyncio.sleep(0.05)
    assert 403 == (await ask_self(behind, SOME))[0], "no other one is waited for"
    assert not asking.done()
    await behind.close()
    assert 200 == (await asking)[0]


@async_test(run)
async def test_node_catches_up_without_a_request(cluster):
    """Writes then go straight to the writer, which sheds excess load."""
    cluster.elect(None)
    access = AclResolver(cluster.registry("b", timeout_s=0.1), SystemClock())
    await access.start()
    await asyncio.sleep(0.3)
    assert not access.is_settled
    cluster.elect("a")
    await asyncio.sleep(0.3)
    assert access.is_settled
    await access.stop()

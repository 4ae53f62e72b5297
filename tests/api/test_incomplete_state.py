"""A node whose state is incomplete, or that has lost the cluster, says so instead of serving what it has."""

import asyncio
import json

import pytest

from raftreg.access import AclResolver
from raftreg.api import create_handler
from raftreg.api.context import ApiContext
from raftreg.errors import Refused
from raftreg.http.message import QueryString, Request
from raftreg.registry import reads
from raftreg.state.commands import KVSet
from raftreg.xds.encoding import JSON
from tests.asynchronous import async_test
from tests.fake_cluster import run

pytestmark = pytest.mark.real_time

TIMEOUT_S = 0.3
FOLLOWED = [("POST", "/v3/discovery:clusters"), ("GET", "/v1/raftreg/targets"), ("GET", "/v1/raftreg/events")]


@pytest.fixture(autouse=True)
def short_attempts(monkeypatch):
    monkeypatch.setattr(reads, "_CATCH_UP_WAIT_S", 0.1)


class Follower:
    def __init__(self, cluster):
        self.cluster, self.node = cluster, cluster.nodes["b"]
        self.leader, self.registry = cluster.registry("a"), cluster.registry("b", timeout_s=TIMEOUT_S)
        clock = self.registry.clock
        self.access = AclResolver(self.registry, clock)
        self.context = ApiContext(self.registry, clock, "b", clock.uuid(), access=self.access)
        self.answer = create_handler(self.context)

    def send(self, method, target, body=b""):
        path, _, query = target.partition("?")
        return asyncio.ensure_future(
            self.answer(Request(method, path, path, QueryString.parse(query), {}, body))
        )

    def lose_leader(self, seconds):
        self.cluster.elect(None)
        self.node.leader_contact_s = seconds


@pytest.mark.parametrize(
    ("method", "target", "status"),
    [
        *((*request, 503) for request in FOLLOWED),
        ("GET", "/v1/kv/?recurse&stale", 500),
        ("GET", "/v1/catalog/services?stale", 500),
        ("GET", "/v1/snapshot?stale", 500),
        ("GET", "/v1/event/list", 500),
        ("GET", "/v1/agent/services", 500),
        ("GET", "/v1/agent/checks", 500),
    ],
)
@async_test(run)
async def test_a_restarted_node_serves_nothing_until_it_has_caught_up_once(
    cluster, *, method, target, status
):
    """Afterwards, the same requests work without a leader."""
    follower = Follower(cluster)
    follower.node.lags = True
    await follower.leader.write(KVSet("k", b"v"))
    cluster.elect(None)
    assert status == (await follower.send(method, target)).status
    assert follower.access.is_starting, "DNS answers SERVFAIL"
    cluster.elect("a")
    follower.node.catch_up()
    assert 200 == (await follower.send(method, target)).status
    follower.lose_leader(60.0)
    assert 200 == (await follower.send(method, target)).status, "what it had stays available"
    assert not follower.access.is_starting


@pytest.mark.parametrize(("method", "target"), FOLLOWED)
@async_test(run)
async def test_a_removed_node_sends_proxies_and_monitoring_away(cluster, *, method, target):
    """Its state will never be current again."""
    follower = Follower(cluster)
    await follower.access.catch_up()
    follower.node.removed = True
    response = await follower.send(method, target)
    assert 503 == response.status
    assert b"was removed" in response.body


@async_test(run)
async def test_blocking_queries_fail_once_the_node_has_had_no_leader_for_the_read_timeout(cluster):
    """Stale ones go on waiting."""
    follower = Follower(cluster)
    index = (await follower.leader.write(KVSet("k", b"v"))).index
    waits = [follower.send("GET", f"/v1/kv/k?index={index}{mode}") for mode in ("", "&consistent", "&stale")]
    await asyncio.sleep(0.05)
    follower.lose_leader(TIMEOUT_S / 2)
    await asyncio.sleep(0.5)
    assert not any(wait.done() for wait in waits), "an election ends none of them"
    follower.lose_leader(TIMEOUT_S)
    assert [(500, b"No cluster leader")] * 2 == [
        (one.status, one.body) for one in await asyncio.gather(*waits[:2])
    ]
    assert not waits[2].done()
    waits[2].cancel()


@async_test(run)
async def test_a_node_that_has_lost_the_cluster_sends_xds_clients_to_another(cluster):
    """Streams and polls both get an error, after which clients keep what they have."""
    follower = Follower(cluster)
    version = json.loads((await follower.send(*FOLLOWED[0])).body)["version_info"]
    discovery, changed = follower.context.discovery, asyncio.Event()
    await discovery.follow(follower.registry, JSON, changed)
    await asyncio.sleep(0.05)
    follower.lose_leader(TIMEOUT_S)
    await changed.wait()
    with pytest.raises(Refused, match="lost contact") as refused:
        await discovery.follow(follower.registry, JSON, changed)
    assert 503 == refused.value.status
    assert 503 == (await follower.send(*FOLLOWED[0], json.dumps({"version_info": version}).encode())).status

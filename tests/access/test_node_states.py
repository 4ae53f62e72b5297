"""Every route, with a deleted token and with none, at a node in each state in which its ACLs are out of date.

The cluster denies by default. The node has missed the token's deletion, or even that ACLs were enabled.
"""

import asyncio
import json
from dataclasses import replace
from typing import NamedTuple
from unittest import mock

import pytest

from raftreg.access import AclResolver, resolver
from raftreg.api import create_handler
from raftreg.api.context import ApiContext
from raftreg.api.protocols import all_routes
from raftreg.api.routes import OPEN
from raftreg.errors import NoLeader
from raftreg.eureka import routes as eureka
from raftreg.eureka.mirror import CatalogMirror
from raftreg.nacos import http_api as nacos
from raftreg.registry import reads
from raftreg.registry.membership import Membership
from raftreg.state.commands import LevelRaise
from raftreg.state.features.acl import TokenDelete
from raftreg.versions import LEVEL_MAX, PRECONDITIONS
from tests.access.test_each_route import INTENTION, ROWS, target_of
from tests.access.test_revocation import ACCESSOR, ADMIN, SECRET, Pair
from tests.api.in_process import NODE_ID
from tests.api.trio import Member
from tests.eureka.harness import instance

pytestmark = pytest.mark.real_time

WAIT_S = 0.01  # replaces the seconds after which a node falls back to its last known ACLs
NACOS_PARAMETERS = "?serviceName=web&ip=10.0.0.9&port=80&dataId=a&group=g&groupName=g&content=x"
# Targets and bodies that pass validation, for routes that `ROWS` lacks.
EXAMPLES = {
    "GET /v1/acl/token/{id...}": ("b" * 36, None),
    "DELETE /v1/operator/raft/peer": ("?id=leader", None),
    "PUT /v1/agent/maintenance": ("?enable=true", None),
    "POST /v1/raftreg/members/add": ("", {"Member": "n2"}),
    "POST /v1/raftreg/members/promote": ("", {"Member": "n2"}),
    "POST /v1/raftreg/members/remove": ("", {"Member": "leader"}),
    "GET /eureka/{path...}": ("apps", None),
    "POST /eureka/{path...}": ("apps/NEW", instance("NEW")),
    "PUT /eureka/{path...}": ("apps/WEB/web", None),
    "DELETE /eureka/{path...}": ("apps/WEB/web", None),
}
# The reads that a node without a leader authorizes with its last known ACLs (docs/security.md).
LAST_KNOWN = (
    "/v1/agent/",
    "/v1/raftreg/",
    "/v3/discovery:",
    "/eureka/",
    "/nacos/prometheus",
    "/metrics",
    "/v1/event/list",
)
# A cluster without ACLs serves these without a leader.
WITHOUT_ACLS = ("/v1/snapshot?stale", "/v1/coordinate/datacenters", "/v1/raftreg/acl/missing")
# These help a node to find its cluster, so they cannot wait for one.
WITHOUT_A_CLUSTER = ("/v1/agent/join/", "/v1/agent/leave", "/v1/agent/token/")


class NodeState(NamedTuple):
    """`applied` and `stored` name how much of the Raft log the node has applied, and has on its disk."""

    applied: str = "nothing"
    stored: str = "nothing"
    minimum_mode: str = "off"
    role: str = "follower"
    has_caught_up: bool = False
    is_cut_off: bool = True
    is_removed: bool = False


STATES = {
    "restarted without a snapshot": NodeState(stored="token"),
    "restarted with a snapshot": NodeState(applied="token", stored="token"),
    "restarted with a snapshot of a lower level": NodeState(applied="low level", stored="token"),
    "restarted without ACLs": NodeState(applied="data", stored="data"),
    "empty": NodeState(role="starting"),
    "empty, allowing": NodeState(role="starting", minimum_mode="allow"),
    "joining": NodeState(applied="data", is_cut_off=False),
    "joining, allowing": NodeState(applied="data", is_cut_off=False, minimum_mode="allow"),
    "lagging": NodeState(applied="token", has_caught_up=True, is_cut_off=False),
    "lagging without ACLs": NodeState(applied="data", has_caught_up=True, is_cut_off=False),
    "partitioned": NodeState(applied="token", has_caught_up=True),
    "partitioned without ACLs": NodeState(applied="data", has_caught_up=True),
    "removed": NodeState(applied="token", has_caught_up=True, is_removed=True),
}


class Call(NamedTuple):
    method: str
    target: str
    body: object


class Outsider(Member):
    """A node that reaches no leader while it `is_cut_off`."""

    def __init__(self, cluster, role):
        super().__init__(cluster, "n1")
        self.role = role
        self.lags = True
        self.is_cut_off = False

    def has_leader(self):
        return not self.is_cut_off

    def status(self):
        return replace(super().status(), role=self.role, leader_name=None if self.is_cut_off else "leader")

    async def read_index(self, *, confirm=False):
        if self.is_cut_off:
            raise NoLeader("no leader")
        return await super().read_index(confirm=confirm)

    async def call_leader(self, data):
        if self.is_cut_off:
            raise NoLeader("no leader")
        return await super().call_leader(data)

    def apply_through(self, index):
        for entry in self.cluster.log[self.applied : index]:
            self.applied += 1
            self.machine.apply(self.applied, entry)

    def reconnect(self):
        self.role = "follower"
        self.removed = False
        self.is_cut_off = False
        self.lags = False
        self.catch_up()
        self.cluster.elect("leader")


class Outdated(Pair):
    """A leader, and the API of a node in a given state."""

    async def write_history(self):
        """Store one record of each kind, enable ACLs, and delete a management token."""
        log = self.cluster.log
        self.positions = {"nothing": 0}
        await self.start(PRECONDITIONS)
        self.positions["low level"] = len(log)
        await self.leader.write(LevelRaise(LEVEL_MAX))
        await self._create("PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "9s"}})
        await self._create("PUT", "/v1/agent/check/register", {"Name": "disk", "TTL": "9s"})
        await self._create("PUT", "/v1/connect/ca/configuration", {"Provider": "consul"})
        session = await self._create("PUT", "/v1/session/create", {"TTL": "60s"})
        intention = await self._create("POST", "/v1/connect/intentions", INTENTION)
        self.positions["data"] = len(log)
        await self.enable()
        query = await self._create(
            "POST", "/v1/query", {"Name": "q", "Token": ADMIN, "Service": {"Service": "web"}}
        )
        self.ids = {"session": session["ID"], "intention": intention["ID"], "query": query["ID"]}
        self.positions["token"] = len(log)
        await self.leader.write(TokenDelete(ACCESSOR))

    async def _create(self, method, path, body):
        response = await self.send(method, path, body)
        assert 200 == response.status, response
        return json.loads(response.body or b"null")

    async def replace_follower(self, state, first_token=None, timeout_s=1.0):
        node = self.follower = self.cluster.nodes["n1"] = Outsider(self.cluster, state.role)
        registry = self.cluster.registry("n1", timeout_s=timeout_s)
        self.access = AclResolver(registry, registry.clock, least=state.minimum_mode, first_token=first_token)
        node.apply_through(self.positions[state.applied])
        node.stored = self.positions[state.stored]
        node.is_cut_off = state.is_cut_off
        node.removed = state.is_removed
        if state.has_caught_up:
            registry.standing.note_caught_up()
        await self.access.start()
        context = ApiContext(registry, registry.clock, "n1", NODE_ID, access=self.access, end=lambda: None)
        self.routes = all_routes(
            [eureka.create_protocol(CatalogMirror(registry)), nacos.create_protocol(context, self.access)]
        )
        self.answer = create_handler(context, self.routes)

    def calls(self):
        """Yield a request for each method of each route, and for each read also a stale one."""
        for route in self.routes:
            for method in route.methods:
                name = f"{method} {route.path}"
                is_public = route.guard == OPEN and "/acl/" not in route.path
                if is_public or route.path == "/v1/acl/bootstrap":
                    continue
                if name in ROWS:
                    part, body = ROWS[name].target, ROWS[name].body
                elif route.path.startswith("/nacos/"):
                    part, body = NACOS_PARAMETERS, None
                else:
                    part, body = EXAMPLES.get(name, ("a" * 36, {}))
                target = target_of(route.path, part, self.ids)
                yield Call(method, target, body)
                if method == "GET":
                    yield Call(method, target + ("&stale" if "?" in target else "?stale"), body)


async def node_in(state, **settings):
    pair = Outdated()
    await pair.write_history()
    await pair.replace_follower(STATES[state], **settings)
    return pair


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(reads, "_CATCH_UP_WAIT_S", WAIT_S)
    monkeypatch.setattr(resolver, "_STARTUP_WAIT_S", WAIT_S)


def may_use_last_known_acls(call, state):
    if call.target in WITHOUT_ACLS and "token" not in (state.applied, state.stored):
        return True
    if call.target.startswith("/v1/snapshot"):
        return False
    if call.method in ("GET", "HEAD") or call.target.startswith(("/v3/", "/v1/agent/connect/authorize")):
        return call.target.endswith("stale") or call.target.startswith(LAST_KNOWN)
    if state.role == "starting" and call.target.startswith(WITHOUT_A_CLUSTER):
        return True
    return call.target == "/v1/agent/reload"


@pytest.mark.parametrize("token", [SECRET, ""], ids=["deleted token", "no token"])
@pytest.mark.parametrize("state", STATES)
async def test_no_route_gives_more_than_a_current_node_would(state, token, monkeypatch):
    """The node reconnects while requests wait. Each response is compared with the one that it gives afterwards."""
    member_changes = mock.AsyncMock(side_effect=NoLeader("the members are fixed"))
    for handler in ("_on_resolve", "_on_resolve_successor", "_on_change"):
        monkeypatch.setattr(Membership, handler, member_changes)
    pair = await node_in(state)
    changes = pair.leader.recent.taken
    acl_index = pair.leader.state.acl.changed
    calls = list(pair.calls())
    requests = [pair.send(*call, token=token) for call in calls]
    for _ in range(10):  # in steps, so that each request gets several event loop iterations on a busy machine
        await asyncio.sleep(WAIT_S)
    served_alone = [request.done() for request in requests]
    pair.follower.reconnect()
    responses = await asyncio.gather(*requests)
    await pair.access.catch_up()

    admitted = []
    for call, response, was_alone in zip(calls, responses, served_alone, strict=True):
        assert ADMIN.encode() not in response.body, call
        if response.status >= 400 or (was_alone and may_use_last_known_acls(call, STATES[state])):
            continue
        current = await pair.send(*call, token=token)
        if (current.status, current.body) != (response.status, response.body):
            admitted.append(f"{call.method} {call.target}")
    assert not admitted, ", ".join(admitted)
    assert changes == pair.leader.recent.taken
    assert acl_index == pair.leader.state.acl.changed
    member_changes.assert_not_called()


@pytest.mark.parametrize("state", [name for name, state in STATES.items() if not state.has_caught_up])
async def test_a_valid_write_waits_for_the_feature_level_of_the_cluster(state):
    pair = await node_in(state, timeout_s=60)
    request = pair.send("PUT", "/v1/acl/policy?cas=0", {"Name": "new"}, token=ADMIN)
    intention = pair.send("POST", "/v1/connect/intentions", INTENTION | {"SourceName": "new"}, token=ADMIN)
    await asyncio.sleep(5 * WAIT_S)
    pair.follower.reconnect()
    assert 200 == (await request).status
    assert 200 == (await intention).status


async def listed_secrets(pair, token):
    response = await pair.send("GET", "/v1/acl/tokens?stale", token=token)
    return {row["SecretID"] for row in json.loads(response.body)}


@pytest.mark.parametrize("state", ["lagging", "partitioned", "removed"])
async def test_a_list_that_no_leader_confirms_has_only_the_callers_own_secret(state):
    pair = await node_in(state)
    assert {SECRET, "<hidden>"} == await listed_secrets(pair, SECRET)


async def test_the_configured_management_token_reads_secrets_without_a_leader():
    pair = await node_in("partitioned", first_token=ADMIN)
    assert SECRET in await listed_secrets(pair, ADMIN)


async def test_a_stale_response_has_secrets_if_a_leader_confirms_it_and_is_never_cached(monkeypatch):
    monkeypatch.setattr(reads, "_CATCH_UP_WAIT_S", 60)
    pair = await node_in("partitioned", timeout_s=60)
    pair.follower.reconnect()
    response = await pair.send("GET", "/v1/query?stale", token=ADMIN)
    assert ADMIN.encode() in response.body
    assert response.repeat is None
    assert "<hidden>" not in await listed_secrets(pair, ADMIN)


async def test_a_stale_snapshot_needs_a_token_if_the_unapplied_entries_enable_acls():
    """A joining node has received the Raft log, and loses its leader before it has applied it."""
    pair = await node_in("restarted without ACLs")
    pair.follower.stored = len(pair.cluster.log)
    assert 500 == (await pair.send("GET", "/v1/snapshot?stale", token="")).status

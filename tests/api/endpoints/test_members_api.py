"""Membership endpoints at a follower: raftreg's, Consul's, and the web UI's."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from raftreg.api import create_handler
from raftreg.api.context import ApiContext
from raftreg.api.dispatch import HttpHandler
from raftreg.clock import SystemClock
from raftreg.consensus import MemberChange
from raftreg.duties.autopilot import HEALTH_CALL, ServerHealthDuty
from raftreg.duties.node_health import OwnNodeDuty
from raftreg.http.message import QueryString, Request, decode_percent
from raftreg.model import HTTP_META, SERVER_SERVICE, Node, Service
from raftreg.state.commands import LevelRaise, Register
from raftreg.state.queries import Nodes
from raftreg.versions import LEVEL_MAX
from tests.asynchronous import async_test
from tests.fake_members import MemberCluster, peer, stranger

MEMBERS = "/v1/raftreg/members"


class Api:
    """The API of node b. Node a leads, c is a member, and d is pending."""

    def __init__(self) -> None:
        self.cluster = MemberCluster("a", "b", "c")
        self.cluster.strangers["d.9"] = stranger("d")
        self.registries = {name: self.cluster.registry(name, timeout_s=2.0) for name in self.cluster.nodes}
        self.ended: list[str] = []
        self.context = ApiContext(
            self.registries["b"], SystemClock(), "b", "22222222", end=lambda: self.ended.append("b")
        )
        self.answer: HttpHandler = create_handler(self.context)

    async def call(self, method: str, target: str, body: object = None) -> tuple[int, str]:
        """Status and text."""
        path, _, query = target.partition("?")
        data = b"" if body is None else json.dumps(body).encode()
        response = await self.answer(
            Request(method, decode_percent(path), path, QueryString.parse(query), {}, data)
        )
        return response.status, response.body.decode()

    async def table(self, method: str, target: str, body: object = None) -> Any:
        """The JSON of a success."""
        status, text = await self.call(method, target, body)
        assert status == 200, text
        return json.loads(text)


def run(scenario: Callable[[Api], Awaitable[None]]) -> None:
    """Run a scenario on a fresh cluster."""

    async def main() -> None:
        await asyncio.wait_for(scenario(Api()), 20)

    asyncio.run(main())


@pytest.mark.real_time
@async_test(run)
async def test_members_are_listed_from_the_leaders_view_unless_stale(api: Api) -> None:
    api.cluster.members["e.1"] = peer("e", voter=False, caught_up=True)
    api.cluster.members["f.1"] = peer("f", voter=False, standby=True)
    shown = await api.table("GET", MEMBERS)
    roles = [(row["Name"], row["Role"], row["Leader"], row["Lag"]) for row in shown["Members"]]
    voters = [("a", "voter", True, 2), ("b", "voter", False, 2), ("c", "voter", False, 2)]
    assert [*voters, ("e", "learner", False, 2), ("f", "standby", False, 2)] == roles
    assert [("d", "d:9", 60.0)] == [
        (row["Name"], row["Address"], row["ConnectedSeconds"]) for row in shown["Strangers"]
    ]
    assert ["d is waiting to be added. Run `raftreg operator raft add d`."] == shown["Advice"]
    api.cluster.elect(None)
    assert 5 == len((await api.table("GET", f"{MEMBERS}?stale"))["Members"])
    assert 500 == (await api.call("GET", MEMBERS))[0]


@async_test(run)
async def test_membership_changes_report_ids_and_warnings(api: Api) -> None:
    added = await api.table("POST", f"{MEMBERS}/add", {"Member": "d", "Standby": True})
    expected = {
        "Kind": "add",
        "Member": "d.9",
        "Old": "",
        "Standby": True,
        "Changed": True,
        "Warnings": [],
    }
    assert expected == added
    promoted = await api.table("POST", f"{MEMBERS}/promote", {"member": "d"})
    assert 1 == len(promoted["Warnings"])
    await api.table("POST", f"{MEMBERS}/remove", {"Member": "c", "Force": True})
    api.cluster.strangers["e.8"] = stranger("e", incarnation="8")
    await api.table("POST", f"{MEMBERS}/replace", {"Old": "b", "New": "e.8"})
    assert [
        MemberChange("add", "d.9", standby=True),
        MemberChange("promote", "d.9"),
        MemberChange("remove", "c.1"),
        MemberChange("replace", "e.8", "b.1"),
    ] == api.cluster.changes


@async_test(run)
async def test_replacement_of_a_standby_is_a_standby_by_default(api: Api) -> None:
    for body in ({}, {"Standby": True}, {"Standby": False}):
        api.cluster.members["s.1"] = peer("s", voter=False, silent_s=40, standby=True)
        api.cluster.strangers["s.9"] = stranger("s")
        replaced = await api.table("POST", f"{MEMBERS}/replace", {"Old": "s", **body})
        assert ("s.9", body.get("Standby", True)) == (replaced["Member"], replaced["Standby"])
        del api.cluster.members["s.9"]


@async_test(run)
async def test_add_does_not_change_the_role_of_an_existing_member(api: Api) -> None:
    api.cluster.members["l.1"] = peer("l", voter=False)
    api.cluster.members["s.1"] = peer("s", voter=False, standby=True)
    for name, role in (("l", "a learner that will vote"), ("c", "a voter")):
        text = f"{name} is {role}. Remove it, then add it with `--standby`."
        assert (409, text) == await api.call("POST", f"{MEMBERS}/add", {"Member": name, "Standby": True})
        added = await api.table("POST", f"{MEMBERS}/add", {"Member": name})
        assert (False, False) == (added["Changed"], added["Standby"])
    for asked in (False, True):
        added = await api.table("POST", f"{MEMBERS}/add", {"Member": "s", "Standby": asked})
        assert (False, True) == (added["Changed"], added["Standby"])
    assert [] == api.cluster.changes


@pytest.mark.parametrize(
    ("path", "body", "status", "text"),
    [
        ("add", {}, 400, "No node was specified. Pass its name, ID or Raft address."),
        ("add", {"Node": "d"}, 400, "Bad request: Error parsing MemberAddition: json: unknown field"),
        ("remove?dc=x", {"Member": "c"}, 500, "No path to datacenter"),
        ("remove", {"Member": "x"}, 404, 'There is no member "x". The members are a, b, c.'),
        ("replace", {"Old": "c"}, 404, 'No node "c" is waiting to replace c (pending: d)'),
    ],
)
@async_test(run)
async def test_invalid_membership_changes_are_rejected(
    api: Api, *, path: str, body: object, status: int, text: str
) -> None:
    answer = await api.call("POST", f"{MEMBERS}/{path}", body)
    assert (status, text) == (answer[0], answer[1][: len(text)])
    assert [] == api.cluster.changes


@pytest.mark.parametrize("named", ["id=c.1", "address=c:1"])
@async_test(run)
async def test_peer_is_removed_by_id_or_address(api: Api, *, named: str) -> None:
    target = f"/v1/operator/raft/peer?{named}"
    assert (200, "") == await api.call("DELETE", target)
    assert [MemberChange("remove", "c.1")] == api.cluster.changes
    assert 500 == (await api.call("DELETE", target))[0]
    shown = await api.table("GET", "/v1/operator/raft/configuration")
    assert ["a", "b"] == [server["Node"] for server in shown["Servers"]]


@async_test(run)
async def test_ambiguous_peer_address_removes_nothing(api: Api) -> None:
    api.cluster.members["c.1"] = replace(peer("c"), address="b:1")
    target = "/v1/operator/raft/peer"
    answer = await api.call("DELETE", f"{target}?address=b:1")
    assert (409, 'address "b:1" may mean b.1, c.1: give the id') == answer
    assert [] == api.cluster.changes
    assert (200, "") == await api.call("DELETE", f"{target}?id=c.1")
    assert [MemberChange("remove", "c.1")] == api.cluster.changes


@async_test(run)
async def test_learners_are_listed_as_non_voters(api: Api) -> None:
    await api.table("POST", f"{MEMBERS}/add", {"Member": "d"})
    shown = await api.table("GET", "/v1/operator/raft/configuration")
    assert [True, True, True, False] == [server["Voter"] for server in shown["Servers"]]
    assert ["a:1", "b:1", "c:1"] == await api.table("GET", "/v1/status/peers")
    members = await api.table("GET", "/v1/agent/members")
    assert [None, None, None, "1"] == [member["Tags"].get("nonvoter") for member in members]


@async_test(run)
async def test_member_status_is_local_when_there_is_no_leader(api: Api) -> None:

    async def statuses() -> list[int]:
        return [member["Status"] for member in await api.table("GET", "/v1/agent/members")]

    assert [1, 1, 1] == await statuses()
    api.cluster.members["a.1"] = peer("a", silent_s=40.0)
    assert [1, 1, 1] == await statuses()
    api.cluster.elect(None)
    assert [4, 1, 1] == await statuses()


@async_test(run)
async def test_leadership_transfers_only_to_voters(api: Api) -> None:
    target = "/v1/operator/raft/transfer-leader"
    assert {"Success": True, "Leader": "b"} == await api.table("POST", target)
    assert {"Success": True, "Leader": "c"} == await api.table("POST", f"{target}?id=c.1")
    assert (500, 'There is no member "x". The members are a, b, c.') == await api.call(
        "POST", f"{target}?id=x"
    )
    assert 400 == (await api.call("POST", f"{target}?id="))[0]
    assert (500, "No path to datacenter") == await api.call("POST", f"{target}?dc=other")
    assert "c" == api.cluster.leader


@async_test(run)
async def test_leave_removes_the_member_and_stops_its_process(api: Api) -> None:
    api.cluster.members["c.1"] = peer("c", silent_s=40)
    status, text = await api.call("PUT", "/v1/agent/leave")
    assert (409, []) == (status, api.ended)
    assert text.startswith("Removing b would endanger the quorum, because other voters are down (c)")
    api.cluster.members["c.1"] = peer("c")
    assert (200, "") == await api.call("PUT", "/v1/agent/leave")
    assert (["b"], [MemberChange("remove", "b.1")]) == (api.ended, api.cluster.changes)


@async_test(run)
async def test_force_leave_removes_only_failed_members(api: Api) -> None:
    duty = OwnNodeDuty(api.registries["c"], node_id="33333333", address="c", raft_port=1, http_address="c:80")
    await duty.step()
    assert 409 == (await api.call("PUT", "/v1/agent/force-leave/c"))[0]
    api.cluster.members["c.1"] = peer("c", silent_s=40)
    assert (200, "") == await api.call("PUT", "/v1/agent/force-leave/c")
    assert [MemberChange("remove", "c.1")] == api.cluster.changes
    assert (200, "") == await api.call("PUT", "/v1/agent/force-leave/c")
    assert () == api.registries["b"].local(Nodes()).value
    unknown = await api.call("PUT", "/v1/agent/force-leave/c")
    assert (500, "agent: No node found with name 'c'") == unknown


@async_test(run)
async def test_force_leave_deregisters_the_instances_of_the_former_members_machine(api: Api) -> None:
    """At another member they would pass, although their machine is gone."""
    registry = api.registries["a"]
    await registry.write(LevelRaise(LEVEL_MAX))
    for name, address in (("a", "10.0.0.1"), ("gone", "10.0.0.3")):
        own = Service(node=name, id=SERVER_SERVICE, name=SERVER_SERVICE, meta={HTTP_META: f"{address}:80"})
        await registry.write(Register(name, node=Node(name=name, id="", address=address), service=own))
    for service_id, address in (("on-its-machine", "10.0.0.3"), ("elsewhere", "10.0.0.7")):
        service = Service(node="gone", id=service_id, name="web", address=address)
        await registry.write(Register("gone", service=service))
    assert (200, "") == await api.call("PUT", "/v1/agent/force-leave/gone")
    rows = await api.table("GET", "/v1/catalog/service/web")
    assert [("a", "elsewhere")] == [(row["Node"], row["ServiceID"]) for row in rows]


@async_test(run)
async def test_join_accepts_only_members_of_the_same_cluster(api: Api) -> None:
    for name in ("a:1", "a", "c"):
        assert (200, "") == await api.call("PUT", f"/v1/agent/join/{name}")
    status, text = await api.call("PUT", "/v1/agent/join/10.9.9.9")
    assert (500, True) == (status, "belongs to cluster c1 and 10.9.9.9 is not a member" in text)


@async_test(run)
async def test_join_gives_a_pending_node_its_address_to_join(
    api: Api, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, told = api.cluster.nodes["b"], []  # type: ignore[var-annotated]  # addresses
    waits = replace(node.status(), role="starting", cluster_id="")
    monkeypatch.setattr(node, "status", lambda: waits)
    monkeypatch.setattr(node, "join", told.append)
    for address in ("10.0.0.1", "10.0.0.2:1"):
        assert (200, "") == await api.call("PUT", f"/v1/agent/join/{address}")
    assert [("10.0.0.1", 8300), ("10.0.0.2", 1)] == told
    for address in ("10.0.0.3:0", "10.0.0.3:x"):
        text = f'bad address "{address}": write HOST:PORT, the Raft address of a member'
        assert (400, text) == await api.call("PUT", f"/v1/agent/join/{address}")
    assert 2 == len(told)


@async_test(run)
async def test_autopilot_health_reflects_the_leaders_view(api: Api) -> None:
    duty = ServerHealthDuty(api.registries["a"])
    api.registries["a"].on_leader_call(HEALTH_CALL, duty.on_call)
    target = "/v1/operator/autopilot/health"
    shown = await api.table("GET", target)
    assert (True, 1) == (shown["Healthy"], shown["FailureTolerance"])
    api.cluster.members["c.1"] = peer("c", silent_s=40.0)
    api.cluster.members["d.1"] = peer("d", voter=False)
    status, text = await api.call("GET", target)
    shown = json.loads(text)
    assert (429, False, 0) == (status, shown["Healthy"], shown["FailureTolerance"])
    figures = [
        (row["Name"], row["Voter"], row["Healthy"], row["LastContact"], row["LastTerm"], row["LastIndex"])
        for row in shown["Servers"]
    ]
    assert [
        ("a", True, True, "0s", 2, 5),
        ("b", True, True, "0s", 2, 5),
        ("c", True, False, "40s", 2, 5),
        ("d", False, True, "0s", 2, 5),
    ] == figures


@async_test(run)
async def test_voter_warnings_are_shown_at_every_member(api: Api) -> None:
    places = (MEMBERS, f"{MEMBERS}?stale", "/v1/raftreg/status")
    for place in places:
        assert [] == (await api.table("GET", place))["Warnings"]
    api.cluster.members["e.1"] = peer("e")
    for place in places:
        (warning,) = (await api.table("GET", place))["Warnings"]
        assert warning.startswith("The cluster has 4 voters, which tolerate no more failures than 3.")
    api.cluster.members = {"c.1": peer("c"), "e.1": peer("e")}
    assert [] == (await api.table("GET", "/v1/raftreg/status"))["Warnings"]


@async_test(run)
async def test_status_lists_members_and_pending_nodes(api: Api) -> None:
    api.cluster.strangers["e.9"] = stranger("<b>e")
    shown = await api.table("GET", "/v1/raftreg/status")
    assert ["voter"] * 3 == [row["Role"] for row in shown["Peers"]]
    assert ["d", "<b>e"] == [row["Name"] for row in shown["Strangers"]]

"""A host's maintenance, checks and `leave` concern only that host."""

import asyncio

import pytest
from msgspec.structs import replace

from raftreg.api.endpoints.overview.host_facts import host_facts
from raftreg.checks.assignment import Assignment
from raftreg.model.instances import is_critical
from raftreg.runtime import gateways
from raftreg.state.aliases import aliased
from raftreg.state.commands import Move
from raftreg.versions import HOST_CHECKS
from tests.api.trio import Trio, run
from tests.asynchronous import async_test

ONE, TWO, OPERATOR = "10.1.1.1", "10.1.1.2", "10.9.9.9"
PROXY = "127.0.0.1:8500"
DRAIN = "/v1/agent/maintenance?enable=true&reason=reboot"
UNDRAIN = "/v1/agent/maintenance?enable=false"
SERVICE = "/v1/agent/service/register"
CHECK = "/v1/agent/check/register"
DISK = {"Name": "disk", "TTL": "1h", "Status": "passing"}
HINT = "X-Raftreg-Hint"


def configure(trio, **settings):
    trio.contexts = {name: replace(context, **settings) for name, context in trio.contexts.items()}


async def two_hosts(trio, scope="host"):
    configure(trio, agent_scope=scope)
    for host in (ONE, TWO):
        await trio.put("a", SERVICE, {"Name": "web"}, client=host)


async def passing(trio, name="web"):
    return {row["Service"]["Address"] for row in await trio.rows(f"/v1/health/service/{name}?passing")}


def catalog_of(trio):
    return trio.contexts["a"].registry.state.catalog


@pytest.mark.parametrize(
    ("settings", "sender", "addressed", "query", "left"),
    [
        ({}, ONE, PROXY, "", {TWO}),
        ({}, ONE, "[::1]:8500", "", {TWO}),
        ({}, ONE, "localhost", "", {TWO}),
        ({}, ONE, "10.0.0.1:8500", "", set()),
        ({}, ONE, "10.0.0.1:8500", "&sender=host", {TWO}),
        ({}, ONE, PROXY, "&sender=operator", set()),
        ({}, ONE, PROXY, "&node=a", set()),
        ({}, OPERATOR, PROXY, "", set()),
        ({}, "10.0.0.2", PROXY, "", set()),
        ({"agent_scope": "host"}, ONE, "10.0.0.1:8500", "", {TWO}),
        ({"agent_scope": "host"}, "127.0.0.1", PROXY, "", {ONE, TWO}),
        ({"agent_scope": "host"}, ONE, PROXY, "&node=a", set()),
        ({"agent_scope": "host", "register_address": "node"}, ONE, PROXY, "", set()),
    ],
)
@async_test(run)
async def test_scope_decides_what_is_drained(trio, *, settings, sender, addressed, query, left):
    await two_hosts(trio, "auto")
    configure(trio, **settings)
    await trio.ask("a", "PUT", DRAIN + query, client=sender, host=addressed)
    assert left == await passing(trio)
    await trio.ask("a", "PUT", UNDRAIN + query, client=sender, host=addressed)
    assert {ONE, TWO} == await passing(trio)


@async_test(run)
async def test_operator_of_a_container_reaches_the_member(trio, *, monkeypatch):
    monkeypatch.setattr(gateways, "default_gateways", lambda: {ONE})
    await two_hosts(trio, "auto")
    reply = await trio.ask("a", "PUT", DRAIN, client=ONE, host=PROXY)
    assert not await passing(trio)
    assert "agent-scope" in reply.headers[HINT]
    assert {"Count": 2, "Names": ["a"]} == (await host_facts(trio.contexts["a"]))["DrainedByMember"]


@async_test(run)
async def test_leave_is_rejected_even_after_the_host_has_deregistered(trio):
    await two_hosts(trio, "auto")
    await trio.put("a", "/v1/agent/service/deregister/web", client=ONE)
    reply = await trio.ask("b", "PUT", "/v1/agent/leave", client=ONE, host=PROXY)
    assert 409 == reply.status
    assert "raftreg operator raft remove b" in reply.text


@pytest.mark.parametrize("target", [DRAIN + "&", CHECK + "?", "/v1/agent/leave?"])
@async_test(run)
async def test_other_members_name_and_unknown_sender_are_rejected(trio, *, target):
    await two_hosts(trio)
    assert 409 == (await trio.ask("a", "PUT", target + "node=b", DISK, client=ONE)).status
    assert 409 == (await trio.ask("a", "PUT", target, DISK, client="")).status


async def test_host_requests_are_rejected_below_their_feature_level():
    trio = Trio()
    await trio.start(HOST_CHECKS - 1)
    await two_hosts(trio)
    for target in (DRAIN, CHECK):
        assert 409 == (await trio.ask("a", "PUT", target, DISK, client=ONE)).status


@async_test(run)
async def test_maintenance_names_its_host_and_can_be_ended_from_anywhere(trio):
    await two_hosts(trio)
    configure(trio, agent_view="host")
    await trio.put("b", DRAIN, client=ONE)
    (check,) = await trio.rows("/v1/health/state/critical")
    assert ONE == check["Host"]
    assert {} == check["Definition"]
    explained = (await trio.ask("c", "GET", "/v1/raftreg/explain/web")).json
    (reason,) = [reason for instance in explained["Instances"] for reason in instance["Reasons"]]
    assert "reboot" == reason["Output"]
    assert reason["Back"].endswith(f"--disable --host {ONE}")
    health = await trio.ask("c", "GET", "/v1/agent/health/service/name/web?format=text", client=ONE)
    assert "maintenance" == health.text
    assert ["_node_maintenance"] == list((await trio.ask("c", "GET", "/v1/agent/checks", client=ONE)).json)
    await trio.put("c", f"/v1/agent/check/deregister/_node_maintenance~{ONE}", client=OPERATOR)
    assert {ONE, TWO} == await passing(trio)


@async_test(run)
async def test_host_is_told_what_concerns_the_member(trio):
    await two_hosts(trio)
    await trio.put("a", DRAIN + "&node=a")
    assert '"a" is still in maintenance' in (await trio.put("b", UNDRAIN, client=ONE)).headers[HINT]
    assert "applied to node b" in (await trio.put("b", "/v1/agent/reload", client=ONE)).headers[HINT]


@async_test(run)
async def test_draining_wakes_only_the_hosts_services_and_has_their_events(trio):
    await two_hosts(trio)
    await trio.put("b", SERVICE, {"Name": "db"}, client=TWO)
    registry = trio.contexts["b"].registry
    before = registry.state.index
    topics = []
    registry.on_topics(topics.extend)
    await trio.put("b", DRAIN, client=ONE)
    assert ["web"] == [name for kind, name in topics if kind == "service"]
    ((_, changes, _, _),) = registry.recent.after(before)
    assert [("check", "set", "a", f"_node_maintenance~{ONE}", "web", "web", "critical", None)] == list(
        changes
    )


@async_test(run)
async def test_check_that_two_members_receive_at_once_exists_once(trio):
    await two_hosts(trio)
    await asyncio.gather(*(trio.put(node, CHECK, DISK, client=ONE) for node in "bc"))
    await trio.put("a", "/v1/agent/check/fail/disk", client=ONE)
    assert {TWO} == await passing(trio)
    (check,) = catalog_of(trio).host_index.checks[ONE]
    assert not is_critical([check], ignored={"disk"})


@async_test(run)
async def test_node_check_becomes_a_host_check_and_keeps_its_session(trio):
    await two_hosts(trio, "auto")
    await trio.put("a", CHECK, DISK, client=ONE)
    await trio.put("a", "/v1/session/create", {"Checks": ["disk"]}, client=ONE)
    configure(trio, agent_scope="host")
    await trio.put("b", CHECK, {"Name": "disk", "TTL": "1h"}, client=ONE)
    assert await trio.rows("/v1/session/list")
    await trio.put("b", "/v1/agent/check/fail/disk", client=ONE)
    assert {TWO} == await passing(trio)
    assert not await trio.rows("/v1/session/list")


@async_test(run)
async def test_session_survives_maintenance_and_moves_with_all_its_checks(trio):
    await two_hosts(trio)
    await trio.put("a", CHECK, DISK, client=ONE)
    await trio.put("b", CHECK, DISK | {"Name": "memory"}, client=ONE)
    await trio.put("a", CHECK, DISK | {"Name": "app", "ServiceID": "web"}, client=ONE)
    await trio.put("b", "/v1/session/create", {"Node": "b", "Checks": ["disk", "memory", "app"]}, client=ONE)
    await trio.put("a", DRAIN, client=ONE)
    await trio.contexts["a"].registry.write(Move("a", "c", host_checks=(f"disk~{ONE}",)))
    assert ["c"] == [session["Node"] for session in await trio.rows("/v1/session/list")]


@async_test(run)
async def test_others_probe_for_an_absent_member_unless_the_check_tests_its_localhost(trio):
    await two_hosts(trio)
    for client in (ONE, "127.0.0.1"):
        await trio.put("a", CHECK, {"Name": "ssh", "TCP": "localhost:22", "Interval": "5s"}, client=client)
    catalog = catalog_of(trio)
    (remote,) = catalog.host_index.checks[ONE]
    (local,) = catalog.host_index.checks["10.0.0.1"]
    assert f"{ONE}:22" == remote.probe.options["TCP"]
    others = [Assignment(node, present=("b", "c"), absent=("a",)) for node in "bc"]
    assert 1 == sum(other.includes(catalog, remote) for other in others)
    assert not any(other.includes(catalog, local) for other in others)


@pytest.mark.parametrize("target", [{"AliasNode": "a"}, {"AliasService": "web"}])
@async_test(run)
async def test_alias_follows_host_checks(trio, *, target):
    await two_hosts(trio)
    await trio.put("a", SERVICE, {"Name": "proxy", "Check": target}, client=ONE)
    catalog = catalog_of(trio)
    alias = catalog.host("a").checks["service:proxy"]
    await trio.put("a", DRAIN, client=TWO)
    assert not is_critical(aliased(catalog, alias).checks)
    before = catalog.node_index("a")
    await trio.put("b", DRAIN, client=ONE)
    assert is_critical(aliased(catalog, alias).checks)
    assert catalog.node_index("a") > before, "the leader updates the aliases of changed nodes"


@async_test(run)
async def test_catalog_api_neither_creates_nor_widens_a_host_check(trio):
    await two_hosts(trio)
    await trio.put("a", CHECK, DISK, client=ONE)
    update = {"Name": f"disk~{ONE}", "Status": "critical"}
    await trio.put("a", "/v1/catalog/register", {"Node": "a", "SkipNodeUpdate": True, "Check": update})
    marked = {"Name": "x", "Status": "critical", "Definition": {"OfHost": TWO}}
    await trio.ask("a", "PUT", "/v1/catalog/register", {"Node": "x", "Address": "10.2.2.2", "Check": marked})
    assert {TWO} == await passing(trio)


@async_test(run)
async def test_what_nothing_watches_gets_a_hint_and_is_counted(trio):
    await two_hosts(trio)
    await trio.put("a", CHECK, DISK, client=TWO)
    await trio.put("a", DRAIN, client=OPERATOR)
    for client, is_unwatched in {ONE: True, TWO: False, "10.0.0.2": False}.items():
        reply = await trio.put("a", SERVICE, {"Name": "web", "Address": client}, client=client)
        assert is_unwatched == ("no check" in reply.headers.get(HINT, ""))
    assert "TTL" in (await trio.put("a", "/v1/session/create", {"Name": "job"}, client=TWO)).headers[HINT]
    for body in ({"TTL": "10s"}, {"Checks": ["disk"]}):
        assert HINT not in (await trio.put("a", "/v1/session/create", body, client=TWO)).headers
    assert {
        "Unchecked": {"Count": 1, "Names": ["web"]},
        "Sessions": {"Count": 1, "Names": ["job"]},
        "WithoutInstances": {"Count": 1, "Names": [OPERATOR]},
    } == await host_facts(trio.contexts["a"])


@async_test(run)
async def test_instance_without_an_address_belongs_to_the_host_at_its_nodes_address(trio):
    await trio.put("a", f"/v1/raftreg/maintenance?enable=true&host={ONE}")
    for address in (TWO, ONE, TWO):
        await trio.put(
            "a", "/v1/catalog/register", {"Node": "x", "Address": address, "Service": {"Service": "db"}}
        )
        assert (address == TWO) == bool(await passing(trio, "db"))


@pytest.mark.parametrize("node", ["a", "b"])
@pytest.mark.parametrize("service_ids", [("", "web"), ("web", "")])
@async_test(run)
async def test_check_that_gains_or_loses_its_service_id_is_replaced(trio, *, node, service_ids):
    await two_hosts(trio)
    first, second = service_ids
    for host in (TWO, ONE):
        await trio.put(node, CHECK, DISK | {"ServiceID": first, "Status": "critical"}, client=host)
    await trio.put(node, CHECK, DISK | {"ServiceID": second}, client=ONE)
    assert {ONE} == await passing(trio)
    await trio.put(node, "/v1/agent/check/fail/disk", client=ONE)
    assert not await passing(trio)


@async_test(run)
async def test_session_names_a_service_check_and_a_host_check_that_another_member_stores(trio):
    await two_hosts(trio)
    await trio.put("b", CHECK, DISK, client=ONE)
    await trio.put("a", CHECK, DISK | {"Name": "app", "ServiceID": "web"}, client=ONE)
    await trio.put("c", "/v1/session/create", {"Checks": ["disk", "app"]}, client=ONE)
    assert ["a"] == [session["Node"] for session in await trio.rows("/v1/session/list")]
    await trio.put("a", "/v1/agent/check/fail/disk", client=ONE)
    assert not await trio.rows("/v1/session/list")


@pytest.mark.parametrize("address", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize(
    ("scope", "addressed", "probed"),
    [("host", "10.0.0.1:8500", ONE), ("auto", PROXY, ONE), ("auto", "10.0.0.1:8500", "localhost")],
)
@async_test(run)
async def test_instance_at_a_hosts_loopback_is_probed_there(trio, *, address, scope, addressed, probed):
    await two_hosts(trio, scope)
    body = {"Name": "db", "Address": address, "Check": {"TCP": "localhost:80", "Interval": "5s"}}
    await trio.ask("a", "PUT", SERVICE, body, client=ONE, host=addressed)
    assert f"{probed}:80" == catalog_of(trio).host("a").checks["service:db"].probe.options["TCP"]


async def test_boot_script_may_end_maintenance_during_an_upgrade():
    trio = Trio()
    await trio.start(HOST_CHECKS - 1)
    await two_hosts(trio, "auto")
    assert 200 == (await trio.ask("a", "PUT", UNDRAIN, client=ONE, host=PROXY)).status
    await trio.put("a", DRAIN + "&node=a")
    reply = await trio.ask("a", "PUT", UNDRAIN, client=ONE, host=PROXY)
    assert '"a" is still in maintenance' in reply.headers[HINT]

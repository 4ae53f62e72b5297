"""A token for one service cannot capture, block or locate another service by reusing its IDs."""

import json

import pytest

from raftreg.duties.checks import CheckDuty
from raftreg.duties.messages import AGAIN_CALL
from raftreg.http.message import QueryString, Request
from raftreg.model import Check, Node, Probe, Service
from raftreg.model.instances import SOURCE
from raftreg.state.commands import Deregister, Register
from raftreg.state.preconditions import holds
from tests.access.populated_node import SECRET, furnish, grant, rule
from tests.api.in_process import run
from tests.api.trio import Line
from tests.asynchronous import async_test

HOST = "10.1.1.1"
REGISTER = "/v1/agent/service/register"


async def register(node, name, address, source, check_id, service_id=""):
    """Register an instance with a passing TTL check, as the agent API does for that source."""
    service = Service("n1", service_id or name, name, address=address, extra={SOURCE: source})
    check = Check("n1", check_id, check_id, "passing", service_id=service.id, probe=Probe("ttl", ttl_s=60))
    await node.registry.write(Register("n1", service=service, checks=(check,), moves=True))


async def call(node, method, path, body=None):
    """The response to a request from HOST with the token."""
    data = b"" if body is None else json.dumps(body).encode()
    path, _, query = path.partition("?")
    request = Request(
        method,
        path,
        path,
        QueryString.parse(query),
        headers={"X-Consul-Token": SECRET},
        body=data,
        connection=Line(HOST, "10.0.0.1"),
    )
    return await node.answer(request)


@pytest.mark.parametrize("check_id", ["service:db", "beat"])
@pytest.mark.parametrize("db_source", [HOST, "10.9.9.9"])
@pytest.mark.parametrize("removed", [False, True])
@async_test(run)
async def test_heartbeats_reach_the_check_that_the_token_may_write(node, *, check_id, db_source, removed):
    """Another service on the sender's host has, or had, a check with the same ID."""
    await furnish(node)
    await register(node, "db", "db.test", db_source, check_id)
    await register(node, "evil", HOST, HOST, check_id)
    if removed:
        await node.registry.write(Deregister("n1", service_id="evil"))
    await grant(node, rule("service", "db"))
    assert 200 == (await call(node, "PUT", f"/v1/agent/check/warn/{check_id}")).status
    checks = node.registry.state.catalog.hosts["n1"].checks.values()
    assert ["db"] == [check.service_name for check in checks if check.status == "warning"]


@async_test(run)
async def test_check_with_the_id_of_a_maintenance_does_not_prevent_it(node):
    """Only the service's own checks count."""
    await furnish(node)
    await register(node, "db", "db.test", HOST, "service:db")
    await register(node, "evil", "evil.test", HOST, "_service_maintenance:db")
    await grant(node, rule("service", "db"))
    reply = await node.call("PUT", f"/v1/agent/service/maintenance/db?enable=true&token={SECRET}")
    assert 200 == reply.status
    health = await call(node, "GET", "/v1/agent/health/service/id/db")
    assert "maintenance" == json.loads(health.body)["AggregatedStatus"]


@pytest.mark.parametrize(
    ("node_rule", "named"), [("", []), (rule("node", "n1", "read"), ["1.test", "2.test"])]
)
@async_test(run)
async def test_conflict_names_only_addresses_that_the_token_may_read(node, *, node_rule, named):
    """As in the catalog, that takes read permission on the service and on its node."""
    await furnish(node)
    addresses = ["0.test", "1.test", "2.test"]
    for number, name in enumerate(("secret", "db", "db")):
        await register(node, name, addresses[number], f"10.2.2.{number}", "beat", "shared")
    await grant(node, rule("service", "db") + node_rule)
    for path in ("/v1/agent/service/deregister/shared", "/v1/agent/check/pass/beat"):
        response = await call(node, "PUT", path)
        assert 409 == response.status
        assert named == [address for address in addresses if address in response.body.decode()]


@async_test(run)
async def test_deregistration_leaves_another_service_with_the_same_id_and_address(node):
    """The catalog API can put both on different nodes. Only the one that the token may write is removed."""
    await furnish(node)
    await register(node, "db", "db.test", "10.9.9.9", "service:db")
    twin = Service("far", "db", "evil", address="db.test")
    await node.registry.write(Register("far", Node("far", "", "10.3.3.3"), twin))
    await grant(node, rule("service", "evil"))
    assert 200 == (await call(node, "PUT", "/v1/agent/service/deregister/db")).status
    assert ["n1"] == [host.node.name for host in node.registry.state.catalog.hosts_with_service("db")]


def checks_of(node, name):
    """The status of each check of a service."""
    checks = node.registry.state.catalog.hosts["n1"].checks.values()
    return [check.status for check in checks if check.service_name == name]


@pytest.mark.parametrize("service_id", ["app", "api"])
@pytest.mark.parametrize(
    ("address", "source", "status"),
    [("db.test", "10.9.9.9", 200), (HOST, "10.9.9.9", 403), ("db.test", HOST, 403)],
)
@async_test(run)
async def test_two_hosts_use_the_same_ids_with_tokens_for_their_own_services(
    node, *, service_id, address, source, status
):
    """As with two Consul agents. On one host, or at one address, the IDs stay protected."""
    await furnish(node)
    node.registry.on_leader_call(AGAIN_CALL, CheckDuty(node.registry, lambda: None).on_again)
    await register(node, "db", address, source, "health", "app")
    await grant(node, rule("service", "api"))
    body = {"ID": service_id, "Name": "api", "Check": {"CheckID": "health", "TTL": "1h"}}
    for path in (REGISTER, REGISTER, "/v1/agent/check/warn/health"):
        assert status == (await call(node, "PUT", path, body)).status
    assert (["warning"] if status == 200 else []) == checks_of(node, "api")
    await call(node, "PUT", f"/v1/agent/service/deregister/{service_id}")
    assert (["passing"], []) == (checks_of(node, "db"), checks_of(node, "api"))


@async_test(run)
async def test_the_permission_to_share_a_check_id_ends_when_the_addresses_become_equal(node):
    """The registration would then replace the other check."""
    await furnish(node)
    await register(node, "db", "db.test", "10.9.9.9", "health")
    await register(node, "api", "api.test", HOST, "other")
    guard, state = await grant(node, rule("service", "api")), node.registry.state
    command = Register("n1", checks=(Check("n1", "health", "health", service_id="api"),), moves=True)
    precondition = await guard._permit_write(command)
    assert holds(precondition, state.acl, state.core, 0)
    await register(node, "api", "db.test", HOST, "other")
    assert not holds(precondition, state.acl, state.core, 0)


@pytest.mark.parametrize(
    ("holder", "service_id", "status"),
    [("evil", "db", 200), ("evil", "db-1", 200), ("evil", "other", 403), ("db-backup", "db-backup", 403)],
)
@async_test(run)
async def test_a_service_takes_back_its_default_check_id(node, *, holder, service_id, status):
    """But only for an ID that begins with its name, and not from a service after which the check is named too."""
    await furnish(node)
    await register(node, holder, HOST, HOST, f"service:{service_id}", "x")
    await grant(node, rule("service", "db"))
    body = {"ID": service_id, "Name": "db", "Check": {"TTL": "1h"}}
    for path in (REGISTER, f"/v1/agent/check/warn/service:{service_id}"):
        assert status == (await call(node, "PUT", path, body)).status
    assert (["warning"] if status == 200 else []) == checks_of(node, "db")

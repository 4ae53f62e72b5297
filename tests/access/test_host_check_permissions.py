"""A host check may be stored on another member than the instances to which it applies."""

import pytest

from raftreg.model import Check, Node, Service
from raftreg.state.commands import Register
from raftreg.state.host_checks import as_host_check
from tests.access.populated_node import furnish, grant, rule
from tests.access.test_shared_ids import call
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.datacenters.test_stream import LIMITED, Origin, new_copy

ADDRESS = "192.0.2.7"
CHECK = Check("private", "_node_maintenance", "private name", notes="private notes", output="private output")
COMMANDS = (
    Register("public", Node("public", "", "10.0.0.1"), Service("public", "one", "orders", address=ADDRESS)),
    Register("private", Node("private", "", "10.0.0.2"), checks=(as_host_check(CHECK, ADDRESS),)),
)


async def drain(node):
    await furnish(node)
    for command in COMMANDS:
        await node.registry.write(command)


@pytest.mark.parametrize("path", ["health/service", "raftreg/explain", "agent/health/service/name"])
@async_test(run)
async def test_check_on_an_unreadable_member_shows_only_its_status(node, *, path):
    await drain(node)
    await grant(node, rule("node", "public") + rule("service", "orders"))
    reply = await call(node, "GET", f"/v1/{path}/orders")
    assert b"critical" in reply.body
    assert b"private" not in reply.body


def test_link_that_cannot_read_the_member_gets_only_the_status():
    origin = Origin()
    copy = new_copy()
    for command in COMMANDS:
        origin.apply(command)
        assert "private" not in repr(origin.send(copy, LIMITED))
    assert ["critical"] == [check.status for check in copy.state.catalog.host("public").checks_of("one")]


@pytest.mark.parametrize(
    ("nodes", "status"), [(["public"], 403), (["private"], 403), (["public", "private"], 200)]
)
@async_test(run)
async def test_maintenance_of_another_host_needs_write_on_all_its_nodes(node, *, nodes, status):
    await drain(node)
    await grant(node, "".join(rule("node", name) for name in ("n1", *nodes)))
    assert status == (await call(node, "PUT", f"/v1/raftreg/maintenance?enable=false&host={ADDRESS}")).status


@async_test(run)
async def test_service_cannot_block_a_hosts_maintenance_by_taking_its_id(node):
    await furnish(node)
    await grant(node, rule("service", "orders"))
    body = {"Name": "orders", "Check": {"CheckID": f"_node_maintenance~{ADDRESS}", "TTL": "1h"}}
    await call(node, "PUT", "/v1/agent/service/register", body)
    await grant(node, rule("node", "n1"))
    assert 200 == (await call(node, "PUT", f"/v1/raftreg/maintenance?enable=true&host={ADDRESS}")).status


@pytest.mark.parametrize("action", ["pass/disk", "deregister/disk", "register"])
@async_test(run)
async def test_service_cannot_change_the_check_of_its_host(node, *, action):
    await furnish(node)
    await grant(node, rule("node", "n1") + rule("service", "orders"))
    await call(node, "PUT", "/v1/agent/service/register", {"Name": "orders"})
    disk = {"Name": "disk", "TTL": "1h"}
    await call(node, "PUT", "/v1/agent/check/register?sender=host", disk)
    await grant(node, rule("service", "orders"))
    reply = await call(node, "PUT", f"/v1/agent/check/{action}", disk | {"ServiceID": "orders"})
    assert 403 == reply.status
    assert ["critical"] == [
        check.status for check in node.registry.state.catalog.host("n1").host_checks.values()
    ]

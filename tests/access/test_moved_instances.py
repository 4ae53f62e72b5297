"""The permissions for catalog writes that are redirected to a moved instance."""

import pytest

from raftreg.model import SERVER_SERVICE, Check, Node, Service
from raftreg.state.commands import Move, Register
from tests.access.populated_node import furnish, grant, rule
from tests.access.test_shared_ids import call
from tests.api.in_process import run
from tests.asynchronous import async_test

ADDRESS = "192.0.2.7"
NODE = {"Node": "lost", "Address": "lost", "SkipNodeUpdate": True}
CHECK = {"Node": "lost", "CheckID": "up", "Name": "up", "ServiceID": "one", "Status": "warning"}
IMPOSTOR = {"ID": "one", "Service": "other", "Address": ADDRESS}


async def move_instance(node):
    await furnish(node)
    for name in ("lost", "survivor"):
        member = Service(name, SERVER_SERVICE, SERVER_SERVICE)
        await node.registry.write(Register(name, Node(name, "", name), member))
    service = Service("lost", "one", "orders", address=ADDRESS)
    check = Check("lost", "up", "up", "passing", service_id="one")
    await node.registry.write(Register("lost", service=service, checks=(check,)))
    await node.registry.write(Move("lost", "survivor", ("one",)))
    return node.registry.state.catalog.host("survivor")


@pytest.mark.parametrize("permission", [("node", "lost"), ("node", "survivor"), ("service", "orders")])
@pytest.mark.parametrize("record", [{"ServiceID": "one"}, {"CheckID": "up"}])
@async_test(run)
async def test_token_can_still_deregister(node, *, permission, record):
    survivor = await move_instance(node)
    await grant(node, rule(*permission))
    assert 200 == (await call(node, "PUT", "/v1/catalog/deregister", {"Node": "lost", **record})).status
    assert "up" not in survivor.checks


@async_test(run)
async def test_token_of_the_service_can_still_update(node):
    survivor = await move_instance(node)
    await grant(node, rule("service", "orders"))
    body = {**NODE, "Service": {"ID": "one", "Service": "orders", "Address": ADDRESS}, "Check": CHECK}
    assert 200 == (await call(node, "PUT", "/v1/catalog/register", body)).status
    assert "warning" == survivor.checks["up"].status


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/catalog/deregister", {"Node": "lost", "ServiceID": "one"}),
        ("/v1/catalog/deregister", {"Node": "lost", "CheckID": "up"}),
        ("/v1/catalog/register", {**NODE, "Service": IMPOSTOR}),
        ("/v1/catalog/register", {**NODE, "Check": CHECK}),
        ("/v1/txn", [{"Service": {"Verb": "set", "Node": "lost", "Service": IMPOSTOR}}]),
        ("/v1/txn", [{"Service": {"Verb": "delete", "Node": "lost", "Service": IMPOSTOR}}]),
        ("/v1/txn", [{"Check": {"Verb": "set", "Check": CHECK}}]),
    ],
)
@async_test(run)
async def test_token_of_another_service_changes_nothing(node, *, path, body):
    await move_instance(node)
    await grant(node, rule("service", "other"))
    index = node.registry.state.index
    assert (409 if path == "/v1/txn" else 403) == (await call(node, "PUT", path, body)).status
    assert index == node.registry.state.index

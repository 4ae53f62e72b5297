"""The node and ID that a client holds keep working after its instance was moved."""

import pytest

from raftreg.model import Check, Probe
from raftreg.state.aliases import target_of
from raftreg.state.commands import Move, Register
from tests.api.trio import run
from tests.asynchronous import async_test

NAMESAKE = ("db", "10.0.0.10", 1)


async def register(trio, node, address, port=1, status="passing"):
    body = {
        "Node": node,
        "Address": "unused",
        "SkipNodeUpdate": True,
        "Service": {"ID": "db", "Service": "db", "Address": address, "Port": port},
        "Check": {"CheckID": "up", "Name": "up", "ServiceID": "db", "Status": status},
    }
    return await trio.ask("b", "PUT", "/v1/catalog/register", body)


async def move_beside_namesake(trio):
    await register(trio, "a", "10.0.0.10")
    await register(trio, "c", "10.0.0.11")
    assert 1 == (await trio.contexts["a"].registry.write(Move("c", "a", ("db",)))).value


async def statuses(trio):
    return {row["CheckID"]: row["Status"] for row in await trio.rows("/v1/health/checks/db")}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/catalog/deregister", {"Node": "C", "ServiceID": "db"}),
        ("/v1/txn", [{"Service": {"Verb": "delete", "Node": "c", "Service": {"ID": "db", "Service": "db"}}}]),
    ],
)
@async_test(run)
async def test_repeated_deregistration_removes_only_the_moved_instance(trio, *, path, body):
    await move_beside_namesake(trio)
    for _ in range(2):
        await trio.put("b", path, body)
        assert [NAMESAKE] == await trio.instances("db")


@async_test(run)
async def test_registration_updates_the_moved_instance_which_still_returns(trio):
    await move_beside_namesake(trio)
    await register(trio, "c", "10.0.0.11", port=2, status="warning")
    assert {"up": "passing", "up~10.0.0.11": "warning"} == await statuses(trio)
    assert 409 == (await register(trio, "c", "")).status
    await trio.contexts["a"].registry.write(Move("a", "c", ("db~10.0.0.11",), returns=True))
    assert [NAMESAKE, ("db", "10.0.0.11", 2)] == await trio.instances("db")


@async_test(run)
async def test_moved_check_is_updated_and_removed(trio):
    await move_beside_namesake(trio)
    check = {"Node": "c", "CheckID": "up", "Name": "up", "ServiceID": "db", "Status": "critical"}
    await trio.put("b", "/v1/txn", [{"Check": {"Verb": "set", "Check": check}}])
    assert {"up": "passing", "up~10.0.0.11": "critical"} == await statuses(trio)
    await trio.put("b", "/v1/catalog/deregister", {"Node": "c", "CheckID": "up"})
    assert {"up": "passing"} == await statuses(trio)


@async_test(run)
async def test_alias_follows_its_target(trio):
    await move_beside_namesake(trio)
    alias = Check("b", "x", "x", probe=Probe("alias", options={"AliasNode": "c", "AliasService": "db"}))
    target, _ = target_of(trio.contexts["a"].registry.state.catalog, alias)
    assert "10.0.0.11" == target.address


@async_test(run)
async def test_instance_that_lost_its_suffix_keeps_its_original_name(trio):
    for client in ("10.0.0.10", "10.0.0.11"):
        await trio.put("c", "/v1/agent/service/register", {"Name": "db", "Port": 1}, client=client)
    for target, service_id in (("a", "db"), ("b", "db~10.0.0.11")):
        await trio.contexts["a"].registry.write(Move("c", target, (service_id,)))
    await trio.put("b", "/v1/catalog/deregister", {"Node": "c", "ServiceID": "db~10.0.0.11"})
    assert [NAMESAKE] == await trio.instances("db")


@async_test(run)
async def test_failover_from_a_members_machine_leaves_no_orphan_check(trio):
    body = {"Name": "db", "Check": {"TTL": "1m"}}
    for node in ("a", "c"):
        await trio.put(node, "/v1/agent/service/register", body)
    await trio.put("a", "/v1/agent/service/register", body, client="10.0.0.3")
    assert {"service:db", "service:db~10.0.0.3"} == set(await statuses(trio))
    await trio.put("c", "/v1/agent/service/register", body)
    assert {"service:db"} == set(await statuses(trio))


@pytest.mark.parametrize("returns", [False, True])
@async_test(run)
async def test_registration_that_a_move_overtakes_leaves_no_duplicate(trio, *, monkeypatch, returns):
    await register(trio, "c", "10.0.0.11")
    registry = trio.contexts["b"].registry
    write = registry.write
    moves = [Move("c", "a", ("db",))]
    if returns:
        await write(moves.pop())
        moves.append(Move("a", "c", ("db",), returns=True))

    async def write_after_move(command, **options):
        if moves and isinstance(command, Register):
            await write(moves.pop())
        return await write(command, **options)

    monkeypatch.setattr(registry, "write", write_after_move)
    assert 200 == (await register(trio, "c", "10.0.0.11", port=2)).status
    assert not moves
    assert [("db", "10.0.0.11", 2)] == await trio.instances("db")

"""/v1/snapshot: saving and restoring the state."""

import asyncio

import pytest

from raftreg.api.endpoints.snapshot import CHUNK_BYTES, chunks_of
from raftreg.http.message import QueryString, Request
from raftreg.model import Check
from raftreg.model import Node as NodeRecord
from raftreg.state import State
from raftreg.state.commands import Deregister, KVSet, LevelRaise, Register
from raftreg.state.queries import NodeServices
from raftreg.versions import LEVEL_MAX
from tests.access.test_tables import close, guarded
from tests.api.in_process import NODE, Node, run
from tests.asynchronous import async_test, until
from tests.failures import safety_check
from tests.state.restores import index_of, restore_commands
from tests.state.test_restore import apply_all


async def save(node: Node, query: str = "") -> tuple[int, dict[str, str], bytes]:
    """GET /v1/snapshot, which has a binary body."""
    response = await node.answer(Request("GET", "/v1/snapshot", "/v1/snapshot", QueryString.parse(query)))
    return response.status, response.headers, b"".join(response.pieces or [response.body])


@pytest.mark.real_time
@async_test(run)
async def test_restore_brings_back_what_was_saved(node: Node) -> None:
    """Keys, services and configuration are those of the archive; what came later is gone; events stay."""
    await node.put("/v1/kv/a", b"before")
    await node.put("/v1/agent/service/register", {"Name": "web"})
    await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web"})
    status, headers, body = await save(node)
    assert (200, "application/x-gzip") == (status, headers["Content-Type"])
    assert int(headers["X-Consul-Index"]) > 1
    await node.put("/v1/kv/a", b"after")
    await node.put("/v1/kv/b", b"new")
    await node.put("/v1/agent/service/deregister/web")
    await node.call("DELETE", "/v1/config/service-defaults/web")
    await node.put("/v1/event/fire/e")
    index = int((await node.put("/v1/kv/c", b"last")).headers["X-Consul-Index"])
    reply = await node.put("/v1/snapshot", body)
    assert (200, "") == (reply.status, reply.text)
    assert "before" == (await node.get("/v1/kv/a?raw")).text
    assert 404 == (await node.get("/v1/kv/b")).status
    assert 1 == len(await node.rows("/v1/catalog/service/web"))
    assert 1 == len(await node.rows("/v1/config/"))
    assert 1 == len(await node.rows("/v1/event/list"))
    for target in (
        "/v1/kv/a",
        "/v1/kv/b",
        "/v1/catalog/service/web",
        "/v1/health/state/any",
        "/v1/config/",
    ):
        assert int((await node.get(target)).headers["X-Consul-Index"]) > index


@pytest.mark.real_time
@async_test(run)
async def test_restore_wakes_every_blocking_query(node: Node) -> None:
    await node.put("/v1/kv/a", b"1")
    _, _, body = await save(node)
    await node.put("/v1/kv/a", b"2")
    targets = ("/v1/kv/a", "/v1/kv/none", "/v1/kv/?keys", "/v1/catalog/nodes", "/v1/health/service/none")
    blocked = []
    for target in targets:
        index = (await node.get(target)).headers["X-Consul-Index"]
        joined = f"{target}{'&' if '?' in target else '?'}index={index}&wait=60s"
        blocked.append(asyncio.create_task(node.get(joined)))
    await asyncio.sleep(0.05)
    await node.put("/v1/snapshot", body)
    done, pending = await asyncio.wait(blocked, timeout=10)
    assert not pending
    assert len(targets) == len(done)


def test_node_reregisters_itself_after_restoring_a_foreign_snapshot() -> None:
    archives: list[bytes] = []

    async def other(node: Node) -> None:
        await node.call("PUT", "/v1/catalog/deregister", {"Node": "n1"})
        archives.append((await save(node))[2])

    async def scenario(node: Node) -> None:
        restoring = asyncio.create_task(node.put("/v1/snapshot", archives[0]))
        await until(lambda: node.registry.local(NodeServices("n1")).value is None)
        await node.register_itself()
        assert 200 == (await restoring).status
        assert ["serfHealth"] == [row["CheckID"] for row in await node.rows("/v1/health/node/n1")]

    run(other)
    run(scenario)


@pytest.mark.real_time
@async_test(run)
async def test_invalid_snapshots_change_nothing(node: Node) -> None:
    await node.put("/v1/kv/a", b"1")
    _, _, body = await save(node)
    before = node.registry.state.digest()
    for wrong in (b"", b"nope", body[:-20], body[: len(body) // 2]):
        reply = await node.put("/v1/snapshot", wrong)
        assert 500 == reply.status
        assert "snapshot" in reply.text
    assert before == node.registry.state.digest()
    assert 500 == (await node.put("/v1/snapshot?dc=x", body)).status
    assert 500 == (await save(node, "dc=x"))[0]
    assert 400 == (await save(node, "stale&consistent"))[0]


def test_dump_is_split_into_small_chunks_at_row_boundaries() -> None:
    state = State()
    apply_all(state, [KVSet(f"small/{number}", b"x" * 100) for number in range(3000)])
    apply_all(state, [KVSet(f"large/{number}", b"x" * 500_000) for number in range(3)])
    dump = b"".join(state.freeze_archive()())
    chunks = list(chunks_of([dump]))
    assert dump[1:] == b"".join(chunks)
    assert len(chunks) > 3
    assert all(len(chunk) < CHUNK_BYTES + 600_000 for chunk in chunks)
    assert state.index == index_of(dump) == state.check_archive([dump])


def test_catalog_chunks_hold_few_records() -> None:
    """They take longer to apply than keys."""
    state = State()
    node = NodeRecord("n", "", "10.0.0.1")
    checks = tuple(Check("n", f"c{number}", "") for number in range(1000))
    apply_all(state, [Register("n", node, checks=checks)])
    chunks = list(chunks_of(state.freeze_archive()()))
    assert 1000 / 150 < len(chunks)
    restored = State()
    apply_all(restored, list(restore_commands(b"\x01" + b"".join(chunks))))
    assert 1000 == len(restored.catalog.hosts["n"].checks)


@pytest.mark.real_time
@async_test(run)
async def test_the_later_of_two_concurrent_restores_wins(node: Node) -> None:
    bodies = []
    for value in (b"1", b"2"):
        for number in range(50):
            await node.put(f"/v1/kv/k{number}", value)
        bodies.append((await save(node))[2])
    replies = await asyncio.gather(*(node.put("/v1/snapshot", body) for body in bodies))
    assert {200} <= {reply.status for reply in replies} <= {200, 500}
    values = {(await node.get(f"/v1/kv/k{number}?raw")).text for number in range(50)}
    assert 1 == len(values)


@async_test(run)
async def test_a_restore_that_enables_acls_succeeds_without_a_token(node):
    """The request was authorized before its own write changed the rules."""
    await close(node)
    await node.registry.write(Deregister(NODE))  # so that the restored node waits for its own record
    body = (await save(node))[2]
    fresh = Node()
    await fresh.start()
    guarded(fresh)
    await fresh.registry.write(LevelRaise(LEVEL_MAX))
    restoring = asyncio.ensure_future(fresh.put("/v1/snapshot", body))
    with safety_check():
        await until(lambda: fresh.registry.state.acl.mode == "deny")
    await fresh.register_itself()
    assert 200 == (await restoring).status

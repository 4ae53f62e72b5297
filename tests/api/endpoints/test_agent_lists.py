"""Agent list responses are built in batches, yielding to the event loop."""

import asyncio
import json

import pytest

from raftreg.http.message import QueryString, Request, Response
from raftreg.model import Check, Service
from raftreg.runtime.event_loop import JobScheduler
from raftreg.state.commands import Register
from tests.api.in_process import NODE, Node, run
from tests.asynchronous import async_test

INSTANCES = 200
CRITICAL = "web-7"


async def register_many(node: Node) -> None:
    """Instances of one service with a check each, all passing but one."""
    for number in range(INSTANCES):
        service = Service(NODE, f"web-{number}", "web", port=number)
        status = "critical" if service.id == CRITICAL else "passing"
        check = Check(NODE, f"service:{service.id}", "alive", status, service_id=service.id)
        await node.registry.write(Register(NODE, service=service, checks=(check,)))


async def ask(node: Node, target: str) -> Response:
    """Return the handler's response."""
    path, _, query = target.partition("?")
    return await node.answer(Request("GET", path, path, QueryString.parse(query)))


@pytest.mark.parametrize(
    ("target", "status", "rows"),
    [
        ("/v1/agent/services", 200, INSTANCES),
        ("/v1/agent/services?filter=Port%3D%3D5", 200, 1),
        ("/v1/agent/checks", 200, INSTANCES),
        ("/v1/agent/checks?filter=Status%3D%3Dcritical", 200, 1),
        ("/v1/agent/health/service/name/web", 503, INSTANCES),
    ],
)
@async_test(run)
async def test_long_lists_are_built_in_batches(node: Node, *, target: str, status: int, rows: int) -> None:
    await register_many(node)
    response = await ask(node, target)
    assert response.large is not None
    made = json.loads(b"".join(await response.large.complete(JobScheduler(), compressed=False)))
    assert (status, rows) == (response.status, len(made))


def test_health_by_name_yields_between_batches_of_instances(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftreg.api.endpoints.agent.health._INSTANCES_AT_ONCE", INSTANCES // 4)

    async def scenario(node: Node) -> None:
        await register_many(node)
        asking = asyncio.create_task(ask(node, "/v1/agent/health/service/name/web?format=text"))
        turns = 0
        while not asking.done():
            turns += 1
            await asyncio.sleep(0)
        assert b"critical" == (await asking).body
        assert turns > 3

    run(scenario)


@pytest.mark.parametrize("target", ["id/web", "name/web", "id/web?format=text", "name/web?format=text"])
@async_test(run)
async def test_health_status_is_also_in_a_header(node: Node, *, target: str) -> None:
    """Some clients do not read the body of an error response."""
    absent = (await node.get(f"/v1/agent/health/service/{target}")).headers["X-Consul-Reason"]
    assert "web not found" in absent.replace("Not Found", "not found")
    await node.put("/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "30s"}})
    for status, word in {"pass": "passing", "warn": "warning", "fail": "critical"}.items():
        await node.put(f"/v1/agent/check/{status}/service:web")
        reply = await node.get(f"/v1/agent/health/service/{target}")
        assert word == reply.headers["X-Consul-Reason"]

"""Registering a check again through /v1/agent/check/register."""

from typing import Any

import pytest

from raftreg.state.commands import CheckUpdate
from tests.api.trio import Trio, run
from tests.asynchronous import async_test

CHECK = "/v1/agent/check/register"
TCP = {"TCP": "10.1.1.1:80", "Interval": "10s"}
HTTP = {"HTTP": "http://10.1.1.1/", "Interval": "10s", "Header": {"X": ["1"]}}
TTL = {"TTL": "30s"}


@pytest.mark.parametrize("service_id", ["web", ""])
@pytest.mark.parametrize(
    ("first", "change", "status"),
    [
        (TCP, {}, "passing"),
        (HTTP, {}, "passing"),
        (TTL, {}, "passing"),
        (TCP | {"Status": "critical"}, {"Notes": "new"}, "passing"),
        (TCP, {"TCP": "10.1.1.1:81"}, "critical"),
        (TTL | {"Status": "critical"}, {}, "passing"),
        (TTL, {"Status": "warning"}, "warning"),
    ],
    ids=str,
)
@async_test(run)
async def test_unchanged_check_keeps_its_status_and_sessions(
    trio: Trio, *, service_id: str, first: dict[str, Any], change: dict[str, Any], status: str
) -> None:
    await trio.put("a", "/v1/agent/service/register", {"Name": "web", "Address": "10.1.1.1"})
    check = {"Name": "alive", "ServiceID": service_id, **first}
    await trio.put("a", CHECK, check)
    await trio.contexts["a"].registry.write(CheckUpdate("a", "alive", "passing", ""))
    await trio.put("a", "/v1/session/create", {"Checks": ["alive"]})

    await trio.put("b" if service_id else "a", CHECK, check | change)

    statuses = {row["CheckID"]: row["Status"] for row in await trio.rows("/v1/health/node/a")}
    assert status == statuses["alive"]
    assert (status != "critical") == bool(await trio.rows("/v1/session/list"))

"""A change of one instance does not encode the other instances of its service again."""

import json

import pytest

from raftreg.api.endpoints import health
from raftreg.model import Check, Node, Service
from raftreg.registry import Encodings, read_cache
from raftreg.state.commands import CheckUpdate, Deregister, Register
from tests.api.local_api import run
from tests.asynchronous import async_test

COUNT = 10


def instance(number, address="10.0.0.1", **fields):
    node, name = f"n{number // 2}", f"web-{number}"
    check = Check(node, name, name, "passing", service_id=name)
    return Register(node, Node(node, "", address), Service(node, name, "web", **fields), (check,))


@pytest.fixture
def encoded(monkeypatch):
    """The IDs of the instances that were encoded."""
    ids, encode = [], health.health_json
    monkeypatch.setattr(health, "health_json", lambda *given: ids.append(given[1].id) or encode(*given))
    return ids


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (instance(3, port=81), ["web-3"]),
        (instance(3, tags=("new",)), ["web-3"]),
        (instance(3, "10.0.0.2"), ["web-2", "web-3"]),
        (instance(COUNT), [f"web-{COUNT}"]),
        (CheckUpdate("n1", "web-3", "critical", "not UTF-8: \udcff"), ["web-3"]),
        (Register("n1", checks=(Check("n1", "disk", "disk", "warning"),)), ["web-2", "web-3"]),
        (Deregister("n1", service_id="web-3"), []),
    ],
)
@async_test(run)
async def test_only_changed_instances_are_encoded_again(api, *, encoded, change, expected):
    for number in range(COUNT):
        await api.registry.write(instance(number))
    await api.get("/v1/health/service/web")
    encoded.clear()
    await api.registry.write(change)
    targets = [f"/v1/health/service/web?{query}" for query in ("", "passing", "pretty", "tag=new")]
    bodies = [(await api.call("GET", target)).body for target in targets]
    assert expected == encoded
    # With a filter, each instance is encoded from its records.
    assert bodies == [(await api.call("GET", f"{target}&filter=Service.Port!=1")).body for target in targets]
    assert json.loads(bodies[0])


def test_unused_rows_are_not_passed_on_and_only_new_ones_count_as_memory():
    charges = []
    first, second, third = (Encodings(charges.append) for _ in range(3))
    assert [b"a", b"b"] == [first.row(name, name, str.encode) for name in "ab"]
    second.inherit(first)
    assert (b"a", 2) == (second.row("a", "a", str.encode), len(charges))
    third.inherit(second)
    assert (b"b", 3) == (third.row("b", "b", str.encode), len(charges))


@async_test(run)
async def test_rows_leave_room_in_the_cache_for_the_body_of_a_large_service(api, *, encoded, monkeypatch):
    monkeypatch.setattr(read_cache, "_ENCODED_MAX", 48_000)
    monkeypatch.setattr(read_cache, "_ROWS_BYTES_MAX", 12_000)
    for number in range(COUNT):
        await api.registry.write(instance(number, meta={"text": "x" * 2000}))
    first, second = [(await api.call("GET", "/v1/health/service/web")).body for _ in range(2)]
    assert first == second
    assert 24_000 < len(first) < 32_000
    assert len(encoded) == COUNT

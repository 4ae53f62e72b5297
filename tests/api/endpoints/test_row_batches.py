"""Long lists of the catalog reuse the encoded and compressed rows that a change leaves alone."""

import gzip
import json
import random

import pytest

from raftreg.api import row_batches
from raftreg.api.endpoints import health
from raftreg.http import encoded_rows, large_json
from raftreg.model import Check, Node, Service
from raftreg.registry import read_cache
from raftreg.runtime.event_loop import JobScheduler
from raftreg.state.commands import CheckUpdate, Deregister, Register
from tests.api.local_api import run
from tests.asynchronous import async_test

COUNT = 200
BATCH_ROWS_MAX = 8
CHECKS = "/v1/health/state/any"


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    """Make 200 instances behave like a very large catalog."""
    monkeypatch.setattr(row_batches, "_BATCH_ROWS_MEAN", 2)
    monkeypatch.setattr(row_batches, "_BATCH_ROWS_MAX", BATCH_ROWS_MAX)
    monkeypatch.setattr(large_json, "_AT_ONCE_BYTES", 0)
    monkeypatch.setattr(encoded_rows, "_PARTS_PER_CHUNK", 16)


def instance(number, node=None, tag="a"):
    node = node or f"n{number}"
    name = f"app-{number}"
    check = Check(node, name, name, "passing", service_id=name)
    return Register(
        node, Node(node, "", "10.0.0.1", meta={"tag": tag}), Service(node, name, name, (tag,)), (check,)
    )


async def body_of(api, target, *, compressed=False):
    response = await api.call("GET", target)
    assert 200 == response.status
    if response.large is None:
        return response.body
    body = b"".join(await response.large.complete(JobScheduler(), compressed=compressed))
    return gzip.decompress(body) if compressed else body


def count_calls(monkeypatch, module, name):
    calls = []
    function = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *given: calls.append(given) or function(*given))
    return calls


@pytest.mark.parametrize("target", [CHECKS, "/v1/catalog/services", "/v1/catalog/nodes"])
@async_test(run)
async def test_responses_equal_those_that_are_encoded_row_by_row(api, *, target):
    chance = random.Random(1)
    for number in range(COUNT):
        await api.registry.write(instance(number))
    for step in range(12):
        number = chance.randrange(COUNT)
        await api.registry.write(instance(number, tag=f"t{step}"))
        change = chance.choice(
            [
                CheckUpdate(f"n{number}", f"app-{number}", "critical", "not UTF-8: \udcff"),
                Deregister(f"n{number}"),
                instance(COUNT + step),
            ]
        )
        await api.registry.write(change)
        body = await body_of(api, target)
        assert body == await body_of(api, target, compressed=True)
        assert json.loads(await body_of(api, f"{target}?pretty")) == json.loads(body)


@async_test(run)
async def test_a_change_encodes_and_compresses_few_rows_of_a_large_node(api, *, monkeypatch):
    for number in range(COUNT):
        await api.registry.write(instance(number, node="n1"))
    await body_of(api, CHECKS, compressed=True)
    encoded = count_calls(monkeypatch, health, "check_json")
    compressed = count_calls(monkeypatch, encoded_rows, "_deflate")
    await api.registry.write(CheckUpdate("n1", "app-100", "critical", ""))
    assert b"critical" in await body_of(api, CHECKS, compressed=True)
    assert 1 <= len(encoded) <= BATCH_ROWS_MAX
    assert 4 == len(compressed), "the batch, the comma and the two brackets"


@async_test(run)
async def test_an_inserted_row_does_not_shift_the_later_batches(api, *, monkeypatch):
    for number in range(1, COUNT):
        await api.registry.write(instance(number, node="n1"))
    await body_of(api, CHECKS)
    encoded = count_calls(monkeypatch, health, "check_json")
    await api.registry.write(instance(0, node="n1"))
    await body_of(api, CHECKS)
    assert len(encoded) < COUNT / 4


@async_test(run)
async def test_replaced_bodies_do_not_fill_the_cache(api, *, monkeypatch):
    for number in range(COUNT):
        await api.registry.write(instance(number))
    size = len(await body_of(api, CHECKS))
    monkeypatch.setattr(read_cache, "_ENCODED_MAX", 6 * size)
    encoded = count_calls(monkeypatch, health, "check_json")
    for number in range(10):
        await api.registry.write(CheckUpdate(f"n{number}", f"app-{number}", "critical", ""))
        await body_of(api, CHECKS)
    assert len(encoded) <= 10 * BATCH_ROWS_MAX

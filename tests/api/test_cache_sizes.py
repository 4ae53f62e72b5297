"""Clients that send many different long names, parameters or filters cannot fill a node's memory through its caches."""

import gc
import tracemalloc
from collections.abc import Awaitable, Callable

import pytest

from raftreg.api.filter import subsets
from raftreg.dns.records import packed
from raftreg.model.acl_rules import PermissionSet, stored_rules
from raftreg.registry import read_cache
from raftreg.runtime.lru_cache import bounded_cache
from tests.api.in_process import Node, run

LONG, COUNT = "a" * 60_000, 100
RIGHTS = PermissionSet(frozenset(), allows=True)
REQUESTS: dict[str, Callable[[Node, int], Awaitable[object]]] = {
    "parameter": lambda node, n: node.get(f"/v1/kv/a?x={n}{LONG}"),
    "cached name": lambda node, n: node.get(f"/v1/health/service/{n}{LONG}?cached"),
    "tag": lambda node, n: node.get(f"/v1/health/service/web?tag={n}{LONG}"),
    "transaction": lambda node, n: node.put("/v1/txn", [{"KV": {"Verb": "get", "Key": f"{n}{LONG}"}}]),
}
CALLS: dict[str, Callable[[str], object]] = {
    "permission": lambda text: RIGHTS.level("key", text),
    "policy": lambda text: stored_rules(f"# {text}"),
    "subset": lambda text: subsets.filter_error(f"( {text}"),
    "address": packed,
}


def _retained() -> int:
    gc.collect()
    size = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    return size


@pytest.mark.parametrize("name", REQUESTS)
def test_long_requests_are_not_retained(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is written meanwhile, which would clear the cached results."""
    monkeypatch.setattr(read_cache, "_ENCODED_MAX", 1 << 20)

    async def scenario(node: Node) -> None:
        tracemalloc.start()
        for number in range(COUNT):
            await REQUESTS[name](node, number)
        assert _retained() < COUNT * len(LONG) / 2

    run(scenario)


@pytest.mark.parametrize("name", CALLS)
def test_long_arguments_are_not_retained(name: str) -> None:
    """These caches have room for more entries than the test adds."""
    tracemalloc.start()
    for number in range(2 * COUNT):
        CALLS[name](f"{number}{LONG}")
    assert _retained() < COUNT * len(LONG)


def test_small_entries_and_the_latest_large_one_stay_cached() -> None:
    """Only large entries count against the weight."""
    cached = bounded_cache(100, 1000, len)(str.upper)
    for text in ("a" * 2000, "a" * 2000, "b" * 2000, *(str(n) * 100 for n in range(20)), "b" * 2000):
        assert text.upper() == cached(text)
    assert (1, 21) == (cached.cache_info().hits, cached.cache_info().currsize)

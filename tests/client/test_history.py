"""History, rollback, and settings that follow a rollout."""

import json
import pickle
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from raftreg.client import AsyncClient, Client, Conflict, Refused, RolledBack, StaleRollback
from tests.e2e.cluster import request, wait_until

pytestmark = pytest.mark.quick


@pytest.fixture
def kv(node):
    node.put("/v1/raftreg/kv/rules/versions/", {"Format": "json"})
    with Client(node.address) as registry:
        yield registry.kv


def test_history_has_every_kind_of_write_with_its_reason(kv):
    first = kv.put("versions/a", "1", flags=7, why="第一 100%")
    kv.update("versions/a", lambda old: old + b"0", why="times ten")
    kv.delete("versions/a", why="unused")
    result = kv.rollback("versions/a", why="still used")
    history = kv.history("versions/a")
    assert [
        ("rollback", "10", False, "still used"),
        ("delete", "", True, "unused"),
        ("set", "10", False, "times ten"),
        ("set", "1", False, "第一 100%"),
    ] == [(one.kind, one.text, one.deleted, one.why) for one in history]
    assert RolledBack(history[0].index, ("versions/a",)) == result
    assert (first, 7, "127.0.0.1") == (history[-1].index, history[-1].flags, history[-1].source)
    assert abs((datetime.now(UTC) - history[0].time).total_seconds()) < 600
    assert () == kv.history("no-rule")


def test_an_invalid_value_is_rejected_with_the_reason(kv):
    with pytest.raises(Refused, match='invalid value for key "versions/bad": line 1'):
        kv.put("versions/bad", "{")


def test_a_prefix_is_rolled_back_to_an_index_or_a_time(kv, node):
    first = kv.put("versions/b/x", "1")
    kv.put("versions/b/y", "2")
    assert ("versions/b/y",) == kv.rollback("versions/b/", to=first).keys
    assert ["versions/b/x"] == [entry.key for entry in kv.list("versions/b/")]
    assert () == kv.rollback("versions/b/", to=kv.history("versions/b/y")[0].time).keys
    kv.put("versions/b/x", "3")
    request(node.port, "DELETE", "/v1/raftreg/kv/history/versions/b/x")
    with pytest.raises(Refused, match="410"):
        kv.rollback("versions/b/", to=first)
    assert ("versions/b/x",) == kv.rollback("versions/b/", to=first, skip_missing=True).skipped


def test_undo_raises_a_conflict_if_a_key_has_changed_since(kv):
    _, second, _ = (kv.put("versions/c/x", value) for value in "123")
    with pytest.raises(Conflict, match=f"versions/c/x changed after index {second}") as raised:
        kv.rollback("versions/c/", undo=second)
    assert isinstance(raised.value, StaleRollback)
    assert ("versions/c/x",) == pickle.loads(pickle.dumps(raised.value)).keys
    kv.rollback("versions/c/", undo=second, force=True)
    assert "1" == kv.get("versions/c/x").text


def test_a_retried_rollback_does_not_undo_itself(kv, node):
    """After a failover the client repeats the request, when the previous version is already another one."""
    kv.put("versions/d", "1")
    kv.put("versions/d", "2")
    body, headers = b'{"Key": "versions/d"}', {"Idempotency-Key": "ab" * 16}
    first, second = (request(node.port, "POST", "/v1/raftreg/kv/rollback", body, **headers) for _ in "12")
    assert first.json() == second.json()
    assert ["1", "2", "1"] == [one.text for one in kv.history("versions/d")]


async def test_the_asynchronous_client_rolls_back(kv, node):
    async with AsyncClient(node.address) as registry:
        await registry.kv.put("versions/e", "1")
        await registry.kv.put("versions/e", "2")
        await registry.kv.rollback("versions/e")
        assert ["1", "2", "1"] == [one.text for one in await registry.kv.history("versions/e")]


@dataclass(frozen=True)
class Limits:
    requests: int = 10


def test_settings_follow_a_rollout_only_at_its_instances(kv, node, tmp_path):
    def post(path, body):
        return request(node.port, "POST", f"/v1/raftreg/kv/{path}", json.dumps(body).encode()).json()

    def start(value):
        changes = [{"Key": "versions/limits/requests", "Value": value}]
        return post("rollouts", {"Service": "staged", "Changes": changes, "Instances": ["staged-1"]})["ID"]

    def expect(*values):
        wait_until("the settings", lambda: values == tuple(one.value.requests for one in settings), 10)

    node.register("staged", 1)
    node.register("staged", 2)
    kv.put("versions/limits/requests", "20")
    with Client(node.address, cache_dir=tmp_path) as registry:
        settings = [
            registry.config("versions/limits/", Limits, instance=one)
            for one in ("staged-1", "staged-2", None)
        ]
        rollout = start("30")
        expect(30, 20, 20)
        # Each of the three watches stores its result, its valid values and its cluster's ID.
        wait_until("the cache file", lambda: len(list(tmp_path.glob("*.json"))) == 9, 10)
        post(f"rollouts/{rollout}/abort", {})
        expect(20, 20, 20)
        post(f"rollouts/{start('40')}/promote", {})
        expect(40, 40, 40)

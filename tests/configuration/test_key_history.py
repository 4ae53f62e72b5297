"""Histories, point-in-time reads and rollbacks."""

import asyncio
import random
import re

import pytest

from raftreg.state import State
from raftreg.state.commands import KVSet, LevelRaise, WriteRequest
from raftreg.state.tables import size_of
from tests.asynchronous import async_test, until
from tests.configuration.center import run
from tests.state.restores import restore_commands


async def roll_back(center, **body):
    reply = await center.call("POST", "rollback", body)
    return reply.json["Keys"] if reply.status == 200 else reply.status


def preload(center, count):
    """Store keys on all nodes without the Raft log, which is faster."""
    for context in center.contexts.values():
        for number in range(count):
            context.registry.state.apply(
                WriteRequest(b"%d" % number, 2**40, KVSet(f"app/{number:05}", b"old"))
            )


@async_test(run)
async def test_a_version_names_its_author(center):
    await center.rule()
    index = await center.set("app/a?flags=7", b"1", X_Raftreg_Who="%E6%9D%8E", X_Raftreg_Why="a%20b+c")
    (version,) = await center.history("app/a")
    assert re.fullmatch(r"[\d-]{10}T[\d:]{8}\.\d{3}Z", version.pop("Time"))
    author = {"Who": "李", "AccessorID": "", "Why": "a b+c", "From": "192.0.2.9"}
    assert {"Index": index, "Kind": "set", **author, "Flags": 7, "Deleted": False, "Value": "MQ=="} == version
    for headers in ({"X_Raftreg_Who": "x" * 65}, {"X_Raftreg_Why": "x" * 257}, {"X_Raftreg_Why": "%ff"}):
        assert 400 == (await center.call("PUT", "/v1/kv/app/a", b"2", **headers)).status


@async_test(run)
async def test_values_come_back_byte_for_byte_including_the_one_before_the_rule(center):
    values = [b"before", "配置".encode(), b"a\r\nb", b"", bytes(range(256))]
    await center.set("app/%ff", values[0])
    assert 404 == (await center.call("GET", "history/app/%ff")).status
    await center.rule()
    assert values[:1] == await center.versions("app/%ff")
    for value in values[1:]:
        await center.set("app/%ff", value)
    await center.ok("DELETE", "/v1/kv/app/%ff")
    assert [None, *reversed(values)] == await center.versions("app/%ff")


@pytest.mark.parametrize(
    ("history", "size", "kept"), [(10, 1, 11), (0, 1, 1), (10, 100_000, 3), (10, 300_000, 2)]
)
@async_test(run)
async def test_versions_are_limited_in_number_and_size(center, *, history, size, kept):
    await center.rule(History=history)
    for number in range(40):
        await center.set("app/a", bytes([number]) * size)
    assert kept == len(center.state.kv_history.get(b"app/a").versions)


@async_test(run)
async def test_a_key_that_was_only_ever_held_gets_no_versions(center):
    await center.rule()
    await center.set("app/known", b"plain")
    session = await center.session(Behavior="delete")
    for key in ("lock", "known"):
        await center.set(f"app/{key}?acquire={session}", b"1")
        await center.set(f"app/{key}", b"2")
    await center.set(f"app/lock?acquire={session}", b"3")
    assert 404 == (await center.call("GET", "history/app/lock")).status
    assert [b"2", b"1", b"plain"] == await center.versions("app/known")
    await center.ok("PUT", f"/v1/session/destroy/{session}")
    assert 404 == (await center.call("GET", "history/app/lock")).status
    assert [None, b"2", b"1", b"plain"] == await center.versions("app/known")


@async_test(run)
async def test_a_purge_keeps_only_the_current_version(center):
    await center.rule()
    for key in ("app/a", "app/b"):
        await center.set(key, b"secret")
    await center.set("app/a", b"public")
    await center.ok("DELETE", "/v1/kv/app/b")
    for key, left in (("app/a", b"public"), ("app/b", None)):
        await center.ok("DELETE", f"history/{key}")
        assert [left] == await center.versions(key)
    assert b"secret" not in center.state.dump()


@async_test(run)
async def test_removing_a_rule_removes_only_its_histories(center):
    for prefix in ("app/", "app/m/"):
        await center.rule(prefix)
    for key in ("app/a", "app/m/a", "app/m/gone", "app/z", "app/gone"):
        await center.set(key, b"1")
    await center.txn(("delete", "app/gone", b""), ("delete", "app/m/gone", b""))
    await center.ok("DELETE", "rules/app/")
    table = center.state.kv_history
    assert ([b"app/m/a"], [b"app/m/gone"]) == (list(table.live.under(b"").names), list(table.deleted))


@async_test(run)
async def test_a_recursive_delete_keeps_the_histories_of_the_last_4096_keys(center):
    preload(center, 5000)
    await center.rule()
    before = await center.set("app/00000", b"new")
    await center.ok("DELETE", "/v1/kv/?recurse")
    assert (0, 4096) == (len(center.state.kv_history.live), len(center.state.kv_history.deleted))
    assert [None, b"old"] == await center.versions("app/04999")
    assert 410 == (await center.call("GET", f"value/app/00000?at={before}")).status
    assert 410 == await roll_back(center, Prefix="app/00", To=before)
    assert 413 == await roll_back(center, Prefix="app/0", Undo=before + 1)
    assert 1000 == len(await roll_back(center, Prefix="app/04", To=before))


@async_test(run)
async def test_reads_at_an_index_or_a_time(center):
    await center.rule(History=2)
    indexes = []
    for value in b"1234":
        await asyncio.sleep(0.003)
        indexes.append(await center.set("app/a", bytes([value])))
    await center.set("app/b", b"new")
    time = (await center.history("app/a"))[1]["Time"]
    for at in (indexes[2], time, time.replace("Z", "+00:00")):
        assert "3" == (await center.ok("GET", f"value/app/a?raw&at={at}")).text
        assert {"app/a": b"3"} == await center.values(f"at={at}")
        assert 404 == (await center.call("GET", f"value/app/b?at={at}")).status
    for target in (
        f"app/a?at={indexes[0]}",
        f"app/?recurse&at={indexes[0]}",
        "app/a?at=2001-01-01T00:00:00Z",
    ):
        reply = await center.call("GET", f"value/{target}")
        assert (410, indexes[1]) == (reply.status, reply.json["Oldest"]["Index"])
    for query in ("at=yesterday", "at=", "at=2030-01-01T00:00:00", "at=1&instance=a"):
        assert 400 == (await center.call("GET", f"value/app/a?{query}")).status


@async_test(run)
async def test_a_key_goes_back_to_its_previous_version_and_wakes_a_watcher(center):
    await center.set("app/a?flags=3", b"first")
    await center.rule()
    assert 404 == await roll_back(center, Key="app/a")
    index = await center.set("app/a", b"second")
    watcher = asyncio.create_task(center.ok("GET", f"/v1/kv/app/a?raw&index={index}"))
    await asyncio.sleep(0.01)
    replies = [
        await center.ok("POST", "rollback", {"Key": "app/a", "Why": "typo"}, Idempotency_Key="k")
        for _ in range(2)
    ]
    assert [{"Index": index + 1, "Keys": ["app/a"], "AbortedRollouts": []}] * 2 == [
        reply.json for reply in replies
    ]
    assert "first" == (await watcher).text
    newest, *earlier = await center.history("app/a")
    assert ("rollback", "typo", 3, 2) == (newest["Kind"], newest["Why"], newest["Flags"], len(earlier))


@async_test(run)
async def test_undo_reverts_one_transaction_unless_a_key_was_written_since(center):
    await center.rule(History=2)
    for key in "abc":
        await center.set(f"app/{key}", b"1")
    reply = await center.txn(("set", "app/a", b"2"), ("delete", "app/b", b""), ("set", "app/new", b"2"))
    index = int(reply.headers["X-Consul-Index"])
    for key in "ac":
        await center.set(f"app/{key}", b"3")
    reply = await center.call("POST", "rollback", {"Prefix": "app/", "Undo": index})
    assert (409, {"Stale": ["app/a"]}) == (reply.status, reply.json)
    assert ["app/a", "app/b", "app/new"] == await roll_back(center, Prefix="app/", Undo=index, Force=True)
    assert {"app/a": b"1", "app/b": b"1", "app/c": b"3"} == await center.values()
    assert 404 == await roll_back(center, Prefix="app/", Undo=10**6)


@async_test(run)
async def test_undo_is_not_applied_in_part_if_a_history_has_lost_the_change(center):
    await center.rule(History=1)
    index = int((await center.txn(("set", "app/a", b"1"), ("set", "app/b", b"1"))).headers["X-Consul-Index"])
    for value in (b"2", b"3"):
        await center.set("app/b", value)
    assert 410 == await roll_back(center, Prefix="app/", Undo=index)


@async_test(run)
async def test_a_write_while_the_rollback_is_prepared_makes_it_stale(center):
    await center.rule()
    for value in (b"1", b"2"):
        await center.set("app/a", value)
    center.cluster.faults.append("hang")
    rollback = asyncio.create_task(center.call("POST", "rollback", {"Key": "app/a", "Force": True}))
    await until(lambda: not center.cluster.faults)
    await center.set("app/a", b"3", node="a")
    center.cluster.released.set()
    assert (409, {"Stale": ["app/a"]}) == ((await rollback).status, rollback.result().json)


@async_test(run)
async def test_a_rollback_is_validated_unless_forced(center):
    await center.set("app/a", b"{")
    await center.rule(Format="json")
    await center.set("app/a", b"{}")
    assert 400 == await roll_back(center, Key="app/a")
    assert ["app/a"] == await roll_back(center, Key="app/a", Force=True)
    for body in ({}, {"Prefix": "app/"}, {"Key": "app/a", "Undo": 1}, {"Key": "app/a", "To": -1}):
        assert 400 == await roll_back(center, **body)
    assert 404 == await roll_back(center, Key="other", To=1)


@pytest.mark.parametrize("seed", range(4))
@async_test(run)
async def test_every_earlier_state_can_be_read_and_restored(center, *, seed):
    chance, keys = random.Random(seed), ["app/a", "app/b", "app/c/1", "app/c/2"]
    await center.set("app/a", b"before the rule")
    await center.rule(History=100)
    states = {center.state.index: await center.values()}
    for number in range(60):
        if chance.random() < 0.2:
            index = chance.choice(list(states))
            assert isinstance(await roll_back(center, Prefix="app/", To=index), list)
            assert states[index] == await center.values()
        else:
            verbs = chance.choices(("set", "delete", "delete-tree"), (6, 2, 1), k=chance.randint(1, 4))
            ends = {"set": None, "delete": None, "delete-tree": chance.choice((0, 5))}
            steps = [(verb, chance.choice(keys)[: ends[verb]], b"%d" % number) for verb in verbs]
            assert 200 == (await center.txn(*steps)).status
        states[center.state.index] = await center.values()
    assert states == {index: await center.values(f"at={index}") for index in states}


@async_test(run)
async def test_backups_include_rules_and_histories(center):
    await center.rule(Format="json")
    first = await center.set("app/a", b"1")
    await center.set("app/a", b"2")
    # Later rules must not shorten the history of the prefix.
    await center.rule("other/")
    await center.rule("app/inner/")
    history, backup = await center.history("app/a"), b"".join(center.state.freeze_archive()())
    await center.ok("DELETE", "rules/app/")
    for command in restore_commands(backup, chunk_size=len(backup)):
        await center.contexts["a"].registry.write(command)
    assert history == await center.history("app/a")
    assert 400 == (await center.call("PUT", "/v1/kv/app/a", b"{")).status
    assert ["app/a"] == await roll_back(center, Prefix="app/", To=first)
    older = State()
    older.apply(WriteRequest(b"", 1, LevelRaise(6)))
    with pytest.raises(ValueError, match="feature level 7"):
        older.check_archive([backup])


@async_test(run)
async def test_histories_count_towards_the_quota(center):
    await center.rule()
    await center.set("app/a", bytes(10_000))
    center.contexts["b"].registry.quota.configure(size_of(center.state) + 25_000)
    statuses = [(await center.call("PUT", "/v1/kv/app/a", bytes([n]) * 10_000)).status for n in (1, 2, 3)]
    assert [200, 200, 507] == statuses
    await center.ok("DELETE", "history/app/a")
    await center.set("app/a", bytes(10_000))


@async_test(run)
async def test_only_a_deletion_has_a_null_value(center):
    await center.rule()
    await center.set("app/a", b"")
    await center.ok("DELETE", "/v1/kv/app/a")
    assert [None, ""] == [version["Value"] for version in await center.history("app/a")]


@async_test(run)
async def test_a_rollback_of_a_held_key_does_not_skip_the_last_version(center):
    await center.rule()
    await center.set("app/a", b"1")
    await center.set("app/a", b"2")
    await center.set(f"app/a?acquire={await center.session()}", b"3")
    await roll_back(center, Key="app/a")
    assert {"app/a": b"2"} == await center.values()


@async_test(run)
async def test_keys_is_rejected_with_at_or_instance(center):
    for query in ("at=1", "instance=web-1"):
        assert 400 == (await center.call("GET", f"value/app/?keys&{query}")).status


@async_test(run)
async def test_a_recursive_delete_displaces_histories_of_its_own_rule_first(center):
    preload(center, 4400)
    await center.rule()
    await center.rule("old/", History=1)
    for key, value in (("old/a", b"1"), ("old/b", b"1"), ("old/b", b"2")):
        index = await center.set(key, value)
    await center.ok("DELETE", "/v1/kv/old/?recurse")
    await center.ok("DELETE", "/v1/kv/app/?recurse")
    for verb in ("set", "delete"):
        for batch in range(3):
            await center.txn(*[(verb, f"app/new/{batch}-{n}", b"") for n in range(100)])
    assert [None, b"2"] == await center.versions("old/b")
    assert 404 == (await center.call("GET", "history/app/00304")).status
    assert ["old/a", "old/b"] == await roll_back(center, Prefix="old/", To=index)

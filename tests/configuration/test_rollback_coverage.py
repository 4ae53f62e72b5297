"""A rollback restores every key or names it, whatever was deleted, locked, evicted or restored in between."""

import random
from base64 import b64encode

import pytest

from raftreg.api.schema.event_stream import EventFilter, EventView
from raftreg.model.keys import LOCK_FLAG
from raftreg.registry.compaction import Compaction
from raftreg.state import State
from raftreg.state.commands import KVSet, LevelRaise, WriteRequest
from raftreg.state.compaction import Compact
from raftreg.state.configuration import history as kv_history
from raftreg.state.configuration import history_gaps
from raftreg.state.configuration.history_gaps import GAPS_MAX, gap_of, with_gaps
from raftreg.state.configuration.ruled_writes import RuledWrite
from raftreg.state.configuration.rules import Author, KeyRule, RuleSet
from raftreg.state.tables import size_of
from tests.asynchronous import async_test
from tests.configuration.center import run
from tests.configuration.test_key_history import roll_back
from tests.state.restores import restore_commands


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(kv_history, "DELETED_MAX", 3)
    monkeypatch.setattr(kv_history, "_DELETED_SLACK", 1)
    monkeypatch.setattr(history_gaps, "GAPS_MAX", 6)


async def restore(center, backup=None):
    backup = backup or b"".join(center.state.freeze_archive()())
    for command in restore_commands(backup, chunk_size=len(backup)):
        await center.contexts["a"].registry.write(command)


async def churn(center, prefix, count):
    for verb in ("set", "delete"):
        await center.txn(*[(verb, f"{prefix}{number}", b"") for number in range(count)])


def reasons(rows):
    return {row["Key"]: row["Reason"] for row in rows}


@pytest.mark.parametrize("other", ["team/", "app/jobs/"])
@async_test(run)
async def test_deletions_of_later_keys_do_not_prevent_a_rollback(center, *, other, small_limits):
    for prefix in ("app/", "team/"):
        await center.rule(prefix)
    index = await center.set("app/a", b"1")
    await churn(center, other, 30)
    await center.set("app/a", b"2")
    await center.set("app/new", b"2")
    await restore(center)
    assert ["app/a", "app/new"] == await roll_back(center, Prefix="app/", To=index)


@async_test(run)
async def test_lost_keys_are_named_and_can_be_skipped(center, *, small_limits):
    await center.rule()
    await center.set("app/lost", b"1")
    index = await center.set("app/a", b"1")
    await center.ok("DELETE", "/v1/kv/app/lost")
    await churn(center, "app/jobs/", 30)
    await center.set("app/a", b"2")
    await center.set("app/lost", b"2")
    body = {"Prefix": "app/", "To": index}
    reply = await center.call("POST", "rollback", body)
    assert (410, {"app/lost": "no-history"}) == (reply.status, reasons(reply.json["Missing"]))
    assert {"app/a": b"2", "app/lost": b"2"} == await center.values()
    result = (await center.ok("POST", "rollback", {**body, "SkipMissing": True})).json
    assert (["app/a"], {"app/lost": "no-history"}) == (result["Keys"], reasons(result["Skipped"]))


@async_test(run)
async def test_values_from_before_the_rule_can_be_restored_after_restores(center):
    await center.set("app/name", b"shop")
    await center.set("app/unchanged", b"1")
    index = await center.set("app/a", b"1")
    await center.set("other", b"")
    await center.rule()
    await center.set("app/a", b"2")
    await restore(center)
    await center.set("app/name", b"other")
    await restore(center)
    assert ["app/a", "app/name"] == await roll_back(center, Prefix="app/", To=index)
    assert {"app/a": b"1", "app/name": b"shop", "app/unchanged": b"1"} == await center.values()


@async_test(run)
async def test_a_point_between_a_backup_and_its_restore_is_rejected(center):
    await center.rule()
    saved = await center.set("app/a", b"1")
    backup = b"".join(center.state.freeze_archive()())
    lost = await center.set("app/a", b"2")
    await restore(center, backup)
    restored = center.state.index
    for reply in (
        await center.call("POST", "rollback", {"Prefix": "app/", "To": lost}),
        await center.call("GET", f"diff/app/?recurse&from={lost}"),
        await center.call("GET", f"value/app/a?at={lost}"),
    ):
        assert (400, True) == (reply.status, f"use the index {saved}" in reply.text)
    assert {"app/": "restored"} == reasons((await center.history(f"app/?recurse&since={lost}"))["Incomplete"])
    for index in saved, restored:
        await center.set("app/a", b"3")
        assert ["app/a"] == await roll_back(center, Prefix="app/", To=index)


@async_test(run)
async def test_a_time_finds_its_versions_in_the_backup_of_another_cluster(center):
    other = State()
    for number, command in enumerate([LevelRaise(9), KVSet("app/name", b"shop"), RuleSet(KeyRule("app/"))]):
        other.apply(WriteRequest(b"%d" % number, 1, command))
    for time_ms, value in ((1_000_000, b"1"), (2_000_000, b"2")):
        other.times.note(other.index + 1, time_ms)
        write = RuledWrite.of(KVSet("app/a", value), other.kv_rules.changed, Author("someone"))
        other.apply(WriteRequest(value * 2, 1, write))
    await restore(center, b"".join(other.freeze_archive()()))
    assert ["app/a"] == await roll_back(center, Prefix="app/", To="1970-01-01T00:20:00Z")


@pytest.mark.parametrize("level", [8, 9])
@pytest.mark.parametrize("flags", [0, LOCK_FLAG])
def test_a_key_that_was_changed_under_a_lock_is_rolled_back(level, flags):
    async def scenario(center):
        await center.rule()
        index, session = await center.set("app/a", b"1"), await center.session()
        await center.set(f"app/a?acquire={session}&flags={flags}", b"2")
        await center.set(f"app/leader?acquire={session}", b"me")
        await center.set(f"app/a?release={session}&flags={flags}", b"2", X_Raftreg_Who="script")
        if level == 9:
            assert [b"2", b"1"] == await center.versions("app/a")
        result = (await center.ok("POST", "rollback", {"Prefix": "app/", "To": index})).json
        assert (["app/a"], {"app/leader": "locked"}) == (result["Keys"], reasons(result["Skipped"]))
        assert {"app/a": b"1", "app/leader": b"me"} == await center.values()

    run(scenario, level)


@async_test(run)
async def test_changed_keys_without_a_rule_are_named(center):
    await center.rule("app/db/")
    await center.set("app/deleted", b"1")
    index = await center.set("app/same", b"1")
    await center.set("app/plain", b"1")
    await center.ok("DELETE", "/v1/kv/app/deleted")
    result = (await center.ok("POST", "rollback", {"Prefix": "app/", "To": index})).json
    assert {"app/plain": "no-rule", "app/deleted": "no-rule"} == reasons(result["Skipped"])


@async_test(run)
async def test_a_rollback_changes_nothing_but_what_its_preview_showed(center):
    await center.set("app/invalid", b"{")
    await center.rule(Format="json")
    index = await center.set("app/a", b"1")
    await center.set("app/a", b"2")
    body = {"Prefix": "app/", "To": index}
    preview = (await center.ok("POST", "rollback/preview", body)).json
    assert [("app/a", "Mg==", "MQ==")] == [
        (one["Key"], one["Before"]["Value"], one["After"]["Value"]) for one in preview["Changes"]
    ]
    await center.set("app/new", b"1")
    reply = await center.call("POST", "rollback", {**body, "UnchangedSince": preview["Index"]})
    assert (409, {"Stale": ["app/new"]}) == (reply.status, reply.json)
    assert 400 == await roll_back(center, **body, DryRun=True)
    await center.set("app/invalid", b"1")
    assert 400 == (await center.call("POST", "rollback/preview", body)).status
    assert b"2" == (await center.values())["app/a"]


@async_test(run)
async def test_a_point_in_the_future_is_rejected(center):
    await center.rule()
    index = await center.set("app/a", b"1")
    for point in (index + 1, 1_900_000_000, "2999-01-01T00:00:00Z"):
        assert 400 == await roll_back(center, Key="app/a", To=point)
        for target in ("diff/app/?recurse&from", "history/app/?recurse&since"):
            assert 400 == (await center.call("GET", f"{target}={point}")).status
    assert 400 == (await center.call("GET", f"value/app/a?at={index + 1}")).status


@async_test(run)
async def test_a_read_at_a_future_time_gets_the_current_value(center):
    await center.rule()
    await center.set("app/a", b"1")
    index = await center.set("app/a", b"2")
    assert {"app/a": b"2"} == await center.values("at=2999-01-01T00:00:00Z")
    assert index == (await center.ok("GET", "diff/app/a?to=2999-01-01T00:00:00Z")).json["To"]


@async_test(run)
async def test_a_flag_that_is_false_is_not_set(center):
    await center.rule()
    for value in (b"1", b"2"):
        await center.txn(("set", "app/db", value), ("set", "app/db-replica", value))
    for false in ("false", "False", "0"):
        await center.ok("DELETE", f"history/app/db?recurse={false}")
    assert [b"2"] == await center.versions("app/db")
    assert [b"2", b"1"] == await center.versions("app/db-replica")
    assert "2" == (await center.ok("GET", "value/app/db?recurse=false&keys=false&raw=True")).text
    assert 2 == len((await center.ok("GET", "/v1/kv/app/db?recurse=false")).json), "as in Consul"


@async_test(run)
async def test_a_bad_parameter_gets_400_with_its_name(center):
    for path, name in (
        ("kv/history/a", "recurse"),
        ("kv/history/a", "limit"),
        ("activity", "limit"),
        ("cluster", "samples"),
    ):
        reply = await center.call("GET", f"/v1/raftreg/{path}?{name}=many")
        assert 400 == reply.status
        assert reply.text.startswith(f"Invalid {name}: it must be")


@async_test(run)
async def test_a_recursive_purge_removes_old_values_from_histories_and_events(center):
    await center.rule()
    await center.set("app/other", b"1")
    start = await center.set("app/other", b"2")
    for verb, value in (("set", b"secret"), ("set", b"public")):
        for batch in range(2):
            await center.txn(*[(verb, f"app/s/{batch}-{n}", value) for n in range(100)])
    await center.ok("DELETE", "/v1/kv/app/s/0?recurse")
    view, registry = EventView(EventFilter(values=True)), center.contexts["b"].registry
    assert b"c2VjcmV0" in view.after(registry, start).data
    assert 400 == (await center.call("DELETE", "history/app/s/")).status
    await center.ok("DELETE", "history/app/s/?recurse")
    assert b"secret" not in registry.state.dump()
    events = view.after(registry, start).data
    assert (False, True) == (b"c2VjcmV0" in events, b"cHVibGlj" in events)
    assert [b"2", b"1"] == await center.versions("app/other")


@async_test(run)
async def test_a_compaction_removes_deleted_and_overwritten_values_from_events(center):
    registry = center.contexts["b"].registry
    Compaction(registry, None)
    start = registry.state.index
    await center.set("deleted", b"secret")
    await center.set("overwritten", b"secret")
    await center.set("overwritten", b"public")
    await center.ok("DELETE", "/v1/kv/deleted")
    view = EventView(EventFilter(values=True))
    assert b64encode(b"secret") in view.after(registry, start).data
    await registry.write(Compact(0, registry.state.index))
    events = view.after(registry, start).data
    assert b64encode(b"secret") not in events
    assert b64encode(b"public") in events
    assert 4 == events.count(b"event: change"), "a subscriber still gets each of the four changes"


@pytest.mark.parametrize("prefix", ["app/", "app/s/"])
@async_test(run)
async def test_a_shorter_history_frees_old_values_permanently(center, *, prefix):
    await center.rule()
    for value in (b"secret", b"public"):
        for batch in range(2):
            await center.txn(*[("set", f"app/s/{batch}-{n}", value) for n in range(100)])
    await center.ok("DELETE", "/v1/kv/app/s/0?recurse")
    await center.rule(prefix, History=0)
    assert b"secret" not in center.contexts["b"].registry.state.dump()
    await center.rule(prefix, History=10)
    assert ([None], [b"public"]) == (await center.versions("app/s/0-0"), await center.versions("app/s/1-0"))


@async_test(run)
async def test_histories_of_deleted_keys_give_way_to_writes(center):
    for prefix in ("app/", "files/"):
        await center.rule(prefix)
    index = await center.set("app/a", b"1")
    await center.ok("DELETE", "/v1/kv/app/a")
    limit = size_of(center.state) + 100_000
    center.contexts["b"].registry.quota.configure(limit)
    for number in range(30):
        await center.set(f"files/{number}", bytes(10_000))
        assert size_of(center.state) <= limit
        await center.ok("DELETE", f"/v1/kv/files/{number}")
    assert 507 == (await center.call("PUT", "/v1/kv/large", bytes(110_000))).status
    assert 2 == len(await center.history("files/28"))
    await center.set("large", bytes(90_000))
    assert ["app/a"] == await roll_back(center, Prefix="app/", To=index)


@async_test(run)
async def test_a_rollback_that_is_too_large_changes_nothing(center):
    await center.rule()
    for number in range(9):
        index = await center.set(f"app/{number}", bytes(500_000))
    await center.ok("DELETE", "/v1/kv/app/?recurse")
    for route in ("rollback/preview", "rollback"):
        assert 413 == (await center.call("POST", route, {"Prefix": "app/", "To": index})).status
    assert {} == await center.values()


def test_many_gaps_in_one_folder_are_merged_and_others_keep_their_names():
    gaps = [gap_of(b"app/a", b"app/a", 1, 2)]
    for batch in range(10):
        names = [b"team/%d-%d" % (batch, number) + b"x" * 300 for number in range(500)]
        gaps = with_gaps(gaps, [gap_of(name, name, 3, 4) for name in names])
        assert len(gaps) <= GAPS_MAX
        assert all(any(gap.overlaps(name) for gap in gaps) for name in names[::50])
    assert [gap_of(b"app/a", b"app/a", 1, 2)] == [gap for gap in gaps if gap.overlaps(b"app/")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
@async_test(run)
async def test_each_key_is_restored_or_named(center, *, seed, small_limits):
    chance = random.Random(seed)
    keys = [f"app/{folder}/{number}" for folder in "ab" for number in range(5)]
    states, session = {}, await center.session()
    for step in range(150):
        key, value, dice = chance.choice(keys), b"%d" % step, chance.random()
        if step == 10 or (step > 10 and dice < 0.04):
            await center.rule(
                chance.choice(("app/", "app/a/")) if step > 10 else "app/", History=chance.choice((1, 20))
            )
        elif dice < 0.05:
            await center.ok("DELETE", "rules/app/a/")
        elif dice < 0.08:
            await restore(center)
        elif dice < 0.1:
            await center.ok("DELETE", f"history/{key[:6]}?recurse")
        elif dice < 0.13:
            await center.ok("DELETE", f"/v1/kv/{key[:6]}?recurse")
        elif dice < 0.2:
            await center.set(f"{key}?acquire={session}", value)
            await center.set(f"{key}?release={session}", value + b"!")
        elif dice < 0.45:
            await center.ok("DELETE", f"/v1/kv/{key}")
        elif dice < 0.7 or step < 10:
            await center.set(key, value)
        else:
            index = chance.choice(list(states)[-25:])
            result = (
                await center.ok("POST", "rollback", {"Prefix": "app/", "To": index, "SkipMissing": True})
            ).json
            values, named = await center.values(), tuple(reasons(result.get("Skipped", ())))
            assert [] == [
                key for key in keys if values.get(key) != states[index].get(key) and not key.startswith(named)
            ]
            assert all(values.get(key) == states[index].get(key) for key in result["Keys"])
        states[center.contexts["b"].registry.state.index] = await center.values()

"""Permissions, authors and events of rules, histories and rollouts."""

from raftreg.client.keys.lock_keys import acquire_error, acquire_operations
from raftreg.state.commands import LevelRaise
from raftreg.versions import LEVEL_MAX
from tests.access.populated_node import SECRET, furnish, grant, rule
from tests.access.test_tables import ADMIN
from tests.api.event_reader import EventReader
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.configuration.center import BASE


async def call(node, token, method, target, body=None, **headers):
    named = {"X-Consul-Token": token, **{f"X-Raftreg-{name}": text for name, text in headers.items()}}
    return await node.call(method, target if target.startswith("/") else BASE + target, body, named)


async def prepare(node):
    """Write two versions of an open and a hidden key, and return the index after the first ones."""
    await furnish(node)
    await call(node, ADMIN, "PUT", "rules/x/")
    for value in (b"1", b"2"):
        index = node.registry.state.index
        for key in ("open", "hidden"):
            await call(node, ADMIN, "PUT", f"/v1/kv/x/{key}", value)
    await grant(node, rule("key", "x/open") + rule("service", "web", "read"))
    return index


@async_test(run)
async def test_a_token_cannot_name_another_writer(node):
    await prepare(node)
    await call(node, SECRET, "PUT", "/v1/kv/x/open", b"3", Who="admin", Why="because")
    await call(node, SECRET, "POST", "rollback", {"Key": "x/open", "Who": "admin", "Why": "because"})
    versions = (await call(node, SECRET, "GET", "history/x/open")).json[:2]
    assert [("some", "c" * 36, "because")] * 2 == [
        (one["Who"], one["AccessorID"], one["Why"]) for one in versions
    ]


@async_test(run)
async def test_a_token_sees_nothing_of_a_key_that_it_may_not_read(node):
    index = await prepare(node)
    rollout = {"Service": "web", "Percent": 100, "Changes": [{"Key": "x/hidden", "Value": "3"}]}
    assert 200 == (await call(node, ADMIN, "POST", "rollouts", rollout)).status
    for query in (f"at={index}", "instance=web"):
        assert ["x/open"] == [
            one["Key"] for one in (await call(node, SECRET, "GET", f"value/x/?recurse&{query}")).json
        ]
        assert 403 == (await call(node, SECRET, "GET", f"value/x/hidden?{query}")).status
    assert 403 == (await call(node, SECRET, "GET", "history/x/hidden")).status
    assert [] == (await call(node, SECRET, "GET", "rollouts")).json


@async_test(run)
async def test_histories_and_previews_of_a_prefix_name_no_hidden_key(node):
    index = await prepare(node)
    for purged in (False, True):
        for target in (f"history/x/?recurse&since={index}", f"diff/x/?recurse&from={index}"):
            reply = await call(node, SECRET, "GET", target)
            assert (200, True, False) == (reply.status, "x/open" in reply.text, "x/hidden" in reply.text)
        preview = await call(node, SECRET, "POST", "rollback/preview", {"Prefix": "x/", "To": index})
        assert (403, False) == (preview.status, "x/hidden" in f"{preview.text}{preview.headers}"), purged
        await call(node, ADMIN, "DELETE", "history/x/hidden")
    assert 403 == (await call(node, SECRET, "DELETE", "history/x/?recurse")).status


@async_test(run)
async def test_a_lock_that_the_token_may_not_write_is_not_retried(node):
    await prepare(node)
    reply = await call(node, SECRET, "PUT", "/v1/txn", acquire_operations("x/hidden", "0" * 36, 0))
    assert 'cannot lock "x/hidden": Permission denied' == acquire_error("x/hidden", reply.json["Errors"])


@async_test(run)
async def test_a_rollback_needs_write_on_exactly_the_keys_that_it_changes(node):
    index = await prepare(node)
    denied = await call(node, SECRET, "POST", "rollback", {"Prefix": "x/", "To": index})
    assert (403, False) == (denied.status, "x/hidden" in f"{denied.text}{denied.headers}")
    undone = await call(node, SECRET, "POST", "rollback", {"Prefix": "x/", "Undo": index + 1})
    assert ["x/open"] == undone.json["Keys"]


@async_test(run)
async def test_a_writer_is_validated_and_can_neither_change_rules_nor_purge(node):
    await prepare(node)
    await call(node, ADMIN, "PUT", "rules/x/", {"Format": "json"})
    assert 400 == (await call(node, SECRET, "PUT", "/v1/kv/x/open", b"{")).status
    assert 403 == (await call(node, SECRET, "PUT", "/v1/kv/x/hidden", b"{")).status
    for method, target in (("PUT", "rules/x/open"), ("DELETE", "rules/x/"), ("DELETE", "history/x/open")):
        assert 403 == (await call(node, SECRET, method, target)).status


@async_test(run)
async def test_events_carry_authors_rules_and_rollouts(node):
    await node.registry.write(LevelRaise(LEVEL_MAX))
    async with EventReader(node, f"under=x/&since={node.registry.state.index}") as reader:
        await call(node, "", "PUT", "rules/x/", Who="carol", Why="audit")
        await call(node, "", "PUT", "/v1/kv/x/a", b"1", Who="alice", Why="new")
        rollout = {"Service": "consul", "Percent": 1, "Changes": [{"Key": "x/a", "Value": "2"}]}
        await call(node, "", "POST", "rollouts", rollout)
        await call(node, "", "DELETE", "/v1/kv/x/?recurse", Who="bob")
        changes = await reader.changes(4)
    assert [
        ("rule", "carol", "audit", None),
        ("key", "alice", "new", None),
        ("rollout", None, None, "running"),
        ("key", "bob", "", None),
        ("rollout", None, None, "aborted"),
    ] == [tuple(map(change.get, ("Kind", "Who", "Why", "Status"))) for change in changes]


@async_test(run)
async def test_a_fetch_needs_only_the_permission_to_read_the_key(node):
    await prepare(node)
    changes = [{"Key": key, "Value": "3"} for key in ("x/hidden", "x/open")]
    await call(node, ADMIN, "POST", "rollouts", {"Service": "web", "Percent": 100, "Changes": changes})

    async def waiting_after_a_read_of(key):
        await grant(node, rule("key", key, "read"))
        assert 200 == (await call(node, SECRET, "GET", "value/x/?recurse&instance=web")).status
        return (await call(node, ADMIN, "GET", "rollouts?key=x/open")).json[0]["Waiting"]

    assert 'has not fetched the key "x/hidden"' in await waiting_after_a_read_of("x/open")
    assert "all instances have the new values" in await waiting_after_a_read_of("x/hidden")

"""/v1/raftreg/events: the changes as they are applied."""

import asyncio
import json
import socket

import pytest

from raftreg.api.dispatch import body_limit
from raftreg.http.listener import Listener
from raftreg.model import Check, Service, Session
from raftreg.model.acl import AclPolicy, AclToken
from raftreg.registry import event_buffer
from raftreg.state.commands import CheckUpdate, KVDeleteTree, KVSet, Register, SessionCreate
from raftreg.state.features.acl import AclModeSet, PolicyPut, TokenPut
from tests.access.test_tables import close, guarded
from tests.api.endpoints.test_snapshots import save
from tests.api.event_reader import EventReader
from tests.api.in_process import Node, run
from tests.asynchronous import async_test, until

SESSION = "aaaaaaaa-2222-3333-4444-555555555555"
TOKEN = "ddddbbbb-2222-3333-4444-555555555555"


@async_test(run)
async def test_a_command_is_one_message_with_all_its_changes(node: Node):
    """With the fields that programs rely on."""
    async with EventReader(node) as reader:
        assert "text/event-stream" == reader.response.headers["Content-Type"]
        _, begin, _ = await reader.next("progress")
        service = Service("n1", "web-1", "web", ("a",), "10.0.0.9", 80)
        check = Check("n1", "http", "http", "passing", service_id="web-1")
        await node.registry.write(Register("n1", None, service, (check,)))
        event, number, data = await reader.next("change")
        assert ("change", begin + 1, begin + 1) == (event, number, data["Index"])
        place = {"Node": "n1", "ID": "web-1", "Service": "web", "Address": "10.0.0.9", "Port": 80}
        of_check = {"Node": "n1", "CheckID": "http", "ServiceID": "web-1", "Service": "web"}
        assert [
            {"Kind": "service", "Action": "set", **place, "Tags": ["a"]},
            {"Kind": "check", "Action": "set", **of_check, "Status": "passing", "Was": None},
        ] == data["Changes"]
        await node.registry.write(CheckUpdate("n1", "http", "critical", "down"))
        (change,) = await reader.changes(1)
        assert {
            "Kind": "check",
            "Action": "set",
            **of_check,
            "Status": "critical",
            "Was": "passing",
        } == change
        await node.put("/v1/agent/service/deregister/web-1")
        assert ["check", "service"] == [change["Kind"] for change in await reader.changes(1)]


@async_test(run)
async def test_each_record_kind_emits_set_and_delete_events(node: Node):
    since = node.registry.state.index
    await node.registry.write(SessionCreate(Session(SESSION, "n1", "job", "delete")))
    await node.put("/v1/kv/a/1?flags=7", b"xyz")
    await node.put(f"/v1/kv/a/2?acquire={SESSION}", b"")
    await node.put("/v1/kv/a/3", b"")
    await node.put("/v1/kv/a/3", b"")  # changes nothing
    await node.put(f"/v1/session/destroy/{SESSION}")
    await node.registry.write(KVDeleteTree("a/"))
    await node.put("/v1/event/fire/deploy", b"")
    await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web"})
    reply = await node.call("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})
    async with EventReader(node, f"since={since}&values") as reader:
        found = await reader.changes(9)
    event = next(change for change in found if change["Kind"] == "event")
    assert event.pop("ID")
    key = {"Kind": "key", "Action": "set", "Flags": 0, "Size": 0, "Session": None, "Value": ""}
    session = {"Kind": "session", "ID": SESSION, "Name": "job", "Node": "n1"}
    assert [
        {**session, "Action": "set"},
        {**key, "Key": "a/1", "Flags": 7, "Size": 3, "Value": "eHl6"},
        {**key, "Key": "a/2", "Session": SESSION},
        {**key, "Key": "a/3"},
        {**session, "Action": "delete"},
        {"Kind": "key", "Action": "delete", "Key": "a/2"},
        {"Kind": "key", "Action": "delete", "Under": "a/", "Count": 2},
        {"Kind": "event", "Action": "set", "Name": "deploy", "LTime": 1},
        {"Kind": "config", "Action": "set", "ConfigKind": "service-defaults", "Name": "web"},
        {"Kind": "query", "Action": "set", "ID": reply.json["ID"], "Name": "q"},
    ] == found


@pytest.mark.parametrize(
    ("query", "wanted"),
    [
        ("kind=key", ["app/1", "b"]),
        ("under=app/", ["app/1"]),
        ("service=WEB", ["web"]),
        ("service=web&service=db&node=n1", ["web", "db"]),
        ("service=web&under=b", ["b", "web"]),
        ("node=n2", []),
        ("kind=service&kind=key&under=app", ["app/1"]),
    ],
)
@async_test(run)
async def test_events_are_filtered_by_kind_service_node_and_prefix(node: Node, *, query, wanted):
    since = node.registry.state.index
    for key in ("app/1", "b"):
        await node.registry.write(KVSet(key, b""))
    for name in ("web", "db"):
        await node.registry.write(Register("n1", None, Service("n1", name, name)))
    async with EventReader(node, f"since={since}&{query}") as reader:
        found = []
        while (message := await reader.next("change", "progress"))[0] == "change":
            found += message[2]["Changes"]
    assert wanted == [change.get("Key") or change["ID"] for change in found]
    assert message[1] == node.registry.state.index


@async_test(run)
async def test_reader_resumes_after_its_last_event_id(node: Node):
    """The header that browsers send overrides the URL."""
    first = (await node.registry.write(KVSet("1", b""))).index
    await node.registry.write(KVSet("2", b""))
    async with EventReader(node, "since=0", Last_Event_ID=str(first)) as reader:
        assert ["2"] == [change["Key"] for change in await reader.changes(1)]
    async with EventReader(node, f"since={first + 2}") as ahead:  # of a node that is behind
        assert first + 2 == (await ahead.next("progress"))[1]
        for key in ("3", "4"):
            await node.registry.write(KVSet(key, b""))
        assert ["4"] == [change["Key"] for change in await ahead.changes(1)]


@async_test(run)
async def test_resuming_too_far_back_returns_410_or_a_reset(node: Node, *, monkeypatch):
    monkeypatch.setattr(event_buffer, "COMMANDS_MAX", 2)
    for key in "1234":
        newest = (await node.registry.write(KVSet(key, b""))).index
    reply = await node.get("/v1/raftreg/events?since=1")
    assert (410, {"Oldest": newest - 2, "Newest": newest}) == (reply.status, reply.json)
    async with EventReader(node, f"since={newest - 2}") as reader:
        assert ["3", "4"] == [change["Key"] for change in await reader.changes(2)]
    async with EventReader(node, "since=1&reset") as reader:
        assert ("reset", newest, {"Index": newest}) == await reader.next("reset", "change")
    for query in ("since=x", "kind=door", "since=-1"):
        assert (await node.get(f"/v1/raftreg/events?{query}")).status == 400


@async_test(run)
async def test_restore_emits_a_reset_with_the_index_to_resume_from(node: Node):
    await node.put("/v1/kv/a", b"1")
    _, _, archive = await save(node)
    async with EventReader(node) as reader:
        await reader.next("progress")
        assert (await node.put("/v1/snapshot", archive)).status == 200
        assert ("reset", node.registry.state.index) == (await reader.next("reset"))[:2]
        await node.put("/v1/kv/b", b"1")
        assert ["b"] == [change["Key"] for change in await reader.changes(1)]


@async_test(run)
async def test_stream_follows_the_permissions_of_its_token(node: Node):
    """A change sends `reset`; deleting the token ends the stream."""
    guarded(node)
    write = node.registry.write
    await close(node)
    policy = AclPolicy("q", "q", rules='key_prefix "app/" { policy = "read" }')
    await write(PolicyPut(policy, is_new=True))
    token = AclToken("d" * 36, TOKEN, "reader", ("q",))
    await write(TokenPut(token, is_new=True))
    async with EventReader(node, "", X_Consul_Token=TOKEN) as reader:
        await reader.next("progress")
        for key in ("app/1", "secret", "app/2"):
            await write(KVSet(key, b""))
        await write(KVDeleteTree(""))
        await write(KVSet("app/3", b""))
        found = await reader.changes(4)
        assert ["app/1", "app/2", "app/", "app/3"] == [one.get("Key") or one["Under"] for one in found]
        assert "Count" not in found[2]
        rules = 'key "secret" { policy = "read" }'
        await write(PolicyPut(AclPolicy("q", "q", rules=rules), is_new=False))
        await write(KVSet("secret", b""))
        assert "reset" == (await reader.next("reset", "change"))[0]
        await write(KVSet("app/4", b""))
        await write(KVSet("secret", b"2"))
        assert ["secret"] == [change["Key"] for change in await reader.changes(1)]
        await write(AclModeSet("allow"))
        assert await reader.next("change", "reset") is None


@async_test(run)
async def test_readers_share_encoded_messages(node: Node):
    since = node.registry.state.index
    await node.registry.write(KVSet("a", b""))
    async with EventReader(node, f"since={since}") as one, EventReader(node, f"since={since}") as other:
        first, second = await anext(one.response.stream), await anext(other.response.stream)
        assert first is second
        assert b'"Key":"a"' in first
        json.loads(first.split(b"data: ")[1].decode())


@pytest.mark.real_time
@async_test(run)
async def test_bursts_of_changes_are_delivered_in_batches(node: Node):
    loop = asyncio.get_running_loop()
    async with EventReader(node) as reader:
        await reader.next("progress")
        begun = loop.time()
        writer = asyncio.ensure_future(_write_often(node, 40))
        assert b'"Key":"0"' in await anext(reader.response.stream)
        groups = 1
        while b'"Key":"39"' not in await anext(reader.response.stream):
            groups += 1
        await writer
        assert groups <= (loop.time() - begun) / event_buffer.PAUSE_S + 1


@pytest.mark.real_time
@async_test(run)
async def test_the_first_change_does_not_wait_for_a_batch(node: Node, *, monkeypatch):
    # Longer than this test waits.
    monkeypatch.setattr(event_buffer, "PAUSE_S", 30.0)
    async with EventReader(node) as reader, asyncio.timeout(4):
        await reader.next("progress")
        chunk, _ = await asyncio.gather(anext(reader.response.stream), _write_often(node, 1))
        assert b'"Key":"0"' in chunk


async def _write_often(node: Node, count: int) -> None:
    for number in range(count):
        await node.registry.write(KVSet(str(number), b""))
        await asyncio.sleep(0.005)


@pytest.mark.real_time
def test_a_client_that_accepts_nothing_is_disconnected(monkeypatch):
    """It may resume. Other readers go on."""
    monkeypatch.setattr(event_buffer, "UNSENT_MAX", 50_000)

    async def scenario(node: Node) -> None:
        listener = Listener(node.answer, body_limit(), "127.0.0.1", 0)
        await listener.start()
        slow = socket.create_connection(("127.0.0.1", listener.port))
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        slow.sendall(b"GET /v1/raftreg/events?values HTTP/1.1\r\nHost: localhost\r\n\r\n")
        async with EventReader(node) as other:
            await other.next("progress")
            await until(lambda: len(node.registry.recent.readers) == 2)
            for number in range(200):
                await node.registry.write(KVSet(str(number), b"x" * 200_000))
                await asyncio.sleep(0.01)
                if len(node.registry.recent.readers) == 1:
                    break
            assert 1 == len(node.registry.recent.readers)
            assert ["0"] == [change["Key"] for change in await other.changes(1)]
        slow.close()
        await listener.stop(1.0)

    run(scenario)

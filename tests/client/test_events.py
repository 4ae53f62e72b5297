"""The event stream resumes after a node fails."""

import asyncio
import json
from functools import partial

import pytest

from raftreg.client import AsyncClient, Refused, TooOld
from raftreg.client.failover import KnownNodes
from tests.asynchronous import until
from tests.client.nodes import answering, nodes

HEAD = b"HTTP/1.1 200 OK\r\nServer: raftreg\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n"


def message(number, *ids):
    """A change of some services, as a node sends it."""
    rows = [{"Kind": "service", "Action": "set", "ID": one} for one in ids]
    return f"id: {number}\nevent: change\ndata: {json.dumps({'Index': number, 'Changes': rows})}\n\n".encode()


def at_index_100(stream):
    """A node that is up to date, and responds with `stream` to a request for the events since an index."""

    async def respond(seen):
        if "since=" in seen.line:
            return await stream(seen)
        if "/events" in seen.line:
            return HEAD + b"id: 100\nevent: progress\ndata: {}\n\n"
        return await answering(200, "[]")(seen)

    return respond


def read(count, *answers, since=None, **filters):
    """The first changes, and the requests that the nodes got."""

    async def run():
        async with nodes(*map(at_index_100, answers)) as found, AsyncClient(found.urls) as registry:
            seen = []
            async with asyncio.timeout(10):
                async for change in registry.events(since=since, **filters):
                    seen.append((change.index, change.kind, change.action, change.fields["ID"]))
                    if len(seen) == count:
                        break
            return seen, [seen.line for _, seen in found.seen if "since=" in seen.line]

    return asyncio.run(run())


def test_broken_stream_resumes_at_another_node():
    sent = [
        b"event: cluster\ndata: {}\n\n" + message(7, "a", "b") + message(8, "c")[:20],
        b"id: 8\nevent: progress\ndata: {}\n\n",
        message(9, "d"),
    ]

    async def answer(seen):
        return HEAD + sent.pop(0)

    changes, lines = read(3, answer, answer, since=5, kind=["service", "check"], under="a b")
    assert [(7, "service", "set", "a"), (7, "service", "set", "b"), (9, "service", "set", "d")] == changes
    assert [5, 7, 8] == [int(line.partition("since=")[2].split()[0]) for line in lines]
    assert "kind=service&kind=check&under=a+b" in lines[0]


def test_expired_position_raises_with_the_resume_index():
    with pytest.raises(TooOld, match="since index 90, not since 5") as caught:
        read(1, answering(410, '{"Oldest": 90, "Newest": 100}', Content_Type="application/json"), since=5)
    assert 100 == caught.value.newest
    with pytest.raises(Refused, match="404"):
        read(1, answering(404, "no such path"), since=5)


def test_position_beyond_the_newest_index_is_from_another_cluster():
    with pytest.raises(TooOld, match="changes after index 101 may be missing") as caught:
        read(1, answering(200), since=101)
    assert 100 == caught.value.newest


@pytest.mark.slow
async def test_warning_about_a_rejected_token_names_the_stream(short_waits, caplog):
    is_rejected = False

    async def rejects_after_one_change(seen):
        nonlocal is_rejected
        if is_rejected:
            return await answering(403, "ACL not found")(seen)
        is_rejected = True
        return HEAD + message(7, "a")

    async with nodes(rejects_after_one_change) as found, AsyncClient(found.urls) as registry:
        changes = registry.events()
        await anext(changes)
        waiting = asyncio.ensure_future(anext(changes))
        await until(lambda: "ACL not found" in caplog.text)
        waiting.cancel()
        await asyncio.wait([waiting])
        await changes.aclose()
    assert "GET /v1/raftreg/events" in caplog.text


@pytest.mark.slow
async def test_stream_leaves_a_node_that_keeps_failing(short_waits):
    is_broken = False

    async def breaks_after_one_change(seen):
        nonlocal is_broken
        if is_broken:
            return await answering(500, "internal error")(seen)
        is_broken = "since=" in seen.line
        return await at_index_100(partial(sends, 7))(seen)

    async def sends(index, seen):
        return HEAD + message(index, "a")

    async with (
        nodes(breaks_after_one_change, at_index_100(partial(sends, 8))) as found,
        AsyncClient(found.urls) as registry,
        asyncio.timeout(10),
    ):
        registry._requests.nodes = KnownNodes(found.urls, registry._requests.clock, in_given_order=True)
        changes = registry.events(since=5)
        assert 7 == (await anext(changes)).index
        assert 8 == (await anext(changes)).index
        await changes.aclose()

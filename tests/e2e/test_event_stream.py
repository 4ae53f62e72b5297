"""The event stream has each acknowledged write once and in order, even if the reader switches nodes."""

import asyncio
import json
import time
from collections import Counter
from functools import partial

import aiohttp

from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.witness import Witness, under_writes

LOAD_S = 9.0
KILL_AT_S = (2.0, 5.0)
AT_A_NODE_S = 1.5
WRITERS = 6


async def _read(ports: list[int], since: int, until: asyncio.Future[int]) -> list[tuple[int, str, int]]:
    """Index, key and size of each change, in the order of the stream. The reader changes the node every 1.5 s."""
    found, turn = [], 0
    async with aiohttp.ClientSession() as session:
        while not until.done() or since < until.result():
            turn += 1
            url = f"http://127.0.0.1:{ports[turn % len(ports)]}/v1/raftreg/events?kind=key&since=1"
            try:
                async with asyncio.timeout(AT_A_NODE_S):
                    async with session.get(url, headers={"Last-Event-ID": str(since)}) as answer:
                        assert 200 == answer.status, await answer.text()
                        rows, event = [], ""
                        async for line in answer.content:
                            field, _, text = line.decode().rstrip("\n").partition(": ")
                            if field == "id":
                                index = int(text)
                            elif field == "event":
                                event = text
                            elif field == "data" and event == "change":
                                rows = [
                                    (index, row["Key"], row["Size"]) for row in json.loads(text)["Changes"]
                                ]
                            elif not field and event != "cluster":  # the message is complete
                                found += rows
                                since, rows, event = index, [], ""
            except (aiohttp.ClientError, TimeoutError):
                await asyncio.sleep(0.05)
    return found


def _kill_leaders(cluster: Cluster, witness: Witness) -> None:
    begin = time.monotonic()
    for moment in KILL_AT_S:
        time.sleep(max(0.0, begin + moment - time.monotonic()))
        leader = cluster.leader()
        leader.kill()
        leader.start()
    time.sleep(max(0.0, begin + LOAD_S - time.monotonic()))
    wait_until("all are ready", lambda: all(one.is_ready() for one in cluster.running()))


async def _load(cluster: Cluster) -> tuple[Witness, list[tuple[int, str, int]]]:
    done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    reading = asyncio.create_task(_read([node.http for node in cluster.running()], 1, done))
    record = await asyncio.to_thread(under_writes, cluster, partial(_kill_leaders, cluster), writers=WRITERS)
    done.set_result(record.index)
    return record, await asyncio.wait_for(reading, 30)


def test_each_acknowledged_write_is_in_the_stream_once_and_in_order(cluster: Cluster) -> None:
    """Six writers, two killed leaders, and a reader that changes the node every 1.5 s."""
    record, found = asyncio.run(_load(cluster))
    indexes = [index for index, _, _ in found]
    assert indexes == sorted(set(indexes))
    seen = Counter(key for _, key, _ in found)
    created = [key for key in record.acknowledged if key.startswith(record.steps)]
    assert len(created) > 100
    assert dict.fromkeys(created, 1) == {key: seen.get(key) for key in created}
    for key, value in record.acknowledged.items():  # Each acknowledged value of a counter was one write.
        if key.startswith(record.registers):
            assert seen[key] == value

    service = {
        "Name": "web",
        "Address": "10.0.0.9",
        "Check": {"TTL": "1s", "DeregisterCriticalServiceAfter": "9m"},
    }
    node = next(iter(cluster.nodes.values()))
    assert 200 == node.put("/v1/agent/service/register", json.dumps(service).encode()).status
    told = wait_until("the heartbeat is missed", lambda: _explained(cluster, "missed-heartbeat"))
    assert told[0]["Instances"][0]["Since"]
    assert told[0] == told[1] == told[2]
    views = [one.get("/v1/raftreg/cluster").json() for one in cluster.nodes.values()]
    assert views[0]["Elections"] == views[1]["Elections"] == views[2]["Elections"]
    assert 3 == len([member for member in views[0]["Members"] if member["Alive"] and member["HTTP"]])


def _explained(cluster: Cluster, cause: str) -> list[dict[str, object]] | None:
    """What each node says about the service, once one names that cause after a heartbeat was due."""
    answers = [node.get("/v1/raftreg/explain/web").json() for node in cluster.nodes.values()]
    (reason,) = answers[0]["Instances"][0]["Reasons"] or [{}]
    is_told = reason.get("Cause") == cause and "expired" in reason["Output"]
    return answers if is_told and answers[0] == answers[2] else None

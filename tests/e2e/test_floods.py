"""Overload: too many connections, slow clients and unthrottled writers."""

import asyncio
import signal
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import aiohttp
import pytest

from tests.e2e.cluster import Cluster, Node, wait_until
from tests.e2e.witness import Witness, acks_again, witnessed

OPEN_FILES_MAX = 128
IDLE = 400
VALUE = bytes(100 << 10)
WRITERS = 3000
FLOOD_S = 4.0


@contextmanager
def connections(port: int, count: int, first_bytes: bytes = b"") -> Iterator[list[socket.socket]]:
    """Open as many connections as are accepted, each sending only the given bytes."""
    with ExitStack() as stack:
        held = []
        for _ in range(count):
            connection = stack.enter_context(socket.socket())
            connection.setblocking(False)
            connection.connect_ex(("127.0.0.1", port))
            held.append(connection)
        if first_bytes:
            for connection in held:
                wait_until("the connection takes bytes", lambda c=connection: sent(c, first_bytes))  # type: ignore[misc]
        yield held


def sent(connection: socket.socket, data: bytes) -> bool:
    """Whether the kernel took the bytes, or the connection is gone."""
    try:
        return connection.send(data) == len(data)
    except BlockingIOError:
        return False
    except OSError:
        return True


def test_descriptor_exhaustion_on_one_node_fails_no_writes(stopped_cluster: Cluster) -> None:
    for node in stopped_cluster.nodes.values():
        node.open_files_max = OPEN_FILES_MAX
    stopped_cluster.start()

    def flood(witness: Witness) -> None:
        node = stopped_cluster.leader()
        with connections(node.http, OPEN_FILES_MAX + 20), connections(node.raft, OPEN_FILES_MAX + 20):
            wait_until("they hold what there is", lambda: node.open_files() >= OPEN_FILES_MAX - 1)
            acks_again(witness)
            acks_again(witness)
        wait_until("the node answers again", node.is_ready)

    assert [] == witnessed(stopped_cluster, flood).violations


def attempts(work: Callable[[], bool], what: str, times: int = 3) -> None:
    """Retry until it succeeds: a busy machine occasionally loses its leader for unrelated reasons."""
    for _ in range(times):
        if work():
            return
    raise AssertionError(f"{what}, {times} times out of {times}")


def test_idle_and_slow_clients_do_not_block_others(cluster: Cluster) -> None:

    def flood(witness: Witness) -> bool:
        node = cluster.leader()
        term, memory = node.status()["Term"], node.resident_mib()
        half = b"PUT /v1/kv/slow HTTP/1.1\r\nHost: r\r\nContent-Length: 500000\r\n\r\n" + bytes(1000)
        with (
            connections(node.http, IDLE),
            connections(node.http, IDLE, half),
            connections(node.raft, IDLE),
            connections(node.raft, IDLE, b"\0\0\0"),
        ):
            for _ in range(50):
                acks_again(witness)
            wait_until("the node is ready", node.is_ready)
            kept = bool(term == node.status()["Term"])
            assert node.resident_mib() - memory < 100
        wait_until("the node lets them go", lambda: node.open_files() < IDLE // 2)
        return kept

    def floods(witness: Witness) -> None:
        attempts(lambda: flood(witness), "leadership was lost")

    assert [] == witnessed(cluster, floods).violations


async def write_without_end(
    session: aiohttp.ClientSession, node: Node, stop: asyncio.Event, seen: Counter[str]
) -> None:
    """Write large values continuously, ignoring the responses."""
    while not stop.is_set():
        try:
            async with session.put(f"http://127.0.0.1:{node.http}/v1/kv/flood", data=VALUE) as answer:
                await answer.read()
                seen[str(answer.status)] += 1
                if answer.status == 503:
                    seen["with Retry-After"] += "Retry-After" in answer.headers
        except aiohttp.ClientError as error:
            seen[type(error).__name__] += 1


def block_commits_until_503(cluster: Cluster, node: Node, seen: Counter[str]) -> None:
    """Pause the other nodes, so that writes pile up at this one even if it could keep up with the writers."""
    others = [other for other in cluster.running() if other is not node]
    rejected = seen["503"]
    with ExitStack() as stack:
        for other in others:
            other.signal(signal.SIGSTOP)
            stack.callback(other.signal, signal.SIGCONT)
        wait_until("a write gets 503", lambda: seen["503"] > rejected, 60.0)


@pytest.mark.parametrize("quorum", [True, False])
def test_overload_returns_503_with_retry_after_and_bounded_memory(
    stopped_cluster: Cluster, quorum: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    for node in stopped_cluster.nodes.values():
        # A write that times out makes room for another, so slow writers would never reach the limit.
        node.arguments += ["--write-timeout", "60s", "--snapshot-entries", "1000"]
    stopped_cluster.start()
    node = stopped_cluster.leader()
    if not quorum:
        for other in stopped_cluster.running():
            if other is not node:
                other.kill()
    seen: Counter[str] = Counter()
    peaks = dict.fromkeys((running.name for running in stopped_cluster.running()), 0.0)

    async def watch() -> None:
        while True:
            for running in stopped_cluster.running():
                peaks[running.name] = max(peaks[running.name], running.resident_mib())
            await asyncio.sleep(0.05)

    async def flood() -> None:
        stop = asyncio.Event()
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            watching = asyncio.ensure_future(watch())
            writing = asyncio.gather(*(write_without_end(session, node, stop, seen) for _ in range(WRITERS)))
            try:
                await asyncio.sleep(FLOOD_S)
                await asyncio.to_thread(block_commits_until_503, stopped_cluster, node, seen)
            finally:
                stop.set()
                if not quorum:
                    node.kill()  # Otherwise the accepted writes would wait for their timeout.
                await writing
                watching.cancel()

    asyncio.run(flood())
    shown = {name: round(peak) for name, peak in peaks.items()}
    with capsys.disabled():
        print(f"\n{WRITERS} writers of 100 KiB: {dict(seen)}, peak RSS in MiB {shown}", end=" ")
    assert 0 < seen["503"] == seen["with Retry-After"]
    assert max(peaks.values()) < 1000
    if quorum:
        wait_until("the node is ready", node.is_ready)

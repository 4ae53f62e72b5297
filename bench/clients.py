"""Checks the guarantees of `raftreg.client` on three nodes that are killed and paused.

    bench/run.sh clients                                    all scenarios
    bench/run.sh clients --only kills,locks --seconds 10

Each scenario prints one line. The exit code is 1 if a guarantee was violated.
"""

import asyncio
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from bench.harness.cli import describe_error, new_parser, run_main
from bench.harness.lock_holder import Record, read_records
from raftreg.client import AsyncClient, Client
from raftreg.testing import ThrowAwayCluster

FAULT_INTERVAL_S = 3.0
CALL_MAX_S = 2.0
# After an outage, clients must find a new instance within this time.
DISCOVERY_MAX_S = 2.0


@dataclass
class Calls:
    """The latencies and failures of library calls. `additions` counts the increments that returned."""

    times: dict[str, list[float]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    additions: int = 0

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        began = time.perf_counter()
        try:
            yield
        except Exception as error:
            self.failures.append(f"{name}: {describe_error(error)}")
        self.times.setdefault(name, []).append(time.perf_counter() - began)

    def summary(self) -> str:
        slowest = (
            f"{name} {len(times)}, slowest {max(times):.2f} s" for name, times in sorted(self.times.items())
        )
        return "; ".join(slowest)

    def check(self) -> None:
        """Raise AssertionError if a call failed or was too slow."""
        assert not self.failures, f"{len(self.failures)} calls failed, first {self.failures[0]}"
        slowest = max(max(times) for times in self.times.values())
        assert slowest < CALL_MAX_S, f"a call took {slowest:.2f} s: {self.summary()}"


def _add(old: bytes | None) -> bytes:
    return str(int(old or 0) + 1).encode()


def _work(addresses: str, calls: Calls, stop: threading.Event) -> None:
    with Client(addresses) as registry:
        while not stop.wait(0.005):
            with calls.timed("lookups"):
                registry.pick("web")
            with calls.timed("reads"):
                registry.kv.get("count")
            with calls.timed("writes"):
                registry.kv.put("written", b"1")
            with calls.timed("additions"):
                registry.kv.update("count", _add)
                calls.additions += 1


async def _work_async(addresses: str, calls: Calls, stop: threading.Event) -> None:
    async with AsyncClient(addresses) as registry:
        while not stop.is_set():
            await asyncio.sleep(0.005)
            with calls.timed("lookups"):
                await registry.pick("web")
            with calls.timed("reads"):
                await registry.kv.get("count")
            with calls.timed("writes"):
                await registry.kv.put("written", b"1")
            with calls.timed("additions"):
                await registry.kv.update("count", _add)
                calls.additions += 1


@contextmanager
def instance(addresses: str, name: str) -> Iterator[int]:
    """Register an instance of a service for the duration of the block, and yield its port."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(addresses) as registry,
        registry.registered(name, port=server.getsockname()[1], drain=0) as program,
    ):
        while not program.registered:
            time.sleep(0.01)
        yield int(server.getsockname()[1])


def _each_in_turn(seconds: float, fault: Callable[[str], None]) -> int:
    """Apply a fault to the nodes in turn, and return the number of faults."""
    end, count = time.monotonic() + seconds, 0
    while time.monotonic() < end:
        fault(f"n{count % 3 + 1}")
        count += 1
    return count


def _under_faults(cluster: ThrowAwayCluster, seconds: float, fault: Callable[[str], None]) -> str:
    """Run a synchronous and an asynchronous client. No call may fail or be slow, and no increment may be lost."""
    calls, stop = Calls(), threading.Event()
    addresses = cluster.addresses
    with instance(addresses, "web"), Client(addresses) as registry:
        registry.kv.put("count", b"0")
        threads = [
            threading.Thread(target=_work, args=(addresses, calls, stop)),
            threading.Thread(target=lambda: asyncio.run(_work_async(addresses, calls, stop))),
        ]
        for thread in threads:
            thread.start()
        try:
            count = _each_in_turn(seconds, fault)
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        calls.check()
        counter = registry.kv.get("count")
        counted = 0 if counter is None else int(counter.text)
    assert calls.additions == counted, f"{calls.additions} additions returned, and the counter is {counted}"
    return f"{count} faults: {calls.summary()}; the counter is right"


def kills(cluster: ThrowAwayCluster, seconds: float) -> str:
    """Kill and restart the nodes in turn."""
    return _under_faults(cluster, seconds, partial(_kill, cluster))


def _kill(cluster: ThrowAwayCluster, node: str) -> None:
    next_one = time.monotonic() + FAULT_INTERVAL_S
    cluster.kill(node)
    time.sleep(FAULT_INTERVAL_S / 6)
    cluster.start(node)
    time.sleep(max(0.0, next_one - time.monotonic()))


def pauses(cluster: ThrowAwayCluster, seconds: float) -> str:
    """Pause the nodes in turn. Their connections stay open."""

    def pause(node: str) -> None:
        cluster.pause(node)
        time.sleep(FAULT_INTERVAL_S / 2)
        cluster.resume(node)
        time.sleep(FAULT_INTERVAL_S / 2)

    return _under_faults(cluster, seconds, pause)


def events(cluster: ThrowAwayCluster, seconds: float) -> str:
    """Follow the event stream while nodes are killed. Every write must appear once, in order."""
    stop = threading.Event()
    with Client(cluster.addresses) as registry, Client(cluster.addresses) as reader:
        written, seen = ["stream/begin"], []
        begin = registry.kv.put(written[0], b"")

        def write() -> None:
            while not stop.wait(0.005):
                written.append(f"stream/{len(written)}")
                registry.kv.put(written[-1], b"")
            registry.kv.put("stream/end", b"")

        writer = threading.Thread(target=write)
        writer.start()
        killer = threading.Thread(target=_kill_in_turn, args=(cluster, seconds, stop))
        killer.start()
        for change in reader.events(since=begin, kind="key", under="stream/"):
            if change.fields["Key"] == "stream/end":
                break
            seen.append(change.fields["Key"])
        writer.join()
        killer.join()
    assert written[1:] == seen, f"{len(written) - 1} keys were written, and {len(seen)} events arrived"
    return f"{len(seen)} changes, each once and in order"


def _kill_in_turn(cluster: ThrowAwayCluster, seconds: float, stop: threading.Event) -> None:
    try:
        _each_in_turn(seconds, partial(_kill, cluster))
    finally:
        stop.set()


def outage(cluster: ThrowAwayCluster, seconds: float) -> str:
    """Kill all nodes. Lookups must continue from the cache, also in a client that starts during the outage."""
    with (
        tempfile.TemporaryDirectory() as folder,
        instance(cluster.addresses, "shop"),
        Client(cluster.addresses, cache_dir=folder) as registry,
    ):
        registry.lookup("shop")
        while not list(Path(folder).iterdir()):
            time.sleep(0.01)
        cluster.stop_all()
        times: list[float] = []
        with Client(cluster.addresses, cache_dir=folder) as later:
            assert later.pick("shop").name == "shop"
            end = time.monotonic() + min(seconds, 10)
            while time.monotonic() < end:
                for client in (registry, later):
                    began = time.perf_counter()
                    client.pick("shop")
                    times.append(time.perf_counter() - began)
                time.sleep(0.001)
            p99 = sorted(times)[len(times) * 99 // 100]
            cluster.start()
            began = time.monotonic()
            with instance(cluster.addresses, "shop"):
                while len(later.lookup("shop")) < 2 or len(registry.lookup("shop")) < 2:
                    assert time.monotonic() - began < DISCOVERY_MAX_S, "a new instance was not seen in time"
                    time.sleep(0.01)
                seen_s = time.monotonic() - began
    return f"{len(times)} lookups without a node, p99 {1e6 * p99:.0f} us; a new instance seen after {seen_s:.2f} s"


def locks(cluster: ThrowAwayCluster, seconds: float) -> str:
    """Four processes share a lock while two leaders are killed. It has one holder at a time, and tokens increase."""
    with tempfile.TemporaryDirectory() as folder:
        store = Path(folder) / "store"
        store.touch()
        programs = [_lock_holder(cluster, store, min(seconds, 20)) for _ in range(4)]
        for _ in range(2):
            time.sleep(min(seconds, 20) / 4)
            cluster.start(cluster.kill("leader"))
        assert [program.wait(60) for program in programs] == [0] * 4, "a program failed"
        records = read_records(store)
    entered = [record for record in records if record.what == "enter"]
    _check_exclusion(records)
    return (
        f"{len(entered)} holders in {len({record.process for record in entered})} programs; tokens increased"
    )


def stopped(cluster: ThrowAwayCluster, seconds: float) -> str:
    """Pause a lock holder beyond its TTL. It must notice the loss, and the store must reject its late writes."""
    with tempfile.TemporaryDirectory() as folder:
        store = Path(folder) / "store"
        store.touch()
        first = _lock_holder(cluster, store, 14)
        while not read_records(store):
            time.sleep(0.001)
        first.send_signal(signal.SIGSTOP)
        second = _lock_holder(cluster, store, 14)
        time.sleep(12.5)
        first.send_signal(signal.SIGCONT)
        assert [program.wait(60) for program in (first, second)] == [0, 0], "a program failed"
        records = read_records(store)
    others = min(record.time for record in records if record.process == second.pid and record.what == "enter")
    late = [record for record in records if record.process == first.pid and record.time > others]
    assert any(record.what == "lost" for record in late), (
        "the paused holder did not notice that it lost the lock"
    )
    old = next(record.token for record in records if record.process == first.pid)
    assert not [record for record in late if record.what == "write" and record.token == old], (
        "a late write was accepted"
    )
    rejected = sum(record.what == "rejected" for record in late)
    return f"another process acquired the lock after {others - records[0].time:.1f} s; late writes rejected: {rejected}"


def _lock_holder(cluster: ThrowAwayCluster, store: Path, seconds: float) -> "subprocess.Popen[bytes]":
    command = [
        sys.executable,
        "-m",
        "bench.harness.lock_holder",
        cluster.addresses,
        "shared",
        str(store),
        str(seconds),
    ]
    return subprocess.Popen(command)


def _check_exclusion(records: list[Record]) -> None:
    """Raise AssertionError if two processes held the lock at once, or a fencing token did not increase."""
    holder: Record | None = None
    newest = 0
    for record in records:
        if record.what == "enter":
            assert holder is None, f"{record} while {holder} holds it"
            assert record.token > newest, f"{record} after token {newest}"
            holder, newest = record, record.token
        elif record.what in ("leave", "lost"):
            holder = None


def dying(cluster: ThrowAwayCluster, seconds: float) -> str:
    """Kill an instance while `registry.http` sends 200 GETs per second. None may fail."""
    programs = [
        subprocess.Popen([sys.executable, "-m", "bench.harness.sample_service", cluster.addresses])
        for _ in range(3)
    ]
    try:
        return asyncio.run(_call_shops(cluster.addresses, programs, min(seconds, 10)))
    finally:
        for program in programs:
            program.kill()
            program.wait()


async def _call_shops(addresses: str, programs: "list[subprocess.Popen[bytes]]", seconds: float) -> str:
    calls, tasks = Calls(), set()

    async def call() -> None:
        with calls.timed("GETs"):
            async with registry.http("shop").get("/") as response:
                assert response.status == 200

    async with AsyncClient(addresses) as registry:
        while len(await registry.lookup("shop")) < len(programs):  # noqa: ASYNC110  # there is no event to wait for
            await asyncio.sleep(0.01)
        begin = time.monotonic()
        for number in range(int(200 * seconds)):
            if number == int(100 * seconds):
                programs[0].kill()
            tasks.add(asyncio.create_task(call()))
            await asyncio.sleep(max(0.0, begin + number / 200 - time.monotonic()))
        await asyncio.gather(*tasks)
    calls.check()
    return calls.summary()


SCENARIOS = {
    scenario.__name__: scenario for scenario in (kills, pauses, events, outage, locks, stopped, dying)
}


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--only", default=",".join(SCENARIOS), help="scenarios, separated by commas")
    parser.add_argument("--seconds", type=float, default=60.0, help="of each scenario (default 60)")
    options = parser.parse_args()
    if unknown := set(options.only.split(",")) - set(SCENARIOS):
        parser.error(f"unknown scenario {min(unknown)!r}: choose from {', '.join(SCENARIOS)}")
    broken = 0
    for name in options.only.split(","):
        try:
            with ThrowAwayCluster() as cluster:
                print(f"{name}: {SCENARIOS[name](cluster, options.seconds)}")
        except Exception as error:
            broken = 1
            print(f"{name}: FAILED: {describe_error(error)}")
    return broken


if __name__ == "__main__":
    run_main(main)

"""Sends extreme input to the HTTP, DNS, xDS and Nacos ports of three nodes with 1 GiB and 1,024 descriptors each.

    bench/run.sh fuzz_limits --seconds 600 --seed 1

The exit code is 1 if a node crashes or logs a traceback, an election takes place, a heartbeat on an open connection
fails, an HTTP response is missing or reports an internal error, or a node does not restart afterwards. Prints the
input that blocked an event loop longest, by CPU time. The input comes from `extreme_requests`, `extreme_schemas` and
`extreme_clients` in `bench.harness`.
"""

import http.client
import json
import random
import resource
import socket
import tempfile
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import reduce
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from bench.event_loop.measurement import longest_stall, probed
from bench.event_loop.probe import Stall
from bench.harness.cli import new_parser, run_main
from bench.harness.clusters import MANAGEMENT_TOKEN, pid_of
from bench.harness.extreme_clients import FLOOD, LARGE_PREFIX, ExtremeClient, extreme_client, run_client
from bench.harness.extreme_requests import Extreme, ExtremeRequests
from bench.harness.extreme_schemas import schema_requests
from bench.harness.machine import resident_mib
from raftreg.config.client_limits import raise_open_files
from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, Node, free_ports, wait_until

MEMORY_MAX: Final = 1 << 30  # bytes of address space
OPEN_FILES: Final = 1024
TOKENS: Final = {
    "management": MANAGEMENT_TOKEN,
    "reader": "cccccccc-2222-4333-8444-555555555555",
    "unknown": "dddddddd-2222-4333-8444-555555555555",
    "none": "",
}
_READ: Final = "".join(f'{kind}_prefix "" {{ policy = "read" }}\n' for kind in ("key", "node", "service"))
_STREAMS: Final = ("/v1/agent/monitor", "/v1/raftreg/catalog", "/v1/raftreg/events")
_TIMEOUT_S: Final = 60.0
_REQUESTS_MIN: Final = 30  # also on a slow machine
_SHOWN: Final = 25
_CLIENTS_SHARE: Final = 0.35
_SCHEMAS_SHARE: Final = 0.05
_LARGE_VALUES: Final = 16
_LAST_LARGE: Final = f"/v1/kv/{LARGE_PREFIX}{_LARGE_VALUES - 1}?keys"
_STALLED_MAX: Final = 200  # connections that stay open during later input
_FLOOD_S: Final = 1.0
_HEARTBEAT_S: Final = 0.2
_HEARTBEAT_TIMEOUT_S: Final = 10.0


@dataclass(slots=True)
class Report:
    """The result of a run. `stalls` has each request's longest event loop iteration on any node, in ms of CPU."""

    statuses: Counter[int] = field(default_factory=Counter)
    stalls: list[tuple[float, str]] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    peak_mib: int = 0
    clients: Counter[str] = field(default_factory=Counter)  # by port
    heartbeats_s: list[float] = field(default_factory=list)
    current: str = ""  # the input that is being sent


def send(port: int, request: Extreme) -> tuple[int, bytes]:
    """Return the status and the beginning of the response. The status is 0 if there is none."""
    headers = request.headers | ({"X-Consul-Token": TOKENS[request.caller]} if TOKENS[request.caller] else {})
    size = request.chunk_size
    body = (
        (request.body[at : at + size] for at in range(0, len(request.body), size)) if size else request.body
    )
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=_TIMEOUT_S)) as connection:
        try:
            # A node may respond and close before it has read the whole request.
            with suppress(BrokenPipeError, ConnectionResetError):
                connection.request(request.method, request.target, body or None, headers)
            response = connection.getresponse()
            is_endless = request.route in _STREAMS and response.status == 200
            return response.status, b"" if is_endless else response.read()[:200]
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error).encode()


def _status(node: Node) -> Any:
    return node.get("/v1/raftreg/status", X_Consul_Token=TOKENS["management"]).json()


def _put(node: Node, path: str, body: object) -> None:
    reply = node.put(path, json.dumps(body).encode(), X_Consul_Token=TOKENS["management"])
    if reply.status != 200:
        raise RuntimeError(f"PUT {path}: {reply.status} {reply.text}")


def _start(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = TOKENS["management"]
        node.open_files_max = OPEN_FILES
        node.start()
        resource.prlimit(pid_of(node), resource.RLIMIT_AS, (MEMORY_MAX, MEMORY_MAX))
    for node in cluster.nodes.values():
        wait_until(f"{node.name} is ready", node.is_ready)


def _port(node: Node, name: str) -> int:
    flag = "--dns" if name == "udp" else f"--{name}"
    # The last occurrence of a flag counts.
    address = [value for given, value in pairwise(node.arguments) if given == flag][-1]
    return int(address.rpartition(":")[2])


def _store_large_values(node: Node) -> None:
    for number in range(_LARGE_VALUES):
        # The quota may be full, or a rule may forbid the value.
        node.put(f"/v1/kv/{LARGE_PREFIX}{number}", bytes(500_000), X_Consul_Token=TOKENS["management"])


def _beat(node: Node, stop: threading.Event, report: Report) -> None:
    """Send heartbeats on one connection, which is never opened again."""
    path, headers = f"/v1/agent/check/pass/beat-{node.name}", {"X-Consul-Token": TOKENS["management"]}
    with closing(
        http.client.HTTPConnection("127.0.0.1", node.http, timeout=_HEARTBEAT_TIMEOUT_S)
    ) as connection:
        while not stop.is_set():
            began = time.monotonic()
            try:
                connection.request("PUT", path, headers=headers)
                response = connection.getresponse()
                text = response.read()
                failure = (
                    f"{response.status} {text[:200]!r}"
                    if response.status != 200 or response.will_close
                    else ""
                )
            except (OSError, http.client.HTTPException) as error:
                failure = repr(error)
            if failure:
                report.problems.append(
                    f"a heartbeat at {node.name} failed during {report.current}: {failure}"
                )
                return
            report.heartbeats_s.append(time.monotonic() - began)
            stop.wait(_HEARTBEAT_S)


class _Fuzzer:
    """Sends one input at a time, so that each finding has one cause. Only stalled connections stay for longer."""

    def __init__(self, cluster: Cluster, requests: ExtremeRequests, seed: int, report: Report) -> None:
        self._nodes, self._requests, self._report = cluster.running(), requests, report
        self._random = random.Random(seed)
        self._term = _status(self._nodes[0])["Term"]
        self._stalled: deque[socket.socket] = deque()
        self._count = 0

    def run(self, seconds: float) -> None:
        """Raises OSError or ValueError if a node is down."""
        rng, end = self._random, time.monotonic() + seconds
        try:
            while time.monotonic() < end or self._count < _REQUESTS_MIN:
                node, choice = rng.choice(self._nodes), rng.random()
                if choice < _CLIENTS_SHARE:
                    self._client(node, extreme_client(rng, TOKENS))
                    continue
                for request in (
                    schema_requests(rng) if choice > 1 - _SCHEMAS_SHARE else [self._requests.one()]
                ):
                    self._request(node, request)
        finally:
            self._close_stalled(0)

    def _request(self, node: Node, request: Extreme) -> None:
        report = self._report
        with self._watched(request), ThreadPoolExecutor(request.copies) as pool:
            replies = list(pool.map(send, [node.http] * request.copies, [request] * request.copies))
            report.current += f" -> {replies[0][0]}"
            report.statuses.update(status for status, _ in replies)
            for status, text in set(replies):
                if not status or (status == 500 and (b"internal error" in text or b"got itself" in text)):
                    report.problems.append(f"{report.current}: {text!r}")

    def _client(self, node: Node, client: ExtremeClient) -> None:
        if (
            LARGE_PREFIX in client.what
            and node.get(_LAST_LARGE, X_Consul_Token=TOKENS["reader"]).status == 404
        ):
            _store_large_values(node)
        self._report.clients[client.port] += 1
        with self._watched(client):
            self._stalled += run_client(client, _port(node, client.port))
            if len(self._stalled) >= FLOOD:
                time.sleep(_FLOOD_S)
                if node.get("/livez").status != 200:
                    self._report.problems.append(f"/livez failed during {self._report.current}")
            self._close_stalled(_STALLED_MAX)
            if (
                client.copies >= FLOOD
            ):  # Until then, the node would treat the next input as part of the flood.
                wait_until("the node closes the connections", lambda: node.open_files() < OPEN_FILES // 2)

    def _close_stalled(self, keep: int) -> None:
        while len(self._stalled) > keep:
            self._stalled.popleft().close()

    @contextmanager
    def _watched(self, what: object) -> Iterator[None]:
        """Record the longest event loop iteration, and an election."""
        report, self._count = self._report, self._count + 1
        report.current = f"#{self._count} {what}"
        for node in self._nodes:
            longest_stall(node)
        yield
        # A default read waits until the node has applied the request.
        for node in self._nodes:
            node.get("/v1/kv/barrier", X_Consul_Token=TOKENS["management"])
        longest = reduce(Stall.longest, map(longest_stall, self._nodes))
        report.stalls.append((longest.cpu, report.current))
        before, self._term = self._term, _status(self._nodes[0])["Term"]
        if self._term != before:
            # If the wall-clock time is far above the other two, the machine was too busy.
            times = f"{longest.cpu:.0f} ms of CPU, {longest.blocked:.0f} blocked by other threads"
            report.problems.append(
                f"election after {report.current} ({times}, {longest.wall:.0f} wall-clock)"
            )


def _fuzz(cluster: Cluster, requests: ExtremeRequests, seed: int, seconds: float, report: Report) -> None:
    nodes, stop = cluster.running(), threading.Event()
    for node in nodes:
        _put(node, "/v1/agent/check/register", {"Name": f"beat-{node.name}", "TTL": "1h"})
    with ThreadPoolExecutor(len(nodes)) as pool:
        beating = [pool.submit(_beat, node, stop, report) for node in nodes]
        try:
            _Fuzzer(cluster, requests, seed, report).run(seconds)
            report.peak_mib = round(max(resident_mib(pid_of(node), "VmHWM") for node in nodes))
        except (AssertionError, OSError, ValueError) as error:
            report.problems.append(f"a node is down after {report.current}: {error!r}")
        finally:
            stop.set()
    for one in beating:
        one.result()


def run(folder: Path, seed: int, seconds: float, timing: str = "", module: str = "") -> Report:
    """Fuzz a new cluster in `folder`, then kill and restart all of its nodes.

    The nodes run `module` if it is given, which must start the event loop probe.
    """
    report = Report()
    raise_open_files()
    settings = {"acl": "deny"} | ({"timing": timing} if timing else {})
    with probed(folder, settings) as cluster, socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))  # for health checks; it refuses every connection
        for node in cluster.nodes.values():
            node.module = module or node.module
            for flag, port in zip(("--dns", "--xds", "--nacos"), free_ports(3), strict=True):
                node.arguments += [flag, f"127.0.0.1:{port}"]
        _start(cluster)
        first = cluster["n1"]
        wait_until("the feature level is raised", lambda: _level(first) == LEVEL_MAX)
        _put(first, "/v1/acl/policy", {"Name": "reader", "Rules": _READ})
        _put(first, "/v1/acl/token", {"SecretID": TOKENS["reader"], "Policies": [{"Name": "reader"}]})
        _fuzz(cluster, ExtremeRequests(seed, f"127.0.0.1:{reserved.getsockname()[1]}"), seed, seconds, report)
        for node in cluster.running():
            node.kill()
        try:
            _start(cluster)
            for node in cluster.running():
                _put(node, "/v1/kv/restarted", node.name)
        except (AssertionError, OSError, RuntimeError) as error:
            report.problems.append(f"the cluster does not restart: {error}")
        for node in cluster.nodes.values():
            _, found, rest = node.log.read_text("utf-8", "replace").partition("Traceback")
            if found:
                report.problems.append(f"{node.name} logged a traceback{rest[:3000]}")
    return report


def _level(node: Node) -> int:
    with suppress(ValueError):  # The management token does not exist yet.
        return int(_status(node)["FeatureLevel"])
    return 0


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--timing", default="", help="the nodes' timing setting, such as wan for a busy machine"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftreg-fuzz-") as folder:
        report = run(Path(folder), options.seed, options.seconds, options.timing)
    print(f"{report.statuses.total()} requests: {dict(sorted(report.statuses.items()))}")
    print(f"{report.clients.total()} misbehaving clients: {dict(sorted(report.clients.items()))}")
    print(
        f"{len(report.heartbeats_s)} heartbeats, the slowest in {max(report.heartbeats_s, default=0):.2f} s"
    )
    print(f"peak memory of a node: {report.peak_mib} MiB; longest event loop iterations, in ms of CPU:")
    for cpu_ms, what in sorted(report.stalls, reverse=True)[:_SHOWN]:
        print(f"{cpu_ms:7.1f}  {what}")
    for problem in report.problems:
        print("FAILED:", problem)
    return 1 if report.problems else 0


if __name__ == "__main__":
    run_main(main)

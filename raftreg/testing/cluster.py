"""Temporary local clusters for testing programs that use the registry.

With pytest, use the fixture `raftreg_cluster`; otherwise use `ThrowAwayCluster` directly.
"""

import http.client
import json
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Final, Self, TypeVar

from raftreg.checkers.randomness import RandomStreams
from raftreg.clock import SystemClock
from raftreg.testing.process import as_flags, free_ports, local_nodes

T = TypeVar("T")

_READY_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.02
_RESPONSE_TIMEOUT_S: Final = 2.0
_LOG_TAIL_LINES: Final = 40  # of each node's log, after a failure


class ThrowAwayCluster:
    """A cluster of local processes n1, n2, ... As a context manager, it starts them and cleans up on exit.

    Methods that take a node accept its name, `leader` or `follower`.
    """

    def __init__(self, size: int = 3, **settings: str) -> None:
        """`settings` are flags of every node, such as `timing="wan"`."""
        self._folder = Path(tempfile.mkdtemp(prefix="raftreg-test-"))
        self._clock = SystemClock()
        rng = RandomStreams(int.from_bytes(self._clock.token(8))).stream("ports")
        ports = free_ports(2 * size, rng)
        by_name = {f"n{number + 1}": (ports[size + number], ports[number]) for number in range(size)}
        self._nodes = local_nodes(self._folder, by_name, *as_flags(**settings))
        self._names_by_raft_address = {f"127.0.0.1:{raft}": name for name, (_, raft) in by_name.items()}
        self._running: set[str] = set()

    @property
    def addresses(self) -> str:
        """The comma-separated URLs of all nodes, to pass to a client."""
        return ",".join(f"http://{node.http}" for node in self._nodes.values())

    @property
    def leader(self) -> str:
        """The name of the leader. Waits until there is one."""
        return self._wait("a leader", self._find_leader)

    def processes(self) -> list[int]:
        """Return the PIDs of the running nodes."""
        return [node.pid for node in self._nodes.values() if node.pid is not None]

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop all nodes, and print the tail of their logs after a failure."""
        if error is not None:
            sys.stderr.write(self.logs())
        self.close()

    def start(self, *nodes: str) -> None:
        """Start the given nodes, or all stopped ones, and wait until they are ready."""
        chosen = set(nodes or self._nodes) - self._running
        for name in sorted(chosen):
            self._nodes[name].start()
        self._running |= chosen
        for name in sorted(chosen):
            self._wait(f"{name} is ready", lambda name=name: self._get(name, "/readyz") is not None)  # type: ignore[misc]

    def kill(self, node: str) -> str:
        """Kill a node with SIGKILL and return its name."""
        name = self._node_name(node)
        self._running.discard(name)
        self._nodes[name].end()
        return name

    def pause(self, node: str) -> str:
        """Suspend a node with SIGSTOP, leaving its connections open, and return its name."""
        name = self._node_name(node)
        self._nodes[name].signal(signal.SIGSTOP)
        return name

    def resume(self, node: str) -> None:
        """Resume a paused node."""
        self._nodes[node].signal(signal.SIGCONT)

    def stop_all(self) -> None:
        """Kill all nodes at once. `start` restarts them with their data."""
        for name in sorted(self._running):
            self._nodes[name].signal(signal.SIGKILL)
        for name in sorted(self._running):
            self.kill(name)

    def close(self) -> None:
        """Kill all nodes and delete their data."""
        self.stop_all()
        shutil.rmtree(self._folder, ignore_errors=True)

    def logs(self) -> str:
        """Return the last lines of each node's log."""
        parts = []
        for name, node in self._nodes.items():
            lines = node.log.read_text("utf-8", "replace").splitlines() if node.log.exists() else []
            parts += [f"--- the last lines of {name}", *lines[-_LOG_TAIL_LINES:]]
        return "\n".join(parts) + "\n"

    def _node_name(self, node: str) -> str:
        if node == "leader":
            return self.leader
        if node == "follower":
            return min(self._running - {self.leader})
        if node not in self._nodes:
            raise ValueError(
                f'there is no node "{node}": name one of {", ".join(self._nodes)}, leader or follower'
            )
        return node

    def _find_leader(self) -> str | None:
        """Return the running node that a majority reports as leader, or None."""
        # This route needs no token, even if the cluster denies by default.
        responses = (self._get(name, "/v1/status/leader") for name in self._running)
        seen = [self._names_by_raft_address.get(json.loads(response)) for response in responses if response]
        return next((one for one in self._running if seen.count(one) > len(self._nodes) // 2), None)

    def _get(self, name: str, path: str) -> bytes | None:
        """GET a path from a node. Return the body, or None on any failure."""
        connection = http.client.HTTPConnection(*self._nodes[name].http, timeout=_RESPONSE_TIMEOUT_S)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read()
            return body if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def _wait(self, what: str, probe: Callable[[], T | None]) -> T:
        """Poll until `probe` returns a true value. Raises TimeoutError, with the logs, on timeout or a node's exit."""
        deadline = self._clock.now() + _READY_TIMEOUT_S
        while not (found := probe()):
            ended = [text for name in self._running if (text := self._nodes[name].death())]
            if ended or self._clock.now() > deadline:
                raise TimeoutError(
                    f"{what}: {', '.join(ended) or f'not within {_READY_TIMEOUT_S:g} s'}\n{self.logs()}"
                )
            threading.Event().wait(_POLL_S)
        return found

"""Thousands of watchers in one worker process: blocking queries for Consul's API, streams for etcd."""

import re
import resource
import selectors
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Literal, NamedTuple

from bench.harness.client import CONTENT_LENGTH, Address, Request
from bench.harness.clusters import address_of
from bench.harness.worker import Pipe, worker
from tests.e2e.cluster import Node

TIMEOUT_S = 60.0
_INDEX = re.compile(rb"(?i)x-consul-index: (\d+)")

# Report one change, report every change, or only generate load.
Mode = Literal["once", "repeat", "load"]


@contextmanager
def watchers(
    watches: Sequence[tuple[Address, Request]], mode: Mode = "once"
) -> Iterator[Callable[[], list[float]]]:
    """Enter once all watchers are waiting.

    Yields a function that waits for the next change and returns the `time.monotonic` at which each watcher saw it.
    Watchers that time out are missing from that list.
    """
    with worker(_watch, watches, mode) as pipe:

        def wait() -> list[float]:
            if not pipe.poll(TIMEOUT_S):
                pipe.send("report")
            return list(pipe.recv())

        if len(wait()) < len(watches):
            raise TimeoutError("not every watcher got its first response")
        yield wait


class Response(NamedTuple):
    """A response to a blocking query. `at` is from `time.monotonic`."""

    raft_index: int
    at: float


@contextmanager
def recording_watchers(
    watches: Sequence[tuple[Address, Request]],
) -> Iterator[Callable[[int], list[list[Response]]]]:
    """Enter once all watchers have their first response. Each sends its next blocking query at once.

    Yields a function that waits until all have reached an index, and returns each watcher's responses since the
    previous call. It raises TimeoutError if they do not get there.
    """
    with worker(_record, watches) as pipe:

        def responses_until(index: int) -> list[list[Response]]:
            pipe.send(index)
            if not pipe.poll(TIMEOUT_S):
                raise TimeoutError(f"not every watcher was up to date after {TIMEOUT_S:.0f} s")
            return list(pipe.recv())

        responses_until(1)
        yield responses_until


@contextmanager
def key_watchers(node: Node, count: int) -> Iterator[Callable[[Node], list[float]]]:
    """Watch one key. Yields a function that changes it through a node, and returns each watcher's delay."""
    node.put("/v1/kv/watched", b"before")
    with watchers([(address_of(node), Request("GET", "/v1/kv/watched"))] * count) as wait:

        def change(writer: Node) -> list[float]:
            began = time.monotonic()
            writer.put("/v1/kv/watched", b"after")
            return [seen - began for seen in wait()]

        yield change


def _connect(pipe: Pipe, watches: Sequence[tuple[Address, Request]]) -> selectors.BaseSelector:
    """Start the watchers. The `data` of each key of the selector is its watcher, or None for the pipe."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    selector = selectors.DefaultSelector()
    selector.register(pipe, selectors.EVENT_READ)
    for address, request in watches:
        watcher = _Watcher(address, request)
        selector.register(watcher.socket, selectors.EVENT_READ, watcher)
    return selector


def _record(pipe: Pipe, watches: Sequence[tuple[Address, Request]]) -> None:
    selector = _connect(pipe, watches)
    responses: dict[_Watcher, list[Response]] = {
        key.data: [] for key in selector.get_map().values() if key.data is not None
    }
    awaited_index = 0
    while True:
        for key, _ in selector.select():
            if key.data is None:
                awaited_index = pipe.recv()
            elif key.data.receive():
                responses[key.data].append(Response(key.data.index, time.monotonic()))
                key.data.send_next()
        if awaited_index and all(watcher.index >= awaited_index for watcher in responses):
            pipe.send(list(responses.values()))
            responses = {watcher: [] for watcher in responses}
            awaited_index = 0


def _watch(pipe: Pipe, watches: Sequence[tuple[Address, Request]], mode: Mode) -> None:
    selector = _connect(pipe, watches)
    seen: list[float] = []
    is_first = True
    while True:
        for key, _ in selector.select():
            if key.data is not None and key.data.receive():
                seen.append(time.monotonic())
                if is_first or mode != "once":
                    key.data.send_next()
            if (key.data is None and pipe.recv()) or len(seen) == len(watches):
                if is_first or mode != "load":
                    pipe.send(seen)
                seen, is_first = [], False


@lru_cache(maxsize=1024)
def _blocking_query(request: Request, index: int) -> bytes:
    separator = "&" if "?" in request.path else "?"
    return request._replace(path=f"{request.path}{separator}index={index}&wait=5m").encode()


class _Watcher:
    def __init__(self, address: Address, request: Request) -> None:
        self.socket = socket.create_connection(address)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(request.encode())
        self._request, self._is_stream = request, request.method == "POST"
        self.index, self._buffer = 0, b""

    def receive(self) -> bool:
        """Read what has arrived. Return whether it completes an event, or a response with a new index."""
        if not (data := self.socket.recv(1 << 16)):
            raise ConnectionError("the server closed the connection of a watcher")
        self._buffer += data
        if self._is_stream:
            is_complete = self._buffer.endswith(b"\n\r\n") and not self._buffer.endswith(b"\r\n\r\n")
            self._buffer = b"" if is_complete else self._buffer
            return is_complete
        head, end, body = self._buffer.partition(b"\r\n\r\n")
        length = CONTENT_LENGTH.search(head)
        if not end or (len(body) < int(length[1]) if length else not body.endswith(b"0\r\n\r\n")):
            return False
        if head.startswith(b"HTTP/1.1 503") and not self.index:
            # The first request does not block, so a node may shed it when all watchers start at once.
            self._buffer = b""
            self.socket.sendall(self._request.encode())
            return False
        index = _INDEX.search(head)
        if not head.startswith(b"HTTP/1.1 200") or index is None:
            raise OSError(f"{self._request.path}: {head[:40]!r} {body[:200]!r}")
        previous, self.index, self._buffer = self.index, int(index[1]), b""
        if self.index == previous:
            self.send_next()
        return self.index != previous

    def send_next(self) -> None:
        if not self._is_stream:
            self.socket.sendall(_blocking_query(self._request, self.index))

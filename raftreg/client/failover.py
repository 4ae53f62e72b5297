"""Sends a request to one node after another until one responds.

After `hedge_s` without a response, the request is also sent to the next node, and the first response wins. This is safe
for writes, because all attempts carry the same Idempotency-Key.
"""

import json
import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Generic, NoReturn, Protocol, TypeVar

from raftreg.clock import Clock
from raftreg.errors import Denied, Refused
from raftreg.formats.addresses import Address, parse_address

# --- Node order: stay with a node while it works, and back off from those that fail

_BACKOFF_S: Final = 1.0  # backoff after the first failure; doubles with each further one
_BACKOFF_MAX_S: Final = 30.0


@dataclass(slots=True, eq=False)
class KnownNode:
    """A node's URL and backoff state."""

    url: str
    failures: int = 0  # in a row
    skipped_until: float = 0.0
    # If `url` has one of several IP addresses of a name: that name, for the Host header and for TLS.
    name: Address | None = None

    @property
    def address(self) -> Address:
        _scheme, _, host_and_port = self.url.partition("://")
        return parse_address(host_and_port)


def resolve_all(name: Address) -> list[str]:
    """Return the IP addresses of a name that stands for several nodes, or else none. Blocks, and raises OSError."""
    records = socket.getaddrinfo(name.host, name.port, type=socket.SOCK_STREAM)
    families = {str(host): family for family, _, _, _, (host, *_) in records}
    # One IPv4 and one IPv6 address, as localhost has, are a single node.
    has_several_of_one_family = len(families) > len(set(families.values()))
    return list(families) if has_several_of_one_family else []


def set_reset_on_close(connection: socket.socket, *, enabled: bool = True) -> None:
    """Choose whether closing a socket resets its connection and discards unsent data. Raises OSError.

    After an ordinary close, the kernel keeps sending. An abandoned write could arrive after later ones and undo them.
    """
    linger_s = 0
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", enabled, linger_s))


class KnownNodes:
    """All nodes, in the order in which a request tries them."""

    def __init__(self, urls: Sequence[str], clock: Clock, *, in_given_order: bool = False) -> None:
        self._clock = clock
        self._nodes = [KnownNode(url) for url in urls]
        if not in_given_order:
            # Shuffle, to spread clients over the nodes.
            self._nodes.sort(key=lambda node: clock.uniform(0.0, 1.0))

    @property
    def count(self) -> int:
        return len(self._nodes)

    @property
    def addresses(self) -> list[Address]:
        """The node addresses, the preferred node first."""
        return [node.address for node in self._nodes]

    def in_order(self) -> list[KnownNode]:
        """Return the preferred node first, and nodes in backoff last, ordered by when their backoff ends."""
        now = self._clock.now()
        return sorted(self._nodes, key=lambda node: max(0.0, node.skipped_until - now))

    def answered(self, node: KnownNode) -> None:
        """Reset the node's backoff, and prefer it if the currently preferred node is in backoff."""
        node.failures = 0
        node.skipped_until = 0.0
        if self._nodes[0].skipped_until > self._clock.now():
            # Build a new list, because another thread may be iterating over the old one.
            self._nodes = [node, *(other for other in self._nodes if other is not node)]

    def expand(self, node: KnownNode, hosts: Sequence[str]) -> None:
        """Treat each IP address of the node's name as a node of its own, in place of its previous addresses."""
        name = node.name or node.address
        scheme, _, _ = node.url.partition("://")
        urls = {f"{scheme}://{Address(host, name.port)}" for host in hosts}
        remaining = [other for other in self._nodes if other.name != name or other.url in urls]
        new_urls = urls - {other.url for other in remaining}
        self._nodes = remaining + [KnownNode(url, name=name) for url in new_urls]

    def find(self, url: str) -> KnownNode:
        """Return the node with this URL, or the preferred one if its name no longer has that address."""
        return next((node for node in self._nodes if node.url == url), self._nodes[0])

    def avoid(self, url: str) -> None:
        """Back off from a node whose response turned out to be useless."""
        for node in self._nodes:
            if node.url == url:
                self.failed(node)

    def failed(self, node: KnownNode) -> None:
        """Back off from the node exponentially."""
        node.failures += 1
        doublings = min(node.failures - 1, 10)  # bounded, or a long outage would overflow the float
        backoff_s = min(_BACKOFF_S * 2**doublings, _BACKOFF_MAX_S)
        node.skipped_until = self._clock.now() + backoff_s * self._clock.uniform(0.8, 1.0)


HEDGE_S: Final = 0.25
# Hedging would overload a cluster that is slow as a whole, so at most a tenth of the requests are hedged early.
_HEDGES_MAX: Final = 10.0
_HEDGES_PER_REQUEST: Final = 0.1
_LATE_HEDGE_S: Final = 0.75  # extra delay once the hedging budget is spent
_PAUSE_S: Final = 0.05  # initial backoff after all nodes have failed
_PAUSE_MAX_S: Final = 0.8
# Error bodies after which another node should be tried.
_NO_LEADER: Final = b"No cluster leader"
_OUTCOME_UNKNOWN: Final = b"rpc error: outcome unknown"
# A proxy in front of a node may reject a malformed or oversized request itself. Another address would not help.
_BAD_REQUEST: Final = (400, 413, 414, 431)


@dataclass(frozen=True, slots=True)
class Reply:
    """A node's HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    node: str

    @property
    def index(self) -> int:
        """The X-Consul-Index header, for blocking queries; 0 if absent."""
        text = self.headers.get("X-Consul-Index", "")
        return int(text) if text.isdigit() else 0

    @property
    def cluster_id(self) -> str:
        """Identifies the cluster that the data comes from. It is empty for nodes up to version 0.3.0."""
        return self.headers.get("X-Raftreg-Copy-ID") or self.headers.get("X-Raftreg-Cluster-ID", "")

    @property
    def is_from_copy(self) -> bool:
        """Whether the data comes from the node's copy of another datacenter."""
        return "X-Raftreg-Copy-ID" in self.headers

    @property
    def is_filtered(self) -> bool:
        """Whether the node says that ACLs removed results."""
        return "X-Consul-Results-Filtered-By-ACLs" in self.headers

    @property
    def has_acls(self) -> bool:
        """Whether ACLs are enabled. Nodes up to version 0.3.0 reveal that only with default deny."""
        return self.headers.get("X-Consul-Default-ACL-Policy") == "deny" or "X-Raftreg-ACLs" in self.headers

    @property
    def is_from_node(self) -> bool:
        """Whether the response to a request under /v1 has any header that only a node sends."""
        has_own_header = any(name.lower().startswith(("x-consul-", "x-raftreg-")) for name in self.headers)
        return has_own_header or self.headers.get("Server") == "raftreg"

    def json(self) -> Any:
        """Parse the body as JSON. Raises Refused if it is invalid, since the server is then not a registry."""
        try:
            return json.loads(self.body)
        except ValueError:
            raise Refused(self.status, f"{self.node} did not return a valid registry response") from None


@dataclass(frozen=True, slots=True)
class Try:
    """A failed attempt on one node, as reported in errors."""

    node: str  # the URL
    why: str

    def __str__(self) -> str:
        return f"{self.node} {self.why}"


@dataclass(frozen=True, slots=True)
class Stats:
    """Request counters since the client was created."""

    requests: int = 0  # logical requests, including those of watches
    tries: int = 0  # attempts on individual nodes
    failures: int = 0  # failed attempts
    hedges: int = 0  # attempts started because an earlier one was slow


@dataclass(slots=True)
class RegistryRequest:
    """A request, and the results of its attempts so far."""

    method: str
    path: str
    parameters: Mapping[str, object] = field(default_factory=dict)
    body: bytes = b""
    accept: tuple[int, ...] = (200,)  # the statuses that are results and not errors
    tries: dict[str, Try] = field(default_factory=dict)  # the last failure of each node
    may_have_happened: bool = False  # whether a failed attempt may have been applied
    last_choice: Reply | None = None  # the last retryable error response
    headers: Mapping[str, str] = field(default_factory=dict)
    is_traced: bool = False  # whether it belongs in the application's traces, unlike heartbeats and watches

    @property
    def what(self) -> str:
        """The method and path, for messages."""
        return f"{self.method} {self.path}"


@dataclass(frozen=True, slots=True)
class NodeFailure:
    """The result of a failed attempt on one node."""

    why: str
    is_definite: bool  # the node certainly did not apply the request
    reply: Reply | None = None


class NodeAttempt(Protocol):
    """An attempt on one node: any kind of future."""

    def result(self) -> Reply | NodeFailure:
        """Return the result of a finished attempt."""

    def cancel(self) -> bool:
        """Cancel the attempt."""


A = TypeVar("A", bound=NodeAttempt)


class Sender(ABC, Generic[A]):
    """Implements failover and hedging. Subclasses provide the transport.

    If the transport's methods block instead of yielding to an event loop, so does `send`.
    """

    def __init__(self, nodes: KnownNodes, clock: Clock, token: Callable[[], str]) -> None:
        self.nodes = nodes
        self.clock = clock
        self._token = token
        self._hedges_left = _HEDGES_MAX
        self._counts = dict.fromkeys(("requests", "tries", "failures", "hedges"), 0)

    @abstractmethod
    def _begin(self, node: KnownNode, request: RegistryRequest, headers: Mapping[str, str]) -> A:
        """Start an attempt on one node without waiting."""

    @abstractmethod
    async def _wait(self, attempts: Collection[A], seconds: float) -> Collection[A]:
        """Wait up to `seconds` for any attempt to finish, and return the finished ones."""

    @abstractmethod
    async def _pause(self, seconds: float) -> None:
        """Sleep in the way that suits the transport."""

    @abstractmethod
    def _timeout_error(self, request: RegistryRequest, timeout_s: float) -> Exception:
        """Return the error for a request to which no node responded."""

    @property
    def has_token(self) -> bool:
        return bool(self._token())

    @property
    def stats(self) -> Stats:
        return Stats(**self._counts)

    async def send(
        self, asked: RegistryRequest, timeout_s: float, hedge_s: float = HEDGE_S, *, once: bool = False
    ) -> Reply:
        """Return the first response with an accepted status.

        Raises Refused or Denied if a node rejects the request, and the error of `_timeout_error` on timeout.
        With `once`, each node is tried once and that error is raised as soon as all have failed.
        """
        self._counts["requests"] += 1
        self._hedges_left = min(self._hedges_left + _HEDGES_PER_REQUEST, _HEDGES_MAX)
        headers = dict(asked.headers)
        if asked.method != "GET":
            headers["Idempotency-Key"] = self.clock.token(16).hex()
        deadline = self.clock.now() + timeout_s
        running: dict[A, KnownNode] = {}
        pause_s = _PAUSE_S
        try:
            while True:
                reply = await self._try_each_node(running, asked, headers, deadline, hedge_s, once=once)
                if reply is not None:
                    return reply
                if once and not running:
                    self._give_up(asked, timeout_s, running)
                # Every node has now been tried. Jitter keeps clients from retrying in lockstep.
                until = min(deadline, self.clock.now() + pause_s * self.clock.uniform(0.5, 1.0))
                reply = await self._first_reply(running, asked, until, ignore_failures=True)
                if reply is not None:
                    return reply
                if self.clock.now() >= deadline:
                    self._give_up(asked, timeout_s, running)
                pause_s = min(2 * pause_s, _PAUSE_MAX_S)
        finally:
            for task in running:
                task.cancel()

    async def _try_each_node(
        self,
        running: dict[A, KnownNode],
        request: RegistryRequest,
        headers: Mapping[str, str],
        deadline: float,
        hedge_s: float,
        *,
        once: bool,
    ) -> Reply | None:
        """Start attempts until one gets a response: the next one after a failure, or after `hedge_s` of silence.

        Attempts that have not finished stay in `running`.
        """
        for node in self.nodes.in_order():
            if node in running.values() or (once and node.url in request.tries):
                continue
            if running:
                reply = await self._before_hedge(running, request, deadline)
                if reply is not None:
                    return reply
            if running and self.clock.now() >= deadline:
                break  # The other nodes would be blamed without having had time to respond.
            self._counts["tries"] += 1
            attempt = self._begin(node, request, headers)
            running[attempt] = node
            reply = await self._first_reply(running, request, min(deadline, self.clock.now() + hedge_s))
            if reply is not None:
                return reply
        return None

    async def _before_hedge(
        self, running: dict[A, KnownNode], request: RegistryRequest, deadline: float
    ) -> Reply | None:
        """Wait longer if the hedging budget is spent. Return the response if one arrives meanwhile."""
        if self._hedges_left < 1:
            reply = await self._first_reply(running, request, min(deadline, self.clock.now() + _LATE_HEDGE_S))
            if reply is not None:
                return reply
        if self.clock.now() < deadline:
            self._counts["hedges"] += 1
            self._hedges_left = max(0.0, self._hedges_left - 1)
        return None

    async def _first_reply(
        self,
        running: dict[A, KnownNode],
        request: RegistryRequest,
        until: float,
        *,
        ignore_failures: bool = False,
    ) -> Reply | None:
        """Return the first response, or None at `until`. Without `ignore_failures`, also None once an attempt fails."""
        while (left_s := until - self.clock.now()) > 0:
            if not running:
                await self._pause(left_s)
                return None
            done = await self._wait(running, left_s)
            for task in done:
                node = running.pop(task)
                result = task.result()
                if isinstance(result, Reply):
                    # Later requests should not begin with a node that was overtaken.
                    for slow in running.values():
                        self.nodes.failed(slow)
                    self.nodes.answered(node)
                    request.tries.clear()
                    return self._accepted(result, request)
                self._record_failure(node, request, result)
            if done and not ignore_failures:
                return None
        return None

    def _record_failure(self, node: KnownNode, request: RegistryRequest, failure: NodeFailure) -> None:
        self._counts["failures"] += 1
        self.nodes.failed(node)
        request.tries[node.url] = Try(node.url, failure.why)
        if not failure.is_definite:
            request.may_have_happened = True
        if failure.reply is not None:
            request.last_choice = failure.reply

    def _give_up(
        self, request: RegistryRequest, timeout_s: float, running: Mapping[A, KnownNode]
    ) -> NoReturn:
        """Count the unfinished attempts as failed, with an unknown outcome, and raise the timeout error."""
        for node in running.values():
            self.nodes.failed(node)
            # A retry that the deadline cuts short must not hide a known cause, such as "No cluster leader".
            request.tries.setdefault(node.url, Try(node.url, "did not respond in time"))
        request.may_have_happened |= bool(running)
        raise self._timeout_error(request, timeout_s)

    def _credentials(self) -> dict[str, str]:
        token = self._token()
        return {"X-Consul-Token": token} if token else {}

    def _accepted(self, reply: Reply, request: RegistryRequest) -> Reply:
        """Return the reply if its status is accepted, otherwise raise Refused or Denied with the node's message."""
        if reply.status in request.accept:
            return reply
        text = error_text(reply.body).partition("\n")[0] or "no text"
        hint = reply.headers.get("X-Raftreg-Hint", "")
        summary = f"{request.what}: {reply.node} returned {reply.status}: {text}"
        if hint:
            summary += f"; {hint}"
        if reply.status == 403:
            missing = reply.headers.get("X-Raftreg-Missing", "")
            raise Denied(missing, text=f"{summary}; the token lacks {missing}" if missing else summary)
        raise Refused(reply.status, summary)


def error_text(body: bytes) -> str:
    """Return the message of an error response. Most are plain text; transactions and old versions use JSON."""
    text = body.decode("utf-8", "replace").strip()
    try:
        document = json.loads(text)
        return str(document.get("Error") or "\n".join(one["What"] for one in document["Errors"]))
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return text


def find_failure(reply: Reply, asked: RegistryRequest) -> NodeFailure | None:
    """Return a failure if the response calls for trying another node, or None if it is final."""
    if reply.status in asked.accept or (reply.status < 500 and reply.status != 429):
        return _foreign_failure(reply, asked)
    text = reply.body[:200].decode("utf-8", "replace").strip().partition("\n")[0]
    if reply.status in (429, 503) or _NO_LEADER in reply.body:
        return NodeFailure(f"returned {reply.status}: {text}", is_definite=True, reply=reply)
    if reply.status in (502, 504) or reply.body.startswith(_OUTCOME_UNKNOWN):
        return NodeFailure(f"returned {reply.status}: {text}", is_definite=False, reply=reply)
    return _foreign_failure(reply, asked)


def _foreign_failure(reply: Reply, request: RegistryRequest) -> NodeFailure | None:
    """Return a failure if another server responded, such as a gateway whose 404 does not mean "no such key"."""
    if reply.is_from_node or reply.status in _BAD_REQUEST or not request.path.startswith("/v1/"):
        return None
    why = f"is not a registry node (it returned {reply.status} without a node's headers)"
    # With any other status, a proxy may have passed the request on.
    return NodeFailure(why, is_definite=300 <= reply.status < 500)

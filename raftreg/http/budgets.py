"""The resources that all client listeners of a node share."""

import asyncio
from typing import Final, Protocol

from raftreg.http import body_limits
from raftreg.runtime.connection_budget import ConnectionBudget
from raftreg.runtime.memory import memory_limit
from raftreg.runtime.metrics import Metrics
from raftreg.runtime.request_queues import RequestQueues
from raftreg.runtime.send_budget import SendBudget

_UPLOAD_GRACE_S: Final = 1.0  # A request that is older must make room for others.


class _Rejectable(Protocol):
    def reject(self, text: str) -> None: ...


class GrpcRequestBudget:
    """The memory of large gRPC requests.

    It has the size of HTTP's budget but is separate from it, because a gRPC client's token is inside its message.
    """

    def __init__(self) -> None:
        self.used = 0
        self._unfinished_calls: dict[
            _Rejectable, float
        ] = {}  # with the time when each became large, the oldest first

    def make_room(self, size: int, call: _Rejectable) -> bool:
        """Return whether `call` may grow by `size`. If necessary, reject the oldest unfinished requests."""
        now = asyncio.get_running_loop().time()
        self._unfinished_calls.setdefault(call, now)
        while self.used + size > body_limits.IN_FLIGHT_MAX:
            oldest = next(iter(self._unfinished_calls), None)
            if oldest is None or now - self._unfinished_calls[oldest] < _UPLOAD_GRACE_S:
                return False
            del self._unfinished_calls[oldest]
            oldest.reject("the request was sent too slowly while others needed its memory: retry later")
        return True

    def note_complete(self, call: _Rejectable) -> None:
        self._unfinished_calls.pop(call, None)


class ClientBudgets:
    """File descriptors, time on the event loop, and the memory of unread responses and of gRPC requests."""

    def __init__(self) -> None:
        self.connections = ConnectionBudget()
        self.responses = SendBudget(memory_limit() // 16)
        self.grpc_requests = GrpcRequestBudget()
        self.queues = RequestQueues()

    def add_metrics(self, metrics: Metrics) -> None:
        self.queues.add_metrics(metrics)
        connections = self.connections
        responses = self.responses
        metrics.add_gauge("client_connections", "Client connections on all ports.", lambda: connections.used)
        text = "The limit on client connections, which follows from the open file limit."
        metrics.add_gauge("client_connections_max", text, lambda: connections.limit)
        text = "Client connections that arrived above the limit."
        metrics.add_counter("client_connections_over_limit", text, lambda: connections.rejected)
        text = "Memory of responses that clients have not read yet."
        metrics.add_gauge("unread_response_bytes", text, lambda: responses.used)
        text = "Clients that were disconnected because they read too slowly."
        metrics.add_counter("slow_clients_disconnected", text, lambda: responses.disconnected)

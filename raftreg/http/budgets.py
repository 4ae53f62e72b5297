"""The resources that all client listeners of a node share."""

from raftreg.runtime.connection_budget import ConnectionBudget
from raftreg.runtime.memory import memory_limit
from raftreg.runtime.metrics import Metrics
from raftreg.runtime.send_budget import SendBudget


class ClientBudgets:
    """File descriptors, and the memory of unread responses."""

    def __init__(self) -> None:
        self.connections = ConnectionBudget()
        self.responses = SendBudget(memory_limit() // 16)

    def add_metrics(self, metrics: Metrics) -> None:
        connections, responses = self.connections, self.responses
        metrics.add_gauge("client_connections", "Client connections on all ports.", lambda: connections.used)
        text = "The limit on client connections, which follows from the open file limit."
        metrics.add_gauge("client_connections_max", text, lambda: connections.limit)
        text = "Client connections that arrived above the limit."
        metrics.add_counter("client_connections_over_limit", text, lambda: connections.rejected)
        text = "Memory of responses that clients have not read yet."
        metrics.add_gauge("unread_response_bytes", text, lambda: responses.used)
        text = "Clients that were disconnected because they read too slowly."
        metrics.add_counter("slow_clients_disconnected", text, lambda: responses.disconnected)

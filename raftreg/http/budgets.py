"""The resources that all client listeners of a node share."""

from raftreg.runtime.connection_budget import ConnectionBudget
from raftreg.runtime.metrics import Metrics


class ClientBudgets:
    """File descriptors, and the memory of unread responses."""

    def __init__(self) -> None:
        self.connections = ConnectionBudget()

    def add_metrics(self, metrics: Metrics) -> None:
        connections = self.connections
        metrics.add_gauge("client_connections", "Client connections on all ports.", lambda: connections.used)
        text = "The limit on client connections, which follows from the open file limit."
        metrics.add_gauge("client_connections_max", text, lambda: connections.limit)
        text = "Client connections that arrived above the limit."
        metrics.add_counter("client_connections_over_limit", text, lambda: connections.rejected)

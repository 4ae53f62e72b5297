"""What registration needs to know about this node and about the sender of a request."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable
from typing import Protocol

from raftreg.clock import Clock
from raftreg.registry import Registry
from raftreg.state.commands import Command, Ok


class LocalNode(Protocol):
    """This node, with the registry as the sender's token sees it. `ApiContext` describes the members."""

    @property
    def registry(self) -> Registry: ...
    @property
    def clock(self) -> Clock: ...
    @property
    def node_name(self) -> str: ...
    @property
    def agent_view(self) -> str: ...
    @property
    def register_address(self) -> str: ...


class Caller(ABC):
    """The sender of one request. `source` identifies its host at every node, and is "" if that is unknown."""

    __slots__ = ("is_proxied", "node", "registry", "source")
    node: LocalNode
    registry: Registry
    source: str
    is_proxied: bool

    @abstractmethod
    def write(self, command: Command, attempt: int = 0) -> Awaitable[Ok]:
        """Write a command. If the request has an idempotency key, each `attempt` is applied once per host."""

    @abstractmethod
    def client_address(self) -> str | None:
        """Return the sender's IP address, or None if it is unknown or belongs to this node's machine."""

    @abstractmethod
    def is_local(self, address: str) -> bool:
        """Return whether a normalized address belongs to this node's machine."""

    @abstractmethod
    def advise(self, advice: str) -> None:
        """Append a sentence to the error text if the request fails."""

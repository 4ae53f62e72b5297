"""Narrow views of the registry. Annotate a handler with the smallest that it needs."""

from collections.abc import Coroutine
from typing import Any, Protocol, TypeVar

from raftreg.registry.read_cache import ReadOptions, ReadResult
from raftreg.registry.write_timing import WriteTiming
from raftreg.state import QueryResult, State, StateQuery
from raftreg.state.commands import Command, Ok
from raftreg.state.configuration.rules import Author

T = TypeVar("T")


class RegistryReader(Protocol):
    """Runs queries on this datacenter, the copy of another, or all of them. `Registry` describes the members."""

    datacenter: str
    state: State

    @property
    def whole(self) -> "RegistryReader": ...

    def read(
        self, query: "StateQuery[T]", options: ReadOptions = ...
    ) -> Coroutine[Any, Any, ReadResult[T]]: ...

    def local(self, query: "StateQuery[T]") -> QueryResult[T]: ...


class RegistryWriter(RegistryReader, Protocol):
    """Also changes the state of this datacenter."""

    def write(
        self,
        command: Command,
        *,
        request_id: bytes | None = ...,
        timing: WriteTiming | None = ...,
        author: Author = ...,
    ) -> Coroutine[Any, Any, Ok]: ...

    async def tell_leader(self, kind: str, payload: object) -> object: ...

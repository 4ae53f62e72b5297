"""Calls to a service, whose outcomes make the client avoid a failing instance before the registry notices."""

from collections.abc import Awaitable, Callable
from types import TracebackType

from raftreg.client.discovery import Lookups
from raftreg.client.load_balancing import Calls
from raftreg.client.records import ServiceInstance

# takes the instances that already failed
Choose = Callable[[tuple[ServiceInstance, ...]], Awaitable[ServiceInstance]]


class Use:
    """The context of one call to an instance. An exception in the body counts as a failure."""

    def __init__(self, lookups: Lookups, service: str, choose: Choose) -> None:
        self._lookups, self._service, self._choose = lookups, service, choose
        self._calls: Calls | None = None

    async def __aenter__(self) -> ServiceInstance:
        self._instance = await self._choose(())
        self._calls = self._lookups.calls(self._service)
        self._began = self._calls.begin(self._instance)
        return self._instance

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._calls is not None
        # A cancelled call says nothing about the instance's health.
        succeeded = None if error is not None and not isinstance(error, Exception) else error is None
        self._calls.end(self._instance, self._began, succeeded=succeeded)

"""Calls to a service, whose outcomes make the client avoid a failing instance before the registry notices."""

import re
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import NamedTuple

from raftreg.client.identity import MeshIdentity
from raftreg.client.records import Instances, ServiceInstance
from raftreg.client.services.discovery import Lookups, check_tag
from raftreg.client.services.load_balancing import (
    Calls,
    Picker,
    choose_instance,
    consistent_hash,
    healthy_with_tag,
)

# takes the instances that already failed
Choose = Callable[[tuple[ServiceInstance, ...]], Awaitable[ServiceInstance]]


class ChosenInstance(NamedTuple):
    """An instance for a call, all that were eligible, and where to record the outcome."""

    instance: ServiceInstance
    eligible: Sequence[ServiceInstance]
    calls: Calls


@dataclass(frozen=True, slots=True)
class Balancer:
    """Which instances of a service to call, and how to choose among them."""

    service: str
    tag: str | None
    by: Picker
    prefer: Mapping[str, str]

    def __post_init__(self) -> None:
        by: object = self.by
        if not callable(by) or by is consistent_hash:
            raise TypeError(f"by must be a policy such as round_robin or consistent_hash(key), not {by!r}")
        check_tag(self.tag)
        if not isinstance(self.prefer, Mapping):
            raise TypeError(f"prefer must map metadata keys to values, not {self.prefer!r}")

    def choose(self, found: Instances, calls: Calls, tried: Sequence[ServiceInstance]) -> ChosenInstance:
        instance = choose_instance(found, calls, self.tag, self.by, self.prefer, tried)
        return ChosenInstance(instance, healthy_with_tag(found, self.tag), calls)


def balancers_by_host(
    services: Sequence[str], tag: str | None, by: Picker, prefer: Mapping[str, str] | None
) -> dict[str, Balancer]:
    """Return a balancer for each service. The keys are in lower case, as HTTP libraries report hosts."""
    if not services:
        raise ValueError('services is empty. Name the services to call after the registry, such as "orders".')
    for service in services:
        if not isinstance(service, str):
            raise TypeError(f"services must be names, each as its own argument, not {service!r}")
        if not re.fullmatch(r"[\w.-]+", service, re.ASCII):
            raise ValueError(f"services must be names that are valid as the host of a URL, not {service!r}")
    return {service.lower(): Balancer(service, tag, by, prefer or {}) for service in services}


def check_identity(identity: object) -> None:
    if not isinstance(identity, MeshIdentity | None):
        raise TypeError(f"identity must be the result of the client's identity(), not {identity!r}")


def mutual_tls_context(identity: MeshIdentity, service: str) -> ssl.SSLContext:
    check_identity(identity)
    return identity.client_context(service)


class InstanceCall:
    """A context manager whose body is one call to an instance. An exception counts as a failure."""

    def __init__(self, instance: ServiceInstance, calls: Calls) -> None:
        self._instance = instance
        self._calls = calls

    def __enter__(self) -> ServiceInstance:
        self._began = self._calls.begin(self._instance)
        return self._instance

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None or isinstance(error, Exception):
            self._calls.end(self._instance, self._began, succeeded=error is None)
        else:
            self._calls.cancel(self._instance, self._began)


class Use:
    """The context manager of `AsyncClient.using`."""

    def __init__(self, lookups: Lookups, service: str, choose: Choose) -> None:
        self._lookups = lookups
        self._service = service
        self._choose = choose

    async def __aenter__(self) -> ServiceInstance:
        instance = await self._choose(())
        self._call = InstanceCall(instance, self._lookups.calls(self._service))
        return self._call.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._call.__exit__(kind, error, trace)

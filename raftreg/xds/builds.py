"""Builds xDS resources once for all tokens that see the same services and config entries, whatever their rules are.

The catalog is read once per change, as a `Round`. Each token's part of it comes from the cache of filtered results (see
`access.visibility`), where tokens that see the same rows get the same `encodings`. Those are the key of a build.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, TypeVar, cast
from weakref import WeakSet, ref

from raftreg.access.guard import GuardedRegistry
from raftreg.datacenters import Datacenters
from raftreg.datacenters.failover import live_copy
from raftreg.model import FAULTS, ConfigEntry, KVEntry
from raftreg.model.instances import Instance
from raftreg.registry import ReadOptions, ReadResult, Registry
from raftreg.state import StateQuery
from raftreg.state.catalog import ServiceRow
from raftreg.state.features.config_entries import ConfigList
from raftreg.state.queries import KVList, ServiceOverview, TrafficChange, prepare
from raftreg.xds import steps
from raftreg.xds.encoding import ResourceEncoding
from raftreg.xds.fault_injection import Fault, faults_at
from raftreg.xds.resources import Resources, Traffic, make
from raftreg.xds.routing import Chooser

T = TypeVar("T")

_LOCAL: Final = ReadOptions("stale")  # Routing must keep working without a leader.
_FAULTS_AT_ONCE: Final = 50

# Called with a datacenter and a service before its instances there are read.
OnRemoteRead = Callable[[str, str], None]


@dataclass(eq=False)
class Build:
    """Resources, and what they depend on beside the key under which their round lists them."""

    resources: Resources
    previous: (
        "ref[Resources] | None"  # what they were built from; weak, or each build would hold all earlier ones
    )
    remote_instances: dict[tuple[str, str], Sequence[Instance]]  # by datacenter and service
    readable_services: dict[str, bool]  # those that problems mention, which need not be in the catalog


@dataclass(eq=False)
class Round:
    """The unfiltered inputs at one index of the state, and what was built from them. `until` is a Unix time."""

    number: int
    index: int
    services: ReadResult[tuple[ServiceRow, ...]]
    entries: ReadResult[tuple[ConfigEntry, ...]]
    faults: dict[str, Fault]
    until: float
    builds: defaultdict[Hashable, WeakSet[Build]] = field(default_factory=lambda: defaultdict(WeakSet))


class Builder:
    """Builds the resources of one node. Its caller must run one call at a time."""

    def __init__(self, choose: Chooser, domains: tuple[str, ...], datacenters: Datacenters | None) -> None:
        self._choose = choose
        self._domains = domains
        self._datacenters = datacenters
        self._latest: Round | None = None
        self.rounds_begun = 0

    @property
    def has_links(self) -> bool:
        return self._datacenters is not None and bool(self._datacenters.links)

    async def round_after(self, number: int, registry: Registry) -> Round:
        """Return the latest round if it is current or began after round `number`. Otherwise read a new one."""
        whole = registry.whole
        index = whole.local(TrafficChange()).index
        latest = self._latest
        if latest is not None:
            is_current = latest.index == index and registry.clock.wall() < latest.until
            if is_current or latest.number > number:
                return latest
        self.rounds_begun += 1
        for _ in prepare(whole.state):
            await asyncio.sleep(0)
        services = await whole.read(ServiceOverview(), _LOCAL)
        entries = await whole.read(ConfigList(""), _LOCAL)
        services.repeat = entries.repeat = (
            None  # Many tokens filter these, and no response is cached for them.
        )
        faults, until = await steps.run(_faults(whole.local(KVList(FAULTS)).value, registry.clock.wall()))
        self._latest = Round(self.rounds_begun, index, services, entries, faults, until)
        return self._latest

    async def build(
        self,
        inputs: Round,
        registry: Registry,
        *,
        form: ResourceEncoding,
        trust_domain: str,
        previous: Resources | None,
        on_remote_read: OnRemoteRead,
    ) -> Build:
        """Return the resources that follow `previous` for a token. Another token's build is used if it is the same."""
        services = await _visible(registry, ServiceOverview(), inputs.services)
        entries = await _visible(registry, ConfigList(""), inputs.entries)
        builds = inputs.builds[
            services.encodings, entries.encodings, form.source, trust_domain, self.has_links
        ]
        read_remote = partial(self._read_remote, registry, on_remote_read)
        for build in builds:
            if _is_reusable(build, previous, registry, read_remote):
                return build
        remote_instances: dict[tuple[str, str], Sequence[Instance]] = {}

        def remote(datacenter: str, service: str) -> Sequence[Instance]:
            if (datacenter, service) not in remote_instances:
                remote_instances[datacenter, service] = read_remote(datacenter, service)
            return remote_instances[datacenter, service]

        traffic = Traffic(
            services=services.value,
            entries=entries.value,
            faults=inputs.faults,
            choose=self._choose,
            domains=self._domains,
            datacenter=registry.whole.datacenter,
            form=form,
            now=registry.clock.wall(),
            remote=remote if self.has_links else None,
            trust_domain=trust_domain,
            catalog=inputs.services.value if trust_domain else (),
        )
        made = await steps.run(make(traffic, previous))
        made.index = inputs.index
        made.until = min(made.until, inputs.until)
        # A subset that is hidden from the token would be wrongly reported as undefined.
        mentioned = {name for problem in made.problems for name in problem.others}
        readable = {name: registry.may("service", "read", name) for name in sorted(mentioned)}
        made.problems = [one for one in made.problems if all(readable[name] for name in one.others)]
        build = Build(made, None if previous is None else ref(previous), remote_instances, readable)
        builds.add(build)
        return build

    def _read_remote(
        self, registry: Registry, on_read: OnRemoteRead, datacenter: str, service: str
    ) -> Sequence[Instance]:
        """Return a service's instances in another datacenter, or none unless its link is up."""
        on_read(datacenter, service)
        copy = live_copy(self._datacenters, datacenter, registry)
        rows = () if copy is None else copy.local(ServiceOverview((service,))).value
        return rows[0][2] if rows else ()


async def _visible(registry: Registry, query: StateQuery[T], result: ReadResult[T]) -> ReadResult[T]:
    return await cast("GuardedRegistry", registry).filtered(query, result) if registry.is_guarded else result


def _is_reusable(
    build: Build,
    previous: Resources | None,
    registry: Registry,
    read_remote: Callable[[str, str], Sequence[Instance]],
) -> bool:
    """Return whether a token that sees the same local services and entries would have built the same resources."""
    now = registry.clock.wall()
    if now >= build.resources.until:
        return False
    if build.previous is None:
        has_same_history = previous is None
    else:
        has_same_history = previous is not None and build.previous() is previous
    if not has_same_history and not build.resources.can_follow(previous, now):
        return False
    if any(read_remote(*where) != instances for where, instances in build.remote_instances.items()):
        return False
    readable = build.readable_services
    return all(registry.may("service", "read", name) == readable[name] for name in readable)


def _faults(entries: Iterable[KVEntry], now: float) -> steps.Steps[tuple[dict[str, Fault], float]]:
    faults: dict[str, Fault] = {}
    until = math.inf
    for batch in steps.batches(entries, _FAULTS_AT_ONCE):
        found, end = faults_at(batch, now)
        faults |= found
        until = min(until, end)
        yield
    return faults, until

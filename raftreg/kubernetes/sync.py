"""The sync's main loop: start-up checks, election of the writer, reconciliation, and its health."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import Final

from raftreg.client.errors import LockLost
from raftreg.client.locks import Lock
from raftreg.client.transport import Requests
from raftreg.errors import RaftregError
from raftreg.kubernetes import plan
from raftreg.kubernetes.api_server import KubernetesApi
from raftreg.kubernetes.catalog import TIMEOUT_S, CatalogNode, ImportedService, report_health
from raftreg.kubernetes.plan import InstanceWrite, Json, SideUnreachable, SliceWrite, SyncScope, retry_delays

log = logging.getLogger("raftreg.kubernetes")

_LOCK_TTL_S: Final = 10.0
_HEARTBEAT_S: Final = 5.0
_COALESCE_S: Final = 0.05  # changes that arrive within this time share a pass
_STEP_DOWN_S: Final = 30.0  # without the API server, which another replica may be able to reach
_OUTPUT_MAX: Final = 2000  # characters of the check's output


@dataclass
class PlannedWrites:
    """The writes of one pass by the name of the Service, and what prevents others."""

    instances: dict[str, list[InstanceWrite]] = field(default_factory=dict)
    slices: dict[str, list[SliceWrite]] = field(default_factory=dict)
    imports: set[str] = field(default_factory=set)  # names in the registry
    is_complete: bool = True
    errors: list[str] = field(default_factory=list)
    invalid: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)

    def skip(self, service: str, instance: str, reason: str) -> None:
        self.skipped.append(f"Service {service}: skipped {instance}, because {reason}.")

    def lines(self) -> Iterator[str]:
        """Describe each write."""
        for writes in self.instances.values():
            for instance_id, result, _ in writes:
                if result is None:
                    yield f"deregister {instance_id}"
                else:
                    where = "{Service} at {Address} port {Port}".format_map(result.service)
                    yield f"register {instance_id} as {where}, {result.status}"
        for slice_writes in self.slices.values():
            for verb, body in slice_writes:
                addresses = ", ".join(one["addresses"][0] for one in body.get("endpoints") or ())
                yield f"{verb} EndpointSlice {body['metadata']['name']} with {addresses}"


@dataclass
class _Failure:
    """A write that was rejected, and when to try it again."""

    delays: Iterator[float] = field(default_factory=retry_delays)
    retry_at: float = 0.0
    text: str = ""


class NamespaceSync:
    """Reconciles one namespace with the registry."""

    def __init__(self, api: KubernetesApi, requests: Requests, scope: SyncScope) -> None:
        self._api, self._requests, self._scope, self._clock = api, requests, scope, requests.clock
        self._node = CatalogNode(requests, scope)
        self._imports: dict[str, ImportedService] = {}
        self._import_tasks: dict[str, asyncio.Task[None]] = {}
        self._failures: dict[tuple[str, str], _Failure] = {}
        self._changed = asyncio.Event()
        self._logged: set[str] = set()
        self._health = ("", "")
        self._heartbeat_at = 0.0

    async def dry_run(self) -> PlannedWrites:
        """List both sides and return the plan. Raises RaftregError if that fails."""
        await self._load()
        for name in self._plan().imports:
            self._imports[name] = ImportedService(self._requests, self._scope, name)
            await self._imports[name].load()
        return self._plan()

    async def run(self) -> None:
        """Run until cancelled. Raises RaftregError only at the start, for a wrong configuration."""
        delays = retry_delays()
        while True:
            try:
                await self._load()
                break
            except SideUnreachable as error:
                self._log_once([str(error)])
                await asyncio.sleep(next(delays))
        key = f"raftreg/kubernetes/{self._scope.cluster}/{self._scope.namespace}"
        log.info("Waiting for the lock %s.", key)
        while True:
            try:
                async with Lock(self._requests, key, _LOCK_TTL_S, None, TIMEOUT_S) as lock:
                    log.info("This replica is the writer of the catalog node %s.", self._scope.node)
                    delays = retry_delays()
                    await self._lead(lock)
            except RaftregError as error:
                self._log_once([f"This replica is not the writer: {error}"])
            await asyncio.sleep(next(delays))

    async def _load(self) -> None:
        await self._api.services.load()
        await self._api.slices.load()
        await self._node.refresh()

    async def _lead(self, lock: Lock) -> None:
        """Reconcile after every change. Raises RaftregError to give up the lock."""
        self._node, self._failures, self._health = CatalogNode(self._requests, self._scope), {}, ("", "")
        caches, wake = (self._api.services, self._api.slices), self._changed.set
        watches = [*(cache.follow(wake) for cache in caches), self._node.follow(lock.token, wake)]
        tasks = [asyncio.create_task(watch) for watch in watches]
        current_at = self._clock.now()
        try:
            while True:
                await self._wait()
                for task in (*tasks, *self._import_tasks.values()):
                    # A watch ends only through a bug, which must not leave its cache frozen.
                    if task.done():
                        task.result()
                if all(cache.is_current for cache in caches):
                    await self._report(await self._reconcile(lock))
                    current_at = self._clock.now()
                    continue
                await self._report(
                    PlannedWrites(is_complete=False, errors=[one.error for one in caches if one.error])
                )
                if self._clock.now() - current_at > _STEP_DOWN_S:
                    raise SideUnreachable("it has no current list from the API server.")
        finally:
            tasks += self._import_tasks.values()
            self._imports, self._import_tasks = {}, {}
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _wait(self) -> None:
        """Wait for a change, a retry or the next heartbeat."""
        now = self._clock.now()
        retries = [one.retry_at - now for one in self._failures.values() if one.retry_at > now]
        with suppress(TimeoutError):
            async with asyncio.timeout(min([_HEARTBEAT_S, *retries])):
                await self._changed.wait()
        await asyncio.sleep(_COALESCE_S)
        self._changed.clear()

    async def _reconcile(self, lock: Lock) -> PlannedWrites:
        try:
            await self._node.refresh()
            if not self._node.exists:
                await self._node.create(lock)
        except RaftregError as error:
            return PlannedWrites(is_complete=False, errors=[str(error)])
        # A watch may have failed meanwhile.
        if not (self._api.services.is_current and self._api.slices.is_current):
            return PlannedWrites(is_complete=False)
        planned = self._plan()
        self._follow_imports(planned.imports)
        previous, self._failures = self._failures, {}
        for key in (*product(["register"], planned.instances), *product(["import"], planned.slices)):
            failure = previous.get(key) or _Failure()
            if self._clock.now() >= failure.retry_at:
                try:
                    await self._write(lock, planned, *key)
                    continue
                except LockLost:
                    raise
                except RaftregError as error:
                    failure.text = f"Cannot {key[0]} the Service {key[1]}. {error}"
                    failure.retry_at = self._clock.now() + next(failure.delays)
            self._failures[key] = failure
            planned.errors.append(failure.text)
        return planned

    async def _write(self, lock: Lock, planned: PlannedWrites, direction: str, name: str) -> None:
        if direction == "register":
            await self._node.write(lock, name, planned.instances[name])
            return
        for write in planned.slices[name]:
            if not lock.held:
                raise LockLost(lock.key)
            await self._api.write(write)

    def _follow_imports(self, names: set[str]) -> None:
        for name in self._imports.keys() - names:
            del self._imports[name]
            self._import_tasks.pop(name).cancel()
        for name in names - self._imports.keys():
            self._imports[name] = ImportedService(self._requests, self._scope, name)
            self._import_tasks[name] = asyncio.create_task(self._imports[name].follow(self._changed.set))

    def _plan(self) -> PlannedWrites:
        planned = PlannedWrites(errors=[self._node.error] if self._node.error else [])
        if self._node.is_filtered:
            planned.errors.append(
                f'ACLs hide instances on the node "{self._scope.node}". Use a token with write on their services.'
            )
        slices: dict[str, list[Json]] = defaultdict(list)
        for one in self._api.slices.items.values():
            slices[plan.labels_of(one).get(plan.SERVICE_LABEL, "")].append(one)
        for name in sorted({*self._api.services.items, *self._node.instances, *slices}):
            self._plan_service(planned, name, slices[name])
        return planned

    def _plan_service(self, planned: PlannedWrites, name: str, slices: list[Json]) -> None:
        """Add the writes for one Service, which may no longer exist. Without a valid input, a side stays as it is."""
        service = self._api.services.items.get(name) or {"metadata": {}}
        labels = {} if service["metadata"].get("deletionTimestamp") else plan.labels_of(service)
        registers, imports = (labels.get(label) == "true" for label in (plan.REGISTER, plan.IMPORT))
        instances = self._node.instances.get(name, {})
        own_slices = {one["metadata"]["name"]: one for one in slices if self._scope.owns(one)}
        desired_instances, desired_slices = instances if registers else {}, own_slices if imports else {}
        try:
            options = plan.service_options(service) if registers or imports else None
        except plan.InvalidAnnotation as error:
            planned.invalid.append(f"Service {name} is left unchanged, because {error}.")
            options = None
        skip = partial(planned.skip, name)
        if options is not None and registers:
            desired_instances = plan.pod_instances(self._scope, service, options, slices, instances, skip)
            for taken in desired_instances.keys() & self._node.foreign_ids:
                skip(desired_instances.pop(taken).service["ID"], "another program registered this ID")
        if options is not None and imports:
            planned.imports.add(options.name)
            source = self._imports.get(options.name)
            if source is not None and source.rows is not None:
                desired_slices = plan.imported_slices(
                    self._scope, service, options, source.rows, own_slices, skip
                )
            elif source is not None and source.error:
                planned.errors.append(f"Cannot import the Service {name}. {source.error}")
            else:
                planned.is_complete = False
        if instance_writes := plan.instance_writes(self._scope.node, desired_instances, instances):
            planned.instances[name] = instance_writes
        if slice_writes := plan.slice_writes(desired_slices, own_slices):
            planned.slices[name] = slice_writes

    async def _report(self, planned: PlannedWrites) -> None:
        """Log new problems and update the check. An incomplete pass never counts as healthy, so the TTL may expire."""
        problems = planned.errors + planned.invalid
        self._log_once(problems + planned.skipped)
        if planned.is_complete:
            self._logged = {*problems, *planned.skipped}
        elif not planned.errors:
            return
        status = "critical" if planned.errors else "warning" if problems else "passing"
        health = status, "\n".join(problems)[:_OUTPUT_MAX] or "Both sides are in sync."
        if health == self._health and self._clock.now() < self._heartbeat_at:
            return
        if status == "passing" != self._health[0]:
            log.info("Both sides are in sync.")
        self._health, self._heartbeat_at = health, self._clock.now() + _HEARTBEAT_S
        # A changed token may reveal the hidden instances.
        if self._node.is_filtered:
            self._node.invalidate()
        try:
            await report_health(self._requests, self._scope, *health)
        except RaftregError as error:
            log.warning("Cannot update the sync's health check: %s", error)

    def _log_once(self, problems: list[str]) -> None:
        for problem in problems:
            if problem not in self._logged:
                self._logged.add(problem)
                log.warning("%s", problem)

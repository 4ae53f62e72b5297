"""One direction of the sync: adds registered instances to labelled Services, as EndpointSlices."""

import asyncio
from collections.abc import Callable
from functools import partial

from raftreg.client.core.transport import Requests
from raftreg.client.errors import LockLost
from raftreg.client.locking.lock import Lock
from raftreg.kubernetes import plan
from raftreg.kubernetes.api_server import KubernetesApi
from raftreg.kubernetes.catalog import ImportedService
from raftreg.kubernetes.plan import Json, SideUnreachable, SliceWrite, SyncError, SyncScope
from raftreg.kubernetes.reconciler import Reconciler, SyncProblem


class ImportSync(Reconciler):
    def __init__(self, api: KubernetesApi, requests: Requests, scope: SyncScope) -> None:
        super().__init__(api, scope, plan.IMPORT)
        self._requests = requests
        self._tasks = asyncio.TaskGroup()
        # Both by the name in the registry.
        self._sources: dict[str, ImportedService] = {}
        self._watches: dict[str, asyncio.Task[None]] = {}

    async def dry_run(self) -> list[str]:
        # The first plan only finds the services to read.
        self._plan()
        for source in self._sources.values():
            await source.load()
        lines = []
        for writes in self._plan().values():
            for verb, body in writes:
                addresses = ", ".join(one["addresses"][0] for one in body.get("endpoints") or ())
                lines.append(f"{verb} EndpointSlice {body['metadata']['name']} with {addresses}")
        return lines

    async def run(self, lock: Lock, after_pass: Callable[[], None]) -> None:
        async with self._tasks:
            await super().run(lock, after_pass)

    async def _write_differences(self, lock: Lock) -> bool:
        planned = self._plan()
        has_input = all(source.rows is not None or source.error for source in self._sources.values())
        for name in self._watches.keys() - self._sources.keys():
            self._watches.pop(name).cancel()
        for name in self._sources.keys() - self._watches.keys():
            self._watches[name] = self._tasks.create_task(self._sources[name].follow(self.changed.set))
        for service, writes in planned.items():
            for write in writes:
                name = write.body["metadata"]["name"]
                withdrawal = plan.slice_withdrawal(write, self._api.slices.items.get(name))
                send = partial(self._write, lock, write, withdrawal)
                await self._attempt(service, name, send, is_urgent=withdrawal is not None)
        return has_input

    async def _write(self, lock: Lock, write: SliceWrite, withdrawal: SliceWrite | None) -> SyncError | None:
        """Return the rejection, if any. An admission policy that rejects a new address may still allow `withdrawal`."""
        if not lock.held:
            raise LockLost(lock.key)
        try:
            await self._api.write(write)
        except SideUnreachable as error:
            return error
        except SyncError as error:
            if withdrawal is None or withdrawal == write:
                return error
            return await self._write(lock, withdrawal, None) or error
        return None

    def _plan(self) -> dict[str, list[SliceWrite]]:
        """Return the writes by the name of the Service, which may no longer exist. Updates the set of sources."""
        services = self._begin_plan()
        slices = self._slices_by_service()
        planned = {}
        for name in sorted({*services, *slices}):
            current = {one["metadata"]["name"]: one for one in slices[name] if self._scope.owns(one)}
            desired = self._desired(services[name], current) if name in services else {}
            if desired is not None:
                planned[name] = plan.slice_writes(desired, current)
        used = {options.name for options in self._valid_options.values()}
        self._sources = {name: source for name, source in self._sources.items() if name in used}
        return planned

    def _desired(self, service: Json, current: dict[str, Json]) -> dict[str, Json] | None:
        """Return the slices of a Service by name, or None if they must stay as they are."""
        name = service["metadata"]["name"]
        options = self._options(service, partial(plan.options_of_slices, current))
        if options is None:
            return None
        if options.name not in self._sources:
            self._sources[options.name] = ImportedService(self._requests, self._scope, options.name)
        source = self._sources[options.name]
        if source.error:
            prefix = f"Cannot import the Service {name}. "
            self._plan_problems.append(SyncProblem.of_error(prefix, source.error, prefix))
        if source.error or source.rows is None:
            return None
        if not source.rows and plan.is_from_other_registry(current, source.cluster_id):
            self._warn(
                f"Service {name} keeps its imported endpoints, because the registry was replaced by a cluster without "
                f'the service "{options.name}". Restore a backup, register the instances again, or remove the label '
                f"{plan.IMPORT}."
            )
            return None
        if reason := plan.import_problem(service, options, has_instances=bool(source.rows)):
            self._warn(f"The import into the Service {name} has no effect, because {reason}.")
        skip = partial(self._skip, name)
        return plan.imported_slices(
            self._scope, service, options, source.rows, current, skip, source.cluster_id
        )

"""One direction of the sync: registers the pods of labelled Services."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final

from raftreg.client.core.transport import Requests
from raftreg.client.locking.lock import Lock
from raftreg.kubernetes import plan
from raftreg.kubernetes.api_server import KubernetesApi
from raftreg.kubernetes.catalog import CatalogNode
from raftreg.kubernetes.plan import Changes, InstanceWrite, Json, PodInstance, SideUnreachable, SyncScope
from raftreg.kubernetes.reconciler import Reconciler, SyncProblem

_RETAIN_S: Final = 30.0  # for a pod with an operator's edits to reappear in another slice


class PodSync(Reconciler):
    def __init__(self, api: KubernetesApi, requests: Requests, scope: SyncScope) -> None:
        super().__init__(api, scope, plan.REGISTER)
        self._node = CatalogNode(requests, scope)
        self._missing_since: dict[str, float] = {}  # by the ID of an edited instance

    async def dry_run(self) -> list[str]:
        await self._node.refresh()
        lines = []
        for changes in self._plan().values():
            for instance_id, new in changes.items():
                if new is None:
                    lines.append(f"deregister {instance_id}")
                else:
                    where = "{Service} at {Address} port {Port}".format_map(new.service)
                    lines.append(f"register {instance_id} as {where}, {new.status}")
        return lines

    async def run(self, lock: Lock, after_pass: Callable[[], None]) -> None:
        since = lock.token
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._node.follow(since, self.changed.set))
            await super().run(lock, after_pass)

    async def _write_differences(self, lock: Lock) -> bool:
        await self._node.refresh()
        if not self._node.exists:
            await self._node.create(lock)
        # A watch may have failed meanwhile.
        if not self._api.is_current:
            return False
        planned = self._plan()
        for phase in plan.PHASES:
            try:
                for service, changes in planned.items():
                    await self._write_phase(lock, phase, service, changes)
            except SideUnreachable:
                # Nothing may hold back the withdrawals. A later phase repeats this write, and reports its failure.
                if phase is not plan.successor:
                    raise
        return True

    async def _write_phase(self, lock: Lock, phase: plan.Phase, service: str, changes: Changes) -> None:
        current = self._node.instances.get(service, {})
        # Permissions go by the name in the registry, and a renamed Service has instances under two names.
        by_name: dict[str, list[InstanceWrite]] = defaultdict(list)
        for write in plan.instance_writes(self._scope.node, phase(changes, current), current):
            by_name[write.name].append(write)
        for name, writes in by_name.items():
            send = partial(self._node.write, lock, service, writes)
            subject = f"{phase.__name__} of {service} as {name}"
            await self._attempt(service, subject, send, is_urgent=phase is plan.withdrawals)

    def _plan(self) -> dict[str, Changes]:
        """Return the changes by the name of the Service, which may no longer exist."""
        services = self._begin_plan()
        slices = self._slices_by_service()
        if self._node.error:
            prefix = "Cannot watch the catalog node. "
            self._plan_problems.append(SyncProblem.of_error(prefix, self._node.error, prefix))
        if self._node.is_filtered:
            text = f'ACLs hide instances on the node "{self._scope.node}". Use a token with write on their services.'
            self._plan_problems.append(SyncProblem("critical", key=text, text=text))
        planned = {}
        missing_since = {}
        now = self._clock.now()
        for name in sorted({*services, *self._node.instances}):
            current = self._node.instances.get(name, {})
            desired = {}
            if name in services:
                desired = self._desired(services[name], slices[name], current)
                # A pod that moves between slices is briefly in neither, and a removal would lose the edits.
                for missing in (self._node.edited_ids & current.keys()) - desired.keys():
                    missing_since[missing] = self._missing_since.get(missing, now)
                    if now - missing_since[missing] < _RETAIN_S:
                        desired[missing] = current[missing]._replace(status="critical")
            if changes := plan.instance_changes(desired, current):
                planned[name] = changes
        self._missing_since = missing_since
        return planned

    def _desired(
        self, service: Json, slices: list[Json], current: dict[str, PodInstance]
    ) -> dict[str, PodInstance]:
        options = self._options(service, partial(plan.options_of_instances, current, slices))
        if options is None:
            return {}
        skip = partial(self._skip, service["metadata"]["name"])
        desired = plan.pod_instances(self._scope, service, options, slices, current, skip)
        for taken in desired.keys() & self._node.foreign_ids:
            del desired[taken]
            skip(taken, "another program registered this ID")
        return desired

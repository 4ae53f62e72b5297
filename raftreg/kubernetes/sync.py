"""The sync's main loop: start-up checks, election of the writer, and the report of its health."""

import asyncio
import logging
from contextlib import suppress
from typing import Final, NamedTuple

from raftreg.client.core.transport import Requests
from raftreg.client.errors import LockLost
from raftreg.client.locking.lock import Lock
from raftreg.errors import RaftregError
from raftreg.kubernetes.api_server import KubernetesApi
from raftreg.kubernetes.catalog import TIMEOUT_S, CatalogNode, report_health
from raftreg.kubernetes.import_sync import ImportSync
from raftreg.kubernetes.plan import SideUnreachable, SyncScope, retry_delays
from raftreg.kubernetes.pod_sync import PodSync
from raftreg.kubernetes.reconciler import Reconciler, SyncProblem
from raftreg.model.kubernetes import WITHDRAWALS_WORK, lock_key

log = logging.getLogger("raftreg.kubernetes")

_LOCK_TTL_S: Final = 10.0
_HEARTBEAT_S: Final = 5.0
_STEP_DOWN_S: Final = 30.0  # without the API server, which another replica may be able to reach
_OUTPUT_MAX: Final = 2000  # characters of the check's output
_IN_SYNC: Final = "Both sides are in sync."


class _Directions(NamedTuple):
    pods: Reconciler
    imports: Reconciler


class NamespaceSync:
    """Reconciles one namespace with the registry."""

    def __init__(self, api: KubernetesApi, requests: Requests, scope: SyncScope) -> None:
        self._api = api
        self._requests = requests
        self._scope = scope
        self._clock = requests.clock
        self._logged: set[str] = set()  # the keys of problems
        self._logged_status = ""
        self._reported = ("", "")  # the status and output of the check
        self._report_problems: list[SyncProblem] = []
        self._heartbeat_at = 0.0

    async def dry_run(self) -> tuple[list[str], list[SyncProblem]]:
        """List both sides, and return the planned writes and the problems. Raises RaftregError if that fails."""
        await self._api.services.load()
        await self._api.slices.load()
        directions = self._new_directions()
        lines = [line for one in directions for line in await one.dry_run()]
        return lines, self._problems(directions)

    async def run(self) -> None:
        """Run until cancelled. Raises RaftregError only at the start, for a wrong configuration."""
        key = lock_key(self._scope.cluster, self._scope.namespace)
        delays = retry_delays()
        has_started = False
        is_waiting = False
        while True:
            try:
                await self._check_both_sides()
                has_started = True
                if not is_waiting:
                    log.info("Waiting for the lock %s.", key)
                is_waiting = True
                async with Lock(self._requests, key, _LOCK_TTL_S, None, TIMEOUT_S) as lock:
                    log.info("This replica is the writer of the catalog node %s.", self._scope.node)
                    is_waiting = False
                    delays = retry_delays()
                    await self._lead(lock)
            except LockLost:
                pass  # The lock has logged its loss, with the reason.
            except RaftregError as error:
                if not has_started and not isinstance(error, SideUnreachable):
                    raise
                self._log_once([SyncProblem.of_error("registry", error, "This replica is not the writer: ")])
            await asyncio.sleep(next(delays))

    async def _check_both_sides(self) -> None:
        """Raise RaftregError unless this replica can read both sides. If it cannot, another should get the lock."""
        await CatalogNode(self._requests, self._scope).refresh()
        await self._api.reconnect()
        await self._api.services.load()
        await self._api.slices.load()

    def _new_directions(self) -> _Directions:
        return _Directions(
            pods=PodSync(self._api, self._requests, self._scope),
            imports=ImportSync(self._api, self._requests, self._scope),
        )

    async def _lead(self, lock: Lock) -> None:
        """Run the watches and both directions, and report their health. Raises RaftregError to give up the lock."""
        directions = self._new_directions()
        pass_ended = asyncio.Event()
        self._reported = ("", "")
        self._logged_status = ""

        def wake() -> None:
            for direction in directions:
                direction.changed.set()

        tasks = [asyncio.create_task(cache.follow(wake)) for cache in (self._api.services, self._api.slices)]
        tasks += [asyncio.create_task(one.run(lock, pass_ended.set)) for one in directions]
        current_at = self._clock.now()
        try:
            while self._clock.now() - current_at < _STEP_DOWN_S:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_HEARTBEAT_S):
                        await pass_ended.wait()
                pass_ended.clear()
                for task in tasks:
                    # A task ends only through a bug, which must end the process rather than freeze its data.
                    if task.done():
                        task.result()
                await self._report(directions)
                if self._api.is_current:
                    current_at = self._clock.now()
            raise SideUnreachable("it has no current list from the API server.")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _problems(self, directions: _Directions) -> list[SyncProblem]:
        """Return one problem per key, the critical ones first."""
        caches = (self._api.services, self._api.slices)
        problems = [SyncProblem.of_error("API server", cache.error) for cache in caches if cache.error]
        problems += [problem for one in directions for problem in one.problems]
        distinct = {problem.key: problem for problem in problems}
        return sorted(distinct.values(), key=lambda problem: problem.status != "critical")

    async def _report(self, directions: _Directions) -> None:
        """Log what changed, and update the check. An incomplete pass never counts as healthy, so the TTL may expire."""
        problems = self._problems(directions)
        is_complete = all(one.is_complete for one in directions)
        self._log_once(problems)
        if is_complete or _status_of(problems) == "critical":
            await self._update_check(problems, directions.pods)
        problems = self._report_problems + problems
        status = _status_of(problems)
        if not is_complete and status != "critical":
            return
        if is_complete:
            self._logged = {problem.key for problem in problems}
        if status == "passing" and self._logged_status != "passing":
            log.info(_IN_SYNC)
        elif status == "warning" and self._logged_status in ("", "critical"):
            log.info("The sync works, apart from the warnings about single Services.")
        self._logged_status = status

    async def _update_check(self, problems: list[SyncProblem], pods: Reconciler) -> None:
        status = _status_of(problems)
        output = "\n".join(problem.text for problem in problems)[:_OUTPUT_MAX] or _IN_SYNC
        has_watch_failed = self._api.services.error or self._api.slices.error
        if status == "critical" and pods.withdrawals_work and not has_watch_failed:
            # Otherwise, one rejected Service would hold the rollouts of all others.
            output = f"{WITHDRAWALS_WORK}\n{output}"
        if (status, output) == self._reported and self._clock.now() < self._heartbeat_at:
            return
        self._reported = (status, output)
        self._heartbeat_at = self._clock.now() + _HEARTBEAT_S
        self._report_problems = []
        try:
            await report_health(self._requests, self._scope, status, output)
        except RaftregError as error:
            self._report_problems = [
                SyncProblem.of_error("registry", error, "Cannot update the sync's health check. ")
            ]
            self._log_once(self._report_problems)

    def _log_once(self, problems: list[SyncProblem]) -> None:
        for problem in problems:
            if problem.key not in self._logged:
                self._logged.add(problem.key)
                log.warning("%s", problem.text)


def _status_of(problems: list[SyncProblem]) -> str:
    """Return the status of the check for problems that are sorted by severity."""
    return problems[0].status if problems else "passing"

"""What the two directions of the sync share: the loop, the backoff after rejections, and the list of problems."""

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from raftreg.client.errors import Unavailable, Unknown
from raftreg.client.locking.lock import Lock
from raftreg.client.supervision import describe_failure
from raftreg.errors import Denied, RaftregError
from raftreg.kubernetes import plan
from raftreg.kubernetes.api_server import KubernetesApi
from raftreg.kubernetes.plan import Json, ServiceOptions, SyncError, SyncScope

_COALESCE_S: Final = 0.05  # changes that arrive within this time share a pass
_RETRY_S: Final = 1.0  # between passes while something fails
_IDLE_S: Final = 5.0


class SyncProblem(NamedTuple):
    """Something that the operator should know. It is logged once per `key`, since the text may vary between retries."""

    status: Literal["warning", "critical"]
    key: str
    text: str

    @classmethod
    def of_error(cls, subject: str, error: Exception | str, prefix: str = "") -> "SyncProblem":
        """A cause that fails every request is one problem, whatever its subject."""
        cause = error.__cause__ if isinstance(error, SyncError) else error
        if isinstance(cause, Unavailable | Unknown):
            key = "registry unavailable"
        elif isinstance(cause, Denied) and not cause.missing:
            key = "token rejected"
        else:
            key = f"{subject}: {type(error).__name__}"
        return cls("critical", key, prefix + describe_failure(error))


@dataclass
class _Rejection:
    problem: SyncProblem
    delays: Iterator[float]
    retry_at: float
    is_urgent: bool


class Reconciler(ABC):
    """One direction of the sync. Each has its own loop, so that slow writes to one side never delay the other."""

    def __init__(self, api: KubernetesApi, scope: SyncScope, label: str) -> None:
        self._api = api
        self._scope = scope
        self._label = label
        self._clock = api.clock
        self._valid_options: dict[str, ServiceOptions] = {}  # by the name of the Service
        self._plan_problems: list[SyncProblem] = []
        self._pass_problems: list[SyncProblem] = []
        self._rejections: dict[str, _Rejection] = {}
        self._pending: set[str] = set()  # the subjects of the writes that the current pass needed
        self.changed = asyncio.Event()
        self.is_complete = False  # whether the last pass had all its input

    @abstractmethod
    async def dry_run(self) -> list[str]:
        """Read the registry, and describe each write that a pass would make."""

    @abstractmethod
    async def _write_differences(self, lock: Lock) -> bool:
        """Plan and write. Return False if some input has not arrived yet."""

    @property
    def problems(self) -> list[SyncProblem]:
        rejected = [one.problem for one in self._rejections.values()]
        return self._pass_problems + rejected + self._plan_problems

    @property
    def withdrawals_work(self) -> bool:
        """Whether the last pass saw everything, and made all the writes that take traffic away."""
        lacks_input = any(problem.status == "critical" for problem in self._plan_problems)
        is_rejected = any(one.is_urgent for one in self._rejections.values())
        return self.is_complete and not lacks_input and not is_rejected

    async def run(self, lock: Lock, after_pass: Callable[[], None]) -> None:
        """Reconcile after every change. Never returns."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S if self._rejections or self._pass_problems else _IDLE_S):
                    await self.changed.wait()
            await asyncio.sleep(_COALESCE_S)
            self.changed.clear()
            await self.reconcile(lock)
            after_pass()

    async def reconcile(self, lock: Lock) -> None:
        """Make one pass, and update `problems` and `is_complete`."""
        self._pending = set()
        try:
            self.is_complete = self._api.is_current and await self._write_differences(lock)
        except RaftregError as error:
            self.is_complete = False
            self._pass_problems = [SyncProblem.of_error("registry", error)]
            return
        self._pass_problems = []
        if self.is_complete:
            self._rejections = {key: one for key, one in self._rejections.items() if key in self._pending}

    async def _attempt(
        self,
        service: str,
        subject: str,
        write: Callable[[], Awaitable[SyncError | None]],
        *,
        is_urgent: bool,
    ) -> None:
        """Call `write`, and record the rejection that it returns. Urgent writes do not back off."""
        self._pending.add(subject)
        previous = self._rejections.get(subject)
        if previous is not None and not is_urgent and self._clock.now() < previous.retry_at:
            return
        error = await write()
        if error is None:
            self._rejections.pop(subject, None)
            return
        prefix = f"Cannot {self._label.removeprefix('raftreg/')} the Service {service}. "
        delays = plan.retry_delays() if previous is None else previous.delays
        problem = SyncProblem.of_error(prefix, error, prefix)
        retry_at = self._clock.now() + next(delays)
        self._rejections[subject] = _Rejection(problem, delays, retry_at, is_urgent)

    def _begin_plan(self) -> dict[str, Json]:
        """Forget the previous plan's problems, and return the Services with this direction's label, by name."""
        self._plan_problems = []
        services = {}
        for name, service in self._api.services.items.items():
            value = plan.labels_of(service).get(self._label, "false")
            if value not in ("true", "false"):
                self._warn(
                    f'Service {name} is ignored, because {self._label} is "{value}". Use "true" or "false".'
                )
            elif value == "true" and not service["metadata"].get("deletionTimestamp"):
                services[name] = service
        self._valid_options = {name: one for name, one in self._valid_options.items() if name in services}
        return services

    def _slices_by_service(self) -> defaultdict[str, list[Json]]:
        slices = defaultdict(list)
        for one in self._api.slices.items.values():
            slices[plan.labels_of(one).get(plan.SERVICE_LABEL, "")].append(one)
        return slices

    def _options(self, service: Json, recover: Callable[[], ServiceOptions | None]) -> ServiceOptions | None:
        """Return the Service's last valid options, if any. `recover` derives them from what an earlier sync wrote."""
        name = service["metadata"]["name"]
        options: ServiceOptions | None
        try:
            options = plan.service_options(service)
        except plan.InvalidAnnotation as error:
            options = self._valid_options.get(name) or recover()
            effect = "is not synchronized" if options is None else "keeps its last valid annotations"
            self._warn(f"Service {name} {effect}, because {error}.")
        if options is not None:
            self._valid_options[name] = options
        return options

    def _skip(self, service: str, instance: str, reason: str) -> None:
        self._warn(f"Service {service}: skipped {instance}, because {reason}.")

    def _warn(self, text: str) -> None:
        self._plan_problems.append(SyncProblem("warning", key=text, text=text))

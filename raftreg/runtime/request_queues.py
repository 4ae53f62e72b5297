"""The queues in which requests wait for the event loop, and the rule for shedding load.

Each kind of request has its own queue with a share of every event loop iteration, so a flood of one kind neither delays
the others for long nor starves them. Heartbeats have the largest share.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Final

from raftreg.clock import stopwatch
from raftreg.errors import Overloaded
from raftreg.runtime.event_loop import REQUESTS
from raftreg.runtime.metric_values import Durations
from raftreg.runtime.metrics import Metrics

OVERLOAD_S = (
    2.0  # A queue that has not been empty for this long is overloaded. A shorter burst is served in full.
)
WAIT_S_MAX = 1.0  # in an overloaded queue
_RECOVERY_S: Final = 10.0  # time to work off the backlog after the process was paused
_ITERATION_S_MAX: Final = 0.1  # The rest of a longer iteration is a pause, which does not count as waiting.
_SHEDDING_BUDGET_S: Final = 0.008
_LONG_WAIT_S: Final = 0.05
_BLOCKED_POLL_S: Final = 0.002
OVERLOADED: Final = "This node is overloaded with reads. Retry on another node, or after a second."

# Gets whether the request has waited too long, and returns whether it was rejected for that.
QueuedRequest = Callable[[bool], bool]


class RequestQueue:
    """Starts up to `at_once` requests per event loop iteration, for at most `budget_s`, in the order of arrival."""

    def __init__(self, at_once: int = REQUESTS, budget_s: float = 0.002) -> None:
        self.waits = Durations()
        self.is_blocked: Callable[[], bool] = bool  # whether requests must wait although there is time
        self.on_backlog: Callable[[], object] = bool  # called in each iteration while requests wait long
        self._at_once = at_once
        self._budget_s = budget_s
        self._started = 0  # requests in this iteration
        self._began: float | None = None  # when the first of them started
        self._backlog_s = 0.0  # how long the queue has not been empty, without pauses
        # With the time of arrival, and `_backlog_s` at that time.
        self._waiting: deque[tuple[QueuedRequest, float, float]] = deque()

    def try_start(self) -> bool:
        """Return whether a request may start now. If not, the caller must `add` it."""
        if self._began is None:
            asyncio.get_running_loop().call_soon(self._next_iteration)
            self._started = 0
            self._began = stopwatch()
        elif self._waiting or self._started >= self._at_once or stopwatch() - self._began >= self._budget_s:
            return False
        if self.is_blocked():
            return False
        self._started += 1
        self.waits.buckets[0] += 1
        return True

    def add(self, request: QueuedRequest) -> None:
        self._waiting.append((request, stopwatch(), self._backlog_s))

    def _next_iteration(self) -> None:
        previous = self._began
        waiting = self._waiting
        if previous is None or not waiting:
            self._began = None
            self._backlog_s = 0.0
            return
        loop = asyncio.get_running_loop()
        is_blocked = self.is_blocked()
        if is_blocked:
            loop.call_later(_BLOCKED_POLL_S, self._next_iteration)
        else:
            loop.call_soon(self._next_iteration)
        now = began = self._began = stopwatch()
        self._started = 0
        self._backlog_s += min(began - previous, _ITERATION_S_MAX)
        if now - waiting[0][1] > _LONG_WAIT_S:
            self.on_backlog()
        late_before_s = self._backlog_s - WAIT_S_MAX if self._backlog_s > OVERLOAD_S else -math.inf
        # Shedding has a budget of its own, or a large flood would leave no time to serve anything.
        shedding_s = 0.0
        while waiting and self._started < self._at_once and now - began - shedding_s < self._budget_s:
            is_late = waiting[0][2] < late_before_s and shedding_s < _SHEDDING_BUDGET_S
            if is_blocked and not is_late:
                return
            request, arrived_at, _ = waiting.popleft()
            self.waits.add(now - arrived_at)
            is_shed = request(is_late)
            before = now
            now = stopwatch()
            if is_shed:
                shedding_s += now - before
            else:
                self._started += 1


class RequestQueues:
    """The queues of a node by kind of request, and the count of requests that were shed."""

    def __init__(self) -> None:
        self.by_kind = {
            "heartbeat": RequestQueue(8 * REQUESTS, 0.008),
            "expensive": RequestQueue(1),
            **{kind: RequestQueue() for kind in ("cached", "read", "blocking", "other")},
            # Reads wait here a second time if their response is sent in chunks.
            "medium": RequestQueue(),
            "large": RequestQueue(),
        }
        self.since_pause_s: Callable[[], float] = lambda: math.inf  # since the process was last paused
        self.is_locked: Callable[[str], bool] = lambda key: False  # whether a session holds a key
        self.shed = 0
        self._shed_at: float | None = None

    async def wait(self, kind: str) -> None:
        """Wait in a queue. Raises Overloaded if the request is shed."""
        queue = self.by_kind[kind]
        if queue.try_start():
            return
        shed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def resume(is_late: bool) -> bool:
            if not shed.done():
                shed.set_result(is_late and self.try_shed())
            return shed.cancelled() or shed.result()

        queue.add(resume)
        if await shed:
            raise Overloaded(OVERLOADED)

    def try_shed(self) -> bool:
        """Count a late request as shed and return True, unless a pause of the process explains the backlog."""
        if self.since_pause_s() < _RECOVERY_S:
            return False
        self.shed += 1
        self._shed_at = stopwatch()
        return True

    def since_shed_s(self) -> float | None:
        return None if self._shed_at is None else round(stopwatch() - self._shed_at, 3)

    def add_metrics(self, metrics: Metrics) -> None:
        metrics.queue_times = {kind: queue.waits for kind, queue in self.by_kind.items()}
        text = "Reads that were rejected with 503 because the node was overloaded."
        metrics.add_counter("http_requests_shed", text, lambda: self.shed)

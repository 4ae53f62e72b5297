"""Schedules and runs the probes that are assigned to this node, with bounded concurrency."""

import asyncio
import logging
import math
import resource
from collections.abc import Sequence
from typing import Final, Protocol

from msgspec.structs import replace

from raftreg.checks.assignment import Assignment, aimed_at_origin, is_on_wrong_machine
from raftreg.checks.dial import RESOURCE_ERRNOS, NotProbed, ProbeFailed, TargetUnreachable
from raftreg.checks.factory import KINDS, Ask
from raftreg.checks.indirect import IndirectProbes
from raftreg.checks.output_updates import OutputUpdates
from raftreg.checks.reports import NoteOutput, Reports
from raftreg.checks.result import CheckOutcome
from raftreg.checks.schedule import SLOW_S, Slots, next_time
from raftreg.checks.thresholds import Thresholds
from raftreg.duties.check_changes import ChangedChecks
from raftreg.duties.deadlines import Deadlines, Key
from raftreg.errors import NotApplied, RaftregError
from raftreg.model import MEMBER_ABSENT, SERVER_SERVICE, Check, Probe, Status
from raftreg.registry import EVERYTHING, PeerStatus, Registry
from raftreg.state import Topic
from raftreg.state.absence import unconfirmed_checks
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister

log = logging.getLogger(__name__)

INTERVAL_S_MIN: Final = 1.0
FIRST_PART: Final = 0.1  # a check with no known status is first probed within this fraction of its interval
# A check that moved here is probed within this time, plus 10 ms for each that moved before it, and always within its
# interval. A faster takeover would hold up the clients of the failed node, which reconnect at the same time.
PROMPT_S: Final = 0.5
_MOVED_SPACING_S: Final = 0.01
_TAKEOVER_S: Final = 2.0
_CHANGES_MAX: Final = 128  # changed checks handled per event loop iteration
_PROBE_STARTS_MAX: Final = 16  # probes started per event loop iteration
_ITERATION_S_MIN: Final = 0.005
_READY_PAUSE_S: Final = 0.2
_SLOTS_MAX: Final = 1024
# Once no member reaches the target of a critical check, the others try it again only this often.
INDIRECT_PAUSE_S: Final = 10.0
_WRONG_MACHINE: Final = (
    "This check runs a script or probes localhost, but its instance was moved away from the node that it was "
    "registered through. Register the instance again."
)


class Observer(Protocol):
    """Receives probe metrics."""

    def count_probe(self, kind: str, status: Status, lateness_s: float) -> None:
        """Count a probe with its result. It began `lateness_s` after it was due."""


class Maker(Protocol):
    """The interface of `ProbeFactory`, which tests replace."""

    def make(self, probe: Probe) -> Ask:
        """Return the function that probes a check of that definition once."""

    def close(self) -> None:
        """Release shared resources. No more probes are made."""


class ProbedCheck:
    """The probing state of one check. It is replaced when the check's definition changes."""

    __slots__ = (
        "ask", "check", "due", "indirect_after", "indirect_task", "interval_s", "is_slow", "key", "outputs",
        "passed_at", "repeats", "spreads", "task", "thresholds", "unconfirmed_failures", "wanted",
    )  # fmt: skip

    def __init__(self, check: Check, probe: Probe, ask: Ask, *, settled: bool) -> None:
        self.check = check
        self.key = (fold(check.node), check.id)
        self.ask = ask
        self.interval_s = max(probe.interval_s, INTERVAL_S_MIN)
        self.thresholds = Thresholds(probe, settled=settled)
        self.outputs = OutputUpdates()
        self.due = 0.0
        self.spreads = False  # add jitter to the second probe, because the first was run early
        self.repeats = False  # the next probe repeats one whose result was not trusted
        self.is_slow = True  # until the first fast response, so that new targets cannot delay healthy ones
        self.wanted = True
        self.task: asyncio.Task[None] | None = None
        self.passed_at = -math.inf  # when the last probe began, if it succeeded
        self.indirect_task: asyncio.Task[None] | None = None
        self.indirect_after = -math.inf
        self.unconfirmed_failures = 0  # probes that wait for the result of `indirect_task`

    @property
    def tasks(self) -> list[asyncio.Task[None]]:
        """The running probes, direct and indirect."""
        return [task for task in (self.task, self.indirect_task) if task is not None]


class Prober:
    """Probes the checks of this node, and its share of those of absent members. It has no overhead without checks."""

    def __init__(
        self,
        registry: Registry,
        note: NoteOutput,
        kinds: Maker,
        observer: Observer | None = None,
        unreachable: set[Key] | None = None,
    ) -> None:
        """`note` receives new output of a check whose status is unchanged. `kinds` creates the probes.

        `unreachable` is kept filled with the checks whose targets this node cannot reach, although another member can.
        """
        self._registry = registry
        self._clock = registry.clock
        self._kinds = kinds
        self._reports = Reports(registry, note, self._probe_again)
        self._observer = observer
        self._assignment = Assignment(fold(registry.node_name))
        self._watched: dict[str, dict[str, ProbedCheck]] = {}  # by folded node name and check id
        self._changed: dict[str, ChangedChecks] = {}  # for the same nodes
        self._follow(self._assignment.node)
        self._due_checks = Deadlines()
        self._slots: Slots[ProbedCheck] = Slots(_slots_max())
        self._indirect = IndirectProbes(registry, self._probe_for_member, _slots_max() // 2)
        self.unreachable = set() if unreachable is None else unreachable
        self._returned_at = -math.inf  # when this node's last absence ended
        self._is_first_scan = True
        self._moved_count = 0  # checks in the current burst that moved here from another node
        self._next_scan_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._wakes_at = 0.0
        self._running = False
        self._start_task: asyncio.Task[None] | None = None
        registry.on_topics(self._on_topics, keys=False)

    @property
    def in_flight(self) -> int:
        """The number of running probes."""
        return self._slots.taken

    def __len__(self) -> int:
        """Return how many checks this node probes."""
        return sum(map(len, self._watched.values()))

    async def start(self) -> None:
        """Start probing once this node has caught up; until then its checks may have moved elsewhere."""
        self._start_task = asyncio.create_task(self._begin(), name="prober")

    async def stop(self) -> None:
        self._running = False
        if self._timer is not None:
            self._timer.cancel()
        tasks = [task for checks in self._watched.values() for one in checks.values() for task in one.tasks]
        if self._start_task is not None:
            tasks.append(self._start_task)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._reports.stop()
        self._kinds.close()

    async def _begin(self) -> None:
        while True:
            try:
                await self._registry.check_ready()
                break
            except NotApplied as error:
                log.debug("checks are not probed yet: %s", error)
                await asyncio.sleep(_READY_PAUSE_S)
        self._running = True
        self._assign()
        self.turn()

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        """Note changed checks, and wake up for them."""
        for changed in self._changed.values():
            changed.on_topics(topics)
        if ("service", SERVER_SERVICE) in topics or EVERYTHING in topics:
            self._assign()
        if self._has_changes:
            self._wake_at(self._next_scan_at)

    @property
    def _has_changes(self) -> bool:
        return any(changed.pending for changed in self._changed.values())

    def _follow(self, node: str) -> None:
        self._changed[node] = ChangedChecks(self._registry, self._watched.setdefault(node, {}), node)

    def _assign(self) -> None:
        """Reconsider the checks of other nodes if a member has left or returned."""
        before = self._assignment
        now = Assignment.of(self._registry)
        if now == before:
            return
        self._assignment = now
        if now.node in (*before.absent, *now.absent):
            self._reports.note_contact_lost()
        if now.node in before.absent and now.node not in now.absent:
            self._returned_at = self._clock.now()
            self._changed[now.node].list_again()
        for node in now.absent:
            if node not in self._changed:
                self._follow(node)
        for node, changed in self._changed.items():
            if node != now.node:
                changed.list_again()

    def turn(self) -> None:
        """Handle changed checks, start due probes, and re-arm the timer."""
        self._timer = None
        now = self._clock.now()
        try:
            if self._has_changes and now >= self._next_scan_at:
                self._process_changes(now)
            self._start_due(now)
        except Exception:
            log.exception("checks: scheduling failed; retrying in %.1f s", INTERVAL_S_MIN)
            self._next_scan_at = now + INTERVAL_S_MIN
        due = self._due_checks.earliest()
        if due is not None:
            self._wake_at(due)
        if self._has_changes:
            self._wake_at(self._next_scan_at)

    def _wake_at(self, time: float) -> None:
        """Set the timer for `time`, unless it is already set to fire earlier."""
        if not self._running:
            return
        if self._timer is not None:
            if self._wakes_at <= time:
                return
            self._timer.cancel()
        self._wakes_at = time
        delay_s = max(time - self._clock.now(), _ITERATION_S_MIN)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.turn)

    # The checks to probe.

    def _process_changes(self, now: float) -> None:
        """Handle new, changed and removed checks, at most _CHANGES_MAX of each node."""
        for node, changed in list(self._changed.items()):
            for check_id, check in changed.take(_CHANGES_MAX):
                try:
                    self._update_check(self._watched[node].get(check_id), check, now)
                    if check is not None and check in self._unconfirmed_checks(check):
                        self._probe_again((node, check_id))
                except Exception:
                    log.exception("check %s cannot be probed", check_id)
            if not self._watched[node] and node not in (self._assignment.node, *self._assignment.absent):
                del self._watched[node], self._changed[node]
        if not self._has_changes:
            self._is_first_scan = False
            self._moved_count = 0

    def _is_assigned(self, check: Check) -> bool:
        return self._assignment.includes(self._registry.state.catalog, check)

    def _update_check(self, watched: ProbedCheck | None, check: Check | None, now: float) -> None:
        """Start, update or stop probing a check to match its current record."""
        if watched is not None and check is not None and watched.check.probe == check.probe:
            watched.check = check
            # A running probe is completed. Otherwise a flapping member could hide a target that hangs.
            if not watched.tasks and not self._is_assigned(check):
                self._drop(watched)
            return
        if watched is not None:
            self._drop(watched)
        if check is not None and check.probe and check.probe.kind in KINDS and self._is_assigned(check):
            aimed = aimed_at_origin(self._registry.state.catalog, self._assignment.node, check)
            self._watch(check, aimed.probe or check.probe, now, changed=watched is not None)

    def _probe_again(self, key: Key) -> None:
        """Probe a check again soon, or when its running probe has ended."""
        watched = self._watched.get(key[0], {}).get(key[1])
        if watched is not None:
            watched.repeats = True
            if key in self._due_checks:
                self._schedule(watched, watched.due)

    def _schedule(self, watched: ProbedCheck, due: float) -> None:
        now = self._clock.now()
        if watched.repeats:
            due = min(due, now + self._clock.uniform(0.0, PROMPT_S))
            watched.spreads = True
        watched.due = max(due, now)
        self._due_checks.set(watched.key, watched.due)
        self._wake_at(watched.due)

    def _drop(self, watched: ProbedCheck) -> None:
        watched.wanted = False
        self._due_checks.drop(watched.key)
        self.unreachable.discard(watched.key)
        for task in watched.tasks:
            task.cancel()
        del self._watched[fold(watched.check.node)][watched.check.id]

    def _watch(self, check: Check, probe: Probe, now: float, *, changed: bool) -> None:
        """Start probing a check, with jitter, so that checks that arrive together are not probed together.

        At node startup, and for a check registered with a status, the first probe is at a random point in the interval,
        as in Consul. A check with no known status, or one that another node probed before, is probed sooner.
        """
        moves = (_has_moved(check) or fold(check.node) != self._assignment.node) and not changed
        was_probed = moves or (self._is_first_scan and check.status != "critical")
        watched = ProbedCheck(check, probe, self._kinds.make(probe), settled=was_probed)
        start_s = 0.0
        end_s = watched.interval_s
        if moves and not self._is_first_scan:
            # Its last probe may be an interval ago, and the failure of its node took a while to detect.
            offset_s = self._moved_count * _MOVED_SPACING_S
            end_s = max(PROMPT_S, end_s - _TAKEOVER_S)
            if offset_s + PROMPT_S < end_s:
                start_s = offset_s
                end_s = offset_s + PROMPT_S
            self._moved_count += 1
            watched.spreads = True
        elif check.status == "critical" and not check.output and not self._is_first_scan:
            end_s *= FIRST_PART
            watched.spreads = True
        watched.due = now + self._clock.uniform(start_s, end_s)
        self._watched[fold(check.node)][check.id] = watched
        self._due_checks.set(watched.key, watched.due)

    # Probes.

    def _start_due(self, now: float) -> None:
        """Start up to _PROBE_STARTS_MAX due probes."""
        for node, check_id in self._due_checks.take_due(now, _PROBE_STARTS_MAX):
            watched = self._watched[node][check_id]
            if self._slots.enter(watched, slow=watched.is_slow):
                self._start(watched, slow=watched.is_slow)

    def _start(self, watched: ProbedCheck, *, slow: bool) -> None:
        loop = asyncio.get_running_loop()
        watched.task = loop.create_task(self._probe(watched))
        watched.task.add_done_callback(lambda _: self._on_probe_done(watched, slow=slow))

    def _on_probe_done(self, watched: ProbedCheck, *, slow: bool) -> None:
        """Free the slot of a finished probe, and schedule the next one."""
        watched.task = None
        if watched.wanted and not watched.tasks and not self._is_assigned(watched.check):
            self._drop(watched)
        if self._running and watched.wanted:
            now = self._clock.now()
            interval_s = watched.interval_s
            due = next_time(watched.due, interval_s, now)
            if watched.spreads:
                watched.spreads = False
                due += self._clock.uniform(
                    max(-0.5 * interval_s, INTERVAL_S_MIN - interval_s), 0.5 * interval_s
                )
            self._schedule(watched, due)
        freed = self._slots.leave(slow=slow)
        while freed is not None and not freed[0].wanted:
            freed = self._slots.leave(slow=freed[1])
        if freed is not None and self._running:
            self._start(freed[0], slow=freed[1])

    async def _probe(self, watched: ProbedCheck) -> None:
        """Probe once. If the target is unreachable, other members try it before the failure counts."""
        began = self._clock.now()
        watched.repeats = False
        had_contact = self._registry.consensus.has_leader() and not self._is_absent
        outcome = await self._outcome(watched.check, watched.ask)
        if outcome is None:
            return
        watched.is_slow = self._clock.now() - began > SLOW_S
        probe = watched.check.probe
        assert probe is not None
        if self._observer is not None:
            self._observer.count_probe(probe.kind, outcome.status, began - watched.due)
        if not watched.wanted:
            return
        since = began if had_contact else -math.inf
        if not had_contact and self._unconfirmed_checks(watched.check):
            self._probe_again(watched.key)
        if outcome.is_unreachable and self._defer_to_members(watched, outcome, since):
            return
        if watched.indirect_task is not None:  # Its result would be older than this one.
            watched.indirect_task.cancel()
            watched.indirect_task = None
        self.unreachable.discard(watched.key)
        self._report(watched, outcome, since)
        await self._readmit(watched)

    @property
    def _is_absent(self) -> bool:
        return self._assignment.node in self._assignment.absent

    def _report(self, watched: ProbedCheck, outcome: CheckOutcome, began: float) -> None:
        """Count a result, and report it if it crosses the check's thresholds."""
        check = watched.check
        assert check.probe is not None
        watched.passed_at = -math.inf if outcome.status == "critical" else began
        if not watched.thresholds.count(outcome.status):
            # A failure must not improve the status.
            if not watched.thresholds.warns or check.status == "critical":
                return
            outcome = replace(outcome, status="warning")
        writes_output = watched.outputs.take_due(check, outcome, self._clock.now())
        self._reports.report(check.id, check.probe, outcome, check.node, began, writes_output=writes_output)

    def _defer_to_members(self, watched: ProbedCheck, failure: CheckOutcome, began: float) -> bool:
        """Start or join an indirect probe. Return False if the failure counts without one.

        It takes no slot and does not hold up the next probe, so a verdict is late by one timeout in all.
        """
        if watched.indirect_task is None:
            if watched.check.status == "critical" and self._clock.now() < watched.indirect_after:
                return False
            helpers = self._indirect.helpers_for(watched.check)
            if not helpers:
                return False
            watched.unconfirmed_failures = 0
            watched.indirect_task = asyncio.create_task(
                self._probe_indirectly(watched, failure, began, helpers)
            )
        watched.unconfirmed_failures += 1
        return True

    async def _probe_indirectly(
        self, watched: ProbedCheck, failure: CheckOutcome, began: float, helpers: Sequence[PeerStatus]
    ) -> None:
        outcome = await self._indirect.confirm(watched.check, failure, helpers)
        if outcome is None:
            # This node seems to be cut off, so its failure says nothing about the target.
            self._probe_again(watched.key)
        elif outcome.is_unreachable:
            self.unreachable.discard(watched.key)
            watched.indirect_after = self._clock.now() + INDIRECT_PAUSE_S
            for _ in range(watched.unconfirmed_failures):
                self._report(watched, outcome, began)
        else:
            self.unreachable.add(watched.key)
            self._report(watched, outcome, began)
            await self._readmit(watched)
        watched.indirect_task = None
        if not watched.tasks and not self._is_assigned(watched.check):
            self._drop(watched)

    async def _probe_for_member(self, check: Check) -> CheckOutcome | None:
        assert check.probe is not None
        return await self._outcome(check, self._kinds.make(check.probe))

    def _unconfirmed_checks(self, check: Check) -> list[Check]:
        """If this node is back but the check's instance is still marked absent, return the checks that it waits for."""
        host = self._registry.state.catalog.host(check.node)
        if host is None or fold(check.node) != self._assignment.node or self._is_absent:
            return []
        return unconfirmed_checks(host, check.service_id)

    async def _readmit(self, watched: ProbedCheck) -> None:
        """Remove the mark of an absence from the instance, if all its probes have succeeded since this node is back."""
        check = watched.check
        own = self._watched[self._assignment.node]
        awaited = [own.get(one.id) for one in self._unconfirmed_checks(check)]
        if not awaited or not all(one and one.passed_at > self._returned_at for one in awaited):
            return
        try:
            await self._registry.write(Deregister(check.node, check_id=MEMBER_ABSENT + check.service_id))
        except RaftregError as error:
            log.debug("the return of instance %s will be retried: %s", check.service_id, error)
            self._probe_again(watched.key)

    async def _outcome(self, check: Check, ask: Ask) -> CheckOutcome | None:
        """Return the result of a probe; None if this node lacks the resources for one."""
        if is_on_wrong_machine(self._registry.state, check):
            return CheckOutcome("critical", _WRONG_MACHINE)
        try:
            return await ask()
        except ProbeFailed as error:
            return CheckOutcome("critical", str(error), is_unreachable=isinstance(error, TargetUnreachable))
        except Exception as error:
            if isinstance(error, NotProbed) or (
                isinstance(error, OSError) and error.errno in RESOURCE_ERRNOS
            ):
                log.warning("check %s could not be probed: %s", check.id, error)
                return None
            log.exception("the probe of check %s failed unexpectedly", check.id)
            return CheckOutcome("critical", f"internal error: {type(error).__name__}")


def _has_moved(check: Check) -> bool:
    """Return whether the record has changed since its creation: it was on another node, or had another definition."""
    return check.create_index < check.modify_index


def _slots_max() -> int:
    """Return the limit on concurrent probes: a quarter of the file descriptor limit, within bounds."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _SLOTS_MAX if soft == resource.RLIM_INFINITY else max(64, min(_SLOTS_MAX, soft // 4))

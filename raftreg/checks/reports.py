"""Reports the results of probes. Status changes are replicated; most output changes stay on this node."""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftreg.checks.result import CheckOutcome
from raftreg.errors import NoLeader, NotApplied, OutcomeUnknown, RaftregError
from raftreg.model import Check, Probe
from raftreg.registry import Registry
from raftreg.state.changes import fold
from raftreg.state.commands import CheckUpdate
from raftreg.state.configuration.rollout_progress import is_awaited_pass
from raftreg.state.outages import is_first_pass_in_outage
from raftreg.state.queries import CheckById
from raftreg.versions import REMOVAL_HOLDS

log = logging.getLogger(__name__)


RETRY_S: Final = 0.5
NoteOutput = Callable[[Check, str], None]
CheckKey = tuple[str, str]  # the folded name of a node, and a check ID


class _Result(NamedTuple):
    probe: Probe
    outcome: CheckOutcome
    began: float  # -inf if this node was absent or had no leader then
    writes_output: bool


class Reports:
    """Writes results, at most one at a time for each check. A newer result replaces one that is not written yet.

    If this node was paused or cut off since a probe began, its result may be outdated, or say more about this node than
    about the target. Such a result changes no status, and the probe is repeated.
    """

    def __init__(
        self, registry: Registry, note: NoteOutput, repeat: Callable[[CheckKey], None] = lambda key: None
    ) -> None:
        """`note` stores output locally, without writing it to the Raft log."""
        self._registry = registry
        self._note = note
        self._probe_again = repeat
        self._newest: dict[CheckKey, _Result] = {}  # for checks with a write under way
        self._tasks: set[asyncio.Task[None]] = set()
        self._contact_lost_at = -math.inf

    def report(
        self,
        check_id: str,
        probe: Probe,
        outcome: CheckOutcome,
        node: str | None = None,
        began: float = math.inf,
        *,
        writes_output: bool = False,
    ) -> None:
        """Report a check's status. The result is discarded if the check's definition changes."""
        key = (fold(node or self._registry.node_name), check_id)
        result = _Result(probe, outcome, began, writes_output)
        if key in self._newest:
            self._newest[key] = result
        elif self._update(key, result) is not None:
            self._newest[key] = result
            task = asyncio.get_running_loop().create_task(self._write(key))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def note_contact_lost(self) -> None:
        """Distrust the probes that began until now."""
        self._contact_lost_at = self._registry.clock.now()

    async def stop(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _update(self, key: CheckKey, result: _Result) -> CheckUpdate | None:
        """Return the write for a result, or None if the check has that status already, or another definition.

        Two results are written even without a status change: a first or changed failure, so that every node can
        show the reason, and the first success while the registration node is down (see `state.outages`).
        """
        check = self._registry.local(CheckById(*key)).value
        state = self._registry.state
        outcome = result.outcome
        if check is None or check.probe != result.probe:
            return None
        is_first_failure = not check.output and outcome.status != "passing"
        writes_output = (result.writes_output or is_first_failure) and check.output != outcome.output
        # The index keeps this from overwriting a newer registration or move.
        if check.status != outcome.status or writes_output:
            return CheckUpdate(check.node, check.id, outcome.status, outcome.output, check.modify_index)
        self._note(check, outcome.output)
        ends_hold = state.level >= REMOVAL_HOLDS and is_first_pass_in_outage(
            state.catalog, check, outcome.status
        )
        if ends_hold or is_awaited_pass(state, check, outcome.status):
            return CheckUpdate(check.node, check.id, check.status, check.output, check.modify_index)
        return None

    async def _wait_for_contact(self) -> None:
        """Wait until a leader responds. A write cannot be withdrawn, so none may start while this node is cut off."""
        lost_contact = False
        while True:
            try:
                index = await self._registry.consensus.read_index(confirm=True)
                break
            except NoLeader as error:
                log.debug("results of probes wait for a leader: %s", error)
                lost_contact = True
                await asyncio.sleep(RETRY_S)
        if lost_contact:
            self.note_contact_lost()
        # The missed entries may show that this node was absent. One that cannot apply them still has to report.
        with suppress(TimeoutError):
            async with asyncio.timeout(RETRY_S):
                await self._registry.consensus.wait_applied(index)

    def _is_trusted(self, result: _Result) -> bool:
        return result.began > max(self._contact_lost_at, self._registry.standing.pauses.resumed_at())

    async def _write(self, key: CheckKey) -> None:
        """Write the newest result, retrying until the registry reflects it."""
        try:
            while self._update(key, self._newest[key]) is not None:
                await self._wait_for_contact()
                result = self._newest[key]
                if (update := self._update(key, result)) is None:
                    return
                if not self._is_trusted(result):
                    self._probe_again(key)
                    return
                try:
                    await self._registry.write(update)
                    # Only once: a full quota shortens the output, which then never equals the result's.
                    self._newest[key] = self._newest[key]._replace(writes_output=False)
                except (NotApplied, OutcomeUnknown) as error:
                    log.debug("the status of check %s will be retried: %s", key[1], error)
                    await asyncio.sleep(RETRY_S)
        except RaftregError as error:
            log.warning("the status of check %s could not be written: %s", key[1], error)
        finally:
            del self._newest[key]

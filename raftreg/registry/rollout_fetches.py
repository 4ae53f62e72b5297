"""Replicates which instances have fetched the values of a rollout, so that the evidence survives a failover.

Only a read that adds evidence is written: at most one per chosen instance and key. Concurrent reads share a command.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftreg.errors import RaftregError
from raftreg.state import State
from raftreg.state.commands import Command
from raftreg.state.configuration.rollout_targets import TargetFetch, bits_of, bytes_of
from raftreg.state.configuration.rollouts import FETCHES_MAX, Rollout, RolloutFetch
from raftreg.versions import ROLLOUT_EVIDENCE

log = logging.getLogger(__name__)

_WAIT_S: Final = 0.5  # the longest that a response waits for the commit
_RETRY_S: Final = 0.5
_ATTEMPTS: Final = 20


class FetchReporter:
    """The fetches that this node has served and not yet committed, one for each instance."""

    def __init__(self, state: State, write: Callable[[Command], Awaitable[object]]) -> None:
        self._state = state
        self._write = write
        self._pending: dict[tuple[str, str], TargetFetch] = {}
        self._task: asyncio.Task[None] | None = None

    async def report(self, instance: str, client: str, index: int, was_read: Callable[[str], bool]) -> None:
        """Record a read of the state at `index` by an instance. `was_read` says whether it included a key.

        Waits briefly for the commit, and never fails the read. A fetch that is lost holds the step until the next one.
        """
        if not self._state.kv_rollouts.staged or self._state.level < ROLLOUT_EVIDENCE:
            return
        rollouts = self._state.kv_rollouts.running()
        added = [self._add(rollout, instance, client, index, was_read) for rollout in rollouts]
        if self._pending and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._flush(), name="rollout fetches")
        if any(added) and self._task is not None:
            await asyncio.wait((self._task,), timeout=_WAIT_S)

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _add(
        self, rollout: Rollout, instance: str, client: str, index: int, was_read: Callable[[str], bool]
    ) -> bool:
        """Queue the fetch, and return True, if it adds evidence."""
        table = self._state.kv_rollouts
        catalog = self._state.catalog
        target = table.find_reader(catalog, rollout, instance, client)
        if target is None or not target.modify_index <= index <= self._state.index:
            return False
        bits = sum(1 << place for place, change in enumerate(rollout.changes) if was_read(change.key))
        is_new_reader = bool(target.fetched) and (
            table.find_reader(catalog, rollout, target.read_as, target.client) is not target
        )
        if not bits & ~(0 if is_new_reader else bits_of(target.fetched)):
            return False
        fetch = TargetFetch(rollout.id, target.name, bytes_of(bits), instance, client, index, is_new_reader)
        earlier = self._pending.get((rollout.id, target.name))
        if earlier is not None and earlier.index >= target.modify_index:
            fetch = replace(earlier, fetched=bytes_of(bits | bits_of(earlier.fetched)))
        self._pending[rollout.id, target.name] = fetch
        return True

    async def _flush(self) -> None:
        failures = 0
        while self._pending and failures < _ATTEMPTS:
            batch = tuple(islice(self._pending.values(), FETCHES_MAX))
            try:
                await self._write(RolloutFetch(batch))
            except RaftregError as error:
                log.debug("fetches of staged values were not recorded: %s", error)
                failures += 1
                await asyncio.sleep(_RETRY_S)
                continue
            for fetch in batch:
                if self._pending[fetch.rollout, fetch.name] == fetch:
                    del self._pending[fetch.rollout, fetch.name]

"""Discards abandoned snapshot restores, whose chunks every node holds in memory."""

import logging
from collections.abc import Sequence
from typing import Final

from raftreg.registry import Registry
from raftreg.state import Topic
from raftreg.state.commands import RestoreAbandon
from raftreg.state.queries import RestoreProgress

log = logging.getLogger(__name__)

ABANDONED_AFTER_S: Final = 60.0  # since the last chunk
_POLL_S: Final = 5.0


class RestoreDuty:
    """On the leader, discards a restore that has received no chunk for a minute."""

    name = "restores"

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._seen: tuple[str, int] | None = None
        self._last_progress_at = 0.0

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        now = self._registry.clock.now()
        progress = self._registry.local(RestoreProgress()).value
        if progress != self._seen or not self._registry.is_leader():
            self._seen = progress
            self._last_progress_at = now
        elif progress is not None and now - self._last_progress_at >= ABANDONED_AFTER_S:
            log.warning("a restore was never finished: dropping its %d parts", progress[1])
            await self._registry.write(RestoreAbandon(progress[0]), as_leader=True)
        return _POLL_S

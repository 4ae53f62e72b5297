"""Detects that the whole process stood still, as when it is frozen or its virtual machine stalls."""

import asyncio
import logging
import math
from typing import Final

from raftreg.clock import Clock

log = logging.getLogger(__name__)

PAUSE_S: Final = 1.0  # a longer gap between two ticks is a pause
_TICK_S: Final = 0.25


class PauseDetector:
    """Reports no pause until it is started."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ticked_at = math.inf
        self._resumed_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        self._ticked_at = self._clock.now()
        self._tick()

    async def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._ticked_at = math.inf

    def resumed_at(self) -> float:
        """Return when the last pause ended, or -inf. This is correct even in the first callback after a pause."""
        now = self._clock.now()
        if now - self._ticked_at > PAUSE_S:
            log.warning("this node was paused for %.1f s; its timers start again", now - self._ticked_at)
            self._ticked_at = self._resumed_at = now
        return self._resumed_at

    def _tick(self) -> None:
        self.resumed_at()
        self._ticked_at = self._clock.now()
        self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick)

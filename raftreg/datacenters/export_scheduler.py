"""Spreads the work of all replication streams that a node sends over event loop iterations."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from raftreg.runtime.event_loop import LoopAdmission, spread

T = TypeVar("T")


class ExportScheduler:
    """Any number of streams together get one time budget per iteration, both for their frames and for waking up."""

    def __init__(self) -> None:
        self._admission = LoopAdmission()
        self._idle: list[asyncio.Future[None]] = []
        self._waiting: asyncio.Future[None] | None = None

    def run(self, step: Callable[[], T]) -> asyncio.Future[T]:
        """Call `step` now, or in a later iteration if the budget is used up."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        settle = partial(_settle, result, step)
        if self._admission.admits(settle):
            settle()
        return result

    def idle(self, wait: Callable[[], Awaitable[None]]) -> asyncio.Future[None]:
        """Wait until `wait` returns. Idle streams share the call of the first, and resume a few at a time."""
        if self._waiting is None:
            self._waiting = asyncio.ensure_future(wait())
            self._waiting.add_done_callback(self._wake)
        self._idle.append(asyncio.get_running_loop().create_future())
        return self._idle[-1]

    def _wake(self, _: object) -> None:
        idle = self._idle
        self._idle = []
        self._waiting = None
        spread(map(partial(_settle, step=lambda: None), idle))


def _settle(result: asyncio.Future[T], step: Callable[[], T]) -> None:
    if not result.cancelled():
        try:
            result.set_result(step())
        except Exception as error:
            result.set_exception(error)

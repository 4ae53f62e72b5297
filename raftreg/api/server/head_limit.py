"""Limits the time and the size of a request's head that comes in pieces."""

import asyncio
from collections.abc import Callable

HEAD_S = 30.0  # time for a whole head
HEAD_BYTES_MAX = 256 * 1024  # of all headers together


class HeadLimit:
    """The head that a connection receives now."""

    __slots__ = ("_timer", "size")

    def __init__(self) -> None:
        self.size = 0  # bytes of a head that is not complete yet
        self._timer: asyncio.TimerHandle | None = None

    def goes_on(self, size: int, refuse: Callable[[bytes], None]) -> None:
        """Note that so many more bytes came. `refuse` gets a status if it is too late, or too much."""
        self.size += size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(HEAD_S, self._give_up, refuse)
        if self.size > HEAD_BYTES_MAX:
            refuse(b"431 Request Header Fields Too Large")

    def _give_up(self, refuse: Callable[[bytes], None]) -> None:
        self._timer = None
        refuse(b"408 Request Timeout")

    def complete(self) -> None:
        """Note that the head is complete, or that no more of it will come."""
        self.size = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

"""Dials one peer until it is connected, and again when the connection is lost."""

import asyncio
import os
from collections.abc import Callable
from typing import Protocol

from raftreg.consensus.network.connection import Connection, DialTarget

FIRST_DELAY_S = 0.05
LONGEST_DELAY_S = 1.0
DELAY_GROWTH = 1.5
LOG_FROM_DELAY_S = 0.3  # about 0.5 s of retries are not logged: peers may be starting together
CONNECT_TIMEOUT_S = 3.0
LESSER_WAITS_S = 1.0
LESSER_WAITS_AT_START_S = 0.0  # A restarted node needs its peers, which may be backing off.


class DialerHost(Protocol):
    """The transport, as a dialer uses it."""

    def is_up(self, target: DialTarget) -> bool:
        """Return whether the peer is connected."""

    def jitter(self) -> float:
        """Return a random factor near 1 for the retry delay."""

    async def goes_plain(self, target: DialTarget) -> bool:
        """Return whether that peer has to be dialed without TLS. Raises OSError if it cannot be reached."""

    def not_answered(self, target: DialTarget) -> None:
        """Report that the peer closes connections without responding."""

    def dial_failed(self, target: DialTarget, text: str) -> None:
        """Log once that the peer could not be reached."""


class Dialer:
    """Keeps one peer connected. The first attempt is immediate.

    After a lost connection, the node with the greater name redials immediately. The other node waits briefly and then
    dials too, because behind one-way NAT only its connection may succeed.
    """

    def __init__(
        self,
        switchboard: DialerHost,
        target: DialTarget,
        factory: Callable[[DialTarget, bool], Callable[[], Connection]],
        *,
        lesser: bool,
    ) -> None:
        """`factory(target, plain)` returns a protocol factory. `lesser` means that this node has the lesser name."""
        self.target = target
        self._switchboard = switchboard
        self._factory = factory
        self._has_lower_name = lesser
        self._changed = asyncio.Event()
        self._delay_s = FIRST_DELAY_S

    def changed(self) -> None:
        """Wake the dialer: the connection state or the address changed, or a retry is wanted now."""
        self._changed.set()

    async def run(self) -> None:
        """Dial until cancelled."""
        if self._has_lower_name:
            await self._pause(LESSER_WAITS_AT_START_S)
        while True:
            if not self._switchboard.is_up(self.target) and not await self._attempt():
                await self._back_off()
            elif await self._wait_until_down() < LONGEST_DELAY_S:
                await self._back_off()  # A connection that breaks at once would do so again.
            else:
                self._delay_s = FIRST_DELAY_S
                if self._has_lower_name:
                    await self._pause(LESSER_WAITS_S)

    async def _back_off(self) -> None:
        delay_s = self._delay_s * self._switchboard.jitter()
        self._delay_s = min(self._delay_s * DELAY_GROWTH, LONGEST_DELAY_S)
        await self._pause(delay_s)

    async def _wait_until_down(self) -> float:
        """Wait until the connection ends and return its duration in seconds."""
        now = asyncio.get_running_loop().time
        since = now()
        while self._switchboard.is_up(self.target):
            self._changed.clear()
            await self._changed.wait()
        return now() - since

    async def _pause(self, delay_s: float) -> None:
        """Sleep for `delay_s`, or until `changed` is called."""
        self._changed.clear()
        try:
            async with asyncio.timeout(delay_s):
                await self._changed.wait()
        except TimeoutError:
            return

    async def _attempt(self) -> bool:
        """Connect and run the handshake. Each attempt resolves the address again, in the loop's executor."""
        loop = asyncio.get_running_loop()
        target = self.target
        connection: Connection | None = None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                plain = await self._switchboard.goes_plain(target)
                _, connection = await loop.create_connection(self._factory(target, plain), *target.address)
        except TimeoutError:
            self._switchboard.dial_failed(target, f"no response within {CONNECT_TIMEOUT_S:g} s")
            return False
        except UnicodeError as error:  # raised by the resolver for an invalid name
            self._on_refusal(f"invalid host name: {error}")
            return False
        except OSError as error:
            has_errno = error.errno is not None and error.errno > 0  # Resolver errors are negative.
            text = os.strerror(error.errno or 0) if has_errno else error.strerror or str(error)
            self._on_refusal(text)
            return False
        try:
            is_live = await asyncio.shield(connection.settled)
        except asyncio.CancelledError:
            if not connection.live:  # A live one belongs to the transport.
                connection.drop()
            raise
        if connection.unanswered and self._delay_s >= LOG_FROM_DELAY_S:
            self._switchboard.not_answered(target)
        return is_live

    def _on_refusal(self, text: str) -> None:
        if self._delay_s >= LOG_FROM_DELAY_S:
            self._switchboard.dial_failed(self.target, text)

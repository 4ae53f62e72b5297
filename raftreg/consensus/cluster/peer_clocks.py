"""Measures the wall clocks of connected peers, as NTP does: by a request, and a response with the peer's time.

A clock is stored as its origin: its reading minus this node's monotonic clock. So a jump of this node's wall clock
does not affect the measurements. The first request leaves when a connection opens, ahead of any vote on it.
"""

from collections.abc import Callable, Collection
from math import isfinite
from typing import Any, Final

from raftreg.clock import Clock
from raftreg.consensus import VoterClocks
from raftreg.consensus import messages as m
from raftreg.consensus.network.handshake import Hello

# Releases that know this feature level respond, whatever the level of the cluster.
_TIME_SYNC_LEVEL: Final = 6
INTERVAL_S: Final = 1.0
ROUND_TRIP_MAX_S: Final = 2.0  # A slower response, for example to a process that was paused, is discarded.


class PeerClocks:
    """Calls `on_change` with the clocks of the other voters whenever it learns something about them."""

    def __init__(self, clock: Clock, send: Callable[[str, list[Any]], bool]) -> None:
        self.on_change: Callable[[VoterClocks], None] = lambda clocks: None
        self._clock = clock
        self._send = send
        self._clock_offsets: dict[str, float | None] = {}  # of connected peers; None until the first response
        self._legacy_peers: set[str] = set()  # connected peers whose release does not report its time
        self._own_id = ""
        self._voters: Collection[str] = ()

    def set_voters(self, me: str, voters: Collection[str]) -> None:
        """Follow the configuration. Only the clocks of voters count."""
        if voters != self._voters:
            self._own_id = me
            self._voters = voters
            self._publish()

    def met(self, hello: Hello) -> None:
        """Begin to measure the clock of a peer."""
        if hello.levels[1] < _TIME_SYNC_LEVEL:
            self._legacy_peers.add(hello.member_id)
            self._publish()
        else:
            self._clock_offsets[hello.member_id] = None
            self._send(hello.member_id, [m.REQUEST_TIME, self._clock.now()])

    def lost(self, member: str) -> None:
        """Forget a peer whose connection ended."""
        self._clock_offsets.pop(member, None)
        self._legacy_peers.discard(member)

    def measure(self) -> None:
        """Request the time of all peers. Called every INTERVAL_S."""
        for member in self._clock_offsets:
            self._send(member, [m.REQUEST_TIME, self._clock.now()])

    def received(self, member: str, message: list[Any]) -> None:
        """Handle a request for the time, or a response."""
        match message:
            case [m.REQUEST_TIME, float(sent), *_]:
                self._send(member, [m.TIME, sent, float(self._clock.wall())])
            case [m.TIME, float(sent), float(wall), *_] if member in self._clock_offsets and isfinite(wall):
                now = self._clock.now()
                if 0 <= now - sent <= ROUND_TRIP_MAX_S:
                    self._clock_offsets[member] = wall - (sent + now) / 2
                    self._publish()

    def _publish(self) -> None:
        origins = map(self._clock_offsets.get, self._voters)
        self.on_change(
            VoterClocks(
                origins=tuple(origin for origin in origins if origin is not None),
                voters=len(self._voters),
                is_voter=self._own_id in self._voters,
                has_older=not self._legacy_peers.isdisjoint(self._voters),
            )
        )

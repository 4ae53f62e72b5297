"""Coalesces identical blocking queries, so that a thousand watchers cost one read and one encoded response.

Requests are identical if they have the same `RawRequest.key`.
The first request is handled normally. While it blocks, an identical request joins it if at least its own wait time
remains. All members get the same response; if it cannot be shared, each member runs its request again.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftreg.registry.read_cache import Freshness, ReadMode
from raftreg.runtime.event_loop import fan_out

AT_ONCE: Final = 4  # responses per event loop iteration; more are no faster and delay writes
BETWEEN_PAUSES: Final = 24  # responses between pauses; they take about 1 ms


class SharedWaits:
    """The blocking queries of one listener that identical requests can join, by `RawRequest.key`."""

    def __init__(self, is_writing: Callable[[], bool] = bool) -> None:
        self.open: dict[bytes, SharedWait] = {}
        self.members = 0  # requests that have joined another one
        self.is_writing = is_writing


class SharedWait:
    """A blocking query that identical requests can join as members."""

    __slots__ = (
        "_cancel",
        "_deadline",
        "_freshness",
        "_members",
        "_mode",
        "_request",
        "_waits",
        "answer",
        "count",
        "is_for",
        "least_s",
    )

    def __init__(self, waits: SharedWaits, request: bytes) -> None:
        self._waits = waits
        self._request = request
        self._members: dict[Callable[[SharedWait], None], None] = {}
        self._deadline = 0.0
        self._freshness: Freshness | None = None
        self._mode: ReadMode = "default"
        self._cancel: Callable[[], object] | None = None  # set once the first client has disconnected
        self.least_s = 0.0  # the requested wait time, without jitter
        # The response, or for a large one a function that returns a client's chunks. None if it cannot be shared.
        self.answer: bytes | Callable[[Any], Sequence[bytes]] | None = None
        self.is_for: Callable[[Any], bool] | None = None  # which clients may get the response
        self.count: Callable[[float], object] | None = None  # records metrics for each member

    # The `read_cache.Sharing` protocol

    def begin(self, freshness: Freshness, mode: ReadMode, deadline: float) -> None:
        """Allow identical requests to join."""
        self._freshness = freshness
        self._mode = mode
        self._deadline = deadline
        self._waits.open[self._request] = self

    def end(self) -> None:
        """Stop accepting new members."""
        if self._waits.open.get(self._request) is self:
            del self._waits.open[self._request]

    def admits(self, now: float) -> bool:
        """Return whether enough wait time remains for a request that arrives at `now`."""
        return now + self.least_s <= self._deadline

    def is_fresh(self) -> bool:
        return self._freshness is not None and self._freshness.is_fresh(self._mode)

    def when_fresh(self, go_on: Callable[[bool], None]) -> None:
        assert self._freshness is not None
        self._freshness.when_fresh(self._mode, go_on)

    # Members

    def join(self, member: Callable[["SharedWait"], None]) -> None:
        """Register a callback for when the response is ready."""
        self._members[member] = None
        self._waits.members += 1

    def leave(self, member: Callable[["SharedWait"], None]) -> None:
        """Remove a member whose client disconnected."""
        if self._members.pop(member, self) is None:
            self._waits.members -= 1
        if not self._members and self._cancel is not None:
            self._cancel()

    def outlives(self, cancel: Callable[[], object]) -> bool:
        """Return whether the query must keep running for its members after the first client disconnected.

        If so, `cancel` is called when the last member leaves.
        """
        if self._members:
            self._cancel = cancel
        return self._cancel is not None

    def finish(self) -> None:
        """Call all members back, spread over several event loop iterations."""
        members = deque(self._members)
        self._members = {}
        self._waits.members -= len(members)
        # Release each member once it is served: freeing thousands of closed connections at once would block the loop.
        responses = (members.popleft()(self) for _ in range(len(members)))
        if members:
            fan_out(responses, AT_ONCE, BETWEEN_PAUSES, self._waits.is_writing)

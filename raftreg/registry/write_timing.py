"""Timing of the phases of a write, for the Server-Timing header and for traces."""

from collections.abc import Iterable, Iterator
from typing import Final

from raftreg.state.commands import Result
from raftreg.tracing import Context, EndedSpan, Span, Tracer


class BatchTiming:
    """The phase timestamps of a batch. `by_leader` means that this node proposed it itself."""

    __slots__ = ("_text", "applied", "by_leader", "committed", "proposed")

    def __init__(self, proposed: float, committed: float, applied: float, *, by_leader: bool) -> None:
        self.proposed = proposed
        self.committed = committed
        self.applied = applied
        self.by_leader = by_leader
        self._text = ""

    def __str__(self) -> str:
        """Return the part of the Server-Timing header that all writes in the batch share."""
        if not self._text:
            commit_ms = max(0.0, self.committed - self.proposed) * 1000
            apply_ms = max(0.0, self.applied - self.committed) * 1000
            self._text = f"commit;dur={commit_ms:.3f}, apply;dur={apply_ms:.3f}"
        return self._text


_NOT_DONE: Final = BatchTiming(0.0, 0.0, 0.0, by_leader=False)


class WriteTiming:
    """The phase timestamps of a write.

    `propose` lasts until it is submitted to Raft, `commit` until a quorum has it, `apply` until this node has applied
    it. On a follower, `commit` includes forwarding. If the write is traced, the phases are children of `span`.
    """

    __slots__ = ("_accepted_at", "_batch", "_sent_at", "_traceparent", "span")

    def __init__(self, span: Span | None = None) -> None:
        self._accepted_at = self._sent_at = 0.0
        self._batch = _NOT_DONE
        self._traceparent = ""
        self.span = span
        if span is not None:
            span.writes += (self,)

    def forward(self, now: float) -> str:
        """Record that the write is forwarded. Return the `traceparent` for the leader, or "" if it is not traced."""
        if self.span is None:
            return ""
        if not self._traceparent:  # All attempts are one span.
            self._traceparent = self.span.begin_below()
            self._sent_at = now
        return self._traceparent

    def note(self, taken: float, batch: BatchTiming) -> None:
        """Record when the write was accepted, and the timestamps of its batch."""
        self._accepted_at = taken
        self._batch = batch

    @property
    def seconds(self) -> float:
        """The latency from accepting the write to applying it on this node."""
        return max(0.0, self._batch.applied - self._accepted_at)

    def spans(self, tracer: Tracer, above: Context, ended: float) -> Iterator[EndedSpan]:
        """Yield a span for each phase. Only the leader emits the propose and commit spans."""

        def step(name: str, began: float, ended: float, identifier: str = "") -> EndedSpan:
            return EndedSpan(name, above.trace, identifier or tracer.new_id(8), above.id, began, ended)

        batch = self._batch
        if self._traceparent:
            until = batch.proposed if batch.by_leader else batch.committed
            yield step("raftreg.forward", self._sent_at, until or ended, self._traceparent.split("-")[2])
        if batch.by_leader:
            yield step("raftreg.propose", self._accepted_at, batch.proposed)
            yield step("raftreg.commit", batch.proposed, batch.committed)
        if batch.applied:
            yield step("raftreg.apply", batch.committed, batch.applied)

    def __str__(self) -> str:
        """Return the value of the Server-Timing header."""
        return f"propose;dur={max(0.0, self._batch.proposed - self._accepted_at) * 1000:.3f}, {self._batch}"


class TimedResults(list[Result]):
    """The results of a log entry, and the time at which applying began."""

    __slots__ = ("began",)

    def __init__(self, results: Iterable[Result], began: float) -> None:
        super().__init__(results)
        self.began = began

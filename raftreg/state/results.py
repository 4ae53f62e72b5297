"""The latest results by request ID, so that a write that was proposed twice is applied once."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice

from msgspec.structs import replace

from raftreg.state.commands import Failed, Ok, Result
from raftreg.state.sizes import text_size

RESULTS_MAX = 65_536
LARGE_BYTES = 512  # outcomes of transactions above this size count as large
LARGE_BYTES_MAX = 16 * 1024 * 1024  # of all large outcomes together
ERROR_BYTES_MAX = 4 * 1024 * 1024  # of all large error messages together
_SHORT_ERROR = 60  # characters that are kept of an older large error message
PART = 256  # results

Part = tuple[list[bytes], list[Result]]  # ids, and the result of each at the same place


class Results:
    """The latest `size_max` results, first in, first out.

    Transaction outcomes may be large. If they take too much memory, the oldest are replaced with b"", which only
    records that they were applied. Likewise, the oldest large error messages are truncated.

    `floor` is the highest index of an evicted result. A request that entered the cluster at index `floor` or later
    cannot have an evicted result; an older one may.

    The order is stored in blocks that copies share. A full block is replaced instead of modified.
    """

    def __init__(self, size_max: int, floor: int = 0, rows: Iterable[tuple[bytes, Result]] = ()) -> None:
        self.floor = floor
        self._size_max = size_max
        self._results: dict[bytes, Result] = {}
        self._parts: deque[Part] = deque()  # oldest first
        self._dropped_count = 0  # dropped results of the first part
        self._dropped = 0  # dropped parts
        self._large_results: deque[tuple[bytes, int, int]] = deque()  # id, number of the part, place in it
        self._large_bytes = 0
        self._errors: deque[tuple[bytes, int, int]] = deque()  # the same for large error messages
        self._error_bytes = 0
        # Like `find`, without a call in Python.
        self.get: Callable[[bytes], Result | None] = self._results.get
        self.restore(rows)

    def find(self, request_id: bytes) -> Result | None:
        return self.get(request_id)

    def restore(self, rows: Iterable[tuple[bytes, Result]]) -> None:
        """Add results of a snapshot, oldest first."""
        for request_id, result in rows:
            if request_id not in self._results:
                self._results[request_id] = result
                self._append(request_id, result)

    def remember(self, request_id: bytes, result: Result) -> None:
        self._results[request_id] = result
        self._append(request_id, result)
        if len(self._results) > self._size_max:
            self._forget_oldest()
        while self._large_bytes > LARGE_BYTES_MAX:
            self._drop_oldest_outcome()
        while self._error_bytes > ERROR_BYTES_MAX:
            self._truncate_oldest()

    def _append(self, request_id: bytes, result: Result) -> None:
        parts = self._parts
        if not parts or len(parts[-1][0]) == PART:
            parts.append(([], []))
        ids, results = parts[-1]
        if type(result) is Ok and type(result.value) is bytes and len(result.value) > LARGE_BYTES:
            self._large_results.append((request_id, self._dropped + len(parts) - 1, len(ids)))
            self._large_bytes += len(result.value)
        elif type(result) is Failed and text_size(result.text) > LARGE_BYTES:
            self._errors.append((request_id, self._dropped + len(parts) - 1, len(ids)))
            self._error_bytes += text_size(result.text)
        ids.append(request_id)
        results.append(result)

    def _forget_oldest(self) -> None:
        oldest = self._parts[0][0][self._dropped_count]
        if self._large_results and self._large_results[0][0] == oldest:
            self._drop_oldest_outcome()
        if self._errors and self._errors[0][0] == oldest:
            self._truncate_oldest()
        self.floor = self._results.pop(oldest).index
        self._dropped_count += 1
        if self._dropped_count == PART:
            self._parts.popleft()
            self._dropped_count = 0
            self._dropped = self._dropped + 1

    def _drop_oldest_outcome(self) -> None:
        request_id, number, place = self._large_results.popleft()
        result = self._results[request_id]
        self._large_bytes -= _outcome_size(result)
        if isinstance(result, Ok):
            self._replace(request_id, number, place, replace(result, value=b""))

    def _truncate_oldest(self) -> None:
        request_id, number, place = self._errors.popleft()
        result = self._results[request_id]
        if isinstance(result, Failed):
            self._error_bytes -= text_size(result.text)
            self._replace(request_id, number, place, replace(result, text=result.text[:_SHORT_ERROR]))

    def _replace(self, request_id: bytes, number: int, place: int, result: Result) -> None:
        ids, results = self._parts[number - self._dropped]
        self._results[request_id] = result
        self._parts[number - self._dropped] = ids, [*results[:place], result, *results[place + 1 :]]

    def after(self, index: int) -> Iterator[tuple[int, int, Result]]:
        """Yield the results with a higher index, oldest first, each after its part's number and its place in it."""
        for number, (_, results) in enumerate(list(self._parts), self._dropped):
            if results[-1].index > index:
                for place in range(self._dropped_count if number == self._dropped else 0, len(results)):
                    if results[place].index > index:
                        yield number, place, results[place]

    def drop_outcome(self, number: int, place: int) -> None:
        """Replace the outcome of a transaction with b"". The arguments come from `after`."""
        ids, results = self._parts[number - self._dropped]
        result = results[place]
        assert isinstance(result, Ok)
        if (size := _outcome_size(result)) > LARGE_BYTES:
            self._large_bytes -= size
        self._replace(ids[place], number, place, replace(result, value=b""))

    def copy(self) -> Iterator[tuple[bytes, Result]]:
        """Return the current IDs and results, oldest first. Only the last block is copied."""
        parts = list(self._parts)
        if parts:  # Only the last part still grows.
            parts[-1] = parts[-1][0].copy(), parts[-1][1].copy()
        rows = chain.from_iterable(zip(*part, strict=True) for part in parts)
        return islice(rows, self._dropped_count, None)


def _outcome_size(result: Result) -> int:
    """Return the bytes of a transaction's outcome, 0 for other results."""
    return len(result.value) if isinstance(result, Ok) and isinstance(result.value, bytes) else 0

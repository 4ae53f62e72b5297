"""The result of a probe, and its size-limited output."""

from typing import Final

from raftreg.model import Status
from raftreg.structs import FrozenStruct

OUTPUT_MAX: Final = 4096  # bytes of output that a probe keeps; a definition may only lower this


class CheckOutcome(FrozenStruct, frozen=True):
    """The status and output of one probe."""

    status: Status
    output: str
    is_unreachable: bool = False  # No connection was opened, which may be the fault of this node's network.


class Tail:
    """The last bytes of a stream of any length. `total` counts all bytes."""

    __slots__ = ("_size", "_tail", "total")

    def __init__(self, size: int) -> None:
        self._size = size
        self._tail = bytearray()
        self.total = 0

    def add(self, data: bytes) -> None:
        self.total += len(data)
        self._tail += data[-self._size :]
        if len(self._tail) > 2 * self._size:
            del self._tail[: -self._size]

    @property
    def kept(self) -> int:
        """The number of retained bytes."""
        return min(self.total, self._size)

    @property
    def text(self) -> str:
        """The retained bytes as text. Invalid UTF-8 becomes U+FFFD."""
        return bytes(self._tail[-self._size :]).decode("utf-8", "replace")


def output_max(given: object) -> int:
    """Return how many bytes of output to keep for a check with this OutputMaxSize."""
    return min(given, OUTPUT_MAX) if isinstance(given, int) and given > 0 else OUTPUT_MAX

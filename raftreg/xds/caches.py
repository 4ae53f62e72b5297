"""A size-bounded cache for client-controlled keys and values."""

from collections.abc import Collection
from typing import Final, Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")
_ENTRY_BYTES: Final = 300
_NAME_BYTES: Final = 60  # overhead of a str object


def size_of(names: Collection[str]) -> int:
    """Estimate the memory that these names take, in bytes."""
    return sum(map(len, names)) + _NAME_BYTES * len(names)


class SizedCache(Generic[K, V]):
    """A cache that is cleared when full, so it holds at most `bytes_max`, or one larger value."""

    def __init__(self, bytes_max: int) -> None:
        self.size = 0
        self._bytes_max = bytes_max
        self._values: dict[K, V] = {}

    def get(self, key: K) -> V | None:
        return self._values.get(key)

    def put(self, key: K, value: V, size: int) -> None:
        """Store a value that takes `size` bytes together with its key."""
        if self.size + size > self._bytes_max:
            self._values = {}
            self.size = 0
        self._values[key] = value
        self.size += size + _ENTRY_BYTES

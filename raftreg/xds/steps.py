"""Long computations as generators that yield often, so that the event loop can run between their steps."""

import asyncio
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, TypeAlias, TypeVar

from raftreg.clock import SystemClock

T = TypeVar("T")
Steps: TypeAlias = Generator[None, None, T]
_SLICE_S: Final = 0.002


def finish(steps: Steps[T]) -> T:
    """Run all steps at once and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as ended:
            result: T = ended.value
            return result


async def run(steps: Steps[T]) -> T:
    """Run all steps and return the result. Yields to the event loop every few milliseconds."""
    now = SystemClock().now
    due = now() + _SLICE_S
    while True:
        try:
            next(steps)
        except StopIteration as ended:
            result: T = ended.value
            return result
        if now() >= due:
            await asyncio.sleep(0)
            due = now() + _SLICE_S


def batches(items: Iterable[T], size: int) -> Iterator[Sequence[T]]:
    """Yield the items in batches. Unlike slicing, this does not build all rows of a lazy sequence."""
    rest = iter(items)
    while batch := tuple(islice(rest, size)):
        yield batch

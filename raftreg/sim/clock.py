"""The clocks of a simulated host."""

from raftreg.checkers.randomness import Stream
from raftreg.sim.loop import SimLoop

EPOCH_S = 1_700_000_000.0


class HostClock:
    """A `raftreg.clock.Clock` that simulates drift, wall clock jumps and suspension.

    `now` includes suspended time (CLOCK_BOOTTIME); `monotonic` does not (CLOCK_MONOTONIC).
    """

    def __init__(self, loop: SimLoop, chance: Stream, rate: float) -> None:
        self._loop = loop
        self._rng = chance
        self.rate = rate
        self._base = chance.uniform(10.0, 100_000.0)
        self.suspended_s = 0.0
        self.wall_offset_s = chance.uniform(-1.0, 1.0)

    def now(self) -> float:
        return self._base + self._loop.now * self.rate

    def monotonic(self) -> float:
        return self._base + (self._loop.now - self.suspended_s) * self.rate

    def wall(self) -> float:
        return EPOCH_S + self._loop.now + self.wall_offset_s

    def uniform(self, low: float, high: float) -> float:
        return low + (high - low) * self._rng.random()

    def token(self, size: int) -> bytes:
        return self._rng.randbytes(size)

    def uuid(self) -> str:
        text = self._rng.randbytes(16).hex()
        return f"{text[:8]}-{text[8:12]}-4{text[13:16]}-a{text[17:20]}-{text[20:32]}"

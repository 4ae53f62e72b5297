"""Seeded randomness for simulated and verified runs. Only this module and the clock import `random`.

Each use has its own named stream, so drawing more or fewer numbers in one component does not affect the others. A
shrunk schedule thus keeps its delays, and a host's clock does not affect the network.
"""

import random

Stream = random.Random


class RandomStreams:
    def __init__(self, seed: int) -> None:
        self.seed = seed

    def stream(self, *names: object) -> Stream:
        """Return a fresh generator for the named stream."""
        return Stream("/".join(map(str, (self.seed, *names))))

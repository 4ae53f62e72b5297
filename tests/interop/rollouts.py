"""Changes subsets and splits under steady traffic."""

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.interop.installed import LONG

CHANGES = 50 if os.environ.get(LONG) == "all" else 6


@contextmanager
def steady_traffic(send: Callable[[], Counter]) -> Iterator[list[Counter]]:
    """Send batches of requests without a pause, and collect their results."""
    batches, stop = [], threading.Event()

    def keep_sending() -> None:
        while not stop.is_set():
            batches.append(send())

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(keep_sending)
        try:
            yield batches
        finally:
            stop.set()
            sending.result()


def change_subsets(configure: Callable[..., None], name: str, arrives: Callable[[int], object]) -> None:
    """Move all traffic to a new subset again and again, and delete the previous subset at once.

    The instances have the versions old and new. `arrives` waits until the first or the second gets all requests.
    """
    subsets: dict[str, object] = {}
    version = 0
    for number in range(CHANGES):
        subset = {f"v{number}": {"Filter": f"Service.Meta.version == {('old', 'new')[version]}"}}
        configure("resolver", name, Subsets=subsets | subset)
        configure("splitter", name, Splits=[{"Weight": 100, "ServiceSubset": f"v{number}"}])
        configure("resolver", name, Subsets=(subsets := subset))
        if number % 3 != 0:  # Every third change is overtaken by the next one.
            arrives(version)
            version = 1 - version

"""Decides when Python's garbage collector makes a full collection: seldom, and rather on a follower.

With 100,000 keys a full collection takes a third of a second, longer than an election timeout. By its own rule Python
makes one whenever a quarter of the objects are new: every few seconds under a load of writes. Young collections go on
as usual, and reference counting frees nearly everything. Only cycles that lived long, such as closed connections, need
a full collection, and they can wait.

Python begins a young collection when 700 objects more were made than freed, old ones included. While each write
replaces an old record, there is none, and the next one has 100,000 objects to look at, which takes 10 ms. So
`collect_young` is called after a few thousand commands.

Most objects belong to the tables of the state. None of them is in a cycle: they hold records of text and numbers.
Before each full collection, `forget` untracks them over several turns of the event loop, as the collector itself
untracks tuples of text. The records themselves are never tracked, only collections in them (see `TableRow`).
`gc.freeze` after each collection would save the time as well, but would keep every cycle that exists then for good.

Python 3.14.0 to 3.14.4 have no such rule. There each young collection also goes on with old objects, and sometimes
marks all of them at once. On these releases only this module collects, young objects as well.
"""

import asyncio
import ctypes
import gc
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from typing import TypeVar

from msgspec.structs import astuple

from raftreg.structs import TableRow

T = TypeVar("T")

FULL_EVERY_S = 600.0  # on a node that does not lead
FULL_EVERY_S_LEADING = 3600.0
LOOK_S = 30.0
YOUNG_LOOK_S = 0.1  # on releases where this module collects young objects
_NEVER = 1 << 30  # young collections before a full one, by Python's own rule

untrack = ctypes.pythonapi.PyObject_GC_UnTrack  # for an object that refers to nothing which could refer to it
untrack.argtypes, untrack.restype = [ctypes.py_object], None

# Bytes of log entries and of their changes, after which to call `collect_young`: it takes half a millisecond then.
APPLIED_BYTES = 1 << 18

_AT_ONCE = 1024  # references to follow in one turn: a third of a millisecond
_COLLECTIONS = frozenset({dict, defaultdict, OrderedDict, list, tuple, set, deque})


def untracked(records: list[T]) -> list[T]:
    """Return a long list of records, which no collection looks at any more. None of them may refer to the list."""
    untrack(records)
    return records


def drop_tracebacks(error: BaseException) -> None:
    """Detach a handled error, and those that led to it, from their frames.

    A frame usually refers to the future or request that holds the error. That is a reference cycle.
    """
    link: BaseException | None = error
    while link is not None:
        link.__traceback__, link = None, link.__context__


def collect_young() -> None:
    """Look at the objects that were made since the last collection. Those that live on are old from then on."""
    gc.collect(1 if gc.get_threshold()[2] == _NEVER else 0)


def postpone_collection() -> None:
    """Collect young objects in the next turn of the event loop, and not in this one.

    For work that makes thousands of objects which live on: to look at them takes as long as to make them. Left to
    Python, the collection would begin in any thread, and the loop would wait for it.
    """
    if not gc.isenabled():
        return
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:  # in a recovery of a data directory
        return

    def collect() -> None:
        gc.enable()
        collect_young()

    gc.disable()
    loop.call_soon(collect)


def forget(tables: object) -> Iterator[None]:
    """Untrack all collections and records that the tables of the state refer to, some in each step.

    The tables themselves stay tracked, so that the next call finds their new records.
    """
    waiting, large, followed = [tables], [], 0
    while waiting:
        thing = waiting.pop()
        if gc.is_tracked(thing) and not type(thing).__module__.startswith("raftreg.state."):
            untrack(thing)
        parts = astuple(thing) if isinstance(thing, TableRow) else gc.get_referents(thing)
        if len(parts) > _AT_ONCE:
            large.append(thing)
        for begin in range(0, len(parts), _AT_ONCE):
            some = parts[begin : begin + _AT_ONCE]
            waiting += filter(_leads_on, some)
            followed += len(some)
            if followed >= _AT_ONCE:
                followed = 0
                yield
    for thing in large:  # A dict is tracked again as soon as it gets a record.
        untrack(thing)


def _leads_on(thing: object) -> bool:
    """Return whether it may refer to a tracked object. Other records that were untracked never change."""
    kind = type(thing)
    if kind in _COLLECTIONS or issubclass(kind, TableRow):
        return True
    return gc.is_tracked(thing) and kind.__module__.startswith("raftreg.")


class FullCollections:
    """Makes the full collections of this process, instead of Python's own rule.

    `leads` tells whether this node leads, `now` gives the time in seconds, and `tables` those of the state.
    """

    def __init__(
        self, leads: Callable[[], bool], now: Callable[[], float], tables: Callable[[], object] = tuple
    ) -> None:
        self._leads = leads
        self._now = now
        self._tables = tables
        self._last = now()
        young, middle, _ = gc.get_threshold()
        gc.set_threshold(young, middle, _NEVER)
        # New objects before a young collection of ours; 0 where Python collects them itself.
        self._young = 0 if gc.get_threshold()[2] == _NEVER else young

    def settle(self) -> None:
        """Freeze every object that the start made. Collections skip them from now on.

        This does not collect: with 100,000 keys that would delay the first contact of a new node with its peers.
        """
        gc.freeze()
        if self._young:
            gc.disable()
        else:
            gc.enable()

    def _is_due(self) -> bool:
        every_s = FULL_EVERY_S_LEADING if self._leads() else FULL_EVERY_S
        return self._now() - self._last >= every_s

    def look(self) -> bool:
        """Make a full collection if it is due. Return whether it was."""
        if not self._is_due():
            if self._young and gc.get_count()[0] >= self._young:
                gc.collect(0)
            return False
        gc.collect()
        self._last = self._now()
        return True

    async def run(self) -> None:
        """Collect when it is due, until cancelled."""
        while True:
            await asyncio.sleep(YOUNG_LOOK_S if self._young else LOOK_S)
            if self._is_due():
                for _ in forget(self._tables()):
                    await asyncio.sleep(0)
            self.look()

"""The replicated state machine: applies log entries to the state, and reports which topics changed."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from operator import itemgetter
from typing import Final

from raftreg.errors import NewerFormat
from raftreg.registry.event_buffer import EventBuffer
from raftreg.registry.watch import KEY, Watches
from raftreg.registry.write_timing import TimedResults
from raftreg.runtime.event_loop import spread
from raftreg.runtime.memory import APPLIED_BYTES, collect_young, postpone_collection
from raftreg.state import EVERYTHING, State, Topic
from raftreg.state.changes import TREE
from raftreg.state.commands import Result
from raftreg.state.deferred_free import free_some
from raftreg.state.machine import Decoded, Entry, read_entry

EVERY_COMMAND: Topic = ("*", "index")  # for waiters that wake after every entry
_NO_ENTRY: Final[tuple[int, Entry]] = (0, (0, []))
_KEY_KINDS: Final = frozenset({KEY, TREE})
_kind: Final = itemgetter(0)
CLEARING_PAUSE_S = 0.002  # pause between the 0.5 ms steps that free deleted records


class Replica:
    """Adapts a State to `raftreg.consensus.StateMachine`, and wakes the watchers of changed topics."""

    def __init__(self, state: State, watch: Watches | None = None) -> None:
        self.state = state
        self.watch = watch if watch is not None else Watches()
        self.recent = EventBuffer(state.index)
        self._listeners: list[Callable[[Sequence[Topic]], None]] = []
        self._key_listeners: list[Callable[[Sequence[Topic]], None]] = []
        self._clearing = False
        self._predecoded = _NO_ENTRY  # a log index and its pre-decoded entry
        self._uncollected = 0  # bytes of entries and changes since young objects were last collected
        self.now: Callable[[], float] = lambda: 0.0  # set by the registry
        # Called after each entry with its index and the time at which applying began. Must not raise.
        self.on_applied: Callable[[int, float], None] = lambda index, began: None

    def on_topics(self, callback: Callable[[Sequence[Topic]], None], *, keys: bool = True) -> None:
        self._listeners.append(callback)
        if keys:
            self._key_listeners.append(callback)

    def prepare(self, index: int, data: memoryview) -> None:
        """Decode an entry ahead of `apply`, which also handles any decoding error."""
        with suppress(ValueError, NewerFormat):
            self._predecoded = index, read_entry(data)

    def apply(self, index: int, data: bytes | memoryview) -> list[Result]:
        """Apply one log entry, which is a batch of requests. Return the result of each."""
        began = self.now()
        (prepared, entry) = self._predecoded
        self._predecoded = _NO_ENTRY
        applied = self.state.apply_entry(entry if prepared == index else data)
        self._free_deleted()
        self._uncollected += len(data) + self.recent.add(applied, self.state.times.now)
        topics = [topic for one in applied for topic in one.topics]
        if EVERYTHING in topics:  # a restore
            self._notify(topics)
            self.watch.notify_all()
        elif topics:
            self._notify(topics)
            self.watch.notify(topics)
        self.watch.notify((EVERY_COMMAND,))
        self.on_applied(index, began)
        if self._uncollected >= APPLIED_BYTES:
            self._uncollected = 0
            collect_young()
        return TimedResults([one.result for one in applied], began)

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        """Copy the state, and return a function that encodes the copy in chunks on another thread."""
        postpone_collection()
        return self.state.freeze()

    def effort(self) -> int:
        """Return the number of commands (not log entries) applied."""
        return self.state.index

    def level(self) -> int:
        return self.state.level

    def decode(self, pieces: Iterable[bytes]) -> Decoded:
        """Decode the chunks of `freeze` for `become`. May run on another thread."""
        return self.state.decode(pieces)

    def become(self, decoded: Decoded) -> None:
        """Replace the state, and wake all waiters."""
        self.state.become(decoded)
        self.state.garbage.append(self.recent.begin(self.state.index))
        self._free_deleted()
        self.watch.notify_all()
        self._notify((EVERYTHING,))

    def load(self, data: bytes) -> None:
        """Decode a snapshot and replace the state by it."""
        self.become(self.decode([data]))

    def _free_deleted(self) -> None:
        """Free deleted records incrementally, a few per event loop iteration."""
        if self.state.garbage and not self._clearing:
            self._clearing = True
            spread(self._clear(), 1, CLEARING_PAUSE_S)

    def _clear(self) -> Iterator[None]:
        while self.state.garbage:
            free_some(self.state.garbage)
            yield
        self._clearing = False

    def _notify(self, topics: Sequence[Topic]) -> None:
        is_keys_only = _KEY_KINDS.issuperset(map(_kind, topics))
        for callback in self._key_listeners if is_keys_only else self._listeners:
            callback(topics)

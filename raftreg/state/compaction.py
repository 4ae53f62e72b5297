"""The replicated part of a compaction: removes the copies of values that the results of transactions hold."""

from typing import Final

from raftreg.model import KVEntry
from raftreg.state.changes import Changes, Topic
from raftreg.state.commands import Command, Ok, command_type
from raftreg.state.results import LARGE_BYTES, Results
from raftreg.state.wire import decode_outcome
from raftreg.versions import COMPACTION

COMPACT: Final[Topic] = ("compact", "")  # every member compacts its data directory
_RESULTS_AT_ONCE: Final = 2048
_OUTCOMES_AT_ONCE: Final = 128


@command_type(50, level=COMPACTION)
class Compact(Command, frozen=True):
    """Drop the outcomes that may hold values from a batch of the results with an index in (`after`, `through`].

    Result: int, the `after` of the next batch. The last batch returns 0, and makes every member compact.
    """

    after: int
    through: int


def compact(results: Results, changes: Changes, command: Compact) -> int:
    outcomes = 0
    for count, (part, place, result) in enumerate(results.after(command.after), 1):
        if result.index > command.through:
            break
        if isinstance(result, Ok) and isinstance(result.value, bytes) and result.value:
            outcomes += 1
            if len(result.value) > LARGE_BYTES or _holds_value(result.value):
                results.drop_outcome(part, place)
        if count == _RESULTS_AT_ONCE or outcomes == _OUTCOMES_AT_ONCE:
            return result.index
    changes.touch(COMPACT)
    return 0


def _holds_value(outcome: bytes) -> bool:
    return any(isinstance(record, KVEntry) and record.value for record in decode_outcome(outcome).results)

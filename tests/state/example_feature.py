"""A complete replicated feature in one file: named sequences that hand out increasing numbers.

The guide in docs/internals.md refers to it. Importing it takes a command number, so tests do that in a subprocess.
"""

from raftreg.state.changes import SET, Changes
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import CommandHandler, Feature
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import LAYOUT, HeaderCounter, record_section
from raftreg.state.sizes import SizedDict, replacement_growth
from raftreg.structs import FrozenStruct
from raftreg.versions import LEVEL_MAX

# A real feature has literal numbers, and a new feature level. These are the next free ones in any release.
COMMAND, SECTION, COUNTER, LEVEL = 127, len(LAYOUT.sections), len(LAYOUT.counters), LEVEL_MAX
SEQUENCES = ("sequences", "")


class NamedSequence(FrozenStruct, frozen=True):
    name: str
    modify_index: int
    value: int


@command_type(COMMAND, level=LEVEL)
class SequenceNext(Command, frozen=True):
    """Increment a sequence, which starts at 0. Result: its new value."""

    name: str


class Sequences:
    def __init__(self) -> None:
        self.changed = 1
        self.records: SizedDict[str, NamedSequence] = SizedDict()

    def restore(self, records: list[NamedSequence]) -> None:
        self.records.put_all((record.name, record) for record in records)

    def next(self, changes: Changes, command: SequenceNext) -> int:
        old = self.records.get(command.name)
        value = 1 if old is None else old.value + 1
        self.records[command.name] = NamedSequence(command.name, changes.index, value)
        self.changed = changes.index
        changes.touch(SEQUENCES)
        changes.records.append(("sequence", SET, command.name, value))
        return value

    def growth(self, command: SequenceNext) -> int:
        return replacement_growth(NamedSequence(command.name, 0, 0), self.records.get(command.name))


class SequenceGet(FeatureQuery[Sequences, NamedSequence | None], frozen=True):
    name: str

    def read(self, table: Sequences) -> QueryResult[NamedSequence | None]:
        return QueryResult(table.changed, table.records.get(self.name))


FEATURE = Feature[Sequences](
    name="sequences",
    empty=Sequences,
    commands={SequenceNext: CommandHandler(Sequences.next, Sequences.growth)},
    topic=SEQUENCES,
    queries=(SequenceGet,),
    sections=(record_section(SECTION, NamedSequence, "records", Sequences.restore),),
    counters=(HeaderCounter(COUNTER, "changed", on_restore="raise if used"),),
    events=(("sequence", ("Name", "Value")),),
    needed_levels=lambda table: [("sequences", LEVEL)] if table.changed > 1 else [],
)

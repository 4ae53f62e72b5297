"""The autopilot configuration: one record with the limits for healthy servers."""

from typing import Final

from msgspec.structs import replace

from raftreg.model import Autopilot
from raftreg.state.changes import Changes, Topic
from raftreg.state.codec import shape_of
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import CommandHandler, Feature
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import SnapshotSection, parse_records

AUTOPILOT: Final[Topic] = ("autopilot", "")


@command_type(11)
class AutopilotSet(Command, frozen=True):
    """Set the autopilot configuration. With `cas`, only if its modify_index matches. Result: bool."""

    autopilot: Autopilot
    cas: int | None = None


class AutopilotTable:
    """Holds the configuration, which has the defaults until an operator sets it."""

    def __init__(self, record: Autopilot | None = None) -> None:
        self.record = Autopilot()
        self.restore([] if record is None else [record])

    def restore(self, records: list[Autopilot]) -> None:
        """Load the record of a snapshot. If it was never set, the defaults of this release apply."""
        for record in records:
            is_set = record.create_index != record.modify_index
            indexes = {"create_index": record.create_index, "modify_index": record.modify_index}
            self.record = record if is_set else replace(Autopilot(), **indexes)

    def set(self, changes: Changes, command: AutopilotSet) -> bool:
        """Replace the record. Return False if `cas` does not match."""
        old = self.record
        if command.cas is not None and command.cas != old.modify_index:
            return False
        self.record = replace(command.autopilot, create_index=old.create_index, modify_index=changes.index)
        changes.touch(AUTOPILOT)
        return True


class AutopilotConfig(FeatureQuery[AutopilotTable, Autopilot], frozen=True):
    def read(self, table: AutopilotTable) -> QueryResult[Autopilot]:
        return QueryResult(table.record.modify_index, table.record)


FEATURE: Final = Feature[AutopilotTable](
    name="autopilot",
    empty=AutopilotTable,
    commands={AutopilotSet: CommandHandler(AutopilotTable.set, growth=None)},
    topic=AUTOPILOT,
    queries=(AutopilotConfig,),
    sections=(
        SnapshotSection(
            13,
            copy=lambda table: [shape_of(Autopilot).row(table.record)],
            parse=parse_records(Autopilot),
            load=AutopilotTable.restore,
            rows_max=1,
        ),
    ),
)

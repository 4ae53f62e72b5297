"""What one command changed: the topics that wake blocking queries, and the records for the event stream.

A `Change` is a plain tuple, because one command may create 100,000 of them, and a named tuple takes several times as
long to create. Unpack it into names to read it. It holds the kind, SET or DELETE, and then the values
named in `FIELDS`. A deletion has only the identifying fields. RESET means that a restore replaced all records.
The change of a key with a rule ends with its `Author`. That of a renamed service, or of a check that another service
took over, ends with the ID and the name of the previous service.
"""

from collections.abc import Sequence
from typing import Any, Final, Literal

from msgspec import field

from raftreg.state.commands import Result
from raftreg.structs import MutableStruct

Topic = tuple[str, str]  # (kind, name): see raftreg.state

Change = tuple[Any, ...]
SET = "set"
DELETE = "delete"
# By kind of change. `Feature.events` adds further kinds.
FIELDS: Final[dict[str, tuple[str, ...]]] = {
    "node": ("Node", "Address"),
    "service": ("Node", "ID", "Service", "Address", "Port", "Tags"),
    "check": ("Node", "CheckID", "ServiceID", "Service", "Status", "Was"),
    "key": ("Key", "Flags", "Size", "Session", "Value"),
    "tree": ("Under", "Count"),  # all keys with a prefix, which one command deleted
    "session": ("ID", "Name", "Node"),
}
RESET: Final[Change] = ("reset", SET)

TOPICS_MAX: Final = 500  # records of a kind that one command changes; more of them get one topic together
EVERYTHING: Topic = ("*", "")  # the state was replaced as a whole
TREE = "kv-tree"  # ("kv-tree", prefix): one command changed or deleted many keys with that prefix
NODES: Topic = ("nodes", "")
SERVICES: Topic = ("services", "")
CHECKS: Topic = ("checks", "")
SESSIONS: Topic = ("sessions", "")
LOCK_DELAYS: Topic = ("lock-delays", "")
MANY_DELAYS: Topic = ("lock-delays", "many")  # one command began more than TOPICS_MAX lock delays


def fold(name: str) -> str:
    """Normalize a node or service name for case-insensitive lookups."""
    return name.lower()


class Applied(MutableStruct):
    """The outcome of one command. `topics` names each change once; it is empty if nothing changed."""

    result: Result
    topics: tuple[Topic, ...] = ()
    records: tuple[Change, ...] = ()


class Changes(MutableStruct):
    """Collects the changes while one command is applied. `index` is the command's index.

    `time` is that of its Raft log entry, or 0 below the level `versions.TIMES`.

    `lost` lists the checks that were removed or turned critical as (folded node name, check ID), and removed nodes with
    None as the ID. The same command invalidates the sessions that depend on them.

    `gone` has the folded names of nodes that the command removed at any point, for features with data about nodes.
    `debris` has removed records for `deferred_free`. `records` has the changes for the event stream, in order.
    """

    index: int
    time: int = 0
    topics: dict[Topic, None] = field(default_factory=dict)  # an ordered set
    lost: list[tuple[str, str | None]] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)
    debris: list[Sequence[object]] = field(default_factory=list)
    records: list[Change] = field(default_factory=list)
    # Nodes whose services were all touched already. A command with many checks of one node does that only once.
    touched_nodes: tuple[str, ...] = ()

    def touch(self, topic: Topic) -> None:
        """Mark a topic as changed, which wakes the blocking queries on it."""
        self.topics[topic] = None

    def deleted(self, kind: Literal["key", "tree"]) -> list[str]:
        """Return the keys, or the prefixes of the trees, that the command has deleted so far."""
        names = []
        for change in self.records:
            match change:
                case (changed_kind, action, name, *_) if changed_kind == kind and action == DELETE:
                    names.append(name)
        return names

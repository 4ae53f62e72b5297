"""The input and the output of a diagnosis: the nodes' reports, and findings."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

Level = Literal["note", "warning", "error"]


@dataclass(frozen=True, slots=True)
class Finding:
    """A diagnosed problem. `node` is "" if it concerns the whole cluster."""

    id: str
    level: Level
    node: str
    what: str
    why: str
    fix: str

    def json(self) -> dict[str, str]:
        return {
            "ID": self.id,
            "Level": self.level,
            "Node": self.node,
            "What": self.what,
            "Why": self.why,
            "Fix": self.fix,
        }


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One member's diagnostics. If it did not respond, `facts` is None and `error` has the reason.

    `offset_s` is how far its clock is ahead of the local one, with an uncertainty of `doubt_s`. `advice` is what the
    queried node says about a member that is back with an empty data directory, and so cannot verify tokens.
    """

    name: str
    voter: bool = True
    facts: Mapping[str, Any] | None = None
    offset_s: float = 0.0
    doubt_s: float = 0.0
    error: str = ""
    advice: str = ""
    is_running: bool = False  # whether it responded to a request that needs no token
    other_cluster: str = ""  # its cluster ID, if that differs from the queried node's

    @property
    def notes(self) -> Sequence[Mapping[str, Any]]:
        return self.facts.get("Notes", ()) if self.facts else ()


Reports = Sequence[NodeReport]

"""Queries for the recent changes of a node's checks, so that a reader does not go through all checks each time."""

from bisect import bisect_right

from raftreg.model import Check
from raftreg.state.changes import Found, Topic, fold
from raftreg.state.machine import State
from raftreg.structs import FrozenStruct


class ChecksSince(FrozenStruct, frozen=True):
    """The checks of a node that changed after a command, by id and in that order; None for a removed one.

    The whole answer is None if too many checks have changed since.
    """

    node: str
    since: int

    def topics(self) -> tuple[Topic, ...]:
        return (("node", fold(self.node)),)

    def run(self, state: State) -> Found[dict[str, Check | None] | None]:
        changes, place = state.catalog.check_changes, fold(self.node)
        has_overflowed = len(changes) == changes.maxlen and changes[0][0] > self.since
        if has_overflowed or state.catalog.unlisted_check_change > self.since:
            return Found(state.index, None)
        host = state.catalog.host(self.node)
        checks = {} if host is None else host.checks
        ids: dict[str, None] = {}
        for index, where, check_id in reversed(changes):
            if index <= self.since:
                break
            if where == place:
                ids[check_id] = None
        return Found(state.index, {check_id: checks.get(check_id) for check_id in reversed(ids)})


class ChecksAfter(FrozenStruct, frozen=True):
    """The next `count` checks of a node after the given check id ("" for the first ones), in the order of ids."""

    node: str
    check_id: str
    count: int

    def topics(self) -> tuple[Topic, ...]:
        return (("node", fold(self.node)),)

    def run(self, state: State) -> Found[tuple[Check, ...]]:
        host = state.catalog.host(self.node)
        if host is None:
            return Found(state.index, ())
        at = bisect_right(host.ordered_checks, self.check_id)
        ids = host.ordered_checks[at : at + self.count]
        return Found(state.index, tuple(map(host.checks.__getitem__, ids)))

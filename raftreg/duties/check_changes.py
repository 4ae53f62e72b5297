"""Finds changed checks incrementally from change notifications (topics), without a full scan."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from msgspec import field

from raftreg.duties.deadlines import Key
from raftreg.model import Check
from raftreg.registry import EVERYTHING, Registry
from raftreg.state import Topic
from raftreg.state.changes import fold
from raftreg.state.queries import ChecksAfter, ChecksSince, Nodes
from raftreg.structs import MutableStruct

CHANGED_MAX: Final = 250  # checks to compare per event loop iteration
_Change = tuple[str, Check | None]  # an ID, and None if its check was removed


def _changes(registry: Registry, node: str, since: int | None, tracked: Iterable[str]) -> Iterator[_Change]:
    """Yield the node's checks that changed after an index. If those are unknown, yield all, then the removed ones."""
    latest = None if since is None else registry.local(ChecksSince(node, since)).value
    if latest is not None:
        yield from latest.items()
        return
    unlisted = dict.fromkeys(tracked)
    last = ""
    while page := registry.local(ChecksAfter(node, last, CHANGED_MAX)).value:
        for check in page:
            unlisted.pop(check.id, None)
            yield check.id, check
        last = page[-1].id
    yield from unlisted.items()


class ChangedChecks:
    """Follows one node for the prober: returns all its checks in batches, then those that change."""

    def __init__(self, registry: Registry, known: Collection[str], node: str | None = None) -> None:
        """`known` is a live view of the check IDs that the caller tracks. `node` defaults to this node."""
        self._registry = registry
        self._tracked = known
        self._node = fold(node or registry.node_name)
        self._scan_index: int | None = None
        self._changes: Iterator[_Change] | None = None
        self._is_behind = True

    @property
    def pending(self) -> bool:
        """Whether `take` may return a check."""
        return self._is_behind or self._changes is not None

    def on_topics(self, topics: Sequence[Topic]) -> None:
        if EVERYTHING in topics:
            self.list_again()
        elif not self._is_behind:
            self._is_behind = ("node", self._node) in topics

    def list_again(self) -> None:
        self._scan_index = None
        self._changes = None
        self._is_behind = True

    def take(self, count: int) -> list[_Change]:
        """Return up to `count` IDs, each with its current check."""
        taken = list(islice(self._changes or (), count))
        is_listing = self._scan_index is None
        if not taken and self._is_behind:
            self._changes = _changes(self._registry, self._node, self._scan_index, self._tracked)
            self._scan_index = self._registry.state.index
            self._is_behind = False
            taken = list(islice(self._changes, count))
        # A new listing stays pending until a call finds nothing more.
        if len(taken) < (1 if is_listing else count):
            self._changes = None
        host = self._registry.state.catalog.host(self._node)
        return [(check_id, None if host is None else host.checks.get(check_id)) for check_id, _ in taken]


class Differences(MutableStruct):
    """A batch of changes to one node's checks: new or changed checks, and the keys of removed ones."""

    node: str  # case-folded
    changed: list[Check] = field(default_factory=list)
    gone: list[Key] = field(default_factory=list)
    looked_at: int = 0  # how many checks were compared


class CheckChangeTracker:
    """Remembers each node's checks that have a probe definition, to report what changed since the last scan."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._seen: dict[str, dict[str, Check]] = {}
        self._scan_index: dict[str, int] = {}  # state index at each node's last scan
        self._dirty: set[str] = set()
        self._all_dirty = True

    @property
    def pending(self) -> bool:
        """Whether a node has changed since the last scan."""
        return self._all_dirty or bool(self._dirty)

    def note(self, node: str) -> None:
        """Mark a node, given by its case-folded name, for the next scan."""
        self._dirty.add(node)

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Mark changed nodes. A follower never scans, so there `_all_dirty` keeps the set from growing."""
        if self._all_dirty:
            return
        for topic in topics:
            if topic[0] == "node":
                self._dirty.add(topic[1])
            elif topic == EVERYTHING:
                self._all_dirty = True

    def forget(self) -> None:
        """Treat all checks as new in the next scan."""
        self._seen.clear()
        self._scan_index.clear()
        self._dirty.clear()
        self._all_dirty = True

    def differences(self) -> Iterator[Differences]:
        """Yield the changes since the last scan, in batches of at most CHANGED_MAX checks.

        On a new leader, all checks are reported as new.
        """
        nodes = set(self._seen) if self._all_dirty else self._dirty
        if self._all_dirty:
            self._scan_index.clear()  # After a restore any check may have changed.
            nodes.update(fold(node.name) for node in self._registry.local(Nodes()).value)
        self._dirty = set()
        self._all_dirty = False
        for node in sorted(nodes):
            yield from self._compare(node)

    def _compare(self, node: str) -> Iterator[Differences]:
        """Compare a node's recently changed checks, or all of them if the changes are unknown."""
        host = self._registry.state.catalog.host(node)
        if node not in self._seen and (host is None or not host.checks):
            yield Differences(node)
            return
        since = self._scan_index.get(node)
        now = self._registry.state.index
        checks = _changes(self._registry, node, since, self._seen.get(node, ()))
        while True:
            found = self._take(node, islice(checks, CHANGED_MAX))
            yield found
            if found.looked_at < CHANGED_MAX:
                break
        if node in self._seen:
            self._scan_index[node] = now
        else:
            self._scan_index.pop(node, None)

    def _take(self, node: str, checks: Iterable[_Change]) -> Differences:
        found = Differences(node)
        seen = self._seen.setdefault(node, {})
        for check_id, check in checks:
            found.looked_at += 1
            if check is None or check.probe is None:
                if seen.pop(check_id, None) is not None:
                    found.gone.append((node, check_id))
            # A changed record is a new object, so the same object is an unchanged check.
            elif seen.get(check_id) is not check:
                seen[check_id] = check
                found.changed.append(check)
        if not seen:
            del self._seen[node]
        return found

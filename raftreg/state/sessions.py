"""The tables of sessions and lock delays. `locks` validates the writes."""

from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import TypeVar

from raftreg.model import Session
from raftreg.state.changes import DELETE, LOCK_DELAYS, MANY_DELAYS, SESSIONS, SET, TOPICS_MAX, Changes, fold
from raftreg.state.sizes import SizedDict
from raftreg.state.tombstones import as_text
from raftreg.structs import FrozenStruct

Key = TypeVar("Key")

_depends_on = attrgetter("node", "checks", "node_checks", "service_checks")


class LockDelay(FrozenStruct, frozen=True):
    """The delay of a key whose session was invalidated at `index`. No session may lock the key for `delay_ns`."""

    delay_ns: int
    index: int


class SessionTable:
    """Sessions by ID, by node and by check.

    `changed` and `delays_changed` are the indexes of the last change to each table. `keeper` is the index of the latest
    SessionsKeep. Delays are stored by key, and may outlive it.
    """

    def __init__(
        self,
        changed: int = 1,
        keeper: int = 0,
        delays_changed: int = 1,
        sessions: Iterable[Session] = (),
        delays: Iterable[tuple[bytes, LockDelay]] = (),
    ) -> None:
        self.changed = changed
        self.keeper = keeper
        self.delays_changed = delays_changed
        self.sessions: SizedDict[str, Session] = SizedDict()
        self.delays: dict[bytes, LockDelay] = {}
        self.delay_bytes = 0  # of their names, which may outlive the keys
        self.restore_delays(delays)
        self._on_node: dict[str, set[str]] = {}
        self._on_check: dict[tuple[str, str], set[str]] = {}
        self.restore(sessions)

    def restore(self, sessions: Iterable[Session]) -> None:
        """Add sessions of a snapshot, without touching the restored indexes."""
        for session in sessions:
            self._add(session)

    def restore_delays(self, delays: Iterable[tuple[bytes, LockDelay]]) -> None:
        """Add lock delays of a snapshot."""
        added = dict(delays)
        self.delays |= added
        self.delay_bytes += sum(map(len, added))

    def get(self, session_id: str) -> Session | None:
        return self.sessions.get(session_id)

    def all(self) -> tuple[Session, ...]:
        """Return all sessions, ordered by id."""
        return tuple(self.sessions[session_id] for session_id in sorted(self.sessions))

    def on_node(self, node_name: str) -> tuple[Session, ...]:
        """Return the sessions of a node, ordered by id."""
        return self._by_ids(self._on_node.get(fold(node_name), ()))

    def leaning_on(self, node_name: str, check_id: str | None) -> tuple[Session, ...]:
        """Return the sessions that depend on this check, or on the node itself (None), sorted by ID."""
        if check_id is None:
            return self.on_node(node_name)
        return self._by_ids(self._on_check.get((fold(node_name), check_id), ()))

    def put(self, changes: Changes, session: Session) -> None:
        self._add(session)
        changes.records.append(("session", SET, session.id, session.name, session.node))
        self._touch(changes, session.id)

    def drop(self, changes: Changes, session: Session) -> None:
        self.drop_all(changes, (session,))

    def drop_all(self, changes: Changes, sessions: Sequence[Session]) -> None:
        """Remove sessions. One node may take thousands with it, and most of them depend on the same checks."""
        for _, group in groupby(sessions, _depends_on):
            grouped = list(group)
            ids = [session.id for session in grouped]
            place = fold(grouped[0].node)
            for session_id in ids:
                del self.sessions[session_id]
            _discard(self._on_node, place, ids)
            for check_id in set(grouped[0].check_ids()):
                _discard(self._on_check, (place, check_id), ids)
            self.changed = changes.index
            changes.records += [("session", DELETE, one.id, one.name, one.node) for one in grouped]
            changes.touch(SESSIONS)
            changes.topics |= {("session", session_id): None for session_id in ids}

    def begin_delays(self, changes: Changes, names: Collection[bytes], delay_ns: int) -> None:
        if not names:
            return
        self.delays |= dict.fromkeys(names, LockDelay(delay_ns, changes.index))
        self.delay_bytes += sum(map(len, names))
        self.delays_changed = changes.index
        changes.touch(LOCK_DELAYS)
        if len(names) > TOPICS_MAX:
            changes.touch(MANY_DELAYS)
        else:
            changes.topics |= {("lock-delay", as_text(name)): None for name in names}

    def end_delay(self, changes: Changes, name: bytes) -> None:
        """End the lock delay of a key that has one."""
        del self.delays[name]
        self.delay_bytes -= len(name)
        self._touch_delay(changes, name)

    def _by_ids(self, session_ids: Iterable[str]) -> tuple[Session, ...]:
        return tuple(map(self.sessions.__getitem__, sorted(session_ids)))

    def _add(self, session: Session) -> None:
        self.sessions[session.id] = session
        place = fold(session.node)
        self._on_node.setdefault(place, set()).add(session.id)
        for check_id in session.check_ids():
            self._on_check.setdefault((place, check_id), set()).add(session.id)

    def _touch(self, changes: Changes, session_id: str) -> None:
        self.changed = changes.index
        changes.topics[SESSIONS] = changes.topics["session", session_id] = None

    def _touch_delay(self, changes: Changes, name: bytes) -> None:
        self.delays_changed = changes.index
        changes.touch(LOCK_DELAYS)
        changes.touch(("lock-delay", as_text(name)))


def _discard(ids_of: dict[Key, set[str]], key: Key, gone: Iterable[str]) -> None:
    ids = ids_of[key]
    ids.difference_update(gone)
    if not ids:
        del ids_of[key]

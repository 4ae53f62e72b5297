"""The leader's duty for sessions: expires TTLs and ends lock delays.

Renewals are not written to the Raft log; the leader holds the deadlines in memory. A deposed or paused leader could
therefore expire sessions that clients renewed with its successor. To fence it, a leader writes SessionsKeep before it
acknowledges its first renewal. Its expirations carry the index of that command, and the state machine ignores those
with any other index.

From then on every session has one full TTL. The leader acknowledges a renewal only while its lease is valid and its
SessionsKeep is the latest, so no other node can have started tracking deadlines earlier.

A lock holder whose node is cut off learns of that when its blocking query fails. Its session does not expire before.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from typing import Final

from raftreg.duties.deadlines import AT_ONCE_MAX, Deadlines
from raftreg.duties.messages import session_of
from raftreg.errors import NotLeader, RaftregError
from raftreg.model import Session
from raftreg.registry import EVERYTHING, Registry
from raftreg.registry.member_advice import Epoch
from raftreg.state import Topic
from raftreg.state.changes import MANY_DELAYS
from raftreg.state.commands import LockDelaysEnd, SessionExpire, SessionsKeep
from raftreg.state.placement import is_movable
from raftreg.state.queries import LockDelayOf, SessionById, Sessions
from raftreg.state.tombstones import as_text

log = logging.getLogger(__name__)

# Grace period: the client's TTL starts when it receives the response, which is later than on the leader. An expiration
# may be late by a tenth of the TTL; the rest of that is left for committing the command.
SLACK_SHARE: Final = 0.02
SLACK_S_MAX: Final = 1.0
RETRY_S: Final = 0.1
TIMES_CALL: Final = "session-times"
TIMES_MAX: Final = 5_000  # sessions per call (2 ms)
_IDLE_S: Final = 5.0
CHANGES_AT_ONCE: Final = 250  # sessions or lock delays to process per event loop iteration
_CUT_OFF_S: Final = 0.5  # a member that is silent for this long may be cut off
# Kinds of deadlines.
_TTL = "ttl"
_DELAY = "delay"
_KINDS: Final = frozenset(("session", "lock-delay", MANY_DELAYS[0], EVERYTHING[0]))


class SessionDuty:
    """Tracks the deadlines of all sessions while this node is the leader."""

    name = "sessions"

    def __init__(self, registry: Registry, wake: Callable[[], None]) -> None:
        self._registry = registry
        self._clock = registry.clock
        self._wake = wake
        self._deadlines = Deadlines()
        self._sessions: dict[str, Session] = {}  # the sessions with a TTL
        self._delays: dict[str, int] = {}  # by key, the index of the command that started the lock delay
        self._expiring: set[str] = set()
        self._abandoned: set[str] = set()  # sessions that end before their TTL, because their member is lost
        self._postponed: dict[str, float] = {}  # when each overdue session with a lock ends
        self._renewals: dict[str, float] = {}  # when each session was last renewed
        self._leading = False
        self._epoch: Epoch | None = None
        self._began = 0.0  # of the epoch
        self._takeover_index: int | None = None  # the index of this node's SessionsKeep
        self._dirty: set[str] = set()
        self._dirty_delays: set[str] = set()
        self._all_dirty = True
        self._all_delays_dirty = False
        self.expired = 0  # sessions that this node expired

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Mark changed sessions and lock delays, and wake the duty."""
        if not self._leading:
            return
        is_changed = False
        for topic in topics:
            if topic[0] not in _KINDS:
                continue
            if topic[0] == "session":
                self._dirty.add(topic[1])
            elif topic[0] == "lock-delay":
                self._dirty_delays.add(topic[1])
            elif topic == MANY_DELAYS:
                self._all_delays_dirty = True
            elif topic == EVERYTHING:
                self._all_dirty = True
            else:
                continue
            is_changed = True
        if is_changed:
            self._wake()

    async def on_renewal(self, caller: str, payload: object) -> object:
        """Handle a renewal forwarded by any node, extending the deadline. Return whether the session exists."""
        session = (await self._registry.read(SessionById(session_of(payload)))).value
        if session is None or session.id in self._expiring:
            return False
        if self._leading:
            self._renewals[session.id] = self._clock.now()
        if not session.ttl_s:
            return True
        if not self._owns_deadlines():
            self._wake()
            raise NotLeader("this node does not keep the deadlines of sessions yet")
        self._watch(session, self._clock.now())
        if self._registry.consensus.read_index_now() is None:
            raise NotLeader("another node may be the leader by now")
        return True

    async def on_times(self, caller: str, payload: object) -> object:
        """Return the remaining seconds of each given session, or None for one without a deadline."""
        if not self._owns_deadlines() or not isinstance(payload, list):
            raise NotLeader("this node does not keep the deadlines of sessions yet")
        now = self._clock.now()
        due = [self._deadlines.due((_TTL, str(session_id))) for session_id in payload[:TIMES_MAX]]
        return [None if at is None else round(max(0.0, at - now), 1) for at in due]

    def release(self, node: str, renewed_since: float | None, *, is_removed: bool) -> tuple[list[str], bool]:
        """Prepare the sessions of a member for its loss. Return those to move, and whether others are about to expire.

        Those with a renewal since that time move, and the rest end. A session with a TTL ends here rather than with
        serfHealth, so that no renewal is acknowledged meanwhile. None means that the node is not a member, which is no
        sign that its clients failed: a TTL then decides. A session without checks moves only if the node `is_removed`.
        """
        moving = []
        is_expiring = False
        now = self._clock.now()
        for session in self._registry.state.sessions.on_node(node):
            if not is_movable(session) or not (is_removed or session.check_ids()):
                continue
            if renewed_since is None:
                is_alive = bool(session.ttl_s) or not session.check_ids()
            else:
                is_alive = self._renewals.get(session.id, -math.inf) >= renewed_since
            if is_alive:
                moving.append(session.id)
            elif session.ttl_s:
                is_expiring = True
                is_tracked = self._owns_deadlines() and session.id in self._sessions
                if is_tracked and session.id not in self._expiring:
                    self._deadlines.set((_TTL, session.id), now)
                    self._abandoned.add(session.id)
                    self._wake()
        return moving, is_expiring

    async def step(self) -> float:
        """End all due sessions and lock delays. Return the seconds until the next step."""
        if not self._registry.is_leader():
            self._drop_deadlines()
            return _IDLE_S
        epoch = self._registry.standing.epoch()
        is_new_epoch = not self._leading or epoch != self._epoch
        if is_new_epoch or (self._takeover_index is not None and not self._owns_deadlines()):
            self._drop_deadlines()
            self._leading = self._all_dirty = True
            self._epoch = epoch
            self._began = self._clock.now()
        await self._process_changes()
        if not self._registry.is_leader():
            return 0.0
        if self._sessions and self._takeover_index is None:
            await self._keep()
        now = self._clock.now()
        if self._registry.standing.epoch() != epoch:
            return 0.0
        await self._end_what_is_due(now)
        due = self._deadlines.next_due()
        return _IDLE_S if due is None else min(max(due - self._clock.now(), 0.0), _IDLE_S)

    def _owns_deadlines(self) -> bool:
        """Return whether this node is the leader and its SessionsKeep is the latest that it has applied."""
        return self._leading and self._takeover_index == self._registry.state.sessions.keeper

    def _drop_deadlines(self) -> None:
        """Drop all deadlines after a change of leader, or after a pause."""
        self._leading = False
        self._takeover_index = None
        self._deadlines.clear()
        self._renewals.clear()
        self._abandoned.clear()
        self._postponed.clear()
        for table in (self._sessions, self._delays, self._expiring, self._dirty, self._dirty_delays):
            table.clear()

    async def _keep(self) -> None:
        """Write SessionsKeep to fence earlier leaders, and give each session one full TTL."""
        written = await self._registry.write(SessionsKeep(), as_leader=True)
        self._takeover_index = written.index
        for number, session in enumerate(tuple(self._sessions.values()), 1):
            self._watch(session, self._clock.now())
            if number % CHANGES_AT_ONCE == 0:
                await asyncio.sleep(0)

    async def _process_changes(self) -> None:
        """Process changed sessions and lock delays in batches. A new leader processes all of them."""
        if self._all_dirty:
            self._dirty.update(self._sessions, self._renewals)
            self._dirty.update(session.id for session in self._registry.local(Sessions()).value)
        if self._all_dirty or self._all_delays_dirty:
            self._all_delays_dirty = False
            self._dirty_delays.update(self._delays)
            self._dirty_delays.update(map(as_text, self._registry.state.sessions.delays))
        dirty = self._dirty
        self._dirty = set()
        self._all_dirty = False
        for number, session_id in enumerate(dirty, 1):
            session = self._registry.local(SessionById(session_id)).value
            if session is None:
                self._renewals.pop(session_id, None)
            if session is None or not session.ttl_s:
                self._sessions.pop(session_id, None)
                self._deadlines.drop((_TTL, session_id))
                self._expiring.discard(session_id)
                self._abandoned.discard(session_id)
                self._postponed.pop(session_id, None)
            elif session_id not in self._sessions:
                self._watch(session, self._clock.now())
            else:
                self._sessions[session_id] = session  # It has moved.
            if number % CHANGES_AT_ONCE == 0:
                await asyncio.sleep(0)
        delays = self._dirty_delays
        self._dirty_delays = set()
        for number, key in enumerate(delays, 1):
            self._process_delay(key, self._clock.now())
            if number % CHANGES_AT_ONCE == 0:
                await asyncio.sleep(0)

    def _process_delay(self, key: str, now: float) -> None:
        delay = self._registry.local(LockDelayOf(key)).value
        if delay is None:
            self._delays.pop(key, None)
            self._deadlines.drop((_DELAY, key))
        elif self._delays.get(key) != delay.index:
            self._delays[key] = delay.index
            self._deadlines.set((_DELAY, key), now + delay.delay_ns / 1e9)

    def _watch(self, session: Session, now: float) -> None:
        """Give the session a full TTL from now on."""
        self._sessions[session.id] = session
        self._abandoned.discard(session.id)
        self._postponed.pop(session.id, None)
        slack_s = min(session.ttl_s * SLACK_SHARE, SLACK_S_MAX)
        self._deadlines.set((_TTL, session.id), now + session.ttl_s + slack_s)

    def _warned_at(self, now: float) -> float:
        """Return the time by which every silent member has warned the lock holders that wait on it."""
        warned_at = now
        for peer in self._registry.consensus.status().peers:
            silent_s = math.inf if peer.last_contact_s is None else peer.last_contact_s
            if peer.last_contact_s is None or peer.connected:
                # Followers send each other only keepalives, so the time before the election says little.
                silent_s = min(silent_s, now - self._began)
            if silent_s >= _CUT_OFF_S and peer.name != self._registry.node_name:
                warned_at = max(warned_at, now + (self._registry.standing.detection_s - silent_s))
        return warned_at

    def _postpone(self, session_id: str, warned_at: float) -> float:
        """Return when an overdue session ends. A member that fails later cannot be why its renewals stopped."""
        return self._postponed.setdefault(session_id, warned_at)

    async def _end_what_is_due(self, now: float) -> None:
        due = self._deadlines.take_due(now, AT_ONCE_MAX)
        warned_at = self._warned_at(now) if due else now
        sessions = []
        for name in (name for kind, name in due if kind == _TTL):
            # A holder may wait on any member, whichever it renews through.
            ends_at = self._postpone(name, warned_at) if name in self._registry.state.kv.held else now
            if ends_at > now:
                self._deadlines.set((_TTL, name), ends_at)
            else:
                sessions.append(self._sessions[name])
        delays = [(name, self._delays[name]) for kind, name in due if kind == _DELAY]
        self._expiring.update(session.id for session in sessions)
        await asyncio.gather(*map(self._expire, sessions), *([self._end_delays(delays)] if delays else []))

    async def _expire(self, session: Session) -> None:
        """Expire a session, and schedule a retry if the write fails."""
        assert self._takeover_index is not None, "deadlines are set by the keeper only"
        reason = f"expired after {session.ttl}"
        if session.id in self._abandoned:
            reason = "ended: the node is lost, and no renewal has arrived since"
        try:
            written = await self._registry.write(SessionExpire(session.id, self._takeover_index))
        except RaftregError as error:
            log.debug("expiring session %s will be retried: %s", session.id, error)
            self._retry_later((_TTL, session.id), session.id in self._sessions)
        else:
            if written.value is True:
                self.expired += 1
                name = f'"{session.name}" ' if session.name else ""
                log.info("session %s%s of node %s %s", name, session.id, session.node, reason)

    async def _end_delays(self, delays: list[tuple[str, int]]) -> None:
        try:
            await self._registry.write(LockDelaysEnd(tuple(delays)))
        except RaftregError as error:
            log.debug("ending %d lock delays will be retried: %s", len(delays), error)
            for key, _ in delays:
                self._retry_later((_DELAY, key), key in self._delays)

    def _retry_later(self, key: tuple[str, str], still_exists: bool) -> None:
        if still_exists and key not in self._deadlines:
            self._deadlines.set(key, self._clock.now() + RETRY_S)

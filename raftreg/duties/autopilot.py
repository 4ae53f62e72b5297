"""Autopilot: the leader's automatic membership changes, and its view of server health.

* Promotion: a learner that is not a standby becomes a voter after it was connected and caught up for the stabilization
  time. That is capped at 3 s while the number of voters is even, as after a replacement.
* Admission (only if set to auto): a pending node becomes a learner if no member has its name and, if it was removed, it
  has restarted since. Learners are then promoted in pairs, to keep the number of voters odd.
* Rejoin (only if set to auto): a connected node with an empty data directory replaces the member of the same name once
  that has been unreachable for 30 s; one at a time, and never while another voter is unreachable.
* Cleanup (only with CleanupDeadServers): a member that has been unreachable for 30 s is removed, if at least three
  voters (and MinQuorum) remain and the dead are a minority.

The leader makes one change at a time and waits for it to commit. The consensus layer decides whether a change is safe;
rejected changes are retried later.
"""

import logging
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from raftreg.errors import Refused
from raftreg.model import Autopilot
from raftreg.registry import (
    MemberChange,
    PeerStatus,
    PendingNodeStatus,
    Registry,
    Status,
    advice_on_pending_node,
    is_back,
    is_silent,
)
from raftreg.registry.member_advice import Epoch
from raftreg.state import Topic
from raftreg.state.features.autopilot import AutopilotConfig
from raftreg.structs import FrozenStruct, MutableStruct

log = logging.getLogger(__name__)

# --- Server health
#
# A server is healthy if its last contact and its log lag are within the autopilot thresholds. The leader checks
# continuously, so that it can report since when each server has been in its current state.

HEALTH_CALL: Final = "server-health"
_HEALTH_POLL_S: Final = 1.0
_IDLE_S: Final = 5.0


class _ServerHealth(MutableStruct):
    """A server's health. `since` is the Unix time at which `healthy` last changed."""

    healthy: bool
    since: float


class ServerHealthDuty:
    """Tracks server health while this node is the leader, and serves it to other nodes."""

    name = "server health"

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._seen: dict[str, _ServerHealth] = {}
        self._is_leader = False

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        status = self._registry.consensus.status()
        if status.role != "leader":
            self._seen.clear()
            return _IDLE_S
        self._update_health(status)
        return _HEALTH_POLL_S

    async def on_call(self, caller: str, payload: object) -> object:
        """Return one row per server, sorted by name, with the fields of `ServerHealth`."""
        status = self._registry.consensus.status()
        self._update_health(status)
        return [
            [
                peer.id,
                peer.name,
                0.0 if peer.id == status.id else peer.last_contact_s,
                status.term,
                peer.match_index or 0,
                self._seen[peer.id].healthy,
                self._seen[peer.id].since,
            ]
            for peer in status.peers
        ]

    def _update_health(self, status: Status) -> None:
        settings = self._registry.local(AutopilotConfig()).value
        seen: dict[str, _ServerHealth] = {}
        for peer in status.peers:
            healthy = is_healthy(peer, status, settings)
            before = self._seen.get(peer.id)
            if before is None or before.healthy != healthy:
                before = _ServerHealth(healthy, self._registry.clock.wall())
            seen[peer.id] = before
        self._seen = seen


def is_healthy(peer: PeerStatus, status: Status, settings: Autopilot) -> bool:
    """Return whether a server is within the autopilot thresholds, as seen by the leader."""
    if peer.id == status.id:
        return True
    if peer.last_contact_s is None or peer.last_contact_s * 1e9 > settings.last_contact_threshold_ns:
        return False
    return (peer.match_index or 0) + settings.max_trailing_logs >= status.last_index


DEAD_S: Final = 30.0  # a member that is unreachable for this long counts as dead
LAPSE_S: Final = 2.0  # a shorter lag does not restart a learner's stabilization time
URGENT_S: Final = 3.0  # maximum stabilization time while the number of voters is even
STAYS_S: Final = 5.0  # a pending node must stay connected this long before it is added
VOTERS_MIN: Final = 3  # cleanup leaves at least this many
_POLL_S: Final = 0.5

_REJECT_RETRY_S: Final = 5.0  # retry interval for a rejected change


class MemberWatch:
    """Tracks, on the leader's clock, how long members have been unreachable and learners caught up.

    A new leader has not heard from any member yet, so it counts from its election, or from an earlier loss of the
    connection. A brief lag, as on a busy machine, does not reset a learner's time.
    """

    def __init__(self, began: float) -> None:
        self._began = began
        self._caught_up_spans: dict[str, tuple[float, float]] = {}  # first and last time seen caught up

    def look(self, status: Status, now: float) -> None:
        """Record which members are caught up now."""
        for peer in status.peers:
            if peer.connected and peer.caught_up and not is_silent(peer, status):
                since, _ = self._caught_up_spans.get(peer.id, (now, now))
                self._caught_up_spans[peer.id] = since, now
        members = {peer.id for peer in status.peers}
        self._caught_up_spans = {
            member: (since, seen)
            for member, (since, seen) in self._caught_up_spans.items()
            if member in members and now - seen <= LAPSE_S
        }

    def silent_s(self, peer: PeerStatus, now: float) -> float:
        """Return the seconds since a member was last heard from, as far as this leader can know.

        Connected members send nothing to a follower, so for them only the time since this node's election counts.
        """
        leader_for_s = now - self._began
        if peer.last_contact_s is None:
            return leader_for_s
        return min(peer.last_contact_s, leader_for_s) if peer.connected else peer.last_contact_s

    def kept_up_s(self, peer: PeerStatus, now: float) -> float:
        """Return the seconds for which a learner has been caught up, or 0."""
        return now - self._caught_up_spans.get(peer.id, (now, now))[0]


class AutopilotOptions(FrozenStruct, frozen=True):
    """Autopilot options: `rejoin` replaces wiped members, `admit` adds new nodes.

    `called` has the ids of manually added nodes, which are promoted even if that makes the number of voters even.
    """

    rejoin: bool = False
    admit: bool = False
    called: Collection[str] = ()


def next_step(
    status: Status, settings: Autopilot, watch: MemberWatch, now: float, wishes: AutopilotOptions
) -> MemberChange | None:
    """Return the next membership change, or None if none is needed. Has no side effects."""
    if not status.members_committed:
        return None
    dead = [peer for peer in status.peers if _is_dead(peer, status, watch, now)]
    step = _rejoin(status, dead) if wishes.rejoin else None
    step = step or _promotion(status, settings, watch, now, wishes)
    step = step or (_admission(status) if wishes.admit else None)
    return step or _cleanup(status, settings, dead)


def _is_dead(peer: PeerStatus, status: Status, watch: MemberWatch, now: float) -> bool:
    return peer.id != status.id and watch.silent_s(peer, now) >= DEAD_S


def _rejoin(status: Status, dead: Sequence[PeerStatus]) -> MemberChange | None:
    """Replace a wiped member with the pending node that has the same name and a new id."""
    for old in dead:
        others = [peer for peer in status.peers if peer.id != old.id]
        if any(peer.voter and is_silent(peer, status) for peer in others):
            continue
        if _learners(status, others):
            continue  # Another learner is catching up already.
        for pending_node in status.strangers:
            if _is_replacement_for(pending_node, old):
                return MemberChange("replace", pending_node.id, old.id, not old.voter and old.standby)
    return None


def _is_replacement_for(pending_node: PendingNodeStatus, old: PeerStatus) -> bool:
    return pending_node.name.lower() == old.name.lower() and pending_node.connected_s >= STAYS_S


def _learners(status: Status, peers: Iterable[PeerStatus]) -> list[PeerStatus]:
    """Return the reachable learners that are not standbys."""
    return [peer for peer in peers if not peer.voter and not peer.standby and not is_silent(peer, status)]


def _admission(status: Status) -> MemberChange | None:
    """Add a pending node whose name no member has, unless a learner is still catching up."""
    if not all(peer.caught_up for peer in _learners(status, status.peers)):
        return None
    for pending_node in status.strangers:
        if pending_node.connected_s >= STAYS_S and _may_join(status, pending_node):
            return MemberChange("add", pending_node.id)
    return None


def _may_join(status: Status, pending_node: PendingNodeStatus) -> bool:
    """Return False if a member has the node's name, or if it was removed and has not restarted since."""
    names = {peer.name.lower() for peer in status.peers}
    return pending_node.name.lower() not in names and not pending_node.was_removed


def _promotion(
    status: Status, settings: Autopilot, watch: MemberWatch, now: float, options: AutopilotOptions
) -> MemberChange | None:
    is_odd = sum(peer.voter for peer in status.peers) % 2 == 1
    stabilization_s = settings.server_stabilization_ns / 1e9
    if not is_odd:
        stabilization_s = min(stabilization_s, URGENT_S)
    learners = [peer for peer in status.peers if not peer.voter and not peer.standby]
    ready = [peer.id for peer in learners if peer.caught_up and watch.kept_up_s(peer, now) >= stabilization_s]
    if options.admit and is_odd and len(ready) == 1:
        ready = [member for member in ready if member in options.called]
    return MemberChange("promote", ready[0]) if ready else None


def _cleanup(status: Status, settings: Autopilot, dead: Sequence[PeerStatus]) -> MemberChange | None:
    if not settings.cleanup_dead_servers:
        return None
    for peer in dead:
        if not peer.voter:
            return MemberChange("remove", peer.id)
    voters = sum(peer.voter for peer in status.peers)
    few_are_dead = len(dead) <= (voters - 1) // 2
    if dead and few_are_dead and voters - 1 >= max(VOTERS_MIN, settings.min_quorum):
        return MemberChange("remove", dead[0].id)
    return None


class AutopilotDuty:
    """Monitors the members and applies membership changes while this node is the leader."""

    name = "autopilot"

    def __init__(self, registry: Registry, *, rejoin: bool = False, admit: bool = False) -> None:
        """`rejoin` replaces wiped members automatically; `admit` adds new nodes automatically."""
        self._registry = registry
        self._options = AutopilotOptions(rejoin, admit, registry.membership.called)
        self._watch: MemberWatch | None = None
        self._epoch: Epoch | None = None
        self._last_rejection = ""
        self._logged: set[str] = set()

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        """Make at most one membership change."""
        status = self._registry.consensus.status()
        if status.role != "leader":
            self._watch = None
            return _IDLE_S
        now = self._registry.clock.now()
        epoch = self._registry.standing.epoch()
        if self._watch is None or epoch != self._epoch:
            self._watch = MemberWatch(now)
            self._epoch = epoch
        self._watch.look(status, now)
        self._log_pending_nodes(status)
        settings = self._registry.local(AutopilotConfig()).value
        step = next_step(status, settings, self._watch, now, self._options)
        if step is None:
            # Without pending nodes, learners or unreachable members, no change can be needed soon.
            busy = status.strangers or any(not peer.voter or is_silent(peer, status) for peer in status.peers)
            return _POLL_S if busy else 2 * _POLL_S
        return await self._take(step)

    async def _take(self, step: MemberChange) -> float:
        what = f"{step.kind} {step.old + ' by ' if step.old else ''}{step.member}"
        try:
            await self._registry.consensus.change_members(step)
        except Refused as refused:
            if refused.text != self._last_rejection:
                log.warning("autopilot: %s was refused: %s", what, refused.text)
            self._last_rejection = refused.text
            return _REJECT_RETRY_S
        self._last_rejection = ""
        log.info("autopilot: %s", what)
        return 0.0

    def _log_pending_nodes(self, status: Status) -> None:
        """Log advice once for each pending node."""
        waiting = {node.id for node in status.strangers}
        self._logged &= waiting
        for node in status.strangers:
            if node.id in self._logged:
                continue
            self._logged.add(node.id)
            back = is_back(status, node)
            if back and self._options.rejoin:
                log.info(
                    "%s is back with an empty data directory: it will replace its old member soon", node.name
                )
            elif self._options.admit and _may_join(status, node):
                log.info("%s will be added automatically", node.name)
            else:
                log.log(logging.WARNING if back else logging.INFO, "%s", advice_on_pending_node(status, node))

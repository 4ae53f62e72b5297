"""Implements DeregisterCriticalServiceAfter, and suspends it when an outage may be to blame."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from raftreg.duties.deadlines import AT_ONCE_MAX, Deadlines, Key
from raftreg.duties.ttl import RETRY_S, key_of
from raftreg.errors import Refused
from raftreg.model import Check
from raftreg.registry import Registry
from raftreg.state.commands import Deregister
from raftreg.state.outages import Outage, outages_of, registration_node
from raftreg.state.queries import Nothing
from raftreg.state.scale_down import SilenceAccept
from raftreg.state.silence import RemovalHold
from raftreg.versions import SCALE_DOWN, level_required_text

log = logging.getLogger(__name__)

_ACCEPTED_AT_ONCE: Final = 64  # checks per command
_SCANNED_AT_ONCE: Final = 1000  # instances per event loop iteration
_OUTAGES_MAX: Final = 64  # past node outages that the leader remembers


class RemovalHolds:
    """Tracks the two conditions that suspend automatic deregistration.

    One is that many instances stopped reporting at once; the other, that the node through which a service registered
    has failed. Both derive from replicated state. Only their end times are local, and a new leader does not need those,
    because it restarts every delay.
    """

    def __init__(self, registry: Registry, percent: float | None) -> None:
        self._registry = registry
        self.percent = percent
        self._is_held = False
        self._held_until = -math.inf
        self._outages: dict[str, Outage] = {}
        self._outages_until: deque[tuple[str, Outage, float]] = deque(maxlen=_OUTAGES_MAX)

    def clear(self) -> None:
        self._is_held = False
        self._held_until = -math.inf
        self._outages = {}
        self._outages_until.clear()

    def current(self) -> RemovalHold | None:
        """Return the cluster-wide suspension of deregistrations, or None. Works on any node."""
        state = self._registry.state
        return state.catalog.silence.hold(self._registry.clock.wall(), self.percent, state.times)

    def observe(self, now: float) -> None:
        """Record which conditions apply now, and which have ended since the last call."""
        hold = self.current()
        if hold is not None and not self._is_held:
            log.warning("%s", hold.text)
        elif hold is None and self._is_held:
            log.info("DeregisterCriticalServiceAfter applies again: each check gets its full delay")
        if hold is not None or self._is_held:
            self._held_until = now
        self._is_held = hold is not None
        members = (peer.name for peer in self._registry.consensus.status().peers)
        before = self._outages
        self._outages = outages_of(self._registry.state.catalog, members)
        for node, outage in before.items():
            if self._outages.get(node) != outage:
                self._outages_until.append((node, outage, now))

    def last_held(self, check: Check, now: float) -> float:
        """Return when deregistration of the check's service was last suspended, or -inf if never."""
        host = self._registry.state.catalog.host(check.node)
        if host is None:
            return self._held_until
        node = registration_node(host, check.service_id)
        since_ms = host.since.get(check.id, 0)
        if self._is_held or (node in self._outages and self._outages[node].explains(check, since_ms)):
            return now
        outages = [(outage, end) for name, outage, end in self._outages_until if name == node]
        ends = [end for outage, end in outages if outage.explains(check, since_ms)]
        return max([self._held_until, *ends])


async def accept_scale_down(registry: Registry) -> int:
    """Stop counting the instances that are silent now, and return how many there were. Raises as `Registry.write`."""
    await registry.whole.read(Nothing())
    state = registry.state
    accepted = 0
    if state.level < SCALE_DOWN:
        raise Refused(409, level_required_text("accepting a scale-down", SCALE_DOWN, state.level))
    # Collect them first, so that an instance that falls silent during the writes is not included.
    batches: list[list[tuple[str, str, int]]] = [[]]
    for count, checks in enumerate(state.catalog.silence.counted(registry.clock.wall()), 1):
        if len(batches[-1]) >= _ACCEPTED_AT_ONCE:
            batches.append([])
        batches[-1] += checks
        if count % _SCANNED_AT_ONCE == 0:
            await asyncio.sleep(0)
    for batch in filter(None, batches):
        command = SilenceAccept(tuple(row[:2] for row in batch), max(row[2] for row in batch))
        accepted += cast("int", (await registry.write(command)).value)
    return accepted


class DeregistrationDeadlines:
    """The deadlines at which services with a critical check are deregistered.

    The delay runs from when this leader first saw the check critical, or from the end of the last suspension, which
    `last_held` returns (see `RemovalHolds.last_held`).
    """

    def __init__(self, last_held: Callable[[Check, float], float] = lambda check, now: -math.inf) -> None:
        self._last_held = last_held
        self._deadlines = Deadlines()
        self._checks: dict[Key, Check] = {}

    def clear(self) -> None:
        self._deadlines.clear()
        self._checks.clear()

    def see(self, check: Check, now: float) -> None:
        """Start or cancel the deadline for a new or changed check."""
        key = key_of(check)
        after_s = 0.0 if check.probe is None else check.probe.deregister_after_s
        if not after_s or not check.service_id or check.status != "critical":
            self.forget(key)
            return
        self._checks[key] = check
        if key not in self._deadlines:
            self._deadlines.set(key, now + after_s)

    def forget(self, key: Key) -> None:
        """Forget a check that was removed or no longer fails."""
        self._checks.pop(key, None)
        self._deadlines.drop(key)

    def take_due(self, now: float) -> list[tuple[Key, Deregister]]:
        """Return the commands that deregister the due services; at most AT_ONCE_MAX."""
        due = []
        for key in self._deadlines.take_due(now, AT_ONCE_MAX):
            check = self._checks[key]
            assert check.probe is not None, "only checks with a delay have a deadline"
            earliest = self._last_held(check, now) + check.probe.deregister_after_s
            if earliest > now:
                self._deadlines.set(key, earliest)
                continue
            command = Deregister(
                check.node,
                service_id=check.service_id,
                cause=check.id,
                expected_modify_index=check.modify_index,
            )
            due.append((key, command))
        return due

    def retry(self, key: Key, now: float) -> None:
        """Schedule a retry after a failed deregistration."""
        if key in self._checks:
            self._deadlines.set(key, now + RETRY_S)

    def next_due(self) -> float | None:
        """Return a lower bound on the next deadline."""
        return self._deadlines.next_due()

"""Carries the deadlines of silent TTL checks over to the next leader, so that elections keep no dead instance alive.

A new leader gives every check a full TTL. It shortens that to the time that was left at the previous leader only if:

1. The previous leader gave the check a full TTL too, and got no heartbeat for it. So one election is always forgiven.
2. That leader led the term just before this one, and has stepped down. So no other leader acknowledged a heartbeat.
3. It could still serve a read at most GAP_S_MAX before the new leader began to serve. Nodes hold heartbeats and retry
   them for longer than that, so the election has delayed them but lost none. The time in between is not counted.
4. The check has not changed, and the new leader has had no heartbeat for it either.

A check therefore expires only after leaders have waited a whole TTL for it, in time during which they were serving.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from raftreg.duties.deadlines import Key
from raftreg.duties.ttl import RemainingTTL, TTLChecks
from raftreg.errors import NotApplied
from raftreg.registry import Registry
from raftreg.state.queries import Nothing
from raftreg.versions import MEMBER_CALLS

HANDOVER_CALL: Final = "ttl-handover"
SERVING_POLL_S: Final = 0.2  # well below GAP_S_MAX, which also has to cover the election
GAP_S_MAX: Final = 1.0
_CALL_TIMEOUT_S: Final = 0.3
_CHECKS_MAX: Final = 2_000  # in one handover, which takes a few milliseconds


class TTLHandover:
    def __init__(self, registry: Registry, checks: TTLChecks) -> None:
        self._registry = registry
        self._checks = checks
        self._served_at = -math.inf  # when this node was last able to accept a heartbeat as the leader
        self._ended_term: int | None = None
        self._remaining: list[RemainingTTL] = []

    async def confirm_serving(self) -> None:
        """Record the time if this node could accept a heartbeat now, by doing the same linearizable read.

        Looking at the lease is not enough: that of an idle leader lapses between two Raft heartbeats.
        """
        if not self._checks.has_silent:
            return
        began = self._registry.clock.now()
        try:
            async with asyncio.timeout(SERVING_POLL_S):
                await self._registry.read(Nothing())
        except (TimeoutError, NotApplied):
            return  # The previous time stays, so this outage is not counted against any check.
        if self._registry.is_leader():
            self._served_at = began

    def step_down(self, term: int) -> None:
        """Save the remaining times, once this node acknowledges no more heartbeats in that term."""
        self._ended_term = term
        self._remaining = self._checks.remaining_of_silent(self._served_at, _CHECKS_MAX)

    def remaining_of(self, term: object) -> list[RemainingTTL]:
        is_recent = self._registry.clock.now() - self._served_at <= GAP_S_MAX
        return self._remaining if term == self._ended_term and is_recent else []

    async def take_over(self, term: int, load: Callable[[Key], None] | None = None) -> None:
        """Get the remaining times from whichever member led the previous term.

        A caller that has not loaded all checks yet passes `load`, which loads one ahead of the others.
        """
        registry = self._registry
        if registry.state.level < MEMBER_CALLS or (load is None and not self._checks.has_silent):
            return
        try:
            # A new leader accepts no heartbeat until it has committed an entry, which a slow disk can delay.
            await registry.read(Nothing())
        except NotApplied:
            return  # The full TTLs stay.
        calls = [
            registry.consensus.member_calls.call(peer.id, HANDOVER_CALL, term - 1, _CALL_TIMEOUT_S)
            for peer in registry.consensus.status().peers
            if peer.name != registry.node_name
        ]
        for rows in await asyncio.gather(*calls):
            now = registry.clock.now()
            for row in rows or ():
                remaining = RemainingTTL(*row)
                if load is not None:
                    load((remaining.node, remaining.check_id))
                self._checks.shorten(remaining, now)

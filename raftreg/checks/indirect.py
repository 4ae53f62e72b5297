"""Indirect probes, as in SWIM: other members try a target that this node cannot reach, before its check fails."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final
from zlib import crc32

from raftreg.checks.result import CheckOutcome
from raftreg.checks.tcp import TIMEOUT_S
from raftreg.model import Check
from raftreg.model.probe_targets import is_probed
from raftreg.registry import PeerStatus, Registry
from raftreg.state.member_machine import has_own_machine, needs_member
from raftreg.state.outages import outage_of
from raftreg.state.queries import CheckById
from raftreg.versions import MEMBER_CALLS

PROBE_CALL: Final = "probe"
HELPERS_MAX: Final = 2  # One of them may have failed, or lack the same route.
_ROUND_TRIP_S: Final = 0.5
_OVERTIME_S: Final = 0.2  # A UDP probe without a reply passes only when its timeout has ended.

# Probes a check once. Returns None if this node lacks the resources.
ProbeOnce = Callable[[Check], Awaitable[CheckOutcome | None]]


class IndirectProbes:
    """Requests probes from other members, the helpers, and runs at most `concurrency` at once for them.

    A request is [node, check ID, modify index], so a helper probes only what is in the catalog. The response is
    [status, output], or an empty list if the helper did not reach the target either.
    """

    def __init__(self, registry: Registry, probe_once: ProbeOnce, concurrency: int) -> None:
        self._registry = registry
        self._probe_once = probe_once
        self._slots = asyncio.Semaphore(concurrency)
        registry.consensus.member_calls.serve(PROBE_CALL, self._serve)

    def helpers_for(self, check: Check) -> list[PeerStatus]:
        """Choose the leader, and members that are likely to respond. The check's ID spreads the load."""
        state = self._registry.state
        if state.level < MEMBER_CALLS or not self._works_on_any_member(check):
            return []
        status = self._registry.consensus.status()

        def is_down(peer: PeerStatus) -> bool:
            return not peer.connected or outage_of(state.catalog, peer.name) is not None

        def rank(peer: PeerStatus) -> tuple[bool, bool, int]:
            spread = crc32(f"{peer.name} {check.id}".encode("utf-8", "surrogateescape"))
            return peer.name != status.leader_name, is_down(peer), spread

        others = [peer for peer in status.peers if peer.name != self._registry.node_name]
        # If no voter responds, no status can be written anyway. A failed learner must not hold a result back.
        candidates = [peer for peer in others if peer.voter or not is_down(peer)]
        return sorted(candidates, key=rank)[:HELPERS_MAX]

    async def confirm(
        self, check: Check, failure: CheckOutcome, helpers: Sequence[PeerStatus]
    ) -> CheckOutcome | None:
        """Return the best result of a helper, `failure` if none reached the target, or None if none responded."""
        call = self._registry.consensus.member_calls.call
        request = [check.node, check.id, check.modify_index]
        timeout_s = _timeout_s(check) + _ROUND_TRIP_S
        calls = [asyncio.create_task(call(peer.id, PROBE_CALL, request, timeout_s)) for peer in helpers]
        outcome = None
        try:
            for pending in calls:
                match await pending:
                    case ["critical", output]:
                        outcome = CheckOutcome("critical", output)
                    case [status, output]:
                        return CheckOutcome(status, output)
                    case []:
                        outcome = outcome or failure
            return outcome
        finally:
            for pending in calls:
                pending.cancel()

    async def _serve(self, request: Any) -> list[str] | None:
        node, check_id, modify_index = request
        state = self._registry.state
        if state.index < modify_index:  # This node may still have a previous definition.
            return None
        check = CheckById(node, check_id).run(state).value
        if check is None or not self._works_on_any_member(check):
            return []
        began = self._registry.clock.now()
        try:
            # The wait for a slot counts too, so that a mass failure builds no backlog.
            async with asyncio.timeout(_timeout_s(check) + _OVERTIME_S), self._slots:
                outcome = await self._probe_once(check)
        except TimeoutError:
            outcome = None
        if self._registry.standing.pauses.resumed_at() >= began:  # A pause of this node looks like a timeout.
            return None
        return [] if outcome is None or outcome.is_unreachable else [outcome.status, outcome.output]

    def _works_on_any_member(self, check: Check) -> bool:
        host = self._registry.state.catalog.host(check.node)
        if host is None or not is_probed(check):
            return False
        if not has_own_machine(host):
            return True
        service = host.services.get(check.service_id)
        return service is not None and not needs_member(host, service)


def _timeout_s(check: Check) -> float:
    assert check.probe is not None
    return check.probe.timeout_s or TIMEOUT_S

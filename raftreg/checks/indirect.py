"""Indirect probes, as in SWIM: other members try a target that this node cannot reach, before its check fails."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final
from zlib import crc32

from raftreg.checks.result import CheckOutcome
from raftreg.checks.tcp import TIMEOUT_S
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.model import Check, Service
from raftreg.model.instances import fold_address, service_source
from raftreg.model.probe_targets import is_probed, target_of
from raftreg.registry import PeerStatus, Registry
from raftreg.state.host import Host
from raftreg.state.member_machine import has_own_machine, is_at_address_of, needs_member
from raftreg.state.outages import outage_of
from raftreg.state.queries import CheckById
from raftreg.versions import MEMBER_CALLS

PROBE_CALL: Final = "probe"
HELPERS_MAX: Final = 2  # One of them may have failed, or lack the same route.
_ROUND_TRIP_S: Final = 0.5
_OVERTIME_S: Final = 0.2  # A UDP probe without a reply passes only when its timeout has ended.
# The default bridges of Docker and Podman, and link-local addresses.
_MACHINE_LOCAL: Final = lazy_pattern(r"(?i)(172\.17|10\.88|169\.254)\.|\[fe80:")
# Docker takes further bridges from this range, which real networks use too.
_DOCKER_POOL: Final = lazy_pattern(r"172\.(1[89]|2[0-9]|3[01])\.")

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
        """Return `failure` if no helper reached the target, or None if none responded.

        Otherwise the first helper that reached it decides. The best of several results would hide a flaky target.
        """
        call = self._registry.consensus.member_calls.call
        request = [check.node, check.id, check.modify_index]
        timeout_s = _timeout_s(check) + _ROUND_TRIP_S
        calls = [asyncio.create_task(call(peer.id, PROBE_CALL, request, timeout_s)) for peer in helpers]
        outcome = None
        try:
            for pending in calls:
                match await pending:
                    case [status, output]:
                        return CheckOutcome(status, output)
                    case []:
                        outcome = failure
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
            # The wait for a slot counts too, so that a mass failure builds no backlog. The price is that a
            # healthy target may count as unreachable while all slots are taken.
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
        if service is None or needs_member(host, service):
            return False
        # No network lies between a member and its own machine, so another member cannot know better.
        return not is_at_address_of(host, service) and not _is_machine_local(host, service, check)


def _is_machine_local(host: Host, service: Service, check: Check) -> bool:
    """Return whether the target's address probably means something else on each machine."""
    target = target_of(check)
    # If the member has an address in the same /16, that is a real network.
    if target.split(".")[:2] == host.node.address.split(".")[:2]:
        return False
    if _MACHINE_LOCAL.match(target):
        return True
    is_from_member = service_source(service) == fold_address(host.node.address)
    return is_from_member and _DOCKER_POOL.match(target) is not None


def _timeout_s(check: Check) -> float:
    assert check.probe is not None
    return check.probe.timeout_s or TIMEOUT_S

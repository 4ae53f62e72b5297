"""Mutants that let clients notice the failure of a member, or hide a real failure."""

import math
from collections.abc import Sequence

from raftreg.checks import assignment
from raftreg.checks.assignment import Assignment
from raftreg.checks.indirect import IndirectProbes
from raftreg.checks.prober import Prober
from raftreg.checks.reports import Reports
from raftreg.duties import moves, node_health
from raftreg.duties.node_health import LivenessDuty
from raftreg.duties.sessions import SessionDuty
from raftreg.duties.ttl import TTLChecks
from raftreg.duties.ttl_handover import TTLHandover
from raftreg.model import Check
from raftreg.runtime.pauses import PauseDetector
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches
from raftreg.state import absence, machine, placement
from raftreg.state.catalog import Catalog, Host
from raftreg.state.commands import CheckUpdate, Move
from raftreg.versions import LEVEL_MAX


@mutant("no-grace-period", "absences")
def _no_grace_period(patches: Patches) -> None:
    """A member is lost as soon as it is absent."""
    patches.put(LivenessDuty, "_is_lost", lambda duty, name, silent_s: True)


@mutant("marks-wake-watchers", "absences")
def _marks_wake_watchers(patches: Patches) -> None:
    """Recording that a check passed during an outage raises the index of its service."""
    patches.put(machine, "MEMBER_GRACE", LEVEL_MAX + 1)


@mutant("probes-not-taken-over", "losses")
def _probes_not_taken_over(patches: Patches) -> None:
    """Nobody probes the checks of an absent member."""

    def includes(assignment: Assignment, catalog: Catalog, check: Check) -> bool:
        return check.node == assignment.node

    patches.put(Assignment, "includes", includes)


@mutant("cut-off-probes-trusted", "absences")
def _cut_off_probes_trusted(patches: Patches) -> None:
    """A node reports the probes that failed while it was cut off or paused."""
    patches.put(Reports, "_is_trusted", lambda reports, result: True)


@mutant("own-machine-stays-healthy", "losses")
def _own_machine_stays_healthy(patches: Patches) -> None:
    """Instances without an address keep passing while their member is absent."""
    unmarked = absence.unmarked_services
    for module in (absence, node_health):
        patches.put(
            module,
            "unmarked_services",
            lambda host, level: (one for one in unmarked(host, level) if one.port),
        )


@mutant("renewed-sessions-end", "losses")
def _renewed_sessions_end(patches: Patches) -> None:
    """The sessions of a lost member end although they are being renewed."""
    patches.put(SessionDuty, "release", lambda duty, node, renewed_since, is_removed: ([], False))


@mutant("holder-not-warned", "losses")
def _holder_not_warned(patches: Patches) -> None:
    """A session expires before its holder's node has noticed that it is cut off."""
    patches.put(SessionDuty, "_warned_at", lambda duty, now: now)


@mutant("pauses-count", "losses")
def _pauses_count(patches: Patches) -> None:
    """The time in which the whole cluster was paused counts against its clients."""
    patches.put(PauseDetector, "resumed_at", lambda detector: -math.inf)


@mutant("all-to-one-survivor", "losses")
def _all_to_one_survivor(patches: Patches) -> None:
    """All instances of a lost member move to the same node."""
    next_moves = moves.next_moves

    def to_first(remaining: moves.Plan, targets: Sequence[Host]) -> list[Move]:
        return next_moves(remaining, targets[:1])

    patches.put(moves, "next_moves", to_first)


@mutant("instances-stay-away", "losses")
def _instances_stay_away(patches: Patches) -> None:
    """A member that returns does not get its instances back."""

    async def nothing(duty: LivenessDuty, name: str) -> None:
        return None

    patches.put(LivenessDuty, "_move_back", nothing)


@mutant("local-checks-taken-over", "absences")
def _local_checks_taken_over(patches: Patches) -> None:
    """A survivor probes its own localhost for an absent member."""
    patches.put(assignment, "needs_member", lambda host, service: not service.address)
    patches.put(assignment, "aimed_at", lambda check, address: check)


@mutant("local-instances-unmarked", "losses")
def _local_instances_unmarked(patches: Patches) -> None:
    """Instances that name the address of their absent member keep passing."""
    patches.put(absence, "needs_member", lambda host, service: not service.address)


@mutant("local-instances-move", "losses")
def _local_instances_move(patches: Patches) -> None:
    """Instances on the machine of a lost member move to the survivors."""
    for module in (moves, placement):
        patches.put(module, "stays_on_member", lambda host, service: not service.address)


@mutant("return-revives-instances", "absences")
def _return_revives_instances(patches: Patches) -> None:
    """A member that returns puts its instances back into the lookups before it has probed them."""
    patches.put(absence, "unconfirmed_checks", lambda host, service_id: [])


@mutant("instances-not-readmitted", "absences")
def _instances_not_readmitted(patches: Patches) -> None:
    """Healthy instances stay marked absent after their member has returned."""
    patches.put(Prober, "_unconfirmed_checks", lambda prober, check: [])


@mutant("no-indirect-probes", "routes")
def _no_indirect_probes(patches: Patches) -> None:
    """A member fails the checks of all instances that it cannot reach."""
    patches.put(IndirectProbes, "helpers_for", lambda probes, check: [])


@mutant("timeouts-never-count", "routes")
def _timeouts_never_count(patches: Patches) -> None:
    """A target that no member reaches keeps its status."""
    patches.put(Prober, "_defer_to_members", lambda prober, watched, failure, began: True)


@mutant("expiry-postponed-again", "stalling")
def _expiry_postponed_again(patches: Patches) -> None:
    """Each failure of a member postpones the end of an overdue session again."""
    patches.put(SessionDuty, "_postpone", lambda duty, session_id, warned_at: warned_at)


@mutant("no-ttl-handover", "transfers")
def _no_ttl_handover(patches: Patches) -> None:
    """Every election gives a silent check a full TTL."""
    patches.put(TTLHandover, "remaining_of", lambda handover, term: [])


@mutant("handover-ignores-heartbeats", "transfers")
def _handover_ignores_heartbeats(patches: Patches) -> None:
    """A check counts as silent in the handover although its heartbeats arrive."""
    refresh = TTLChecks.refresh

    def stay_silent(checks: TTLChecks, check: Check, output: str, now: float) -> CheckUpdate | None:
        silent = dict(checks._silent)
        update = refresh(checks, check, output, now)
        checks._silent = silent
        return update

    patches.put(TTLChecks, "refresh", stay_silent)

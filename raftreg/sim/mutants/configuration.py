"""Mutants that break the guarantees of rules, histories and rollouts."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from raftreg.duties.rollouts import RolloutDuty
from raftreg.registry import Registry
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches
from raftreg.state.configuration import ruled_writes
from raftreg.state.sections import LAYOUT


@mutant("rules-index-ignored", "configuration")
def _rules_index_ignored(patches: Patches) -> None:
    """The state machine accepts a write that was validated against an older rule."""
    patches.put(ruled_writes, "check_rules_index", lambda state, rules_index: None)


@mutant("deposed-leader-promotes", "configuration")
def _deposed_leader_promotes(patches: Patches) -> None:
    """A deposed leader keeps the timers of rollouts, and forwards its decisions to its successor."""
    write = Registry.write

    def leads(duty: RolloutDuty) -> bool:
        return bool(duty._timers) or duty._registry.is_leader()

    def forward(registry: Registry, *what: Any, **more: Any) -> Any:
        return write(registry, *what, **{**more, "as_leader": False})

    patches.put(RolloutDuty, "_is_leader", leads)
    patches.put(Registry, "write", forward)


@mutant("histories-not-in-snapshots", "configuration")
def _histories_not_in_snapshots(patches: Patches) -> None:
    """Snapshots omit the histories of keys."""

    def nothing(table: object) -> Iterator[object]:
        return iter(())

    sections = {
        number: replace(section, copy=nothing) if section.feature == "kv_history" else section
        for number, section in LAYOUT.sections.items()
    }
    patches.put(LAYOUT, "sections", sections)

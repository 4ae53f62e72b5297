"""Mutation tests for the simulation: each named mutant removes one safeguard from raftreg.

A mutant monkey-patches methods for the duration of a run; production code has no hooks for it.
"""

from raftreg.sim.mutants import (
    absences,
    configuration,
    disks,
    histories,
    leadership,
    members,
    messages,
    service,
)
from raftreg.sim.mutants.mutant import MUTANTS, Mutant

__all__ = [
    "MUTANTS",
    "Mutant",
    "absences",
    "configuration",
    "disks",
    "histories",
    "leadership",
    "members",
    "messages",
    "service",
]

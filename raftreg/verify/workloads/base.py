"""The base class of the workloads, and the checks that several of them share."""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from dataclasses import replace

from raftreg.checkers import linearizability, sets
from raftreg.checkers.history import Operation
from raftreg.checkers.shrinking import shrink, value_of
from raftreg.verify.client import RecordingClient, SharedRun
from raftreg.verify.history import Verdict, empty, failed, passed

FRESH_MODES = ("default", "consistent")


class Workload(ABC):
    """One kind of load. `share` is its proportion of the clients."""

    name = ""
    share = 1

    def __init__(self, world: SharedRun) -> None:
        self.world = world
        self.missing = ""  # why this cluster does not support the workload

    async def prepare(self, caller: RecordingClient) -> None:
        """Prepare the first step. Set `missing` if the cluster does not support the workload."""
        del caller

    @abstractmethod
    async def step(self, caller: RecordingClient) -> None:
        """Send one or a few requests as one client."""

    async def finish(self, caller: RecordingClient) -> None:
        """Read the final state, when the cluster is healthy again."""
        del caller

    async def clean(self, caller: RecordingClient) -> None:
        """Delete anything that the workload created outside the run's key prefix."""
        del caller

    def copies(self) -> list[str]:
        """Return API paths, besides the run's keys, whose responses must be equal on all replicas."""
        return []

    @abstractmethod
    def verdicts(self) -> list[Verdict]:
        """Check the history."""


def parameters(mode: str, *others: str) -> str:
    """Return the query string of a read in this mode."""
    chosen = [*others, *([mode] if mode != "default" else [])]
    return "?" + "&".join(chosen) if chosen else ""


def linear_verdict(check: str, operations: Sequence[Operation]) -> Verdict:
    """Check that a history of registers is linearizable."""
    reads = sum(1 for each in operations if each.kind == "read" and each.known)
    changes = [each for each in operations if each.kind != "read" and each.ok is not False]
    if not reads or not any(each.known for each in changes):
        return empty(check, f"{reads:,} reads and {len(changes):,} writes completed: too few to compare")
    try:
        violation = linearizability.check(operations)
    except linearizability.Undecided as error:
        return empty(check, f"undecided: {error}")
    if violation is not None:
        proof = _proof(violation.operations, [each for each in operations if each.key == violation.key])
        text = f"{violation.key}: no order of these {len(proof)} operations explains their results"
        return failed(check, text, proof)
    unknown = sum(1 for each in changes if each.ok is None)
    keys = len({each.key for each in operations})
    return passed(
        check,
        f"{len(changes):,} writes ({unknown:,} with an unknown outcome), {reads:,} reads, {keys:,} keys",
    )


def _proof(faulty: Sequence[Operation], key_history: Sequence[Operation]) -> list[Operation]:
    """Return a minimized counterexample, plus any rejected writes whose values were read in it."""
    proof = shrink(faulty, key_history)
    observed = {each.result[0] for each in proof if each.kind == "read" and isinstance(each.result, tuple)}
    failed_writes = [each for each in key_history if each.ok is False and each.kind != "read"]
    refused = [each for each in failed_writes if value_of(each) in observed]
    # The operation that completes last is the one that cannot be linearized.
    return [*refused, *sorted(proof, key=lambda each: each.ended_s if each.known else 0.0)]


def set_verdict(check: str, operations: Sequence[Operation], what: str) -> Verdict:
    """Check that no unique value was lost, resurrected, duplicated, or read without being written."""
    reads = sum(1 for each in operations if each.kind == "read" and each.known)
    adds = [each for each in operations if each.kind == "add" and each.ok is not False]
    removals = [each for each in operations if each.kind == "remove" and each.ok is not False]
    if not reads or not any(each.known for each in adds):
        return empty(check, f"{reads:,} reads and {len(adds):,} additions completed: too few to compare")
    faults = sets.check(operations)
    for kind, values in (
        ("lost", faults.lost),
        ("present after its removal, or although its write was rejected", faults.resurrected),
        ("there twice", faults.twice),
        ("present although no client added it", faults.unwritten),
    ):
        if values:
            text = f"{len(values)} {what}, first: {values[0]} is {kind}"
            return failed(check, text, _value_history(values[0], operations))
    unknown = sum(1 for each in [*adds, *removals] if each.ok is None)
    return passed(
        check,
        f"{len(adds):,} added and {len(removals):,} removed ({unknown:,} with an unknown outcome), {reads:,} reads",
    )


def _value_history(value: Hashable, operations: Sequence[Operation]) -> list[Operation]:
    """Return the changes of one value, the first read that showed it, and the first wrong read."""
    changes = [each for each in operations if each.kind != "read" and each.argument == value]
    keys = {each.key for each in changes}
    reads = [_with_only_value(each, value) for each in operations if each.kind == "read" and each.known]
    reads = sorted((each for each in reads if each.key in keys or each.result), key=lambda each: each.ended_s)
    first = next((each for each in reads if each.result), None)
    for read in reads:
        so_far = [*changes, *([first] if first not in (None, read) else []), read]
        if sets.check(so_far):
            small = [*changes, read]
            return small if sets.check(small) else so_far
    return changes


def _with_only_value(read: Operation, value: Hashable) -> Operation:
    """Return the read with only the given value in its result."""
    assert isinstance(read.result, tuple | list | frozenset)
    return replace(read, result=(value,) * list(read.result).count(value))

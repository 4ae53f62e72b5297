"""Checks bank transfers: each read is a consistent snapshot of a single history, and no update is lost.

A transfer reads the versions of two accounts and replaces both if neither has changed. Each version is written by
exactly one transfer, so an account's versions form a chain, and a version implies all earlier transfers. Consistency,
ordering and freshness can therefore be checked by comparing chain positions, without a search.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from raftreg.checkers.history import Operation

Version = str


@dataclass(frozen=True, slots=True)
class AccountsTransfer:
    """One transaction: `replaced` and `written` are versions by account. `call` has its times and outcome."""

    call: Operation
    replaced: Mapping[str, Version]
    written: Mapping[str, Version]


@dataclass(frozen=True, slots=True)
class AccountsRead:
    """A completed transactional read of all accounts. `may_lag` means that the client allowed stale data."""

    call: Operation
    versions: Mapping[str, Version]
    amounts: Mapping[str, int]
    may_lag: bool = False


@dataclass(frozen=True, slots=True)
class SnapshotFault:
    """`kind` is total, unwritten, twice, torn, forked or stale; `calls` show the fault."""

    kind: str
    text: str
    calls: tuple[Operation, ...]

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}"


class _Chains:
    """Each version's position in its account's chain, and the minimum positions that it implies for the others."""

    def __init__(self, initial: Mapping[str, Version], transfers: Iterable[AccountsTransfer]) -> None:
        self.depths: dict[Version, dict[str, int]] = {
            version: dict.fromkeys(initial, 0) for version in initial.values()
        }
        self.writers: dict[Version, AccountsTransfer] = {}
        waiting: defaultdict[Version, list[AccountsTransfer]] = defaultdict(list)
        for transfer in transfers:
            for version in transfer.written.values():
                self.writers[version] = transfer
            for version in transfer.replaced.values():
                waiting[version].append(transfer)
        ready = list(initial.values())
        while ready:
            for transfer in waiting[ready.pop()]:
                ready += self._place(transfer)

    def _place(self, transfer: AccountsTransfer) -> list[Version]:
        """Assign positions to a transfer's versions, if all that it replaced have one. Return the new versions."""
        before = [self.depths.get(version) for version in transfer.replaced.values()]
        new = [version for version in transfer.written.values() if version not in self.depths]
        if None in before or not new:
            return []
        depths = {
            account: max(versions[account] for versions in before if versions is not None)
            for account in next(versions for versions in before if versions is not None)
        }
        for account in transfer.written:
            depths[account] += 1
        for version in new:
            self.depths[version] = depths
        return new

    def writer(self, version: Version) -> tuple[Operation, ...]:
        """Return the call that wrote a version; none for an initial one."""
        return (self.writers[version].call,) if version in self.writers else ()


def check(
    initial: Mapping[str, Version],
    total: int,
    transfers: Iterable[AccountsTransfer],
    snapshots: Iterable[AccountsRead],
) -> list[SnapshotFault]:
    """Return all faults, at most one for each snapshot. `initial` has the first versions of all accounts."""
    done = [each for each in transfers if each.call.ok is not False]
    chains = _Chains(initial, done)
    faults = _lost_updates(done)
    valid: list[AccountsRead] = []
    for snapshot in sorted(snapshots, key=lambda each: each.call.invoked_s):
        fault = _check_snapshot(snapshot, total, chains)
        if fault is None:
            valid.append(snapshot)
        else:
            faults.append(fault)
    return faults + _forks(valid, chains) + _stale_snapshots(done, valid, chains)


def _lost_updates(transfers: Sequence[AccountsTransfer]) -> list[SnapshotFault]:
    """Find acknowledged transfers that replaced the same version: one of the two updates is lost."""
    first: dict[Version, AccountsTransfer] = {}
    faults = []
    for transfer in transfers:
        for account, version in transfer.replaced.items() if transfer.call.known else ():
            other = first.setdefault(version, transfer)
            if other is not transfer:
                text = f"two transactions both replaced the same version of {account}"
                faults.append(SnapshotFault("twice", text, (other.call, transfer.call)))
    return faults


def _check_snapshot(snapshot: AccountsRead, total: int, chains: _Chains) -> SnapshotFault | None:
    versions = snapshot.versions
    for account, version in versions.items():
        if version not in chains.depths:
            return SnapshotFault(
                "unwritten", f"{account} has a version that no transfer can have written", (snapshot.call,)
            )
    for account, version in versions.items():
        for other, depth in chains.depths[version].items():
            if other not in versions or chains.depths[versions[other]][other] < depth:
                text = f"a transfer is visible in {account}, but it or an earlier one is missing in {other}"
                return SnapshotFault("torn", text, (*chains.writer(version), snapshot.call))
    found = sum(snapshot.amounts.values())
    if found != total:
        return SnapshotFault("total", f"the amounts sum up to {found}, not {total}", (snapshot.call,))
    return None


def _place(snapshot: AccountsRead, chains: _Chains) -> dict[str, int]:
    return {account: chains.depths[version][account] for account, version in snapshot.versions.items()}


def _forks(snapshots: Sequence[AccountsRead], chains: _Chains) -> list[SnapshotFault]:
    """Find pairs of snapshots that each lack a transfer of the other."""
    ordered = sorted(
        ((_place(each, chains), each) for each in snapshots), key=lambda pair: sum(pair[0].values())
    )
    faults = []
    for (before, one), (after, other) in itertools.pairwise(ordered):
        if any(before[account] > depth for account, depth in after.items()):
            text = "each of two snapshots lacks a transfer that the other one shows"
            faults.append(SnapshotFault("forked", text, (one.call, other.call)))
    return faults


def _stale_snapshots(
    transfers: Iterable[AccountsTransfer], snapshots: Iterable[AccountsRead], chains: _Chains
) -> list[SnapshotFault]:
    """Find snapshots that lack a transfer that was acknowledged or observed before they were requested."""
    versions: list[tuple[float, dict[str, int], Operation]] = []
    for each in transfers:
        depths = chains.depths.get(next(iter(each.written.values())))
        if each.call.known and depths is not None:
            versions.append(
                (each.call.ended_s, {account: depths[account] for account in each.written}, each.call)
            )
    fresh = [(_place(each, chains), each.call) for each in snapshots if not each.may_lag]
    versions += [(call.ended_s, place, call) for place, call in fresh]
    versions.sort(key=lambda each: each[0])
    floors: dict[str, tuple[int, Operation]] = {}
    faults = []
    position = 0
    for place, call in fresh:
        while position < len(versions) and versions[position][0] < call.invoked_s:
            for account, depth in versions[position][1].items():
                if account not in floors or floors[account][0] < depth:
                    floors[account] = depth, versions[position][2]
            position += 1
        for account, depth in place.items():
            if account in floors and floors[account][0] > depth:
                text = f"{account} is shown as it was before a transfer that was known already"
                faults.append(SnapshotFault("stale", text, (floors[account][1], call)))
                break
    return faults

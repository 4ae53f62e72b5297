"""Staged rollouts: new values of keys that only chosen instances of a service read, until they are promoted."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain
from operator import attrgetter
from typing import Annotated, Final, Literal

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model.instances import fold_address, is_critical
from raftreg.state.catalog import Catalog
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import SET, Changes, Topic, fold
from raftreg.state.codec import shape_of
from raftreg.state.commands import Command, RestoreCommit, command_type
from raftreg.state.configuration.history import PURGES
from raftreg.state.configuration.rollout_targets import (
    RolloutTarget,
    SharedIdCache,
    TargetFetch,
    bits_of,
    bytes_of,
)
from raftreg.state.configuration.rules import NOBODY, Author
from raftreg.state.feature import CommandHandler, CoreTables, Feature
from raftreg.state.instance_lookup import given_service_id, place_of
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import HeaderCounter, Rows, SnapshotSection, parse_records, record_section
from raftreg.state.sizes import SizedDict
from raftreg.state.tombstones import as_name
from raftreg.structs import LATER, TableRow
from raftreg.versions import HEALTH_ONLY_ROLLOUTS, KEY_RULES, ROLLOUT_EVIDENCE

ROLLOUTS: Final[Topic] = ("kv-rollouts", "")
# Separate from ROLLOUTS, so that a fetch does not wake the other instances.
FETCHES: Final[Topic] = ("kv-rollouts", "fetches")
RETAINED_MAX: Final = 100  # Running rollouts are kept beyond this number.
RUNNING_MAX: Final = 256
FETCHES_MAX: Final = 128  # in one command
_INVALID_VALUE: Final = "invalid value for key "

# The instances of a service as ID and place, each with whether it is healthy.
_Candidates = dict[tuple[str, str], bool]


class KeyChange(TableRow, frozen=True):
    """A new value for a key, or None to delete it. Only rollbacks use `flags`, and `cas` (0 for an absent key)."""

    key: str
    value: bytes | None
    flags: int = 0
    cas: int = 0


class Rollout(TableRow, frozen=True):
    """A rollout. `instances` is sorted. `percent` is 0 if they were named. `changes` lose their values when it ends.

    With `health_only`, steps do not wait for fetches. It is never False, which older releases cannot read.
    """

    id: str
    service: str
    changes: tuple[KeyChange, ...]
    instances: tuple[str, ...] = ()
    percent: int = 0
    steps: tuple[int, ...] = ()
    wait_s: float = 300.0
    grace_s: float = 3.0
    status: Literal["running", "promoted", "aborted"] = "running"
    reason: str = ""
    author: Author = NOBODY
    create_index: int = 0
    modify_index: int = 0
    health_only: Annotated[bool | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return [("a rollout with HealthOnly", HEALTH_ONLY_ROLLOUTS)] if self.health_only else []

    def includes(self, instance: str) -> bool:
        place = bisect_left(self.instances, instance)
        return self.instances[place : place + 1] == (instance,)

    def may_include(self, name: str) -> bool:
        """Return whether a reader with this name could be a chosen instance, whatever the catalog contains."""
        for instance_id in (name, name.rpartition(MARK)[0] or name):
            at = bisect_left(self.instances, instance_id + MARK)
            if self.includes(instance_id) or "".join(self.instances[at : at + 1]).startswith(
                instance_id + MARK
            ):
                return True
        return False

    def next_percent(self) -> int | None:
        return next((step for step in self.steps if step > self.percent), None)


@command_type(43, level=KEY_RULES)
class RolloutStart(Command, frozen=True):
    """Start a rollout. Result: its ID. For `rules_index` see `RuledWrite`."""

    rollout: Rollout
    rules_index: int = 0
    author: Author = NOBODY

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return self.rollout.needed_levels()


@command_type(44, level=KEY_RULES)
class RolloutAdvance(Command, frozen=True):
    """Go to the next step if the rollout still has the modify_index `cas`. Result: bool."""

    id: str
    cas: int


@command_type(45, level=KEY_RULES)
class RolloutEnd(Command, frozen=True):
    """Promote or abort a running rollout. Result: bool, False if `cas` is not its modify_index."""

    id: str
    promote: bool
    reason: str = ""
    cas: int | None = None
    rules_index: int = 0
    author: Author = NOBODY


@command_type(52, level=ROLLOUT_EVIDENCE)
class RolloutFetch(Command, frozen=True):
    """Record that chosen instances have read staged values. Result: True."""

    fetches: tuple[TargetFetch, ...]


class RolloutTable:
    """Rollouts by ID, and their `targets` by name. `staged` maps each key of a running rollout to its ID.

    `changed` is the index of the last change, and `floor` the highest modify_index of a dropped rollout.
    """

    def __init__(self) -> None:
        self.changed = self.floor = 0
        self.rollouts: SizedDict[str, Rollout] = SizedDict()
        self.staged: dict[bytes, str] = {}
        self.targets: dict[str, dict[str, RolloutTarget]] = {}
        self.target_bytes = 0
        self.shared_ids = SharedIdCache()

    def restore(self, rollouts: Iterable[Rollout]) -> None:
        for rollout in rollouts:
            self.rollouts[rollout.id] = rollout
            if rollout.status == "running":
                self.staged.update((as_name(change.key), rollout.id) for change in rollout.changes)

    def put_targets(self, targets: Iterable[RolloutTarget]) -> None:
        for target in targets:
            by_name = self.targets.setdefault(target.rollout, {})
            old = by_name.get(target.name)
            by_name[target.name] = target
            self.target_bytes += target.size() - (0 if old is None else old.size())

    def target(self, rollout: Rollout, name: str) -> RolloutTarget:
        """Return one of `rollout.instances`. One that was chosen below ROLLOUT_EVIDENCE has no record at first."""
        stored = self.targets.get(rollout.id, {}).get(name)
        return stored or RolloutTarget(rollout.id, name, name, modify_index=rollout.modify_index)

    def _target_at(self, rollout: Rollout, instance_id: str, place: str) -> RolloutTarget | None:
        for name in (f"{instance_id}{MARK}{place}", instance_id):
            if rollout.includes(name):
                target = self.target(rollout, name)
                if target.id == instance_id and target.place in ("", place):
                    return target
        return None

    def find_reader(self, catalog: Catalog, rollout: Rollout, name: str, client: str) -> RolloutTarget | None:
        """Return the chosen instance that a reader is, or None if it could be any other instance.

        `name` is an ID or `ID~ADDRESS`. Among several instances with the ID, the address of the `client` decides.
        """
        if not rollout.may_include(name):
            return None
        instance_id, _, place = name.rpartition(MARK)
        target = self._target_at(rollout, instance_id, fold_address(place))
        if target is not None and target.place:
            return target
        instances = self.shared_ids.find(catalog, name)
        identities = instances.at(client)
        if not identities:
            # A program may read its settings before it registers again.
            target = self._target_at(rollout, name, client)
            if target is not None and target.place:
                return target
            if not rollout.includes(name):
                return None
            identities = instances.records
        found = None if identities else self.target(rollout, name)
        for service, place in identities:
            target = self._target_at(rollout, name, place) if service == fold(rollout.service) else None
            if target is None or (found is not None and found.name != target.name):
                return None
            found = target
        return found

    def running(self) -> list[Rollout]:
        """Return the running rollouts, oldest first."""
        found = [rollout for rollout in self.rollouts.values() if rollout.status == "running"]
        return sorted(found, key=lambda rollout: rollout.create_index)

    def find_running(self, rollout_id: str) -> Rollout:
        rollout = self.rollouts.get(rollout_id)
        if rollout is None:
            raise Refused(404, f'There is no rollout "{rollout_id}"')
        if rollout.status != "running":
            raise Refused(409, f'The rollout "{rollout_id}" is already {rollout.status}')
        return rollout

    def start(self, changes: Changes, rollout: Rollout, tables: CoreTables) -> str:
        for change in rollout.changes:
            if (other := self.staged.get(as_name(change.key))) is not None:
                raise Refused(
                    409, f'The key "{change.key}" is in the rollout {other}. Promote or abort that first.'
                )
        if len(self.running()) >= RUNNING_MAX:
            raise Refused(
                413, f"Too many running rollouts (limit: {RUNNING_MAX}). Promote or abort some first."
            )
        if tables.level < ROLLOUT_EVIDENCE:
            rollout = _widened_by_id(_check_ids(rollout, tables.catalog), rollout.percent, tables.catalog)
            targets = []
        else:
            candidates = _candidates(tables.catalog, rollout.service)
            by_name = _named_instances(rollout, candidates)
            chosen = by_name or _more_instances(candidates, set(), rollout.percent)
            targets = _new_targets(changes, replace(rollout, instances=()), chosen, tables.catalog)
            rollout = replace(rollout, instances=tuple(sorted({target.name for target in targets})))
        if not rollout.instances:
            raise Refused(400, f'The service "{rollout.service}" has no healthy instance')
        self.put_targets(targets)
        self._put(changes, replace(rollout, create_index=changes.index))
        return rollout.id

    def advance(self, changes: Changes, command: RolloutAdvance, tables: CoreTables) -> bool:
        rollout = self.rollouts.get(command.id)
        if rollout is None or rollout.status != "running" or rollout.modify_index != command.cas:
            return False
        percent = rollout.next_percent() or rollout.percent
        if tables.level < ROLLOUT_EVIDENCE:
            self._put(changes, _widened_by_id(rollout, percent, tables.catalog))
            return True
        chosen = {(one.id, one.place) for one in (self.target(rollout, name) for name in rollout.instances)}
        added = _more_instances(_candidates(tables.catalog, rollout.service), chosen, percent)
        targets = _new_targets(changes, rollout, added, tables.catalog)
        self.put_targets(targets)
        names = sorted({*rollout.instances, *(target.name for target in targets)})
        self._put(changes, replace(rollout, instances=tuple(names), percent=percent))
        return True

    def record_fetches(self, changes: Changes, command: RolloutFetch) -> bool:
        for fetch in command.fetches:
            rollout = self.rollouts.get(fetch.rollout)
            if rollout is None or rollout.status != "running" or not rollout.includes(fetch.name):
                continue
            target = self.target(rollout, fetch.name)
            earlier = 0 if fetch.restarts else bits_of(target.fetched)
            if fetch.index < target.modify_index or not bits_of(fetch.fetched) & ~earlier:
                continue
            if not earlier:
                target = replace(target, read_as=fetch.read_as, client=fetch.client)
            fetched = bytes_of(earlier | bits_of(fetch.fetched))
            self.put_targets([replace(target, fetched=fetched, time=changes.time)])
            self.changed = changes.index
            changes.touch(FETCHES)
        return True

    def follow_purges(self, changes: Changes, tables: CoreTables) -> None:
        """Remove the values that earlier releases quoted when a new rule rejected a promotion."""
        if PURGES not in changes.topics or tables.level < ROLLOUT_EVIDENCE:
            return
        for rollout in list(self.rollouts.values()):
            key, quotes_value, _ = rollout.reason.partition('": ')
            if quotes_value and key.startswith(_INVALID_VALUE):
                self.rollouts[rollout.id] = replace(rollout, reason=key + '"')
                self.changed = changes.index
                changes.touch(ROLLOUTS)

    def end(self, changes: Changes, rollout: Rollout, reason: str, *, promoted: bool = False) -> None:
        for change in rollout.changes:
            self.staged.pop(as_name(change.key), None)
        keys = tuple(KeyChange(change.key, None) for change in rollout.changes)
        status = "promoted" if promoted else "aborted"
        self._put(changes, replace(rollout, changes=keys, status=status, reason=reason))

    def _put(self, changes: Changes, rollout: Rollout) -> None:
        self.restore([replace(rollout, modify_index=changes.index)])
        self.changed = changes.index
        keys = tuple(change.key for change in rollout.changes)
        changes.records.append(
            ("rollout", SET, rollout.id, rollout.service, rollout.status, rollout.reason, keys)
        )
        changes.touch(ROLLOUTS)
        if len(self.rollouts) > RETAINED_MAX:
            ended = [
                one for one in self.rollouts.values() if one.status != "running" and one.id != rollout.id
            ]
            ended.sort(key=lambda one: one.create_index)
            for old in ended[: len(self.rollouts) - RETAINED_MAX]:
                self.floor = max(self.floor, self.rollouts.pop(old.id).modify_index)
                self.target_bytes -= sum(map(RolloutTarget.size, self.targets.pop(old.id, {}).values()))


def _candidates(catalog: Catalog, service: str) -> _Candidates:
    found: _Candidates = {}
    for host, ids in catalog.instances(service):
        for _, record, checks in map(host.instance, ids):
            instance = given_service_id(host, record), place_of(host, record)
            found[instance] = found.get(instance, True) and not is_critical(checks)
    return found


def _named_instances(rollout: Rollout, candidates: _Candidates) -> list[tuple[str, str]]:
    """Return the instances that a new rollout names. Raises Refused (400) unless each name means exactly one."""
    places: dict[str, list[str]] = {}
    for instance_id, place in candidates if rollout.instances else ():
        places.setdefault(instance_id, []).append(place)
    found = []
    for name in rollout.instances:
        instance_id, _, address = name.rpartition(MARK)
        if len(places.get(name, ())) > 1:
            raise Refused(
                400,
                f'{len(places[name])} instances of "{rollout.service}" have the ID "{name}". '
                f'Add the address, as in "{name}{MARK}{min(places[name])}".',
            )
        instance = (name, places[name][0]) if name in places else (instance_id, fold_address(address))
        if instance not in candidates:
            raise Refused(400, f'The service "{rollout.service}" has no instance "{name}"')
        found.append(instance)
    return found


def _more_instances(
    candidates: _Candidates, chosen: set[tuple[str, str]], percent: int
) -> list[tuple[str, str]]:
    """Return the instances to add for that share of the healthy ones, rounded up."""
    healthy = [instance for instance, is_healthy in candidates.items() if is_healthy]
    others = [one for one in healthy if one not in chosen and (one[0], "") not in chosen]
    return sorted(others)[: max(0, -(-len(healthy) * percent // 100) - len(chosen))]


def _new_targets(
    changes: Changes, rollout: Rollout, instances: Iterable[tuple[str, str]], catalog: Catalog
) -> list[RolloutTarget]:
    targets = []
    for instance_id, place in instances:
        is_unique = catalog.service_nodes.unique_node(instance_id) and not rollout.includes(instance_id)
        name = instance_id if is_unique else f"{instance_id}{MARK}{place}"
        targets.append(RolloutTarget(rollout.id, name, instance_id, place, modify_index=changes.index))
    return targets


# Below ROLLOUT_EVIDENCE, instances are chosen by ID alone.


def _check_ids(rollout: Rollout, catalog: Catalog) -> Rollout:
    if unknown := set(rollout.instances).difference(one for one, _ in _ids(catalog, rollout.service)):
        raise Refused(400, f'The service "{rollout.service}" has no instance "{min(unknown)}"')
    return rollout


def _ids(catalog: Catalog, service: str) -> Iterator[tuple[str, bool]]:
    """Yield the ID that each instance was registered with, and whether it is healthy."""
    for host, ids in catalog.instances(service):
        for _, record, checks in map(host.instance, ids):
            yield given_service_id(host, record), not is_critical(checks)


def _widened_by_id(rollout: Rollout, percent: int, catalog: Catalog) -> Rollout:
    chosen = set(rollout.instances)
    if percent:
        healthy = {one for one, is_healthy in _ids(catalog, rollout.service) if is_healthy}
        missing = -(-len(healthy) * percent // 100) - len(chosen)
        chosen.update(sorted(healthy - chosen)[: max(0, missing)])
    return replace(rollout, instances=tuple(sorted(chosen)), percent=percent)


class RolloutList(FeatureQuery[RolloutTable, tuple[Rollout, ...]], frozen=True):
    """All rollouts, newest first."""

    def topics(self) -> tuple[Topic, ...]:
        return ROLLOUTS, FETCHES

    def read(self, table: RolloutTable) -> QueryResult[tuple[Rollout, ...]]:
        rollouts = sorted(table.rollouts.values(), key=lambda rollout: -rollout.create_index)
        return QueryResult(max(1, table.changed), tuple(rollouts))


class RolloutGet(FeatureQuery[RolloutTable, Rollout | None], frozen=True):
    """One rollout, or None."""

    id: str

    def topics(self) -> tuple[Topic, ...]:
        return ROLLOUTS, FETCHES

    def read(self, table: RolloutTable) -> QueryResult[Rollout | None]:
        return QueryResult(max(1, table.changed), table.rollouts.get(self.id))


def _copy_targets(table: RolloutTable) -> Iterator[tuple[object, ...]]:
    groups = [list(table.targets[rollout_id].values()) for rollout_id in sorted(table.targets)]
    ordered = (sorted(group, key=attrgetter("name")) for group in groups)
    return map(shape_of(RolloutTarget).row, chain.from_iterable(ordered))


def _load_targets(table: RolloutTable, targets: Rows) -> None:
    for target in targets:
        rollout = table.rollouts.get(target.rollout)
        if rollout is None or not rollout.includes(target.name):
            raise ValueError("an instance belongs to no rollout")
    table.put_targets(targets)


def _without_fetches(current: RolloutTable, restored: RolloutTable, command: RestoreCommit) -> RolloutTable:
    """The instances may have read other values since the backup, so running rollouts gather their evidence again."""
    for rollout in restored.running():
        targets = list(restored.targets.get(rollout.id, {}).values())
        restored.put_targets(replace(one, fetched=b"", time=0, read_as="", client="") for one in targets)
    return restored


def _needed_levels(table: RolloutTable) -> Iterator[tuple[str, int]]:
    if table.targets:
        yield "rollouts", ROLLOUT_EVIDENCE
    for rollout in table.rollouts.values():
        yield from rollout.needed_levels()


FEATURE: Final = Feature[RolloutTable](
    name="kv_rollouts",
    empty=RolloutTable,
    commands={
        RolloutAdvance: CommandHandler(RolloutTable.advance, None, reads=lambda tables: tables),
        RolloutFetch: CommandHandler(RolloutTable.record_fetches, None),
    },
    topic=ROLLOUTS,
    queries=(RolloutList, RolloutGet),
    sections=(
        record_section(30, Rollout, "rollouts", RolloutTable.restore),
        SnapshotSection(
            31,
            copy=_copy_targets,
            parse=parse_records(RolloutTarget),
            load=_load_targets,
            count=lambda table: sum(map(len, table.targets.values())),
            size="target_bytes",
        ),
    ),
    after_command=RolloutTable.follow_purges,
    on_restore=_without_fetches,
    needed_levels=_needed_levels,
    counters=(
        HeaderCounter(26, "changed", default=0, on_restore="raise if used"),
        HeaderCounter(27, "floor", default=0, on_restore="keep"),
    ),
    events=(("rollout", ("ID", "Service", "Status", "Reason", "Keys")),),
)

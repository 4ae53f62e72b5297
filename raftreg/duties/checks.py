"""The leader's duty for checks: expires TTLs, deregisters long-critical services, and updates aliases."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from raftreg.duties.check_changes import CHANGED_MAX, CheckChangeTracker, Differences
from raftreg.duties.deadlines import AT_ONCE_MAX, Key
from raftreg.duties.deregistration import DeregistrationDeadlines, RemovalHolds
from raftreg.duties.messages import Heartbeat, checks_again, no_ttl
from raftreg.duties.ttl import TTLChecks, key_of
from raftreg.duties.ttl_handover import SERVING_POLL_S, TTLHandover
from raftreg.errors import NotLeader, RaftregError, Refused
from raftreg.model import Check
from raftreg.registry import EVERYTHING, Registry
from raftreg.registry.member_advice import Epoch
from raftreg.state import Topic
from raftreg.state.aliases import HIDES_NODE, Aliased, aliased, option
from raftreg.state.changes import fold
from raftreg.state.commands import CheckUpdate, Command, Deregister
from raftreg.state.configuration.rollout_progress import is_awaited_pass
from raftreg.state.outages import ends_silence, is_first_pass_in_outage
from raftreg.state.queries import CheckById, Nothing
from raftreg.state.silence import HOLD_PERCENT
from raftreg.structs import MutableStruct
from raftreg.versions import REMOVAL_HOLDS

log = logging.getLogger(__name__)

# --- Alias checks, which mirror the health of another service or node. No I/O.

# In characters. Aliases that refer to each other quote each other's output, which would grow without bound.
OUTPUT_MAX: Final = 4096


class Aliases:
    """An index of alias checks by the case-folded name of their target node; "" if it may be any node."""

    def __init__(self) -> None:
        self._by_target: dict[str, dict[Key, Check]] = {}
        self._targets: dict[Key, str] = {}

    def clear(self) -> None:
        self._by_target.clear()
        self._targets.clear()

    def see(self, check: Check) -> str | None:
        """Index a new or changed check. Return its case-folded target node, or None if it is not an alias."""
        self.forget(key_of(check))
        if check.probe is None or check.probe.kind != "alias":
            return None
        target = fold(option(check, "AliasNode") or check.node)
        self.look_at(target, check)
        return target

    def forget(self, key: Key) -> None:
        target = self._targets.pop(key, None)
        if target is not None:
            aliases = self._by_target[target]
            del aliases[key]
            if not aliases:
                del self._by_target[target]

    def look_at(self, target: str, alias: Check) -> None:
        """Index an alias under `target`, a case-folded node name."""
        key = key_of(alias)
        if self._targets.get(key) != target:
            self.forget(key)
            self._targets[key] = target
            self._by_target.setdefault(target, {})[key] = alias

    def looking_at(self, nodes: Iterable[str]) -> list[Check]:
        """Return the aliases that target any of the nodes."""
        return [alias for node in nodes for alias in self._by_target.get(node, {}).values()]


def alias_status(alias: Check, found: Aliased) -> tuple[str, str]:
    """Return the status and output of an alias: those of the worst aliased check."""
    if found.checks is None:
        node = option(alias, "AliasNode") or fold(alias.node)
        return "critical", f"Service {option(alias, 'AliasService')} could not be found on node {node}"
    status = "passing"
    output = "No checks found."
    for check in found.checks:
        if key_of(check) == key_of(alias):
            continue
        if check.status in ("critical", "warning"):
            status = check.status
            output = f'Aliased check "{check.name}" failing: {check.output}'[:OUTPUT_MAX]
            # If the target has moved, the alias's token may lack permission for its present node.
            is_other_node = fold(option(alias, "AliasNode")) not in ("", fold(check.node))
            if not check.service_id and (option(alias, HIDES_NODE) or is_other_node):
                output = "Aliased check of the node failing"
            if status == "critical":
                break
        elif status == "passing":
            output = "All checks passing."
    return status, output


_PAUSE_S_MIN: Final = 0.02  # minimum pause between two scans for changed checks
# pause as a multiple of the scan's duration, so scans take at most 5% of the time
_PAUSE_FACTOR: Final = 20.0
# After each batch that a new leader loads, which takes about 2 ms. Clients are reconnecting then, and come first.
_LOAD_PAUSE_S: Final = 0.01
SLOW_LOAD_S: Final = 5.0  # The rest is loaded without pauses, so that a busy leader still expires TTLs.
_IDLE_S: Final = 5.0
_EFFORT_PER_NODE: Final = 5  # scanning a node costs as much as this many checks
_ALIASES_MAX: Final = 100  # aliases to update per event loop iteration

Action = tuple[Command, Callable[[], None]]  # a command, and a callback that schedules its retry


class _Scan(MutableStruct):
    """A pass over the changed checks, in batches."""

    remaining: Iterator[Differences]
    alias_targets: set[str]  # the nodes whose aliases are updated at its end


class CheckDuty:
    """Maintains all checks of the cluster while this node is the leader.

    A new leader accepts heartbeats at once, and loads one batch of checks per step. Their deadlines count from the
    election, so loading delays only those that are due before it ends.
    """

    name = "checks"

    def __init__(
        self, registry: Registry, wake: Callable[[], None], hold_removals_above: float | None = HOLD_PERCENT
    ) -> None:
        self._registry = registry
        self._clock = registry.clock
        self._wake = wake
        self._ttl = TTLChecks()
        self._handover = TTLHandover(registry, self._ttl)
        self.holds = RemovalHolds(registry, hold_removals_above)
        self._deregistrations = DeregistrationDeadlines(self.holds.last_held)
        self._aliases = Aliases()
        self._seen = CheckChangeTracker(registry)
        self._leading = False
        self._epoch: Epoch | None = None
        self._epoch_began = 0.0
        self._epoch_index = 0  # A check with a higher modify_index has changed in this epoch.
        self._loading: _Scan | None = None  # the first scan of the epoch, until it ends
        self._next_scan_at = 0.0

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Wake the duty after a change of nodes or checks."""
        if EVERYTHING in topics:
            self._epoch_index = -1  # Restored checks count as changed, whatever their indexes are.
        was_pending = self._seen.pending
        self._seen.on_topics(topics)
        if self._leading and self._seen.pending and not was_pending:
            self._wake()

    async def on_heartbeat(self, caller: str, payload: object) -> object:
        """Handle a TTL heartbeat forwarded by any node, extending the check's deadline.

        Only a change of the status, or of what `state.outages` records, is written to the Raft log. Register this
        handler as linearizable, so that a deposed leader cannot accept a heartbeat that its successor would miss.
        """
        heartbeat = Heartbeat.parse(payload)
        check = self._stored((heartbeat.node, heartbeat.check_id))
        if not self._registry.is_leader():
            raise NotLeader("this node is no longer the leader")
        if check is None or check.probe is None or check.probe.kind != "ttl":
            raise no_ttl(heartbeat.check_id)
        if heartbeat.create_index not in (0, check.create_index):  # Another instance has reused the ID.
            raise no_ttl(heartbeat.check_id)
        update: CheckUpdate | None
        if check.status != heartbeat.status:
            update = CheckUpdate(heartbeat.node, heartbeat.check_id, heartbeat.status, heartbeat.output)
        else:
            update = self._ttl.refresh(check, heartbeat.output, self._clock.now())
            if update is None and self._changes_marks(check, heartbeat):
                # A new output would wake the watchers of an instance that has not changed.
                output = heartbeat.output if check.status == "critical" else check.output
                update = CheckUpdate(check.node, check.id, check.status, output, check.modify_index)
        if update is not None:
            written = await self._registry.write(update)
            if written.value is False and update.expected_modify_index is None:
                raise no_ttl(heartbeat.check_id)
        return True

    async def _read(self, node: str, check_id: str) -> Check | None:
        """Read a check consistently."""
        if self._registry.consensus.read_index_now() is None:
            await self._registry.read(Nothing())
        return self._stored((node, check_id))

    def _changes_marks(self, check: Check, heartbeat: Heartbeat) -> bool:
        state = self._registry.state
        if state.level < REMOVAL_HOLDS:
            return False
        if heartbeat.status == "critical":
            return ends_silence(check, heartbeat.output)
        if is_awaited_pass(state, check, heartbeat.status):
            return True
        return is_first_pass_in_outage(state.catalog, check, heartbeat.status)

    async def on_again(self, caller: str, payload: object) -> object:
        """Reset the deadlines of checks that a restarted instance has re-registered."""
        now = self._clock.now()
        for node, check_id in checks_again(payload):
            check = await self._read(node, check_id)
            if not self._registry.is_leader():
                raise NotLeader("this node is no longer the leader")
            if check is None:
                continue
            self._ttl.see(check, now)
            if self._leading:
                self._deregistrations.forget(key_of(check))
                self._deregistrations.see(check, now)
        self._wake()
        return True

    async def on_handover(self, term: object) -> object:
        """Return the remaining TTLs for the next leader, if this node led that term."""
        if self._registry.is_leader():
            return []
        self._prepare_handover()
        return self._handover.remaining_of(term)

    async def step(self) -> float:
        """Apply all due deadlines. Return the seconds until the next one."""
        if not self._registry.is_leader():
            self._prepare_handover()
            self._drop_deadlines()
            return _IDLE_S
        now = self._clock.now()
        epoch = self._registry.standing.epoch()
        is_new_leader = not self._leading
        if is_new_leader or epoch != self._epoch:
            self._begin_epoch(epoch, now)
        updates: list[Action] = []
        if self._loading is not None:
            updates = await self._load_batch(self._loading)
        elif now >= self._next_scan_at:
            updates = await self._process_changes()
            self._next_scan_at = now + max(_PAUSE_S_MIN, (self._clock.now() - now) * _PAUSE_FACTOR)
        if is_new_leader:
            term, _ = epoch
            await self._handover.take_over(term, None if self._loading is None else self._load_ahead)
        if self._loading is None:  # A round trip after each batch would hold up the loading.
            await self._handover.confirm_serving()
        actions = [*self._expiries(now), *updates]
        for begin in range(0, len(actions), AT_ONCE_MAX):
            some = actions[begin : begin + AT_ONCE_MAX]
            await asyncio.gather(*(self._write_action(command, again) for command, again in some))
        return self._pause_s()

    def _begin_epoch(self, epoch: Epoch, now: float) -> None:
        self._drop_deadlines()
        # Heartbeats are accepted before the first step, also in a term that was too short for one.
        self._ttl.restart(now)
        self._leading = True
        self._epoch = epoch
        self._epoch_began = now
        self._epoch_index = self._registry.state.index
        self._seen.forget()
        self._loading = _Scan(self._seen.differences(), set())
        self._next_scan_at = now + _PAUSE_S_MIN

    def _prepare_handover(self) -> None:
        if self._leading and self._epoch is not None:
            term, _ = self._epoch
            self._handover.step_down(term)

    def _drop_deadlines(self) -> None:
        """Drop all deadlines after losing leadership, or after a pause."""
        if self._leading:
            self._leading = False
            self._loading = None
            self._ttl.clear()
            self._deregistrations.clear()
            self.holds.clear()
            self._aliases.clear()
            self._seen.forget()

    async def _load_batch(self, scan: _Scan) -> list[Action]:
        """Load the next checks. After the last ones, return the alias check updates."""
        while self._scan_batch(scan, self._load):
            if self._clock.now() - self._epoch_began < SLOW_LOAD_S:
                return []
            await asyncio.sleep(0)
        self._loading = None
        return await self._alias_updates(scan.alias_targets)

    def _load_ahead(self, key: Key) -> None:
        if check := self._stored(key):
            self._load(check)

    def _load(self, check: Check) -> None:
        if check.modify_index > self._epoch_index:
            self._track(check)
        else:
            self._ttl.inherit(check, self._epoch_began)
            self._deregistrations.see(check, self._epoch_began)

    def _track(self, check: Check) -> None:
        now = self._clock.now()
        self._ttl.see(check, now)
        self._deregistrations.see(check, now)

    def _forget(self, key: Key) -> None:
        for part in (self._ttl, self._deregistrations, self._aliases):
            part.forget(key)

    def _stored(self, key: Key) -> Check | None:
        """Read a check locally. The result is not cached: a fleet's heartbeats would evict clients' results."""
        return CheckById(*key).run(self._registry.state).value

    async def _process_changes(self) -> list[Action]:
        """Process changed checks in batches, and return the resulting alias check updates."""
        scan = _Scan(self._seen.differences(), set())
        while self._scan_batch(scan, self._track):  # noqa: ASYNC110
            await asyncio.sleep(0)
        return await self._alias_updates(scan.alias_targets) if scan.alias_targets else []

    def _scan_batch(self, scan: _Scan, track: Callable[[Check], None]) -> bool:
        """Process as many checks as fit into one event loop iteration. Return whether more may be left."""
        effort = 0
        for found in scan.remaining:
            scan.alias_targets.add(found.node)
            for key in found.gone:
                self._forget(key)
            for check in found.changed:
                track(check)
                target = self._aliases.see(check)
                if target is not None:
                    scan.alias_targets.add(target)
            effort += found.looked_at + _EFFORT_PER_NODE
            if effort >= CHANGED_MAX:
                return True
        return False

    async def _alias_updates(self, nodes: set[str]) -> list[Action]:
        """Return the updates for aliases that target these nodes or may target any node."""
        actions: list[Action] = []
        for number, alias in enumerate(self._aliases.looking_at(sorted({"", *nodes})), 1):
            found = aliased(self._registry.state.catalog, alias)
            self._aliases.look_at(found.node, alias)
            status, output = alias_status(alias, found)
            if (status, output) != (alias.status, alias.output):
                update = CheckUpdate(alias.node, alias.id, status, output, alias.modify_index)
                actions.append((update, partial(self._seen.note, found.node)))
            if number % _ALIASES_MAX == 0:
                await asyncio.sleep(0)
        return actions

    def _expiries(self, now: float) -> list[Action]:
        """Return the commands for due deadlines."""
        actions: list[Action] = []
        for key, update in self._ttl.take_due(now):
            actions.append((update, partial(self._retry, self._ttl, key, now)))
        self.holds.observe(self._clock.now())
        for key, deregister in self._deregistrations.take_due(now):
            actions.append((deregister, partial(self._retry, self._deregistrations, key, now)))
        return actions

    def _retry(self, deadlines: TTLChecks | DeregistrationDeadlines, key: Key, now: float) -> None:
        check = self._stored(key)
        if check is None or check.probe is None:
            # A heartbeat sets a deadline even before a scan has seen the check. No scan reports its removal then.
            self._forget(key)
        else:
            deadlines.retry(key, now)

    async def _write_action(self, command: Command, again: Callable[[], None]) -> None:
        """Write a command, and schedule a retry if the write failed or its precondition was stale."""
        try:
            written = await self._registry.write(command, as_leader=True)
        except RaftregError as error:
            level = logging.WARNING if isinstance(error, Refused) else logging.DEBUG
            log.log(level, "%s will be retried: %s", type(command).__name__, error)
            again()
        else:
            if written.value is False:
                again()
            elif isinstance(command, Deregister):
                message = "service %s of %s was critical for too long and was deregistered"
                log.info(message, command.service_id, command.node)

    def _pause_s(self) -> float:
        """Return the seconds until the next deadline or the next scan for changed checks."""
        now = self._clock.now()
        times = [now + (SERVING_POLL_S if self._ttl.has_silent else _IDLE_S)]
        due_times = (self._ttl.next_due(), self._deregistrations.next_due())
        times.extend(time for time in due_times if time is not None)
        if self._loading is not None:
            times.append(now + _LOAD_PAUSE_S)
        elif self._seen.pending:
            times.append(self._next_scan_at)
        return max(min(times) - now, 0.0)

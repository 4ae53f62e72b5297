"""A simulated operator who adds, promotes, removes and replaces members, and transfers leadership.

A change goes either directly to the leader, and is retried on its successor if leadership has to move first, or through
the registry of any member, which does that itself. After an unknown outcome the operator rereads the membership before
the next change.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from raftreg.checkers.randomness import Stream
from raftreg.consensus import MemberChange
from raftreg.consensus.members import Members, name_of
from raftreg.consensus.node import RaftNode
from raftreg.errors import HandingOver, NotApplied, OutcomeUnknown, Refused
from raftreg.registry.member_selection import MemberChangeRequest
from raftreg.registry.membership import Membership
from raftreg.sim.host import HostGroup, SimulatedHost
from raftreg.sim.loop import SimProcess

HEALING_EVERY_S = 0.1  # scaled by the profile's timing
ATTEMPTS = 4  # attempts at a change that makes the leader hand over first
REPEAT_S = 0.2
BY_REGISTRY = 0.25  # fraction of changes made through a registry
WAITS_S = 14.0  # how long a change may stay pending, in the registry and at the leader


@dataclass(frozen=True, slots=True)
class Done:
    """A requested change. `change` is None for a transfer of leadership."""

    leader: SimulatedHost
    change: MemberChange | None


class Operator:
    """Changes a cluster's membership. `told` counts the responses by kind and outcome."""

    def __init__(self, cluster: HostGroup) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.told: Counter[str] = Counter()
        # Pending changes: each lasts until its process exits or until its deadline.
        self._waiting: dict[int, tuple[SimProcess, float]] = {}
        self._request_count = 0

    @property
    def waits(self) -> bool:
        """Whether a leader may still start a change that was requested earlier."""
        now = self.loop.now
        return any(process.alive and until > now for process, until in self._waiting.values())

    def _wait(self, process: SimProcess) -> int:
        self._request_count += 1
        self._waiting[self._request_count] = process, self.loop.now + WAITS_S
        return self._request_count

    # -- choosing a change --
    def act(self, dice: Stream) -> Done | None:
        """Request a random change from a random leader. Return None if none is possible."""
        leaders = self._leaders()
        if not leaders:
            return None
        leader = dice.choice(leaders)
        options = self._options(leader)
        if not options:
            return None
        change = dice.choice(options)
        if change is None:
            self._submit(leader, self._transfer)
            return Done(leader, None)
        if dice.random() < BY_REGISTRY:
            self._request_change(dice, change)
        else:
            self.ask(leader, change)
        return Done(leader, change)

    def _leaders(self) -> list[SimulatedHost]:
        hosts = self.cluster.hosts.values()
        return [host for host in hosts if host.up and host.raft is not None and host.raft.member.leading]

    def _options(self, leader: SimulatedHost) -> list[MemberChange | None]:
        """Return the possible changes, repeated by weight. None stands for a leadership transfer."""
        assert leader.raft is not None
        assert self.cluster.profile.membership is not None
        bounds = self.cluster.profile.membership
        members = leader.raft.member.members
        options: list[MemberChange | None] = [None]
        for member in self._running_non_members(members):
            old = _same_name_member(members, member)
            if old is not None:
                options += [MemberChange("replace", member, old)] * 4
            elif len(members.all) < bounds.members_max:
                options += [MemberChange("add", member)] * 3
        for learner in sorted(members.learners):
            options.append(MemberChange("remove", learner))
            if len(members.voters) < bounds.voters_max:
                options += [MemberChange("promote", learner)] * 5
        if len(members.voters) > bounds.voters_min:
            options += [MemberChange("remove", voter) for voter in sorted(members.voters)]
        return [option for option in options if option is None or self.bearable(members, option)]

    def _running_non_members(self, members: Members) -> list[str]:
        """Return the ids of running processes that are not members."""
        return [
            host.media.member
            for host in self.cluster.hosts.values()
            if host.up
            and host.raft is not None
            and not host.media.copied
            and host.media.member is not None
            and host.media.member not in members.all
        ]

    def bearable(self, members: Members, change: MemberChange) -> bool:
        """Return whether a majority of the voters after the change still have their disks."""
        voters = set(members.voters)
        if change.kind == "promote":
            voters.add(change.member)
        voters -= {change.member} if change.kind == "remove" else {change.old}
        return 2 * len(voters - self.cluster.lost()) > len(voters)

    # -- requests --
    def ask(self, leader: SimulatedHost, change: MemberChange, attempt: int = 1) -> None:
        """Request a member change from a leader."""
        self.cluster.log(leader.name, f"is asked to {describe(change)}")
        if leader.raft is not None and not leader.raft.member.settled:
            self._wait(leader.process)
        self._submit(leader, lambda node: self._change(node, change, attempt))

    def _request_change(self, rng: Stream, change: MemberChange) -> None:
        """Request a member change from the registry of some member."""
        hosts = self.cluster.hosts.values()
        host = rng.choice([host for host in hosts if host.up and host.name in self.cluster.doors])
        if host.registry is None or host.node is None:
            return
        self.cluster.log(host.name, f"is asked to have somebody {describe(change)}")
        request = MemberChangeRequest(
            change.kind, change.old or change.member, change.member if change.old else "", force=True
        )
        number = self._wait(self.loop.world)
        self.loop.soon(
            host.process, self._begin_request, host.node, host.registry.membership, request, number
        )

    def _begin_request(
        self, node: RaftNode, membership: Membership, request: MemberChangeRequest, number: int
    ) -> None:
        self.loop.spawn(self._apply_change(node, membership, request, number))

    async def _apply_change(
        self, node: RaftNode, membership: Membership, request: MemberChangeRequest, number: int
    ) -> None:
        try:
            changed = await membership.change(request)
        except Refused as error:
            self._note(node, request.kind, f"refused by the registry: {error}")
        except (NotApplied, OutcomeUnknown) as error:
            self._note(node, request.kind, f"{type(error).__name__} of the registry")
            if isinstance(error, OutcomeUnknown):
                return  # A leader may still carry it out.
        else:
            self._note(node, request.kind, "done by the registry" if changed.done else "done already")
        self._waiting.pop(number, None)

    def _submit(self, leader: SimulatedHost, work: Callable[[RaftNode], object]) -> None:
        if leader.up and leader.node is not None:
            self.loop.soon(leader.process, self._begin, work, leader.node)

    def _begin(self, work: Callable[[RaftNode], object], node: RaftNode) -> None:
        self.loop.spawn(work(node))

    async def _change(self, node: RaftNode, change: MemberChange, attempt: int) -> None:
        try:
            await node.change_members(change)
        except HandingOver:
            self._note(node, change.kind, "handing over")
            if attempt < ATTEMPTS:
                when = self.loop.now + REPEAT_S
                self.loop.at(when, self.loop.world, self._retry, change, attempt + 1)
        except Refused as error:
            self._note(node, change.kind, f"refused: {error}")
        except (NotApplied, OutcomeUnknown) as error:
            self._note(node, change.kind, type(error).__name__)
        else:
            self._note(node, change.kind, "done")

    def _retry(self, change: MemberChange, attempt: int) -> None:
        leader = self.cluster.leader()
        raft = self.cluster.hosts[leader].raft if leader is not None else None
        if leader is not None and raft is not None and self.bearable(raft.member.members, change):
            self.ask(self.cluster.hosts[leader], change, attempt)

    async def _transfer(self, node: RaftNode) -> None:
        try:
            await node.transfer_leadership()
        except (NotApplied, OutcomeUnknown, Refused) as error:
            self._note(node, "transfer", type(error).__name__)
        else:
            self._note(node, "transfer", "done")

    def _note(self, node: RaftNode, kind: str, outcome: str) -> None:
        self.told[f"{kind} {outcome}"] += 1
        self.cluster.log(node.settings.name, f"answers to {kind}: {outcome}")

    # -- after the faults --
    def heal(self) -> None:
        """Repair the configuration from now on: replace members without disks, and promote learners."""
        if (name := self.cluster.leader()) is not None:
            leader = self.cluster.hosts[name]
            change = self._next_repair(leader)
            if change is not None and _is_available_through_api(leader, change):
                self.ask(leader, change)
        if self.cluster.busy:
            pause = HEALING_EVERY_S * self.cluster.profile.timing
            self.loop.after(pause, self.heal)

    def _next_repair(self, leader: SimulatedHost) -> MemberChange | None:
        """Return the next change that repairs the configuration."""
        assert leader.raft is not None
        members = leader.raft.member.members
        present = self._running_non_members(leader.raft.member.members)
        for old in sorted(members.all & self.cluster.lost()):
            successors = [member for member in present if name_of(member) == name_of(old)]
            return MemberChange("replace", successors[0], old) if successors else MemberChange("remove", old)
        bounds = self.cluster.profile.membership
        assert bounds is not None
        if len(members.voters) < bounds.voters_max:
            for learner in sorted(members.learners):
                return MemberChange("promote", learner)
        if len(members.all) < bounds.wanted:
            for member in present:
                if member in _pending_nodes_of(leader):
                    return MemberChange("add", member)
        return None

    def done(self) -> bool:
        """Return whether the configuration is repaired, and known to be committed."""
        leader = self.cluster.leader()
        raft = self.cluster.hosts[leader].raft if leader is not None else None
        if leader is None or raft is None or raft.member.members != self.cluster.member_checks.newest:
            return False
        return self._next_repair(self.cluster.hosts[leader]) is None


def _pending_nodes_of(leader: SimulatedHost) -> set[str]:
    """Return the ids of the pending nodes that the leader knows."""
    return {node.id for node in leader.node.status().strangers} if leader.node is not None else set()


def _is_available_through_api(leader: SimulatedHost, change: MemberChange) -> bool:
    """Return whether a registry would request the change: it adds only nodes that the leader has met.

    For any other node the members could not learn the address, and it may know none of them.
    """
    return change.kind in ("promote", "remove") or change.member in _pending_nodes_of(leader)


def _same_name_member(members: Members, member: str) -> str | None:
    """Return the existing member with the same name as `member`, or None."""
    return next((old for old in sorted(members.all) if name_of(old) == name_of(member)), None)


def describe(change: MemberChange) -> str:
    instead = f" in the place of {change.old[:8]}" if change.old else ""
    return f"{change.kind} {change.member[:8]}{instead}"

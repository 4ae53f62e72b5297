"""The catalog records of the cluster's own nodes: each node registers itself, and the leader tracks their health."""

import ipaddress
import logging
import math
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from raftreg.duties import moves
from raftreg.duties.sessions import SessionDuty
from raftreg.model import (
    ACL_META,
    HTTP_META,
    HTTPS_META,
    MEMBER_ABSENT,
    SERF_HEALTH,
    SERVER_SERVICE,
    Check,
    Node,
    Service,
)
from raftreg.model.acl import AclMode
from raftreg.model.instances import fold_address
from raftreg.registry import EVERYTHING, PeerStatus, Registry, Status
from raftreg.registry.member_advice import Epoch
from raftreg.runtime.event_loop import paced
from raftreg.state import Topic
from raftreg.state.absence import removable_checks, unmarked_services
from raftreg.state.catalog import Host
from raftreg.state.changes import fold
from raftreg.state.commands import (
    AbsenceSet,
    CheckUpdate,
    Command,
    Deregister,
    Move,
    Register,
    Rehome,
    SessionDestroy,
)
from raftreg.state.host_checks import is_portable
from raftreg.state.member_machine import stays_on_member
from raftreg.state.outages import outage_of
from raftreg.state.queries import CheckById, Nothing, ServiceNodes
from raftreg.versions import CONSUL, MEMBER_GRACE

log = logging.getLogger(__name__)

ALIVE: Final = "Agent alive and reachable"
LOST: Final = "Agent not live or unreachable"
GRACE_S: Final = 60.0  # the default of the setting member-grace
_POLL_S: Final = 0.2  # also the pause between two batches of moves
_IDLE_S: Final = 5.0
_SESSIONS_MAX: Final = 256  # that one command moves


class LivenessDuty:
    """Tracks the members while this node is the leader. An election, a pause or a restore restarts its timers.

    present   It has the instances that were registered through it. After a loss they move back.
    absent    After `lost_after_s` of silence. What no other member can vouch for turns critical (`state.absence`).
    lost      After the grace period. Its instances and renewed sessions move, then serfHealth turns critical.
    former    Removed, or left over from a recovery or a restore. It is lost at once, and then leaves the catalog.

    Below the feature level MEMBER_GRACE, other nodes may not take over probes, so an absent member is lost at once.
    """

    name = "liveness"

    def __init__(
        self,
        registry: Registry,
        lost_after_s: float,
        grace_s: float = GRACE_S,
        sessions: SessionDuty | None = None,
    ) -> None:
        self._registry = registry
        self._lost_after_s = lost_after_s
        self._grace_s = max(grace_s, registry.standing.detection_s)
        self._sessions = sessions
        self._epoch: Epoch | None = None
        self._began = 0.0  # of the epoch
        # By member, the instances that still have to move away from it, and back to it.
        self._move_plans: dict[str, moves.Plan] = {}
        self._return_plans: dict[str, moves.Plan] = {}
        self._was_healthy: dict[str, bool] = {}  # whether a member's checks passed when its plan was made
        # The index of each lost member's records when nothing was left to do.
        self._instances_moved_at: dict[str, int] = {}
        # The index of each absent member's records, and the feature level, when no instance was left to mark.
        self._marked_at: dict[str, tuple[int, int]] = {}

    def on_topics(self, topics: Sequence[Topic]) -> None:
        # A restore discards the renewals that were seen, so clients need a full grace period to renew again.
        if EVERYTHING in topics:
            self._epoch = None

    async def step(self) -> float:
        """Update the catalog from each member's last contact, and move one batch of instances."""
        status = self._registry.consensus.status()
        now = self._registry.clock.now()
        if status.role != "leader":
            self._epoch = None
            return _IDLE_S
        if (epoch := self._registry.standing.epoch()) != self._epoch:
            # A leader that has just started has not applied its whole Raft log yet.
            await self._registry.read(Nothing())
            self._epoch = epoch
            self._began = now
            self._move_plans.clear()
            self._return_plans.clear()
            self._marked_at.clear()
            status = self._registry.consensus.status()
        heard = [peer.name for peer in status.peers if self._is_in_contact(peer)]
        silent_since = dict.fromkeys(self._non_members(status.peers), -math.inf)
        for peer in status.peers:
            since = (
                self._began if peer.last_contact_s is None else max(self._began, now - peer.last_contact_s)
            )
            if peer.name not in heard and now - since >= self._lost_after_s:
                silent_since[peer.name] = since
        node_index = self._registry.state.catalog.node_index
        for peer in status.peers:
            if self._instances_moved_at.get(peer.name) == node_index(peer.name):
                silent_since.pop(peer.name, None)
        for name in silent_since:
            self._return_plans.pop(name, None)
            await self._mark_absent(name)
        for name in heard:
            self._move_plans.pop(name, None)
            await self._set_health(name, "passing", ALIVE)
            await self._move_back(name)
        for name, since in silent_since.items():
            if self._is_lost(name, now - since):
                await self._evacuate(name, since, heard, status)
        return _POLL_S

    @property
    def _supports_grace(self) -> bool:
        return self._registry.state.level >= MEMBER_GRACE

    def _non_members(self, members: Sequence[PeerStatus]) -> list[str]:
        """Return server nodes in the catalog that are not members, as after restoring another cluster's snapshot."""
        names = {peer.name.lower() for peer in members}
        rows = self._registry.local(ServiceNodes(SERVER_SERVICE)).value
        return [
            node.name
            for node, service in rows
            if node.name.lower() not in names
            and service.id == SERVER_SERVICE
            and HTTP_META in (service.meta or {})
        ]

    def _is_in_contact(self, peer: PeerStatus) -> bool:
        if peer.name == self._registry.node_name:
            return True
        return peer.last_contact_s is not None and peer.last_contact_s < self._lost_after_s

    def _is_lost(self, name: str, silent_s: float) -> bool:
        host = self._registry.state.catalog.host(name)
        # Without its `consul` service, nothing shows the other nodes that they have to take over its probes.
        if host is None or not self._supports_grace or SERVER_SERVICE not in host.services:
            return True
        health = host.checks.get(SERF_HEALTH)
        return silent_s >= self._grace_s or (health is not None and health.status == "critical")

    async def _write(self, command: Command) -> object:
        return (await self._registry.write(command, as_leader=True)).value

    async def _mark_absent(self, name: str) -> None:
        """Add the checks of an absence. The member removes them itself, once it can probe again."""
        state = self._registry.state
        while self._supports_grace and (host := state.catalog.host(name)):
            # The search visits every instance on the member's machine, so it is repeated only after a change.
            version = (state.catalog.node_index(name), state.level)
            if self._marked_at.get(name) == version or not any(unmarked_services(host, state.level)):
                self._marked_at[name] = version
                return
            if outage_of(state.catalog, name) is None:
                log.warning("node %s has failed: the other members take over its probes", name)
            await self._write(AbsenceSet(name, True))

    async def _set_health(self, node: str, status: str, output: str) -> None:
        """Write serfHealth if it differs. A node that has not registered itself yet has none."""
        check = self._registry.local(CheckById(node, SERF_HEALTH)).value
        if check is None or (check.status, check.output) == (status, output):
            return
        level, state = (logging.INFO, "is alive") if status == "passing" else (logging.WARNING, "is lost")
        log.log(level, "node %s %s: %s", node, state, output)
        await self._write(CheckUpdate(node, SERF_HEALTH, status, output, check.modify_index))

    async def _evacuate(self, name: str, silent_since: float, heard: Sequence[str], status: Status) -> None:
        """Move some of a lost member's records. Only when none is left may its serfHealth turn critical."""
        catalog = self._registry.state.catalog
        host = catalog.host(name)
        targets = moves.targets_among(catalog, heard)
        if host is None:
            return
        index = catalog.node_index(name)
        is_member = any(fold(peer.name) == fold(name) for peer in status.peers)
        if not targets and (self._supports_grace or not is_member):
            return
        if not self._supports_grace:
            while targets and any(service.address for service in host.listed_services):
                if not await self._write(Rehome(name, moves.least_loaded(targets))):
                    break
        else:
            is_done = await self._move_sessions(name, silent_since if is_member else None, targets)
            if not (await self._move_away(host, targets) and is_done):
                return
        if not is_member and self._is_former(name):
            log.info("node %s was removed from the cluster: it leaves the catalog", name)
            await self._write(Deregister(name))
        else:
            await self._set_health(name, "critical", LOST)
            if self._supports_grace:
                self._instances_moved_at[name] = index

    def _is_former(self, name: str) -> bool:
        """Read the members again, because a node of that name may have been added while its records moved."""
        status = self._registry.consensus.status()
        return status.members_committed and all(fold(peer.name) != fold(name) for peer in status.peers)

    async def _move_sessions(self, name: str, renewed_since: float | None, targets: Sequence[Host]) -> bool:
        """Move the sessions that stay. Return whether none was left to move or to expire."""
        if self._sessions is None:
            return True
        moving, is_expiring = self._sessions.release(name, renewed_since, is_removed=renewed_since is None)
        for begin in range(0, len(moving), _SESSIONS_MAX):
            target = targets[begin // _SESSIONS_MAX % len(targets)].node.name
            await self._write(Move(name, target, sessions=tuple(moving[begin : begin + _SESSIONS_MAX])))
        return not moving and not is_expiring

    async def _move_away(self, host: Host, targets: Sequence[Host]) -> bool:
        """Move a lost member's host checks, and one batch of its instances. Return whether none was left."""
        name = host.node.name
        while move := moves.host_check_move(host, moves.least_loaded(targets)):
            if not await self._write(move):
                return False
        remaining = self._move_plans.get(name)
        if not remaining:
            remaining = self._move_plans[name] = await moves.plan((host,))
            if not remaining:
                return True
            log.info("moving %d instances from the lost node %s to the other members", len(remaining), name)
        for move in moves.next_moves(remaining, targets):
            await self._write(move)
        return False

    async def _move_back(self, name: str) -> None:
        """Return one batch of the instances that were registered through a member. They are listed once.

        A member with a failing node check, such as maintenance, gets back only the instances at its own address,
        because that check concerns their machine.
        """
        catalog = self._registry.state.catalog
        host = catalog.host(name)
        if not self._supports_grace or host is None or outage_of(catalog, name):
            self._return_plans.pop(name, None)
            return
        # If a write fails, the list is made again.
        remaining = self._return_plans.pop(name, None)
        is_healthy = moves.is_healthy(host)
        if remaining is None or is_healthy != self._was_healthy.get(name):
            self._was_healthy[name] = is_healthy
            members = (catalog.host(peer.name) for peer in self._registry.consensus.status().peers)
            sources = [one for one in members if one and one is not host and fold(name) in one.origin_counts]
            remaining = await moves.plan(sources, name, only_at=None if is_healthy else host)
            if remaining:
                log.info("moving %d instances back to node %s", len(remaining), name)
        for move in moves.next_moves(remaining, (host,)):
            await self._write(replace(move, returns=True))
        self._return_plans[name] = remaining


# --- Each node's own record: the node, its `consul` service, and serfHealth

_OWN_NODE_POLL_S: Final = 1.0
_SCANNED_AT_ONCE: Final = 500  # services per event loop iteration


class OwnNodeDuty:
    """Registers this node, again whenever a client changes or removes the record, and ends its absence."""

    name = "own node"

    def __init__(
        self,
        registry: Registry,
        wake: Callable[[], None] = lambda: None,
        *,
        node_id: str,
        address: str,
        raft_port: int,
        http_address: str = "",
        https_address: str = "",
        acl: AclMode = "off",
    ) -> None:
        """`http_address` and `https_address` are the API's host:port for operator tools, or "" if disabled.

        `acl` is this node's minimum ACL mode; the cluster's mode cannot be lowered below it.
        """
        self._registry = registry
        self._wake = wake
        name = registry.node_name
        self._node = Node(
            name=name,
            id=node_id,
            address=address,
            tagged_addresses=_tagged_addresses(address),
            meta={"consul-network-segment": "", "consul-version": CONSUL},
        )
        self._service = Service(
            node=name,
            id=SERVER_SERVICE,
            name=SERVER_SERVICE,
            port=raft_port,
            meta={"raft_version": "3", "version": CONSUL}
            | _api_meta(http_address, https_address)
            | ({ACL_META: acl} if acl != "off" else {}),
        )
        self._check = Check(
            node=name, id=SERF_HEALTH, name="Serf Health Status", status="passing", output=ALIVE
        )

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Wake the duty after a restore, which may have removed the record, or when this node is shown as absent.

        Other changes are caught by polling once a second, which costs four lookups.
        """
        if EVERYTHING in topics or (("service", SERVER_SERVICE) in topics and self._is_marked_absent()):
            self._wake()

    async def step(self) -> float:
        """Write the record if it is missing or different, and remove the checks of an absence."""
        if not self._is_registered():
            await self._register()
        if self._is_marked_absent():
            # The others stop probing for this node, so it must have caught up.
            await self._registry.read(Nothing())
            while self._is_marked_absent():
                await self._registry.write(AbsenceSet(self._node.name, False))
            log.info("this node is back, and runs its own probes again")
        return _OWN_NODE_POLL_S

    def _is_marked_absent(self) -> bool:
        state = self._registry.state
        host = state.catalog.host(self._node.name)
        return state.level >= MEMBER_GRACE and host is not None and any(removable_checks(host, state.level))

    async def _register(self) -> None:
        # A node that has just started does not know yet who had its name before.
        await self._registry.read(Nothing())
        host = self._registry.state.catalog.host(self._node.name)
        if host is not None and host.node.id and host.node.id.lower() != self._node.id.lower():
            await self._take_over(host)
        command = Register(
            node_name=self._node.name,
            node=self._node,
            service=self._service,
            checks=(self._check,),
            keep_status=(SERF_HEALTH,),
        )
        await self._registry.write(command)
        log.info("registered node %s (%s) at %s", self._node.name, self._node.id, self._node.address)

    async def _take_over(self, previous: Host) -> None:
        """Prepare the records of a previous member with this node's name, so that this node can register."""
        state = self._registry.state
        name = self._node.name
        log.info("taking over the name %s from the member %s", name, previous.node.id)
        is_other_machine = fold_address(previous.node.address) != fold_address(self._node.address)
        # After a recovery or a restore, the catalog has not seen that member fail.
        looks_alive = outage_of(state.catalog, name) is None
        if is_other_machine:
            await self._deregister_local_instances(previous)
        if is_other_machine or looks_alive:
            await self._end_sessions_without_ttl()
        if not looks_alive:
            return
        # Only the name of a failed node can be taken. Unlike a removed serfHealth, an absence ends no session.
        if state.level >= MEMBER_GRACE and SERVER_SERVICE in previous.services:
            absent = Check(name, MEMBER_ABSENT + SERVER_SERVICE, "Member Status", service_id=SERVER_SERVICE)
            await self._registry.write(Register(name, checks=(absent,)))
        else:
            await self._registry.write(Deregister(name, check_id=SERF_HEALTH))

    async def _deregister_local_instances(self, previous: Host) -> None:
        """Remove what depends on the previous member's machine, which this node would otherwise vouch for."""
        async for service in paced(previous.listed_services.copy(), _SCANNED_AT_ONCE):
            if service.id != SERVER_SERVICE and stays_on_member(previous, service):
                log.info("deregistering %r, which ran on the machine %s", service.id, previous.node.address)
                await self._registry.write(
                    Deregister(self._node.name, service.id, expected_modify_index=service.modify_index)
                )
        for check in list(previous.host_checks.values()):
            if not is_portable(previous, check):
                await self._registry.write(Deregister(self._node.name, check_id=check.id))

    async def _end_sessions_without_ttl(self) -> None:
        """End the sessions for which the previous member's health was the only sign of life."""
        for session in list(self._registry.state.sessions.on_node(self._node.name)):
            if not session.ttl_s and SERF_HEALTH in session.check_ids():
                await self._registry.write(SessionDestroy(session.id))

    def _is_registered(self) -> bool:
        if self._registry.local(CheckById(self._node.name, SERF_HEALTH)).value is None:
            return False
        for node, service in self._registry.local(ServiceNodes(SERVER_SERVICE)).value:
            if node.name.lower() == self._node.name.lower() and service.id == SERVER_SERVICE:
                same_node = replace(
                    self._node, name=node.name, create_index=node.create_index, modify_index=node.modify_index
                )
                same_service = replace(
                    self._service,
                    node=node.name,
                    create_index=service.create_index,
                    modify_index=service.modify_index,
                )
                return node == same_node and service == same_service
        return False


def _api_meta(http_address: str, https_address: str) -> dict[str, str]:
    """Return the API addresses as service metadata. On an HTTPS-only node, HTTP_META is an https:// URL."""
    if not https_address:
        return {HTTP_META: http_address} if http_address else {}
    return {HTTP_META: http_address or f"https://{https_address}", HTTPS_META: https_address}


def _tagged_addresses(address: str) -> dict[str, str]:
    """Return Consul's tagged addresses (lan, wan, lan_ipv4, ...) for an address."""
    tagged = {"lan": address, "wan": address}
    try:
        version = ipaddress.ip_address(address).version
    except ValueError:
        return tagged
    return tagged | {f"lan_ipv{version}": address, f"wan_ipv{version}": address}

"""Membership changes and leadership transfers, requested on any node and executed by the leader.

The leader first resolves a request to member IDs; a second call applies it. That call is idempotent, so it can be
retried on the next leader if the first one removed itself or died before it responded.
"""

import asyncio
from typing import Any, Final, cast

from raftreg.consensus import Consensus, MemberChange, PeerStatus, PendingNodeStatus, Status
from raftreg.consensus.members import name_of
from raftreg.errors import NotLeader, Refused
from raftreg.registry.leader_rpc import LeaderRpc
from raftreg.registry.member_advice import non_member_reason, warnings_on
from raftreg.registry.member_links import MemberLinks
from raftreg.registry.member_selection import (
    MemberChangeRequest,
    NoPendingNode,
    is_standby,
    resolve,
    voter_called,
)
from raftreg.structs import FrozenStruct

_RESOLVE: Final = "members-resolve"
_CHANGE: Final = "members-change"
_RESOLVE_SUCCESSOR: Final = "leader-resolve"
_TRANSFER: Final = "leader-transfer"
_VIEW: Final = "members-view"
_COMMIT_WAIT_S: Final = 2.0  # how long to wait for the previous change to commit
# How long a change waits for a node to connect, but at most half of the change's timeout.
_CALL_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.02
_REMOVAL_POLL_S: Final = 0.1


class MemberChangeResult(FrozenStruct, frozen=True):
    """The result of a membership change.

    `done` is False if nothing had to change, `old` is the replaced member, and `standby` means that `member` stays a
    learner.
    """

    kind: str
    member: str
    old: str
    done: bool
    warnings: tuple[str, ...]
    standby: bool = False


class MembersView(FrozenStruct, frozen=True):
    status: Status  # the leader's, since only it knows each follower's progress
    warnings: tuple[str, ...]


class Membership:
    """Changes and lists the members from any node. Not thread-safe."""

    def __init__(self, consensus: Consensus, messenger: LeaderRpc, timeout_s: float) -> None:
        """`timeout_s` is the RPC timeout. It applies to each of the two calls of a change."""
        self._consensus = consensus
        self._call_timeout_s = min(_CALL_TIMEOUT_S, timeout_s / 2)
        self._leader_rpc = messenger
        self.called: set[str] = set()  # IDs of the nodes that an operator added while this node was leader
        self.links: MemberLinks | None = None  # None on an in-memory node
        for kind, handler in (
            (_RESOLVE, self._on_resolve),
            (_CHANGE, self._on_change),
            (_RESOLVE_SUCCESSOR, self._on_resolve_successor),
            (_TRANSFER, self._on_transfer),
        ):
            messenger.on_call(kind, handler, slow=True)
        messenger.on_call(_VIEW, self._on_view)

    # -- on any node --
    async def change(self, wish: MemberChangeRequest) -> MemberChangeResult:
        """Make a membership change and return once it is committed. Idempotent.

        Raises Refused (400, 404, 409) or NoLeader if nothing changed, otherwise OutcomeUnknown, within twice the write
        timeout.
        """
        self._require_membership()
        payload = [wish.kind, wish.which, wish.by, wish.standby, wish.force]
        kind, member, old, standby = _fields(await self._leader_rpc.tell(_RESOLVE, payload), 4)
        step = MemberChange(kind, str(member), str(old), bool(standby))
        done, warnings = await self._apply_change(step)
        return MemberChangeResult(step.kind, step.member, step.old, done, warnings, step.standby)

    async def _apply_change(self, step: MemberChange) -> tuple[bool, tuple[str, ...]]:
        """Apply a resolved change. Return whether anything changed, and any warnings.

        A node that removes itself may never get the leader's response, so it also watches for its own removal.
        """
        own = self._consensus.status().id
        call = asyncio.ensure_future(
            self._leader_rpc.tell(_CHANGE, [step.kind, step.member, step.old, step.standby])
        )
        try:
            while own in (step.old, step.member) and step.kind in ("remove", "replace") and not call.done():
                await asyncio.wait([call], timeout=_REMOVAL_POLL_S)
                if self._is_removed(own):
                    return True, ()
            done, warnings = _fields(await call, 2)
        finally:
            call.cancel()
        return bool(done), tuple(map(str, warnings))

    async def leave(self) -> None:
        """Remove this node from the cluster, if it is a member. Raises the same errors as `change`."""
        own = self._consensus.status().id
        if not self._is_removed(own):
            await self.change(MemberChangeRequest("remove", own))

    def _is_removed(self, own: str) -> bool:
        status = self._consensus.status()
        return status.removed or (status.members_committed and all(peer.id != own for peer in status.peers))

    async def transfer(self, to: str = "") -> str:
        """Transfer leadership to the voter `to`, or to the most up-to-date one. Return the new leader's name.

        Raises the same errors as `change`.
        """
        self._require_membership()
        step = await self._leader_rpc.tell(_RESOLVE_SUCCESSOR, to)
        return name_of(str(await self._leader_rpc.tell(_TRANSFER, _fields(step, 2))))

    async def view(self) -> MembersView:
        """Return the leader's view of the members, their progress and the pending nodes. Raises NoLeader."""
        self._require_membership()
        status, warnings = _fields(await self._leader_rpc.tell(_VIEW, None), 2)
        return MembersView(_unpack_status(status), tuple(map(str, warnings)))

    def _require_membership(self) -> None:
        """Raise Refused if this node is not a member, since it then has no leader to call."""
        status = self._consensus.status()
        outside = non_member_reason(status)
        if status.role == "starting":
            outside = "This node has no cluster yet."
        if outside is not None:
            names = ", ".join(sorted(peer.name for peer in status.peers if peer.name != status.name))
            where = f" ({names})" if names else ""
            raise Refused(409, f"{outside} Send this request to a member{where}.")

    # -- on the leader --
    def _leader_status(self) -> Status:
        status = self._consensus.status()
        if status.role != "leader":
            raise NotLeader("this node is not the leader")
        return status

    async def _on_resolve(self, caller: str, payload: object) -> object:
        kind, which, by, standby, force = _fields(payload, 5)
        self._leader_status()
        await self._consensus.read_index(confirm=True)
        step = await self._step(
            MemberChangeRequest(
                kind, str(which), str(by), None if standby is None else bool(standby), bool(force)
            )
        )
        return [step.kind, step.member, step.old, step.standby]

    async def _step(self, change_request: MemberChangeRequest) -> MemberChange:
        """Resolve a request. If its node is not connected, wait for it: it may just have been started."""
        loop = asyncio.get_running_loop()
        end = loop.time() + self._call_timeout_s
        while True:
            try:
                return resolve(self._leader_status(), change_request)
            except NoPendingNode:
                if loop.time() >= end:
                    raise
            await asyncio.sleep(_POLL_S)

    async def _on_change(self, caller: str, payload: object) -> object:
        kind, member, old, standby = _fields(payload, 4)
        step = MemberChange(kind, str(member), str(old), bool(standby))
        self._leader_status()
        await self._consensus.read_index(confirm=True)
        await self._await_config_commit()
        if kind == "add" and not standby:
            self.called.add(step.member)
        status = self._leader_status()
        if status.members_committed and is_done(status, step):
            return [False, []]  # An uncommitted configuration does not count: it may be rolled back.
        await self._consensus.change_members(step)
        return [True, self._warnings() if kind in ("promote", "remove") else []]

    async def _await_config_commit(self) -> None:
        """Wait until the current configuration is committed. Raft allows only one change at a time."""
        loop = asyncio.get_running_loop()
        end = loop.time() + _COMMIT_WAIT_S
        while True:
            if self._leader_status().members_committed or loop.time() >= end:
                return
            await asyncio.sleep(_POLL_S)

    async def _on_resolve_successor(self, caller: str, payload: object) -> object:
        status = self._leader_status()
        await self._consensus.read_index(confirm=True)
        return [status.id, voter_called(status, str(payload)) if payload else ""]

    async def _on_transfer(self, caller: str, payload: object) -> object:
        """Transfer leadership. The payload is [id of the leader that took the request, id of the transferee or ""].

        Returns the id of the present leader.
        """
        before, successor = map(str, _fields(payload, 2))
        status = self._leader_status()
        if successor == status.id or (not successor and before != status.id):
            return status.id  # An earlier attempt transferred it.
        return await self._consensus.transfer_leadership(successor or None)

    async def _on_view(self, caller: str, payload: object) -> object:
        return [_pack_status(self._leader_status()), self._warnings()]

    def _warnings(self) -> list[str]:
        return warnings_on(self._consensus.status())


def is_done(status: Status, step: MemberChange) -> bool:
    """Return whether the configuration already reflects the change."""
    members = {peer.id: peer for peer in status.peers}
    match step.kind:
        case "add":
            return step.member in members and is_standby(members[step.member]) == step.standby
        case "promote":
            return step.member in members and members[step.member].voter
        case "remove":
            return step.member not in members
        case "replace":
            return step.member in members and step.old not in members


def _fields(value: object, count: int) -> list[Any]:
    if not isinstance(value, list | tuple) or len(value) != count:
        raise Refused(500, "A membership message is malformed. Check that all nodes run the same release.")
    return list(value)


_PEER_FIELDS: Final = (
    "id",
    "name",
    "address",
    "voter",
    "connected",
    "last_contact_s",
    "match_index",
    "caught_up",
    "standby",
)
_PENDING: Final = ("id", "name", "address", "connected_s")
_STATUS_FIELDS: Final = (
    *("id", "name", "role", "term", "leader_id", "leader_name", "leader_address", "commit_index", "applied_index"),
    *("last_index", "durable_index", "snapshot_index", "cluster_id", "leader_contact_s", "members_index"),
    *("members_committed", "removed"),
)  # fmt: skip


def _pack_status(status: Status) -> dict[str, object]:
    """Encode a status for the wire. Fields are keyed by name, so that newer releases can add more."""
    return {name: getattr(status, name) for name in _STATUS_FIELDS} | {
        "peers": [{name: getattr(peer, name) for name in _PEER_FIELDS} for peer in status.peers],
        "strangers": [{name: getattr(node, name) for name in _PENDING} for node in status.strangers],
    }


def _unpack_status(value: object) -> Status:
    try:
        fields = cast("dict[str, Any]", value)
        return Status(
            **{name: fields[name] for name in _STATUS_FIELDS},
            peers=tuple(PeerStatus(**{name: row[name] for name in _PEER_FIELDS}) for row in fields["peers"]),
            strangers=tuple(
                PendingNodeStatus(**{name: row[name] for name in _PENDING}) for row in fields["strangers"]
            ),
        )
    except (KeyError, TypeError):
        raise Refused(
            500, "The member list from the leader is malformed. Check that all nodes run the same release."
        ) from None

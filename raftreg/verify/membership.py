"""Membership changes in a temporary cluster, through the HTTP API of any reachable node.

Under faults a change may be rejected or have an unknown outcome. So this is a reconciliation loop: read the members,
take the next step, and repeat until they match the goal or the timeout expires.
"""

import asyncio
import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from raftreg.formats.addresses import Address
from raftreg.testing.process import CannotAct
from raftreg.verify.client import NodeConnection, NoResponse, NotSent

ATTEMPT_S = 2.0  # timeout for one request
TRY_S = 4.0  # timeout for a change during a fault; a slower one is skipped
REPAIR_TIMEOUT_S = 45.0  # timeout for restoring the original members
PAUSE_S = 0.05
MEMBERS = "/v1/raftreg/members"


@dataclass(frozen=True, slots=True)
class MembershipView:
    """The leader's view of the cluster. `members` maps each ID to (name, is voter, is connected)."""

    members: Mapping[str, tuple[str, bool, bool]]
    waiting: Mapping[str, str]  # names of pending nodes, by ID

    def called(self, name: str) -> str | None:
        """Return the id of the member with that name."""
        return next((member for member, (of, _, _) in self.members.items() if of == name), None)

    def waits(self, name: str) -> str | None:
        """Return the ID of the pending node with that name."""
        return next((member for member, of in self.waiting.items() if of == name), None)


Step = tuple[str, dict[str, str]] | None  # kind and body of a change; None when done


class MembersClient:
    """Changes the membership, trying the nodes in order until one responds."""

    def __init__(self, nodes: Mapping[str, Address]) -> None:
        self._nodes = nodes

    async def reach(self, next_step: Callable[[MembershipView], Step], timeout_s: float) -> bool:
        """Apply `next_step` until it returns None. Return False on a timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    view = await self._view()
                    step = next_step(view) if view is not None else None
                    if view is not None and step is None:
                        return True
                    if (
                        step is not None
                        and await self._request("POST", f"{MEMBERS}/{step[0]}", step[1]) is not None
                    ):
                        continue
                    await asyncio.sleep(PAUSE_S)
        except TimeoutError:
            return False

    async def mend(self, names: Iterable[str]) -> None:
        """Make exactly these nodes the voters, replacing wiped ones. Raises CannotAct on a timeout."""
        expected = list(names)
        if not await self.reach(lambda view: towards(view, expected), REPAIR_TIMEOUT_S):
            raise CannotAct(f"{', '.join(expected)} are not the voters again within {REPAIR_TIMEOUT_S:g} s")

    async def _view(self) -> MembershipView | None:
        listing = await self._request("GET", MEMBERS, None)
        if listing is None:
            return None
        members = {
            row["ID"]: (row["Name"], row["Role"] == "voter", row["Connected"]) for row in listing["Members"]
        }
        return MembershipView(members, {row["ID"]: row["Name"] for row in listing["Strangers"]})

    async def _request(self, method: str, path: str, body: dict[str, str] | None) -> Any:
        """Return the decoded body of the first successful response, or None."""
        for address in self._nodes.values():
            connection = NodeConnection(address, ATTEMPT_S)
            try:
                text = b"" if body is None else json.dumps(body).encode()
                response = await connection.request(method, path, text)
                if response.status == 200:
                    return json.loads(response.body)
            except (NotSent, NoResponse):
                continue  # Try the next node.
            finally:
                connection.close()
        return None


def towards(view: MembershipView, wanted: list[str]) -> Step:
    """Return the next change towards a cluster whose voters are exactly the wanted nodes."""
    for name in wanted:
        member = view.called(name)
        waiting = view.waits(name)
        if member is None:
            return ("add", {"Member": waiting}) if waiting else _wait(name)
        _, votes, connected = view.members[member]
        if waiting is not None and not connected:
            return "replace", {"Old": member, "New": waiting}
        if not connected:
            return _wait(name)
        if not votes:
            return "promote", {"Member": member}
    for member, (name, _, _) in view.members.items():
        if name not in wanted:
            return "remove", {"Member": member}
    return None


def _wait(name: str) -> Step:
    """Return a step that is rejected until a node of that name is pending, and then adds it."""
    return "add", {"Member": name}


def admit(name: str) -> Callable[[MembershipView], Step]:
    """Return a step function that adds a pending node and promotes it to voter."""

    def step(view: MembershipView) -> Step:
        member = view.called(name)
        if member is None:
            return "add", {"Member": name}
        return None if view.members[member][1] else ("promote", {"Member": member})

    return step


def expel(name: str) -> Callable[[MembershipView], Step]:
    """Return a step function that removes a member."""

    def step(view: MembershipView) -> Step:
        member = view.called(name)
        return None if member is None else ("remove", {"Member": member})

    return step

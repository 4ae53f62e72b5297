"""Operator requests to the leader, as coroutines: membership changes and leadership transfers."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from raftreg.consensus import MemberChange
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.members import name_of
from raftreg.errors import Fatal, NotLeader, OutcomeUnknown, Refused

_log = logging.getLogger(__name__)
_POLL_S = 0.02
_CONFLICT = 409


class Admin:
    """Runs operator requests on `Raft` and awaits their outcome."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, raft: Raft, on_fatal: Callable[[BaseException], None]
    ) -> None:
        self.loop = loop
        self.raft = raft
        self.on_fatal = on_fatal
        self._timeout_s = raft.member.timing.election_max_s * 2
        self._progress_event = asyncio.Event()
        self._closed = False

    def moved(self) -> None:
        """Called by the runner when the role or the leader changes."""
        self._progress_event.set()

    def close(self) -> None:
        """Fail all waiters, because there will be no more ticks."""
        self._closed = True
        self._progress_event.set()

    async def _poll(self) -> None:
        """Wait for a leadership change or a short poll interval: a transferee may disconnect without one."""
        self._progress_event.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                await self._progress_event.wait()
        if self._closed:
            raise NotLeader("this node is stopping")

    # -- members --
    async def change_members(self, change: MemberChange) -> int:
        await self._await_first_commit()
        future: asyncio.Future[None] = self.loop.create_future()

        def committed(_: object, is_certain: bool) -> None:
            if future.done():
                return
            if is_certain:
                future.set_result(None)
            else:
                why = "leadership was lost before the new member set was committed: check the member list"
                future.set_exception(OutcomeUnknown(why))

        try:
            index = self.raft.changes.begin(change, committed)
        except Fatal as error:
            self.on_fatal(error)
            raise
        await future
        return index

    async def _await_first_commit(self) -> None:
        """Wait until this leader has committed its first entry, which takes no longer than a write."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                while self.raft.member.leading and not self.raft.member.settled:
                    await self._poll()

    # -- leadership --
    async def transfer_leadership(self, to: str | None) -> str:
        raft = self.raft
        election = self.raft.election
        if not raft.member.leading:
            raise NotLeader("this node is not the leader")
        if to == raft.member.id:
            return to
        if election.transfer is not None:
            raise Refused(
                _CONFLICT, f"leadership is being handed over to {election.transfer.transferee} already"
            )
        transferee = election.transfer_leadership(to)
        if transferee is None:
            raise Refused(_CONFLICT, f"no member can take over: {election.no_transferee(to)}")
        _log.info("handing leadership over to %s on request", name_of(transferee))
        if not await self._await_transfer():
            raise Refused(
                _CONFLICT, f"{transferee} did not take over in time; this node is still the leader, try again"
            )
        return await self._next_leader(transferee, to)

    async def _await_transfer(self) -> bool:
        """Wait until the transfer completes or is aborted. Return whether this node stepped down."""
        while self.raft.member.leading:
            if self.raft.election.transfer is None:
                return False
            await self._poll()
        return True

    async def _next_leader(self, transferee: str, to: str | None) -> str:
        """Wait for the next leader, for at most two election timeouts."""
        raft = self.raft
        try:
            async with asyncio.timeout(self._timeout_s):
                while raft.member.leader is None:
                    await self._poll()
        except TimeoutError:
            raise OutcomeUnknown(
                f"leadership was transferred to {transferee}, but there is no leader yet"
            ) from None
        if to not in (None, raft.member.leader):
            raise Refused(_CONFLICT, f"{raft.member.leader} is now the leader, not {to}: try again there")
        return raft.member.leader

    async def resign(self) -> None:
        """Transfer leadership to the most up-to-date voter. Waits for at most two election timeouts."""
        election = self.raft.election
        try:
            async with asyncio.timeout(self._timeout_s):
                while self.raft.member.leading:
                    transferee = election.transfer_leadership()
                    if transferee is not None:
                        _log.info("handing leadership over to %s", name_of(transferee))
                    elif election.transfer is None:
                        return  # No voter can take over.
                    await self._poll()
        except TimeoutError:
            _log.warning("leadership transfer timed out; the others will elect a leader")

"""Locks: clients compete for session locks, and write in transactions that check the lock holder."""

import asyncio
import base64
import json
from dataclasses import dataclass

from raftreg.checkers.history import Operation
from raftreg.checkers.locks import Guarded, Hold, check
from raftreg.verify.client import CallOutcome, RecordingClient, SharedRun
from raftreg.verify.history import Verdict, empty, failed, passed
from raftreg.verify.workloads.base import Workload

LOCKS = 2
TTL_S = 10.0  # the shortest that Consul allows
RENEW_S = 4.0
HOLD_S = 0.03
PAUSE_S = 0.02


@dataclass(slots=True)
class _Session:
    """A client's session. It cannot expire before `sure_until_s`."""

    id: str
    sure_until_s: float


class Locks(Workload):
    """Counts a lock as held only while that is certain: from the acquire response to the release request."""

    name = "locks"
    share = 3

    def __init__(self, world: SharedRun) -> None:
        super().__init__(world)
        self._node = f"{world.prefix.replace('/', '-')}-locks"
        # Sessions have no checks and belong to a node that survives membership changes, so only a request or the TTL
        # invalidates them. Without a lock delay, the next client gets the lock immediately.
        shape = {"Node": self._node, "TTL": f"{TTL_S:g}s", "LockDelay": "0s", "NodeChecks": [], "Checks": []}
        self._session_body = json.dumps(shape).encode()
        self._sessions: dict[int, _Session] = {}
        self._sessions_to_destroy: list[str] = []  # sessions still to be destroyed
        self.holds: list[Hold] = []
        self.guarded: list[Guarded] = []
        self.refusals = 0

    async def prepare(self, caller: RecordingClient) -> None:
        """Check that the cluster supports sessions."""
        node = json.dumps({"Node": self._node, "Address": "192.0.2.2"}).encode()
        await caller.write("PUT", "/v1/catalog/register", node)
        reply = await caller.write("PUT", "/v1/session/create", self._session_body)
        if reply.answer is None or reply.answer.status != 200:
            outcome = "no response" if reply.answer is None else str(reply.answer.status)
            self.missing = f"the server does not create sessions ({outcome})"
        else:
            await caller.write("PUT", f"/v1/session/destroy/{json.loads(reply.answer.body)['ID']}")

    async def step(self, caller: RecordingClient) -> None:
        """Try to acquire one of the locks, hold it for a moment, and release it."""
        if self._sessions_to_destroy:
            await self._end(caller, self._sessions_to_destroy.pop(0))
        session = await self._session(caller)
        if session is None:
            await asyncio.sleep(PAUSE_S)
            return
        lock = f"lock/{caller.chance.randrange(LOCKS)}"
        path = f"{self._path(lock)}?acquire={session.id}"
        reply = await caller.write("PUT", path, session.id.encode())
        if reply.ok is None:
            await self._abandon(caller, reply.client, session)
        elif reply.answer is None or reply.answer.text != "true":
            self.refusals += reply.answer is not None
            await asyncio.sleep(PAUSE_S)
        else:
            await self._hold(caller, lock, session, reply.operation("acquire", lock, session.id, True))

    def _path(self, lock: str) -> str:
        return f"/v1/kv/{self.world.prefix}/{lock}"

    async def finish(self, caller: RecordingClient) -> None:
        """Destroy the remaining sessions."""
        for session in [*self._sessions_to_destroy, *(session.id for session in self._sessions.values())]:
            await caller.write("PUT", f"/v1/session/destroy/{session}")
        self._sessions.clear()

    async def clean(self, caller: RecordingClient) -> None:
        """Deregister the node of the sessions."""
        await caller.write("PUT", "/v1/catalog/deregister", json.dumps({"Node": self._node}).encode())

    async def _session(self, caller: RecordingClient) -> _Session | None:
        """Return the client's session, created or renewed as needed."""
        session = self._sessions.get(caller.number)
        now = self.world.clock.now()
        if session is not None and session.sure_until_s - now > TTL_S - RENEW_S:
            return session
        if session is not None:
            reply = await caller.write("PUT", f"/v1/session/renew/{session.id}")
            if reply.answer is not None and reply.answer.status == 200:
                session.sure_until_s = reply.invoked_s + TTL_S
                return session
            await self._abandon(caller, reply.client, session)
        reply = await caller.write("PUT", "/v1/session/create", self._session_body)
        if reply.answer is None or reply.answer.status != 200:
            return None
        session = _Session(json.loads(reply.answer.body)["ID"], reply.invoked_s + TTL_S)
        self._sessions[caller.number] = session
        return session

    async def _abandon(self, caller: RecordingClient, client: int, session: _Session) -> None:
        """Abandon a session after an unknown outcome: the client no longer knows which locks it holds."""
        self._sessions.pop(client, None)
        await self._end(caller, session.id)

    async def _end(self, caller: RecordingClient, session: str) -> None:
        """Destroy a session, retrying later on failure. Its lock would otherwise block everyone until the TTL."""
        reply = await caller.write("PUT", f"/v1/session/destroy/{session}")
        if reply.ok is not True:
            self._sessions_to_destroy.append(session)

    async def _hold(self, caller: RecordingClient, lock: str, session: _Session, acquired: Operation) -> None:
        """Write under the lock, then release it explicitly or by destroying the session."""
        client = caller.number
        fence = await self._fence(caller, lock, session)
        if fence is not None:
            await self._write(caller, lock, session, fence)
        await asyncio.sleep(caller.chance.random() * HOLD_S)
        if caller.number == client and caller.chance.random() < 0.8:
            path = f"{self._path(lock)}?release={session.id}"
        else:
            path = f"/v1/session/destroy/{session.id}"
            self._sessions.pop(client, None)
        reply = await caller.write("PUT", path)
        if reply.ok is not True:
            await self._abandon(caller, client, session)
        # A rejected release has no effect, but destroying the session then releases the lock.
        until = min(session.sure_until_s, reply.invoked_s)
        released = reply.operation("release", lock, session.id)
        refused = reply.answer is not None and reply.answer.text == "false"
        taken = refused and reply.returned_s < session.sure_until_s
        self.holds.append(Hold(lock, session.id, acquired, until, fence, released, taken))

    async def _fence(self, caller: RecordingClient, lock: str, session: _Session) -> int | None:
        """Return the fencing token: LockIndex, which increases with each new holder."""
        reply = await caller.read(f"{self._path(lock)}?consistent")
        if reply.answer is None or reply.answer.status != 200:
            return None
        (entry,) = json.loads(reply.answer.body)
        return int(entry["LockIndex"]) if entry.get("Session") == session.id else None

    async def _write(self, caller: RecordingClient, lock: str, session: _Session, fence: int) -> None:
        """Write in a transaction that succeeds only while the session holds the lock."""
        key = f"{self.world.prefix}/{lock}"
        value = base64.b64encode(f"{fence}:{caller.value()}".encode()).decode()
        operations = [
            {"KV": {"Verb": "check-session", "Key": key, "Session": session.id}},
            {"KV": {"Verb": "set", "Key": f"{key}/resource", "Value": value}},
        ]
        reply: CallOutcome = await caller.write("PUT", "/v1/txn", json.dumps(operations).encode())
        if reply.answer is not None and reply.answer.status == 200:
            self.guarded.append(Guarded(lock, session.id, reply.operation("guarded write", lock, session.id)))

    def verdicts(self) -> list[Verdict]:
        """Check mutual exclusion and fencing tokens."""
        exclusion = "locks: mutual exclusion"
        fencing = "locks: fencing tokens"
        sessions = {hold.session for hold in self.holds}
        if self.missing or len(sessions) < 2:
            reason = self.missing or f"{len(sessions)} sessions held a lock: too few to compare"
            return [empty(exclusion, reason), empty(fencing, reason)]
        faults = check(self.holds, self.guarded)
        shared = [fault for fault in faults if fault.kind in ("shared", "taken")]
        others = [fault for fault in faults if fault not in shared]
        held = f"{len(self.holds):,} acquisitions by {len(sessions):,} sessions, {self.refusals:,} attempts rejected"
        fenced = sum(1 for hold in self.holds if hold.fence is not None)
        verdicts = [passed(exclusion, held)]
        if shared:
            verdicts = [failed(exclusion, f"{len(shared)} times, first: {shared[0].text}", shared[0].calls)]
        if others:
            return [
                *verdicts,
                failed(fencing, f"{len(others)} times, first: {others[0].text}", others[0].calls),
            ]
        if not fenced:
            return [*verdicts, empty(fencing, "no holder read its token")]
        text = f"{fenced:,} tokens, {len(self.guarded):,} writes under a lock"
        return [*verdicts, passed(fencing, text)]

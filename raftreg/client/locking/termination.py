"""Releases the locks of a program that an intercepted stop signal is about to end.

Their blocks never exit, and other threads run until the last moment. So a lock is not simply released. It moves to a
session with a lock delay, and that session ends. The process is gone before the delay admits the next holder.
After any failure, the lock expires with its TTL.
"""

import asyncio
import json
import logging
from collections.abc import Sequence
from concurrent import futures
from typing import Final

from raftreg.client.core.transport import Requests
from raftreg.client.failover import RegistryRequest
from raftreg.client.keys.kv import entry_of
from raftreg.client.keys.lock_keys import transfer_operations
from raftreg.client.locking.session import LockSession
from raftreg.client.process.greenlets import is_patched_by_gevent
from raftreg.client.process.loop_thread import shared_loop_thread
from raftreg.client.process.shutdown import stopping
from raftreg.errors import RaftregError

log = logging.getLogger("raftreg.client")

_TRANSFER_S: Final = 2.0
_LOCK_DELAY_S: Final = 1.0
_DESTROY_S: Final = 0.3  # The rest of the lock delay is for the process to end.
_CANCELLED_HOLDERS_S: Final = 2.0

# Each with the task that has acquired its lock. An entry remains until the release has ended.
holding_sessions: Final[dict[LockSession, asyncio.Task[object]]] = {}


async def wait_for_cancelled_holders() -> None:
    """Give the cancelled tasks of this event loop time to leave their blocks, which releases their locks."""
    other_tasks = asyncio.all_tasks() - {asyncio.current_task()}
    holders = [task for task in holding_sessions.copy().values() if task in other_tasks and task.cancelling()]
    if holders:
        await asyncio.wait(holders, timeout=_CANCELLED_HOLDERS_S)


def _release_all() -> None:
    """Runs in a signal handler, after which the process must end at once."""
    sessions = [session for session in holding_sessions.copy() if session.is_valid]
    # Under gevent, a signal handler cannot wait.
    if not sessions or is_patched_by_gevent("threading"):
        return
    # The handler may have interrupted the clients' own event loop, so this needs another loop and new connections.
    loop_thread = shared_loop_thread()
    copies = {session.requests: session.requests.copy() for session in sessions}
    transfers = {
        loop_thread.submit(_transfer(copies[session.requests], session)): session for session in sessions
    }
    finished, _ = futures.wait(transfers, _TRANSFER_S)
    # The first lock delay starts only now, so that a slow transfer of another lock cannot use it up.
    endings = []
    for transfer in finished:
        session = transfers[transfer]
        if successor := transfer.result():
            endings.append(loop_thread.submit(_destroy(copies[session.requests], [successor, session.id])))
    futures.wait(endings, _DESTROY_S)


async def _transfer(requests: Requests, session: LockSession) -> str | None:
    """Move the lock to a new session with a lock delay. Return its ID, or None if the move is not confirmed."""
    try:
        reply = await requests.send(session.creation_request(_LOCK_DELAY_S), _TRANSFER_S)
        successor = str(reply.json()["ID"])
        reply = await requests.send(RegistryRequest("GET", f"/v1/kv/{session.key}"), _TRANSFER_S)
        entry = entry_of(reply.json()[0])
        if entry.session != session.id:
            return None
        session.is_given_up = True
        body = json.dumps(transfer_operations(entry, successor)).encode()
        await requests.send(RegistryRequest("PUT", "/v1/txn", body=body), _TRANSFER_S)
    except RaftregError as error:
        log.warning("The lock %r cannot be released, so it expires with its TTL: %s", session.key, error)
        return None
    return successor


async def _destroy(requests: Requests, session_ids: Sequence[str]) -> None:
    destructions = [RegistryRequest("PUT", f"/v1/session/destroy/{one}") for one in session_ids]
    await asyncio.gather(*(requests.send(request, _TRANSFER_S) for request in destructions))


stopping.before_termination = _release_all

"""systemd notifications: readiness, status and watchdog pings.

Each is a datagram of NAME=VALUE lines to NOTIFY_SOCKET; see sd_notify(3). Without that variable nothing is sent.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Mapping
from typing import Final

from raftreg.clock import Clock
from raftreg.errors import NoLeader
from raftreg.registry import Registry, Status, advice_on, non_member_reason

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0  # WatchdogSec has to be several times this
# After this long without a leader the node reports ready anyway, because the next unit to start may be the one that the
# quorum needs.
LONELY_S: Final = 10.0


class Systemd:
    """Polls the node every second, pings the watchdog and reports changes."""

    def __init__(self, registry: Registry, clock: Clock, environ: Mapping[str, str]) -> None:
        self._registry = registry
        self._clock = clock
        path = environ.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path  # "@" marks an abstract socket
        self._socket: socket.socket | None = None
        self._task: asyncio.Task[None] | None = None
        self._failure = ""

    async def start(self) -> None:
        """Start notifying, if NOTIFY_SOCKET is set."""
        if self._address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.setblocking(False)
            self._task = asyncio.create_task(self._notify_loop(), name="systemd")

    async def stop(self) -> None:
        """Send STOPPING=1 and close the socket."""
        if self._task is None or self._socket is None:
            return
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        self._send("STOPPING=1", "STATUS=stopping")
        self._socket.close()

    async def _notify_loop(self) -> None:
        began = self._clock.now()
        is_ready = False
        last_status = [""]
        while True:
            failure = await self._not_ready_reason()
            status = self._registry.consensus.status()
            is_alone = status.leader_name is None and self._clock.now() - began >= LONELY_S
            is_ready = is_ready or not failure or is_alone or _is_non_member(status)
            lines = [f"STATUS={_status_text(status, failure)}", *(["READY=1"] if is_ready else [])]
            if self._send("WATCHDOG=1", *(line for line in lines if line not in last_status)):
                last_status = lines
            await asyncio.sleep(_POLL_S)

    async def _not_ready_reason(self) -> str:
        """Return why this node is not ready, or ""."""
        try:
            await self._registry.check_ready()
        except NoLeader as error:
            return str(error)
        return ""

    def _send(self, *lines: str) -> bool:
        """Send one message. On failure, log the error if it is new and return False, so that it is sent again."""
        assert self._socket is not None
        try:
            self._socket.sendto("\n".join(lines).encode(), self._address)
        except OSError as error:
            if str(error) != self._failure:
                log.warning("cannot notify systemd: %s", error)
            self._failure = str(error)
            return False
        self._failure = ""
        return True


def _is_non_member(status: Status) -> bool:
    """Return whether this node has no cluster yet or is not a member, and so cannot catch up."""
    return status.role == "starting" or non_member_reason(status) is not None


def _status_text(status: Status, failure: str) -> str:
    if status.role == "starting":
        others = ", ".join(peer.name for peer in status.peers if peer.name != status.name)
        return f"no cluster yet: waiting for {others or 'an operator to add this node'}"
    if failure:
        return next(iter(advice_on(status)), failure)
    if status.role != "leader":
        return f"follows {status.leader_name}"
    return f"leads {', '.join(peer.name for peer in status.peers if peer.voter)}"

"""Best-effort RPCs between any two members over the Raft connections, from the level `versions.MEMBER_CALLS` on."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftreg.clock import Clock
from raftreg.consensus.messages import MEMBER_CALL, MEMBER_RESPONSE

log = logging.getLogger(__name__)

# Call IDs are random, so that a response to a previous process matches no call.
_CALL_ID_BYTES: Final = 8

Handler = Callable[[Any], Awaitable[object]]
Send = Callable[[str, list[Any]], bool]


class MemberCalls:
    """Sends and serves calls. Payloads and results are msgpack values, and no call is retried."""

    def __init__(self, clock: Clock, send: Send) -> None:
        self._clock = clock
        self._send = send
        self._handlers: dict[str, Handler] = {}
        self._pending: dict[tuple[str, bytes], asyncio.Future[Any]] = {}  # by member ID and call ID
        self._serving: dict[asyncio.Task[None], None] = {}  # ordered, so that simulations are repeatable

    def serve(self, kind: str, handler: Handler) -> None:
        self._handlers[kind] = handler

    async def call(self, member_id: str, kind: str, payload: object, timeout_s: float) -> Any:
        """Return the result of the member's handler, or None if it has none or does not respond in time."""
        call_id = self._clock.token(_CALL_ID_BYTES)
        response = self._pending[member_id, call_id] = asyncio.get_running_loop().create_future()
        try:
            if not self._send(member_id, [MEMBER_CALL, call_id, kind, payload]):
                return None
            async with asyncio.timeout(timeout_s):
                return await response
        except TimeoutError:
            return None
        finally:
            del self._pending[member_id, call_id]

    def receive(self, member_id: str, message: list[Any]) -> None:
        match message:
            case [letter, bytes(call_id), str(kind), payload] if letter == MEMBER_CALL:
                task = asyncio.create_task(self._respond(member_id, call_id, kind, payload))
                self._serving[task] = None
                task.add_done_callback(self._serving.pop)
            case [letter, bytes(call_id), result] if letter == MEMBER_RESPONSE:
                response = self._pending.get((member_id, call_id))
                if response is not None and not response.done():
                    response.set_result(result)
            case _:
                log.warning("%s sent a malformed call or response", member_id)

    async def _respond(self, member_id: str, call_id: bytes, kind: str, payload: object) -> None:
        handler = self._handlers.get(kind)
        try:
            result = None if handler is None else await handler(payload)
        except Exception:
            log.exception("a call of kind %r from %s failed unexpectedly", kind, member_id)
            result = None
        self._send(member_id, [MEMBER_RESPONSE, call_id, result])

    async def stop(self) -> None:
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

"""/v1/raftreg/events: streams state changes as server-sent events."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.status import http_addresses
from raftreg.api.member_ids import role_of
from raftreg.api.request_options import check_datacenter, parse_unsigned
from raftreg.api.responses import json_response
from raftreg.api.schema.event_stream import EventFilter, message, parse_filter
from raftreg.errors import Refused
from raftreg.http.message import Request, Response

PROGRESS_S: Final = 5.0  # interval of `progress` messages
POLL_S: Final = 1.0  # membership poll interval while the stream is idle
_MEMBERS_AGE_S: Final = 0.2  # lifetime of the cached membership message
_HEADERS: Final = {
    "Content-Type": "text/event-stream",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # disables buffering in proxies such as nginx
}


async def get_events(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/events: stream the changes after the index `since`, or from now on.

    Returns 410 if they are no longer buffered. With `reset`, a `reset` message is sent instead.
    """
    check_datacenter(context, request.query.get("dc"))
    event_filter = parse_filter(request.query)
    recent = context.registry.recent
    await context.registry.check_complete()
    given = request.headers.get("Last-Event-ID", "") or request.query.get("since")
    newest = context.registry.state.index
    since = _parse_since(given) if given else newest
    may_reset = "reset" in request.query
    if since < recent.floor and not may_reset:
        gone = json_response({"Oldest": recent.floor, "Newest": newest}, status=410)
        gone.headers["X-Raftreg-Hint"] = f"the oldest since that this node can serve is {recent.floor}"
        return gone
    reader = _EventReader(context, event_filter, since, may_reset=may_reset)
    return Response(200, dict(_HEADERS), stream=_stream(context, request, reader))


def _parse_since(text: str) -> int:
    """Parse `since` as a state index. The empty state has index 1."""
    try:
        return max(1, parse_unsigned(text))
    except Refused:
        raise Refused(400, f"Invalid since {text!r}: expected a numeric event ID") from None


def _members_message(context: ApiContext) -> bytes:
    """Return the `cluster` message with this node's view of leader, term and members. Cached for all streams."""
    views = context.event_views
    now = asyncio.get_running_loop().time()
    made_at, data = views.members
    if now - made_at > _MEMBERS_AGE_S:
        status = context.registry.consensus.status()
        addresses = http_addresses(context)
        members = [
            {
                "Name": peer.name,
                "Role": role_of(peer),
                "HTTP": addresses.get(peer.name, (None, None))[0],
                "HTTPS": addresses.get(peer.name, (None, None))[1],
                "Alive": peer.connected,
            }
            for peer in status.peers
        ]
        leader = {"Leader": status.leader_name, "Term": status.term}
        data = message("cluster", None, {**leader, "Members": members})
        views.members = now, data
    return data


class _EventReader:
    """One client's cursor in the event stream. `position` is the last event ID it has reached."""

    def __init__(
        self, context: ApiContext, event_filter: EventFilter, since: int, *, may_reset: bool
    ) -> None:
        self._context = context
        self._filter = event_filter
        self._may_reset = may_reset
        self._registry = context.registry
        self._mode = "" if context.access is None else context.access.mode
        self.position = since
        self._progress_at = float("-inf")
        self._members = b""
        self._load_permissions()

    def _load_permissions(self) -> None:
        """Load the token's current permissions."""
        self._permissions = self._registry.rights
        self._sees_members = self._registry.may("agent", "read", self._context.node_name)
        self._view = self._context.event_views.find(self._permissions, self._filter)

    def next(self) -> bytes | None:
        """Return the next messages, b"" if there are none yet, or None if the client must reconnect.

        A client whose permissions changed gets `reset`, because its view no longer matches what it may read.
        """
        access = self._context.access
        if (access is not None and access.mode != self._mode) or self._registry.consensus.is_removed():
            return None
        if self._registry.rights != self._permissions:
            self._load_permissions()
            return self._reset()
        if self.position < self._registry.recent.floor:
            return self._reset() if self._may_reset else None
        chunk = self._view.after(self._registry, self.position)
        self._registry.note_missing(chunk.lacks)
        if chunk.end > self.position:
            self.position = chunk.end
            return chunk.data
        self.position = max(self.position, self._registry.state.index)
        return self._member_changes() + self._progress()

    def _reset(self) -> bytes:
        self.position = self._registry.state.index
        return message("reset", self.position, {"Index": self.position})

    def _progress(self) -> bytes:
        now = asyncio.get_running_loop().time()
        if now - self._progress_at < PROGRESS_S:
            return b""
        self._progress_at = now
        return message("progress", self.position, {"Index": self.position})

    def _member_changes(self) -> bytes:
        members = _members_message(self._context) if self._sees_members else b""
        if members == self._members:
            return b""
        self._members = members
        return members


async def _stream(context: ApiContext, request: Request, reader: _EventReader) -> AsyncGenerator[bytes]:
    """Yield messages until the client disconnects or must reconnect."""
    recent = context.registry.recent
    with recent.reading(request.connection) as reading:
        while True:
            before = reader.position
            try:
                data = reader.next()
            except Refused:  # The token was deleted or expired.
                return
            if data is None:
                return
            if data:
                reading.sending_since = recent.taken
                yield data
                reading.sending_since = None
            if data or reader.position > before:
                await asyncio.sleep(0)
            else:
                await recent.wait(POLL_S)

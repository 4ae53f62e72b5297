"""/v1/event: user events.

Consul gossips events; raftreg replicates them through the Raft log. A node lists the events whose filters matched its
name and services when they arrived. As in Consul, the index of a response is derived from the last event's ID.
"""

import asyncio
from base64 import b64encode
from collections.abc import Sequence

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import write
from raftreg.api.request_options import RequestOptions, parse_options
from raftreg.api.responses import FILTERED, JSON_TYPE, json_bytes, json_response
from raftreg.api.schema.encode import Json
from raftreg.errors import Refused
from raftreg.formats.regex import Pattern, PatternError, check_complexity
from raftreg.http.message import Request, Response
from raftreg.model import Event
from raftreg.registry import ReadOptions, ReadResult
from raftreg.state.features.events import FireEvent, RecentEvents

SIZE_MAX = 512  # bytes; Consul's limit for a gossiped event
_OVERHEAD = 96  # bytes of fixed overhead per event
_FILTER_OVERHEAD = 4
_VERSION = 1


async def fire(context: ApiContext, request: Request) -> Response:
    """PUT /v1/event/fire/NAME: send an event with the body as its payload."""
    if not request.rest:
        raise Refused(400, "Missing name")
    query = request.query
    event = Event(
        id=context.clock.uuid(),
        name=request.rest,
        payload=request.body,
        node_filter=query.get("node"),
        service_filter=query.get("service"),
        tag_filter=query.get("tag"),
    )
    _check(event)
    ltime = (await write(context, request, FireEvent(event))).value
    # A retry with the same Idempotency-Key returns the ID of the event that was stored.
    stored = context.registry.whole.local(RecentEvents()).value
    event = replace(event, id=next((one.id for one in reversed(stored) if one.ltime == ltime), event.id))
    return json_response(_event_json(event), pretty="pretty" in query)


def _check(event: Event) -> None:
    """Raise Refused (500) for an invalid filter, or an event above Consul's size limit."""
    if event.tag_filter and not event.service_filter:
        raise Refused(500, "Cannot provide tag filter without service filter")
    filters = {"node": event.node_filter, "service": event.service_filter, "tag": event.tag_filter}
    for what, text in filters.items():
        try:
            if text:
                check_complexity(text)
                Pattern(text)
        except PatternError as error:
            raise Refused(500, f"Invalid {what} filter: {error}") from None
    size = _OVERHEAD + 2 * len(event.name.encode("utf-8", "surrogateescape")) + len(event.payload)
    size += sum(
        len(text.encode("utf-8", "surrogateescape")) + _FILTER_OVERHEAD for text in filters.values() if text
    )
    if size > SIZE_MAX:
        why = f"user event exceeds configured limit of {SIZE_MAX} bytes before encoding"
        raise Refused(500, f'1 error occurred:\n\t* error broadcasting event to segment "": {why}\n\n')


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/event/list: return the events that match this node. With `index`, block until there is a new one."""
    options = parse_options(context, request)
    name = request.query.get("name")
    loop = asyncio.get_running_loop()
    deadline = loop.time() + options.read.wait_s
    result = await _read(context, 0, 0.0)
    while True:
        named = [event for event in result.value if name in ("", event.name)]
        events = [event for event in named if await context.event_filters.matches(event)]
        index = _index(events)
        left_s = deadline - loop.time()
        if options.read.index != index or left_s <= 0 or context.registry.stopping:
            return _response(options, events, index, filtered=result.filtered)
        result = await _read(context, result.index, left_s)


async def _read(context: ApiContext, index: int, wait_s: float) -> ReadResult[tuple[Event, ...]]:
    """Read the recent events, blocking on `index`. Falls back to a stale read if there is no leader."""
    stale = context.registry.consensus.status().leader_name is None
    options = ReadOptions("stale" if stale else "default")
    return await context.registry.read(RecentEvents(), replace(options, index=index, wait_s=wait_s))


def _index(events: Sequence[Event]) -> int:
    """Return the XOR of the two halves of the last event's ID, or 1 if there are no events."""
    if not events:
        return 1
    number = int(events[-1].id.replace("-", ""), 16)
    return (number >> 64) ^ (number & 0xFFFF_FFFF_FFFF_FFFF) or 1


def _response(options: RequestOptions, events: Sequence[Event], index: int, *, filtered: bool) -> Response:
    headers = {"Content-Type": JSON_TYPE, "X-Consul-Index": str(index)}
    if filtered:
        headers[FILTERED] = "true"
    return Response(200, headers, json_bytes([_event_json(event) for event in events], options.pretty))


def _event_json(event: Event) -> Json:
    """Return an event as JSON. One that was just fired has no LTime yet."""
    return {
        "ID": event.id,
        "Name": event.name,
        "Payload": b64encode(event.payload).decode("ascii") if event.payload else None,
        "NodeFilter": event.node_filter,
        "ServiceFilter": event.service_filter,
        "TagFilter": event.tag_filter,
        "Version": _VERSION,
        "LTime": event.ltime,
    }

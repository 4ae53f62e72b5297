"""GET /v1/raftreg/activity: the most recent changes from the event stream's buffer, newest first."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.records import mark_filtered
from raftreg.api.request_options import check_datacenter, parse_count
from raftreg.api.responses import local_rows_response
from raftreg.api.schema.event_stream import EventFilter, change_json, parse_filter, time_text
from raftreg.http.message import Request, Response
from raftreg.registry import Registry
from raftreg.state.changes import RESET, Change

_LIMIT: Final = 200
_LIMIT_MAX: Final = 1000
_COMMANDS_PER_BATCH: Final = 64


async def get_activity(context: ApiContext, request: Request) -> Response:
    """Return up to `limit` changes, selected by the filters of the event stream or by one exact `key`.

    Check updates that did not change the status are omitted. Unless `key` is given, only the last change of each key is
    listed, so that a busy key does not displace everything else.
    """
    query = request.query
    check_datacenter(context, query.get("dc"))
    key = query.get("key")
    event_filter = EventFilter(under=(key,)) if key else parse_filter(query)
    limit = min(parse_count(query, "limit", _LIMIT), _LIMIT_MAX)
    await context.registry.check_complete()
    rows: list[dict[str, Any]] = []
    listed_keys: set[str] = set()
    missing: set[object] = set()
    async for index, time_ms, change in _newest_first(context.registry, event_filter, missing):
        if len(rows) == limit:
            break
        kind, _action, *fields = change
        if kind == "key":
            changed_key, *_ = fields
            if (changed_key != key) if key else (changed_key in listed_keys):
                continue
            listed_keys.add(changed_key)
        row = change_json(change, with_value=False)
        if row["Kind"] != "check" or "Status" not in row or row["Status"] != row.get("Was"):
            rows.append(row | {"Index": index, "Time": time_text(time_ms)})
    return mark_filtered(context, local_rows_response(rows, pretty="pretty" in query), hidden=len(missing))


async def _newest_first(
    registry: Registry, event_filter: EventFilter, missing_permissions: set[object]
) -> AsyncIterator[tuple[int, int, Change]]:
    """Yield the index, time and content of the buffered changes that match the filter and that the token may read.

    Adds the permissions that the token lacks for the others to `missing_permissions`.
    """
    end = registry.state.index + 1
    while commands := registry.recent.before(end, _COMMANDS_PER_BATCH):
        for index, changes, _, time_ms in commands:
            matching = [one for one in changes if one != RESET and event_filter.wants(one)]
            visible, missing = registry.visible(matching)
            missing_permissions.update(missing)
            for change in reversed(visible):
                yield index, time_ms, change
        end = commands[-1][0]
        await asyncio.sleep(0)

"""/v1/raftreg/kv/rollouts: start, list, promote and abort staged rollouts."""

from base64 import b64encode
from typing import Any, Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.txn import OPERATIONS_MAX
from raftreg.api.request_options import parse_author, parse_options, read, write
from raftreg.api.responses import answer_response, json_response, rows_response
from raftreg.api.schema.decode import (
    BASE64,
    BOOL,
    DURATION,
    INT,
    STRING,
    STRINGS,
    ListOf,
    Object,
    decode_body,
)
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration
from raftreg.http.message import Request, Response
from raftreg.model.limits import VALUE_MAX, check_length
from raftreg.state.changes import fold
from raftreg.state.features.kv_rollouts import (
    KeyChange,
    Rollout,
    RolloutEnd,
    RolloutGet,
    RolloutList,
    RolloutStart,
)

_CHANGE: Final = Object("Change", {"Key": STRING, "Value": STRING, "Base64": BASE64, "Delete": BOOL})
_AUTHOR: Final = Object("Author", {"Who": STRING, "Why": STRING})
_ROLLOUT: Final = Object(
    "Rollout",
    {
        "Service": STRING,
        "Changes": ListOf(_CHANGE, "[]Change"),
        "Instances": STRINGS,
        "Percent": INT,
        "Steps": ListOf(INT, "[]int"),
        "Wait": DURATION,
        "Grace": DURATION,
        **_AUTHOR.fields,
    },
)


async def post_rollout(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/rollouts: start a rollout."""
    body = decode_body(request.body, _ROLLOUT)
    command = RolloutStart(_parse_rollout(context.clock.uuid(), body))
    written = await write(context, request, command, author=parse_author(request, body))
    return _written(context, str(written.value), written.index)


async def get_rollouts(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/rollouts: list rollouts, newest first, optionally those of a `service` or a `key`."""
    options = parse_options(context, request)
    service, key = fold(request.query.get("service")), request.query.get("key")
    answer = await read(context, options, RolloutList())
    rollouts = [
        rollout
        for rollout in answer.value
        if service in ("", fold(rollout.service))
        and (not key or any(one.key == key for one in rollout.changes))
    ]
    return rows_response(options, answer, lambda: map(_rollout_json, rollouts), variant=(service, key))


async def get_rollout(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/rollouts/ID: return one rollout, with its changes while it runs."""
    if not request.rest:
        return await get_rollouts(context, request)
    options = parse_options(context, request)
    answer = await read(context, options, RolloutGet(request.rest))
    rollout = answer.value
    if rollout is None:
        raise Refused(404, f'There is no rollout "{request.rest}"')
    more = {"Changes": list(map(_change_json, rollout.changes))} if rollout.status == "running" else {}
    return answer_response(options, answer, lambda: _rollout_json(rollout) | more)


async def post_promote(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/rollouts/ID/promote: write the new values for all readers."""
    return await _end(context, request, promote=True)


async def post_abort(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/rollouts/ID/abort: return the chosen instances to the old values."""
    return await _end(context, request, promote=False)


async def _end(context: ApiContext, request: Request, *, promote: bool) -> Response:
    author = parse_author(request, decode_body(request.body.strip() or b"{}", _AUTHOR))
    # A lagging node must know the values in order to validate them.
    if (await context.registry.whole.read(RolloutGet(request.rest))).value is None:
        raise Refused(404, f'There is no rollout "{request.rest}"')
    written = await write(context, request, RolloutEnd(request.rest, promote), author=author)
    return _written(context, request.rest, written.index)


def _written(context: ApiContext, rollout_id: str, index: int) -> Response:
    rollout = context.registry.state.kv_rollouts.rollouts.get(rollout_id)
    response = json_response({"ID": rollout_id} if rollout is None else _rollout_json(rollout))
    response.headers["X-Consul-Index"] = str(index)
    return response


def _parse_rollout(rollout_id: str, body: dict[str, Any]) -> Rollout:
    changes = tuple(map(_parse_change, body.get("Changes", ())))
    if not body.get("Service") or not changes:
        raise Refused(400, "A rollout needs a Service and at least one entry in Changes")
    if len(changes) > OPERATIONS_MAX:
        raise Refused(413, f"The rollout has too many changes ({len(changes)} > {OPERATIONS_MAX})")
    if len({change.key for change in changes}) < len(changes):
        raise Refused(400, "Invalid Changes: a key appears twice")
    if sum(bool(body.get(name)) for name in ("Instances", "Percent", "Steps")) != 1:
        raise Refused(400, "A rollout needs exactly one of Instances, Percent and Steps")
    steps = body.get("Steps") or []
    percents = steps or ([body["Percent"]] if body.get("Percent") else [])
    if percents != sorted(set(percents)) or not all(1 <= percent <= 100 for percent in percents):
        raise Refused(400, "Percent and Steps must be between 1 and 100, and Steps must increase")
    default = Rollout("", "", ())
    wait_s, grace_s = body.get("Wait", default.wait_s), body.get("Grace", default.grace_s)
    if min(wait_s, grace_s) < 0:
        raise Refused(400, "Wait and Grace must not be negative")
    instances, percent = tuple(sorted(set(body.get("Instances", ())))), percents[0] if percents else 0
    return Rollout(rollout_id, body["Service"], changes, instances, percent, tuple(steps), wait_s, grace_s)


def _parse_change(body: dict[str, Any]) -> KeyChange:
    if not body.get("Key") or ("Value" in body) + ("Base64" in body) + body.get("Delete", False) != 1:
        raise Refused(400, "Each change needs a Key and exactly one of Value, Base64 and Delete")
    check_length(body["Key"])
    value = body["Value"].encode() if "Value" in body else body.get("Base64")
    if value is not None and len(value) > VALUE_MAX:
        raise Refused(413, f'The value for the key "{body["Key"]}" is too large (limit: {VALUE_MAX} bytes)')
    return KeyChange(body["Key"], value)


def _change_json(change: KeyChange) -> dict[str, object]:
    if change.value is None:
        return {"Key": change.key, "Delete": True}
    return {"Key": change.key, "Base64": b64encode(change.value).decode("ascii")}


def _rollout_json(rollout: Rollout) -> dict[str, object]:
    return {
        "ID": rollout.id,
        "Service": rollout.service,
        "Status": rollout.status,
        "Reason": rollout.reason,
        "Instances": rollout.instances,
        "Percent": rollout.percent,
        "Steps": rollout.steps,
        "Keys": [change.key for change in rollout.changes],
        "Who": rollout.author.who,
        "Why": rollout.author.why,
        "Wait": format_duration(rollout.wait_s),
        "Grace": format_duration(rollout.grace_s),
        "CreateIndex": rollout.create_index,
        "ModifyIndex": rollout.modify_index,
    }

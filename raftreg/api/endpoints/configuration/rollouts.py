"""/v1/raftreg/kv/rollouts: start, list, promote and abort staged rollouts."""

from base64 import b64encode
from collections.abc import Iterable
from typing import Any, Final

from msgspec.structs import replace

from raftreg.api.callers import source_address
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.txn import OPERATIONS_MAX
from raftreg.api.registry_calls import parse_author, read, write
from raftreg.api.request_options import RequestOptions, check_datacenter, parse_options
from raftreg.api.responses import index_headers, json_response, local_rows_response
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
from raftreg.api.schema.event_stream import time_text
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration
from raftreg.http.large_json import Frame
from raftreg.http.message import Request, Response
from raftreg.model import KVEntry
from raftreg.model.limits import VALUE_MAX, check_length
from raftreg.registry import ReadResult
from raftreg.runtime.event_loop import paced
from raftreg.state import State
from raftreg.state.changes import fold
from raftreg.state.configuration.history_queries import InstanceValues
from raftreg.state.configuration.rollout_progress import (
    TARGETS_AT_ONCE,
    TargetProgress,
    progress_of,
    unfetched_keys,
)
from raftreg.state.configuration.rollout_targets import RolloutTarget
from raftreg.state.configuration.rollouts import (
    KeyChange,
    Rollout,
    RolloutEnd,
    RolloutGet,
    RolloutList,
    RolloutStart,
)
from raftreg.state.configuration.ruled_writes import KVRollback
from raftreg.state.tombstones import as_name
from raftreg.versions import ROLLOUT_EVIDENCE, level_required_text

_ADVICE_AFTER_S: Final = 10.0  # An instance that watches its keys has fetched them long before.
_FETCH_ADVICE: Final = (
    "If the program polls with `kv get --instance`, add `--fetch` there. "
    "If it reads /v1/kv, it never gets staged values, so start the rollout again with `--health-only`."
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
        "HealthOnly": BOOL,
        **_AUTHOR.fields,
    },
)


async def post_rollout(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/rollouts: start a rollout."""
    body = decode_body(request.body, _ROLLOUT)
    command = RolloutStart(_parse_rollout(context.clock.uuid(), body))
    registry = context.registry
    if command.rollout.steps and registry.state.level < ROLLOUT_EVIDENCE:
        await registry.try_catch_up()
        # A leader of the previous release would pass the steps without evidence.
        if registry.state.level < ROLLOUT_EVIDENCE:
            raise Refused(
                409, level_required_text("a rollout with Steps", ROLLOUT_EVIDENCE, registry.state.level)
            )
    written = await write(context, request, command, author=parse_author(request, body))
    return _write_response(context, str(written.value), written.index)


async def get_rollouts(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/rollouts: list rollouts, newest first, optionally those of a `service` or a `key`."""
    options = parse_options(context, request)
    service = fold(request.query.get("service"))
    key = request.query.get("key")
    result = await read(context, options, RolloutList())
    state = context.registry.state
    rows = []
    for rollout in result.value:
        if service in ("", fold(rollout.service)) and (
            not key or any(one.key == key for one in rollout.changes)
        ):
            rows.append(
                _rollout_json(rollout)
                | {"Waiting": _waiting(context, state, rollout, await _progress(state, rollout))}
            )
    response = local_rows_response(rows, pretty=options.pretty)
    response.headers.update(index_headers(options, result))
    return response


async def get_rollout(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/rollouts/ID: return one rollout with its instances, and with its changes while it runs."""
    if not request.rest:
        return await get_rollouts(context, request)
    options = parse_options(context, request)
    state = context.registry.state
    result = await read(context, options, RolloutGet(request.rest))
    rollout = result.value
    if rollout is None:
        raise Refused(404, f'There is no rollout "{request.rest}"')
    progress = await _progress(state, rollout)
    fields = _rollout_json(rollout) | {"Waiting": _waiting(context, state, rollout, progress)}
    if rollout.status == "running":
        fields["Changes"] = list(map(_change_json, rollout.changes))
        rows = (_target_json(rollout, one.target, one) for one in progress)
    else:
        rows = (_target_json(rollout, state.kv_rollouts.target(rollout, name)) for name in rollout.instances)
    response = local_rows_response(rows, frame=Frame("[]", fields, "Targets"), pretty=options.pretty)
    response.headers.update(index_headers(options, result))
    return response


async def _progress(state: State, rollout: Rollout) -> list[TargetProgress]:
    names = rollout.instances if rollout.status == "running" else ()
    return [progress_of(state, rollout, name) async for name in paced(names, TARGETS_AT_ONCE)]


def _waiting(context: ApiContext, state: State, rollout: Rollout, progress: list[TargetProgress]) -> str:
    """Return what a running rollout waits for."""
    if rollout.status != "running":
        return ""
    if state.level < ROLLOUT_EVIDENCE:
        return level_required_text("recording fetches", ROLLOUT_EVIDENCE, state.level)
    if not_ready := [one for one in progress if one.problem]:
        first = next((one for one in not_ready if one.health != "healthy"), not_ready[0])
        text = first.text
        if len(not_ready) > 1:
            text += f" ({len(not_ready)} of {len(progress)} are not ready)"
        lacks_only_fetch = first.health == "healthy" and not first.target.fetched
        step_began_s = (state.times.of(rollout.modify_index) or 0) / 1000
        if rollout.steps and lacks_only_fetch and context.clock.wall() - step_began_s >= _ADVICE_AFTER_S:
            text += f". {_FETCH_ADVICE}"
        return text
    if rollout.health_only:
        return (
            f"all instances must stay healthy for {format_duration(rollout.wait_s)}; fetches are not required"
        )
    if not rollout.steps:
        return "all instances have the new values and are healthy; promote or abort the rollout"
    return f"all instances have the new values, and must stay healthy for {format_duration(rollout.wait_s)}"


def _target_json(
    rollout: Rollout, target: RolloutTarget, progress: TargetProgress | None = None
) -> dict[str, object]:
    """`Version` is the ModifyIndex of the staged entries, once the instance has fetched them all."""
    has_fetched = not unfetched_keys(rollout, target) if progress is None else progress.has_fetched
    return {
        "Instance": target.name,
        "ID": target.id,
        "Address": target.place,
        "Version": rollout.create_index if has_fetched else None,
        "FetchedAt": time_text(target.time) if has_fetched else None,
        "Health": progress and progress.health,
        "Waiting": "" if progress is None else progress.problem,
    }


async def read_as_instance(
    context: ApiContext, request: Request
) -> tuple[RequestOptions, ReadResult[Iterable[KVEntry]]]:
    """Read the values for `?instance`. Unless the request has `?peek`, this counts as a fetch by that instance.

    With `?confirm`, the previous response counts instead, whose `index` the request has, without the `rejected` keys.
    """
    # The result depends on the client's address, and every read may be evidence.
    request.shared = None
    options = parse_options(context, request)
    registry = context.registry
    instance = request.query.get("instance")
    client = source_address(context, request)
    query = InstanceValues(request.rest, "recurse" in request.query, instance, client)
    counts = "peek" not in request.query
    confirms = "confirm" in request.query
    rejected = set(request.query.get_all("rejected"))

    def was_read(key: str) -> bool:
        return query.covers(key) and key not in rejected and registry.has_permission("key", "read", key)

    if counts and confirms and options.read.index:
        check_datacenter(context, request.query.get("dc"))
        await registry.fetches.report(instance, client, options.read.index, was_read)
    result = await read(context, options, query)
    result.repeat = None
    if counts and not confirms:
        await registry.fetches.report(instance, client, result.index, was_read)
    return options, result


def with_rollout_aborts(state: State, command: KVRollback, prefix: str) -> KVRollback:
    """Make the rollback of a prefix abort all rollouts below it, even those whose keys it leaves unchanged."""
    changed = {change.key for change in command.changes}
    keys = []
    for rollout in state.kv_rollouts.running():
        below = [one.key for one in rollout.changes if as_name(one.key).startswith(as_name(prefix))]
        if below and changed.isdisjoint(below):
            keys.append(below[0])
    return replace(command, overruled=tuple(keys) or None)


def check_rollout_aborts(state: State, command: KVRollback) -> None:
    if command.overruled and state.level < ROLLOUT_EVIDENCE:
        rollout_id = state.kv_rollouts.staged.get(as_name(command.overruled[0]))
        raise Refused(
            409, f"A rollout is running below the prefix. First run `raftreg kv rollout abort {rollout_id}`."
        )


def aborted_by(state: State, index: int) -> list[str]:
    """Return the IDs of the rollouts that the write at this index aborted."""
    rollouts = state.kv_rollouts.rollouts.values()
    return sorted(one.id for one in rollouts if (one.status, one.modify_index) == ("aborted", index))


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
    return _write_response(context, request.rest, written.index)


def _write_response(context: ApiContext, rollout_id: str, index: int) -> Response:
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
    wait_s = body.get("Wait", default.wait_s)
    grace_s = body.get("Grace", default.grace_s)
    if min(wait_s, grace_s) < 0:
        raise Refused(400, "Wait and Grace must not be negative")
    if body.get("HealthOnly") and not steps:
        raise Refused(400, "HealthOnly needs Steps")
    return Rollout(
        rollout_id,
        body["Service"],
        changes,
        instances=tuple(sorted(set(body.get("Instances", ())))),
        percent=percents[0] if percents else 0,
        steps=tuple(steps),
        wait_s=wait_s,
        grace_s=grace_s,
        health_only=body.get("HealthOnly") or None,
    )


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
        "HealthOnly": bool(rollout.health_only),
        "CreateIndex": rollout.create_index,
        "ModifyIndex": rollout.modify_index,
    }

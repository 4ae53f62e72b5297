"""/v1/raftreg/kv/rules and /validate: the rules for key prefixes, and a dry run of writes against them."""

import json
from typing import Any, Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.txn import OPERATIONS_MAX
from raftreg.api.registry_calls import parse_author, read, write
from raftreg.api.request_options import check_datacenter, parse_cas, parse_options
from raftreg.api.responses import json_response, rows_response, written_response
from raftreg.api.schema.decode import ANY, BASE64, BOOL, INT, STRING, ListOf, Object, decode_body
from raftreg.errors import Refused
from raftreg.formats.documents import FORMATS, InvalidDocument, check_schema_text
from raftreg.http.message import Request, Response
from raftreg.model.limits import VALUE_MAX, check_length
from raftreg.registry import Registry
from raftreg.registry.history_cleanup import trim_histories
from raftreg.registry.validation import Candidate, check_rule
from raftreg.runtime.event_loop import paced
from raftreg.state.configuration.rules import KeyRule, RuleDelete, RuleList, RuleSet
from raftreg.state.queries import KVList
from raftreg.state.tombstones import as_name

HISTORY_MAX: Final = 100
SCHEMA_BYTES_MAX: Final = 64 * 1024
FAILING_MAX: Final = 1000
_KEYS_AT_ONCE: Final = 500
_RULE: Final = Object("Rule", {"History": INT, "Format": STRING, "Schema": ANY})
_CHANGE: Final = Object("Change", {"Key": STRING, "Base64": BASE64, "Delete": BOOL})
_VALIDATE: Final = Object("Validate", {"Changes": ListOf(_CHANGE, "[]Change")})


async def get_rules(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/rules[/PREFIX]: list the rules, or those whose prefix begins with PREFIX."""
    options = parse_options(context, request)
    result = await read(context, options, RuleList())
    rules = [rule for rule in result.value if rule.prefix.startswith(request.rest)]
    return rows_response(options, result, lambda: map(_rule_json, rules), variant=request.rest)


async def put_rule(context: ApiContext, request: Request) -> Response:
    """PUT /v1/raftreg/kv/rules/PREFIX: store a rule, and list the existing values that violate it."""
    context.registry.require("operator", "write")
    check_length(request.rest)
    rule = _parse_rule(request.rest, decode_body(request.body.strip() or b"{}", _RULE))
    try:
        if rule.schema:
            check_schema_text(request.body.decode(errors="replace"))
    except InvalidDocument as error:
        raise Refused(400, f"Invalid Schema: {error}") from None
    await check_rule(rule)
    check_datacenter(context, request.query.get("dc"))
    # Versions that an interrupted request left hidden must not return with a longer history.
    await trim_histories(context.registry, rule.prefix)
    written = await write(
        context, request, RuleSet(rule, cas=parse_cas(request)), author=parse_author(request)
    )
    await trim_histories(context.registry, rule.prefix)
    failing = await _invalid_values(context.registry, rule) if rule.format else []
    response = json_response({"Failing": failing}, pretty="pretty" in request.query)
    response.headers["X-Consul-Index"] = str(written.index)
    return response


async def delete_rule(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/raftreg/kv/rules/PREFIX: remove a rule and its histories."""
    command = RuleDelete(request.rest, cas=parse_cas(request))
    return written_response(await write(context, request, command, author=parse_author(request)))


async def post_validate(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/validate: report for each key what a write would meet, without writing.

    Read permission is enough, so that the check of a pull request needs no token that can write.
    """
    check_datacenter(context, request.query.get("dc"))
    body: dict[str, Any] = decode_body(request.body, _VALIDATE)
    changes = body.get("Changes", [])
    registry = context.registry
    if len(changes) > OPERATIONS_MAX:
        raise Refused(413, f"The request has too many changes ({len(changes)} > {OPERATIONS_MAX})")
    for change in changes:
        if not change.get("Key") or ("Base64" in change) == change.get("Delete", False):
            raise Refused(400, "Each change needs a Key and exactly one of Base64 and Delete")
    await registry.whole.read(RuleList())  # First, so that the permissions are current.
    for change in changes:
        registry.require("key", "read", change["Key"])
    state = registry.state
    rows: list[dict[str, object]] = []
    candidates: list[Candidate] = []
    for place, change in enumerate(changes):
        key = change["Key"]
        value = change.get("Base64")
        rule = state.kv_rules.index.find(as_name(key))
        error = "" if value is None else _size_error(key, value)
        if not error and value is not None and rule is not None and rule.format:
            candidates.append((place, key, value, rule))
        rows.append(
            {
                "Key": key,
                "Error": error,
                "Writable": registry.has_permission("key", "write", key),
                "History": None if rule is None else rule.history,
                "Staged": as_name(key) in state.kv_rollouts.staged,
            }
        )
    for invalid in await registry.validator.errors(candidates):
        rows[invalid.index]["Error"] = invalid.what
    return json_response(rows, pretty="pretty" in request.query)


def _size_error(key: str, value: bytes) -> str:
    try:
        check_length(key)
    except Refused as refused:
        return refused.text
    if len(value) > VALUE_MAX:
        return f'The value for the key "{key}" is too large (limit: {VALUE_MAX} bytes)'
    return ""


def _parse_rule(prefix: str, body: dict[str, Any]) -> KeyRule:
    history = body.get("History", KeyRule("").history)
    schema = body.get("Schema")
    format_name: Any = body.get("Format") or ("" if schema is None else "json")
    if not 0 <= history <= HISTORY_MAX:
        raise Refused(400, f"Invalid History: it must be between 0 and {HISTORY_MAX}")
    if format_name not in ("", *FORMATS):
        raise Refused(400, f"Invalid Format: it must be one of {', '.join(FORMATS)}")
    if not isinstance(schema, dict | bool | None):
        raise Refused(400, "Invalid Schema: it must be a JSON object")
    text = "" if schema is None else json.dumps(schema, ensure_ascii=False, separators=(",", ":"))
    if len(text.encode()) > SCHEMA_BYTES_MAX:
        raise Refused(413, f"The Schema is too large (limit: {SCHEMA_BYTES_MAX} bytes)")
    return KeyRule(prefix, history, format_name, text)


async def _invalid_values(registry: Registry, rule: KeyRule) -> list[dict[str, str]]:
    """Validate the values that the rule applies to and the token may read, up to FAILING_MAX failures."""
    entries = (await registry.read(KVList(rule.prefix))).value
    rules = registry.state.kv_rules.index
    failing: list[dict[str, str]] = []
    batch: list[Candidate] = []

    async def check_batch() -> None:
        errors = await registry.validator.errors(batch)
        failing.extend({"Key": batch[error.index][1], "Error": error.what} for error in errors)
        batch.clear()

    async for entry in paced(entries, _KEYS_AT_ONCE):
        found = rules.find(as_name(entry.key))
        if found is not None and found.prefix == rule.prefix:
            batch.append((len(batch), entry.key, entry.value, rule))
        if len(batch) == _KEYS_AT_ONCE:
            await check_batch()
        if len(failing) >= FAILING_MAX:
            break
    await check_batch()
    return failing[:FAILING_MAX]


def _rule_json(rule: KeyRule) -> dict[str, object]:
    return {
        "Prefix": rule.prefix,
        "History": rule.history,
        "Format": rule.format,
        "Schema": json.loads(rule.schema) if rule.schema else None,
        "ModifyIndex": rule.modify_index,
    }

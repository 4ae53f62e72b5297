"""/v1/connect/intentions and /v1/agent/connect/authorize."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import wraps
from typing import Any, Final

from raftreg.access.authorizer import HIDDEN, VERDICT
from raftreg.api.context import ApiContext, Handler
from raftreg.api.endpoints import catalog
from raftreg.api.registry_calls import read, write
from raftreg.api.request_options import RequestOptions, check_datacenter, parse_cas, parse_options
from raftreg.api.responses import FOUND, index_headers, json_response, rows_response
from raftreg.api.schema.decode import STRING, Object, decode, decode_body
from raftreg.api.schema.event_stream import time_text
from raftreg.api.schema.intentions import (
    SELECTORS,
    Json,
    decode_record,
    reject_unsupported,
    rule_json,
    source_of,
    stored_mode,
)
from raftreg.errors import Denied, Refused
from raftreg.formats.json_text import DecodeError
from raftreg.http.large_json import LEFT_OUT, OBJECT, ROWS_MAX
from raftreg.http.message import Request, Response, text_response
from raftreg.mesh.authority import enabled
from raftreg.mesh.intentions import (
    IntentionRule,
    deciding_rule,
    id_prefix,
    intention_id,
    is_enforcing,
    rules_of,
)
from raftreg.mesh.names import WILDCARD, check_name, parse_spiffe_id
from raftreg.model import ConfigEntry
from raftreg.model.acl_rules import INTENTION
from raftreg.registry import ReadResult
from raftreg.runtime.event_loop import paced
from raftreg.state.changes import fold
from raftreg.state.check_and_set import check_cas
from raftreg.state.features.config_entries import (
    AUDIT,
    INTENTIONS,
    MODE,
    ConfigDelete,
    ConfigGet,
    ConfigSet,
    IntentionDelete,
    IntentionEntries,
    IntentionSet,
    find_source,
    sources_of,
)

REASON: Final = "X-Raftreg-Reason"
MODE_HEADER: Final = "X-Raftreg-Intention-Mode"  # sent only while the destination is not enforcing
_MODE_BODY: Final = Object("IntentionMode", {MODE: STRING})
_MODE_ATTEMPTS: Final = 10
_NO_MATCH: Final = "No intention matches, so the call is denied"
_NAMES_MAX: Final = 16  # of one request to `match`
_ID_LENGTH: Final = 36
_STEPS_AT_ONCE: Final = 100  # see `_in_order`
_AUTHORIZE: Final = Object(
    "ConnectAuthorizeRequest",
    dict.fromkeys(("Target", "ClientCertURI", "ClientCertSerial", "Namespace", "Partition"), STRING),
    strict=False,
)


def when_enabled(**handlers: Handler) -> dict[str, Handler]:
    """Return the handlers by method, each rejecting all requests until the mesh is enabled."""

    def guarded(handler: Handler) -> Handler:
        @wraps(handler)
        async def handle(context: ApiContext, request: Request) -> Response:
            await has_intentions(context)
            enabled(context.registry.state.mesh_ca.record)
            return await handler(context, request)

        return handle

    return {method: guarded(handler) for method, handler in handlers.items()}


async def has_intentions(context: ApiContext) -> bool:
    """Return whether the mesh is enabled, also if that has just happened through another node.

    Raises Refused (503) on a node that has not caught up since it started, and so cannot know.
    """
    registry = context.registry
    if registry.state.mesh_ca.record is None:
        await registry.try_catch_up()
        await registry.check_complete()
    return registry.state.mesh_ca.record is not None


def _parse_name(text: str, parameter: str) -> str:
    """Parse `[[PARTITION/]NAMESPACE/]NAME`."""
    if not text:
        raise Refused(500, f"required query parameter '{parameter}' not set")
    *scopes, name = text.split("/", 2)
    if set(scopes) - {"default"}:
        raise Refused(400, f"Invalid {parameter}: raftreg does not support namespaces, partitions or peers")
    return check_name(name, parameter, allow_wildcard=True)


def _parse_pair(request: Request) -> tuple[str, str]:
    query = request.query
    return _parse_name(query.get("source"), "source"), _parse_name(query.get("destination"), "destination")


def _in_order(entries: Iterable[ConfigEntry], sources: frozenset[str] | None = None) -> Iterator[object]:
    """Yield the rules by precedence, source and destination, and LEFT_OUT wherever the caller may pause."""
    groups: defaultdict[tuple[int, str], list[IntentionRule]] = defaultdict(list)
    for entry in entries:
        for count, rule in enumerate(rules_of(entry)):
            if sources is None or fold(rule.source) in sources:
                groups[-rule.precedence, rule.source].append(rule)
            if count % ROWS_MAX == 0:
                yield LEFT_OUT
    for key in sorted(groups):
        yield from groups[key]


async def get_list(context: ApiContext, request: Request) -> Response:
    options = parse_options(context, request)
    predicate = catalog.row_filter(context, options, SELECTORS)
    result = await read(context, options, IntentionEntries())

    def rows() -> Iterator[object]:
        for rule in _in_order(result.value):
            yield (
                catalog.filtered_row(predicate, rule_json(rule)) if isinstance(rule, IntentionRule) else rule
            )

    return rows_response(options, result, catalog.metered(predicate, rows))


async def get_match(context: ApiContext, request: Request) -> Response:
    """Return the intentions that apply to each `name`, as a source or as a destination."""
    options = parse_options(context, request)
    by = request.query.get("by")
    if by not in ("source", "destination"):
        raise Refused(500, "'by' parameter must be one of 'source' or 'destination'")
    names = {text: fold(_parse_name(text, "name")) for text in request.query.get_all("name") or [""]}
    if len(names) > _NAMES_MAX:
        raise Refused(400, f"Too many values of name (limit: {_NAMES_MAX}). Send several requests.")
    selected = frozenset((*names.values(), WILDCARD))
    _require_read(context, names.values())
    result = await read(context, options, IntentionEntries(() if by == "source" else tuple(sorted(selected))))
    # An empty list would hide that the token lost its permission while it waited.
    _require_read(context, names.values())
    matches: dict[str, list[Json]] = {text: [] for text in names}
    async for rule in paced(_in_order(result.value, selected if by == "source" else None), _STEPS_AT_ONCE):
        if isinstance(rule, IntentionRule):
            row = rule_json(rule)
            end = fold(rule.source if by == "source" else rule.destination)
            for text, name in names.items():
                if end in (name, WILDCARD):
                    matches[text].append(row)
    return rows_response(options, result, matches.items, frame=OBJECT, variant=(by, *names))


def _require_read(context: ApiContext, names: Iterable[str]) -> None:
    for name in names:
        context.registry.require(INTENTION, "read", name)


def _reason(rule: IntentionRule | None) -> str:
    return _NO_MATCH if rule is None else f"Matched intention: {rule}"


async def get_check(context: ApiContext, request: Request) -> Response:
    """Return whether a call is allowed. A header names the deciding rule, if the token may read it."""
    options = parse_options(context, request)
    registry = context.registry
    source, destination = _parse_pair(request)
    if request.query.get("source-type") not in ("", "consul"):
        raise Refused(400, "Invalid source-type: it must be consul")
    registry.require("service", "read", destination)
    result = await read(context, options, IntentionEntries((WILDCARD,)))
    registry.require("service", "read", destination)
    rule = deciding_rule(registry.state.config, source, destination)
    response = json_response({"Allowed": rule is not None and rule.allows}, pretty=options.pretty)
    response.headers.update(index_headers(options, result))
    if registry.has_permission(INTENTION, "read", destination):
        response.headers[REASON] = _reason(rule)
    return _with_mode(context, destination, response)


def _with_mode(context: ApiContext, destination: str, response: Response) -> Response:
    if not is_enforcing(context.registry.state.config, destination):
        response.headers[MODE_HEADER] = AUDIT
    return response


async def put_mode(context: ApiContext, request: Request) -> Response:
    """PUT /v1/raftreg/mesh/mode/NAME: set the mode of a destination, and keep its intentions with their IDs."""
    registry = context.registry
    check_datacenter(context, request.query.get("dc"))
    destination = check_name(request.rest)
    registry.require(INTENTION, "write", destination)
    mode = decode_body(request.body, _MODE_BODY).get(MODE)
    fields = stored_mode(destination, mode)
    cas = parse_cas(request)
    request.subject = str(mode)
    for _ in range(_MODE_ATTEMPTS):
        stored = (await registry.whole.read(ConfigGet(INTENTIONS, destination))).value
        check_cas(cas, stored)
        entry = stored or ConfigEntry(INTENTIONS, destination, {"Sources": []})
        body = {name: value for name, value in entry.body.items() if name != MODE} | fields
        command: ConfigSet | ConfigDelete
        if fields or sources_of(entry):
            command = ConfigSet(ConfigEntry(INTENTIONS, entry.name, body), cas=entry.modify_index)
        else:
            command = ConfigDelete(INTENTIONS, entry.name, cas=entry.modify_index)
        if body == entry.body or (await registry.write(command)).value:
            return json_response(True)
    raise Refused(409, f"Other requests keep changing the intentions of {destination}. Try again.")


def _rule_response(options: RequestOptions, result: ReadResult[Any], rule: IntentionRule | None) -> Response:
    if rule is None:
        response = text_response(404, "Intention not found")
    else:
        response = json_response(rule_json(rule), pretty=options.pretty)
    response.headers.update(index_headers(options, result))
    return response


async def get_exact(context: ApiContext, request: Request) -> Response:
    options = parse_options(context, request)
    source, destination = _parse_pair(request)
    result = await read(context, options, IntentionEntries((fold(destination),)))
    fields = find_source(result.value[0], source) if result.value else None
    if fields is None and not context.registry.has_permission(INTENTION, "read", source):
        _require_read(context, (destination,))
    return _rule_response(options, result, None if fields is None else IntentionRule(result.value[0], fields))


async def _find(
    context: ApiContext, request: Request, options: RequestOptions
) -> tuple[ReadResult[Any], IntentionRule | None]:
    """Look up the ID in the path. Raises Denied if the token may read neither end of that intention."""
    identifier = request.rest.lower()
    registry = context.registry
    if len(identifier) != _ID_LENGTH:
        raise Refused(400, "Bad request: failed intention lookup: index error: UUID must be 36 characters")
    check_datacenter(context, options.datacenter)
    result = await registry.whole.read(IntentionEntries(), options.read)
    async for entry in paced(result.value, 1000):
        if identifier.startswith(id_prefix(entry.name)):
            for rule in rules_of(entry):
                if rule.id == identifier:
                    if not any(
                        registry.has_permission(INTENTION, "read", end) for end in (rule.source, entry.name)
                    ):
                        raise Denied(f'{INTENTION}:read "{HIDDEN}"')
                    return result, rule
    return result, None


async def get_by_id(context: ApiContext, request: Request) -> Response:
    options = parse_options(context, request)
    return _rule_response(options, *await _find(context, request, options))


async def _existing(context: ApiContext, request: Request, verb: str) -> IntentionRule:
    _, rule = await _find(context, request, parse_options(context, request))
    if rule is None:
        raise Refused(500, f"Cannot {verb} non-existent intention: '{request.rest}'")
    return rule


async def _store(context: ApiContext, request: Request, command: IntentionSet) -> object:
    request.subject = f"{command.source['Name']}/{command.destination}/{command.source['Action']}"
    return (await write(context, request, command)).value


def _now(context: ApiContext) -> str | None:
    return time_text(int(context.clock.wall() * 1000))


async def post(context: ApiContext, request: Request) -> Response:
    record = decode_record(request.body)
    if record.get("ID"):
        raise Refused(500, "ID must be empty when creating a new intention")
    source = source_of(record)
    destination = record["DestinationName"]
    source["LegacyID"] = intention_id(destination, context.clock.token(8))
    source["LegacyCreateTime"] = source["LegacyUpdateTime"] = _now(context)
    return json_response({"ID": await _store(context, request, IntentionSet(destination, source))})


async def put_by_id(context: ApiContext, request: Request) -> Response:
    record = decode_record(request.body)
    source = source_of(record)
    rule = await _existing(context, request, "modify")
    if fold(record["DestinationName"]) != fold(rule.destination):
        raise Refused(500, "Cannot modify DestinationName for an intention once it exists.")
    if "LegacyID" in rule.fields:
        source |= {
            "LegacyID": rule.id,
            "LegacyMeta": record.get("Meta", {}),
            "LegacyUpdateTime": _now(context),
        }
    elif fold(source["Name"]) != fold(rule.source):
        raise Refused(
            400, "The ID of this intention depends on its SourceName. Create a new one, and delete this one."
        )
    await _store(
        context, request, IntentionSet(rule.destination, source, rule.source, cas=parse_cas(request))
    )
    return json_response({"ID": rule.id})


async def put_exact(context: ApiContext, request: Request) -> Response:
    """Create or replace an intention. As in Consul, the parameters override the names in the body."""
    source, destination = _parse_pair(request)
    record = decode_record(request.body) | {"SourceName": source, "DestinationName": destination}
    await _store(context, request, IntentionSet(destination, source_of(record), cas=parse_cas(request)))
    return _with_mode(context, destination, json_response(True))


async def _delete(context: ApiContext, request: Request, command: IntentionDelete) -> Response:
    request.subject = f"{command.source}/{command.destination}"
    response = json_response(True)
    if not (await write(context, request, command)).value:
        response.headers[FOUND] = "false"
    return response


async def delete_by_id(context: ApiContext, request: Request) -> Response:
    rule = await _existing(context, request, "delete")
    command = IntentionDelete(
        rule.destination, rule.source, rule.fields.get("LegacyID", ""), cas=parse_cas(request)
    )
    return await _delete(context, request, command)


async def delete_exact(context: ApiContext, request: Request) -> Response:
    source, destination = _parse_pair(request)
    return await _delete(context, request, IntentionDelete(destination, source, cas=parse_cas(request)))


async def post_authorize(context: ApiContext, request: Request) -> Response:
    """Decide a connection from this node's state, so that services keep working without a quorum."""
    try:
        body = decode(request.body, _AUTHORIZE)
    except DecodeError as error:
        raise Refused(400, f"Bad request: Request decode failed: {error}") from None
    reject_unsupported(body)
    if not body.get("Target"):
        raise Refused(400, "Bad request: Target service must be specified")
    target = check_name(str(body["Target"]), "Target")
    caller = parse_spiffe_id(str(body.get("ClientCertURI", "")))
    if caller is None:
        raise Refused(400, "Bad request: ClientCertURI not a valid Connect identifier")
    registry = context.registry
    request.subject = f"{caller.service}/{target}"
    # With ACLs, authentication has just done this.
    if not registry.is_guarded:
        await registry.try_catch_up()
    await registry.check_complete()
    registry.require("service", "write", target)
    if caller.trust_domain != enabled(registry.state.mesh_ca.record).trust_domain:
        return _decision("The caller belongs to another trust domain", is_allowed=False)
    rule = deciding_rule(registry.state.config, caller.service, target)
    reason = (
        _reason(rule) if registry.has_permission(INTENTION, "read", target) else "Decided by the intentions"
    )
    return _decision(reason, is_allowed=rule is not None and rule.allows)


def _decision(reason: str, *, is_allowed: bool) -> Response:
    """A denied call has the status 200, but the audit log must record it as denied."""
    if verdict := VERDICT.get():
        verdict.note((), hides=not is_allowed)
    return json_response({"Authorized": is_allowed, "Reason": reason})

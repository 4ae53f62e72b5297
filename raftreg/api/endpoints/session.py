"""/v1/session: sessions, which hold locks."""

from typing import Final, cast

from raftreg.agent.hosts import gather_host_checks, has_host_check
from raftreg.agent.registration import catch_up
from raftreg.api.callers import HttpCaller
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.records import find_check
from raftreg.api.endpoints.agent.remote_registrations import expects_local_agent
from raftreg.api.endpoints.agent.scope import is_from_member
from raftreg.api.endpoints.catalog import required
from raftreg.api.registry_calls import read, write
from raftreg.api.request_options import check_datacenter, parse_options
from raftreg.api.responses import json_response, result_response, rows_response, written_response
from raftreg.api.schema.catalog import CHECKS_MAX, Body
from raftreg.api.schema.decode import ANY, NAMESPACE, PARTITION, STRING, ListOf, Object, decode_body
from raftreg.api.schema.encode import session_json
from raftreg.duties.messages import RENEWAL_CALL
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration, parse_nanoseconds
from raftreg.formats.json_text import parse_json
from raftreg.http.message import Request, Response
from raftreg.model import SERF_HEALTH, Behavior, Session
from raftreg.state.commands import Ok, SessionCreate, SessionDestroy
from raftreg.state.host_checks import outlives_host
from raftreg.state.locks import lookup_error
from raftreg.state.queries import NodeSessions, SessionById, Sessions

TTL_S_MIN: Final = 10
TTL_S_MAX: Final = 24 * 3600
LOCK_DELAY_NS: Final = 15_000_000_000
# A smaller LockDelay is read as seconds, because no client means 15 nanoseconds.
_NANOSECONDS_MIN: Final = 1000
_NS: Final = 1_000_000_000
_INT64_MAX: Final = 2**63 - 1

# Not strict, because clients send fields that Consul ignores.
SESSION: Final = Object(
    "",
    {
        "Name": STRING,
        "Node": STRING,
        "LockDelay": ANY,
        "Behavior": STRING,
        "TTL": STRING,
        "Checks": ListOf(STRING, "[]types.CheckID", CHECKS_MAX),
        "NodeChecks": ListOf(STRING, length_max=CHECKS_MAX),
        "ServiceChecks": ListOf(
            Object("ServiceCheck", {"ID": STRING, "Namespace": NAMESPACE}, strict=False),
            "[]structs.ServiceCheck",
            CHECKS_MAX,
        ),
        "Namespace": NAMESPACE,
        "Partition": PARTITION,
    },
    strict=False,
    type_name="struct { LockDelay interface {}; *structs.Alias }",
)


async def create(context: ApiContext, request: Request) -> Response:
    """PUT /v1/session/create: create a session. The body and all its fields are optional."""
    body = decode_body(request.body, SESSION) if request.body else {}
    body |= _checks_with_null(request.body)
    lock_delay_ns = _lock_delay_ns(body.get("LockDelay"))
    check_datacenter(context, request.query.get("dc"))
    session = _session(context, body, lock_delay_ns)
    has_node = "Node" in body and not await _names_host_check(context, request, session)
    written = await _create(context, request, session, has_node=has_node)
    response = written_response(Ok(written.index, {"ID": written.value}))
    if (
        outlives_host(session)
        and expects_local_agent(context, request)
        and not is_from_member(context, request)
    ):
        text = "this session has no TTL and no check of its own, so it keeps its locks if its host dies: give it a TTL"
        context.hints.give(request, response, "no session TTL", text)
    return response


async def _names_host_check(context: ApiContext, request: Request, session: Session) -> bool:
    """Return whether a host names this node as its agent, and one of its own checks, which any member may store."""
    names = set(session.check_ids()) - {SERF_HEALTH}
    if not names or session.node.lower() != context.node_name.lower():
        return False
    await catch_up(context)
    return any(has_host_check(HttpCaller(context, request), name) for name in names)


async def _create(context: ApiContext, request: Request, session: Session, *, has_node: bool) -> Ok:
    """Create the session on the node that has its checks, retrying if they move concurrently."""
    before = None
    while True:
        placed = session if has_node else await _on_node_of_checks(context, request, session)
        try:
            return await write(context, request, SessionCreate(placed))
        except Refused:
            if placed in (session, before):
                raise
            before = placed


def _checks_with_null(body: bytes) -> Body:
    """Return the check lists that contain null in a valid body, decoded as Go would.

    A null list is empty. A null first element keeps the default check, serfHealth.
    """
    given = parse_json(body) if b"null" in body else None
    lists: Body = {}
    for key, value in given.items() if isinstance(given, dict) else ():
        name = SESSION.find(key)
        if name in ("Checks", "NodeChecks"):
            lists.pop(name, None)
            if value is None:
                lists[name] = []
            elif value and value[0] is None:
                lists[name] = [SERF_HEALTH, *(check_id or "" for check_id in value[1:])]
    return lists


async def _on_node_of_checks(context: ApiContext, request: Request, session: Session) -> Session:
    """Return the session, moved to the node that has its checks.

    If a check is missing, the session is unchanged and the state machine rejects it with Consul's error. Raises Refused
    (409) if the checks are on several nodes.
    """
    names = set(session.check_ids()) - {SERF_HEALTH}
    if names:
        await catch_up(context)
        named = (find_check(context, request, name) for name in sorted(names))
        await gather_host_checks(context, [check for check in named if check is not None])
    found = {name: find_check(context, request, name) for name in sorted(names)}
    checks = {name: check for name, check in found.items() if check is not None}
    nodes = sorted({check.node for check in checks.values()})
    if not checks or len(checks) < len(names):
        return session
    if len(nodes) > 1:
        is_readable = all(context.registry.may("node", "read", node) for node in nodes)
        where = " and ".join(nodes) if is_readable else "several nodes"
        text = f"a session's checks must be on one node, but these are on {where}"
        raise Refused(
            409, f"{text}: register their services again through one of them, or create a session for each"
        )
    return session.moved(nodes[0], {name: check.id for name, check in checks.items()})


async def destroy(context: ApiContext, request: Request) -> Response:
    """PUT /v1/session/destroy/ID: destroy a session. Succeeds if it does not exist."""
    try:
        session_id = _session_id(context, request)
    except Refused as refused:
        if refused.status == 500 and context.registry.is_guarded:  # Consul then looks for its node first.
            raise Refused(500, f"Session lookup failed: {refused.text}") from None
        raise
    return written_response(await write(context, request, SessionDestroy(session_id)))


async def renew(context: ApiContext, request: Request) -> Response:
    """PUT /v1/session/renew/ID: reset the TTL. The leader owns the timer, so this bypasses the Raft log."""
    session_id = _session_id(context, request)
    query = SessionById(session_id)
    session = context.registry.whole.local(query).value
    if session is None:  # another node may have created it a moment ago
        session = (await context.registry.whole.read(query)).value
    if session is None or not await context.registry.tell_leader(RENEWAL_CALL, session_id):
        raise Refused(404, f"Session id '{request.rest}' not found")
    return json_response([session_json(session)], pretty="pretty" in request.query)


async def get_info(context: ApiContext, request: Request) -> Response:
    """GET /v1/session/info/ID: return a list with the session, or an empty one."""
    options = parse_options(context, request)
    result = await read(context, options, SessionById(_session_id(context, request)))
    session = result.value
    return result_response(
        options, result, lambda: [] if session is None else [session_json(session)], effective=False
    )


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/session/list: return all sessions, by id."""
    options = parse_options(context, request)
    result = await read(context, options, Sessions())
    return rows_response(options, result, lambda: map(session_json, result.value), effective=False)


async def get_node(context: ApiContext, request: Request) -> Response:
    """GET /v1/session/node/NODE: return the sessions of a node, by id."""
    options = parse_options(context, request)
    result = await read(context, options, NodeSessions(required(request, "node name")))
    return rows_response(options, result, lambda: map(session_json, result.value), effective=False)


def _session_id(context: ApiContext, request: Request) -> str:
    """Return the id in the path. Raises Refused (400) without one, (500) for a malformed one or another datacenter."""
    if not request.rest:
        raise Refused(400, "Missing session")
    check_datacenter(context, request.query.get("dc"))
    error = lookup_error(request.rest)
    if error is not None:
        raise Refused(500, error)
    return request.rest.lower()


def _session(context: ApiContext, body: Body, lock_delay_ns: int) -> Session:
    """Build a session from a request body, always with a new ID. Raises Refused (500) if it is invalid.

    An empty `Checks` or `NodeChecks` list disables the default check.
    """
    if body.get("Node") == "":
        raise Refused(500, "Must provide Node")
    ttl = body.get("TTL", "")
    ttl_s = _ttl_s(ttl)
    behavior = body.get("Behavior") or "release"
    if behavior not in ("release", "delete"):
        raise Refused(500, f"Invalid Behavior setting '{behavior}'")
    checks = tuple(body["Checks"]) if "Checks" in body else None
    if checks == (SERF_HEALTH,):  # Consul cannot tell this from its own default, which NodeChecks overrides
        checks = None
    node_checks = tuple(body.get("NodeChecks", (SERF_HEALTH,)))
    services = body.get("ServiceChecks")
    return Session(
        id=context.clock.uuid(),
        node=body.get("Node", context.node_name),
        name=body.get("Name", ""),
        behavior=cast("Behavior", behavior),
        ttl=ttl,
        ttl_s=ttl_s,
        lock_delay_ns=lock_delay_ns,
        checks=checks if node_checks else None,
        node_checks=() if checks == () else node_checks,
        service_checks=None
        if services is None
        else tuple((service.get("ID", ""), service.get("Namespace", "")) for service in services),
    )


def _ttl_s(text: str) -> float:
    """Parse a TTL into seconds, or 0 if empty. Raises Refused (500) if it is invalid or out of range."""
    if not text:
        return 0.0
    try:
        ttl_ns = parse_nanoseconds(text)
    except ValueError as error:
        raise Refused(500, f"Session TTL '{text}' invalid: {error}") from None
    if ttl_ns and not TTL_S_MIN * _NS <= ttl_ns <= TTL_S_MAX * _NS:
        bounds = f"[{format_duration(TTL_S_MIN)}={format_duration(TTL_S_MAX)}]"
        raise Refused(500, f"Invalid Session TTL '{ttl_ns}', must be between {bounds}")
    return ttl_ns / _NS


def _lock_delay_ns(given: object) -> int:
    """Parse LockDelay into nanoseconds. Accepts a duration such as "15s", or a number of nanoseconds or seconds.

    Raises Refused (400) for an invalid duration or a number that exceeds 64 bits.
    """
    if given is None:
        return LOCK_DELAY_NS
    if isinstance(given, str):
        try:
            return _whole_delay_ns(parse_nanoseconds(given))
        except ValueError as error:
            raise Refused(400, f"Request decode failed: {error}") from None
    if isinstance(given, bool) or not isinstance(given, int | float):
        return 0  # as in Consul, for any other JSON type
    if abs(given) > _INT64_MAX:
        text = "json: cannot unmarshal number into Go struct field .LockDelay of type time.Duration"
        raise Refused(400, f"Request decode failed: {text}")
    return _whole_delay_ns(int(given))


def _whole_delay_ns(number: int) -> int:
    """Return nanoseconds, treating a number below _NANOSECONDS_MIN as seconds."""
    return max(number * _NS, -_INT64_MAX) if number < _NANOSECONDS_MIN else number

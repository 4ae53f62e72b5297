"""The ACL rules for each command, leader message, query and event. Anything that is not listed is denied."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, Literal

from msgspec.structs import replace

from raftreg.access import catalog_rules
from raftreg.access.authorizer import HIDDEN as HIDDEN
from raftreg.access.authorizer import Authorizer
from raftreg.duties.autopilot import HEALTH_CALL
from raftreg.duties.cluster_history import STATS_CALL, VIEW_CALL
from raftreg.duties.feature_levels import LEVEL_CALL
from raftreg.duties.messages import AGAIN_CALL, RENEWAL_CALL, TTL_CALL
from raftreg.duties.sessions import TIMES_CALL
from raftreg.duties.ttl_handover import HANDOVER_CALL
from raftreg.errors import Denied
from raftreg.model import (
    Check,
    ConfigEntry,
    Coordinate,
    Event,
    KVEntry,
    Node,
    PreparedQuery,
    Service,
    Session,
)
from raftreg.model.acl import AclToken
from raftreg.model.acl_rules import INTENTION, WRITE
from raftreg.model.instances import without_origin
from raftreg.state import State, queries
from raftreg.state.catalog import ServiceRow
from raftreg.state.changes import DELETE, FIELDS, Change
from raftreg.state.commands import (
    AbsenceSet,
    CheckUpdate,
    Deregister,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVSet,
    KVUnlock,
    LevelRaise,
    LockDelaysEnd,
    Move,
    Register,
    Rehome,
    RestoreAbandon,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    SessionCreate,
    SessionDestroy,
    SessionExpire,
    SessionsKeep,
    Transaction,
    TxnOperation,
)
from raftreg.state.compaction import Compact
from raftreg.state.configuration.history import HistoryEvict, HistoryPurge, HistoryTrim
from raftreg.state.configuration.history_queries import InstanceValues, KeyTimeline, KeyTimelines
from raftreg.state.configuration.rollouts import (
    Rollout,
    RolloutAdvance,
    RolloutEnd,
    RolloutFetch,
    RolloutGet,
    RolloutList,
    RolloutStart,
)
from raftreg.state.configuration.ruled_writes import KVRollback, RuledWrite
from raftreg.state.configuration.rules import Author, KeyRule, RuleDelete, RuleList, RuleSet
from raftreg.state.features import prepared_queries
from raftreg.state.features.acl import (
    AclBootstrap,
    AclGet,
    AclList,
    AclModeSet,
    AuthMethodDelete,
    AuthMethodPut,
    BindingRuleDelete,
    BindingRulePut,
    Login,
    PolicyDelete,
    PolicyPut,
    RoleDelete,
    RolePut,
    TokenDelete,
    TokenPut,
)
from raftreg.state.features.autopilot import AutopilotConfig, AutopilotSet
from raftreg.state.features.config_entries import (
    INTENTIONS,
    ConfigDelete,
    ConfigGet,
    ConfigList,
    ConfigSet,
    IntentionDelete,
    IntentionEntries,
    IntentionSet,
    sources_of,
)
from raftreg.state.features.coordinates import AllCoordinates, CoordinatesUpdate, NodeCoordinates
from raftreg.state.features.events import FireEvent, RecentEvents
from raftreg.state.features.mesh_ca import MeshCaGet, MeshCaSet
from raftreg.state.features.prepared_queries import QueryDelete, QueryPut
from raftreg.state.kv import Keys
from raftreg.state.ordered_table import end_of
from raftreg.state.queries import TransactionRead
from raftreg.state.scale_down import SilenceAccept
from raftreg.state.tombstones import as_name
from raftreg.structs import FrozenStruct

# --- Commands and leader messages
#
# Some permissions depend on stored records: updating a check needs write on its service. `LOOKS_UP` lists these
# commands, which are authorized only after a read barrier.

Rule = Callable[[Authorizer, State, Any], None]
# Kinds of configuration entries that belong to one service.
SERVICE_KINDS: Final = frozenset(
    {"service-defaults", "service-intentions", "service-resolver", "service-router", "service-splitter"}
)


def _deny_internal(authorizer: Authorizer, state: State, command: object) -> None:
    """Deny an internal command, which no client may send."""
    raise Denied("none: only nodes do this")


def _needs(resource: str, access: str, field: str = "") -> Rule:
    """Return a rule that requires a permission on the name in the command's `field`."""

    def rule(authorizer: Authorizer, state: State, command: object) -> None:
        authorizer.require(resource, access, getattr(command, field) if field else "")

    return rule


def _delete_tree(authorizer: Authorizer, state: State, command: KVDeleteTree) -> None:
    authorizer.require_tree(command.prefix)


def _update_check(authorizer: Authorizer, state: State, command: CheckUpdate) -> None:
    _beat(authorizer, state, [command.node, command.check_id])


def _beat(authorizer: Authorizer, state: State, payload: list[str]) -> None:
    """Require write on the check's service or node. The payload starts with node name and check ID."""
    node, check_id = payload[:2]
    host = state.catalog.host(node)
    check = None if host is None else host.checks.get(check_id)
    if check is None:
        authorizer.require("node", "write", node)
    else:
        catalog_rules.require_check(authorizer, check)


def _heartbeats(authorizer: Authorizer, state: State, payload: list[list[str]]) -> None:
    for one in payload:
        _beat(authorizer, state, one)


def _create_session(authorizer: Authorizer, state: State, command: SessionCreate) -> None:
    authorizer.require("session", "write", command.session.node)


def _destroy_session(authorizer: Authorizer, state: State, command: SessionDestroy) -> None:
    _renew(authorizer, state, command.session)


def _renew(authorizer: Authorizer, state: State, session_id: str) -> None:
    """Require write on the session's node. An unknown session needs no permission, since nothing changes."""
    session = state.sessions.get(session_id)
    if session is not None:
        authorizer.require_found("session", "write", session.node)


def _put_query(authorizer: Authorizer, state: State, command: QueryPut) -> None:
    if _is_named(command.query):
        authorizer.require("query", "write", command.query.name)
    _delete_query(authorizer, state, QueryDelete(command.query.id))


def _delete_query(authorizer: Authorizer, state: State, command: QueryDelete) -> None:
    query = state.prepared.queries.get(command.id)
    if query is not None and _is_named(query):
        authorizer.require_found("query", "write", query.name)


def _is_named(query: PreparedQuery) -> bool:
    """Return whether `query` rules apply. A query without a name is protected by its ID alone."""
    return bool(query.name or query.template.type)


def _config(authorizer: Authorizer, state: State, command: ConfigSet | ConfigDelete) -> None:
    """Require write on the entry's service and read on those it sends traffic to. Other kinds need `mesh`."""
    entry = command.entry if isinstance(command, ConfigSet) else command
    if entry.kind == INTENTIONS:
        authorizer.require(INTENTION, "write", entry.name)
        return
    if entry.kind not in SERVICE_KINDS:
        authorizer.require("mesh", "write")
        return
    authorizer.require("service", "write", entry.name)
    if isinstance(entry, ConfigEntry) and "service" not in authorizer.open:
        for name in dict.fromkeys(target.get("Service") for target in _targets(entry.body) if target):
            if name:
                authorizer.require("service", "read", name)


def _targets(body: Mapping[str, Any]) -> Iterator[Mapping[str, Any] | None]:
    """Yield the parts of a router, splitter or resolver that may name another service."""
    yield body.get("Redirect")
    yield from body.get("Splits") or ()
    for route in body.get("Routes") or ():
        yield route.get("Destination")
    for failover in (body.get("Failover") or {}).values():
        yield failover
        yield from failover.get("Targets") or ()


def _fire_event(authorizer: Authorizer, state: State, command: FireEvent) -> None:
    authorizer.require("event", "write", command.event.name)


def _update_coordinates(authorizer: Authorizer, state: State, command: CoordinatesUpdate) -> None:
    for coordinate in command.coordinates:
        authorizer.require("node", "write", coordinate.node)


def _roll_back(authorizer: Authorizer, state: State, command: KVRollback) -> None:
    for change in command.changes:
        authorizer.require_found("key", "write", change.key)
    for key in command.overruled or ():
        authorizer.require_found("key", "write", key)


def _change_rollout(authorizer: Authorizer, state: State, command: RolloutStart | RolloutEnd) -> None:
    """An unknown rollout needs no permission, since nothing changes."""
    rollout = (
        command.rollout if isinstance(command, RolloutStart) else state.kv_rollouts.rollouts.get(command.id)
    )
    if rollout is not None:
        authorizer.require_found("service", "read", rollout.service)
        for change in rollout.changes:
            authorizer.require_found("key", "write", change.key)


def transact(judge: Authorizer, state: State, command: Any) -> None:
    """Authorize each operation of a transaction. Raises Denied with the positions of all denied ones."""
    refused: dict[int, Denied] = {}
    made: catalog_rules.Registered = {}
    for number, operation in enumerate(command.operations):
        try:
            _authorize_operation(judge, state, operation, made)
        except Denied as denied:
            refused[number] = denied
    if refused:
        first = next(iter(refused.values()))
        raise Denied(first.missing, first.named, tuple(refused))


def _authorize_operation(
    authorizer: Authorizer, state: State, step: TxnOperation, made: catalog_rules.Registered
) -> None:
    """Authorize one operation. Reads are allowed here; their results are filtered later."""
    verb = step.verb
    if verb in ("get", "get-or-empty", "get-tree"):
        return
    if step.kv is not None:
        if verb == "delete-tree":
            authorizer.require_tree(step.kv.key)
        else:
            access = "read" if verb in ("check-index", "check-session") else "write"
            authorizer.require("key", access, step.kv.key)
    else:
        catalog_rules.operate(authorizer, state, step, made)


_ACL_WRITE: Final = _needs("acl", "write")
COMMANDS: Final[Mapping[type, Rule]] = {
    KVSet: _needs("key", "write", "key"),
    KVDelete: _needs("key", "write", "key"),
    KVDeleteTree: _delete_tree,
    KVLock: _needs("key", "write", "key"),
    KVUnlock: _needs("key", "write", "key"),
    Transaction: transact,
    Register: catalog_rules.register,
    Deregister: catalog_rules.deregister,
    CheckUpdate: _update_check,
    SessionCreate: _create_session,
    SessionDestroy: _destroy_session,
    QueryPut: _put_query,
    QueryDelete: _delete_query,
    ConfigSet: _config,
    ConfigDelete: _config,
    IntentionSet: _needs(INTENTION, "write", "destination"),
    IntentionDelete: _needs(INTENTION, "write", "destination"),
    FireEvent: _fire_event,
    CoordinatesUpdate: _update_coordinates,
    AutopilotSet: _needs("operator", "write"),
    MeshCaSet: _needs("operator", "write"),
    RuleSet: _needs("operator", "write"),
    RuleDelete: _needs("operator", "write"),
    HistoryPurge: _needs("operator", "write"),
    HistoryTrim: _needs("operator", "write"),
    HistoryEvict: _needs("operator", "write"),
    KVRollback: _roll_back,
    RolloutStart: _change_rollout,
    RolloutEnd: _change_rollout,
    RestoreBegin: _ACL_WRITE,
    RestoreChunk: _ACL_WRITE,
    RestoreCommit: _ACL_WRITE,
    TokenPut: _ACL_WRITE,
    TokenDelete: _ACL_WRITE,
    PolicyPut: _ACL_WRITE,
    PolicyDelete: _ACL_WRITE,
    RolePut: _ACL_WRITE,
    RoleDelete: _ACL_WRITE,
    AclModeSet: _ACL_WRITE,
    AuthMethodPut: _ACL_WRITE,
    AuthMethodDelete: _ACL_WRITE,
    BindingRulePut: _ACL_WRITE,
    BindingRuleDelete: _ACL_WRITE,
    AclBootstrap: _deny_internal,
    Login: _deny_internal,
    Rehome: _deny_internal,
    Move: _deny_internal,
    AbsenceSet: _deny_internal,
    RuledWrite: _deny_internal,
    RolloutAdvance: _deny_internal,
    RolloutFetch: _deny_internal,
    SessionsKeep: _deny_internal,
    SessionExpire: _deny_internal,
    LockDelaysEnd: _deny_internal,
    LevelRaise: _deny_internal,
    RestoreAbandon: _deny_internal,
    Compact: _deny_internal,
    SilenceAccept: _needs("operator", "write"),
}
LOOKS_UP: Final = frozenset(
    {Transaction, Register, Deregister, CheckUpdate, SessionDestroy, QueryPut, QueryDelete, RolloutEnd}
)
MESSAGES: Final[Mapping[str, Rule]] = {
    TTL_CALL: _beat,
    AGAIN_CALL: _heartbeats,
    RENEWAL_CALL: _renew,
    TIMES_CALL: _needs("operator", "read"),
    HEALTH_CALL: _needs("operator", "read"),
    VIEW_CALL: _needs("operator", "read"),
    STATS_CALL: _needs("operator", "write"),
    HANDOVER_CALL: _needs("operator", "write"),
    LEVEL_CALL: _needs("operator", "write"),
}


# --- Query results

# The shape of a result. rows: a sequence or mapping, filtered by element. outcome: a TxnOutcome with such rows. one: a
# single row or None. inside: an internal query that clients may not run.
Form = Literal["rows", "outcome", "one", "inside"]
Row = Callable[[Authorizer, Any], object]  # returns the row as the token may see it, or None


class ResultFilter(FrozenStruct, frozen=True):
    """Describes how to authorize a query and filter its result.

    `before` runs before the query and may raise Denied. `row` filters one row and checks only `resources`, so a token
    that may read all of those skips filtering. With `by_service`, the result is empty without read on the queried
    service. With `refuses`, hiding a single row is an error. `rows` extracts the rows if they are not simply the
    result's elements. `at_once` rows are filtered per event loop iteration, in a few milliseconds.

    If every read is allowed and `row` does not look at `Authorizer.rights`, it must return the row unchanged. Tokens
    that may read all names in a result get it without filtering (see `visibility`).
    """

    row: Row | None = None
    resources: frozenset[str] = frozenset()
    form: Form = "rows"
    before: Callable[[Authorizer, State, Any], None] | None = None
    by_service: bool = False
    refuses: bool = False
    rows: Callable[[Authorizer, Any], Iterable[Any]] | None = None
    at_once: int = 2000

    @property
    def has_secrets(self) -> bool:
        """Whether the result may hold the secrets of tokens."""
        return self.resources == _SECRETS


def _node(authorizer: Authorizer, node: Node) -> Node | None:
    return node if authorizer.may("node", "read", node.name) else None


def _service(authorizer: Authorizer, service: Service) -> Service | None:
    return service if authorizer.may("service", "read", service.name) else None


def _instance(authorizer: Authorizer, row: Any) -> object:
    """Filter a row that begins with a node and a service."""
    may = authorizer.may
    return row if may("node", "read", row[0].name) and may("service", "read", row[1].name) else None


def _instance_health(authorizer: Authorizer, row: Any) -> object:
    """Filter a (node, service, checks, ...) row. A host check on an unreadable member shows only its status."""
    if _instance(authorizer, row) is None:
        return None
    node, service, checks, *rest = row
    hidden = [one for one in checks if one.node != node.name and not authorizer.may("node", "read", one.node)]
    if not hidden:
        return row
    return (
        node,
        service,
        tuple(without_origin(one, node.name) if one in hidden else one for one in checks),
        *rest,
    )


def _check(authorizer: Authorizer, check: Check) -> Check | None:
    if not authorizer.may("node", "read", check.node):
        return None
    return check if not check.service_id or authorizer.may("service", "read", check.service_name) else None


def _on_second_element(row: Row) -> Row:
    """Return a filter that applies `row` to the second element of a pair."""
    return lambda authorizer, pair: None if row(authorizer, pair[1]) is None else pair


def _host(authorizer: Authorizer, found: tuple[Node, tuple[Service, ...]]) -> object:
    node, services = found
    if not authorizer.may("node", "read", node.name):
        return None
    return node, tuple(one for one in services if authorizer.may("service", "read", one.name))


def _tags(authorizer: Authorizer, pair: tuple[str, object]) -> object:
    return pair if authorizer.may("service", "read", pair[0]) else None


def _service_row(authorizer: Authorizer, row: ServiceRow) -> object:
    """Filter the instances of a service, and hide the service if none is left."""
    name, index, instances = row
    if not authorizer.may("service", "read", name):
        return None
    seen = tuple(one for one in instances if authorizer.may("node", "read", one[0].name))
    return (name, index, seen) if seen else None


def _lock(authorizer: Authorizer, row: queries.LockRow) -> object:
    entry, session, *_ = row
    return row if _key(authorizer, entry) and _session(authorizer, session) else None


def _key(authorizer: Authorizer, entry: KVEntry | KeyTimeline) -> object:
    return entry if authorizer.may("key", "read", entry.key) else None


def _key_name(authorizer: Authorizer, row: str | tuple[str, Iterable[str]]) -> str | None:
    """Show a key if the token may read it, and a folder if the token may read one of the keys in it."""
    if isinstance(row, str):
        return row if authorizer.may("key", "read", row) else None
    folder, keys = row
    return folder if any(authorizer.may("key", "read", key) for key in keys) else None


def _listing(authorizer: Authorizer, keys: Keys) -> Iterator[str | tuple[str, Iterable[str]]]:
    """Yield the keys of a listing, and each folder with the keys that decide whether it is visible.

    In sort order, the permission changes only where the range of a rule begins or ends. So it is enough to check the
    first key from each of these bounds on, however many keys the folder has.
    """
    bounds = None  # A listing without folders needs no rules, so that more tokens share it.
    for name in keys:
        if not keys.is_folder(name):
            yield name
            continue
        if bounds is None:
            bounds = _key_rule_bounds(authorizer)
        folder = as_name(name)
        end = end_of(folder)
        stop = len(bounds) if end is None else bisect_left(bounds, end)
        folder_bounds = bounds[bisect_left(bounds, folder) : stop]
        yield name, keys.firsts(folder, (folder, *folder_bounds))


def _key_rule_bounds(authorizer: Authorizer) -> list[bytes]:
    """Return the sorted keys at which the range of a rule begins or ends."""
    rules = [(as_name(name), is_prefix) for name, is_prefix in authorizer.rights.key_rules()]
    ends = (end_of(name) if is_prefix else name + b"\0" for name, is_prefix in rules)
    return sorted({*(name for name, _ in rules), *filter(None, ends)})


def _read_key(authorizer: Authorizer, state: State, query: queries.KVGet) -> None:
    authorizer.require("key", "read", query.key)


def _read_unless_recursive(
    authorizer: Authorizer, state: State, query: KeyTimelines | InstanceValues
) -> None:
    if not query.recurse:
        authorizer.require("key", "read", query.key)


def _sees_rule(authorizer: Authorizer, prefix: str) -> bool:
    return bool(authorizer.rights.level("operator", "")) or authorizer.may("key", "read", prefix)


def _key_rule(authorizer: Authorizer, rule: KeyRule) -> KeyRule | None:
    return rule if _sees_rule(authorizer, rule.prefix) else None


def _sees_rollout(authorizer: Authorizer, service: str, keys: Iterable[str]) -> bool:
    may = authorizer.may
    return may("service", "read", service) and all(may("key", "read", key) for key in keys)


def _rollout(authorizer: Authorizer, rollout: Rollout) -> Rollout | None:
    keys = (change.key for change in rollout.changes)
    return rollout if _sees_rollout(authorizer, rollout.service, keys) else None


def _session(authorizer: Authorizer, session: Session) -> Session | None:
    return session if authorizer.may("session", "read", session.node) else None


def _event(authorizer: Authorizer, event: Event) -> Event | None:
    return event if authorizer.may("event", "read", event.name) else None


def _sees_config(authorizer: Authorizer, kind: str, name: str) -> bool:
    is_public = kind not in SERVICE_KINDS and not kind.endswith("-gateway")
    return is_public or authorizer.may(INTENTION if kind == INTENTIONS else "service", "read", name)


def _sees_intention(authorizer: Authorizer, source: str, destination: str) -> bool:
    """As in Consul, read on either end is enough."""
    return bool(authorizer.rights.level(INTENTION, source)) or authorizer.may(INTENTION, "read", destination)


def _intentions(authorizer: Authorizer, entry: ConfigEntry) -> ConfigEntry | None:
    if authorizer.may(INTENTION, "read", entry.name):
        return entry
    if not authorizer.rights.level(INTENTION, "*"):
        return None
    sources = [source for source in sources_of(entry) if authorizer.rights.level(INTENTION, source["Name"])]
    return replace(entry, body={"Sources": sources}) if sources else None


def _filter_config(authorizer: Authorizer, entry: ConfigEntry) -> ConfigEntry | None:
    return entry if _sees_config(authorizer, entry.kind, entry.name) else None


def _coordinate(authorizer: Authorizer, coordinate: Coordinate) -> Coordinate | None:
    return coordinate if authorizer.may("node", "read", coordinate.node) else None


def _listed_query(authorizer: Authorizer, query: PreparedQuery) -> PreparedQuery | None:
    """Hide unnamed queries, which only their ID protects, from tokens without `acl:write`."""
    if authorizer.rights.level("acl", "") == WRITE:
        return _query_by_id(authorizer, query)
    return _query_by_id(authorizer, query) if query.name or query.template.type else None


def _query_by_id(authorizer: Authorizer, query: PreparedQuery) -> PreparedQuery | None:
    """Filter a prepared query, and hide its token from callers without `acl:write`."""
    if (query.name or query.template.type) and not authorizer.may("query", "read", query.name):
        return None
    is_hidden = query.token and authorizer.rights.level("acl", "") != WRITE
    return replace(query, token=HIDDEN) if is_hidden else query


def _record(authorizer: Authorizer, record: object) -> object:
    """Filter a record in the result of a transaction."""
    return _RECORD_FILTERS[type(record)](authorizer, record)


_RECORD_FILTERS: Final[Mapping[type, Row]] = {KVEntry: _key, Node: _node, Service: _service, Check: _check}


def _acl_record(authorizer: Authorizer, record: object) -> object:
    """Hide a token's secret from callers without `acl:write`."""
    if isinstance(record, AclToken) and authorizer.rights.level("acl", "") != WRITE:
        return replace(record, secret=HIDDEN)
    return record


def hide_secrets(value: object, own_secret: str) -> object:
    """Return a record, or a sequence of them, without the secret of any token but the caller's own."""
    match value:
        case AclToken() if value.secret != own_secret:
            return replace(value, secret=HIDDEN)
        case PreparedQuery() if value.token not in ("", own_secret):
            return replace(value, token=HIDDEN)
        case tuple() | list():
            return tuple(hide_secrets(record, own_secret) for record in value)
    return value


def _read_acl(authorizer: Authorizer, state: State, query: object) -> None:
    authorizer.require("acl", "read")


def _read_operator(authorizer: Authorizer, state: State, query: object) -> None:
    authorizer.require("operator", "read")


_INTERNAL: Final = ResultFilter(form="inside")
_NODE_AND_SERVICE: Final = frozenset({"node", "service"})
_NODES: Final = frozenset({"node"})
_KEYS: Final = frozenset({"key"})
_SESSIONS: Final = frozenset({"session"})
_TXN_RESOURCES: Final = frozenset({"key", "node", "service"})
_SECRETS: Final = frozenset({"never"})  # no token skips the filter for secrets

QUERIES: Final[Mapping[type, ResultFilter]] = {
    queries.KVGet: ResultFilter(before=_read_key),
    queries.KVList: ResultFilter(_key, _KEYS),
    queries.KVKeys: ResultFilter(_key_name, _KEYS, rows=_listing),
    KeyTimelines: ResultFilter(_key, _KEYS, before=_read_unless_recursive, at_once=250),
    InstanceValues: ResultFilter(_key, _KEYS, before=_read_unless_recursive),
    RuleList: ResultFilter(_key_rule, _KEYS),
    RolloutList: ResultFilter(_rollout, _KEYS | {"service"}, at_once=20),
    RolloutGet: ResultFilter(_rollout, _KEYS | {"service"}, "one", refuses=True),
    queries.Nodes: ResultFilter(_node, _NODES),
    queries.NodeServices: ResultFilter(_host, _NODE_AND_SERVICE, "one"),
    queries.ServiceTags: ResultFilter(_tags, frozenset({"service"})),
    queries.ServiceNodes: ResultFilter(_instance, _NODE_AND_SERVICE),
    queries.ServiceHealth: ResultFilter(_instance_health, _NODE_AND_SERVICE),
    queries.NodeChecks: ResultFilter(_on_second_element(_check), _NODE_AND_SERVICE),
    queries.ServiceChecks: ResultFilter(_on_second_element(_check), _NODE_AND_SERVICE),
    queries.StateChecks: ResultFilter(_on_second_element(_check), _NODE_AND_SERVICE),
    queries.AllChecks: ResultFilter(_check, _NODE_AND_SERVICE),
    queries.CheckById: ResultFilter(_check, _NODE_AND_SERVICE, "one"),
    queries.ServicesById: ResultFilter(_service, _NODE_AND_SERVICE),
    queries.ChecksById: ResultFilter(_check, _NODE_AND_SERVICE),
    queries.SessionById: ResultFilter(_session, _SESSIONS, "one"),
    queries.Sessions: ResultFilter(_session, _SESSIONS),
    queries.NodeSessions: ResultFilter(_session, _SESSIONS),
    queries.ChecksAfter: _INTERNAL,
    queries.ChecksSince: _INTERNAL,
    queries.HostInstances: _INTERNAL,
    queries.EveryHost: _INTERNAL,
    queries.LockDelays: _INTERNAL,
    queries.LockDelayOf: _INTERNAL,
    queries.InstanceById: ResultFilter(_on_second_element(_service), _NODE_AND_SERVICE, "one", refuses=True),
    queries.AllInstances: ResultFilter(_instance, _NODE_AND_SERVICE),
    queries.ServicesCalled: ResultFilter(_on_second_element(_service), _NODE_AND_SERVICE),
    queries.ChecksCalled: ResultFilter(_on_second_element(_check), _NODE_AND_SERVICE),
    queries.ConnectNodes: ResultFilter(_instance, _NODE_AND_SERVICE, by_service=True),
    queries.ConnectHealth: ResultFilter(_instance_health, _NODE_AND_SERVICE, by_service=True),
    queries.MeshedAt: _INTERNAL,
    queries.CatalogChange: ResultFilter(),
    queries.TrafficChange: ResultFilter(),
    queries.ServiceOverview: ResultFilter(_service_row, _NODE_AND_SERVICE),
    queries.ServiceReasons: ResultFilter(_instance_health, _NODE_AND_SERVICE),
    queries.HeldLocks: ResultFilter(_lock, _KEYS | _SESSIONS),
    RecentEvents: ResultFilter(_event, frozenset({"event"})),
    ConfigGet: ResultFilter(_filter_config, frozenset({"service", INTENTION}), "one", refuses=True),
    ConfigList: ResultFilter(_filter_config, frozenset({"service", INTENTION})),
    IntentionEntries: ResultFilter(_intentions, frozenset({INTENTION}), at_once=5),
    AllCoordinates: ResultFilter(_coordinate, _NODES),
    NodeCoordinates: ResultFilter(_coordinate, _NODES),
    AutopilotConfig: ResultFilter(before=_read_operator),
    queries.RestoreProgress: ResultFilter(
        before=lambda authorizer, state, query: authorizer.require("acl", "write")
    ),
    MeshCaGet: ResultFilter(),
    queries.Nothing: ResultFilter(),
    prepared_queries.PreparedQueries: ResultFilter(_listed_query, _SECRETS),
    prepared_queries.PreparedQueryById: ResultFilter(_query_by_id, _SECRETS, "one", refuses=True),
    prepared_queries.PreparedQueryFor: ResultFilter(_query_by_id, _SECRETS, "one", refuses=True),
    TransactionRead: ResultFilter(_record, _TXN_RESOURCES, "outcome", before=transact),
    AclList: ResultFilter(_acl_record, _SECRETS, before=_read_acl),
    AclGet: ResultFilter(_acl_record, _SECRETS, "one", before=_read_acl),
}


# --- The event stream, filtered by the same rules as query results


def visible_parts(judge: Authorizer, change: Change) -> Sequence[Change]:
    """Return what the token may see of a change. The fields are listed in `raftreg.state.changes.FIELDS`."""
    kind, _action = change[:2]
    if kind == "tree":
        return _filter_tree_delete(judge, change)
    return (change,) if _RULES[kind](judge, change) else ()


def _filter_tree_delete(authorizer: Authorizer, change: Change) -> Sequence[Change]:
    """Reduce a recursive deletion to the prefixes and keys that the token may read, and omit the count."""
    _, _, prefix, *rest = change
    author = [one for one in rest if type(one) is Author]
    if "key" in authorizer.open:
        return (change,)
    if authorizer.may("key", "read", prefix):
        return (("tree", DELETE, prefix, *author),)
    readable = authorizer.rights.readable_below(prefix)
    return [("tree" if is_prefix else "key", DELETE, name, *author) for name, is_prefix in readable]


def _sees_check(authorizer: Authorizer, node: str, service_id: str, service: str) -> bool:
    return authorizer.may("node", "read", node) and (
        not service_id or authorizer.may("service", "read", service)
    )


def _sees_instance(authorizer: Authorizer, node: str, service: str) -> bool:
    return authorizer.may("node", "read", node) and authorizer.may("service", "read", service)


def _sees_query(authorizer: Authorizer, name: str) -> bool:
    """Unnamed prepared queries are visible only with `acl:write`."""
    return authorizer.rights.level("acl", "") == WRITE or (
        bool(name) and authorizer.may("query", "read", name)
    )


def _reads(resource: str) -> Callable[[Authorizer, str], bool]:
    return lambda authorizer, name: authorizer.may(resource, "read", name)


def _event_rule(
    kind: str, decide: Callable[..., bool], *fields: str
) -> tuple[str, Callable[[Authorizer, Change], bool]]:
    """Declare that `decide` gets these fields of an event, by their names in `FIELDS`."""
    values = itemgetter(*(2 + FIELDS[kind].index(name) for name in fields))
    if len(fields) == 1:
        return kind, lambda authorizer, change: decide(authorizer, values(change))
    return kind, lambda authorizer, change: decide(authorizer, *values(change))


_RULES: Final = dict[str, Callable[[Authorizer, Change], bool]](
    (
        _event_rule("node", _reads("node"), "Node"),
        _event_rule("service", _sees_instance, "Node", "Service"),
        _event_rule("check", _sees_check, "Node", "ServiceID", "Service"),
        _event_rule("key", _reads("key"), "Key"),
        _event_rule("session", _reads("session"), "Node"),
        _event_rule("event", _reads("event"), "Name"),
        _event_rule("query", _sees_query, "Name"),
        _event_rule("config", _sees_config, "ConfigKind", "Name"),
        _event_rule("intention", _sees_intention, "Source", "Destination"),
        _event_rule("rule", _sees_rule, "Prefix"),
        _event_rule("rollout", _sees_rollout, "Service", "Keys"),
        ("reset", lambda authorizer, change: True),
    )
)

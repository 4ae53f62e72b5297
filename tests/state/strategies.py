"""Hypothesis strategies with few names in several spellings, so that commands collide."""

from collections.abc import Iterable
from dataclasses import replace

from hypothesis import strategies as st

from raftreg.model import (
    OWN_HOST,
    Autopilot,
    Check,
    ConfigEntry,
    Coordinate,
    Event,
    Node,
    PreparedQuery,
    Probe,
    Service,
    ServiceQuery,
    Session,
    Template,
    Weights,
)
from raftreg.model.acl import (
    BIND_TYPES,
    MODES,
    AclIdentity,
    AclPolicy,
    AclRole,
    AclToken,
    AuthMethod,
    BindingRule,
)
from raftreg.state import StateQuery, queries
from raftreg.state.commands import (
    AbsenceSet,
    CheckUpdate,
    Command,
    Deregister,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVOperand,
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
    WriteRequest,
)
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
from raftreg.state.features.config_entries import ConfigDelete, ConfigGet, ConfigList, ConfigSet
from raftreg.state.features.coordinates import AllCoordinates, CoordinatesUpdate, NodeCoordinates
from raftreg.state.features.events import FireEvent, RecentEvents
from raftreg.state.features.prepared_queries import QueryDelete, QueryPut
from raftreg.state.wire import encode_batch, encode_request
from raftreg.versions import INSTANCES

KEYS = ("a", "a/1", "a/2", "ab", "b/1", "ä", "\udcff", "")
PREFIXES = ("", "a", "a/", "b", "z", "\udcff")
NODES = ("n1", "N1", "n2", "n3")
NAMES = ("web", "Web", "db")
IDS = ("web", "s1")
CHECK_IDS = ("c1", "c2", "serfHealth")
STATUSES = ("passing", "warning", "critical")
SESSIONS = tuple(f"00000000-0000-0000-0000-00000000000{number}" for number in (1, 2, 3))

keys, nodes, names, ids = (st.sampled_from(values) for values in (KEYS, NODES, NAMES, IDS))
check_ids, statuses = st.sampled_from(CHECK_IDS), st.sampled_from(STATUSES)
casses = st.none() | st.integers(0, 30)

kv_commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        KVSet, keys, st.sampled_from((b"", b"x", b"\x00\xff")), st.sampled_from((0, 1, 2**64 - 1)), casses
    ),
    st.builds(KVDelete, keys, casses),
    st.builds(KVDeleteTree, st.sampled_from(PREFIXES)),
)

free_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)


free_maps = st.none() | st.dictionaries(st.text(max_size=5), free_values, max_size=3)
text_maps = st.none() | st.dictionaries(st.sampled_from(("k", "rack")), st.sampled_from(("1", "2")))
tags = st.sampled_from((None, (), ("x",), ("y", "x")))


def node_records(names: st.SearchStrategy[str]) -> st.SearchStrategy[Node]:
    """Nodes of these names, some with one of two ids."""
    return st.builds(
        Node,
        names,
        st.sampled_from(("", "", "id-1", "id-2")),
        st.sampled_from(("10.0.0.1", "10.0.0.2")),
        meta=text_maps,
    )


service_records = st.builds(
    Service,
    st.just(""),
    ids,
    names,
    tags,
    st.sampled_from(("", "10.1.1.1", "10.1.1.1", "10.1.1.2")),
    st.sampled_from((0, 80)),
    weights=st.builds(Weights, st.just(1), st.sampled_from((1, 2))),
    extra=st.sampled_from((None, None, {OWN_HOST: True})),
)
probes = st.none() | st.builds(Probe, st.just("ttl"), ttl_s=st.sampled_from((10.0, 15.0)))
check_records = st.builds(
    Check,
    st.just(""),
    check_ids,
    check_ids,
    statuses,
    output=st.sampled_from(("", "o")),
    service_id=st.sampled_from(("", "web", "web", "s1")),
    probe=probes,
)
registrations = st.builds(
    Register,
    nodes,
    st.one_of(st.none(), node_records(nodes), node_records(nodes)),
    st.one_of(st.none(), service_records, service_records),
    st.lists(check_records, max_size=2).map(tuple),
    st.booleans(),
    st.booleans(),
    st.sampled_from(((), ("c1",), CHECK_IDS)),
)
catalog_commands: st.SearchStrategy[Command] = st.one_of(
    registrations,
    registrations,
    st.builds(Deregister, nodes, st.none() | ids, st.none() | check_ids),
    st.builds(Deregister, nodes),
    st.builds(Deregister, nodes, ids, st.none(), check_ids, st.integers(1, 30)),
    st.builds(
        CheckUpdate, nodes, check_ids, statuses, st.sampled_from(("", "o")), st.none() | st.integers(1, 30)
    ),
    st.builds(Rehome, nodes, nodes),
    st.builds(Move, nodes, nodes, st.lists(ids, max_size=3).map(tuple), returns=st.booleans()),
    st.builds(AbsenceSet, nodes, st.booleans()),
    st.just(LevelRaise(INSTANCES)),
)
coordinates = st.builds(
    Coordinate,
    nodes,
    st.sampled_from(("", "s")),
    st.lists(st.floats(-1, 1), min_size=2, max_size=2).map(tuple),
    st.floats(0, 2),
    st.floats(0, 1),
    st.floats(0, 1),
)
MANAGEMENT = "00000000-0000-0000-0000-000000000001"
acl_ids = st.sampled_from(("i1", "i2"))
acl_identities = st.lists(
    st.builds(AclIdentity, st.sampled_from(("service", "node")), names, st.just(("dc1",))), max_size=1
).map(tuple)
acl_policies = st.lists(st.sampled_from(("i1", MANAGEMENT)), max_size=2).map(tuple)
acl_tokens = st.builds(
    AclToken,
    acl_ids,
    st.sampled_from(("s1", "s2")),
    names,
    acl_policies,
    st.sampled_from(((), ("i1",))),
    acl_identities,
)
login_tokens = st.builds(replace, acl_tokens, auth_method=acl_ids)
auth_methods = st.builds(
    AuthMethod, acl_ids, st.just("jwt"), names, config=free_maps.map(lambda value: value or {})
)
binding_rules = st.builds(BindingRule, acl_ids, acl_ids, st.sampled_from(BIND_TYPES), names)
acl_modes = st.sampled_from(MODES)
acl_commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(TokenPut, acl_tokens, st.booleans(), st.booleans()),
    st.builds(TokenDelete, acl_ids, st.booleans()),
    st.builds(PolicyPut, st.builds(AclPolicy, acl_ids, names), st.booleans()),
    st.builds(PolicyDelete, acl_ids),
    st.builds(RolePut, st.builds(AclRole, acl_ids, names, policies=acl_policies), st.booleans()),
    st.builds(RoleDelete, acl_ids),
    st.builds(AclModeSet, acl_modes, st.booleans()),
    st.builds(AclBootstrap, acl_tokens, st.integers(0, 9), acl_modes),
    st.builds(AuthMethodPut, auth_methods),
    st.builds(AuthMethodDelete, acl_ids),
    st.builds(BindingRulePut, binding_rules, st.booleans()),
    st.builds(BindingRuleDelete, acl_ids),
    st.builds(Login, login_tokens),
)
cluster_commands: st.SearchStrategy[Command] = st.one_of(
    acl_commands,
    st.builds(
        FireEvent, st.builds(Event, st.sampled_from(("e1", "e2")), names, st.sampled_from((b"", b"x")))
    ),
    st.builds(
        ConfigSet,
        st.builds(
            ConfigEntry,
            st.sampled_from(("service-defaults", "other")),
            names,
            free_maps.map(lambda value: value or {}),
        ),
        casses,
    ),
    st.builds(
        ConfigDelete, st.sampled_from(("service-defaults", "other")), names, st.none() | st.integers(0, 9)
    ),
    st.builds(CoordinatesUpdate, st.lists(coordinates, max_size=2).map(tuple)),
    st.builds(AutopilotSet, st.builds(Autopilot, st.booleans(), st.integers(0, 2**64 - 1)), casses),
)
restore_steps: st.SearchStrategy[Command] = st.one_of(
    st.builds(RestoreBegin, st.just("r"), st.integers(0, 9)),
    st.builds(RestoreChunk, st.just("r"), st.integers(0, 2), st.binary(max_size=5)),
    st.builds(RestoreCommit, st.just("r"), st.just("")),
    st.builds(RestoreAbandon, st.just("r")),
)
session_ids = st.sampled_from(SESSIONS)
session_records = st.builds(
    Session,
    session_ids,
    nodes,
    behavior=st.sampled_from(("release", "release", "delete")),
    lock_delay_ns=st.sampled_from((0, 0, 5, 2**62, -1)),
    checks=st.sampled_from((None, (), ("c1",), ("c1", "c2"))),
    node_checks=st.sampled_from(((), ("serfHealth",), ("c1",))),
    service_checks=st.sampled_from((None, (("c2", ""),))),
)
# Sessions need their node and checks, so most generated ones use a node that exists.
easy_sessions = st.builds(
    Session, session_ids, st.sampled_from(("n1", "N1")), lock_delay_ns=st.sampled_from((0, 5))
)
values = st.sampled_from((b"", b"x"))
session_commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(SessionCreate, session_records),
    st.builds(SessionCreate, easy_sessions),
    st.builds(SessionCreate, easy_sessions),
    st.builds(SessionDestroy, session_ids),
    st.builds(SessionsKeep),
    st.builds(SessionExpire, session_ids, st.integers(0, 12)),
    st.builds(KVLock, keys, values, st.sampled_from((0, 1)), session_ids),
    st.builds(KVLock, keys, values, st.just(0), session_ids),
    st.builds(KVUnlock, keys, values, st.sampled_from((0, 1)), session_ids),
    st.builds(LockDelaysEnd, st.lists(st.tuples(keys, st.integers(0, 20)), max_size=3).map(tuple)),
)
QUERY_IDS = ("q1", "q2")
QUERY_NAMES = ("", "find", "Find", "find-", "q1")
prepared_records = st.builds(
    PreparedQuery,
    st.sampled_from(QUERY_IDS),
    st.sampled_from(QUERY_NAMES),
    st.builds(ServiceQuery, names, st.booleans(), tags=tags, node_meta=text_maps, failover_datacenters=tags),
    st.sampled_from(("", "", *SESSIONS)),
    template=st.builds(Template, st.sampled_from(("", "", "name_prefix_match"))),
)
prepared_commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(QueryPut, prepared_records, st.booleans()),
    st.builds(QueryDelete, st.sampled_from(QUERY_IDS)),
)
operands = st.builds(
    KVOperand, keys, values, st.sampled_from((0, 1)), st.integers(0, 12), st.sampled_from(("", *SESSIONS))
)
verbs_of_keys = st.sampled_from(
    [
        "set",
        "set",
        "cas",
        "lock",
        "unlock",
        "get",
        "get-tree",
        "check-index",
        "check-session",
        "check-not-exists",
        "delete",
        "delete-cas",
        "delete-tree",
        "other",
    ]
)
verbs_of_records = st.sampled_from(("set", "set", "cas", "get", "delete", "delete-cas", "other"))
small_indexes = st.integers(0, 12)
operations = st.one_of(
    st.builds(TxnOperation, verbs_of_keys, operands),
    st.builds(TxnOperation, st.sampled_from(("set", "lock", "get-tree", "delete-tree")), operands),
    st.builds(
        TxnOperation,
        verbs_of_records,
        node=st.builds(
            Node,
            nodes,
            st.sampled_from(("", "id-1", "id-2")),
            st.just("10.0.0.3"),
            modify_index=small_indexes,
        ),
    ),
    st.builds(
        TxnOperation,
        verbs_of_records,
        service=st.builds(Service, nodes, ids, names, tags, modify_index=small_indexes),
    ),
    st.builds(
        TxnOperation,
        verbs_of_records,
        check=st.builds(
            Check,
            nodes,
            check_ids,
            check_ids,
            statuses,
            service_id=st.sampled_from(("", "", "web")),
            modify_index=small_indexes,
        ),
    ),
)
transaction_commands: st.SearchStrategy[Command] = st.builds(
    Transaction, st.lists(operations, max_size=4).map(tuple)
)

commands = (
    kv_commands
    | catalog_commands
    | cluster_commands
    | session_commands
    | prepared_commands
    | transaction_commands
)


def requests_of(commands: st.SearchStrategy[Command]) -> st.SearchStrategy[WriteRequest]:
    """Requests with so few IDs that some repeat."""
    return st.builds(
        WriteRequest, st.integers(0, 40).map(lambda number: b"id %d" % number), st.integers(0, 60), commands
    )


def entry(requests: Iterable[WriteRequest]) -> bytes:
    """One log entry."""
    return encode_batch([encode_request(request) for request in requests])


def all_queries() -> list[StateQuery[object]]:
    """Every query over these names."""
    asked: list[StateQuery[object]] = [queries.KVGet(key) for key in (*KEYS, "none")]
    asked += [queries.KVList(prefix) for prefix in PREFIXES]
    asked += [queries.KVKeys(prefix, "/") for prefix in PREFIXES]
    asked += [
        queries.Nodes(),
        queries.AllChecks(),
        queries.ServiceTags(),
        queries.ServiceTags((("rack", "1"),)),
    ]
    asked += [queries.StateChecks(status) for status in ("any", *STATUSES)]
    for node in (*NODES, "none"):
        asked += [queries.NodeServices(node), queries.NodeChecks(node)]
        asked += [queries.CheckById(node, check_id) for check_id in CHECK_IDS]
    for name in (*NAMES, "none"):
        asked += [queries.ServiceNodes(name), queries.ServiceHealth(name), queries.ServiceChecks(name)]
    asked += [RecentEvents(), AutopilotConfig()]
    asked += [ConfigList(""), AllCoordinates()]
    asked += [ConfigGet("service-defaults", name) for name in NAMES]
    asked += [NodeCoordinates(node) for node in NODES]
    asked += [AclList("tokens"), AclList("policies"), AclList("roles")]
    asked += [AclGet("tokens", "i1"), AclGet("policies", "i1"), AclGet("roles", "none")]
    asked += [AclList("methods"), AclList("rules"), AclGet("methods", "i1"), AclGet("rules", "i1")]
    asked += [prepared_queries.PreparedQueries()]
    asked += [prepared_queries.PreparedQueryById(query_id) for query_id in QUERY_IDS]
    asked += [prepared_queries.PreparedQueryFor(name) for name in (*QUERY_NAMES, "find-x", "none")]
    asked += [queries.ServicesById(service_id) for service_id in IDS]
    asked += [queries.ChecksById(check_id) for check_id in CHECK_IDS]
    asked += [queries.ServicesCalled(name) for name in (*IDS, "web~10.1.1.1")]
    asked += [queries.ChecksCalled(name) for name in (*CHECK_IDS, "c1~10.1.1.2")]
    asked += [queries.SessionById(session_id) for session_id in (*SESSIONS, "none")]
    asked += [queries.Sessions(), queries.LockDelays(), queries.TrafficChange()]
    asked += [queries.LockDelayOf(key) for key in KEYS]
    asked += [queries.NodeSessions(node) for node in (*NODES, "none")]
    return asked

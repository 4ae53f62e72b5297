"""Every command and query is denied or empty with an unknown token or insufficient permissions."""

from typing import NamedTuple

import pytest

from raftreg.access.rules import COMMANDS, QUERIES
from raftreg.errors import Denied, Refused
from raftreg.model import ConfigEntry, Coordinate, Event, Node, PreparedQuery, ServiceQuery, Session
from raftreg.state import queries
from raftreg.state.commands import (
    CheckUpdate,
    Deregister,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVOperand,
    KVSet,
    KVUnlock,
    Register,
    SessionCreate,
    SessionDestroy,
    Transaction,
    TxnOperation,
)
from raftreg.state.configuration.history import HistoryEvict, HistoryPurge, HistoryTrim
from raftreg.state.configuration.history_queries import InstanceValues, KeyTimelines
from raftreg.state.configuration.rollouts import (
    KeyChange,
    Rollout,
    RolloutEnd,
    RolloutGet,
    RolloutList,
    RolloutStart,
)
from raftreg.state.configuration.ruled_writes import KVRollback
from raftreg.state.configuration.rules import RuleDelete, RuleList, RuleSet
from raftreg.state.features.acl import AclGet, AclList
from raftreg.state.features.autopilot import AutopilotConfig, AutopilotSet
from raftreg.state.features.config_entries import (
    ConfigDelete,
    ConfigGet,
    ConfigList,
    ConfigSet,
    IntentionDelete,
    IntentionEntries,
    IntentionSet,
)
from raftreg.state.features.coordinates import AllCoordinates, CoordinatesUpdate, NodeCoordinates
from raftreg.state.features.events import FireEvent, RecentEvents
from raftreg.state.features.mesh_ca import MeshCaGet, MeshCaSet
from raftreg.state.features.prepared_queries import (
    PreparedQueries,
    PreparedQueryById,
    PreparedQueryFor,
    QueryDelete,
    QueryPut,
)
from raftreg.state.queries import TransactionRead
from raftreg.state.scale_down import SilenceAccept
from tests.access.populated_node import furnish, grant, rule
from tests.access.test_tables import ADMIN, NOBODY, UNKNOWN
from tests.api.in_process import run
from tests.asynchronous import async_test


class Case(NamedTuple):
    """Arguments, where {session} and {query} stand for ids, and the rules, each of which is needed."""

    rules: tuple[str, ...]
    arguments: tuple[object, ...] = ()


def blank(kind):
    """A command or a query without contents."""
    return kind(*[None] * len(kind.__struct_fields__))


def read(kind, name):
    """A rule to read."""
    return rule(kind, name, "read")


N1, WEB = read("node", "n1"), read("service", "web")
KEY, HOST, HELD = rule("key", "a/b"), rule("node", "n1"), rule("session", "n1")
READS = TxnOperation("get", kv=KVOperand("a/b"))
WRITES = TxnOperation("set", kv=KVOperand("a/b"))
QUERY = PreparedQuery("x", "q", service=ServiceQuery("web"))
INTENTIONS = 'service "web" { policy = "read" intentions = "write" }'
WRITTEN = {
    KVSet: Case((KEY,), ("a/b", b"")),
    KVDelete: Case((KEY,), ("a/b",)),
    KVDeleteTree: Case((rule("key_prefix", "a/"),), ("a/",)),
    KVLock: Case((KEY,), ("a/b", b"", 0, "{session}")),
    KVUnlock: Case((KEY,), ("a/b", b"", 0, "{session}")),
    Transaction: Case((KEY,), ((WRITES,),)),
    Register: Case((rule("node", "n2"),), ("n2", Node("n2", "", "10.0.0.2"))),
    Deregister: Case((HOST,), ("n1",)),
    CheckUpdate: Case((HOST,), ("n1", "disk", "passing", "")),
    SessionCreate: Case((HELD,), (Session("x", "n1"),)),
    SessionDestroy: Case((HELD,), ("{session}",)),
    QueryPut: Case((rule("query", "q"),), (QUERY,)),
    QueryDelete: Case((rule("query", "q"),), ("{query}",)),
    ConfigSet: Case((rule("service", "web"),), (ConfigEntry("service-defaults", "web", {}),)),
    ConfigDelete: Case(('operator = "write"',), ("proxy-defaults", "global")),
    IntentionSet: Case((INTENTIONS,), ("web", {"Name": "api", "Action": "allow"})),
    IntentionDelete: Case((INTENTIONS,), ("web", "api")),
    FireEvent: Case((rule("event", "deploy"),), (Event("x", "deploy", b""),)),
    CoordinatesUpdate: Case((HOST,), ((Coordinate("n1", "", (), 0.0, 0.0, 0.0),),)),
    AutopilotSet: Case(('operator = "write"',)),
    MeshCaSet: Case(('operator = "write"',), (None, 0)),
    RuleSet: Case(('operator = "write"',)),
    RuleDelete: Case(('operator = "write"',)),
    HistoryPurge: Case(('operator = "write"',)),
    HistoryTrim: Case(('operator = "write"',), ((),)),
    HistoryEvict: Case(('operator = "write"',), (0,)),
    SilenceAccept: Case(('operator = "write"',), ((), 0)),
    KVRollback: Case((KEY,), ((KeyChange("a/b", None),),)),
    RolloutStart: Case((KEY, WEB), (Rollout("x", "web", (KeyChange("a/b", None),)),)),
    RolloutEnd: Case((rule("key", "r/a"), WEB), ("rollout", True)),
}
ASKED = {
    RuleList: Case((read("key_prefix", "r/"),)),
    KeyTimelines: Case((read("key", "r/a"),), ("r/a", False)),
    InstanceValues: Case((read("key", "a/b"),), ("a/b", False, "web")),
    RolloutList: Case((read("key", "r/a"), WEB)),
    RolloutGet: Case((read("key", "r/a"), WEB), ("rollout",)),
    queries.KVGet: Case((read("key", "a/b"),), ("a/b",)),
    queries.KVList: Case((read("key", "a/b"),), ("a/b",)),
    queries.KVKeys: Case((read("key", "a/b"),), ("a/b",)),
    queries.Nodes: Case((N1,)),
    queries.NodeServices: Case((N1,), ("n1",)),
    queries.ServiceTags: Case((WEB,)),
    queries.ServiceNodes: Case((N1, WEB), ("web",)),
    queries.ServiceHealth: Case((N1, WEB), ("web",)),
    queries.NodeChecks: Case((N1,), ("n1",)),
    queries.ServiceChecks: Case((N1, WEB), ("web",)),
    queries.StateChecks: Case((N1,), ("any",)),
    queries.AllChecks: Case((N1,)),
    queries.CheckById: Case((N1,), ("n1", "disk")),
    queries.ServicesById: Case((WEB,), ("web",)),
    queries.ChecksById: Case((N1,), ("disk",)),
    queries.SessionById: Case((read("session", "n1"),), ("{session}",)),
    queries.Sessions: Case((read("session", "n1"),)),
    queries.NodeSessions: Case((read("session", "n1"),), ("n1",)),
    queries.InstanceById: Case((WEB,), ("n1", "web")),
    queries.AllInstances: Case((N1, WEB)),
    queries.ServicesCalled: Case((WEB,), ("web",)),
    queries.ChecksCalled: Case((N1,), ("disk",)),
    queries.ConnectNodes: Case((N1, WEB, read("service", "web-sidecar-proxy")), ("web",)),
    queries.ConnectHealth: Case((N1, WEB, read("service", "web-sidecar-proxy")), ("web",)),
    queries.CatalogChange: Case(()),
    queries.TrafficChange: Case(()),
    queries.ServiceOverview: Case((N1, WEB)),
    queries.ServiceReasons: Case((N1, WEB), ("web",)),
    queries.HeldLocks: Case((read("key", "a/lock"), read("session", "n1"))),
    RecentEvents: Case((read("event", "deploy"),)),
    ConfigGet: Case((WEB,), ("service-defaults", "web")),
    ConfigList: Case((WEB,), ("service-defaults",)),
    AllCoordinates: Case((N1,)),
    NodeCoordinates: Case((N1,), ("n1",)),
    IntentionEntries: Case((WEB,)),
    AutopilotConfig: Case(('operator = "read"',)),
    queries.RestoreProgress: Case(('acl = "write"',)),
    MeshCaGet: Case(()),
    queries.Nothing: Case(()),
    PreparedQueries: Case((read("query", "q"),)),
    PreparedQueryById: Case((read("query", "q"),), ("{query}",)),
    PreparedQueryFor: Case((read("query", "q"),), ("q",)),
    TransactionRead: Case((read("key", "a/b"),), ((READS,),)),
    AclList: Case(('acl = "read"',), ("tokens",)),
    AclGet: Case(('acl = "read"',), ("policies", "rules")),
}


def made(kind, arguments, ids):
    """The command or query."""
    return kind(*[one.format(**ids) if isinstance(one, str) else one for one in arguments])


async def less(node, rules):
    """Grant all but one of the rules, each in turn, and read instead of write."""
    for number, one in enumerate(rules):
        yield await grant(node, "".join(rules[:number] + rules[number + 1 :]))
        if "write" in one:
            yield await grant(node, "".join(rules).replace("write", "read"))


async def is_denied(registry, command):
    """Whether the token may not write the command."""
    try:
        await registry.authorize(command)
    except Denied:
        return True
    return False


@pytest.mark.parametrize("kind", COMMANDS, ids=lambda kind: kind.__name__)
@async_test(run)
async def test_each_command_requires_exactly_its_permission(node, *, kind):
    """Commands without a case need acl:write or are internal."""
    ids = await furnish(node)
    access = node.context.access
    case = WRITTEN.get(kind)
    command = blank(kind) if case is None else made(kind, case.arguments or (None,), ids)
    rules = ('acl = "write"',) if case is None else case.rules
    assert await is_denied(access.enter("", "10.0.0.1"), command)
    assert await is_denied(access.enter(NOBODY, ""), command)
    with pytest.raises(Refused):
        access.enter(UNKNOWN, "")
    async for registry in less(node, rules):
        assert await is_denied(registry, command)
    is_inside = COMMANDS[kind].__name__ == "_deny_internal"
    assert is_inside is await is_denied(await grant(node, "".join(rules)), command)
    assert is_inside is await is_denied(access.enter(ADMIN, ""), command)


async def shown(registry, query):
    """Return what the token sees, or "" if it is denied."""
    try:
        return str((await registry.read(query)).value)
    except Denied:
        return ""


@pytest.mark.parametrize("kind", QUERIES, ids=lambda kind: kind.__name__)
@async_test(run)
async def test_each_query_requires_exactly_its_permission(node, *, kind):
    """Queries without a case are internal."""
    ids = await furnish(node)
    access, case = node.context.access, ASKED.get(kind)
    if case is None:
        assert "inside" == QUERIES[kind].form, f"{kind.__name__} has no case: add it to ASKED"
        assert "" == await shown(access.enter(ADMIN, ""), blank(kind))
        return
    query = made(kind, case.arguments, ids)
    granted = await shown(await grant(node, "".join(case.rules)), query)
    assert granted not in ("", "()", "{}") or not case.rules
    refused = [
        await shown(access.enter("", "10.0.0.1"), query),
        await shown(access.enter(NOBODY, ""), query),
    ]
    refused += [await shown(registry, query) async for registry in less(node, case.rules)]
    assert (granted in refused) is (not case.rules), refused
    whole = await shown(node.registry, query)
    assert kind in (AclList, AclGet) or whole == await shown(access.enter(ADMIN, ""), query)

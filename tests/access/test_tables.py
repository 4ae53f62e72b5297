"""Every command, query, message and route has an authorization rule."""

import json
import pkgutil
from dataclasses import replace
from importlib import import_module

import pytest

import raftreg.state
from raftreg import duties
from raftreg.access import AclResolver
from raftreg.access.guard import CLOSED, SAFE
from raftreg.access.resolver import ACL_COMMANDS
from raftreg.access.rules import _RULES, COMMANDS, MESSAGES, QUERIES
from raftreg.api import create_handler
from raftreg.api.context import LookupContext
from raftreg.api.routes import NAMED, OPEN, REGISTRY, ROUTES
from raftreg.errors import Denied
from raftreg.model.acl import MANAGEMENT, AclPolicy, AclToken
from raftreg.model.acl_rules import NAMED as RESOURCES
from raftreg.model.acl_rules import PLAIN
from raftreg.state.changes import FIELDS
from raftreg.state.commands import COMMAND_TYPES, LevelRaise
from raftreg.state.feature import FEATURES
from raftreg.state.features.acl import AclModeSet, PolicyPut, TokenPut
from raftreg.state.queries import WithConfig
from raftreg.state.query_base import FeatureQuery
from raftreg.versions import LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test

UNKNOWN = "11111111-2222-3333-4444-555555555555"
NOBODY = "aaaaaaaa-2222-3333-4444-555555555555"
ADMIN = "bbbbbbbb-2222-3333-4444-555555555555"


def classes(package, *names):
    """All classes in the modules of a package that have these attributes."""
    modules = [
        import_module(f"{package.__name__}.{one.name}") for one in pkgutil.iter_modules(package.__path__)
    ]
    return {
        thing
        for module in modules
        for thing in vars(module).values()
        if isinstance(thing, type) and all(hasattr(thing, name) for name in names)
    }


def test_each_command_has_a_rule():
    assert {shape.kind for shape in COMMAND_TYPES.values()} == set(COMMANDS)


def test_startup_scans_the_log_for_every_acl_command():
    assert ACL_COMMANDS == {kind for kind in COMMANDS if kind.__module__ == "raftreg.state.features.acl"}


def test_each_query_has_a_rule():
    core = {one for one in classes(raftreg.state, "topics", "run") if one.__name__ != "StateQuery"}
    core |= set(classes(raftreg.state.configuration, "topics", "run"))
    of_features = {query for feature in FEATURES for query in feature.queries}
    assert of_features == set(FeatureQuery.__subclasses__())
    # WithConfig has the rule of the query that it wraps.
    assert (core - {FeatureQuery, WithConfig}) | of_features == set(QUERIES)


def test_each_kind_of_event_has_a_rule():
    """Deleted trees are filtered by a function of their own."""
    assert {*FIELDS, "reset"} == {*_RULES, "tree"}


def test_each_message_to_the_leader_has_a_rule():
    modules = [
        import_module(f"{duties.__name__}.{one.name}") for one in pkgutil.iter_modules(duties.__path__)
    ]
    kinds = {value for module in modules for name, value in vars(module).items() if name.endswith("_CALL")}
    assert kinds == set(MESSAGES)


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.path)
def test_each_route_names_a_rule(route):
    resource, _, access = route.guard.partition(":")
    assert route.guard in (OPEN, REGISTRY, NAMED) or (
        resource in (*RESOURCES, *PLAIN) and access in ("", "write")
    )


def test_handlers_that_run_on_other_datacenters_only_read():
    """The annotation makes mypy reject any member that a copy lacks."""
    for route in ROUTES:
        if route.path.startswith(("/v1/catalog/", "/v1/health/")) and route.filters:
            assert route.methods["GET"].__annotations__["context"] == LookupContext, route.path


async def close(node: Node) -> None:
    """Enable ACLs, with a management token and a token without permissions."""
    write = node.registry.write
    await write(LevelRaise(LEVEL_MAX))
    await write(TokenPut(AclToken("a" * 36, ADMIN, "admin", (MANAGEMENT,)), is_new=True))
    await write(PolicyPut(AclPolicy("p", "nothing"), is_new=True))
    await write(TokenPut(AclToken("b" * 36, NOBODY, "nobody", ("p",)), is_new=True))
    await write(AclModeSet("deny"))


@async_test(run)
async def test_each_public_member_of_the_registry_is_guarded_or_listed_as_safe(node: Node):
    """Override a new member in `GuardedRegistry`, add it to `SAFE` with a reason, or list it here as internal."""
    internal = {"begin_write", "commit_times", "on_leader_call", "on_topics", "stop", "tell_leader_if"}
    assert internal | {"flush_messages", "recheck_blocking_queries"} == CLOSED
    assert {name for name in vars(node.registry) if name[0] != "_"} <= SAFE
    await close(node)
    node.registry.added_later = "secret"
    view = AclResolver(node.registry, node.context.clock).enter(NOBODY, "")
    assert not hasattr(view, "added_later")
    for name in CLOSED:
        with pytest.raises(Denied):
            await getattr(view, name)()


def guarded(node: Node, **settings: object) -> None:
    """Give the node access control, as the server does."""
    node.context = replace(node.context, access=AclResolver(node.registry, node.context.clock), **settings)
    node.answer = create_handler(node.context)


@async_test(run)
async def test_management_token_sees_the_same_bytes_as_without_acls(node: Node):
    guarded(node)
    await node.put("/v1/kv/a/b", b"1")
    await node.put("/v1/agent/service/register", {"Name": "web", "Port": 1})
    paths = [
        "/v1/kv/a/b",
        "/v1/kv/?recurse",
        "/v1/kv/?keys",
        "/v1/catalog/nodes",
        "/v1/health/service/web",
    ]
    paths += ["/v1/catalog/services", "/v1/agent/services", "/v1/catalog/node/n1", "/v1/health/state/any"]
    open_ones = [(await node.get(path)).text for path in paths]
    await close(node)
    closed = [(await node.call("GET", path, None, {"X-Consul-Token": ADMIN})).text for path in paths]
    assert open_ones == closed
    assert all(json.loads(text) for text in closed)

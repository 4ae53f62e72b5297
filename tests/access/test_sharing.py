"""Tokens that see the same part of a result share its response, and each gets exactly what it would get alone."""

import asyncio
import json
import random
from collections import Counter
from contextlib import contextmanager

import pytest

from raftreg.access import guard, visibility
from raftreg.access.authorizer import Authorizer
from raftreg.api import responses
from raftreg.http.message import QueryString, Request
from raftreg.model.acl import AclPolicy
from raftreg.model.acl_rules import PermissionSet, merge, sorted_names, stored_rules
from raftreg.registry.read_cache import Encodings
from raftreg.runtime.event_loop import JobScheduler
from raftreg.state.commands import KVSet
from raftreg.state.features.acl import AclModeSet, PolicyPut, TokenDelete
from raftreg.state.queries import ServiceHealth
from tests.access.populated_node import rule, token_with
from tests.access.test_tables import ADMIN, close, guarded
from tests.api.in_process import run
from tests.asynchronous import async_test, until

NODES = ("h", "h1", "H10", "h2", "k1", "k2", "m")
SERVICES = ("web", "web2", "Wiki", "db", "db-eu", "api")
KEYS = ("a", "a/1", "a/2", "a/b/1", "A/1", "b/1", "b/é", "c")
NAMES = {"node": NODES, "service": SERVICES, "key": KEYS}
PATHS = (
    "/v1/health/service/web",
    "/v1/health/service/db?passing",
    "/v1/health/connect/web",
    "/v1/health/checks/web",
    "/v1/health/node/h1",
    "/v1/health/state/any",
    "/v1/catalog/nodes",
    "/v1/catalog/node/h1",
    "/v1/catalog/services",
    "/v1/catalog/service/web",
    "/v1/raftreg/services",
    "/v1/config/service-resolver",
    "/v1/config/service-resolver/db",
    "/v1/connect/intentions",
    "/v1/kv/?recurse",
    "/v1/kv/?keys",
    "/v1/kv/?keys&separator=/",
)


def random_rules(chance):
    """Return rules that often differ without changing what is visible."""
    text = ""
    for resource, names in NAMES.items():
        if chance.random() < 0.6:
            text += rule(f"{resource}_prefix", "", "read")
        choices = {(resource, name.lower() if resource != "key" else name) for name in (*names, "unused")}
        choices |= {(f"{resource}_prefix", name[:size]) for _, name in choices for size in (1, 2)}
        for kind, name in chance.sample(sorted(choices), chance.randrange(3)):
            text += rule(kind, name, chance.choice(("read", "write", "deny")))
    return text


async def admin(node, method, path, body=None):
    reply = await node.call(method, path, body, {"X-Consul-Token": ADMIN})
    assert 200 == reply.status, reply
    return reply


async def enable_acls_and_mesh(node):
    guarded(node)
    await close(node)
    await admin(node, "PUT", "/v1/connect/ca/configuration", {"Provider": "consul"})


async def register(node, host, name, port=80, status="passing"):
    service = {
        "Service": name,
        "Port": port,
        "Address": f"10.0.1.{NODES.index(host)}",
        "Connect": {"Native": port % 2 == 0},
    }
    check = {"CheckID": name, "Name": name, "ServiceID": name, "Status": status}
    body = {"Node": host, "Address": "10.0.0.1", "Service": service, "Check": check}
    await admin(node, "PUT", "/v1/catalog/register", body)


async def random_change(node, chance):
    host = chance.choice(NODES)
    name = chance.choice(SERVICES)
    draw = chance.random()
    if draw < 0.55:
        await register(node, host, name, chance.randrange(80, 90), chance.choice(("passing", "critical")))
    elif draw < 0.65:
        await admin(node, "PUT", "/v1/catalog/deregister", {"Node": host})
    elif draw < 0.8:
        await node.registry.write(KVSet(chance.choice(KEYS), b"%d" % chance.randrange(100)))
    elif draw < 0.9:
        subsets = {f"v{chance.randrange(3)}": {"OnlyPassing": True}}
        await admin(node, "PUT", "/v1/config", {"Kind": "service-resolver", "Name": name, "Subsets": subsets})
    else:
        sources = [{"Name": source, "Action": "allow"} for source in chance.sample(SERVICES, 2)]
        await admin(
            node, "PUT", "/v1/config", {"Kind": "service-intentions", "Name": name, "Sources": sources}
        )


async def random_tokens(node, chance, count):
    """Create tokens with policies, roles and identities. Return their records."""
    tokens = []
    for number in range(count):
        await node.registry.write(
            PolicyPut(AclPolicy(f"p{number}", f"p{number}", rules=random_rules(chance)), is_new=True)
        )
        grants = {"Policies": [{"Name": f"p{chance.choice((number, 0))}"}]}
        if chance.random() < 0.2:
            grants["ServiceIdentities"] = [{"ServiceName": chance.choice(SERVICES).lower()}]
        if chance.random() < 0.3:
            await admin(node, "PUT", "/v1/acl/role", {"Name": f"r{number}", **grants})
            grants = {"Roles": [{"Name": f"r{number}"}]}
        tokens.append((await admin(node, "PUT", "/v1/acl/token", grants)).json)
    return tokens


async def change_a_policy(node, chance, count):
    name = f"p{chance.randrange(count)}"
    await node.registry.write(PolicyPut(AclPolicy(name, name, rules=random_rules(chance)), is_new=False))


@contextmanager
def without_sharing():
    """Filter and encode each result for its token alone."""

    async def alone(rule, authorizer, result):
        own = Authorizer(authorizer.rights, authorizer.strict)
        value, is_filtered = await visibility.filter_rows(rule, own, result.value)
        return visibility.VisiblePart(value, Encodings(bool), is_filtered, tuple(map(str, own.lacks)))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(guard, "visible_part", alone)
        yield


async def fetch(node, target, secret):
    """Return the status, headers and body of a response, and the permissions that it counted as missing."""
    node.context.access.missing.clear()
    path, _, query = target.partition("?")
    response = await node.answer(
        Request("GET", path, path, QueryString.parse(query), {"X-Consul-Token": secret}, b"")
    )
    body = response.body
    if response.large is not None:
        body = b"".join(await response.large.complete(JobScheduler(), compressed=False))
    missing = {(row.accessor, row.needs) for row in node.context.access.missing.rows()}
    return response.status, response.headers, body, missing


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "mode"), [(1, "deny"), (2, "deny"), (3, "allow")])
def test_shared_responses_equal_those_computed_for_one_token(seed, mode):
    chance = random.Random(seed)

    async def scenario(node):
        await enable_acls_and_mesh(node)
        await node.registry.write(AclModeSet(mode))
        tokens = await random_tokens(node, chance, 14)
        filtered = Counter()
        for _ in range(4):
            for _ in range(20):
                await random_change(node, chance)
            await change_a_policy(node, chance, 14)
            chance.shuffle(tokens)
            for path in PATHS:
                for secret in ("", *(token["SecretID"] for token in tokens)):
                    shared = await fetch(node, path, secret)
                    with without_sharing():
                        assert await fetch(node, path, secret) == shared, path
                    filtered[responses.FILTERED in shared[1]] += 1
            revoked = tokens.pop()
            await node.registry.write(TokenDelete(revoked["AccessorID"]))
            for path in PATHS:
                status, _, body, _ = await fetch(node, path, revoked["SecretID"])
                assert (403, b"ACL not found") == (status, body), path
        assert min(filtered[True], filtered[False]) > 50

    run(scenario)


def test_unreadable_ranges_agree_with_each_name():
    chance = random.Random(1)

    def word():
        return "".join(chance.choices("aAb/é", k=chance.randrange(4)))

    for _ in range(300):
        resource = chance.choice(("key", "node"))
        kinds = (resource, f"{resource}_prefix")
        levels = {(chance.choice(kinds), word()): chance.choice(("read", "deny")) for _ in range(4)}
        text = "".join(rule(kind, name, level) for (kind, name), level in levels.items())
        permissions = PermissionSet(merge(stored_rules(text)), allows=chance.random() < 0.5)
        names = sorted_names(resource, {word() for _ in range(chance.randrange(40))})
        bounds = permissions.unreadable_ranges(resource, names)
        for position, name in enumerate(names):
            is_readable = sum(bound <= position for bound in bounds) % 2 == 0
            assert bool(permissions.level(resource, name)) == is_readable, (text, name)


@pytest.mark.parametrize("nodes", [("",), ("h", "k"), ("h",)], ids=["any node", "these nodes", "some nodes"])
@pytest.mark.parametrize("path", ["/v1/health/service/web", "/v1/catalog/nodes", "/v1/health/state/any"])
def test_different_policies_that_show_the_same_rows_share_one_body(path, nodes):
    async def scenario(node):
        guarded(node)
        await close(node)
        for host in ("h1", "h2", "k1"):
            await register(node, host, "web")
        common = rule("service", "web", "read") + "".join(rule("node_prefix", one, "read") for one in nodes)
        secrets = [
            await token_with(node, name, common + rule("node", name) + rule("service", name)) for name in "xy"
        ]
        first, second = [(await fetch(node, path, secret))[2] for secret in secrets]
        assert b"h2" in first
        assert first is second

    run(scenario)


@async_test(run)
async def test_intentions_that_are_visible_by_their_source_are_not_shared(node):
    """Both tokens may read no destination, so the names that the filter checks first do not tell them apart."""
    await enable_acls_and_mesh(node)
    sources = [{"Name": name, "Action": "allow"} for name in ("api", "web")]
    await admin(node, "PUT", "/v1/config", {"Kind": "service-intentions", "Name": "db", "Sources": sources})
    secrets = {name: await token_with(node, name, rule("service", name)) for name in ("api", "web")}
    for name, secret in secrets.items():
        _, _, body, _ = await fetch(node, "/v1/connect/intentions", secret)
        assert [name] == [row["SourceName"] for row in json.loads(body)]


@async_test(run)
async def test_token_that_is_revoked_while_a_result_is_filtered_gets_nothing(node):
    guarded(node)
    await close(node)
    await register(node, "h1", "web")
    secret = await token_with(node, "x", rule("service", "web") + rule("node", "h1"))
    encodings = (await node.registry.read(ServiceHealth("web"))).encodings
    encodings.keep(visibility._CACHE_KEY, parts := visibility._VisibleParts())
    async with parts._filtering:  # as while another token's request filters a long result
        waiting = asyncio.create_task(fetch(node, "/v1/health/service/web", secret))
        await until(lambda: bool(parts._filtering._waiters))
        await node.registry.write(TokenDelete("x"))
    status, _, body, _ = await waiting
    assert (403, b"ACL not found") == (status, body)

"""Tokens that see the same services share their xDS resources, and each gets exactly what it would get alone."""

import asyncio
import random
from collections import defaultdict

import pytest

from raftreg.errors import Refused
from raftreg.model.acl import AclPolicy
from raftreg.state.features.acl import PolicyPut, TokenDelete
from raftreg.xds import builds, cache, resources
from raftreg.xds.cache import Discovery
from raftreg.xds.encoding import JSON
from raftreg.xds.resources import ResourceRequest
from tests.access.populated_node import rule, token_with
from tests.access.test_sharing import (
    admin,
    change_a_policy,
    enable_acls_and_mesh,
    random_change,
    random_tokens,
    register,
    without_sharing,
)
from tests.api.in_process import run
from tests.asynchronous import async_test, until

pytestmark = pytest.mark.real_time

READS_WEB = rule("service", "web", "read") + rule("node_prefix", "h", "read")


def content(found):
    """Return all that clients and operators can get from the resources."""
    answers = {kind: found.answer(ResourceRequest(kind)) for kind in ("clusters", "endpoints", "routes")}
    return answers, dict(found.hosts), set(found.problems)


def record_builds(monkeypatch):
    """Return a list that gets the input of each build."""
    made = []

    def make(traffic, previous):
        made.append(traffic)
        return resources.make(traffic, previous)

    monkeypatch.setattr(builds, "make", make)
    return made


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "drain_s", "trust_domain"), [(1, 0, ""), (2, 1e6, ""), (3, 1e6, "example.consul")]
)
def test_shared_resources_equal_those_built_for_one_token(monkeypatch, seed, drain_s, trust_domain):
    monkeypatch.setattr(resources, "DRAIN_S", drain_s)
    chance = random.Random(seed)

    async def scenario(node):
        await enable_acls_and_mesh(node)
        tokens = await random_tokens(node, chance, 12)
        shared = node.context.discovery
        # Which subsets drain depends on earlier requests, so each set of permissions keeps a cache of its own.
        alone = defaultdict(lambda: Discovery(shared.choose))
        shared_count = 0
        for step in range(30):
            for _ in range(3):
                await random_change(node, chance)
            if step % 5 == 0:
                await change_a_policy(node, chance, 12)
            owners = {}
            for token in chance.sample(tokens, 9):
                registry = node.context.access.enter(token["SecretID"], "")
                found = await shared.current(registry, trust_domain)
                with without_sharing():
                    assert content(await alone[registry.rights].current(registry, trust_domain)) == content(
                        found
                    )
                shared_count += owners.setdefault(found, registry.rights) != registry.rights
        assert shared_count > 10
        revoked = node.context.access.enter(tokens[0]["SecretID"], "")
        await node.registry.write(TokenDelete(tokens[0]["AccessorID"]))
        with pytest.raises(Refused, match="ACL not found"):
            await shared.current(revoked, trust_domain)

    run(scenario)


async def sidecars(node, count):
    """Return the registries of tokens that have different rules and see only the service web."""
    await enable_acls_and_mesh(node)
    await register(node, "h1", "web")
    await register(node, "k1", "db")
    names = [f"app{number}" for number in range(count)]
    secrets = [await token_with(node, name, READS_WEB + rule("service", name)) for name in names]
    return [node.context.access.enter(secret, "") for secret in secrets]


@async_test(run)
async def test_followed_views_stay_cached_and_a_change_is_built_once(node, *, monkeypatch):
    monkeypatch.setattr(cache, "_UNUSED_VIEWS_MAX", 2)
    made = record_builds(monkeypatch)
    discovery = node.context.discovery
    registries = await sidecars(node, 8)
    request = ResourceRequest("endpoints")
    for registry in registries:  # A poll that has ended, as between two requests of Envoy.
        version, _ = (await discovery.current(registry)).answer(request)
        await discovery.wait(registry, request, version, 0.001)
    assert 8 == len(discovery._views)
    changes = [asyncio.Event() for _ in registries]
    for registry, changed in zip(registries, changes, strict=True):
        await discovery.follow(registry, JSON, changed)
    await register(node, "h2", "web", port=81)
    await until(lambda: all(changed.is_set() for changed in changes))
    assert 1 == len({await discovery.current(registry) for registry in registries})
    assert 2 == len(made)


@async_test(run)
async def test_views_that_nobody_follows_are_bounded(node, *, monkeypatch):
    monkeypatch.setattr(cache, "_UNUSED_VIEWS_MAX", 2)
    for registry in await sidecars(node, 5):
        await node.context.discovery.current(registry)
    assert 2 == len(node.context.discovery._views)


@async_test(run)
async def test_draining_subset_is_hidden_from_a_token_that_never_saw_it(node):
    (narrow,) = await sidecars(node, 1)
    wide = node.context.access.enter(await token_with(node, "wide", READS_WEB + rule("service", "old")), "")
    discovery = node.context.discovery
    await admin(node, "PUT", "/v1/config", {"Kind": "service-resolver", "Name": "old", "Subsets": {"v1": {}}})
    for registry in (wide, narrow):
        await discovery.current(registry)
    await admin(node, "DELETE", "/v1/config/service-resolver/old")
    assert "old/v1" in (await discovery.current(wide)).encoded["clusters"]
    assert {"web"} == set((await discovery.current(narrow)).encoded["clusters"])


@async_test(run)
async def test_token_that_gains_a_permission_during_a_build_does_not_pass_it_on(node):
    await sidecars(node, 0)
    first, second = [node.context.access.enter(await token_with(node, name, READS_WEB), "") for name in "xy"]
    discovery = node.context.discovery
    read_round = discovery._builder.round_after

    async def grant_meanwhile(number, registry):
        discovery._builder.round_after = read_round
        rules = rule("service_prefix", "") + rule("node_prefix", "")
        await node.registry.write(PolicyPut(AclPolicy("x", "x", rules=rules), is_new=False))
        return await read_round(number, registry)

    discovery._builder.round_after = grant_meanwhile
    assert "db" in (await discovery.current(first)).encoded["clusters"]
    assert {"web"} == set((await discovery.current(second)).encoded["clusters"])


@async_test(run)
async def test_permission_that_is_granted_and_revoked_during_a_build_is_not_passed_on(node):
    await sidecars(node, 0)
    first, second = [node.context.access.enter(await token_with(node, name, READS_WEB), "") for name in "xy"]
    discovery = node.context.discovery
    build = discovery._builder.build

    async def build_with_wider_policy(*args, **named):
        discovery._builder.build = build
        wider = rule("service_prefix", "") + rule("node_prefix", "")
        await node.registry.write(PolicyPut(AclPolicy("x", "x", rules=wider), is_new=False))
        built = await build(*args, **named)
        await node.registry.write(PolicyPut(AclPolicy("x", "x", rules=READS_WEB), is_new=False))
        return built

    discovery._builder.build = build_with_wider_policy
    assert {"web"} == set((await discovery.current(first)).encoded["clusters"])
    assert {"web"} == set((await discovery.current(second)).encoded["clusters"])


@async_test(run)
async def test_views_are_not_evicted_while_they_wait_for_their_first_build(node, *, monkeypatch):
    """An evicted view would miss the changes in other datacenters, and forget which subsets drain."""
    monkeypatch.setattr(cache, "_UNUSED_VIEWS_MAX", 2)
    discovery = node.context.discovery
    registries = await sidecars(node, 5)
    async with discovery._building:  # as when all sidecars reconnect to a restarted node
        streams = [asyncio.create_task(discovery.follow(one, JSON, asyncio.Event())) for one in registries]
        await asyncio.sleep(0.01)
    await asyncio.gather(*streams)
    assert 5 == sum(view.is_followed for view in discovery._views.values())

"""The certificates of services."""

import asyncio
from itertools import pairwise

import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftreg.clock import SystemClock
from raftreg.http.message import Request
from raftreg.mesh import leaves
from raftreg.mesh.authority import LEAF_TTL_S_MAX, LEAF_TTL_S_MIN, CaChange, changed_ca
from raftreg.state.features.acl import TokenDelete
from tests.access.populated_node import SECRET, furnish, grant, rule
from tests.api.in_process import run
from tests.asynchronous import async_test, until
from tests.mesh.harness import CONFIGURATION, LEAF, ROOTS, ROTATE, certificate, enable

NOW_S = 1_800_000_000
TTLS = st.integers(LEAF_TTL_S_MIN, LEAF_TTL_S_MAX)


def new_ca(ttl_s=3600):
    return changed_ca(None, CaChange(ttl_s), SystemClock(), NOW_S)


@pytest.mark.parametrize(
    ("name", "has_dns_name"),
    [("web", True), ("a-1", True), ("x" * 63, True)]
    + [(name, False) for name in ("Web", "a.b", "a_b", "-a", "x" * 64, "x" * 128, "consul", "127.0.0.1")],
)
@async_test(run)
async def test_names_of_a_leaf(node, *, name, has_dns_name):
    await enable(node)
    leaf, domain = (await node.get(LEAF + name)).json, (await node.get(ROOTS)).json["TrustDomain"]
    parsed = certificate(leaf["CertPEM"])
    names = [
        one.value for one in parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    ]
    assert leaf["ServiceURI"] == f"spiffe://{domain}/ns/default/dc/dc1/svc/{name}"
    assert names == [leaf["ServiceURI"], *[f"{name}.service.consul"] * has_dns_name]
    assert (len(parsed.subject), parsed.serial_number) == (0, int(leaf["SerialNumber"].replace(":", ""), 16))


@async_test(run)
async def test_an_invalid_name_gets_no_leaf(node):
    await enable(node)
    for name in ("", "%2A", "a%20b", "a/b", "a%2Fb", "web%00", "%FF", "x" * 129):
        reply = await node.get(LEAF + name)
        assert (reply.status, "Invalid service name" in reply.text) == (400, True), name


@async_test(run)
async def test_another_datacenter_does_not_get_the_local_certificates(node):
    await enable(node)
    for path in (f"{LEAF}web", "/v1/agent/connect/ca/roots"):
        assert (await node.get(f"{path}?dc=dc1")).status == 200
        reply = await node.get(f"{path}?dc=dc2")
        assert (reply.status, reply.text) == (500, "No path to datacenter")


def test_a_leaf_is_the_same_wherever_it_is_computed():
    ca = new_ca()
    first = leaves.leaf_at(ca, "dc1", "web", NOW_S)
    leaves._issue.cache_clear()
    assert leaves.leaf_at(ca, "dc1", "web", first.next_change_s - 0.001) == first
    others = [leaves.leaf_at(ca, "dc1", "web", first.next_change_s), leaves.leaf_at(ca, "dc1", "Web", NOW_S)]
    others.append(leaves.leaf_at(new_ca(), "dc1", "web", NOW_S))
    assert (
        len({one.key_pem for one in (first, *others)}) == len({one.serial for one in (first, *others)}) == 4
    )
    assert "KEY" not in repr(first)


def test_services_renew_at_different_times():
    ca = new_ca()
    assert len({leaves.leaf_at(ca, "dc1", f"s{number}", NOW_S).next_change_s for number in range(20)}) > 15


@given(TTLS, st.lists(st.tuples(st.integers(0, 10**6), st.none() | TTLS), max_size=5))
def test_a_new_leaf_has_a_higher_index_and_most_of_its_life_left(ttl_s, steps):
    ca, now_s = new_ca(ttl_s), NOW_S
    previous = leaves.leaf_at(ca, "dc1", "web", now_s)
    for passed_s, new_ttl_s in steps:
        now_s += passed_s
        if new_ttl_s is not None:
            ca = changed_ca(ca, CaChange(new_ttl_s), SystemClock(), now_s)
            ca = replace(ca, modify_index=ca.modify_index + 1)
        leaf = leaves.leaf_at(ca, "dc1", "web", now_s)
        assert leaf == previous or leaf.index > previous.index
        assert leaf.valid_after_s <= now_s - 300 < now_s < leaf.next_change_s
        assert leaf.valid_before_s - leaf.next_change_s >= ca.leaf_ttl_s * 2 / 3
        previous = leaf


async def start_waiting(node, headers=None):
    """Return the leaf of web, and a task that waits for the next one."""
    reply = await node.call("GET", f"{LEAF}web", headers=headers)
    target = f"{LEAF}web?stale&cached&index={reply.headers['X-Consul-Index']}"
    waiting = asyncio.create_task(node.call("GET", target, headers=headers))
    await until(lambda: len(node.registry._reader._watch) or waiting.done())
    return reply.json, waiting


def move_to_end_of_period(node, clock, remaining_s):
    leaf = leaves.leaf_at(node.registry.state.mesh_ca.record, "dc1", "web", clock.wall())
    clock.shift_s += leaf.next_change_s + 8 * 3600 - remaining_s - clock.wall()


@pytest.mark.parametrize("change", ["period", "rotation", "lifetime"])
@async_test(run)
async def test_a_blocking_query_returns_with_the_next_leaf(node, *, change):
    clock = await enable(node)
    move_to_end_of_period(node, clock, 0.3 if change == "period" else 3600)
    first, waiting = await start_waiting(node)
    if change == "rotation":
        await node.call("POST", ROTATE)
    elif change == "lifetime":
        await node.put(CONFIGURATION, {"Config": {"LeafCertTTL": "720h"}})
    second = await waiting
    assert second.json["PrivateKeyPEM"] != first["PrivateKeyPEM"]
    assert int(second.headers["X-Consul-Index"]) == second.json["ModifyIndex"] > first["ModifyIndex"]


@async_test(run)
async def test_a_blocking_query_without_a_change_times_out(node):
    move_to_end_of_period(node, await enable(node), 3600)
    first = (await node.get(f"{LEAF}web")).json
    for index in (first["ModifyIndex"], 2**63):
        assert (await node.get(f"{LEAF}web?index={index}&wait=10ms")).json == first


@pytest.mark.parametrize("is_deleted", [True, False])
@async_test(run)
async def test_a_blocking_query_ends_with_its_permission(node, *, is_deleted):
    await furnish(node)
    await grant(node, rule("service", "web"))
    _, waiting = await start_waiting(node, {"X-Consul-Token": SECRET})
    await (node.registry.write(TokenDelete("c" * 36)) if is_deleted else grant(node, ""))
    assert (await waiting).status == 403


class Connection:
    def __init__(self, peer, is_tls):
        self.info = {"peername": (peer, 1), "sockname": ("192.0.2.1", 2), "sslcontext": is_tls or None}

    def get_extra_info(self, name):
        return self.info[name]


@pytest.mark.parametrize(
    ("peer", "is_tls", "scheme", "status"),
    [
        ("127.0.0.1", False, None, 200),
        ("::1", False, None, 200),
        ("192.0.2.1", False, None, 200),
        ("192.0.2.7", True, None, 200),
        ("192.0.2.7", False, None, 403),
        ("192.0.2.7", False, "https", 403),
        ("127.0.0.1", False, "https", 200),
        ("127.0.0.1", False, "", 403),
        ("192.0.2.7", True, "http", 403),
    ],
)
@async_test(run)
async def test_a_key_never_crosses_the_network_in_plain_text(node, *, peer, is_tls, scheme, status):
    """`scheme` is what a proxy reports about its own client."""
    await enable(node)
    headers = {} if scheme is None else {"X-Forwarded-For": "192.0.2.9", "X-Forwarded-Proto": scheme}
    path = f"{LEAF}web"
    response = await node.answer(
        Request("GET", path, path, headers=headers, connection=Connection(peer, is_tls))
    )
    assert (response.status, b"HTTPS port" in response.body, response.repeat) == (status, status == 403, None)


@async_test(run)
async def test_many_new_leaves_are_signed_a_few_per_event_loop_iteration(node):
    await enable(node)
    replies = asyncio.gather(*(node.get(f"{LEAF}service-{number}") for number in range(100)))
    counts = []
    while not replies.done():
        counts.append(leaves._issue.cache_info().misses)
        await asyncio.sleep(0)
    assert {reply.status for reply in await replies} == {200}
    assert 0 < max(after - before for before, after in pairwise(counts)) <= 8

"""What xDS gives a client with an identity, and what it withholds."""

import asyncio
import json

import pytest
from grpclib.const import Status
from grpclib.exceptions import GRPCError

from raftreg.formats.addresses import Address
from raftreg.http.message import Request
from raftreg.state.commands import LevelRaise
from raftreg.state.features.acl import TokenDelete
from raftreg.versions import LEVEL_MAX
from raftreg.xds.diagnosis import diagnose
from raftreg.xds.envoy import TYPE_URLS
from tests.access.populated_node import SECRET, furnish, grant, rule
from tests.access.test_tables import ADMIN, close, guarded
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.e2e.cluster import free_ports
from tests.mesh.harness import LEAF, ROTATE, enable
from tests.mesh.test_leaves import Connection
from tests.xds.test_ads import serving, streaming

pytestmark = pytest.mark.real_time

WEB = {"service": "web", "inbound": "0.0.0.0:21000"}
REQUESTS = (("secrets", "leaf"), ("secrets", "roots"), ("routes", "inbound"), ("listeners",), ("clusters",))
READS_ALL = rule("service_prefix", "", "read") + rule("node_prefix", "", "read")


@pytest.fixture
def port():
    return Address("127.0.0.1", *free_ports(1))


@pytest.fixture(autouse=True)
def _prompt_rejections(monkeypatch):
    monkeypatch.setattr("raftreg.api.endpoints.xds_rest.REJECTION_DELAY_S", 0.0)


async def poll(node, kind, *names, metadata=WEB, token="", version=""):
    body = {"node": {"metadata": metadata}, "resource_names": names, "version_info": version}
    headers = {"X-Consul-Token": token, "x-envoy-expected-rq-timeout-ms": "15000"}
    return await node.call("POST", f"/v3/discovery:{kind}", body, headers)


async def stream_error(port, *names, token="", **metadata):
    async with streaming(port, {"x-consul-token": token} if token else None) as envoy:
        await envoy.ask(*names, **metadata)
        await envoy.next(names[0])


async def register(node, port, sidecar=None, **more):
    service = {"Name": "db", "ID": f"db{port}", "Address": "10.0.0.5", "Port": port, **more}
    if sidecar is not None:
        service["Connect"] = {"SidecarService": {"Check": {"TTL": "1h", "Status": "passing"}, **sidecar}}
    reply = await node.put("/v1/agent/service/register", service)
    assert 200 == reply.status, reply


async def configure(node, kind, **fields):
    return await node.put("/v1/config", {"Kind": f"service-{kind}", "Name": "db", **fields})


async def uses_tls(node, **options):
    """Return, for each port at which db is called, whether that is with TLS."""
    (found,) = (await poll(node, "endpoints", "db", **options)).json["resources"]
    return {
        one["endpoint"]["address"]["socket_address"]["port_value"]: "metadata" in one
        for place in found["endpoints"]
        for one in place["lb_endpoints"]
    }


@async_test(run)
async def test_a_token_that_may_not_write_the_service_gets_nothing_even_from_a_cache(node, *, port):
    await furnish(node)
    for rules, is_allowed in ((rule("service", "web"), True), (rule("service", "db"), False)):
        await grant(node, READS_ALL + rules)
        async with serving(node, port):
            for names in REQUESTS:
                assert 200 == (await poll(node, *names, token=ADMIN)).status
                assert (200 if is_allowed else 403) == (await poll(node, *names, token=SECRET)).status
                if not is_allowed:
                    with pytest.raises(GRPCError) as raised:
                        await stream_error(port, *names, token=SECRET, **WEB)
                    assert Status.PERMISSION_DENIED == raised.value.status
    for metadata in ({"service": "db"}, {}):
        assert "svc/api" not in (await poll(node, "routes", "inbound", metadata=metadata, token=SECRET)).text
    assert "svc/api" in (await poll(node, "routes", "inbound", token=ADMIN)).text
    assert 400 == (await poll(node, "secrets", "leaf", metadata={}, token=ADMIN)).status


@async_test(run)
async def test_a_later_request_cannot_change_the_identity_of_a_stream(node, *, port):
    await furnish(node)
    await grant(node, rule("service", "db"))
    async with serving(node, port), streaming(port, {"x-consul-token": SECRET}) as envoy:
        await envoy.ask("secrets", "roots", service="db")
        await envoy.next("secrets")
        await envoy.ask("secrets", "leaf", service="web")
        (secret,), _ = await envoy.next("secrets")
    own = await node.call("GET", f"{LEAF}db", headers={"X-Consul-Token": SECRET})
    assert own.json["CertPEM"].encode() in secret


@pytest.mark.parametrize("is_deleted", [False, True])
@async_test(run)
async def test_polls_and_streams_end_with_the_permission(node, *, port, is_deleted):
    await furnish(node)
    await grant(node, READS_ALL + rule("service", "web"))
    polls = []
    for names in REQUESTS:
        version = (await poll(node, *names, token=SECRET)).json["version_info"]
        polls.append(asyncio.create_task(poll(node, *names, token=SECRET, version=version)))

    async def follow():
        async with serving(node, port), streaming(port, {"x-consul-token": SECRET}) as envoy:
            await envoy.ask("secrets", "leaf", **WEB)
            await envoy.next("secrets")
            await (node.registry.write(TokenDelete("c" * 36)) if is_deleted else grant(node, READS_ALL))
            await envoy.next("secrets")

    with pytest.raises(GRPCError, match="PERMISSION_DENIED"):
        await follow()
    assert {403} == {reply.status for reply in await asyncio.gather(*polls)}


@async_test(run)
async def test_a_rotation_ends_the_polls_for_secrets(node):
    await enable(node)
    for name in ("leaf", "roots"):
        before = await poll(node, "secrets", name)
        assert "no-store" == before.headers["Cache-Control"]
        waiting = asyncio.create_task(poll(node, "secrets", name, version=before.json["version_info"]))
        await asyncio.sleep(0.01)
        assert 200 == (await node.call("POST", f"{ROTATE}?revoke")).status
        assert before.json["resources"] != (await waiting).json["resources"]


@pytest.mark.parametrize(
    ("peer", "is_tls", "headers", "status"),
    [
        ("192.0.2.7", False, {}, 403),
        ("192.0.2.7", True, {}, 200),
        ("127.0.0.1", False, {}, 200),
        ("127.0.0.1", False, {"X-Forwarded-For": "192.0.2.9"}, 403),
    ],
)
@async_test(run)
async def test_a_key_never_crosses_the_network_in_plain_text(node, *, peer, is_tls, headers, status):
    await enable(node)
    path, body = "/v3/discovery:secrets", json.dumps({"node": {"metadata": WEB}}).encode()
    request = Request("POST", path, path, headers=headers, body=body, connection=Connection(peer, is_tls))
    response = await node.answer(request)
    assert (status, status == 200) == (response.status, b"PRIVATE KEY" in response.body)


@async_test(run)
async def test_a_stream_in_plain_text_from_another_machine_gets_no_key(node, *, port, monkeypatch):
    await enable(node)
    monkeypatch.setattr("raftreg.xds.ads.is_private_channel", lambda *_: False)
    async with serving(node, port):
        with pytest.raises(GRPCError, match="HTTPS"):
            await stream_error(port, "secrets", "leaf", **WEB)


@async_test(run)
async def test_an_identity_gets_no_listener_while_the_mesh_is_disabled(node, *, port):
    async with serving(node, port):
        for names in REQUESTS:
            reply = await poll(node, *names)
            assert (409, True) == (reply.status, "raftreg mesh enable" in reply.text)
            with pytest.raises(GRPCError, match="raftreg mesh enable"):
                await stream_error(port, *names, **WEB)


@pytest.mark.parametrize(
    "metadata",
    [
        *({"service": name} for name in ("", "*", "a/b", "x" * 129, 7)),
        *(WEB | {"inbound": address} for address in ("host:80", "0.0.0.0:0", "0.0.0.0:70000", 7)),
        {"inbound": "0.0.0.0:21000"},
    ],
)
@async_test(run)
async def test_a_bad_identity_is_rejected(node, *, port, metadata):
    await enable(node)
    reply = await poll(node, "listeners", metadata=metadata)
    assert (400, True) == (reply.status, "node.metadata." in reply.text)
    async with serving(node, port):
        with pytest.raises(GRPCError, match="INVALID_ARGUMENT"):
            await stream_error(port, "listeners", **metadata)


@async_test(run)
async def test_the_mesh_changes_no_byte_for_a_sidecar_without_an_identity(node):
    await node.registry.write(LevelRaise(LEVEL_MAX))
    await register(node, 80, {"Port": 21000})
    await register(node, 81)
    await configure(node, "defaults")
    before = [(await poll(node, kind, metadata={})).text for kind in TYPE_URLS]
    await enable(node)
    await configure(node, "defaults", MutualTLSMode="strict")
    await configure(node, "intentions", Sources=[{"Name": "web", "Action": "allow"}])
    for kind, text in zip(TYPE_URLS, before, strict=True):
        assert text != (await poll(node, kind)).text
        assert text == (await poll(node, kind, metadata={})).text


@async_test(run)
async def test_all_identities_share_their_clusters(node):
    await enable(node)
    await register(node, 80, {"Port": 21000})
    texts = {(await poll(node, "clusters", metadata={"service": name})).text for name in ("web", "api")}
    assert (1, 1) == (len(texts), len(node.context.discovery._views))


@async_test(run)
async def test_a_sidecar_replaces_its_instance_and_never_falls_back_to_plain_text(node):
    await enable(node)
    await register(node, 80, {"Port": 21000})
    await register(node, 81)
    await register(node, 82, Connect={"Native": True})
    assert {21000: True, 81: False, 82: True} == await uses_tls(node)
    await node.put("/v1/agent/check/fail/service:db80-sidecar-proxy")
    assert {81: False, 82: True} == await uses_tls(node)
    assert 400 == (await configure(node, "defaults", MutualTLSMode="always")).status
    assert "Warning" not in (await configure(node, "defaults", MutualTLSMode="strict")).headers
    assert {82: True} == await uses_tls(node)


@async_test(run)
async def test_a_sidecar_that_the_caller_may_not_read_is_still_used(node):
    await enable(node)
    await register(node, 80, {"Port": 21000})
    guarded(node)
    await close(node)
    await grant(
        node, rule("service", "web") + rule("service", "db", "read") + rule("node_prefix", "", "read")
    )
    assert {21000: True} == await uses_tls(node, token=SECRET)


@async_test(run)
async def test_a_bad_sidecar_affects_only_its_instance_and_is_reported(node):
    await enable(node)
    await register(node, 80, {"Port": 21000})
    await register(node, 81, {"Port": 70_000})
    proxy = {"DestinationServiceName": "db", "DestinationServiceID": "gone"}
    await register(node, 21002, Name="db-proxy", Kind="connect-proxy", Proxy=proxy)
    assert {21000: True} == await uses_tls(node)
    skipped = (await diagnose(node.context.discovery, node.registry, "db"))["Skipped"]
    assert [
        "sidecar 'db81-sidecar-proxy' is skipped: port 70000 is not between 1 and 65535",
        "sidecar 'db21002' is skipped: its Proxy.DestinationServiceID names no instance on its host",
    ] == [one["Problem"] for one in skipped]


@async_test(run)
async def test_a_new_instance_is_never_in_the_catalog_without_its_sidecar(node):
    await enable(node)
    await register(node, 80, {"Port": 21000})
    (instance,) = (await node.call("GET", "/v1/catalog/service/db")).json
    (sidecar,) = (await node.call("GET", "/v1/catalog/connect/db")).json
    assert sidecar["CreateIndex"] < instance["CreateIndex"]
    assert {21000: True} == await uses_tls(node)


@pytest.mark.parametrize("token", ["", "unknown"])
@async_test(run)
async def test_the_rejection_of_a_long_poll_is_held(node, *, monkeypatch, token):
    await furnish(node)
    monkeypatch.setattr("raftreg.api.endpoints.xds_rest.REJECTION_DELAY_S", 3600.0)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(poll(node, "clusters", token=token), 0.1)
    single = await node.call(
        "POST", "/v3/discovery:clusters", {"node": {"metadata": WEB}}, {"X-Consul-Token": token}
    )
    assert 403 == single.status


@async_test(run)
async def test_a_poll_for_intentions_gives_up_on_a_frozen_node_within_seconds(node):
    await enable(node)
    _, inbound = (await poll(node, "listeners")).json["resources"]
    for chain in inbound["filter_chains"]:
        source = chain["filters"][0]["typed_config"]["rds"]["config_source"]
        assert "4s" == source["api_config_source"]["request_timeout"]


@async_test(run)
async def test_an_older_envoy_gets_no_listener_filter_that_it_lacks(node):
    await enable(node)
    _, inbound = (await poll(node, "listeners")).json["resources"]
    assert "listener_filters" not in inbound


@async_test(run)
async def test_listeners_are_not_replaced_at_once_during_an_upgrade(node, *, monkeypatch):
    await enable(node)
    monkeypatch.setattr("raftreg.api.endpoints.xds_rest.LEVEL_MAX", 1000)
    assert 200 == (await poll(node, "listeners")).status
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(poll(node, "listeners", version="of an older node"), 0.2)


@pytest.mark.parametrize("name", ["a-proxy", "z-proxy"])
@async_test(run)
async def test_a_sidecar_in_use_is_not_reported_as_skipped(node, *, name):
    await enable(node)
    await register(node, 80)
    proxy = {"DestinationServiceName": "db", "DestinationServiceID": "db80"}
    await register(node, 21000, Name=name, Kind="connect-proxy", Proxy=proxy)
    assert {21000: True} == await uses_tls(node)
    assert [] == (await diagnose(node.context.discovery, node.registry, "db"))["Skipped"]

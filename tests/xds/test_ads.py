"""The aggregated discovery stream (ADS), as Envoy and gRPC clients use it."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest
from envoy.config.route.v3 import route_pb2
from envoy.service.discovery.v3 import discovery_pb2
from google.protobuf import json_format
from grpclib.client import Channel
from grpclib.const import Cardinality, Status
from grpclib.exceptions import GRPCError

from raftreg.access import AclResolver
from raftreg.formats.addresses import Address
from raftreg.http import grpc_listener
from raftreg.state.commands import LevelRaise
from raftreg.state.features.acl import TokenDelete
from raftreg.versions import HOST_CHECKS
from raftreg.xds import ads
from raftreg.xds.ads import AdsServer
from raftreg.xds.envoy import ALL_TYPE_URLS, TYPE_URLS
from raftreg.xds.protobuf import WIRE, response
from raftreg.xds.resources import ResourceRequest, Traffic
from tests.access.populated_node import SECRET, furnish, grant, rule
from tests.api.in_process import Node, run
from tests.asynchronous import async_test
from tests.xds.fixtures import instance, made, resources, row

pytestmark = pytest.mark.real_time

METHOD = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"


class Envoy:
    """A client on one stream that acknowledges every response."""

    def __init__(self, stream):
        self._stream = stream

    async def ask(self, kind, *names, nonce="", error="", version="", **metadata):
        """Subscribe to resources or acknowledge them. `metadata` is the client's node metadata."""
        request = discovery_pb2.DiscoveryRequest(
            type_url=ALL_TYPE_URLS[kind], resource_names=names, response_nonce=nonce, version_info=version
        )
        if error:
            request.error_detail.message = error
        if metadata:
            request.node.metadata.update(metadata)
        await self._stream.send_message(request)

    async def next(self, kind):
        """The names in the next response, which must be of that kind, and its nonce."""
        async with asyncio.timeout(5):
            response = await self._stream.recv_message()
        assert ALL_TYPE_URLS[kind] == response.type_url
        return [one.value for one in response.resources], response.nonce


@asynccontextmanager
async def serving(node, port):
    """The xDS server of a node."""
    server = AdsServer(
        node.context.access or AclResolver(node.registry, node.context.clock), node.context.discovery, port
    )
    await server.start()
    try:
        yield
    finally:
        await server.stop()


@asynccontextmanager
async def connected(node, port, metadata=None):
    """A stream to a node with a new server."""
    async with serving(node, port), streaming(port, metadata) as envoy:
        yield envoy


@asynccontextmanager
async def streaming(port, metadata=None):
    """A stream to a running server."""
    channel = Channel(port.host, port.port)
    try:
        request = channel.request(
            METHOD,
            Cardinality.STREAM_STREAM,
            discovery_pb2.DiscoveryRequest,
            discovery_pb2.DiscoveryResponse,
            metadata=metadata,
        )
        async with request as stream:
            yield Envoy(stream)
            await stream.cancel()
    finally:
        channel.close()


@pytest.fixture
def port():
    """A free port."""
    import socket

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return Address("127.0.0.1", listener.getsockname()[1])


@async_test(run)
async def test_client_gets_its_subscriptions_and_their_updates(node: Node, *, port):
    for name in ("web", "db"):
        await node.put("/v1/agent/service/register", {"Name": name, "Port": 80})
    async with connected(node, port) as envoy:
        await envoy.ask("clusters", listen="127.0.0.1:7")
        clusters, nonce = await envoy.next("clusters")
        assert 3 == len(clusters)
        await envoy.ask("clusters", nonce=nonce)
        await envoy.ask("endpoints", "web", "db")
        endpoints, nonce = await envoy.next("endpoints")
        assert 2 == len(endpoints)
        await envoy.ask("endpoints", "web", "db", nonce=nonce)
        await node.put("/v1/agent/service/register", {"Name": "web", "ID": "w2", "Port": 81})
        (changed,), _ = await envoy.next("endpoints")
        assert b"web" in changed
        await node.put("/v1/agent/service/deregister/db")
        assert 2 == len((await envoy.next("clusters"))[0])


def test_stream_needs_a_token_when_acls_are_enabled(port):
    """Envoy sends it in a header, gRPC clients in their node metadata."""

    async def listeners(node, **metadata):
        async with connected(node, port) as client:
            await client.ask("listeners", "web", **metadata)
            return len((await client.next("listeners"))[0])

    async def scenario(node: Node) -> None:
        await furnish(node)
        await grant(node, rule("service", "web", "read") + rule("node_prefix", "", "read"))
        async with connected(node, port, {"x-consul-token": SECRET}) as envoy:
            await envoy.ask("clusters")
            assert 1 == len((await envoy.next("clusters"))[0])
        assert 1 == await listeners(node, token=SECRET)
        with pytest.raises(GRPCError, match="print its bootstrap again with a token"):
            await listeners(node)

    run(scenario)


@pytest.mark.safety
def test_a_stream_ends_when_its_token_is_deleted(port):
    """Although no resource changes."""

    async def follow(node: Node) -> None:
        async with connected(node, port, {"x-consul-token": SECRET}) as envoy:
            await envoy.ask("clusters")
            await envoy.next("clusters")
            await node.registry.write(TokenDelete(node.registry.state.acl.accessors[SECRET]))
            await envoy.next("clusters")

    async def scenario(node: Node) -> None:
        await furnish(node)
        await grant(node, rule("service", "web", "read") + rule("node_prefix", "", "read"))
        with pytest.raises(GRPCError) as raised:
            await follow(node)
        assert Status.PERMISSION_DENIED == raised.value.status

    run(scenario)


@async_test(run)
async def test_a_rejection_is_recorded_until_the_next_update_is_accepted(node: Node, *, port):
    """The rejected update is not sent again."""
    rejections = node.context.discovery.rejections
    async with connected(node, port) as envoy:
        await envoy.ask("clusters")
        await envoy.ask("clusters", nonce=(await envoy.next("clusters"))[1], error="bad")
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        clusters, nonce = await envoy.next("clusters")
        await envoy.ask("endpoints", "web")
        await envoy.next("endpoints")
        assert (2, ["bad"]) == (len(clusters), [one.message for one in rejections.current()])
        await envoy.ask("clusters", nonce=nonce)
        await envoy.ask("routes", "services")
        await envoy.next("routes")
        assert ([], 1) == (rejections.current(), rejections.count)


@pytest.mark.parametrize(
    ("names", "status"),
    [(["x" * (1 << 20)], Status.RESOURCE_EXHAUSTED), (list(map(str, range(501))), Status.INVALID_ARGUMENT)],
    ids=["bytes", "names"],
)
def test_a_request_beyond_the_limits_ends_the_stream(port, names, status):
    """The message names the limit."""

    async def ask(node: Node) -> None:
        async with connected(node, port) as envoy:
            await envoy.ask("listeners", *names)
            await envoy.next("listeners")

    async def scenario(node: Node) -> None:
        with pytest.raises(GRPCError, match="up to") as raised:
            await ask(node)
        assert status == raised.value.status

    run(scenario)


def test_a_node_that_has_lost_the_cluster_sends_its_clients_away(port, monkeypatch):
    """It ends their streams, and then closes new connections, or gRPC clients would come back to it forever."""

    async def follow(node: Node) -> None:
        async with streaming(port) as envoy:
            await envoy.ask("clusters", version="1")
            await envoy.next("clusters")
            monkeypatch.setattr(node.registry.standing, "is_cut_off", lambda: True)
            await envoy.next("clusters")

    async def scenario(node: Node) -> None:
        async with serving(node, port):
            with pytest.raises(GRPCError) as raised:
                await follow(node)
            assert Status.UNAVAILABLE == raised.value.status
            assert b"" == await _greeting(port)
            monkeypatch.undo()
            assert await _greeting(port)

    run(scenario)


def test_a_new_client_gets_the_last_state_of_a_node_that_has_lost_the_cluster(port, monkeypatch):
    """Then it is sent away too. A client that has a version gets nothing, and does not keep new ones out."""
    monkeypatch.setattr(ads, "_START_S", 1.0)

    async def follow(got, version):
        async with streaming(port) as envoy:
            for kind in ("clusters", "endpoints"):
                await envoy.ask(kind, "web", version=version)
                got += (await envoy.next(kind))[0]
            await envoy.next("clusters")

    async def scenario(node: Node) -> None:
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        monkeypatch.setattr(node.registry.standing, "is_cut_off", lambda: True)
        async with serving(node, port):
            for version, count in (("1", 0), ("", 2)):
                got = []
                with pytest.raises(GRPCError) as raised:
                    await follow(got, version)
                assert (Status.UNAVAILABLE, count) == (raised.value.status, len(got))
                assert b"" == await _greeting(port)

    run(scenario)


def test_a_large_response_arrives_whole(port, monkeypatch):
    """It is sent in chunks."""
    monkeypatch.setattr(grpc_listener, "_SENT_AT_ONCE", 100)

    async def scenario(node: Node) -> None:
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        async with connected(node, port) as envoy:
            for kind in ("routes", "clusters"):
                await envoy.ask(kind)
                assert b"web" in b"".join((await envoy.next(kind))[0])

    run(scenario)


async def _greeting(port):
    reader, writer = await asyncio.open_connection(*port)
    with closing(writer):
        return await reader.read(1)


def test_all_resources_are_valid_envoy_messages():
    found = made(Traffic([row("web", instance("web"), instance("web", address="a.example"))], form=WIRE))
    for kind in TYPE_URLS:
        names = ("web",) if kind == "listeners" else ()
        for wanted in (ResourceRequest(kind), ResourceRequest(kind, names)):
            answer = discovery_pb2.DiscoveryResponse.FromString(
                response(kind, "7", found.select(wanted).whole)
            )
            assert ("7", "7", ALL_TYPE_URLS[kind]) == (answer.version_info, answer.nonce, answer.type_url)
            (resource,) = answer.resources
            assert ALL_TYPE_URLS[kind] == resource.type_url
            assert b"web" in resource.value or (kind, ()) == ("listeners", wanted.names)


def test_grpc_and_rest_deliver_the_same_routes():
    rows = [row(name, instance(name)) for name in ("web", "db")]
    found = route_pb2.RouteConfiguration()
    (resource,) = discovery_pb2.DiscoveryResponse.FromString(
        made(Traffic(rows, form=WIRE)).select(ResourceRequest("routes")).whole
    ).resources
    assert resource.Unpack(found)
    (expected,) = resources(made(Traffic(rows)), "routes").values()
    del expected["@type"]
    assert json_format.ParseDict(expected, route_pb2.RouteConfiguration()) == found


@async_test(run)
async def test_drained_host_leaves_the_endpoints(node: Node, *, port):
    await node.registry.write(LevelRaise(HOST_CHECKS))
    for address in ("10.1.1.1", "10.1.1.2"):
        await node.put(
            "/v1/agent/service/register", {"Name": "web", "ID": address, "Address": address, "Port": 80}
        )
    async with connected(node, port) as envoy:
        await envoy.ask("endpoints", "web")
        _, nonce = await envoy.next("endpoints")
        await envoy.ask("endpoints", "web", nonce=nonce)
        await node.put("/v1/raftreg/maintenance?enable=true&host=10.1.1.1")
        (endpoints,), _ = await envoy.next("endpoints")
    assert b"10.1.1.1" not in endpoints
    assert b"10.1.1.2" in endpoints

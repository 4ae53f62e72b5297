"""A Nacos client for tests. It encodes the envelope with the protobuf library, and not with raftreg's own code."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from urllib.parse import urlencode

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format
from grpclib.client import Channel, StreamStreamMethod, UnaryUnaryMethod
from grpclib.exceptions import StreamTerminatedError

from raftreg.clock import SystemClock
from raftreg.config import load
from raftreg.server.node import Server
from tests.e2e.cluster import free_ports, request

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
PATIENCE_S = 30
_SCHEMA = """
    name: "nacos.proto" syntax: "proto3"
    message_type { name: "Pair"
        field { name: "key" number: 1 type: TYPE_STRING } field { name: "value" number: 2 type: TYPE_BYTES } }
    message_type { name: "Metadata"
        field { name: "type" number: 3 type: TYPE_STRING } field { name: "clientIp" number: 8 type: TYPE_STRING }
        field { name: "headers" number: 7 type_name: "Pair" label: LABEL_REPEATED } }
    message_type { name: "Payload"
        field { name: "metadata" number: 2 type_name: "Metadata" } field { name: "body" number: 3 type_name: "Pair" } }
"""
_POOL = descriptor_pool.DescriptorPool()
_POOL.Add(text_format.Parse(_SCHEMA, descriptor_pb2.FileDescriptorProto()))
Payload = message_factory.GetMessageClass(_POOL.FindMessageTypeByName("Payload"))


class Client:
    """One connection. `token` is sent with each request."""

    def __init__(self, port, token, ip):
        self.channel, self.token, self._ip = Channel("127.0.0.1", port), token, ip
        self.pushes, self.replies, self.reading = asyncio.Queue(), True, None

    def payload(self, kind, body):
        headers = [{"key": "app", "value": b"test"}, {"key": "accessToken", "value": self.token.encode()}]
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        return Payload(
            metadata={"type": kind, "clientIp": self._ip, "headers": headers}, body={"value": data}
        )

    async def read_stream(self, setup):
        method = StreamStreamMethod(self.channel, "/BiRequestStream/requestBiStream", Payload, Payload)
        with suppress(StreamTerminatedError):
            async with method.open() as stream:
                await stream.send_message(self.payload("ConnectionSetupRequest", setup))
                async for push in stream:
                    kind, body = push.metadata.type, json.loads(push.body.value)
                    self.pushes.put_nowait((kind, body))
                    if self.replies and kind != "SetupAckRequest":
                        reply = {"requestId": body["requestId"]}
                        await stream.send_message(self.payload(kind.replace("Request", "Response"), reply))

    async def close(self):
        self.channel.close()
        if self.reading is not None:
            await self.reading

    async def call(self, kind, body):
        """Return the type and the body of the response."""
        method = UnaryUnaryMethod(self.channel, "/Request/request", Payload, Payload)
        response = await method(self.payload(kind, body), timeout=PATIENCE_S)
        return response.metadata.type, json.loads(response.body.value)

    async def ok(self, kind, **body):
        _, response = await self.call(kind, body)
        assert 200 == response["resultCode"], response
        return response

    async def push(self, kind):
        """Return the next push, which must be of that type."""
        found, body = await asyncio.wait_for(self.pushes.get(), PATIENCE_S)
        assert (kind, {}, True) == (found, body["headers"], "module" in body), body
        return body

    async def pushed_ports(self):
        return [host["port"] for host in (await self.push("NotifySubscriberRequest"))["serviceInfo"]["hosts"]]

    async def subscribe(self, name, **fields):
        """Subscribe, and return the service from the first push, which must repeat the response."""
        response = await self.ok("SubscribeServiceRequest", serviceName=name, subscribe=True, **fields)
        info = (await self.push("NotifySubscriberRequest"))["serviceInfo"]
        assert response["serviceInfo"]["hosts"] == info["hosts"]
        return info

    async def register(self, name, port, *, scope=None, action="registerInstance", **fields):
        kind = "InstanceRequest" if fields.get("ephemeral", True) else "PersistentInstanceRequest"
        instance = {"ip": "10.9.0.11", "port": port} | fields
        await self.ok(kind, serviceName=name, type=action, instance=instance, **(scope or {}))

    async def hosts(self, name, **fields):
        return (await self.ok("ServiceQueryRequest", serviceName=name, **fields))["serviceInfo"]["hosts"]

    async def ports(self, name, **fields):
        return [host["port"] for host in await self.hosts(name, **fields)]

    async def listen(self, data_id, md5="", tenant="", listen=True):
        contexts = [{"dataId": data_id, "group": "G", "tenant": tenant, "md5": md5}]
        response = await self.ok("ConfigBatchListenRequest", listen=listen, configListenContexts=contexts)
        return response["changedConfigs"]


class NacosNode:
    """A node in memory on the test's event loop."""

    def __init__(self, server, port, clients):
        self.server, self.port, self._clients = server, port, clients

    async def connect(self, token="", *, ip="10.9.0.11", setup=None):
        """Connect as 2.0.4 does, or with another `setup`. With `setup=False` there is no stream."""
        client = Client(self.port, token, ip)
        self._clients.push_async_callback(client.close)
        await client.ok("ServerCheckRequest")
        if setup is not False:
            client.reading = asyncio.create_task(client.read_stream(setup or {}))
        return client

    async def http(self, method, path, body=None, **headers):
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        return await asyncio.to_thread(request, self.server.http_port, method, path, data, **headers)

    async def form(self, method, path, headers=None, **fields):
        """Send a request to Nacos's HTTP API, with the fields in the body of a POST or else in the query string."""
        text = urlencode(fields)
        if method == "POST":
            return await self.http(method, f"/nacos/{path}", text.encode(), **(headers or {}))
        return await self.http(method, f"/nacos/{path}?{text}", **(headers or {}))

    async def api(self, method, path, body=None):
        """Send a request to Consul's API with the management token."""
        reply = await self.http(method, f"/v1/{path}", body, X_Consul_Token=MANAGEMENT)
        assert 200 == reply.status, reply.text
        return json.loads(reply.body or "null")

    async def checks(self, name):
        """Return the status of each check of a service, by its name."""
        return {one["Name"]: one["Status"] for one in await self.api("GET", f"health/checks/{name}")}

    async def token(self, rules):
        """Return the secret of a new token, and the path of its policy."""
        policy = await self.api("PUT", "acl/policy", {"Name": f"p{self.server.state.index}", "Rules": rules})
        token = await self.api("PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})
        return token["SecretID"], f"acl/policy/{policy['ID']}"


@asynccontextmanager
async def nacos_node(**settings):
    [port], fatal = free_ports(1), []
    flags = {"http": "127.0.0.1:0", "dns": "off", "nacos": f"127.0.0.1:{port}"}
    flags = {name.replace("_", "-"): str(one) for name, one in (flags | settings).items() if one is not None}
    environ = {"RAFTREG_ACL_MANAGEMENT_TOKEN": MANAGEMENT} if "acl" in settings else {}
    async with (
        Server(load(flags, environ, in_dev=True), SystemClock(), fatal.append) as server,
        AsyncExitStack() as clients,
    ):
        yield NacosNode(server, port, clients)
    assert [] == fatal

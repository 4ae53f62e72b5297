"""`Client.identity`: mutual TLS from Python."""

import asyncio
import json
import os
import ssl
import urllib.request
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from urllib.error import HTTPError, URLError

import pytest

from raftreg.client import AsyncClient, Client, MeshIdentity, Refused
from tests.asynchronous import until
from tests.dev_node import DevNode
from tests.e2e.cluster import request, wait_until
from tests.failures import safety_check
from tests.mesh.harness import CONFIGURATION, ROTATE
from tests.web_server import WebServer


class MeshServer(WebServer):
    """Responds with the caller's name if the intentions allow the call."""

    def __init__(self, identity):
        super().__init__()
        self.identity = identity
        self.socket = identity.server_context().wrap_socket(self.socket, server_side=True)

    def respond(self, request):
        status = 200 if self.identity.allows(request.connection) else 403
        return status, str(self.identity.peer_name(request.connection)).encode(), {}

    def call(self, context):
        """Return the body, the status of an error, or "rejected" if the handshake fails."""
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        try:
            with opener.open(f"https://{self.address}/", timeout=20) as response:
                return response.read().decode()
        except HTTPError as error:
            with error:
                return error.code
        except (URLError, OSError):
            return "rejected"


def set_intentions(node, destination, **actions):
    sources = [{"Name": name.replace("ALL", "*"), "Action": action} for name, action in actions.items()]
    entry = {"Kind": "service-intentions", "Name": destination, "Sources": sources}
    assert request(node.port, "PUT", "/v1/config", json.dumps(entry).encode()).status == 200


@pytest.fixture
def node():
    with DevNode() as running:
        assert request(running.port, "PUT", CONFIGURATION, b"{}").status == 200
        set_intentions(running, "db", web="allow")
        yield running


def test_identity_needs_the_mesh_and_a_valid_name():
    with DevNode() as node, Client(node.address) as registry:
        with pytest.raises(Refused, match="raftreg mesh enable"):
            registry.identity("web")
        with pytest.raises(Refused, match="Invalid service name"):
            registry.identity("../roots")


def test_calls_follow_the_intentions(node):
    with Client(node.address) as registry, MeshServer(registry.identity("db")) as server:
        contexts = [registry.identity(name).client_context("db") for name in ("web", "Web", "api")]
        assert [server.call(context) for context in contexts] == ["web", "Web", 403]
        set_intentions(node, "*", web="allow", ALL="allow")
        set_intentions(node, "db", WEB="deny")
        with safety_check():
            wait_until(
                "the new rules", lambda: [server.call(context) for context in contexts] == [403, 403, "api"]
            )
        assert 403 == server.call(registry.identity("web-sidecar-proxy").client_context("db"))
        set_intentions(node, "db", ALL="deny")
        with safety_check():
            wait_until("the wildcard", lambda: [server.call(context) for context in contexts] == [403] * 3)


def test_the_handshake_rejects_other_services_and_other_authorities(node):
    with Client(node.address) as registry, MeshServer(registry.identity("db")) as server:
        web = registry.identity("web")
        assert [server.call(context) for context in (web.client_context("api"), web.client_context())] == [
            "rejected"
        ] * 2
        anonymous = ssl.create_default_context()
        anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
        assert server.call(anonymous) == "rejected"
        with DevNode() as other, Client(other.address) as foreign:
            request(other.port, "PUT", CONFIGURATION, b"{}")
            impostor = foreign.identity("web")
            impostor._roots_pem = web._roots_pem
            assert server.call(impostor.client_context("db")) == "rejected"
        with pytest.raises(ValueError, match="DNS label"):
            web.client_context("a_b")


def test_a_setting_of_one_context_does_not_weaken_another(node):
    with Client(node.address) as registry, MeshServer(registry.identity("db")) as server:
        web = registry.identity("web")
        strict, lenient = web.client_context(), web.client_context()
        lenient.check_hostname = False
        assert (server.call(lenient), server.call(strict)) == ("web", "rejected")


def test_alpn_is_not_set_again_on_a_context_that_handshakes_use(node, monkeypatch):
    changed = []
    monkeypatch.setattr(ssl.SSLContext, "set_alpn_protocols", lambda context, _: changed.append(id(context)))
    with Client(node.address) as registry:
        context = registry.identity("web").client_context("db")
        connections = []
        for protocol in ("h2", "h2", "http/1.1", "http/1.1"):
            context.set_alpn_protocols([protocol])
            connections.append(context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO()))
    assert changed == [id(connections[0].context), id(connections[2].context)]


def test_contexts_follow_a_rotation_and_drop_a_revoked_root(node):
    with Client(node.address) as registry, MeshServer(registry.identity("db")) as server:
        context = registry.identity("web").client_context("db")
        with Client(node.address) as closed:
            outdated = closed.identity("web").client_context("db")
        assert request(node.port, "POST", ROTATE).status == 200
        wait_until("the new leaf", lambda: "".join(server.identity._credentials()).count("BEGIN CERT") == 4)
        assert (server.call(context), server.call(outdated)) == ("web", "web")
        request(node.port, "POST", f"{ROTATE}?revoke")
        with safety_check():
            wait_until(
                "the revocation", lambda: (server.call(context), server.call(outdated)) == ("web", "rejected")
            )


def test_an_open_connection_follows_the_intentions_of_a_new_cluster():
    def enable_mesh(node):
        assert request(node.port, "PUT", CONFIGURATION, b"{}").status == 200
        set_intentions(node, "db", web="allow")

    def status(connection):
        connection.request("GET", "/")
        with connection.getresponse() as response:
            response.read()
            return response.status

    with ExitStack() as first_cluster:
        first = first_cluster.enter_context(DevNode())
        enable_mesh(first)
        with Client(first.address) as registry, MeshServer(registry.identity("db")) as server:
            server.protocol_version = "HTTP/1.1"
            with Client(first.address) as caller:
                outdated = caller.identity("web").client_context("db")
            with closing(HTTPSConnection(server.address, context=outdated, timeout=20)) as connection:
                assert status(connection) == 200
                old_roots = server.identity._credentials().roots_pem
                first_cluster.close()
                with DevNode(http=first.address) as second:
                    enable_mesh(second)
                    wait_until("the new CA", lambda: server.identity._credentials().roots_pem != old_roots)
                    assert server.call(outdated) == "rejected"
                    assert status(connection) == 200
                    set_intentions(second, "db", web="deny")
                    with safety_check():
                        wait_until("the deny", lambda: status(connection) == 403)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_an_identity_is_renewed_in_a_forked_child(node):
    with Client(node.address) as registry:
        identity = registry.identity("web")
        first = identity._credentials()
        child = os.fork()
        if child == 0:
            try:
                request(node.port, "POST", ROTATE)
                wait_until("the new leaf", lambda: identity._credentials()[0] != first[0], 10)
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


async def test_asyncio_streams_with_alpn(node):
    async with AsyncClient(node.address) as registry:
        db, web = await registry.identity("db"), await registry.identity("web")
        contexts, seen = (db.server_context(), web.client_context("db")), []
        for context in contexts:
            context.set_alpn_protocols(["h2"])

        async def serve(reader, writer):
            await reader.readline()
            peer = db.peer_name(writer), db.allows(writer.transport)
            writer.close()
            await writer.wait_closed()
            seen.append(peer)

        async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=contexts[0]) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=contexts[1])
            assert web.peer_name(writer) == "db"
            assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
            writer.write(b"\n")
            await reader.read()
            writer.close()
            await writer.wait_closed()
            await until(lambda: seen)
        assert seen == [("web", True)]


def test_identity_says_so_if_ssl_is_patched_after_the_import(monkeypatch):
    """A library replaces the class like this, after which the original's properties raise RecursionError."""
    monkeypatch.setattr(ssl, "SSLContext", type("SSLContext", (ssl.SSLContext,), {}))
    with pytest.raises(RuntimeError, match="`ssl` was patched after raftreg was imported"):
        MeshIdentity("web").client_context("db")


@pytest.mark.parametrize("module", ["truststore._api", "pip._vendor.truststore._api"])
def test_identity_rejects_truststore_even_if_that_patches_first(monkeypatch, module):
    """It would trust the system's CAs, and a listening socket would keep its first certificate."""
    monkeypatch.setattr(ssl.SSLContext, "__module__", module)
    with pytest.raises(RuntimeError, match="truststore has patched `ssl`"):
        MeshIdentity("db").server_context()

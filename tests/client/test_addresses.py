"""The client gets past addresses that do not lead to a working node, and reports malformed ones."""

import asyncio
import socket
from contextlib import aclosing, closing

import pytest

from raftreg.client import AsyncClient, Unavailable
from raftreg.client.environment import node_urls
from raftreg.client.failover import RegistryRequest
from raftreg.errors import ConfigError
from tests.asynchronous import until
from tests.client.following import logged
from tests.client.nodes import answering, nodes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


@pytest.mark.parametrize("status", [200, 302, 403, 404, 500])
async def test_response_of_another_server_is_a_failure_of_its_address(status):
    async def gateway(seen):
        return f"HTTP/1.1 {status} OK\r\nContent-Length: 2\r\n\r\n[]".encode()

    async with nodes(gateway, answering(404)) as found:
        requests = found.requests()
        reply = await requests.send(RegistryRequest("GET", "/v1/kv/a", accept=(200, 404)), 30)
        await requests.close()
    assert found.urls[1] == reply.node


async def test_client_fails_over_among_the_addresses_of_a_name(node, monkeypatch):
    resolve = socket.getaddrinfo

    def two_addresses(host, *arguments, **options):
        hosts = ["127.0.0.2", "127.0.0.1"] if host == "localhost" else [host]
        return [record for each in hosts for record in resolve(each, *arguments, **options)]

    async def without_leader(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(await answering(503, "No cluster leader", Connection="close")(None))

    monkeypatch.setattr(socket, "getaddrinfo", two_addresses)
    async with (
        await asyncio.start_server(without_leader, "127.0.0.2", node.port),
        AsyncClient(f"localhost:{node.port}", timeout=30) as registry,
    ):
        assert await registry.kv.get("absent") is None
        await until(lambda: registry._requests.nodes.count == 3)  # the name and its two addresses


@pytest.mark.parametrize("password", ["secret", "secret,secret", "secret/secret"])
def test_password_in_an_address_is_rejected_without_being_shown(password):
    with pytest.raises(ConfigError, match="password") as caught:
        node_urls(f"http://me:{password}@127.0.0.1:1")
    assert "secret" not in str(caught.value)


def test_path_in_an_address_is_reported(caplog):
    node_urls("http://127.0.0.1:1/,http://127.0.0.1:2/registry")
    (warning,) = logged(caplog, "WARNING")
    assert "127.0.0.1:2 is ignored" in warning


def test_query_in_an_address_is_reported(caplog):
    node_urls("http://127.0.0.1:1?dc=dc2")
    (warning,) = logged(caplog, "WARNING")
    assert "query in the address of 127.0.0.1:1 is ignored" in warning


async def test_unfinished_retry_does_not_hide_the_cause():
    responses = asyncio.Queue()
    responses.put_nowait(await answering(500, "No cluster leader")(None))
    async with nodes(lambda seen: responses.get()) as found:
        requests = found.requests()
        with pytest.raises(Unavailable, match="No cluster leader"):
            await requests.send(RegistryRequest("GET", "/v1/kv/a"), 2)
        await requests.close()


async def test_proxy_may_rewrite_the_server_header(node):
    async def copy(reader, writer):
        with closing(writer):
            while data := await reader.read(65536):
                writer.write(data.replace(b"Server: raftreg", b"Server: nginx"))

    async def proxy(reader, writer):
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", node.port)
        await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer), return_exceptions=True)

    async with (
        await asyncio.start_server(proxy, "127.0.0.1", 0) as server,
        AsyncClient(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", timeout=30) as registry,
    ):
        assert await registry.kv.get("proxied") is None
        index = await registry.kv.put("proxied", "1")
        assert 0 == len(await registry.lookup("proxied"))
        async with registry.lock("proxied"), aclosing(registry.events(since=index - 1)) as events:
            assert index == (await anext(events)).index


def test_a_query_in_an_invalid_address_is_not_quoted():
    with pytest.raises(ConfigError) as caught:
        node_urls("tcp://127.0.0.1:1?token=secret")
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("addresses", "warns"),
    [("https://a:8501,b:8501", True), ("https://a:8501,http://b:8500", False), ("a:8500,b:8500", False)],
)
def test_address_without_a_scheme_beside_an_https_one_causes_a_warning(caplog, addresses, warns):
    node_urls(addresses, {})
    assert warns == ("unencrypted" in caplog.text)

"""httpx, requests and `http()` call a service by name, with one policy for retries and ejection."""

import asyncio
import gc
import gzip
import pickle
import socket
import ssl
import subprocess
import sys
import threading
import weakref
from functools import partial

import aiohttp
import httpx
import pytest
import requests
from aiohttp import web

from raftreg.client import AsyncClient, Client, consistent_hash, plugins
from tests.client.callers import ALL_LIBRARIES
from tests.dev_node import DevNode
from tests.e2e.cluster import request as request_node
from tests.mesh.harness import CONFIGURATION
from tests.mesh.test_identity import MeshServer, set_intentions
from tests.web_server import WebServer

each_library = pytest.mark.parametrize("library", ALL_LIBRARIES)


def first(instances, calls):
    """A picker that makes the order of attempts predictable."""
    return instances[0]


async def echoes(request):
    return web.Response(text=f"{request.method} {request.raw_path} {await request.text()}".strip())


async def unavailable(request):
    await request.read()
    return web.Response(status=503, text="busy")


async def disconnects(request):
    await request.read()
    request.transport.close()
    return web.Response()


async def hangs(request):
    while request.transport is not None:  # noqa: ASYNC110  # aiohttp has no event for a disconnect
        await asyncio.sleep(0.01)
    return web.Response()


async def _send_half(request):
    response = web.StreamResponse(headers={"Content-Length": "8"})
    await response.prepare(request)
    await response.write(b"half")
    return response


async def dies_in_the_body(request):
    response = await _send_half(request)
    request.transport.close()
    return response


async def hangs_in_the_body(request):
    response = await _send_half(request)
    await hangs(request)
    return response


@each_library
def test_requests_are_balanced_over_the_instances_with_a_tag(service, library):
    async def also_echoes(request):
        return await echoes(request)

    service.add(unavailable)
    for handler in (echoes, also_echoes):
        service.register(service.serve(handler), Tags=["v2"])
    caller = service.caller(library, tag="v2")
    for _ in range(6):
        assert (200, "PATCH /a%2Fb?c=d body") == caller.send("PATCH", "/a%2Fb?c=d", body=b"body")
    assert {echoes: 3, also_echoes: 3} == service.requests


@each_library
def test_an_unsent_request_finds_the_last_living_instance(service, library):
    for _ in range(6):
        service.add_refusing()
    service.add(echoes)
    assert (200, "POST / ab") == service.caller(library, by=first).send("POST", "/", body=[b"a", b"b"])


@each_library
def test_a_safe_request_is_retried_and_the_failing_instances_are_ejected(service, library):
    service.add(dies_in_the_body, unavailable, disconnects, echoes, echoes, echoes)
    caller = service.caller(library, by=first)
    for _ in range(8):
        assert (200, "GET /") == caller.send("GET", "/")
    assert {dies_in_the_body: 5, unavailable: 5, disconnects: 5, echoes: 8} == service.requests


@each_library
def test_a_sent_request_is_not_repeated_if_unsafe_or_streamed(service, library):
    service.add(disconnects, echoes)
    caller = service.caller(library, by=first)
    for method, body in (("POST", b"a"), ("PUT", b"a"), ("DELETE", None), ("GET", [b"a"])):
        with pytest.raises(caller.error):
            caller.send(method, "/", body=body)
    assert {disconnects: 4} == service.requests


@each_library
def test_an_outage_does_not_multiply_the_load(service, library):
    service.add(unavailable, unavailable, unavailable)
    caller = service.caller(library)
    for _ in range(30):
        assert (503, "busy") == caller.send("GET", "/")
    assert service.requests[unavailable] <= 30 + 3 * 5, "retries end once each instance has failed five times"


@each_library
def test_timeouts_reach_the_caller_and_eject_the_instance(service, library):
    service.add(hangs, echoes)
    caller = service.caller(library, by=lambda instances, calls: instances[position])
    position = -1
    caller.send("GET", "/")  # The lookup must not use up the first timeout.
    position = 0
    for _ in range(5):
        with pytest.raises(caller.timeout_error):
            caller.send("GET", "/", timeout=0.2)
    assert (200, "GET /") == caller.send("GET", "/")


@each_library
def test_a_stream_yields_data_before_the_body_is_complete(service, library):
    service.add(hangs_in_the_body)
    assert b"half" == service.caller(library).first_chunk("/")


@each_library
def test_credentials_follow_a_redirect_only_within_the_service(service, library):
    async def elsewhere(request):
        return web.Response(text=f"{request.headers.get('Authorization')} {request.cookies.get('user')}")

    async def redirects(request):
        if request.path == "/end":
            return await elsewhere(request)
        host = request.host if request.path == "/inside" else f"127.0.0.1:{other_port}"
        return web.Response(status=307, headers={"Location": f"http://{host}/end", "Set-Cookie": "user=7"})

    other_port = service.serve(elsewhere)
    service.add(redirects, redirects)
    caller = service.caller(library)
    assert (200, "Bearer x 7") == caller.send("GET", "/inside", headers={"Authorization": "Bearer x"})
    assert (200, "None None") == caller.send("GET", "/outside", headers={"Authorization": "Bearer x"})
    assert 1 == service.requests[elsewhere]


@pytest.mark.parametrize("library", ["httpx", "async-httpx", "requests"])
def test_only_other_hosts_use_the_proxy_of_the_environment(service, library, monkeypatch):
    async def redirects(request):
        return web.Response(status=302, headers={"Location": other})

    other = f"http://127.0.0.1:{service.serve(unavailable)}/"
    service.add(redirects)
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{service.serve(echoes)}")
    monkeypatch.setenv("no_proxy", "example.invalid")
    service.caller(library).send("GET", "/")
    assert {redirects: 1, echoes: 1} == service.requests


@each_library
def test_no_healthy_instance_is_a_connection_error_with_the_reason(service, library):
    service.register(service.serve(echoes), status="critical")
    caller = service.caller(library)
    with pytest.raises(caller.connect_error, match=r"is not healthy.*the port is critical"):
        caller.send("GET", "/")


@pytest.fixture(scope="module")
def mesh():
    """A client of a registry in which the service `web` may call any other."""
    with DevNode() as node, Client(node.address) as registry:
        assert 200 == request_node(node.port, "PUT", CONFIGURATION, b"{}").status
        set_intentions(node, "*", web="allow")
        yield registry


@each_library
def test_mutual_tls_skips_an_address_that_belongs_to_another_service(service, library, mesh):
    with MeshServer(mesh.identity("other")) as other, MeshServer(mesh.identity(service.name)) as server:
        service.register(other.port, Tags=["stale"])
        service.register(server.port)
        identity = mesh.identity("web")
        assert (200, "web") == service.caller(library, identity=identity, by=first).send("POST", "/")
        caller = service.caller(library, identity=identity, tag="stale")
        with pytest.raises(caller.connect_error, match="CERTIFICATE_VERIFY_FAILED"):
            caller.send("GET", "/")
        assert [] == other.connections


def test_requests_checks_the_name_of_the_service_after_pyopenssl_is_injected(service, mesh, monkeypatch):
    monkeypatch.setattr("urllib3.util.ssl_.IS_PYOPENSSL", True)
    with MeshServer(mesh.identity("other")) as other, MeshServer(mesh.identity(service.name)) as server:
        service.register(other.port, Tags=["stale"])
        service.register(server.port, Tags=["current"])
        identity = mesh.identity("web")
        assert (200, "web") == service.caller("requests", identity=identity, tag="current").send("GET", "/")
        with pytest.raises(requests.ConnectionError, match=r"other\.service\.consul"):
            service.caller("requests", identity=identity, tag="stale").send("GET", "/")


@each_library
@pytest.mark.parametrize("answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b""])
def test_a_failed_handshake_has_sent_nothing(service, library, mesh, answer):
    def speaks_no_tls():
        with listener.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(answer)

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        MeshServer(mesh.identity(service.name)) as server,
    ):
        threading.Thread(target=speaks_no_tls, daemon=True).start()
        service.register(listener.getsockname()[1])
        service.register(server.port)
        caller = service.caller(library, identity=mesh.identity("web"), by=first)
        assert (200, "web") == caller.send("POST", "/")


async def test_aiohttp_allows_more_time_for_a_connection_with_a_handshake(node, mesh):
    async with AsyncClient(node.address) as registry:
        assert 1 == registry.http("any").timeout.sock_connect
        assert 5 == registry.http("any", identity=mesh.identity("web")).timeout.sock_connect


@pytest.mark.slow
def test_requests_retries_a_handshake_that_times_out(service, mesh):
    with socket.create_server(("127.0.0.1", 0)) as silent, MeshServer(mesh.identity(service.name)) as server:
        service.register(silent.getsockname()[1])
        service.register(server.port)
        caller = service.caller("requests", identity=mesh.identity("web"), by=first)
        assert (200, "web") == caller.send("POST", "/", timeout=(2, 30))


async def test_aiohttp_connects_again_to_the_only_instance_after_a_lost_packet(service, node, monkeypatch):
    async def times_out_once(*arguments, **options):
        monkeypatch.undo()
        raise TimeoutError

    service.add(echoes)
    async with AsyncClient(node.address) as registry:
        http = registry.http(service.name)
        monkeypatch.setattr(http.connector, "connect", times_out_once)
        async with http.get("/") as response:
            assert 200 == response.status


@pytest.mark.parametrize("location", ["/end", "http://{instance}/end", "http://{other}/end"])
def test_http_sends_an_absolute_url_and_its_redirects_to_the_service(service, node, location):
    async def redirects(request):
        if request.path == "/end":
            return web.Response(text=f"{request.host} {request.headers['Authorization']}")
        raise web.HTTPFound(location.format(instance=instance, other=other))

    other = f"127.0.0.1:{service.serve(unavailable)}"
    service.add(redirects)
    with Client(node.address) as registry:
        instance = registry.pick(service.name)
        response = registry.http(service.name).get(f"http://{other}/", headers={"Authorization": "Bearer x"})
    assert f"{instance} Bearer x" == response.text


def test_http_keeps_a_host_header_that_names_the_service(service, node):
    async def echoes_host(request):
        return web.Response(text=request.host)

    service.add(echoes_host)
    with Client(node.address) as registry:
        assert service.name == registry.http(service.name).get("/", headers={"Host": service.name}).text


def test_a_redirect_that_is_not_followed_keeps_its_fragment(service, node):
    async def redirects(request):
        return web.Response(status=302, headers={"Location": f"http://{request.host}/a%2Fb?c=d#e"})

    service.add(redirects)
    with Client(node.address) as registry:
        response = registry.http(service.name).get("/", allow_redirects=False)
    assert "/a%2Fb?c=d#e" == response.headers["Location"]


def test_a_version_of_requests_that_would_bypass_the_registry_is_rejected(node, monkeypatch):
    monkeypatch.delattr(requests.adapters.HTTPAdapter, "build_connection_pool_key_attributes")
    with Client(node.address) as registry, pytest.raises(ImportError, match=r"2\.32\.3"):
        plugins.requests.ServiceAdapter(registry, "a")


def test_an_instance_is_ejected_behind_a_transport_that_rebuilds_responses(service, node):
    class Wrapper(plugins.httpx.ServiceTransport):
        def handle_request(self, request):
            response = super().handle_request(request)
            return httpx.Response(response.status_code, headers=response.headers, stream=response.stream)

    service.add(unavailable, echoes)
    with (
        Client(node.address) as registry,
        httpx.Client(transport=Wrapper(registry, service.name, by=first)) as http,
    ):
        assert [503] * 5 + [200] == [http.post(f"http://{service.name}/").status_code for _ in range(6)]


def test_an_open_stream_does_not_make_its_instance_look_slow(service, node):
    def records_load(instances, calls):
        loads.append(calls.load(instances[0]))
        return instances[0]

    loads = []
    service.add(hangs_in_the_body)
    with (
        Client(node.address) as registry,
        httpx.Client(transport=plugins.httpx.ServiceTransport(registry, service.name)) as http,
        http.stream("GET", f"http://{service.name}/") as response,
    ):
        chunks = response.iter_bytes()
        next(chunks)
        for _ in range(2):
            registry.pick(service.name, by=records_load)
    assert loads[1] <= loads[0]


def test_ordinary_tls_verifies_the_name_of_the_service(service, node, tmp_path):
    certificate = str(tmp_path / "certificate.pem")
    key = tmp_path / "key.pem"
    command = (
        f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=DNS:{service.name}"
    )
    subprocess.run([*command.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server = WebServer()
    server.socket = context.wrap_socket(server.socket, server_side=True)
    names = service.name, f"{service.name}-other"
    for name in names:
        node.register(name, server.port)
    with server, Client(node.address) as registry, requests.Session() as session:
        session.mount("https://", plugins.requests.ServiceAdapter(registry, *names))
        transport = plugins.httpx.ServiceTransport(
            registry, *names, verify=ssl.create_default_context(cafile=certificate)
        )
        with httpx.Client(transport=transport) as client:
            for get in (client.get, partial(session.get, verify=certificate)):
                assert 200 == get(f"https://{names[0]}/").status_code
                with pytest.raises((httpx.ConnectError, requests.ConnectionError), match="mismatch"):
                    get(f"https://{names[1]}/")


def test_the_synchronous_session_works_after_a_fork(service, node):
    program = """
import os, sys
from raftreg.client import Client
http = Client(sys.argv[1]).http(sys.argv[2])
http.get("/")
if os.fork():
    os.wait()
print(http.get("/").status)
"""
    service.add(echoes)
    command = [sys.executable, "-c", program, node.address, service.name]
    assert "200\n200\n" == subprocess.check_output(command, text=True, timeout=60)


def test_two_services_at_one_address_share_no_connection(service, node):
    async def peer(request):
        return web.Response(text=str(request.transport.get_extra_info("peername")))

    names = service.name, f"{service.name}-Next"
    port = service.serve(peer)
    for name in names:
        node.register(name, port)
    with Client(node.address) as registry, requests.Session() as session:
        session.mount("http://", plugins.requests.ServiceAdapter(registry, *names))
        with httpx.Client(transport=plugins.httpx.ServiceTransport(registry, *names)) as client:
            for http in (session, client):
                assert 2 == len({http.get(f"http://{name}/").text for name in names * 3})
        assert 2 == len({registry.http(name).get("/").text for name in names * 3})


def test_digest_authentication_and_responses_use_the_name_of_the_service(service, node):
    async def challenges(request):
        status = 200 if "Authorization" in request.headers else 401
        headers = {"WWW-Authenticate": 'Digest realm="a", nonce="b", qop="auth"'}
        return web.Response(status=status, headers=headers, text=request.host)

    service.add(challenges)
    url = f"http://{service.name}/"
    with Client(node.address) as registry, requests.Session() as session:
        session.mount("http://", plugins.requests.ServiceAdapter(registry, service.name))
        with httpx.Client(transport=plugins.httpx.ServiceTransport(registry, service.name)) as client:
            for http, digest in ((session, requests.auth.HTTPDigestAuth), (client, httpx.DigestAuth)):
                response = http.get(url, auth=digest("user", "password"))
                assert (200, url, service.name) == (response.status_code, response.url, response.text)
                assert service.name == pickle.loads(pickle.dumps(http.get(url))).text


@pytest.mark.parametrize("create", [plugins.httpx.ServiceTransport, plugins.requests.ServiceAdapter])
def test_a_bad_argument_is_named(node, create):
    with Client(node.address) as registry:
        for services in ([], [["a", "b"]], ["http://a"], [""]):
            with pytest.raises((TypeError, ValueError), match=r"^services "):
                create(registry, *services)
        for name, value in {"by": consistent_hash, "tag": ["a"], "prefer": "a", "identity": "web"}.items():
            with pytest.raises(TypeError, match=f"^{name} "):
                create(registry, "a", **{name: value})
            with pytest.raises(TypeError, match=f"^{name} "):
                registry.http("a", **{name: value})
    with pytest.raises(TypeError, match=r"^registry "):
        create(AsyncClient(node.address), "a")


def test_the_synchronous_session_raises_for_a_status(service, node):
    service.add(unavailable, echoes)
    with Client(node.address) as registry:
        responses = {one.status: one for one in (registry.http(service.name).patch("/") for _ in range(2))}
    responses[200].raise_for_status()
    assert "PATCH /" == responses[200].text
    with pytest.raises(aiohttp.ClientResponseError, match=r"503.*Service Unavailable"):
        responses[503].raise_for_status()


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("raises_at_once", [False, True])
def test_an_error_of_the_synchronous_session_has_no_credentials(service, node, raises_at_once, is_streamed):
    service.add(unavailable)
    options = {"headers": {"Authorization": "Bearer s3cret"}, "raise_for_status": raises_at_once}
    with Client(node.address) as registry:
        session = registry.http(service.name)
        send = session.stream if is_streamed else session.request
        with pytest.raises(aiohttp.ClientResponseError) as raised, send("POST", "/", **options) as response:
            response.raise_for_status()
    assert "s3cret" not in repr(raised.value)
    assert "s3cret" not in repr(raised.value.args)
    assert 503 == pickle.loads(pickle.dumps(raised.value)).status


async def redirects_forever(request):
    raise web.HTTPFound("/")


async def dies_in_the_headers(request):
    request.transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n")
    request.transport.close()
    return web.Response()


@pytest.mark.parametrize(
    ("handler", "kind"),
    [(redirects_forever, aiohttp.TooManyRedirects), (dies_in_the_headers, aiohttp.ServerDisconnectedError)],
)
def test_an_error_of_the_synchronous_session_can_be_pickled(service, node, handler, kind):
    service.add(handler)
    with Client(node.address) as registry, pytest.raises(kind) as raised:
        registry.http(service.name).post("/")
    assert isinstance(pickle.loads(pickle.dumps(raised.value)), kind)


async def test_aiohttp_streams_a_body_that_was_read_ahead_for_a_retry(service, node):
    async def pauses(request):
        response = await _send_half(request)
        await asyncio.sleep(0.05)
        await response.write(b"rest")
        return response

    service.add(dies_in_the_body, pauses)
    async with (
        AsyncClient(node.address) as registry,
        registry.http(service.name, by=first).get("/") as response,
    ):
        assert b"half" == await response.content.readexactly(4)
        assert b"rest" == await response.read(), "bytes that were streamed do not come again"


async def test_a_picker_for_each_call_leaks_neither_sessions_nor_connections(service, node):
    service.add(echoes)
    async with AsyncClient(node.address) as registry:
        usual = registry.http(service.name)
        held = registry.http(service.name, by=consistent_hash("held"))
        dropped = weakref.ref(registry.http(service.name, by=consistent_hash("dropped")))
        connectors = {registry.http(service.name, by=consistent_hash(key)).connector for key in range(300)}
        gc.collect()
        assert {usual.connector} == connectors
        assert dropped() is None
        assert usual is registry.http(service.name)
        async with held.get("/") as response:
            assert 200 == response.status
    assert held.closed


@pytest.mark.parametrize("way", ["using", "http", "httpx"])
async def test_calls_that_a_timeout_cancels_eject_the_instance(service, node, way):
    async def call():
        async with asyncio.timeout(1):
            if way == "using":
                async with registry.using(service.name, by=first):
                    await asyncio.Event().wait()
            elif way == "http":
                await registry.http(service.name, by=first).get("/")
            else:
                await http.get(f"http://{service.name}/")

    service.add(hangs, echoes)
    async with AsyncClient(node.address) as registry:
        _, healthy = await registry.lookup(service.name)
        transport = plugins.httpx.AsyncServiceTransport(registry, service.name, by=first)
        async with httpx.AsyncClient(transport=transport) as http:
            await asyncio.gather(*(call() for _ in range(5)), return_exceptions=True)
        assert healthy == await registry.pick(service.name, by=first)


@each_library
def test_status_500_is_not_retried_but_ejects_the_instance(service, library):
    async def has_lost_its_database(request):
        return web.Response(status=500)

    service.add(has_lost_its_database, echoes)
    caller = service.caller(library, by=first)
    assert [500] * 5 + [200] == [caller.send("GET", "/")[0] for _ in range(6)]


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("fault", [disconnects, hangs])
async def test_aiohttp_ejects_an_instance_that_fails_in_a_chunked_body(service, node, method, fault):
    async def fails_after_a_chunk(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"half")
        await fault(request)
        return response

    async def call():
        timeout = aiohttp.ClientTimeout(sock_read=0.3)
        async with registry.http(service.name, by=first).request(method, "/", timeout=timeout) as response:
            await response.text()

    service.add(fails_after_a_chunk, echoes)
    async with AsyncClient(node.address) as registry:
        _, healthy = await registry.lookup(service.name)
        await asyncio.gather(*(call() for _ in range(5)), return_exceptions=True)
        assert healthy == await registry.pick(service.name, by=first)


@pytest.mark.parametrize("use", ["stream", "release", "close"])
async def test_an_unfinished_body_does_not_remain_a_call_in_progress(service, node, use):
    def records_load(instances, calls):
        loads.append(calls.load(instances[0]))
        return instances[0]

    loads = []
    service.add(hangs_in_the_body)
    async with AsyncClient(node.address) as registry, registry.http(service.name).post("/") as response:
        if use == "stream":
            await response.content.readany()
        elif use == "release":
            response.release()
        else:
            response.close()
        for _ in range(2):
            await registry.pick(service.name, by=records_load)
    assert loads[1] <= loads[0], "the load grows only while a call is in progress"


async def test_the_end_of_one_block_does_not_close_the_session_of_another(service, node):
    service.add(echoes)
    async with AsyncClient(node.address) as registry, registry.http(service.name) as http:
        async with registry.http(service.name):
            pass
        async with http.get("/") as response:
            assert 200 == response.status


async def test_the_end_of_a_block_does_not_close_the_session_of_a_caller_without_one(service, node):
    service.add(echoes)
    async with AsyncClient(node.address) as registry:
        stored = registry.http(service.name)
        async with registry.http(service.name) as http:
            http.headers["X-User"] = "ann"
        async with stored.get("/") as response:
            assert 200 == response.status
        assert "X-User" not in registry.http(service.name).headers, "the next block starts afresh"


async def test_a_hanging_instance_cannot_take_all_connections(service, node):
    service.add(hangs_in_the_body, echoes)
    async with AsyncClient(node.address) as registry:
        # aiohttp's default limit for a whole pool is 100.
        stuck = await asyncio.gather(*(registry.http(service.name, by=first).post("/") for _ in range(100)))
        healthy = registry.http(service.name, by=lambda instances, calls: instances[-1])
        async with asyncio.timeout(5), healthy.get("/") as response:
            assert 200 == response.status
        for response in stuck:
            response.close()


async def test_aiohttp_does_not_unpack_a_compressed_body_ahead(service, node):
    async def sends_zeros(request):
        return web.Response(body=gzip.compress(bytes(size)), headers={"Content-Encoding": "gzip"})

    size = 100_000_000
    service.add(sends_zeros)
    async with AsyncClient(node.address) as registry, registry.http(service.name).get("/") as response:
        assert len(await response.content.readany()) < size


def test_requests_drops_its_connections_to_instances_that_have_left(service, node, registry):
    adapter = plugins.requests.ServiceAdapter(registry, service.name)
    with requests.Session() as http:
        http.mount("http://", adapter)
        for _deployment in range(5):
            node.register(service.name, service.serve(echoes), ID=service.name)
            registry.lookup(service.name, max_age=0)
            assert 200 == http.get(f"http://{service.name}/", timeout=10).status_code
        assert len(adapter._services[service.name].poolmanager.pools) <= 2


def test_a_redirect_to_the_callers_host_header_stays_in_the_service(service, node):
    async def adds_slash(request):
        if request.path == "/orders":
            raise web.HTTPTemporaryRedirect(f"http://{request.host}/orders/")
        return web.Response(text=f"{request.host} {request.headers['Authorization']}")

    service.add(adds_slash)
    host = f"127.0.0.1:{service.serve(unavailable)}"
    with Client(node.address) as registry:
        response = registry.http(service.name).get("/orders", headers={"Host": host, "Authorization": "x"})
    assert f"{host} x" == response.text


@each_library
def test_a_retry_returns_to_the_only_reachable_instance(service, library):
    async def is_busy_once(request):
        return await (unavailable if service.requests[is_busy_once] == 1 else echoes)(request)

    service.add(is_busy_once)
    service.add_refusing()
    assert (200, "GET /") == service.caller(library, by=first).send("GET", "/")


@pytest.mark.parametrize("scheme", ["http:", ""])
def test_a_redirect_to_the_name_of_the_service_keeps_its_credentials(service, node, scheme):
    async def knows_its_name(request):
        if request.path == "/orders":
            raise web.HTTPSeeOther(f"{scheme}//{service.name}/orders/7")
        return web.Response(text=request.headers.get("Authorization", "anonymous"))

    service.add(knows_its_name)
    with Client(node.address) as registry:
        assert "x" == registry.http(service.name).post("/orders", headers={"Authorization": "x"}).text


async def renews_cookie(request):
    """Respond with the user of a request. Like a sliding session, set that cookie again."""
    user = request.query.get("login") or request.cookies.get("user", "")
    return web.Response(text=user, headers={"Set-Cookie": f"user={user}"} if user else {})


@pytest.mark.parametrize("options", [{"headers": {"cookie": "a=b; user=7"}}, {"cookies": {"user": "7"}}])
def test_http_neither_stores_nor_replaces_the_cookie_of_one_request(service, node, options):
    service.add(renews_cookie)
    with Client(node.address) as registry:
        http = registry.http(service.name)
        assert "7" == http.get("/", **options).text
        assert "" == http.get("/").text
        http.get("/?login=8")
        assert "7" == http.get("/", **options).text
        assert "8" == http.get("/").text


def test_http_can_keep_no_cookies(service, node):
    service.add(renews_cookie)
    with Client(node.address) as registry:
        registry.http(service.name).get("/?login=7")
        registry.http(service.name, keep_cookies=False).get("/?login=8")
        assert "" == registry.http(service.name, keep_cookies=False).get("/").text


async def test_a_request_from_a_middleware_does_not_affect_the_outer_request(service, node):
    async def fetch_token(request, handler):
        async with http.get("/token"):
            return await handler(request)

    service.add(renews_cookie)
    url = f"http://127.0.0.1:{service.serve(unavailable)}/"
    async with AsyncClient(node.address) as registry:
        http = registry.http(service.name)
        for target in ("/", url):
            async with http.get(target, cookies={"user": "7"}, middlewares=[fetch_token]) as response:
                assert 200 == response.status
        assert [] == list(http.cookie_jar)


@pytest.mark.parametrize(("options", "warnings"), [({}, 1), ({"keep_cookies": True}, 0)])
def test_http_warns_once_if_it_keeps_a_cookie_unasked(service, node, caplog, options, warnings):
    service.add(renews_cookie)
    with Client(node.address) as registry:
        registry.http(service.name, **options).get("/?login=7")
        assert "7" == registry.http(service.name, **options).get("/").text
    assert warnings == caplog.text.count("keep_cookies=False")


@pytest.mark.parametrize("timeout", [4, aiohttp.ClientTimeout(total=4)])
def test_a_request_with_its_own_timeout_leaves_a_dead_host(service, node, timeout):
    service.add(echoes)
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as dead,
        socket.create_connection(
            dead.getsockname()
        ),  # This fills the backlog, so Linux ignores other callers.
        Client(node.address) as registry,
    ):
        node.register(service.name, dead.getsockname()[1], Meta={"zone": "a"})
        assert 200 == registry.http(service.name, prefer={"zone": "a"}).post("/", timeout=timeout).status


@each_library
def test_an_instance_with_a_malformed_host_name_is_skipped(service, library):
    service.register(1, Address="127.0..1")
    service.add(echoes)
    assert (200, "POST /") == service.caller(library, by=first).send("POST", "/")


async def test_async_httpx_retries_after_a_late_tls_alert(service, node, monkeypatch):
    """With TLS 1.3, the rejection of a client's certificate arrives when the response is read."""

    async def reject_once(pool, request):
        monkeypatch.undo()
        raise ssl.SSLError("tlsv1 alert unknown ca")

    service.add(echoes, echoes)
    monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", reject_once)
    async with AsyncClient(node.address) as registry:
        transport = plugins.httpx.AsyncServiceTransport(registry, service.name)
        async with httpx.AsyncClient(transport=transport) as http:
            assert 200 == (await http.get(f"http://{service.name}/")).status_code

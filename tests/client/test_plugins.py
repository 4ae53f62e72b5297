"""Frameworks keep their program registered, and the workers of one server are one instance."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest
import uvicorn
from aiohttp import web

from raftreg.client import AsyncClient, Client, plugins
from raftreg.client.plugins import workers
from raftreg.client.plugins.workers import Worker
from raftreg.client.process.shutdown import GracefulShutdown
from raftreg.client.serving.registration import AfterWorkerExit
from tests.client.scripts import run_script
from tests.e2e.cluster import wait_until


@pytest.fixture(autouse=True)
def _environment(node, monkeypatch, tmp_path):
    """The plugins find the registry in a variable."""
    monkeypatch.setenv("RAFTREG_HTTP_ADDR", node.address)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)


@pytest.fixture
def port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def test_aiohttp_application_is_registered_while_it_serves(registry, port):

    async def run():
        app = web.Application()
        app.cleanup_ctx.append(plugins.aiohttp.registered("aiohttp", port=port, tags=["v2"]))
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        await asyncio.to_thread(
            wait_until, "the registration", lambda: bool(registry.lookup("aiohttp", tag="v2"))
        )
        await runner.cleanup()

    asyncio.run(run())
    wait_until("the deregistration", lambda: not registry.lookup("aiohttp").all, 10)
    assert not registry.lookup("aiohttp")


def test_starlette_lifespan_wraps_the_applications_own(registry, port):
    order = []

    @asynccontextmanager
    async def own(app):
        order.append(f"{app.name} begins")
        yield {"state": 1}
        order.append("ends")

    async def run():
        lifespan = plugins.starlette.registered("starlette", port=port, inner=own)
        async with lifespan(SimpleNamespace(name="app")) as state:
            server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", port)
            async with server:
                await asyncio.to_thread(
                    wait_until, "the registration", lambda: bool(registry.lookup("starlette"))
                )
            return state

    assert {"state": 1} == asyncio.run(run())
    assert ["app begins", "ends"] == order
    wait_until("the deregistration", lambda: not registry.lookup("starlette").all, 10)


async def test_a_plugin_keeps_tags_that_can_be_read_only_once(registry):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        tags = map(str.strip, ["v2 ", " blue"])
        async with plugins.starlette.registered("mapped", port=listener.getsockname()[1], tags=tags)(None):
            assert ("v2", "blue") == registry.pick("mapped").tags


async def test_uvicorn_worker_that_was_signalled_while_loading_does_not_register(registry):
    server = uvicorn.Server(uvicorn.Config(None, log_config=None))
    previous_handler = signal.signal(signal.SIGTERM, server.handle_exit)
    try:
        signal.raise_signal(signal.SIGTERM)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            async with plugins.starlette.registered("signalled", port=listener.getsockname()[1])(None):
                assert () == registry.lookup("signalled").all
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def test_only_the_last_worker_deregisters():

    async def run(port):
        all_three = [Worker("one", port) for _ in range(3)]
        for worker in all_three:
            await worker.enter()
        answers = [await worker.leave(told=False) for worker in all_three]
        for worker in all_three:
            worker.close()
        return answers

    assert [AfterWorkerExit.OTHERS, AfterWorkerExit.OTHERS, AfterWorkerExit.NOTHING] == asyncio.run(run(1))


@pytest.mark.parametrize(
    ("parent_has_port", "is_spawned", "told", "left"),
    [
        (False, False, True, AfterWorkerExit.NOTHING),  # a server of one process; gunicorn at its end
        (True, False, True, AfterWorkerExit.A_GAP),  # gunicorn replaces its workers at SIGHUP
        (True, False, False, AfterWorkerExit.A_GAP),  # and after their last request
        (True, True, True, AfterWorkerExit.NOTHING),  # uvicorn at its end
        (True, True, False, AfterWorkerExit.A_GAP),  # uvicorn replaces a worker after its last request
    ],
)
def test_replaced_worker_does_not_deregister(monkeypatch, parent_has_port, is_spawned, told, left):

    async def run():
        worker = Worker("replaced", 1)
        await worker.enter()
        try:
            return await worker.leave(told=told)
        finally:
            worker.close()

    monkeypatch.setattr(workers.ports, "parent_listens", lambda port: parent_has_port)
    monkeypatch.setattr(workers.multiprocessing, "parent_process", lambda: is_spawned or None)
    monkeypatch.setattr(GracefulShutdown, "precedes_server", True)
    assert left is asyncio.run(run())


def test_unknown_parent_gets_time_to_start_another_worker(monkeypatch):
    """As on systems without /proc."""

    async def run():
        with socket.create_server(("127.0.0.1", 0)) as server:
            former, successor = (Worker("unknown", server.getsockname()[1]) for _ in range(2))
            await former.enter()
            leaving = asyncio.create_task(former.leave(told=False))
            await asyncio.sleep(0.1)
            await successor.enter()
            answers = [await leaving]
            former.close()
        answers.append(await successor.leave(told=False))
        successor.close()
        return answers

    monkeypatch.setattr(workers.ports, "parent_listens", lambda port: None)
    assert [AfterWorkerExit.OTHERS, AfterWorkerExit.NOTHING] == asyncio.run(run())


GUNICORN = """
from raftreg.client import plugins

def app(environ, start_response):
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]

app = plugins.wsgi.registered(app, "gunicorn", port={port}, drain=0.1)
"""


@pytest.mark.parametrize("preload", [[], ["--preload"]])
def test_four_workers_of_gunicorn_are_one_instance(registry, port, tmp_path, preload):
    """All the time, while workers are replaced under load; and gone when the server ends."""
    (tmp_path / "shop.py").write_text(GUNICORN.format(port=port))
    command = [
        sys.executable,
        "-m",
        "gunicorn",
        "-w4",
        "--max-requests=50",
        f"-b127.0.0.1:{port}",
        *preload,
        "shop:app",
    ]
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    with (tmp_path / "log").open("wb") as log:
        server = subprocess.Popen(command, env=environ, cwd=tmp_path, stdout=log, stderr=log)
    try:
        wait_until("the registration", lambda: bool(registry.lookup("gunicorn")), 30)
        counts = set()
        for _ in range(260):
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=20) as answer:
                assert b"ok" == answer.read()
            counts.add((len(registry.lookup("gunicorn")), len(registry.lookup("gunicorn").all)))
        assert {(1, 1)} == counts
        assert (tmp_path / "log").read_text().count("Autorestarting worker") >= 2
    finally:
        server.send_signal(signal.SIGTERM)
        server.wait(30)
    wait_until("the deregistration, before the TTL expires", lambda: not registry.lookup("gunicorn").all, 5)


@pytest.mark.parametrize(
    ("command", "processes", "code"),
    [
        ("shop.py", 1, -signal.SIGTERM),
        ("-m gunicorn -k gevent -w2 --graceful-timeout 60 -b127.0.0.1:{port} shop:app", 2, 0),
    ],
)
def test_a_wsgi_server_deregisters_at_sigterm_and_exits(registry, port, tmp_path, command, processes, code):
    """wsgiref has no handler for SIGTERM. Under gevent, a handler runs in any greenlet."""
    main = f"""
import os
open(f"loaded-{{os.getpid()}}", "w").close()
if __name__ == "__main__":
    from wsgiref.simple_server import make_server
    make_server("127.0.0.1", {port}, app).serve_forever()
"""
    (tmp_path / "shop.py").write_text(GUNICORN.format(port=port) + main)
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path]), "HOME": str(tmp_path)}
    server = subprocess.Popen([sys.executable, *command.format(port=port).split()], env=environ, cwd=tmp_path)
    try:
        wait_until("the registration", lambda: bool(registry.lookup("gunicorn")), 30)
        # A gevent worker that is still starting would miss the signal.
        wait_until("all workers", lambda: len(list(tmp_path.glob("loaded-*"))) == processes, 30)
    finally:
        server.send_signal(signal.SIGTERM)
    assert code == server.wait(30)
    wait_until("the deregistration", lambda: not registry.lookup("gunicorn").all, 5)


def _greeter(name):
    """A gRPC server that says who it is."""

    async def greet(request, context):
        await asyncio.sleep(0.3 if request == b"slowly" else 0)
        return name

    async def stream(requests, context):
        async for request in requests:
            yield request + name

    server = grpc.aio.server()
    methods = {
        "Greet": grpc.unary_unary_rpc_method_handler(greet),
        "Chat": grpc.stream_stream_rpc_method_handler(stream),
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("shop.Greeter", methods),))
    return server, server.add_insecure_port("127.0.0.1:0")


def test_a_grpc_channel_follows_the_instances(node):
    """Calls are shared out, and one in progress ends where it began."""

    async def run():
        (one, first), (other, second) = _greeter(b"one"), _greeter(b"other")
        await one.start()
        await other.start()
        node.register("greeter", first)
        async with AsyncClient() as registry, plugins.grpc.channel("greeter", registry=registry) as channel:
            greet = channel.unary_unary("/shop.Greeter/Greet")
            seen = [{await greet(b"hello") for _ in range(4)}]
            node.register("greeter", second)
            await asyncio.to_thread(wait_until_count, node, 2)
            while len(await registry.lookup("greeter")) < 2:  # noqa: ASYNC110  # a lookup has no event
                await asyncio.sleep(0.01)
            seen.append({await greet(b"hello") for _ in range(4)})
            chat = channel.stream_stream("/shop.Greeter/Chat")

            async def words():
                for word in (b"a ", b"b "):
                    yield word

            seen.append([len(answer) > 2 async for answer in chat(words())])
            slow = [asyncio.ensure_future(_value(greet(b"slowly"))) for _ in range(2)]
            await asyncio.sleep(0.1)
            await asyncio.to_thread(node.put, f"/v1/agent/service/deregister/greeter-{first}")
            while len(await registry.lookup("greeter")) > 1:  # noqa: ASYNC110  # a lookup has no event
                await asyncio.sleep(0.01)
            seen.append({await greet(b"hello") for _ in range(4)})
            seen.append(set(await asyncio.gather(*slow)))
        await one.stop(None)
        await other.stop(None)
        return seen

    assert [{b"one"}, {b"one", b"other"}, [True, True], {b"other"}, {b"one", b"other"}] == asyncio.run(run())


def test_a_grpc_call_may_stream_in_one_direction(node):
    async def run():
        server, port = _greeter(b"one")
        await server.start()
        node.register("streamer", port)
        async with AsyncClient() as registry, plugins.grpc.channel("streamer", registry=registry) as channel:
            responses = channel.unary_stream("/shop.Greeter/Chat")(b"a ")
            assert [b"a one"] == [response async for response in responses]
            assert b"b one" == await channel.stream_unary("/shop.Greeter/Chat")(iter([b"b "]))
        await server.stop(None)

    asyncio.run(run())


@pytest.mark.parametrize("kind", ["unary_unary", "stream_stream"])
@pytest.mark.parametrize(
    ("has_node", "wait_for_ready", "code"),
    [(True, False, "UNAVAILABLE"), (True, True, "DEADLINE_EXCEEDED"), (False, False, "DEADLINE_EXCEEDED")],
)
def test_grpc_call_without_an_instance_raises_a_grpc_error(node, port, kind, has_node, wait_for_ready, code):

    async def run():
        address = node.address if has_node else f"127.0.0.1:{port}"
        async with (
            AsyncClient(address, timeout=60) as registry,
            plugins.grpc.channel("nobody", registry=registry) as channel,
        ):
            request = b"" if kind == "unary_unary" else iter([b""])
            timeout = 20 if code == "UNAVAILABLE" else 0.2
            call = getattr(channel, kind)("/shop.Greeter/Greet")(
                request, timeout=timeout, wait_for_ready=wait_for_ready
            )
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await asyncio.wait_for(call if kind == "unary_unary" else call.read(), 30)
            return raised.value.code().name, (await call.code()).name

    assert (code, code) == asyncio.run(run())


def test_a_grpc_call_with_wait_for_ready_waits_for_an_instance(node, port):
    """One that accepts no connection does not count."""

    async def run():
        server, listening = _greeter(b"awaited")
        await server.start()
        async with plugins.grpc.channel("awaited") as channel:
            call = channel.unary_unary("/shop.Greeter/Greet")(b"", timeout=30, wait_for_ready=True)
            for place in (port, listening):
                await asyncio.sleep(0.2)
                await asyncio.to_thread(node.register, "awaited", place)
            result = await call
        await server.stop(None)
        return result

    assert b"awaited" == asyncio.run(run())


async def _value(call):
    return await call


def wait_until_count(node, count):
    """Wait until the registry has that many instances."""
    with Client(node.address) as registry:
        wait_until("the registration", lambda: len(registry.lookup("greeter")) == count, 10)


def test_instance_id_needs_exactly_one_matching_plugin():
    with pytest.raises(ValueError, match="No plugin registers"):
        plugins.instance_id("twice")
    plugins.aiohttp.registered("twice", port=1, address="shop.example")
    assert "twice-shop.example-1" == plugins.instance_id("twice")
    plugins.starlette.registered("twice", port=2)
    assert "twice-127.0.0.1-2" == plugins.instance_id("twice", port=2)
    with pytest.raises(ValueError, match="Pass `port`"):
        plugins.instance_id("twice")


async def test_a_grpc_channel_avoids_a_preferred_instance_that_is_down(node, port):
    server, listening = _greeter(b"remote")
    await server.start()
    node.register("zoned-greeter", port, Meta={"zone": "a"})
    node.register("zoned-greeter", listening)
    try:
        async with plugins.grpc.channel("zoned-greeter", prefer={"zone": "a"}) as channel:
            greet = channel.unary_unary("/shop.Greeter/Greet")
            assert b"remote" == await greet(b"", timeout=5, wait_for_ready=True)
            assert b"remote" == await greet(b"", timeout=5)
    finally:
        await server.stop(None)


async def test_a_cancelled_lifespan_says_that_its_registration_has_ended(port, caplog):
    with pytest.raises(asyncio.CancelledError):
        async with plugins.starlette.registered("cancelled-lifespan", port=port)(None):
            raise asyncio.CancelledError
    assert "no longer registers cancelled-lifespan" in caplog.text


def test_a_new_worker_joins_its_server_on_a_full_disk(node, port):
    program = f"""
        import resource
        from raftreg.client import plugins

        resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))  # Every write to a file fails, as on a full disk.
        with socket.create_server(("127.0.0.1", {port})):
            plugins.wsgi.registered(None, "full-disk", port={port}, drain=0)
            print(len(Client().lookup("full-disk")))
    """
    assert "1" == run_script(node, program)

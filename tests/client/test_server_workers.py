"""A server stays correctly registered while its workers are busy, replaced, or forked from a master."""

import asyncio
import os
import signal
import socket
import textwrap
import time
from contextlib import ExitStack

import pytest

from raftreg.client import AsyncClient
from raftreg.client.plugins.workers import Worker
from raftreg.client.process import ports, uwsgi_hooks
from raftreg.client.process.shutdown import stopping
from raftreg.client.serving.registration import AfterWorkerExit, InstanceSpec
from tests.asynchronous import until
from tests.client.conftest import Registrar
from tests.client.following import Consumer, eventually
from tests.client.listening import Gateway
from tests.client.servers import (
    GUNICORN,
    SERVERS,
    UWSGI,
    describe,
    is_alive,
    needs_uwsgi,
    running,
    workers_that_see,
)
from tests.client.test_registration import free_port

READY_APPLICATION = """
import json, os
from raftreg.client import plugins

def ready():
    open(f"ready-{os.getpid()}", "w").close()
    return True

def describe(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps({"limit": 0, "pid": os.getpid()}).encode()]

application = plugins.wsgi.registered(
    describe, os.environ["SERVICE"], port=int(os.environ["PORT"]), ready=ready, drain=0.1
)
"""


@pytest.mark.parametrize("loading", ["--preload", "-c importing.py"])
def test_ready_runs_only_in_the_workers_of_a_preloaded_application(loading, node, registry, tmp_path):
    port = free_port()
    service = f"ready-{port}"
    (tmp_path / "ready_shop.py").write_text(READY_APPLICATION)
    (tmp_path / "importing.py").write_text("import ready_shop")
    command = GUNICORN.replace("django_shop", f"{loading} ready_shop").format(port=port)
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)) as server:
        old_workers = workers_that_see(0, port, 2)
        eventually(lambda: registry.lookup(service))
        lookups = Consumer(registry.watch(service))
        server.send_signal(signal.SIGHUP)
        eventually(lambda: not any(is_alive(pid) for pid in old_workers))
        workers = old_workers | workers_that_see(0, port, 2)
        assert {f"ready-{pid}" for pid in workers} == {file.name for file in tmp_path.glob("ready-*")}
        assert {1} == {len(instances) for instances in lookups.values}
        server.terminate()
        assert 0 == server.wait(60)
        assert not registry.lookup(service, max_age=0).all


EMBEDDED_SERVER = """
from gunicorn.app.base import BaseApplication

class Server(BaseApplication):
    def load_config(self):
        self.cfg.set("bind", "127.0.0.1:" + os.environ["PORT"])
        self.cfg.set("workers", 2)

    def load(self):
        return application

Server().run()
"""


def test_plugin_warns_once_if_its_process_later_becomes_gunicorns_master(node, tmp_path, capfd):
    port = free_port()
    (tmp_path / "embedded.py").write_text(READY_APPLICATION + EMBEDDED_SERVER)
    with running("embedded.py", tmp_path, node, SERVICE=f"embedded-{port}", PORT=str(port)):
        workers_that_see(0, port, 2)
    assert 1 == capfd.readouterr().err.count("runs in the server's master process")


@needs_uwsgi
def test_ready_is_rejected_if_uwsgi_may_have_no_worker(node, tmp_path, capfd):
    port = free_port()
    (tmp_path / "ready_shop.py").write_text(READY_APPLICATION)
    command = UWSGI.replace("django_shop", "ready_shop --cheap").format(port=port)
    with running(command, tmp_path, node, SERVICE=f"cheap-{port}", PORT=str(port)) as server:
        assert 0 != server.wait(60)
    assert "`ready` needs a worker" in capfd.readouterr().err


@needs_uwsgi
def test_ready_is_accepted_if_uwsgi_has_cheap_turned_off(node, registry, tmp_path):
    port = free_port()
    (tmp_path / "ready_shop.py").write_text(READY_APPLICATION)
    command = UWSGI.replace("django_shop", "ready_shop --set cheap=false --set idle=0").format(port=port)
    with running(command, tmp_path, node, SERVICE=f"not-cheap-{port}", PORT=str(port)):
        assert workers_that_see(0, port, 1)


REQUIRED_APPLICATION = """
import json, os, signal
from fastapi import FastAPI
from raftreg.client import AsyncClient, Client, plugins

options = {"port": int(os.environ["PORT"]), "required": True}

def wsgi():
    signal.signal(signal.SIGUSR1, lambda number, frame: None)  # as for dumping stacks
    def describe(environ, start_response):
        start_response("200 OK", [])
        return [json.dumps({"limit": 0, "pid": os.getpid()}).encode()]
    return plugins.wsgi.registered(describe, "required", registry=Client(timeout=3), **options)

def asgi():
    app = FastAPI(lifespan=plugins.starlette.registered("required", registry=AsyncClient(timeout=3), **options))
    app.get("/")(lambda: {"limit": 0, "pid": os.getpid()})
    return app
"""


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(GUNICORN.replace("django_shop", "required_shop:wsgi()"), id="gunicorn"),
        # A health check that reaches a dying worker delays its replacement by the whole timeout.
        pytest.param(
            "-m uvicorn --workers 2 --timeout-worker-healthcheck 20 --port {port} --factory required_shop:asgi",
            id="uvicorn",
        ),
    ],
)
def test_an_outage_stops_a_required_server_only_at_its_start(command, tmp_path, capfd):
    port = free_port()
    command = command.format(port=port)
    (tmp_path / "required_shop.py").write_text(REQUIRED_APPLICATION)
    with ExitStack() as node_lifetime:
        node = node_lifetime.enter_context(Registrar())
        with running(command, tmp_path, node, PORT=str(port)):
            old_workers = workers_that_see(0, port, 2)
            node_lifetime.close()
            for pid in old_workers:
                os.kill(pid, signal.SIGKILL)
            assert old_workers.isdisjoint(workers_that_see(0, port, 2))
    with running(command, tmp_path, node, PORT=str(port)) as restarted:
        restarted.wait(60)
    assert "Unavailable" in capfd.readouterr().err


@needs_uwsgi
@pytest.mark.parametrize("loading", ["", "--lazy-apps"])
def test_a_required_uwsgi_server_survives_a_reload_during_an_outage(loading, tmp_path):
    port = free_port()
    (tmp_path / "required_shop.py").write_text(REQUIRED_APPLICATION + "application = wsgi()")
    command = UWSGI.replace("django_shop", f"required_shop {loading}").format(port=port)
    with ExitStack() as node_lifetime:
        node = node_lifetime.enter_context(Registrar())
        with running(command, tmp_path, node, PORT=str(port)) as server:
            old_workers = workers_that_see(0, port, 2)
            node_lifetime.close()
            server.send_signal(signal.SIGHUP)
            eventually(lambda: not any(is_alive(pid) for pid in old_workers))
            assert workers_that_see(0, port, 1)


def test_workers_are_replaced_without_waiting_for_a_silent_node(tmp_path):
    port = free_port()
    (tmp_path / "required_shop.py").write_text(REQUIRED_APPLICATION.replace("timeout=3", "timeout=600"))
    command = f"-m gunicorn -t600 --max-requests 3 -b 127.0.0.1:{port} required_shop:wsgi()"
    with ExitStack() as node_lifetime:
        node = node_lifetime.enter_context(Registrar())
        with running(command, tmp_path, node, PORT=str(port)):
            workers_that_see(0, port, 1)
            # Another process that loads the application must not make the server forget that it has started.
            with running(f"{command} --check-config", tmp_path, node, PORT=str(port)) as check:
                assert 0 == check.wait(60)
            node_lifetime.close()
            with socket.create_server(("127.0.0.1", node.port)):
                assert 3 == len(workers_that_see(0, port, 3))


def test_an_idle_connection_does_not_keep_a_hidden_master_registered(node, registry, tmp_path):
    port = free_port()
    service = f"idle-{port}"
    command = f"-m gunicorn -t600 --graceful-timeout 600 -c hidden_master.py -b 127.0.0.1:{port} django_shop"
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)) as server:
        (worker,) = workers_that_see(0, port, 1)
        with socket.create_connection(("127.0.0.1", port)):
            time.sleep(0.5)  # for the worker to start reading
            server.terminate()
            eventually(lambda: not registry.lookup(service).all)
            assert is_alive(worker)


def test_workers_that_outlive_a_killed_master_stay_registered(node, registry, tmp_path):
    port = free_port()
    service = f"orphans-{port}"
    command = SERVERS["gunicorn-uvicorn"].format(port=port)
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)) as server:
        workers_that_see(0, port, 2)
        eventually(lambda: registry.lookup(service))
        server.kill()
        time.sleep(2)
        assert bool(describe(port)) == bool(registry.lookup(service, max_age=0))


BLOCKING_APPLICATION = """
import ctypes, os
from django_shop import SERVICE, application as describe, registry

def application(environ, start_response):
    if environ["PATH_INFO"] == "/query":
        reader, writer = os.pipe()
        registry.kv.put(f"{SERVICE}-waits", "")
        # Like a database driver, this does not return to Python for a signal.
        ctypes.CDLL(None).read(reader, ctypes.create_string_buffer(1), 1)
        registry.kv.put(f"{SERVICE}-interrupted", "")
    return describe(environ, start_response)
"""


@pytest.mark.parametrize("workers", [1, 2])
def test_gunicorn_deregisters_while_a_sync_worker_waits_outside_python(workers, node, registry, tmp_path):
    port = free_port()
    service = f"driver-{port}"
    (tmp_path / "django_blocking.py").write_text(BLOCKING_APPLICATION)
    command = f"-m gunicorn -w{workers} -t600 --graceful-timeout 600 -b 127.0.0.1:{port} django_blocking"
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)) as server:
        workers_that_see(0, port, workers)
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"GET /query HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
            eventually(lambda: registry.kv.get(f"{service}-waits"))
            time.sleep(0.5)  # for the worker to enter the system call
            server.terminate()
            eventually(lambda: not registry.lookup(service).all)
            assert registry.kv.get(f"{service}-interrupted") is None


def test_gunicorn_deregisters_if_its_worker_gets_sigterm_before_the_master(node, registry, tmp_path):
    port = free_port()
    service = f"early-{port}"
    command = GUNICORN.replace("-w2", "-w1").format(port=port)
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port), DRAIN_S="60") as server:
        (worker,) = workers_that_see(0, port, 1)
        eventually(lambda: registry.lookup(service))
        os.kill(worker, signal.SIGTERM)
        time.sleep(0.1)
        server.terminate()
        eventually(lambda: not registry.lookup(service).all)
        assert is_alive(worker)  # It is still draining.


def test_gunicorn_on_a_unix_socket_stays_registered_during_a_reload(node, registry, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        port = proxy.getsockname()[1]
        service = f"proxied-{port}"
        # An application that loads faster would join before its predecessor has left.
        application = (
            "import os, time; time.sleep(1); from django_shop import *; open(f'{os.getpid()}.pid', 'w')"
        )
        (tmp_path / "django_slow.py").write_text(application)
        command = "-m gunicorn -b unix:shop.sock django_slow"
        with running(command, tmp_path, node, SERVICE=service, PORT=str(port)) as server:
            eventually(lambda: list(tmp_path.glob("*.pid")) and registry.lookup(service))
            lookups = Consumer(registry.watch(service))
            server.send_signal(signal.SIGHUP)
            eventually(lambda: len(list(tmp_path.glob("*.pid"))) == 2)
            assert {1} == {len(instances) for instances in lookups.values}
            server.terminate()
            assert 0 == server.wait(60)
            assert not registry.lookup(service, max_age=0).all


async def test_servers_on_one_port_of_different_addresses_are_independent():
    servers = [Worker("same-port", 1, address) for address in ("127.0.0.2", "127.0.0.3")]
    for worker in servers:
        await worker.enter()
    remaining = [await worker.leave(told=True) for worker in servers]
    for worker in servers:
        worker.close()
    assert [AfterWorkerExit.NOTHING, AfterWorkerExit.NOTHING] == remaining


async def test_a_uwsgi_worker_that_cannot_see_its_master_leaves_the_instance_to_a_successor(monkeypatch):
    """The option `uid` has this effect, and needs root."""
    worker = Worker("hidden-uwsgi", 1)
    await worker.enter()
    monkeypatch.setattr(ports, "parent_listens", lambda port: None)
    monkeypatch.setattr(uwsgi_hooks, "is_worker", lambda: True)
    remaining = await worker.leave(told=False)
    worker.close()
    assert AfterWorkerExit.A_GAP is remaining


class Replacement:
    """The only worker of a server that has started."""

    is_replacement = True
    told = None

    async def leave(self, *, told):
        self.told = told
        return AfterWorkerExit.A_GAP

    async def is_port_foreign(self):
        return False

    async def until_server_stops(self):
        await asyncio.Event().wait()

    def close(self):
        pass


@pytest.mark.parametrize("missed_signal", [False, True])
async def test_a_replacement_does_not_wait_for_its_registration(node, monkeypatch, caplog, missed_signal):
    """`ready` may need the loaded application, and a name lookup may hang."""

    async def ready():
        await asyncio.Event().wait()

    monkeypatch.setattr(type(stopping), "missed_signal", missed_signal)
    worker = Replacement()
    async with AsyncClient(node.address) as registry, asyncio.timeout(60):
        spec = InstanceSpec("pending", node.port, address="127.0.0.1", ttl=600, drain=0, ready=ready)
        async with registry._registered_program(spec, worker) as program:
            assert not program.registered
    assert worker.told is missed_signal, "a pending registration alone is no sign of a stop signal"
    assert ("ends before `ready` has returned" in caplog.text) is not missed_signal


def test_gunicorn_recognizes_a_worker_whose_loop_handles_its_signals(node, registry, tmp_path):
    port = free_port()
    service = f"aiohttp-{port}"
    application = f"""
        import os, time
        from aiohttp import web
        from raftreg.client import plugins
        time.sleep(1)  # An application that loads faster would join before its predecessor has left.
        async def describe(request):
            return web.json_response({{"limit": 0, "pid": os.getpid()}})
        app = web.Application()
        app.router.add_get("/", describe)
        app.cleanup_ctx.append(plugins.aiohttp.registered("{service}", port={port}, drain=0.1))
    """
    (tmp_path / "aiohttp_shop.py").write_text(textwrap.dedent(application))
    command = f"-m gunicorn --reuse-port -k aiohttp.GunicornWebWorker -b 127.0.0.1:{port} aiohttp_shop:app"
    with running(command, tmp_path, node) as server:
        (old_worker,) = workers_that_see(0, port, 1)
        eventually(lambda: registry.lookup(service))
        lookups = Consumer(registry.watch(service))
        server.send_signal(signal.SIGHUP)
        eventually(lambda: not is_alive(old_worker))
        workers_that_see(0, port, 1)
        assert {1} == {len(instances) for instances in lookups.values}


async def test_the_longer_ttl_for_a_gap_reaches_a_second_node(node):
    """A hung node would apply an abandoned write later, and undo the registration of the next version."""
    with Gateway(node) as first, Gateway(node) as second, socket.create_server(("127.0.0.1", 0)) as server:
        spec = InstanceSpec("extended", server.getsockname()[1])
        async with AsyncClient([first.address, second.address]) as client:
            program = client._registered_program(spec, Replacement())
            async with program:
                await until(lambda: program.registered)
                for gateway in (first, second):
                    gateway.delay_s = 1.5
                    gateway.paths.clear()
        assert all("/v1/agent/service/register" in gateway.paths for gateway in (first, second))

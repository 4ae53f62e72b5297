"""The client fits the libraries that an existing application already has."""

import asyncio
import socket
import warnings

import aiohttp
import anyio
import pytest
from aiohttp import web
from fastapi import FastAPI

from raftreg.client import AsyncClient, plugins
from tests.asynchronous import until
from tests.client.callers import ALL_LIBRARIES
from tests.client.following import Pool, logged


async def reads_late(request):
    await asyncio.sleep(float(request.query.get("delay", 0)))
    return web.Response(text=str(len(await request.content.read())))


@pytest.mark.parametrize("library", sorted(ALL_LIBRARIES.keys() - {"http"}))
def test_a_dead_host_gets_only_a_share_of_the_timeout(service, library, monkeypatch):
    limits = []
    connect = socket.socket.connect

    def record(connection, address):
        if address == dead.getsockname():
            limits.append(connection.gettimeout())
        connect(connection, address)

    def fail_after(seconds, original=anyio.fail_after):
        limits.append(seconds)
        return original(seconds)

    service.add(reads_late)
    # The connection fills the backlog, so Linux ignores other callers.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as dead,
        socket.create_connection(dead.getsockname()),
    ):
        service.register(dead.getsockname()[1], Meta={"zone": "a"})
        with monkeypatch.context() as patches:
            patches.setattr(socket.socket, "connect", record)
            patches.setattr(anyio, "fail_after", fail_after)
            assert (200, "0") == service.caller(library, prefer={"zone": "a"}).send("POST", "/", timeout=6)
    assert 6 / 4 in limits


def test_the_connect_limit_of_requests_does_not_cut_off_an_upload(service, monkeypatch):
    monkeypatch.setattr("raftreg.client.services.retries._CONNECT_S", 0.1)
    service.add(reads_late, reads_late)
    size = 32 << 20  # more than the sockets' buffers hold
    result = service.caller("requests").send("POST", "/?delay=0.5", timeout=None, body=bytes(size))
    assert (200, str(size)) == result


@pytest.mark.parametrize(("library", "absent"), [("httpx", "httpx2"), ("httpx2", "httpx")])
def test_each_transport_needs_only_its_own_library(run, library, absent):
    program = f"""
        sys.modules["{absent}"] = None
        import {library}
        from raftreg.client import plugins
        print(isinstance(plugins.{library}.ServiceTransport(Client(), "web"), {library}.BaseTransport))
    """
    assert "True" == run(program)


@pytest.mark.parametrize("event", ["startup", "shutdown", None])
async def test_the_fastapi_plugin_names_event_handlers_that_it_disables(node, caplog, event):
    def manage_database():
        pass

    async with AsyncClient(node.address) as registry:
        app = FastAPI(lifespan=plugins.starlette.registered("events", port=node.port, registry=registry))
        if event:
            with warnings.catch_warnings(action="ignore"):  # FastAPI has deprecated it.
                app.on_event(event)(manage_database)
        async with app.router.lifespan_context(app):
            assert bool(event) == bool(logged(caplog, "WARNING", "manage_database"))


def test_only_a_django_service_is_warned_of_an_underscore(run):
    program = """
        import logging
        from raftreg.client import plugins
        logging.basicConfig(stream=sys.stdout)
        server = socket.create_server(("127.0.0.1", 0))
        plugins.wsgi.registered(None, "flask_shop", port=server.getsockname()[1])
        import django.core.wsgi
        plugins.wsgi.registered(None, "django_shop", port=server.getsockname()[1])
    """
    (warning,) = run(program).splitlines()
    assert "Name the service django-shop" in warning


@pytest.mark.usefixtures("short_waits")
async def test_a_tracer_sees_only_the_calls_of_the_application(node, monkeypatch):
    paths = []
    create = aiohttp.ClientSession.__init__

    async def record(session, context, request):
        paths.append(request.url.path)

    def create_with_tracer(session, **options):
        """OpenTelemetry's instrumentation does this."""
        tracer = aiohttp.TraceConfig()
        tracer.on_request_start.append(record)
        create(session, trace_configs=[tracer], **options)

    monkeypatch.setattr(aiohttp.ClientSession, "__init__", create_with_tracer)
    async with AsyncClient(node.address) as registry, registry.registered("traced", port=node.port, drain=0):
        settings = await registry.config("traced/", Pool)
        await registry.kv.put("traced/size", "3")
        await until(lambda: settings.value.size == 3)
    assert ["/v1/kv/traced/size"] == paths

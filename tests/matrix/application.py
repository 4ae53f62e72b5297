"""An application that uses one feature of the client: `python application.py FUNCTION NAME`.

It prints JSON lines with the version of the data that it sees, and with the client's health. NAME is its own service or
lock. SIGUSR1 makes a synchronous application fork.
"""

import asyncio
import base64
import inspect
import json
import logging
import os
import queue
import signal
import socket
import sys
import threading
import time
from dataclasses import dataclass

from raftreg.client import AsyncClient, Client, plugins

TTL_S = float(os.environ["TTL_S"])
POLL_S = 0.5
fork_requested = threading.Event()
reported = {}


def report(subject, value):
    if subject not in reported or reported[subject] != value:
        reported[subject] = value
        os.write(sys.stdout.fileno(), json.dumps({subject: value}).encode() + b"\n")


def see(version):
    """Report a version. After a fork the child goes on, like a worker of `gunicorn --preload`."""
    report("version", int(version or 0))
    if fork_requested.is_set():
        fork_requested.clear()
        if os.fork():
            os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
        report("forked", True)


def poll(read_version):
    while True:
        see(read_version())
        time.sleep(POLL_S)


async def async_poll(read_version):
    while True:
        see(read_version())
        await asyncio.sleep(POLL_S)


def work_while(condition):
    """After a fork the parent goes on. The child exits, and must not release what its parent holds."""
    while condition():
        time.sleep(POLL_S)
        if fork_requested.is_set():
            fork_requested.clear()
            if not os.fork():
                sys.exit()
            os.wait()
            report("forked", True)


@dataclass
class Settings:
    version: str = "0"


@dataclass
class Caller:
    """Stands in for a TLS connection from the service that one version of the intentions allows."""

    version: int

    def getpeercert(self):
        uri = f"spiffe://{os.environ['TRUST_DOMAIN']}/ns/default/dc/dc1/svc/v{self.version:03}"
        return {"subjectAltName": [("URI", uri)]}


def allowed_version(identity):
    return next((version for version in range(1, 100) if identity.allows(Caller(version))), 0)


def version_of(instances):
    return instances[0].meta["version"] if instances else 0


# --- Synchronous


def lookup(registry, name):
    poll(lambda: version_of(registry.lookup("web")))


def config(registry, name):
    settings = registry.config("app/", Settings)
    poll(lambda: settings.value.version)


def on_change(registry, name):
    versions = queue.SimpleQueue()
    registry.on_change("web", lambda instances: versions.put(version_of(instances)))
    poll(versions.get)


def config_on_change(registry, name):
    versions = queue.SimpleQueue()
    settings = registry.config("app/", Settings)
    settings.on_change(lambda value: versions.put(value.version))
    poll(versions.get)


def httpx(registry, name):
    import httpx

    with httpx.Client(transport=plugins.httpx.ServiceTransport(registry, "web"), timeout=30) as http:
        poll(lambda: http.get("http://web/").text)


def requests(registry, name):
    import requests

    with requests.Session() as http:
        http.mount("http://", plugins.requests.ServiceAdapter(registry, "web"))
        poll(lambda: http.get("http://web/").text)


def kv_watch(registry, name):
    for entry in registry.kv.watch("app/"):
        see(entry.text)


def events(registry, name):
    entry = registry.kv.get("app/version")
    see(entry.text)
    for change in registry.events(since=entry.modify_index, under="app/", values=True):
        see(base64.b64decode(change.fields["Value"]))


def identity(registry, name):
    own = registry.identity("db")
    poll(lambda: allowed_version(own))


def registered(registry, name, **options):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        registry.registered(name, port=server.getsockname()[1], drain=0, **options),
    ):
        work_while(lambda: True)


def ready(registry, name):
    registered(registry, name, ready=lambda: True)


def lock(registry, name):
    with registry.lock(f"{name}/.lock", ttl=TTL_S) as held:
        work_while(lambda: held.held)


def leader(registry, name):
    @registry.leader(f"{name}/.lock", ttl=TTL_S)
    def lead():
        work_while(lambda: lead.lock.held)

    lead()


# --- Asynchronous


async def async_lookup(registry, name):
    while True:
        see(version_of(await registry.lookup("web")))
        await asyncio.sleep(POLL_S)


async def async_config(registry, name):
    settings = await registry.config("app/", Settings)
    await async_poll(lambda: settings.value.version)


async def async_watch(registry, name):
    async for instances in registry.watch("web"):
        see(version_of(instances))


async def async_config_watch(registry, name):
    settings = await registry.config("app/", Settings)
    async for value in settings.watch():
        see(value.version)


async def async_httpx(registry, name):
    import httpx

    async with httpx.AsyncClient(
        transport=plugins.httpx.AsyncServiceTransport(registry, "web"), timeout=30
    ) as http:
        while True:
            response = await http.get("http://web/")
            see(response.text)
            await asyncio.sleep(POLL_S)


async def async_kv_watch(registry, name):
    async for entry in registry.kv.watch("app/"):
        see(entry.text)


async def async_events(registry, name):
    entry = await registry.kv.get("app/version")
    see(entry.text)
    async for change in registry.events(since=entry.modify_index, under="app/", values=True):
        see(base64.b64decode(change.fields["Value"]))


async def async_identity(registry, name):
    own = await registry.identity("db")
    await async_poll(lambda: allowed_version(own))


async def async_registered(registry, name, **options):
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with registry.registered(name, port=server.getsockname()[1], drain=0, **options):
            await asyncio.Event().wait()


async def async_ready(registry, name):
    await async_registered(registry, name, ready=lambda: True)


async def async_lock(registry, name):
    async with registry.lock(f"{name}/.lock", ttl=TTL_S):
        await asyncio.Event().wait()


async def async_leader(registry, name):
    @registry.leader(f"{name}/.lock", ttl=TTL_S)
    async def lead():
        await asyncio.Event().wait()

    await lead()


# --- The main program


def report_health(registry):
    def keep_reporting():
        while True:
            report("healthy", registry.health().ok)
            time.sleep(POLL_S)

    threading.Thread(target=keep_reporting, daemon=True).start()


async def async_main(function, name):
    async with AsyncClient() as registry:
        report_health(registry)
        await function(registry, name)


def main(function, name):
    logging.basicConfig(format="%(levelname)s %(message)s")
    logging.getLogger("raftreg").setLevel(logging.INFO)
    signal.signal(signal.SIGUSR1, lambda *_: fork_requested.set())
    if inspect.iscoroutinefunction(function):
        asyncio.run(async_main(function, name))
        return
    with Client() as registry:
        report_health(registry)
        function(registry, name)


if __name__ == "__main__":
    main(globals()[sys.argv[1]], sys.argv[2])

"""The manual's snippets keep apps registered under common servers, and no call fails during a shutdown."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path

import pytest

from raftreg.client import AsyncClient, Client
from tests.client.test_registration import free_port
from tests.e2e.cluster import wait_until
from tests.failures import DeadlineMissed

GUIDE = Path(__file__).parents[2] / "docs" / "client.md"
AIOHTTP = """
from aiohttp import web
from raftreg.client import plugins

async def hello(request):
    return web.Response(text="hello")

app = web.Application()
app.router.add_get("/", hello)
{line}
if __name__ == "__main__":
    web.run_app(app, port=8080)
"""
FASTAPI = """
from contextlib import asynccontextmanager
from fastapi import FastAPI
from raftreg.client import plugins

@asynccontextmanager
async def lifespan(app):
    yield {{"greeting": "hello"}}

{line}

@app.get("/")
async def hello():
    return "hello"
"""
FLASK = """
from flask import Flask
from raftreg.client import plugins

app = Flask(__name__)

@app.get("/")
def hello():
    return "hello"

{line}
"""
SERVERS = {
    "run_app": (AIOHTTP, "run_app.py"),
    "uvicorn": (FASTAPI, "-m uvicorn uvicorn_:app --port 8080"),
    "uvicorn, two workers": (FASTAPI, "-m uvicorn uvicorn_two_workers:app --port 8080 --workers 2"),
    "gunicorn": (FLASK, "-m gunicorn -w4 -b 127.0.0.1:8080 gunicorn_:app"),
    "gunicorn, preload": (FLASK, "-m gunicorn -w2 --preload -b 127.0.0.1:8080 gunicorn_preload:app"),
    "gunicorn of uvicorn": (
        FASTAPI,
        "-m gunicorn -w2 -k uvicorn_worker.UvicornWorker -b 127.0.0.1:8080 gunicorn_of_uvicorn:app",
    ),
}


class Started:
    """A server with a program of the manual."""

    def __init__(self, name, folder, address):
        program, command = SERVERS[name]
        framework = {AIOHTTP: "aiohttp", FASTAPI: "FastAPI, Starlette", FLASK: "Flask"}[program]
        (line,) = re.findall(
            rf"^\| {framework} \| `(.*?registered.*?)`", GUIDE.read_text("utf-8"), re.MULTILINE
        )
        if program == FASTAPI:
            line = "app = " + line.replace("))", ", inner=lifespan))")
        line = re.sub(r"port=\d+", "port=8080", line)
        self.name, self.port = name, free_port()
        file = name.replace(", ", "_").replace(" ", "_") + ("" if "_" in name or " " in name else "_")
        text = program.format(line=line).replace("8080", str(self.port))
        (folder / f"{file}.py").write_text(text)
        environ = os.environ | {
            "RAFTREG_HTTP_ADDR": address,
            "PYTHONPATH": os.pathsep.join([str(folder), *sys.path]),
            "TMPDIR": str(folder),
        }
        with (folder / f"{file}.log").open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, *command.replace("8080", str(self.port)).split()],
                cwd=folder,
                env=environ,
                stdout=log,
                stderr=log,
            )

    def is_in(self, registry):
        """Whether the registry has it."""
        return any(one.port == self.port for one in registry.lookup("order").all)


class Callers:
    """Two clients that call the service all the time: by `registry.http`, and after a lookup for each call."""

    def __init__(self, address):
        self._address, self._over, self.counts, self.failures = address, threading.Event(), [0, 0], []
        self._threads = [
            threading.Thread(target=target) for target in (lambda: asyncio.run(self._fetch()), self._open)
        ]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error):
        self._over.set()
        for thread in self._threads:
            thread.join()

    async def _fetch(self):
        async with AsyncClient(self._address) as registry:
            while not self._over.is_set():
                try:
                    async with registry.http("order").get("/") as answer:
                        assert 200 == answer.status
                    self.counts[0] += 1
                except Exception as error:
                    self.failures.append(error)
                await asyncio.sleep(0.005)

    def _open(self):
        with Client(self._address) as registry:
            while not self._over.wait(0.005):
                try:
                    with urllib.request.urlopen(f"http://{registry.pick('order')}/", timeout=20) as answer:
                        assert 200 == answer.status
                    self.counts[1] += 1
                except Exception as error:
                    self.failures.append(error)


@pytest.mark.timeout(120)
def test_no_call_fails_while_servers_shut_down(node, tmp_path):
    servers = []
    try:
        with Client(node.address) as registry:
            servers += [Started(name, tmp_path, node.address) for name in SERVERS]
            for server in servers:
                wait_until("the servers", lambda server=server: bool(server.is_in(registry)), 60)
            assert len(servers) == len(registry.lookup("order").all)
            *others, last = servers
            with Callers(node.address) as callers:
                wait_until("more calls", lambda: min(callers.counts) > 50, 60)
                for server in others:
                    server.process.send_signal(signal.SIGTERM)
                for server in others:
                    server.process.wait(30)
                    wait_until("the deregistration", lambda server=server: not server.is_in(registry), 5)
                counts = list(callers.counts)
                wait_until(
                    "more calls",
                    lambda: all(new > old for new, old in zip(callers.counts, counts, strict=True)),
                    10,
                )
            assert [] == callers.failures
            last.process.send_signal(signal.SIGTERM)
            last.process.wait(30)
            wait_until("the deregistration", lambda: not registry.lookup("order").all, 5)
    finally:
        for server in servers:
            server.process.terminate()
            server.process.wait(30)


def test_a_uvicorn_worker_that_is_replaced_leaves_no_gap(node, tmp_path, monkeypatch):
    """Both workers reach their limit of requests at nearly the same moment."""
    monkeypatch.setitem(
        SERVERS,
        "limited",
        (FASTAPI, "-m uvicorn limited_:app --port 8080 --workers 2 --limit-max-requests 20"),
    )
    server = Started("limited", tmp_path, node.address)
    try:
        with Client(node.address) as registry:
            wait_until("the servers", lambda: bool(server.is_in(registry)), 60)
            counts, end = set(), time.monotonic() + 60
            while (tmp_path / "limited_.log").read_text().count("Started server process") < 4:
                if time.monotonic() >= end:
                    raise DeadlineMissed("the workers were not replaced")
                try:
                    urllib.request.urlopen(f"http://127.0.0.1:{server.port}/", timeout=20).close()
                except OSError:
                    continue  # uvicorn drops what such a worker has accepted and not read.
                finally:
                    counts.add((len(registry.lookup("order")), len(registry.lookup("order").all)))
                    assert {(1, 1)} == counts
    finally:
        server.process.send_signal(signal.SIGTERM)
        server.process.wait(30)
        # It is gone already, unless its new workers have just begun.
        with contextlib.suppress(AssertionError):
            node.put(f"/v1/agent/service/deregister/order-127.0.0.1-{server.port}")

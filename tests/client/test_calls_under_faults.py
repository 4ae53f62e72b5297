"""Steady load goes on through every transport while instances and the registry fail."""

import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from raftreg.client import Client
from tests.client.callers import LIBRARIES, calling
from tests.e2e.cluster import wait_until
from tests.kept_cluster import KeptCluster

# It responds with its process ID, and pauses after the headers so that a kill often cuts a response.
INSTANCE = """
import asyncio, os, socket, sys
from aiohttp import web
from raftreg.client import AsyncClient, plugins

async def respond(request):
    await request.read()
    response = web.StreamResponse()
    await response.prepare(request)
    await asyncio.sleep(0.02)
    await response.write(str(os.getpid()).encode())
    return response

listener = socket.create_server(("127.0.0.1", int(sys.argv[2])))
port = listener.getsockname()[1]
print(port, flush=True)
app = web.Application()
app.router.add_route("*", "/", respond)
registry = AsyncClient(sys.argv[1], timeout=2)
app.cleanup_ctx.append(plugins.aiohttp.registered("orders", port=port, registry=registry, ttl=60))
web.run_app(app, sock=listener, print=None)
"""


class Orders:
    """Instances of a service as processes, and one calling thread for each library and method."""

    def __init__(self, cluster, stack):
        self.cluster = cluster
        self.ports = {}  # by process
        self.failures = []
        self._stack = stack
        self._is_safe_only = False
        self._responders = {}  # by caller

    def start(self, port=0):
        command = [sys.executable, "-c", INSTANCE, self.cluster.addresses, str(port)]
        process = self._stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self._stack.callback(process.kill)
        self.ports[process] = int(process.stdout.readline())
        return process

    def stop(self, process, signal_number):
        process.send_signal(signal_number)
        process.wait(60)
        return self.ports.pop(process)

    def wait_for_calls(self, process=None):
        """Wait until every caller has had ten more responses, and one of `process`, or a call has failed."""
        for responders in self._responders.values():
            responders.clear()

        def is_served(responders):
            return len(responders) >= 10 and (process is None or process.pid in responders)

        wait_until(
            "calls succeed", lambda: self.failures or all(map(is_served, self._responders.values())), 90
        )

    def end_unsafe_requests(self):
        self._is_safe_only = True
        self.wait_for_calls()

    @contextmanager
    def load(self):
        stop = threading.Event()
        self._responders = {(library, method): [] for library in LIBRARIES for method in ("GET", "POST")}
        with ThreadPoolExecutor(len(self._responders)) as threads:
            callers = [threads.submit(self._call, *caller, stop) for caller in self._responders]
            try:
                self.wait_for_calls()
                yield
                self.wait_for_calls()
            finally:
                stop.set()
        for caller in callers:
            caller.result()

    def _call(self, library, method, stop):
        with calling(library, self.cluster.addresses, "orders") as caller:
            while not stop.is_set():
                try:
                    _, text = caller.send("GET" if self._is_safe_only else method, "/")
                    self._responders[library, method].append(int(text))
                except Exception as error:
                    self.failures.append((library, method, error))
                    return


@pytest.fixture
def orders():
    with KeptCluster() as cluster, ExitStack() as stack, Client(cluster.addresses) as registry:
        service = Orders(cluster, stack)
        for _ in range(3):
            service.start()
        wait_until("the instances are registered", lambda: len(registry.lookup("orders")) == 3, 60)
        yield service


def test_no_request_fails_during_restarts_and_the_loss_of_the_leader(orders):
    with orders.load():
        for number, process in enumerate(list(orders.ports)):
            if number == 1:
                orders.cluster.kill("leader")
            orders.stop(process, signal.SIGTERM)
            orders.wait_for_calls(orders.start())
        orders.cluster.start()
        orders.end_unsafe_requests()
        orders.cluster.kill("leader")
        orders.stop(next(iter(orders.ports)), signal.SIGKILL)
    assert [] == orders.failures


def test_no_safe_request_fails_during_restarts_while_the_registry_is_down(orders):
    """Callers learn of no change, so each instance returns at its old port, and a POST could meet its shutdown."""
    with orders.load():
        orders.cluster.stop_all()
        orders.wait_for_calls()
        orders.end_unsafe_requests()
        for process in list(orders.ports):
            orders.start(orders.stop(process, signal.SIGTERM))
            orders.wait_for_calls()
        orders.stop(next(iter(orders.ports)), signal.SIGKILL)
    assert [] == orders.failures

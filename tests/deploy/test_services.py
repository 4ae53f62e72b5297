"""The example services without containers: by REST, through a queue, and as one trace."""

import json
import os
import subprocess
from contextlib import ExitStack

import pytest

from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until
from tests.interop.installed import CLIENTS, ROOT, needs, python_of
from tests.tracing.collector import Collector

pytestmark = needs("services", "nats")
NATS = CLIENTS / "nats" / "usr" / "sbin" / "nats-server"


@pytest.fixture
def scene(tmp_path, monkeypatch):
    """A function that starts a process, the registry, and the collector of all traces."""
    with ExitStack() as stack:
        collector = stack.enter_context(Collector())
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        node = stack.enter_context(DevNode(node="n1"))
        environ = {"PATH": os.environ["PATH"], "RAFTREG_HTTP_ADDR": node.address}
        environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = collector.url

        def start(name, *command, **more):
            log = tmp_path / f"{name}.log"
            with log.open("wb") as file:
                process = subprocess.Popen(command, env=environ | more, stdout=file, stderr=file)
            stack.callback(process.wait)
            stack.callback(process.terminate)
            return log

        yield start, node, collector


def _start_service(start, node, name):
    (port,) = free_ports(1)
    program = ROOT / "cluster" / "services" / f"{name}.py"
    start(name, python_of("services"), program, SERVICE_NAME=name, SERVICE_PORT=str(port))
    Runner(node.address).output("services", "register", name, "--address", "127.0.0.1", "--port", str(port))

    def answers():
        try:
            return request(port, "GET", f"/{name}").status == 400
        except OSError:
            return False

    wait_until(f"{name} answers", answers)
    return port


def _post(port, path, document):
    answer = request(port, "POST", path, json.dumps(document).encode())
    assert 201 == answer.status, answer.text
    return answer.json()


def test_order_reaches_queue_consumers_in_one_trace(scene):
    start, node, collector = scene
    user_port, order_port = (_start_service(start, node, name) for name in ("user", "order"))
    user = _post(user_port, "/user", {"name": "Ann"})
    assert "tea" == _post(order_port, "/order", {"user": user["id"], "item": "tea"})["item"]

    (port,) = free_ports(1)
    start("nats", NATS, "--addr", "127.0.0.1", "--port", str(port))
    Runner(node.address).output("services", "register", "nats", "--address", "127.0.0.1", "--port", str(port))
    log = start("notify", python_of("services"), ROOT / "cluster" / "services" / "notify.py")
    wait_until("it listens", lambda: "listening" in log.read_text())
    _post(order_port, "/order", {"user": user["id"], "item": "coffee"})
    wait_until("it is told", lambda: "Ann ordered coffee" in log.read_text())
    assert "tea" not in log.read_text()

    def one_trace():
        services = {}
        for service, *_, trace, _ in collector.spans:
            services.setdefault(trace, set()).add(service)
        return {"order", "user", "raftreg"} in services.values()

    wait_until("an order is one trace", one_trace)

"""Envoy keeps routing while the whole cluster is down, and while only one node is back."""

import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster import Cluster, free_ports, wait_until
from tests.interop.installed import needs
from tests.interop.test_envoy import _register, backends, running_envoy  # noqa: F401

pytestmark = needs("envoy")
ALONE_S = 6.0  # long enough for Envoy to poll the single node, or to connect to it, several times


@pytest.mark.parametrize("transport", ["rest", "grpc"])
def test_no_request_fails_when_all_nodes_stop_and_one_starts_before_the_others(tmp_path, backends, transport):  # noqa: F811
    """The single node must not tell Envoy that no service exists."""
    with Cluster(tmp_path) as nodes:
        places = [f"127.0.0.1:{port}" for port in free_ports(3)]
        for node, place in zip(nodes.nodes.values(), places, strict=True):
            node.arguments += ["--xds", place]
        nodes.start()
        first, second = backends
        _register(nodes, "web", first)
        words = ["--http-addr", ",".join(f"127.0.0.1:{node.http}" for node in nodes.nodes.values())]
        words += ["--xds", ",".join(places)] if transport == "grpc" else []
        with running_envoy(tmp_path, *words) as sidecar, ThreadPoolExecutor(1) as pool:
            wait_until("the service", lambda: sidecar.get("web")[0] == 200, 10)
            done = threading.Event()

            def traffic():
                statuses = Counter()
                while not done.wait(0.005):
                    statuses[sidecar.get("web")[0]] += 1
                return statuses

            running = pool.submit(traffic)
            try:
                for node in nodes.running():
                    node.signal(signal.SIGTERM)
                for node in nodes.running():
                    node.wait()
                nodes["n1"].start()
                time.sleep(ALONE_S)
                nodes.start("n2", "n3")
                _register(nodes, "web", second)
                wait_until(
                    "Envoy follows the cluster again", lambda: sidecar.get("web")[1] == str(second), 60
                )
            finally:
                done.set()
            assert {200} == set(running.result())


def test_an_envoy_that_starts_without_a_quorum_gets_the_last_state(tmp_path, backends):  # noqa: F811
    """By ADS, from a node that sends other clients away."""
    with Cluster(tmp_path, read_timeout="1s") as nodes:
        place = f"127.0.0.1:{free_ports(1)[0]}"
        nodes["n1"].arguments += ["--xds", place]
        nodes.start()
        _register(nodes, "web", next(iter(backends)))
        wait_until("the service at n1", lambda: nodes["n1"].get("/v1/catalog/service/web").json())
        nodes["n2"].kill()
        nodes["n3"].kill()
        wait_until("the loss of the quorum", lambda: nodes["n1"].get("/v1/kv/a").status == 500)
        time.sleep(1.5)
        with running_envoy(tmp_path, "--xds", place) as sidecar:
            wait_until("the service", lambda: sidecar.get("web")[0] == 200, 10)
            assert {(200, str(next(iter(backends))))} == set(sidecar.many("web", 5))

"""The image, and the cluster that Compose starts from it, in a real engine."""

import json
import re
import time

import pytest

from tests.deploy.engine import Engine, needs_engine
from tests.e2e.cluster import request, wait_until
from tests.interop.installed import ROOT

pytestmark = needs_engine()
ABOVE_BASE_MAX = 130_000_000
TTL_S = 10.0  # of an instance
SERVICE = "from flask import Flask\nFlask('web').run('0.0.0.0', 5000)\n"


@pytest.fixture(scope="module")
def engine():
    """A Docker for all tests here."""
    with Engine() as running:
        running.docker("build", "--tag=raftreg", "--file=cluster/Dockerfile", ".")
        yield running


def answers(port, path="/readyz"):
    """Whether a node returns 200."""
    try:
        return request(port, "GET", path).status == 200
    except OSError:
        return False


def test_image_is_small(engine):
    """Measured relative to its Python base image."""
    base, image = (
        int(engine.docker("image", "inspect", "--format={{.Size}}", name))
        for name in ("python:3.11-slim", "raftreg")
    )
    assert image - base <= ABOVE_BASE_MAX


def test_image_contains_the_kubernetes_client(engine):
    with pytest.raises(AssertionError, match="Kubernetes credentials cannot be loaded"):
        engine.docker("run", "--rm", "--read-only", "raftreg", "kubernetes", "sync", "--cluster=prod")


def test_image_serves_xds_and_nacos(engine):
    """The image leaves out a package that these extras require but do not use."""
    listeners = ("--env=RAFTREG_XDS=0.0.0.0:8502", "--env=RAFTREG_NACOS=0.0.0.0:9500")
    engine.docker("run", "--detach", "--name=extras", "--publish=8500:8500", *listeners, "raftreg")
    try:
        wait_until("the node is ready", lambda: answers(8500))
        assert "raftreg" in engine.docker(
            "exec", "extras", "raftreg", "envoy", "bootstrap", "--xds=127.0.0.1:8502"
        )
    finally:
        engine.docker("rm", "--force", "--volumes", "extras")


@pytest.mark.parametrize("restrictions", [(), ("--read-only", "--cap-drop=all")])
def test_container_starts_and_stops_cleanly_without_privileges(engine, restrictions):
    engine.docker("run", "--detach", "--name=dev", "--publish=8500:8500", *restrictions, "raftreg")
    wait_until("the node is ready", lambda: answers(8500))
    state = "--format={{.State.Health.Status}} {{.Config.User}}"
    wait_until("it is healthy", lambda: engine.docker("inspect", state, "dev") == "healthy 10001:10001")
    engine.docker("stop", "dev")
    assert "0" == engine.docker("inspect", "--format={{.State.ExitCode}}", "dev")
    engine.docker("rm", "--volumes", "dev")


def test_image_works_as_the_base_of_a_service_image(engine, tmp_path):
    page = (ROOT / "docs" / "health-checks.md").read_text(encoding="utf-8")
    (dockerfile,) = re.findall(r"```dockerfile\n(.*?)```", page, re.DOTALL)
    (tmp_path / "Dockerfile").write_text(dockerfile)
    (tmp_path / "app.py").write_text(SERVICE)
    engine.docker("build", "--tag=web", tmp_path)
    engine.docker("run", "--detach", "--name=dev", "--publish=8500:8500", "raftreg")
    service = ("--env=SERVICE_NAME=web", "--env=SERVICE_PORT=5000", "--env=RAFTREG_HTTP=127.0.0.1:1")
    engine.docker("run", "--detach", "--name=web", "--network=container:dev", *service, "web")
    wait_until("the node is ready", lambda: answers(8500))
    found = "/v1/health/service/web?passing"
    (instance,) = wait_until("the instance", lambda: request(8500, "GET", found).json() or None)
    assert 5000 == instance["Service"]["Port"]
    state = "--format={{.State.Health.Status}}"
    wait_until("it is healthy", lambda: engine.docker("inspect", state, "web") == "healthy")
    engine.docker("rm", "--force", "--volumes", "web", "dev")


@pytest.fixture(scope="module")
def cluster(engine):
    """What a first `docker compose up` starts, when all of it is healthy."""
    engine.compose("up", "--detach")
    nodes = engine.docker("ps", "--filter=ancestor=raftreg", "--format={{.Names}}").split()
    states = "--format={{.State.Health.Status}}"
    wait_until("it is healthy", lambda: {"healthy"} == set(engine.docker("inspect", states, *nodes).split()))
    wait_until("the services", lambda: len(instances("user")) == 2 and instances("order"))
    return engine


def instances(name, parameters="passing"):
    """The IDs that the second node knows."""
    found = request(8501, "GET", f"/v1/health/service/{name}?{parameters}").json()
    return {one["Service"]["ID"] for one in found}


def send(port, path, document):
    """Return the status and JSON body of a response, with a short timeout."""
    answer = request(port, "POST", path, json.dumps(document).encode(), timeout_s=8.0)
    return answer.status, answer.json()


def new_user(engine, name):
    """The user that an instance made."""
    port = engine.compose("port", "user", "5000").rpartition(":")[2]
    status, user = send(int(port), "/user", {"name": name})
    assert (201, name) == (status, user["name"])
    return user


def test_orders_continue_while_a_node_and_a_service_are_killed(cluster):
    user = new_user(cluster, "Ann")
    killing = cluster.start("kill", "cluster_n1_1", "cluster_user_1")  # All clients try n1 first.
    end, orders = time.monotonic() + 1.5 * TTL_S, []
    while time.monotonic() < end:
        status, order = send(5000, "/order", {"user": user["id"], "item": "tea"})
        assert (201, user, "tea") == (status, order.get("user"), order.get("item")), order
        orders.append(order)
        time.sleep(0.1)
    assert 0 == killing.wait()
    for order in orders:
        assert order == request(5000, "GET", f"/order?id={order['id']}").json()


def test_stopped_services_are_deregistered(cluster):
    cluster.compose("up", "--detach", "--scale=user=3")
    wait_until("all nodes are back", lambda: answers(8500) and answers(8501) and answers(8502))
    wait_until("three instances", lambda: len(instances("user")) == 3)
    cluster.compose("up", "--detach", "--scale=user=1")
    assert 1 == len(instances("user", ""))


def test_invalid_requests_are_rejected(cluster):
    for document in ([], {}, {"user": "1"}, {"user": "1", "item": 2}, {"user": "", "item": "tea"}):
        assert 400 == send(5000, "/order", document)[0]
    assert 404 == send(5000, "/order", {"user": "nobody", "item": "tea"})[0]
    assert [400, 404, 404] == [
        request(5000, "GET", f"/order{query}").status for query in ("", "?id=1", "?id=../user")
    ]
    cluster.compose("stop", "user")
    status, answer = send(5000, "/order", {"user": "1", "item": "tea"})
    assert (503, "the user service is unavailable: try again later") == (status, answer["error"])


def test_data_survives_compose_down_and_up(cluster):
    assert 200 == request(8500, "PUT", "/v1/kv/kept", b"yes").status
    cluster.compose("down")
    cluster.compose("up", "--detach")
    wait_until("the cluster is back", lambda: answers(8502))
    assert b"yes" == request(8502, "GET", "/v1/kv/kept?raw").body
    wait_until("a new archive", lambda: "saved" in cluster.compose("logs", "backup"))
    cluster.compose("down", "--volumes")


@pytest.fixture
def swarm(engine):
    engine.docker("build", "--tag=raftreg-services", "--file=cluster/services/Dockerfile", ".")
    engine.docker("swarm", "init", "--advertise-addr=127.0.0.1")
    yield
    print(engine.docker("stack", "ps", "--no-trunc", "raftreg"))
    engine.docker("swarm", "leave", "--force")


@pytest.mark.usefixtures("swarm")
def test_stack_forms_a_cluster_on_a_swarm(engine, tmp_path):
    """The cluster key is a swarm secret. The services register themselves, and `order` finds `user`."""
    key = tmp_path / "key"
    key.write_text(engine.docker("run", "--rm", "raftreg", "keygen"))
    engine.docker("secret", "create", "raftreg-cluster-key", key)
    engine.docker("stack", "deploy", "--compose-file=cluster/stack.yml", "raftreg")
    node = wait_until("a node", lambda: engine.docker("ps", "--quiet", "--filter=name=raftreg_n2") or None)
    wait_until("it is ready", lambda: "(healthy)" in engine.docker("ps", "--filter=name=raftreg_n2"))
    for name, count in ("user", 3), ("order", 1):
        engine.docker("exec", node, "raftreg", "services", "wait", name, f"--count={count}", "--timeout=1m")
    order = engine.docker("ps", "--quiet", "--filter=name=raftreg_order")
    ask = "import requests; print(requests.post('http://127.0.0.1:5000/order', json={'user': '1', 'item': 'tea'}).text)"
    # `order` may follow a node that has not told it about `user` yet.
    post = ("exec", order, "python", "-c", ask)
    text = wait_until("order asks user", lambda: "user 1" in (text := engine.docker(*post)) and text)
    assert {"error": "there is no user 1"} == json.loads(text)

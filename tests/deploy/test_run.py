"""`raftreg run` keeps an instance in the registry exactly while clients can use it."""

import os
import signal
import socket
import sys
import time
from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from raftreg.cli.common.transport import Client
from raftreg.cli.services.run import Instance, LocalProbeResult, Registration
from raftreg.client.environment import parse_node
from tests.deploy.running import Running
from tests.dev_node import DevNode
from tests.e2e.cluster import Cluster, request, wait_until
from tests.processes import is_running, script_with_child, started_child


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three nodes for all tests here."""
    with Cluster(tmp_path_factory.mktemp("cluster")) as running:
        running.start()
        yield running


@pytest.fixture
def nodes(cluster):
    """Their addresses; a node that a test killed is back."""
    if lost := [name for name, node in cluster.nodes.items() if node.process is None]:
        cluster.start(*lost)
    return [f"127.0.0.1:{node.http}" for node in cluster.nodes.values()]


def found(node, name, parameters="passing"):
    """The instances that a node lists."""
    port = int(node.rpartition(":")[2])
    return request(port, "GET", f"/v1/health/service/{name}?{parameters}").json()


def test_instance_is_registered_only_once_its_port_is_open(tmp_path, nodes):
    with Running(tmp_path, nodes, name="early", listens=False) as running:
        wait_until("COMMAND runs", running.environ)
        end = time.monotonic() + 1.5
        while time.monotonic() < end:
            assert [] == found(nodes[0], "early", "")
        running.listen()
        (instance,) = wait_until("the instance", lambda: found(nodes[1], "early") or None)
    assert ("127.0.0.1", running.port) == (instance["Service"]["Address"], instance["Service"]["Port"])


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_instance_is_deregistered_before_it_gets_the_signal(tmp_path, nodes, number):
    with Running(tmp_path, nodes, "--drain", "100ms", name=f"stops-{number}") as running:
        wait_until("the instance", lambda: found(nodes[2], running.name) or None)
        running.process.send_signal(number)
        assert 3 == running.process.wait(60)
    assert f"signal {number}, 0 left" in running.log.read_text()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_child_processes_of_a_script_exit_with_it(tmp_path, nodes, number):
    command = script_with_child(tmp_path)
    with Running(tmp_path, nodes, "--drain", "0s", name="script", command=command) as running:
        child = started_child(tmp_path)
        running.process.send_signal(number)
        assert 128 + number == running.process.wait(30)
    assert not is_running(child)


def test_drain_is_the_time_between_deregistration_and_signal(tmp_path, nodes):
    """Clients that hold the address can use it meanwhile."""
    with Running(tmp_path, nodes, "--drain", "3s", name="drains") as running:
        wait_until("the instance", lambda: found(nodes[0], "drains") or None)
        running.process.send_signal(signal.SIGTERM)
        wait_until("it is deregistered", lambda: not found(nodes[0], "drains", ""))
        assert 200 == request(running.port, "GET", "/").status
        assert 3 == running.process.wait(60)


def test_instance_that_dies_is_deregistered_at_once(tmp_path, nodes):
    """It does not wait for its check to fail."""
    with Running(tmp_path, nodes, name="dies") as running:
        wait_until("the instance", lambda: found(nodes[0], "dies") or None)
        (command,) = running.children()
        os.kill(command, signal.SIGKILL)
        assert 128 + signal.SIGKILL == running.process.wait(60)
        assert [] == found(nodes[1], "dies", "")


def test_instance_that_loses_its_host_fails_after_its_ttl(tmp_path, nodes):
    """Nothing can deregister it from there. The registry does, a minute later."""
    with Running(tmp_path, nodes, name="lost") as running:
        wait_until("the instance", lambda: found(nodes[0], "lost") or None)
        for pid in (running.process.pid, *running.children()):
            with suppress(ProcessLookupError):  # The watchdog may be faster.
                os.kill(pid, signal.SIGKILL)
        wait_until("it fails", lambda: not found(nodes[0], "lost"))
        assert 1 == len(found(nodes[0], "lost", ""))
    life, port = Instance("lost", "lost-1", "127.0.0.1", 80).definition("passing")["Checks"]
    assert ("1m", None) == (
        life["DeregisterCriticalServiceAfter"],
        port.get("DeregisterCriticalServiceAfter"),
    )


def test_instance_stays_passing_while_the_leader_is_killed(tmp_path, cluster, nodes):
    leader = cluster.leader()
    others = [f"127.0.0.1:{node.http}" for node in cluster.followers()]
    first = [f"127.0.0.1:{leader.http}", *others]
    with Running(tmp_path, first, name="stays"):
        wait_until("the instance", lambda: found(others[0], "stays") or None)
        wait_until("the other node knows it", lambda: found(others[1], "stays", "stale&passing") or None)
        leader.kill()
        end = time.monotonic() + 13.0
        while time.monotonic() < end:
            assert [1, 1] == [len(found(node, "stays", "stale&passing")) for node in others]
            time.sleep(0.05)


def test_instance_missing_from_the_registry_is_registered_again(tmp_path, nodes):
    with Running(tmp_path, nodes, name="forgotten") as running:
        wait_until("the instance", lambda: found(nodes[0], "forgotten") or None)
        port = int(nodes[0].rpartition(":")[2])
        assert 200 == request(port, "PUT", f"/v1/agent/service/deregister/{running.id}").status
        wait_until("the instance is back", lambda: found(nodes[0], "forgotten") or None)
        wait_until("its line", lambda: len(running.said()) == 2)
    assert running.said()[1].endswith("again, because it was missing from the catalog")


@pytest.mark.parametrize(
    ("change", "is_sidecar"),
    [
        ({"sidecar_port": 21001}, True),
        ({"port": 81}, False),
        ({"address": "192.0.2.8"}, False),
        ({"tags": ("v2",)}, False),
        ({"meta": {"version": "2"}}, False),
    ],
)
def test_restored_record_of_an_earlier_run_is_replaced(capsys, monkeypatch, change, is_sidecar):
    monkeypatch.setattr("raftreg.client.serving.restores._CHECK_S", 0.0)
    earlier = Instance("web", "web-1", "192.0.2.7", 80, ("b", "a", "a"), sidecar_port=21000)
    passing = LocalProbeResult("passing", "")
    with DevNode() as node:
        client = Client(parse_node(node.address))
        path = "/v1/agent/service/web-1" + ("-sidecar-proxy" if is_sidecar else "")
        Registration(client, earlier).report(passing)
        backup = client.get("/v1/snapshot").body
        registration = Registration(client, replace(earlier, **change))
        registration.report(passing)
        current = client.get(path).json()
        client.call("PUT", "/v1/snapshot", body=backup)
        assert current != client.get(path).json()
        registration.report(passing)
        assert current == client.get(path).json()
        registration.report(passing)
    assert 1 == capsys.readouterr().err.count(" again, because")


def test_an_ordinary_report_reads_nothing(monkeypatch):
    monkeypatch.setattr("raftreg.client.serving.restores._CHECK_S", 3600.0)
    passing = LocalProbeResult("passing", "")
    with DevNode() as node:
        client = Client(parse_node(node.address))
        registration = Registration(client, Instance("web", "web-1", "192.0.2.7", 80))
        registration.report(passing)
        with patch.object(client, "call", wraps=client.call) as call:
            registration.report(passing)
    assert {"PUT"} == {one.args[0] for one in call.call_args_list}


def test_tags_that_an_operator_has_changed_are_kept(monkeypatch):
    monkeypatch.setattr("raftreg.client.serving.restores._CHECK_S", 0.0)
    instance = Instance("web", "web-1", "192.0.2.7", 80, ("a",))
    passing = LocalProbeResult("passing", "")
    with DevNode() as node:
        client = Client(parse_node(node.address))
        registration = Registration(client, instance)
        registration.report(passing)
        overridden = {"Tags": ["primary"]}
        client.put("/v1/agent/service/register", instance.definition("passing") | overridden)
        registration.report(passing)
        assert ["primary"] == client.get("/v1/agent/service/web-1").json()["Tags"]


def test_unhealthy_instance_is_registered_with_the_reason(tmp_path, nodes):

    def outputs():
        return "".join(check["Output"] for one in found(nodes[0], "sick", "") for check in one["Checks"])

    status = tmp_path / "status"
    status.write_text("503")
    with Running(tmp_path, nodes, "--check", "http:/health", name="sick", STATUS=str(status)):
        wait_until("the reason", lambda: "/health: 503 Service Unavailable" in outputs())
        assert [] == found(nodes[0], "sick")
        status.write_text("200")
        wait_until("it passes", lambda: found(nodes[0], "sick") or None)


def test_service_can_be_configured_by_environment_alone(tmp_path, nodes):
    named = {"SERVICE_TAGS": "a, b", "SERVICE_META": "version=7,zone=x", "SERVICE_ID": None}
    with Running(tmp_path, nodes, name="told", **named) as running:
        (instance,) = wait_until("the instance", lambda: found(nodes[0], "told") or None)
        told = running.environ()
    service = instance["Service"]
    assert (["a", "b"], {"version": "7", "zone": "x"}) == (service["Tags"], service["Meta"])
    assert f"told-{os.uname().nodename}-{running.port}" == service["ID"]
    assert {
        "SERVICE_NAME": "told",
        "SERVICE_ID": service["ID"],
        "SERVICE_ADDRESS": "127.0.0.1",
        "SERVICE_PORT": str(running.port),
        "SERVICE_TAGS": "a,b",
        "SERVICE_META": "version=7,zone=x",
    } == told


def test_check_none_registers_without_probing_the_port(tmp_path, nodes):
    with Running(tmp_path, nodes, "--check", "none", name="quiet", listens=False):
        assert wait_until("the instance", lambda: found(nodes[0], "quiet") or None)


def test_unresponsive_node_is_skipped_and_tried_last(tmp_path, nodes):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        first = f"127.0.0.1:{silent.getsockname()[1]}"
        with Running(tmp_path, [first, nodes[0]], name="patient", NODES=nodes[0]) as running:
            wait_until("the instance", lambda: found(nodes[0], "patient") or None, 25.0)
            running.process.send_signal(signal.SIGTERM)
            assert 3 == running.process.wait(60)
        assert "0 left" in running.log.read_text()


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have one address of loopback")
def test_loopback_only_service_is_not_registered(tmp_path, nodes):
    with Running(tmp_path, nodes, "--address", "127.0.0.2", name="hidden") as running:
        wait_until("the advice", lambda: running.said() or None)
        assert [] == found(nodes[0], "hidden", "")
    assert [
        f"raftreg: {running.id} listens on 127.0.0.1, but clients connect to 127.0.0.2: bind it to 0.0.0.0"
    ] == running.said()


def test_forwarded_address_is_checked_on_loopback(tmp_path, nodes):
    with Running(tmp_path, nodes, "--address", "198.51.100.7", name="published"):
        (instance,) = wait_until("the instance", lambda: found(nodes[0], "published") or None)
    assert "198.51.100.7" == instance["Service"]["Address"]

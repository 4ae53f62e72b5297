"""The chart's pods in a real engine: they come and go while clients write, and nothing is lost."""

import json
import subprocess

import pytest

from tests.deploy.engine import Engine, needs_engine
from tests.deploy.pods import Pods
from tests.deploy.test_chart import EVERYTHING, TO_JSON, render
from tests.e2e.cluster import wait_until
from tests.e2e.witness import acks_again, under_traffic, witnessed
from tests.interop.installed import needs, python_of

FIVE = [f"raftreg-{number}" for number in range(5)]


@pytest.fixture
def pods(tmp_path):
    """Three running pods. Their logs are shown if a test fails."""
    command = [python_of("kubernetes"), "-c", TO_JSON]
    told = subprocess.run(
        command, input=render(EVERYTHING), capture_output=True, text=True, check=True
    ).stdout
    with Engine() as engine:
        engine.docker("build", "--tag=raftreg", "--file=cluster/Dockerfile", ".")
        running = Pods(engine, tmp_path, json.loads(told))
        running.start(*FIVE[:3])
        yield running
        for name in running.nodes:
            print(engine.docker("logs", "--tail=20", name))


def voters(node):
    """The names that a node knows."""
    return [peer["Name"] for peer in node.status()["Peers"] if peer["Voter"]]


@needs_engine()
@needs("helm", "kubernetes")
@pytest.mark.timeout(600)  # A busy machine builds the image slowly.
def test_scaling_and_rolling_update_cause_no_client_errors(pods):
    three, late = FIVE[:3], FIVE[3:]

    def stop(traffic, *names):
        for name in names:
            traffic.leaves(pods.nodes[name].http)  # As Services do when a pod is to stop.
        pods.stop(*names)

    def start(traffic, *names):
        pods.start(*names)
        for name in names:
            traffic.comes(pods.nodes[name])

    def scale_and_roll(traffic):
        first = pods.nodes["raftreg-0"]
        start(traffic, *late)
        wait_until("five voters", lambda: voters(first) == FIVE)
        stop(traffic, *late)
        assert three == voters(first)
        for name in reversed(three):
            stop(traffic, name)
            start(traffic, name)
        assert "saved /backup/" in pods.back_up()

    def lose_all(witness):
        pods.lose(*three)
        pods.start(*three)
        acks_again(witness)

    traffic = under_traffic(pods, scale_and_roll)
    witnessed(pods, lose_all)
    traffic.check(pods)

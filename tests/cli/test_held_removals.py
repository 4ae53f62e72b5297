"""How a running node reports suspended removals, and the setting hold-removals-above."""

import json

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.config.parsers import parse_percent
from raftreg.versions import REMOVAL_HOLDS
from tests.dev_node import DevNode
from tests.e2e.cluster import request, wait_until

SENTENCE = "10 of 10 instances are silent: none is deregistered"


def silence(node: DevNode, count: int) -> None:
    """Register instances of web, and wait until they have missed their heartbeat."""
    status = "/v1/raftreg/status"
    wait_until("the level", lambda: request(node.port, "GET", status).json()["FeatureLevel"] >= REMOVAL_HOLDS)
    check = {"TTL": "100ms", "Status": "passing", "DeregisterCriticalServiceAfter": "1m"}
    for number in range(count):
        body = json.dumps({"Name": "web", "ID": f"web-{number}", "Check": check}).encode()
        assert 200 == request(node.port, "PUT", "/v1/agent/service/register", body).status
    wait_until("expiry", lambda: not request(node.port, "GET", "/v1/health/service/web?passing").json())


@pytest.mark.parametrize(("flags", "is_held"), [({}, True), ({"hold-removals-above": "off"}, False)])
def test_commands_and_the_gauge_report_the_hold(flags: dict[str, str], is_held: bool) -> None:
    """The internal marks on the checks stay out of responses."""
    with DevNode(**flags) as node:
        silence(node, 10)
        for command in ("status", "doctor", "explain web"):
            result = CliRunner().invoke(raftreg, [*command.split(), "--http-addr", node.address])
            assert is_held == (SENTENCE in result.output), result.output
        assert f"\nraftreg_removals_held {is_held:d}" in request(node.port, "GET", "/metrics").text
        checks = request(node.port, "GET", "/v1/health/checks/web").json()
        assert [{}] * 10 == [check["Definition"] for check in checks]


def test_explain_follows_a_hold_that_other_services_end() -> None:
    """The response is not cached, because the index of the service does not change."""
    with DevNode() as node:
        silence(node, 10)
        request(node.port, "PUT", "/v1/agent/service/register", b'{"Name": "db"}')
        for _ in range(3):
            assert SENTENCE in request(node.port, "GET", "/v1/raftreg/explain/db").text
        request(node.port, "PUT", "/v1/agent/service/deregister/web-0")
        assert request(node.port, "GET", "/v1/raftreg/explain/db").json()["RemovalsHeld"] is None


def test_percentages() -> None:
    """A bare number is rejected, because 0.3 could mean 30%."""
    assert [30.0, 0.0, 12.5, None] == [parse_percent(text) for text in ("30%", "0%", "12.5 %", "OFF")]
    for text in ("30", "0.3", "-1%", "101%", "nan%", "%", "", "²%"):
        with pytest.raises(ValueError, match="such as 30%, or off"):
            parse_percent(text)

"""A short run of `python -m bench.fuzz_limits`."""

import json
import random
import re
from pathlib import Path
from unittest import mock

from bench.fuzz_limits import TOKENS, run
from bench.harness.extreme_clients import extreme_client
from bench.harness.extreme_requests import ExtremeRequests, _bodies, _places
from bench.harness.extreme_schemas import schema_requests
from bench.harness.protocol_requests import PROTOCOL_METHODS
from raftreg.nacos.http_api import create_protocol


def test_extreme_requests_do_not_harm_a_cluster(tmp_path: Path) -> None:
    """Here an election means that a leader was silent for seconds. The full run uses the real election timeouts."""
    report = run(tmp_path, seed=1, seconds=6.0, module="tests.bench.patient_node")
    assert [] == report.problems
    assert {200, 403} <= set(report.statuses)
    assert report.clients.total() > 3
    assert len(report.heartbeats_s) > 3


def test_requests_follow_from_the_seed() -> None:
    """A finding can be repeated."""
    first, second = ExtremeRequests(7, "127.0.0.1:9"), ExtremeRequests(7, "127.0.0.1:9")
    assert all(first.one() == second.one() for _ in range(10))
    for seed in range(5):
        assert extreme_client(random.Random(seed), TOKENS) == extreme_client(random.Random(seed), TOKENS)
        assert schema_requests(random.Random(seed)) == schema_requests(random.Random(seed))


def test_every_route_of_the_nacos_http_api_is_fuzzed() -> None:
    routes = [one for one in create_protocol(mock.Mock(), mock.Mock()).routes if "{" not in one.path]
    assert len(routes) > 10
    for route in routes:
        assert set(route.methods) == set(PROTOCOL_METHODS[route.path]), route.path


def test_health_checks_probe_only_the_given_address() -> None:
    """The targets of checks are never inflated."""
    bodies = _bodies("web", "127.0.0.1:9")
    checked = [bodies["/v1/agent/service/register"], bodies["/v1/agent/check/register"]]
    targets = re.findall(r'"(?:HTTP|TCP|UDP|GRPC|H2PING)": "([^"]*)"', json.dumps(checked))
    assert {"http://127.0.0.1:9/"} == set(targets)
    paths = [path for route in checked for body in route for _, _, path in _places(body)]
    assert ".Checks.0.Interval" in paths
    assert [] == [path for path in paths if "HTTP" in path or "Sidecar" in path]

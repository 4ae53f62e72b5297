"""`doctor`, `explain` and the metrics show what xDS skips and what its clients reject."""

import json

from tests.e2e.cluster import request


def test_a_skipped_instance_and_a_rejection_are_shown(node, cli):
    """In all three places."""
    service = {"Name": "odd", "Address": "127.0.0.1", "Port": 70_000}
    request(node.port, "PUT", "/v1/agent/service/register", json.dumps(service).encode())
    nack = {"node": {"id": "e1"}, "error_detail": {"message": "no thanks"}}
    request(node.port, "POST", "/v3/discovery:clusters", json.dumps(nack).encode())
    for text in (cli.output("explain", "odd"), cli.run("doctor").stdout):
        assert "port 70000 is not between 1 and 65535" in text
        assert "'e1' rejected the clusters: 'no thanks'" in text
    assert "raftreg_xds_skipped 1.0" in request(node.port, "GET", "/metrics").text

"""Three real nodes, of which one sees a wrong wall clock. The machine's clock is not touched."""

import json
import os
import re
import sys
import time
from datetime import datetime

from tests.e2e.cluster import Cluster, wait_until
from tests.jwts import Issuer

ROOT = "7e577e57-7e57-7e57-7e57-000000000001"
YEAR_S = 365 * 86_400
SHIFT = """
import os, time
real, file = time.time, os.path.join(os.path.dirname(__file__), "offset")
time.time = lambda: real() + float(os.readlink(file))
"""


def _shift(folder, seconds):
    (folder / "next").symlink_to(str(seconds))
    (folder / "next").replace(folder / "offset")


def _call(node, method, path, body=None, token=ROOT):
    reply = node.request(
        method,
        f"{path}{'&' if '?' in path else '?'}token={token}",
        json.dumps(body).encode() if body else None,
    )
    assert 200 == reply.status, reply.text
    return reply


def _from_now(text):
    return datetime.fromisoformat(text).timestamp() - time.time()


def test_leader_with_a_wrong_clock_uses_the_time_of_the_majority(tmp_path):
    """It is a year ahead from its start, and then jumps to a year behind."""
    (tmp_path / "sitecustomize.py").write_text(SHIFT)
    _shift(tmp_path, YEAR_S)
    issuer = Issuer()
    with Cluster(tmp_path, acl="deny") as cluster:
        for node in cluster.nodes.values():
            node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = ROOT
        wrong, right = cluster["n1"], cluster["n2"]
        wrong.environ["PYTHONPATH"] = os.pathsep.join([str(tmp_path), *sys.path])
        cluster.start()
        wait_until("the first token", lambda: right.get(f"/v1/acl/token/self?token={ROOT}").status == 200)
        valid = _call(right, "PUT", "/v1/acl/token", {"ExpirationTTL": "1h"}).json()
        _call(right, "PUT", "/v1/acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": issuer.config})
        _call(
            right,
            "PUT",
            "/v1/acl/binding-rule",
            {"AuthMethod": "ci", "BindType": "service", "BindName": "web"},
        )

        def leads():
            right.request("POST", f"/v1/operator/raft/transfer-leader?id=n1&token={ROOT}")
            return _call(wrong, "GET", "/v1/status/leader").json().endswith(f":{wrong.raft}")

        wait_until("n1 leads", leads)
        for name, offset_s in (("ahead", YEAR_S), ("behind", -YEAR_S)):
            _shift(tmp_path, offset_s)
            _call(wrong, "GET", "/v1/acl/token/self", token=valid["SecretID"])
            created = _call(wrong, "PUT", "/v1/acl/token", {"ExpirationTTL": "1m"}).json()
            assert 0 < _from_now(created["ExpirationTime"]) < 66
            login = _call(
                wrong, "POST", "/v1/acl/login", {"AuthMethod": "ci", "BearerToken": issuer.token()}
            ).json()
            assert abs(_from_now(login["CreateTime"])) < 60
            service = {"Name": name, "Address": "192.0.2.1", "Check": {"TTL": "1h"}}
            _call(wrong, "PUT", "/v1/agent/service/register", service)
            (instance,) = _call(right, "GET", f"/v1/raftreg/explain/{name}").json()["Instances"]
            assert abs(_from_now(instance["Since"])) < 60
            metrics = _call(wrong, "GET", "/v1/agent/metrics?format=prometheus").text
            assert abs(offset_s - float(re.findall(r"(?m)^raftreg_clock_skew_seconds (\S+)", metrics)[0])) < 5
            assert abs(offset_s + time.time() - _call(wrong, "GET", "/v1/raftreg/doctor").json()["Time"]) < 60
        assert "ahead of the cluster's" in wrong.said()
        assert "the clock of this host is" not in right.said()
        # A node that starts alone has nothing to check its clock against, so it must not call the token expired.
        for node in cluster.running():
            node.kill()
        _shift(tmp_path, YEAR_S)
        wrong.start()
        wait_until("n1 listens", lambda: "HTTP on" in wrong.said())
        reply = wrong.get(f"/v1/kv/a?stale&token={valid['SecretID']}")
        assert (503, True) == (reply.status, "The time is unknown" in reply.text)

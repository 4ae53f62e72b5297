"""Replaces the conftest of py-consul's test suite, which starts Consul in a container for each test.

The suite runs in py-consul's virtual environment against the node at RAFTREG_PORT, which is emptied before each test.
ACL tests use the node at CLOSED_PORT, whose management token is CLOSED_TOKEN.
"""

import collections
import json
import os
import urllib.request
from typing import Any

import pytest

Instance = collections.namedtuple("Instance", ["container", "port", "version"])
_BASE = f"http://127.0.0.1:{os.environ['RAFTREG_PORT']}"
_CLOSED = f"http://127.0.0.1:{os.environ['CLOSED_PORT']}"
_TOKEN = os.environ["CLOSED_TOKEN"]
_ANONYMOUS = "00000000-0000-0000-0000-000000000002"
_KINDS = ("service-defaults", "proxy-defaults", "service-resolver")
_LEFT_OUT = {  # expected failures by name prefix, with the reason
    "test_acl_policy_delete": "it wants 404 for a policy that is gone, and release 1.8.7 answers 403",
    "test_agent_self": "it wants the port of the mesh's proxies, and there is none",
    "test_catalog_gateway_services": "raftreg has no gateways",
    "test_discovery_chain_get": "raftreg has no discovery chains",
}
_NOT_LEFT_OUT = ("test_acl_token_list_filters", "test_acl_token_create_templated")
_LAST = "test_agent_leave"  # it stops the node
_AUTOPILOT = {"CleanupDeadServers": True, "LastContactThreshold": "200ms", "ServerStabilizationTime": "10s"}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark unsupported tests as strict expected failures, and run the test that stops the node last."""
    for item in items:
        for start, reason in _LEFT_OUT.items():
            if item.name.startswith(start) and item.name not in _NOT_LEFT_OUT:
                item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
    items.sort(key=lambda item: item.name == _LAST)


def _call(method: str, path: str, body: object = None, base: str = _BASE) -> Any:
    data = None if body is None else json.dumps(body).encode()
    headers = {} if base == _BASE else {"X-Consul-Token": _TOKEN}
    with urllib.request.urlopen(
        urllib.request.Request(base + path, data, headers, method=method), timeout=30
    ) as answer:
        content = answer.read()
        return json.loads(content) if content else None


def _empty() -> None:
    own = _call("GET", "/v1/agent/self")["Config"]["NodeName"]
    _call("PUT", "/v1/agent/maintenance?enable=false")
    for service_id in _call("GET", "/v1/agent/services"):
        if service_id != "consul":
            _call("PUT", f"/v1/agent/service/deregister/{service_id}")
    for check_id in _call("GET", "/v1/agent/checks"):
        if check_id != "serfHealth":
            _call("PUT", f"/v1/agent/check/deregister/{check_id}")
    for node in _call("GET", "/v1/catalog/nodes"):
        if node["Node"] != own:
            _call("PUT", "/v1/catalog/deregister", {"Node": node["Node"]})
    for session in _call("GET", "/v1/session/list"):
        _call("PUT", f"/v1/session/destroy/{session['ID']}")
    for query in _call("GET", "/v1/query"):
        _call("DELETE", f"/v1/query/{query['ID']}")
    for kind in _KINDS:
        for entry in _call("GET", f"/v1/config/{kind}"):
            _call("DELETE", f"/v1/config/{kind}/{entry['Name']}")
    _call("PUT", "/v1/operator/autopilot/configuration", _AUTOPILOT)
    _call("DELETE", "/v1/kv/?recurse")


@pytest.fixture
def consul_instance() -> Instance:
    """The node, with nothing on it."""
    _empty()
    version = _call("GET", "/v1/agent/version")["HumanVersion"]
    return Instance(None, int(os.environ["RAFTREG_PORT"]), version)


@pytest.fixture
def consul_port(consul_instance: Instance) -> tuple[int, str]:
    """Port and version."""
    return consul_instance.port, consul_instance.version


@pytest.fixture
def acl_consul_instance() -> tuple[Instance, str]:
    """Return the emptied node with ACLs enabled, and its management token."""
    kept = (_ANONYMOUS, _call("GET", "/v1/acl/token/self", base=_CLOSED)["AccessorID"])
    for token in _call("GET", "/v1/acl/tokens", base=_CLOSED):
        if token["AccessorID"] not in kept:
            _call("DELETE", f"/v1/acl/token/{token['AccessorID']}", base=_CLOSED)
    for kind, path in (("role", "roles"), ("policy", "policies")):
        for each in _call("GET", f"/v1/acl/{path}", base=_CLOSED):
            if not each["ID"].startswith("00000000-0000-0000-0000-"):
                _call("DELETE", f"/v1/acl/{kind}/{each['ID']}", base=_CLOSED)
    _call("PUT", "/v1/agent/token/default", {"Token": ""}, _CLOSED)
    _call("PUT", "/v1/connect/ca/configuration", {"Provider": "consul"}, _CLOSED)
    version = _call("GET", "/v1/agent/version", base=_CLOSED)["HumanVersion"]
    return Instance(None, int(os.environ["CLOSED_PORT"]), version), _TOKEN

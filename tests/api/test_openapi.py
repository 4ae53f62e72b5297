"""The OpenAPI document agrees with the route table, the permissions, and the responses of real nodes."""

import asyncio
import json
import re
from functools import cache
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

import pytest
import yaml
from jsonschema import Draft202012Validator
from openapi_spec_validator import OpenAPIV31SpecValidator

import raftreg.api
from raftreg.api.routes import OPEN, ROUTES
from raftreg.api.schema.event_stream import KINDS
from raftreg.state.changes import FIELDS
from raftreg.versions import LEVEL_MAX
from tests.access.test_each_route import ROWS, by_guard
from tests.api.event_reader import parse
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.datacenters.processes import link_states
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.fleet import TRY_AGAIN, Fleet, readiness

SOURCE = Path(raftreg.api.__file__).with_name("openapi.yaml")
DOCUMENT = yaml.load(SOURCE.read_bytes(), getattr(yaml, "CSafeLoader", yaml.SafeLoader))
OPERATIONS = {
    operation["operationId"]: (method.upper(), path, operation)
    for path, methods in DOCUMENT["paths"].items()
    for method, operation in methods.items()
}
JSON = "application/json"
MESSAGES = {"change": "ChangeMessage", "cluster": "ClusterMessage", "progress": "PositionMessage"}
# Any token may call these. The permissions in their rows only change the result.
ANY_TOKEN = {"streamEvents", "listActivity", "checkPermissions"}


def strict(schema):
    """Resolve references, and forbid undocumented fields, which the published schemas allow for later releases."""
    if isinstance(schema, list):
        return list(map(strict, schema))
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        kind, name = schema["$ref"].split("/")[2:]
        return strict(DOCUMENT["components"][kind][name])
    closed = {"additionalProperties": False} if "properties" in schema else {}
    return closed | {name: strict(value) for name, value in schema.items()}


@cache
def operation_of(name):
    return strict(OPERATIONS[name][2])


def violations(schema, value):
    return [f"{one.json_path}: {one.message}" for one in Draft202012Validator(schema).iter_errors(value)]


def message_violations(text):
    return [
        violation
        for event, _, data in parse(text)
        for violation in violations(strict(DOCUMENT["components"]["schemas"][MESSAGES[event]]), data)
    ]


@pytest.mark.slow
def test_the_document_is_valid():
    assert [] == [error.message for error in OpenAPIV31SpecValidator(DOCUMENT).iter_errors()]


def test_the_document_has_exactly_the_routes_that_are_served():
    served = {
        (method, route.path.replace("...}", "}"))
        for route in ROUTES
        for method in route.methods
        if route.path.startswith("/v1/raftreg/")
    }
    assert served == {(method, path) for method, path, _ in OPERATIONS.values()}


@pytest.mark.parametrize("name", OPERATIONS)
def test_each_operation_has_examples_that_match_its_schemas(name):
    operation = operation_of(name)
    bodies = operation.get("requestBody", {}).get("content", {}).values()
    responses = operation["responses"]["200"].get("content", {})
    parameters = [one for one in operation.get("parameters", ()) if one.get("required") or "example" in one]
    for described in (*parameters, *bodies, *(one for one in responses.values() if one)):
        assert [] == violations(described["schema"], described["example"])
    if "text/event-stream" in responses:
        assert [] == message_violations(responses["text/event-stream"]["example"])


@pytest.mark.parametrize("name", OPERATIONS)
def test_the_stated_permissions_are_those_that_the_access_tests_verify(name):
    method, path, operation = OPERATIONS[name]
    path = path.replace("}", "...}")
    row_name, (route,) = f"{method} {path}", [route for route in ROUTES if route.path == path]
    if route.guard == OPEN and row_name not in ROWS:
        assert [] == operation["security"]
        return
    rules = () if name in ANY_TOKEN else (ROWS.get(row_name) or by_guard(row_name)).rules
    # The permission for intentions is a field of a service's rule.
    rules = [re.sub(r"service .* intentions", "intention", rule) for rule in rules]
    expected = {":".join(re.match(r'(\w+).*= "(\w+)"', rule).groups()) for rule in rules}
    assert [expected] == [set(one["token"]) for one in operation["security"]]


def test_every_kind_and_field_of_a_change_is_documented():
    schemas = DOCUMENT["components"]["schemas"]
    assert set(KINDS) == set(schemas["ChangeKind"]["enum"])
    assert {name for names in FIELDS.values() for name in names} <= set(schemas["Change"]["properties"])


def test_an_undocumented_field_is_a_violation():
    content = operation_of("listLocks")["responses"]["200"]["content"][JSON]
    assert violations(content["schema"], [content["example"][0] | {"New": 1}])


@pytest.mark.slow
@async_test(run)
async def test_a_node_serves_the_document_as_json(node):
    replies = await asyncio.gather(*(node.get("/v1/raftreg/openapi.json") for _ in range(3)))
    assert [(200, DOCUMENT)] * 3 == [(reply.status, reply.json) for reply in replies]


class Caller:
    """Sends the document's examples to a node, and validates the responses."""

    def __init__(self, node):
        self.node, self.headers, self.succeeded = node, {}, set()

    def check(self, name, parameters=None, body=None, status=200):
        """Call an operation. `parameters` override the examples, and None omits one."""
        method, path, _ = OPERATIONS[name]
        operation, query = operation_of(name), {}
        documented = {one["name"]: one for one in operation.get("parameters", ())}
        examples = {key: one.get("example") for key, one in documented.items()}
        for key, value in (examples | (parameters or {})).items():
            if documented[key]["in"] == "path":
                path = path.replace(f"{{{key}}}", value)
            elif value is not None:
                query[key] = value
        if "requestBody" in operation:
            content = operation["requestBody"]["content"][JSON]
            body = body or content["example"]
            assert [] == violations(content["schema"], body)
        target, data = f"{path}?{urlencode(query, doseq=True)}", body and json.dumps(body).encode()

        def send():
            reply = self.node.request(method, target, data, **self.headers)
            # A membership change has to wait for the previous one.
            is_early = "/members/" in path and reply.status in TRY_AGAIN
            return None if is_early else reply

        reply = wait_until(f"{name} is accepted", send)
        assert status == reply.status, (name, reply.text)
        if status == 200:
            self.succeeded.add(name)
        if not reply.body:
            assert not any(operation["responses"][str(status)].get("content", {}).values()), name
            return None
        media_type = reply.headers["content-type"].partition(";")[0]
        value = reply.json() if media_type == JSON else reply.text
        schema = operation["responses"][str(status)]["content"][media_type]["schema"]
        assert [] == violations(schema, value), name
        return value

    def put(self, path, body=None):
        reply = self.node.put(path, b"" if body is None else json.dumps(body).encode(), **self.headers)
        assert 200 == reply.status, reply.text
        return reply.body and reply.json()


def check_services(caller):
    service = {"Name": "web", "ID": "web-1", "Address": "127.0.0.1", "Port": 8080, "Tags": ["v1"]}
    caller.put("/v1/agent/service/register", service | {"Check": {"TTL": "10m"}})
    session = caller.put("/v1/session/create", {"Name": "nightly", "TTL": "10m"})["ID"]
    caller.put(f"/v1/kv/locks/report?acquire={session}")
    caller.check("setHostMaintenance")
    for name in ("setWeight", "listServices", "explainService", "listTargets", "listLocks", "listSessions"):
        assert caller.check(name)
    assert caller.check("getDoctor", {"findings": True})["Critical"]
    assert 400 == caller.node.put("/v1/agent/service/register", b'{"Name": "web", "Port": "x"}').status
    caller.put("/v1/agent/service/maintenance/web-1?enable=true")
    assert caller.check("explainService")["Rejected"]
    caller.check("explainService", {"name": "wbe"}, status=404)
    assert 2 == len(caller.check("listServices", {"name": ["web", "absent"]}))
    caller.put("/v1/agent/service/maintenance/web-1?enable=false")
    caller.put("/v1/agent/check/pass/service:web-1")


def check_keys(caller):
    caller.put("/v1/kv/app/size", 1)
    assert caller.check("putRule")["Failing"]
    for colour in ("green", "blue"):
        caller.put("/v1/kv/app/colour", colour)
    for name in ("listRules", "listRulesByPrefix", "validateValues", "getHistory", "getValue", "getDiff"):
        assert caller.check(name)
    prefix = {"key": "app/", "recurse": True}
    assert caller.check("getHistory", prefix | {"since": "1"})["Versions"]
    caller.check("getDiff", prefix | {"from": "1"})
    caller.check("getValue", {"raw": True})
    caller.check("getValue", {"key": "app/size", "at": "1", "instance": None}, status=410)
    caller.check("previewRollback")
    caller.check("rollBack", body={"Key": "app/colour", "UnchangedSince": 1}, status=409)
    index = caller.check("rollBack")["Index"]
    caller.check("previewRollback", body={"Prefix": "app/", "Undo": index})
    for end in ("abortRollout", "promoteRollout"):
        rollout = {"id": caller.check("startRollout")["ID"]}
        caller.check("getValue")
        assert caller.check("listRollouts")
        assert caller.check("getRollout", rollout)["Targets"]
        caller.check(end, rollout)
        caller.check("getRollout", rollout)
    for name in ("listActivity", "purgeHistory", "deleteRule", "putRootRule", "deleteRootRule"):
        assert caller.check(name)


def check_changes(caller):
    caller.put("/v1/connect/ca/configuration", {"Provider": "consul"})
    caller.check("rotateMeshRoot")
    caller.check("setIntentionMode")
    caller.put("/v1/connect/intentions/exact?source=api&destination=web", {"Action": "allow"})
    caller.put("/v1/event/fire/deploy")
    query = json.dumps({"Name": "nearest", "Service": {"Service": "web"}}).encode()
    assert 200 == caller.node.request("POST", "/v1/query", query).status
    assert 200 == caller.node.request("DELETE", "/v1/kv/app/?recurse").status
    caller.put("/v1/agent/service/deregister/web-1")
    caller.check("listActivity", {"key": None})
    connection, text = HTTPConnection("127.0.0.1", caller.node.http, timeout=30), ""
    try:
        connection.request("GET", "/v1/raftreg/events?since=1&values")
        response = connection.getresponse()
        while not (text.endswith("\n\n") and all(f"event: {event}\n" in text for event in MESSAGES)):
            line = response.readline()
            assert line, text
            text += line.decode()
    finally:
        connection.close()
    assert [] == message_violations(text)
    caller.succeeded.add("streamEvents")


def check_cluster(caller, fleet):
    for name in ("n2", "n3"):
        node = fleet.joining(name, caller.node)
        node.start()
        wait_until(f"{name} is pending", lambda node=node: f"raft add {node.name}" in readiness(node))
    # A pending node has no leader, so many of its fields are null.
    for name in ("getStatus", "getCluster", "getDoctor"):
        Caller(node).check(name)
    caller.check("addMember")
    assert caller.check("listMembers")["Strangers"]
    caller.check("listMembers", {"stale": True})
    caller.check("getStatus", {"digest": True})
    for name in ("getCluster", "replaceMember", "promoteMember", "removeMember", "compact"):
        caller.check(name)
    for name in ("listDatacenterLinks", "acceptScaleDown", "getOpenAPI"):
        assert caller.check(name)
    caller.check("streamCatalog")


def check_access(caller):
    caller.headers = {"X-Consul-Token": caller.put("/v1/acl/bootstrap?mode=allow")["SecretID"]}
    caller.check("setACLMode")
    assert 403 == caller.node.put("/v1/kv/app/colour").status
    for name in ("getACLSummary", "checkPermissions", "listMissingPermissions"):
        assert caller.check(name)
    caller.check("clearMissingPermissions")


@pytest.mark.slow
@pytest.mark.real_time
def test_real_responses_of_every_operation_match_the_document(tmp_path):
    with Cluster(tmp_path / "dc2", 1, dc="dc2") as remote, Fleet(tmp_path) as fleet:
        remote.start()
        node = fleet.found("n1")
        node.kill()
        node.arguments += ["--datacenters", f"dc2=127.0.0.1:{remote['n1'].http}"]
        fleet.start("n1")
        wait_until("the link is up", lambda: {"dc2": "up"} == link_states(node))
        wait_until("all features are enabled", lambda: LEVEL_MAX == node.status()["FeatureLevel"])
        caller = Caller(node)
        check_services(caller)
        check_keys(caller)
        check_changes(caller)
        check_cluster(caller, fleet)
        check_access(caller)
    assert set(OPERATIONS) == caller.succeeded

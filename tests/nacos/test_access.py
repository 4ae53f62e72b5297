"""The login, ACLs and the audit log."""

import json

import pytest

from raftreg.config import load
from raftreg.errors import NoLeader, OutcomeUnknown, Overloaded, Refused
from raftreg.nacos.connections import NacosSubscriptions
from tests.asynchronous import until
from tests.nacos.client import MANAGEMENT, nacos_node

pytestmark = pytest.mark.real_time

LOGINS = "/nacos/v1/auth/users/login", "/nacos/v1/auth/login", "/nacos/v3/auth/user/login"
TEAM = 'service_prefix "dev--" { policy = "write" } key_prefix "nacos/dev/" { policy = "write" }'
DEV = {"namespace": "dev"}
WEB = {"serviceName": "web", "type": "registerInstance", "instance": {"ip": "10.9.0.11", "port": 1}}
APP = {"dataId": "app", "group": "G", "content": "1"}
REQUESTS = {
    "InstanceRequest": ("InstanceResponse", WEB),
    "PersistentInstanceRequest": ("InstanceResponse", WEB),
    "BatchInstanceRequest": ("BatchInstanceResponse", WEB | {"type": "batchRegisterInstance"}),
    "ServiceQueryRequest": ("QueryServiceResponse", WEB),
    "SubscribeServiceRequest": ("SubscribeServiceResponse", WEB),
    "ConfigPublishRequest": ("ConfigPublishResponse", APP),
    "ConfigQueryRequest": ("ConfigQueryResponse", APP),
    "ConfigRemoveRequest": ("ConfigRemoveResponse", APP),
    "ConfigBatchListenRequest": ("ConfigChangeBatchListenResponse", {"configListenContexts": [APP]}),
}


async def test_login_succeeds_without_acls():
    async with nacos_node() as node:
        for path in LOGINS:
            body = (await node.http("POST", f"{path}?username=nacos", b"password=a%2Bb&")).json()
            assert ("a+b", 18000) == (body["accessToken"], body["tokenTtl"])
        await (await node.connect("a+b")).register("web", 1)


async def test_login_reads_a_multipart_form_and_rejects_a_body_that_it_cannot_read():
    async with nacos_node(acl="deny") as node:
        secret, _ = await node.token(TEAM)

        async def log_in(name, value):
            body = f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n--x--\r\n'
            return await node.http(
                "POST", LOGINS[0], body.encode(), Content_Type="multipart/form-data; boundary=x"
            )

        assert secret == (await log_in("password", secret)).json()["accessToken"]
        assert 403 == (await log_in("password", "wrong")).status
        assert 400 == (await log_in("username", "nacos")).status
        assert 400 == (await node.http("POST", LOGINS[0], {"password": secret})).status


async def test_token_is_authorized_audited_and_never_logged(tmp_path, caplog):
    caplog.set_level("DEBUG", "raftreg")
    unknown = "99999999-2222-3333-4444-555555555555"
    async with nacos_node(acl="deny", audit_file=tmp_path / "audit") as node:
        secret, _ = await node.token(TEAM)
        for password, status in ((secret, 200), (unknown, 403)):
            assert status == (await node.http("POST", LOGINS[0], f"password={password}".encode())).status
            assert status == (await node.http("POST", f"{LOGINS[1]}?password={password}")).status
        team = await node.connect(secret)
        await team.register("web", 1, scope=DEV)
        await team.ok("ConfigPublishRequest", **APP | {"dataId": secret}, tenant="dev")
        assert [1] == await team.ports("web", **DEV)
        for client in (team, await node.connect(), await node.connect(unknown)):
            for kind, (wanted, body) in REQUESTS.items():
                found, response = await client.call(kind, body)
                assert (wanted, 500, 403) == (found, response["resultCode"], response["errorCode"])
        assert 0 == (await (await node.connect()).ok("ServiceListRequest", **DEV))["count"]
    text = (tmp_path / "audit").read_text()
    assert [] == [one for one in (secret, unknown) if one in text + caplog.text]
    lines = [line for line in map(json.loads, text.splitlines()) if line["method"] == "NACOS"]
    assert ["allow"] * 2 + ["deny"] * 28 == [line["decision"] for line in lines]
    assert "InstanceRequest/dev/DEFAULT_GROUP/web/registerInstance" == lines[0]["path"]
    assert ('service:write "web"', 403, lines[0]["accessor"]) == tuple(
        map(lines[2].get, ("needs", "status", "accessor"))
    )


async def test_pushes_follow_the_current_permissions():
    async with nacos_node(acl="deny") as node:
        secret, policy = await node.token(TEAM)
        client = await node.connect(secret)
        await client.register("web", 1, scope=DEV)
        await client.listen("app", tenant="dev")
        first = await client.subscribe("web", **DEV)
        await node.api("PUT", policy, {"Name": "team", "Rules": ""})
        await node.api("PUT", "kv/nacos/dev/G/app", b"1")
        info = (await client.push("NotifySubscriberRequest"))["serviceInfo"]
        assert ([], True) == (info["hosts"], info["lastRefTime"] > first["lastRefTime"])
        await client.ok("HealthCheckRequest")
        assert client.pushes.empty()
        await node.api("PUT", policy, {"Name": "team", "Rules": TEAM})
        kinds = {(await client.pushes.get())[0] for _ in range(2)}
        assert {"NotifySubscriberRequest", "ConfigChangeNotifyRequest"} == kinds


async def test_acl_write_refreshes_only_the_subscriptions_of_affected_tokens(monkeypatch):
    refresh, refreshed = NacosSubscriptions.refresh_one, []

    async def counting(self, connection):
        refreshed.append(next(iter(connection.outdated)).secret)
        await refresh(self, connection)

    async with nacos_node(acl="deny") as node:
        secret, _ = await node.token(TEAM)
        clients = await node.connect(MANAGEMENT), await node.connect(secret)
        for client in clients:
            await client.subscribe("web", **DEV)
        await clients[0].register("web", 1, scope=DEV)
        assert [[1], [1]] == [await client.pushed_ports() for client in clients]
        token = (await node.http("GET", "/v1/acl/token/self", X_Consul_Token=secret)).json()
        monkeypatch.setattr(NacosSubscriptions, "refresh_one", counting)
        await node.api("DELETE", f"acl/token/{token['AccessorID']}")
        assert ([], [secret]) == (await clients[1].pushed_ports(), refreshed)


async def test_denied_listener_does_not_stop_the_others_of_its_request(tmp_path):
    rule = 'key "nacos/public/G/{}" {{ policy = "read" }} '.format
    async with nacos_node(acl="deny", audit_file=tmp_path / "audit") as node:
        secret, policy = await node.token(rule("open"))
        client, names = await node.connect(secret), ("denied", "open")
        for name in names:
            await node.api("PUT", f"kv/nacos/public/G/{name}", b"1")
        contexts = [{"dataId": name, "group": "G", "md5": ""} for name in names]
        response = await client.ok("ConfigBatchListenRequest", configListenContexts=contexts)
        assert ["open"] == [one["dataId"] for one in response["changedConfigs"]]
        for name in names:
            await node.api("PUT", f"kv/nacos/public/G/{name}", b"2")
        assert "open" == (await client.push("ConfigChangeNotifyRequest"))["dataId"]
        await node.api("PUT", policy, {"Name": "both", "Rules": rule("open") + rule("denied")})
        assert "denied" == (await client.push("ConfigChangeNotifyRequest"))["dataId"]
    [line] = [json.loads(line) for line in (tmp_path / "audit").read_text().splitlines() if "NACOS" in line]
    assert ("deny", True) == (line["decision"], "G/denied" in line["needs"])


async def test_address_of_a_node_needs_node_read():
    async with nacos_node(acl="deny") as node:
        await node.api("PUT", "agent/service/register", {"Name": "db", "Port": 1})
        for rules, ports in (("", []), ('node_prefix "" { policy = "read" }', [1])):
            secret, _ = await node.token('service "db" { policy = "read" } ' + rules)
            assert ports == await (await node.connect(secret)).ports("db")


async def test_instance_expires_when_its_token_loses_the_permission(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.instances.TTL_S", 0.5)
    monkeypatch.setattr("raftreg.nacos.server.RENEW_S", 0.05)
    async with nacos_node(acl="deny") as node:
        secret, policy = await node.token(TEAM)
        await (await node.connect(secret)).register("web", 1, scope=DEV)
        await node.api("DELETE", policy)
        [check] = await until(lambda: node.api("GET", "health/state/critical"))
        assert check["Output"].startswith("TTL expired")
        assert "missed-lease" in json.dumps(await node.api("GET", "raftreg/explain/dev--DEFAULT_GROUP--web"))


async def test_client_rate_applies_to_each_token_but_not_to_health_checks(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.requests._THROTTLE_S_MAX", 0)
    async with nacos_node(acl="deny", client_rate=0.001) as node:
        await node.api("GET", "acl/token/self")  # Wait until the management token exists.
        for token, code in ((MANAGEMENT, 0), (MANAGEMENT, 429), ("", 403), ("invented", 429)):
            client = await node.connect(token)
            kind, response = await client.call("ServiceQueryRequest", WEB)
            assert ("ErrorResponse" if code == 429 else "QueryServiceResponse", code) == (
                kind,
                response["errorCode"],
            )
            await client.ok("HealthCheckRequest")


async def test_retry_after_a_429_is_admitted():
    async with nacos_node(client_rate=20) as node:
        client, codes = await node.connect(), []
        while codes[-2:-1] != [429] and len(codes) < 500:
            codes.append((await client.call("ServiceQueryRequest", WEB))[1]["errorCode"])
        assert 0 == codes[-1]


async def test_rejection_has_the_fields_that_clients_require():
    required = {
        "ServiceQueryRequest": {"serviceInfo"},
        "SubscribeServiceRequest": {"serviceInfo"},
        "ConfigQueryRequest": {"lastModified", "beta"},
        "ConfigBatchListenRequest": {"changedConfigs"},
    }
    async with nacos_node(acl="deny") as node:
        client = await node.connect()
        for kind, fields in required.items():
            _, response = await client.call(kind, REQUESTS[kind][1])
            assert (403, set()) == (response["errorCode"], fields - response.keys())


def _fail_reads(monkeypatch, error):
    async def failing(self):
        raise error

    monkeypatch.setattr("raftreg.access.AclResolver.catch_up", failing)


async def test_temporary_failure_is_an_error_response_which_clients_retry(monkeypatch):
    async with nacos_node() as node:
        client = await node.connect()
        for error in (NoLeader("a"), OutcomeUnknown("b"), Overloaded("c"), Refused(503, "d")):
            _fail_reads(monkeypatch, error)
            for kind, (_, body) in REQUESTS.items():
                found, response = await client.call(kind, body)
                assert ("ErrorResponse", str(error)) == (found, response["message"])


async def test_login_without_a_leader_leaves_the_check_to_later_requests(monkeypatch):
    async with nacos_node(acl="deny") as node:
        await node.api("GET", "acl/token/self")
        with monkeypatch.context() as patch:
            _fail_reads(patch, NoLeader("no leader"))
            token = (await node.http("POST", LOGINS[0], b"password=invented")).json()["accessToken"]
        _, response = await (await node.connect(token)).call("InstanceRequest", WEB)
        assert ("invented", 403) == (token, response["errorCode"])


def test_port_that_is_open_to_all_causes_a_warning():
    [warning] = load({"nacos": "0.0.0.0:9500"}, {}, in_dev=True).warnings
    assert warning.startswith("Nacos on 0.0.0.0:9500 can be reached")

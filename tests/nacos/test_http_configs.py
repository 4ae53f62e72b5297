"""Configurations in the HTTP API, and what applies to all of its routes."""

import asyncio
import json
import socket
from hashlib import md5
from urllib.parse import urlencode

import pytest

from raftreg.model.limits import VALUE_MAX
from raftreg.registry.member_advice import LeaderContact
from tests.asynchronous import until
from tests.eureka.harness import basic
from tests.nacos.client import MANAGEMENT, nacos_node

pytestmark = pytest.mark.real_time

V1, V2, V3 = "v1/cs/configs", "v2/cs/config", "v3/client/cs/config"
APP, KEY = {"dataId": "app.yml", "group": "G"}, "nacos/public/G/app.yml"
WEB = {"serviceName": "web", "ip": "10.9.0.11", "port": 1}
TEAM = 'service_prefix "dev--" { policy = "write" } key_prefix "nacos/dev/" { policy = "write" }'


def line(content, data_id="app.yml", *tenant):
    return "\x02".join([data_id, "G", content and md5(content.encode()).hexdigest(), *tenant]) + "\x01"


def poll(node, lines, timeout_ms=30_000, headers=None, **fields):
    headers = {"Long-Pulling-Timeout": str(timeout_ms)} | (headers or {})
    return node.form("POST", f"{V1}/listener", headers, **{"Listening-Configs": lines}, **fields)


async def waiting_poll(node, lines, **fields):
    """Start a poll, and return its task once it waits."""
    task = asyncio.create_task(poll(node, lines, **fields))
    done, _ = await asyncio.wait([task], timeout=0.2)
    assert not done, task.result()
    return task


async def test_configuration_comes_back_in_the_shape_of_each_version():
    content = "a: 100% + 1; b=中&\r\n\\x"
    async with nacos_node() as node:
        assert "true" == (await node.form("POST", V1, **APP, content=content, type="json")).text
        reply = await node.form("GET", V1, **APP, tenant="public")
        assert (content, "json") == (reply.text, reply.headers["config-type"])
        assert {"code": 0, "message": "success", "data": content} == (
            await node.form("GET", V2, **APP)
        ).json()
        data = (await node.form("GET", V3, dataId="app.yml", groupName="G")).json()["data"]
        assert (content, reply.headers["content-md5"]) == (data["content"], data["md5"])
        assert content == (await (await node.connect()).ok("ConfigQueryRequest", **APP))["content"]
        assert (await node.form("POST", V2, **APP, namespaceId="dev", content="2")).json()["data"] is True
        assert "true" == (await node.form("DELETE", V1, **APP)).text
        assert ["nacos/dev/G/app.yml"] == await node.api("GET", "kv/?keys")
        replies = [await node.form("GET", path, **APP) for path in (V1, V2, V3)]
        assert [404, 404, 200] == [reply.status for reply in replies]
        assert [20004, 20004] == [reply.json()["code"] for reply in replies[1:]]


async def test_bad_or_unsupported_request_changes_nothing():
    start = f"/nacos/{V1}?dataId=app.yml&group=G"
    rejected = [
        ("POST", "", b"content=100%", 400),
        ("POST", "", b"content=%ff", 400),
        ("POST", "", b"content=", 400),
        ("POST", "", b"content=x" + b"&a=b" * 300, 400),
        ("POST", "", b"content=" + b"x" * (VALUE_MAX + 1), 413),
        ("POST", "&casMd5=0", b"content=x", 500),
        ("POST", "&tag=canary", b"content=x", 501),
        ("POST", "&content=x", b'--b\r\nContent-Disposition: form-data; name="tenant"\r\n\r\ndev', 400),
        ("DELETE", "", b'{"tenant": "dev"}', 400),
        ("DELETE", "&casMd5=0", None, 501),
        ("DELETE", "&beta=true", None, 501),
        ("GET", "&search=blur", None, 501),
    ]
    async with nacos_node() as node:
        assert 200 == (await node.http("POST", start, b"content=a;b")).status
        for method, query, body, status in rejected:
            assert status == (await node.http(method, start + query, body)).status, (query, status)
        assert 501 == (await node.http("POST", start, b"content=x", betaIps="10.0.0.1")).status
        assert 500 == (await node.http("POST", start, b"content=x", casMd5="0")).status
        assert 20002 == (await node.form("GET", V2, dataId="app.yml")).json()["code"]
        assert "a;b" == (await node.http("GET", start)).text


@pytest.mark.parametrize("prefix", ["", "a", "ab"])
async def test_largest_content_arrives_whole_when_all_of_it_is_escaped(prefix):
    content = prefix + "中" * (VALUE_MAX // 3 - 1)
    async with nacos_node() as node:
        assert "true" == (await node.form("POST", V1, **APP, content=content)).text
        assert content == (await node.form("GET", V1, **APP)).text


@pytest.mark.parametrize(
    ("setting", "text"), [({}, "does not implement"), ({"nacos": None}, "setting nacos")]
)
async def test_other_paths_get_501_with_a_reason(setting, text):
    async with nacos_node(**setting) as node:
        for method, path in (("GET", "v1/console/namespaces"), ("POST", "v1/ns/service"), ("DELETE", "")):
            reply = await node.form(method, path)
            assert (501, True) == (reply.status, text in reply.text)


async def test_listener_returns_what_is_outdated_or_waits_for_a_change():
    async with nacos_node() as node:
        await node.api("PUT", f"kv/{KEY}", b"1")
        assert "app.yml%02G%01" == (await poll(node, line("") + line("", "missing"))).text
        assert "app.yml%02G%02public%01" == (await poll(node, line("0", "app.yml", "public"))).text
        for timeout_ms, headers in ((550, {}), (300_000, {"Long-Pulling-Timeout-No-Hangup": "true"})):
            reply = await poll(node, line("1"), timeout_ms, headers)
            assert (200, "") == (reply.status, reply.text)
        task = await waiting_poll(node, line("1") + line("", "missing"))
        await node.api("PUT", f"kv/{KEY}", b"1")
        await node.api("DELETE", "kv/nacos/?recurse")
        assert "app.yml%02G%01" == (await task).text
        assert [400, 413] == [(await poll(node, lines)).status for lines in ("a\x01", line("") * 10_001)]


async def test_large_polls_share_a_limit_that_spares_small_ones(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.connections._TOTAL_MAX", 10)
    monkeypatch.setattr("raftreg.nacos.connections._GUARANTEED_COUNT", 2)
    large = line("") + "".join(line("", f"other-{number}") for number in range(9))
    async with nacos_node() as node:
        task = await waiting_poll(node, large)
        assert [503, 200] == [(await poll(node, lines, 0)).status for lines in (large, line(""))]
        await node.form("POST", V1, **APP, content="1")
        await task
        assert 200 == (await poll(node, large, 0)).status


async def test_listener_is_sent_away_by_a_node_that_is_cut_off(monkeypatch):
    async with nacos_node() as node:
        task = await waiting_poll(node, line(""))
        monkeypatch.setattr(LeaderContact, "is_cut_off", lambda self: True)
        assert 503 == (await task).status


async def test_rules_apply_and_the_rejected_value_is_not_logged(caplog):
    caplog.set_level("INFO", "raftreg")
    async with nacos_node() as node:
        await node.api("PUT", "raftreg/kv/rules/nacos/", {"Format": "json"})
        for path in (V1, V2):
            reply = await node.form("POST", path, **APP, content="{")
            assert (400, True) == (reply.status, "invalid value for key" in reply.text)
        assert 404 == (await node.form("GET", V1, **APP)).status
    logged = [one for one in caplog.messages if "invalid value for key" in one]
    assert (2, True) == (len(logged), all(one.endswith('"') for one in logged))


@pytest.mark.parametrize(("ip", "content"), [("127.0.0.1", "new"), ("10.9.0.11", "old")])
async def test_rollout_reaches_the_client_at_the_address_of_a_chosen_instance(ip, content):
    async with nacos_node() as node:
        await node.api("PUT", "raftreg/kv/rules/nacos/", {})
        await node.api("PUT", f"kv/{KEY}", b"old")
        for address in (ip, "10.9.0.12"):
            await node.form("POST", "v1/ns/instance", **WEB | {"ip": address})
        task = await waiting_poll(node, line("old"), timeout_ms=30_000 if content == "new" else 1000)
        body = {"Service": "web", "Instances": [f"web/{ip}:1"], "Changes": [{"Key": KEY, "Value": "new"}]}
        rollout = await node.api("POST", "raftreg/kv/rollouts", body)
        assert (content == "new") == bool((await task).text)
        assert content == (await node.form("GET", V1, **APP)).text
        [target] = (await node.api("GET", f"raftreg/kv/rollouts/{rollout['ID']}"))["Targets"]
        assert (content == "new") == (target["Version"] is not None)


async def test_each_route_needs_its_permission_and_is_audited(tmp_path, caplog):
    caplog.set_level("DEBUG", "raftreg")
    fields = APP | WEB | {"content": "1", "weight": 1}
    requests = [
        *(("POST", path) for path in (V1, V2, "v1/ns/instance", "v2/ns/instance", "v3/client/ns/instance")),
        *(("GET", path) for path in (V1, V2, V3, "v1/ns/instance", "v3/client/ns/instance/list")),
        *(("PUT", path) for path in ("v1/ns/instance", "v1/ns/instance/beat", "v2/ns/instance")),
        *(("DELETE", path) for path in (V1, V2, "v1/ns/instance", "v3/client/ns/instance")),
    ]
    async with nacos_node(acl="deny", audit_file=tmp_path / "audit") as node:
        secret, _ = await node.token(TEAM)
        for method, path in requests:
            reply = await node.form(method, path, **fields, namespaceId="dev", accessToken=secret)
            assert 200 == reply.status, (method, path, reply.text)
            for token in (secret, "", "unknown"):
                assert 403 == (await node.form(method, path, **fields, accessToken=token)).status
        assert 200 == (await poll(node, line("", "app.yml", "dev"), 0, password=secret)).status
        assert 403 == (await poll(node, line(""), 0, password=secret)).status
    text = (tmp_path / "audit").read_text()
    assert secret not in text + caplog.text
    lines = [one for one in map(json.loads, text.splitlines()) if one["path"].startswith("/nacos/")]
    allowed = [one["path"] for one in lines if one["decision"] == "allow"]
    assert f"/nacos/{V1}/nacos/dev/G/app.yml" == allowed[0]
    assert "/nacos/v1/ns/instance/dev--DEFAULT_GROUP--web" == allowed[2]
    assert (12, 3 * len(requests) + 1) == (len(allowed), len(lines) - len(allowed))


async def test_token_may_be_in_a_header_or_in_a_body_that_arrives_later():
    def send_slowly(path, fields):
        body = urlencode(fields).encode()
        with socket.create_connection(("127.0.0.1", node.server.http_port), timeout=30) as connection:
            head = f"POST /nacos/{path} HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\n"
            connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode())
            if (response := connection.recv(4096)).startswith(b"HTTP/1.1 100"):
                connection.sendall(body)
                response = connection.recv(4096)
            return int(response.split()[1])

    async with nacos_node(acl="deny") as node:
        reader, _ = await node.token('key_prefix "nacos/" { policy = "read" }')
        for path, fields, status in (
            (V1, APP | {"content": "x" * 100_000, "password": MANAGEMENT}, 200),
            (V1, APP | {"content": "x" * 200_000, "password": MANAGEMENT}, 403),
            (f"{V1}?accessToken={MANAGEMENT}", APP | {"content": "x" * 200_000}, 200),
            (V1, APP | {"content": "x" * 100_000}, 403),
            (f"{V1}/listener", {"Listening-Configs": line("") * 500, "accessToken": reader}, 200),
        ):
            assert status == await asyncio.to_thread(send_slowly, path, fields)
        for headers in ({"accessToken": reader}, {"Authorization": f"Bearer {reader}"}, basic(reader)):
            assert 200 == (await node.form("GET", V1, headers, **APP)).status


async def test_waiting_listener_reports_nothing_once_its_token_has_lost_the_permission():
    async with nacos_node(acl="deny") as node:
        secret, policy = await node.token(TEAM)
        task = await waiting_poll(node, line("", "app.yml", "dev"), timeout_ms=1200, accessToken=secret)
        await node.api("DELETE", policy)
        await node.api("PUT", "kv/nacos/dev/G/app.yml", b"1")
        assert 403 == (await task).status


async def test_client_rate_exempts_only_the_beats_of_registered_instances():
    async with nacos_node(client_rate=0.001) as node:
        await until(lambda: node.server.state.catalog.hosts)
        assert 200 == (await node.form("POST", "v1/ns/instance", **WEB)).status
        for method, path, fields, status in (
            ("PUT", "v1/ns/instance/beat", WEB, 200),
            ("POST", "v3/client/ns/instance", WEB | {"heartBeat": "true"}, 200),
            ("POST", "v3/client/ns/instance", WEB, 429),
            ("PUT", "v1/ns/instance/beat", WEB | {"beat": '{"ip": "10.9.0.11", "port": 2}'}, 429),
            ("GET", V1, APP, 429),
        ):
            assert status == (await node.form(method, path, **fields)).status

"""The life of a connection, malformed requests, and the requests that real clients sent."""

import asyncio
import json
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
from grpclib.exceptions import GRPCError

from raftreg.duties.ttl import TTLChecks
from raftreg.nacos.messages import decode_payload
from raftreg.nacos.requests import NacosRequests
from tests.asynchronous import until
from tests.nacos.client import MANAGEMENT, PATIENCE_S, Payload, nacos_node

pytestmark = pytest.mark.real_time

RECORDED = sorted(Path(__file__).with_name("recorded").glob("*.jsonl"))


def _stable(value):
    """Return a response without the fields that differ between runs."""
    if isinstance(value, dict):
        return {
            key: _stable(one)
            for key, one in value.items()
            if key not in ("lastRefTime", "lastModified", "connectionId")
        }
    return value


@pytest.mark.parametrize("path", RECORDED, ids=lambda path: path.stem)
async def test_recorded_requests_get_the_responses_that_their_client_accepted(path):
    """tests/interop/test_nacos.py records them."""
    async with nacos_node() as node:
        clients = {}
        for line in path.read_text().splitlines():
            number, kind, body, wanted_kind, wanted = json.loads(line)
            if number not in clients:
                clients[number] = await node.connect()
            found_kind, found = await clients[number].call(kind, body)
            assert (wanted_kind, _stable(wanted)) == (found_kind, _stable(found)), body


async def test_setup_is_acknowledged_and_needed_for_a_registration(monkeypatch):
    async with nacos_node() as node:
        client = await node.connect(setup={"abilityTable": {}})
        assert {"supportPersistentInstanceByGrpc": True} == (await client.push("SetupAckRequest"))[
            "abilityTable"
        ]
        monkeypatch.setattr("raftreg.nacos.requests._SETUP_S", 0)
        kind, response = await (await node.connect(setup=False)).call("InstanceRequest", {})
        assert ("ErrorResponse", 301) == (kind, response["errorCode"])


async def test_silent_client_is_probed_and_then_deregistered(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.server.TICK_S", 0.02)
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        monkeypatch.setattr("raftreg.nacos.server.SILENT_S", 0.05)
        assert 3 == len({(await client.push("ClientDetectionRequest"))["requestId"] for _ in range(3)})
        assert await node.checks("web")
        client.replies = False
        monkeypatch.setattr("raftreg.nacos.server.REPLY_TIMEOUT_S", 0.05)
        await asyncio.wait_for(client.reading, PATIENCE_S)

        async def is_gone():
            return not await node.checks("web")

        await until(is_gone)


@pytest.fixture
def renewed(monkeypatch):
    """A queue with the check of a service each time that the leader starts its TTL."""
    see, checks = TTLChecks.see, asyncio.Queue()

    def seeing(self, check, now):
        see(self, check, now)
        if check.probe is not None:
            checks.put_nowait(check)

    monkeypatch.setattr(TTLChecks, "see", seeing)
    return checks


async def _take(queue, count):
    return [await asyncio.wait_for(queue.get(), PATIENCE_S) for _ in range(count)]


async def test_node_renews_the_ttl_without_a_write(monkeypatch, renewed):
    monkeypatch.setattr("raftreg.nacos.server.RENEW_S", 0.05)
    async with nacos_node() as node:
        await (await node.connect()).register("web", 1)
        checks = await _take(renewed, 3)
        assert (30, [checks[0]] * 3) == (checks[0].probe.ttl_s, checks)


async def test_registration_after_a_move_restarts_the_ttl(monkeypatch, renewed):
    monkeypatch.setattr("raftreg.nacos.server.RENEW_S", 3600)
    async with nacos_node() as node:
        for _ in range(2):
            await (await node.connect()).register("web", 1)
            assert ["web"] == [check.service_name for check in await _take(renewed, 1)]


async def test_python_client_gets_a_longer_ttl_that_only_its_connection_renews(monkeypatch, renewed):
    monkeypatch.setattr("raftreg.nacos.server.RENEW_S", 0.05)
    python = {"clientVersion": "Nacos-Python-Client:v3.2.0"}
    async with nacos_node(acl="deny") as node:
        secret, policy = await node.token('service "python" { policy = "write" }')
        await (await node.connect(secret, setup=python)).register("python", 1)
        assert [60] == [check.probe.ttl_s for check in await _take(renewed, 1)]
        await node.api("DELETE", policy)
        await node.connect(setup=python)
        await (await node.connect(MANAGEMENT)).register("java", 1)
        java = 0
        while java < 3:  # Skip the renewals from before the policy was deleted.
            java += (await _take(renewed, 1))[0].service_name == "java"
        assert ["java"] * 4 == [check.service_name for check in await _take(renewed, 4)]


async def test_stopping_node_resets_connections_and_leaves_their_instances():
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        stopping = asyncio.create_task(node.server.__aexit__())
        await client.push("ConnectResetRequest")
        await client.close()
        await stopping
        assert node.server.state.catalog.hosts_with_service("web/10.9.0.11:1")


async def test_node_without_a_quorum_sends_its_clients_away(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.server.TICK_S", 0.02)
    monkeypatch.setattr("raftreg.nacos.server.RESET_TIMEOUT_S", 0.1)
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        with monkeypatch.context() as patch:
            patch.setattr("raftreg.registry.member_advice.LeaderContact.is_cut_off", lambda _: True)
            await client.push("ConnectResetRequest")
            with pytest.raises(GRPCError, match="use another node"):
                await node.connect()
        # The node closes the connection of a client that stays.
        await asyncio.wait_for(client.reading, PATIENCE_S)
        assert [1] == await (await node.connect()).ports("web")


async def test_client_that_sends_its_setup_first_is_reset_instead_of_rejected(monkeypatch):
    async with nacos_node() as node:
        client = await node.connect(setup=False)
        monkeypatch.setattr("raftreg.registry.member_advice.LeaderContact.is_cut_off", lambda _: True)
        client.reading = asyncio.create_task(client.read_stream({}))
        await client.push("ConnectResetRequest")
        assert 200 == (await client.ok("ServerCheckRequest"))["resultCode"]


async def test_node_that_was_paused_gives_its_clients_time_to_register_elsewhere(monkeypatch):
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        monkeypatch.setattr("raftreg.runtime.pauses.PauseDetector.resumed_at", lambda one: one._clock.now())
        await client.close()
        await asyncio.sleep(0.1)
        assert await node.checks("web")


async def test_connections_of_one_address_are_limited():
    async with nacos_node(http_max_conns_per_client=1) as node:
        first = await node.connect()
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
        with closing(writer), suppress(ConnectionError):
            # The timeout is well below the time after which a silent connection is closed.
            await asyncio.wait_for(reader.read(), 10)
        assert (await first.ok("HealthCheckRequest"))["success"]


async def test_pending_requests_of_a_connection_are_limited(monkeypatch):
    monkeypatch.setattr("raftreg.http.grpc_listener.PENDING_BYTES_MAX", 100_000)
    respond, began, may_end = NacosRequests.respond, asyncio.Event(), asyncio.Event()

    async def slow(*arguments):
        began.set()
        await may_end.wait()
        return await respond(*arguments)

    async with nacos_node() as node:
        client, large = await node.connect(), {"dataId": "app", "content": "a" * 60_000}
        monkeypatch.setattr(NacosRequests, "respond", slow)
        first = asyncio.create_task(client.ok("ConfigPublishRequest", **large))
        await began.wait()
        with pytest.raises(GRPCError, match="send fewer at once"):
            await client.call("ConfigPublishRequest", large)
        may_end.set()
        await first
        await client.ok("ConfigPublishRequest", **large)


async def test_bad_requests_are_rejected_and_change_nothing():
    def instance(name="web", **fields):
        return {"serviceName": name, "type": "registerInstance", "instance": {"ip": "a", "port": 1} | fields}

    app = {"dataId": "app", "content": "1"}
    cases = [
        ("InstanceRequest", b"{", 400),
        ("InstanceRequest", b'{"a":' + b"[" * 5000 + b"]" * 5000 + b"}", 400),
        ("InstanceRequest", b'{"serviceName":"\xff"}', 400),
        ("InstanceRequest", {"serviceName": "web"}, 400),
        ("InstanceRequest", instance("consul"), 400),
        ("InstanceRequest", instance("db"), 400),
        ("InstanceRequest", instance("a--b--c"), 400),
        *(
            ("InstanceRequest", instance(**bad), 400)
            for bad in ({"port": "1"}, {"port": 65536}, {"ip": ""}, {"weight": -1})
        ),
        ("InstanceRequest", instance(metadata={"a": "b" * 70_000}), 413),
        (
            "BatchInstanceRequest",
            {
                "serviceName": "web",
                "type": "batchRegisterInstance",
                "instances": [{"ip": "a", "port": 1}] * 1001,
            },
            413,
        ),
        ("ConfigPublishRequest", app | {"group": "a/b"}, 400),
        ("ConfigPublishRequest", app | {"additionMap": {"betaIps": "10.9.0.11"}}, 400),
        ("ConfigPublishRequest", app | {"content": "a" * 600_000}, 413),
    ]
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 2)
        await client.register("db", 1, ip="a", ephemeral=False)
        for kind, body, code in cases:
            found, response = await client.call(kind, body)
            assert (kind.replace("Request", "Response"), code) == (found, response["errorCode"]), response
        kind, response = await client.call("LockOperationRequest", {})
        assert ("ErrorResponse", True) == (kind, "LockOperationRequest" in response["message"])
        assert ([2], 404) == (await client.ports("web"), (await node.http("GET", "/v1/kv/?recurse")).status)


def test_truncated_envelope_is_an_error():
    data = Payload(metadata={"type": "A"}, body={"value": b"x" * 200}).SerializeToString()
    assert ("A", b"x" * 200) == decode_payload(data + b"\x08\x01\x0d1234")[:2]
    for bad in (data[:-1], data[:6], b"\x0b", b"\x08\x01" * 1000):
        with pytest.raises(ValueError, match=r"truncated|wire type|too many"):
            decode_payload(bad)


def test_node_without_the_setting_does_not_load_the_package():
    code = "import sys; from tests.dev_node import DevNode\nwith DevNode(): print('raftreg.nacos' in sys.modules)"
    root = Path(__file__).parents[2]
    assert (
        "False\n"
        == subprocess.run(
            [sys.executable, "-c", code], cwd=root, capture_output=True, text=True, check=True
        ).stdout
    )

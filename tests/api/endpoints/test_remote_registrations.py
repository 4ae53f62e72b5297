"""Registrations from remote hosts, which in Consul would go to a local agent."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftreg.api.hints import HINT
from raftreg.checks.host_names import HostResolver
from raftreg.checks.localhost import aimed_at, targets_localhost
from raftreg.model import Check, Probe
from raftreg.state.queries import CheckById, NodeServices
from tests.api.trio import Trio, run
from tests.asynchronous import async_test

SERVICE = "/v1/agent/service/register"
CLIENT = "10.7.7.7"
TUTORIAL = {"Name": "web", "Port": 80, "Check": {"HTTP": "http://localhost:5000/health", "Interval": "10s"}}


def url_of(trio: Trio, node: str, check_id: str) -> object:
    """Return the URL that a check probes."""
    check = trio.contexts[node].registry.local(CheckById(node, check_id)).value
    assert check is not None
    assert check.probe is not None
    return (check.probe.options or {})["HTTP"]


@pytest.mark.parametrize(
    ("client", "address"),
    [
        (CLIENT, CLIENT),
        ("::ffff:10.7.7.7", CLIENT),
        ("2001:db8::7", "2001:db8::7"),
        ("127.0.0.1", ""),
        ("::1", ""),
        ("10.0.0.1", ""),  # that of the node itself
        ("fe80::1%eth0", ""),  # means nothing on other machines
    ],
)
@async_test(run)
async def test_missing_service_address_defaults_to_the_client_address(
    trio: Trio, *, client: str, address: str
) -> None:
    reply = await trio.put("a", SERVICE, {"Name": "web", "Port": 80}, client=client)
    assert "" == reply.text
    assert [("web", address, 80)] == await trio.instances("web")
    assert bool(address) == (f"the service is at {address}, the request's" in reply.headers.get(HINT, ""))
    shown = (await trio.ask("a", "GET", "/v1/agent/service/web")).json
    assert isinstance(shown, dict)
    assert bool(address) == ("TaggedAddresses" in shown)


@async_test(run)
async def test_explicit_address_or_register_address_setting_wins(trio: Trio) -> None:
    reply = await trio.put(
        "a", SERVICE, {"Name": "web", "Address": "web.example", "Check": {"TTL": "1m"}}, client=CLIENT
    )
    assert (HINT in reply.headers, [("web", "web.example", 0)]) == (False, await trio.instances("web"))
    trio.contexts["b"] = replace(trio.contexts["b"], register_address="node")
    reply = await trio.put("b", SERVICE, TUTORIAL | {"Name": "api"}, client=CLIENT)
    assert (HINT in reply.headers, [("api", "", 80)]) == (False, await trio.instances("api"))
    assert TUTORIAL["Check"]["HTTP"] == url_of(trio, "b", "service:api")  # type: ignore[index]


@async_test(run)
async def test_localhost_in_a_check_means_the_clients_host(trio: Trio) -> None:
    await trio.put("a", SERVICE, TUTORIAL, client=CLIENT)
    assert f"http://{CLIENT}:5000/health" == url_of(trio, "a", "service:web")
    more = {"Name": "more", "ServiceID": "web", "HTTP": "http://127.0.0.1/", "Interval": "10s"}
    await trio.put("b", "/v1/agent/check/register", more, client=CLIENT)
    assert f"http://{CLIENT}/" == url_of(trio, "a", "more")
    await trio.put("b", "/v1/agent/check/register", more, client="10.9.9.9")
    assert f"http://{CLIENT}/" == url_of(trio, "a", "more")
    trio.contexts["b"] = replace(trio.contexts["b"], scripts="any")
    script = {"Name": "script", "ServiceID": "web", "Args": ["curl", "localhost"], "Interval": "10s"}
    reply = await trio.put("b", "/v1/agent/check/register", script, client=CLIENT)
    assert "the script of this check runs on the machine of node a" in reply.headers[HINT]


class Names(HostResolver):
    async def addresses(self, host: str) -> list[str]:
        if host == "unknown.example":
            raise OSError("no such host")
        if host == "slow.example":
            raise TimeoutError
        names = {"sender.example": CLIENT, "other.example": "10.8.8.8", "member.example": "10.0.0.1"}
        return [names.get(host, host)]


@pytest.mark.parametrize(
    ("address", "probed"),
    [
        ("10.8.8.8", "10.8.8.8"),
        ("2001:db8::8", "[2001:db8::8]"),
        ("other.example", "other.example"),
        ("slow.example", "slow.example"),
        ("sender.example", CLIENT),
        ("unknown.example", CLIENT),
        ("10.0.0.1", "localhost"),
        ("member.example", "localhost"),
        ("127.0.0.1", "localhost"),
    ],
)
@async_test(run)
async def test_localhost_means_the_instances_machine(trio: Trio, *, address: str, probed: str) -> None:
    for node in "ab":
        trio.contexts[node] = replace(trio.contexts[node], host_resolver=Names())
    reply = await trio.put("a", SERVICE, TUTORIAL | {"Address": address}, client=CLIENT)
    assert f"http://{probed}:5000/health" == url_of(trio, "a", "service:web")
    assert (probed == "localhost") == ("localhost is the machine of node a" in reply.headers.get(HINT, ""))
    more = {"Name": "more", "ServiceID": "web", "HTTP": "http://localhost/", "Interval": "10s"}
    await trio.put("b", "/v1/agent/check/register", more, client=CLIENT)
    assert f"http://{probed}/" == url_of(trio, "a", "more")


@async_test(run)
async def test_registration_with_a_name_lookup_may_start_outside_a_task(trio: Trio) -> None:
    """The listener starts handlers that way, and `asyncio.timeout` fails there."""
    trio.contexts["a"] = replace(trio.contexts["a"], host_resolver=Names())
    handler = trio.put("a", SERVICE, TUTORIAL | {"Address": "other.example"}, client=CLIENT)
    awaited = []
    asyncio.get_running_loop().call_soon(lambda: awaited.append(handler.send(None)))
    await asyncio.sleep(0)
    assert [["10.8.8.8"]] == await asyncio.gather(*awaited)
    handler.close()


@async_test(run)
async def test_local_registration_keeps_localhost(trio: Trio) -> None:
    reply = await trio.put("a", SERVICE, TUTORIAL, client="10.0.0.1")
    assert (HINT in reply.headers, TUTORIAL["Check"]["HTTP"]) == (False, url_of(trio, "a", "service:web"))  # type: ignore[index]


@async_test(run)
async def test_remote_check_without_a_service_gets_a_hint(trio: Trio) -> None:
    check = {"Name": "memory", "TTL": "30s"}
    reply = await trio.put("a", "/v1/agent/check/register", check, client=CLIENT)
    assert "a check of node a of the registry" in reply.headers[HINT]
    assert HINT not in (await trio.put("a", "/v1/agent/check/register", check)).headers


@async_test(run)
async def test_replacing_an_instance_from_behind_a_proxy_gets_a_hint(trio: Trio) -> None:
    await trio.put("a", SERVICE, {"Name": "web", "Address": "10.1.1.1"}, client=CLIENT)
    reply = await trio.put("a", SERVICE, {"Name": "web", "Address": "10.1.1.2"}, client=CLIENT)
    assert 'replaced the service with the same ID at "10.1.1.1"' in reply.headers[HINT]
    assert [("web", "10.1.1.2", 0)] == await trio.instances("web")
    found = trio.contexts["c"].registry.local(NodeServices("a")).value
    assert found is not None
    assert ["consul", "web"] == [service.id for service in found[1]]


@pytest.mark.parametrize(
    ("options", "aimed"),
    [
        (
            {"HTTP": "https://u:p@localhost:8443/x?y"},
            {
                "HTTP": "https://u:p@10.7.7.7:8443/x?y",
                "Header": {"Host": ["localhost:8443"]},
                "TLSServerName": "localhost",
            },
        ),
        (
            {"HTTP": "http://[::1]/", "Header": {"host": ["web"]}},
            {"HTTP": "http://10.7.7.7/", "Header": {"host": ["web"]}},
        ),
        ({"TCP": "localhost:80"}, {"TCP": "10.7.7.7:80"}),
        ({"TCP": ":80"}, {"TCP": "10.7.7.7:80"}),
        ({"H2PING": ":443"}, {"H2PING": "10.7.7.7:443", "TLSServerName": "localhost"}),
        ({"TCP": "[::1]:80"}, {"TCP": "10.7.7.7:80"}),
        ({"UDP": "127.0.0.1:53"}, {"UDP": "10.7.7.7:53"}),
        ({"GRPC": "localhost:50051/health"}, {"GRPC": "10.7.7.7:50051/health"}),
        (
            {"GRPC": "localhost:50051", "GRPCUseTLS": True, "TLSServerName": "web"},
            {"GRPC": "10.7.7.7:50051", "GRPCUseTLS": True, "TLSServerName": "web"},
        ),
        (
            {"TCP": "localhost:443", "TCPUseTLS": True},
            {"TCP": "10.7.7.7:443", "TCPUseTLS": True, "TLSServerName": "localhost"},
        ),
        ({"H2PING": "localhost:443"}, {"H2PING": "10.7.7.7:443", "TLSServerName": "localhost"}),
        (
            {"H2PING": "localhost:80", "H2PingUseTLS": False},
            {"H2PING": "10.7.7.7:80", "H2PingUseTLS": False},
        ),
        ({"HTTP": "http://web.example/localhost"}, None),
        ({"HTTP": "http://localhost:port/"}, None),
        ({"TCP": "10.1.1.1:80"}, None),
        ({"ScriptArgs": ["curl", "localhost"]}, None),
        (None, None),
    ],
    ids=str,
)
def test_rewriting_localhost_preserves_host_header_and_tls_name(
    options: dict[str, Any] | None, aimed: dict[str, Any] | None
) -> None:
    check = Check("a", "c", "c", probe=Probe("http", options=options))
    there = aimed_at(check, CLIENT)
    assert there.probe is not None
    assert (options if aimed is None else aimed) == there.probe.options
    assert (aimed is not None) == targets_localhost(check)


def test_ipv6_addresses_are_bracketed_before_a_port() -> None:
    check = Check("a", "c", "c", probe=Probe("http", options={"HTTP": "http://localhost:80/"}))
    there = aimed_at(check, "2001:db8::7").probe
    assert there is not None
    assert "http://[2001:db8::7]:80/" == (there.options or {})["HTTP"]


@async_test(run)
async def test_prepared_query_near_ip_returns_the_clients_instance_first(trio: Trio) -> None:
    addresses = {"10.7.7.1": "10.7.7.1", "10.7.7.2": "10.7.7.2", "10.7.7.3": "cache.example"}
    for client, address in addresses.items():
        await trio.put("a", SERVICE, {"Name": "cache", "ID": client, "Address": address}, client=client)
    await trio.ask("a", "POST", "/v1/query", {"Name": "own", "Service": {"Service": "cache", "Near": "_ip"}})
    for client, address in addresses.items():
        result: Any = (await trio.ask("a", "GET", "/v1/query/own/execute", client=client)).json
        assert address == result["Nodes"][0]["Service"]["Address"]

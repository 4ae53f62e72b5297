"""Instances that change their address, or that reach the nodes through a load balancer or NAT."""

import pytest
from msgspec.structs import replace

from raftreg.api.hints import HINT
from raftreg.config.proxies import parse_proxies
from raftreg.http.proxies import TrustedProxies
from raftreg.state.commands import Rehome
from raftreg.versions import MEMBER_GRACE
from tests.api.endpoints.test_hosts import ONE, OPERATOR, REGISTER, TWO, listed, web
from tests.api.trio import NODES, Trio, run
from tests.asynchronous import async_test

LEFT, RIGHT = "10.5.0.1", "10.5.0.2"
WARN, DEREGISTER = "/v1/agent/check/warn/service:web", "/v1/agent/service/deregister/web"


def trust(trio: Trio, proxies: str = f"{LEFT},{RIGHT}", **settings: object) -> None:
    trusted = TrustedProxies(parse_proxies(proxies))
    trio.contexts = {name: replace(one, proxies=trusted, **settings) for name, one in trio.contexts.items()}


async def statuses(trio: Trio) -> dict[str, list[str]]:
    """The statuses of each instance's own checks, by its address."""
    rows = await trio.rows("/v1/health/service/web")
    found = {
        row["Service"]["Address"]: [check["Status"] for check in row["Checks"] if check["ServiceID"]]
        for row in rows
    }
    assert len(found) == len(rows)
    return found


@pytest.mark.parametrize("node", ["a", "b"])
@pytest.mark.parametrize("addresses", [("1.test", "2.test"), (ONE, "2.test"), ("1.test", ONE)])
@pytest.mark.parametrize("other_node", ["a", "b", "c"])
@async_test(run)
async def test_new_address_replaces_the_instance_through_any_node(
    trio: Trio, *, node: str, addresses: tuple[str, str], other_node: str
) -> None:
    """Another host's instance with that ID stays, and forces a suffix on the old or the new record."""
    old, new = addresses
    await trio.put(other_node, REGISTER, web("other.test"), client=TWO)
    await trio.put("a", REGISTER, web(old), client=ONE)
    reply = await trio.put(node, REGISTER, web(new), client=ONE)
    assert f'replaced the service with the same ID at "{old}"' in reply.headers[HINT]
    for at in NODES:
        await trio.put(at, WARN, client=ONE)
    assert {"other.test": ["passing"], new: ["warning"]} == await statuses(trio)
    await trio.put("c", DEREGISTER, client=ONE)
    assert {"other.test": ["passing"]} == await statuses(trio)


@pytest.mark.parametrize("node_checks", [[], ["serfHealth"], ["disk"]])
@async_test(run)
async def test_replaced_instance_keeps_its_session_and_maintenance(
    trio: Trio, *, node_checks: list[str]
) -> None:
    await trio.put("a", "/v1/agent/check/register", {"Name": "disk", "TTL": "30s", "Status": "passing"})
    await trio.put("a", REGISTER, web("1.test"), client=ONE)
    await trio.put("a", "/v1/session/create", {"Checks": ["service:web", *node_checks]})
    await trio.put("a", "/v1/agent/service/maintenance/web?enable=true", client=ONE)
    await trio.put("b", REGISTER, web("2.test"), client=ONE)
    assert {"2.test": ["critical", "passing"]} == await statuses(trio)
    assert 1 == len(await trio.rows("/v1/session/list"))


@async_test(run)
async def test_check_with_a_suffix_follows_the_new_address(trio: Trio) -> None:
    shared, own = ({"CheckID": name, "TTL": "30s", "Status": "passing"} for name in ("shared", "own"))
    await trio.put("a", REGISTER, {"Name": "db", "Address": "db.test", "Checks": [shared]}, client=TWO)
    body = {"Name": "web", "Checks": [shared, own]}
    await trio.put("a", REGISTER, {**body, "Address": "1.test"}, client=ONE)
    await trio.put("a", "/v1/session/create", {"Checks": ["own"]})
    await trio.put("a", REGISTER, {**body, "Address": "2.test"}, client=ONE)
    assert ["own", "shared~2.test"] == [row["CheckID"] for row in await trio.rows("/v1/health/checks/web")]
    assert 1 == len(await trio.rows("/v1/session/list"))


@async_test(run)
async def test_other_names_and_services_of_other_nodes_are_not_replaced(trio: Trio) -> None:
    for node in "ab":
        await trio.put(node, REGISTER, {"Name": "exporter"}, client="127.0.0.2")
        await trio.put(node, REGISTER, web(f"{node}.test", ID="x", Name=f"of-{node}"), client=ONE)
    assert [2, 1, 1] == [len(await trio.instances(name)) for name in ("exporter", "of-a", "of-b")]


async def test_mixed_cluster_keeps_both_instances_until_the_next_registration() -> None:
    trio = Trio()
    await trio.start(MEMBER_GRACE - 1)
    for node in "ab":
        await trio.put(node, REGISTER, web(f"{node}.test"), client=ONE)
    assert ["a.test", "b.test"] == sorted(await statuses(trio))
    await trio.start(MEMBER_GRACE)
    await trio.put("b", REGISTER, web("b.test"), client=ONE)
    assert ["b.test"] == list(await statuses(trio))


@async_test(run)
async def test_forwarded_address_identifies_the_host(trio: Trio) -> None:
    trust(trio, agent_view="host")
    await trio.put("a", REGISTER, web(""), client=LEFT, forwarded_for=ONE)
    await trio.put("a", REGISTER, web(""), client=LEFT, forwarded_for=TWO)
    await trio.put("b", WARN, client=RIGHT, forwarded_for=ONE)
    assert {ONE: ["warning"], TWO: ["passing"]} == await statuses(trio)
    assert {"web": TWO} == await listed(trio, "c", "services", TWO, "Address")
    await trio.put("c", DEREGISTER, client=ONE, forwarded_for=TWO)
    late = await trio.ask("c", "PUT", WARN, client=LEFT, forwarded_for=ONE)
    assert (404, False) == (late.status, "trusted-proxies" in late.text)
    assert {TWO: ["passing"]} == await statuses(trio)


@pytest.mark.parametrize("node", ["a", "b"])
@pytest.mark.parametrize("before", ["running", "deregistered", "untrusted"])
@async_test(run)
async def test_instance_of_an_unknown_host_works_through_each_proxy_address(
    trio: Trio, *, node: str, before: str
) -> None:
    if before != "untrusted":
        trust(trio)
    await trio.put("a", REGISTER, web("1.test"), client=LEFT)
    trust(trio)
    if before == "deregistered":
        await trio.put("a", DEREGISTER, client=LEFT)
    await trio.put(node, REGISTER, web("2.test"), client=RIGHT)
    for proxy in (LEFT, RIGHT):
        await trio.put("c", WARN, client=proxy)
    assert {"2.test": ["warning"]} == await statuses(trio)
    await trio.put("c", DEREGISTER, client=LEFT)
    assert {} == await statuses(trio)


@async_test(run)
async def test_unknown_host_means_the_newest_registration(trio: Trio) -> None:
    """Neither a move between nodes nor a heartbeat makes an instance newer."""
    trust(trio)
    await trio.put("a", REGISTER, web("1.test"), client=LEFT)
    await trio.put("b", REGISTER, web("2.test"), client=TWO)
    await trio.contexts["a"].registry.write(Rehome("a", "c"))
    await trio.put("c", "/v1/agent/check/fail/service:web~1.test", client=OPERATOR)
    await trio.put("c", WARN, client=RIGHT)
    assert {"1.test": ["critical"], "2.test": ["warning"]} == await statuses(trio)
    await trio.put("b", REGISTER, {"Name": "web", "Address": "3.test"}, client=ONE)
    assert 404 == (await trio.ask("c", "PUT", WARN, client=RIGHT)).status


@pytest.mark.parametrize(("proxy", "count"), [(LEFT, 1), ("127.0.0.1", 2)])
@async_test(run)
async def test_address_of_a_trusted_proxy_is_not_the_default_address(
    trio: Trio, *, proxy: str, count: int
) -> None:
    """With a proxy on each node's machine, these are two hosts."""
    trust(trio, proxy)
    for node in "ab":
        reply = await trio.put(node, REGISTER, web(""), client=proxy)
        assert "did not name the client" in reply.headers[HINT]
    assert [("web", "", 0)] * count == await trio.instances("web")


@async_test(run)
async def test_errors_that_the_setting_would_avoid_name_it(trio: Trio) -> None:
    await trio.put("a", REGISTER, web("1.test"), client=LEFT)
    await trio.put("a", DEREGISTER, client=LEFT)
    assert "trusted-proxies" not in (await trio.ask("a", "PUT", WARN, client=LEFT)).text
    await trio.put("a", REGISTER, web("2.test"), client=RIGHT)
    replies = [await trio.ask("a", "PUT", target, client=LEFT) for target in (WARN, DEREGISTER)]
    health = await trio.ask("a", "GET", "/v1/agent/health/service/id/web", client=LEFT)
    await trio.put("a", REGISTER, web("3.test"), client=LEFT)
    replies.append(await trio.ask("a", "PUT", WARN, client="10.5.0.3"))
    assert [404, 404, 409] == [reply.status for reply in replies if "trusted-proxies" in reply.text]
    assert "trusted-proxies" in health.headers[HINT]


@pytest.mark.parametrize("scripts", ["local", "any"])
@pytest.mark.parametrize("forwarded_for", ["", "127.0.0.1", "127.0.0.9", "::1", ONE])
@async_test(run)
async def test_request_through_a_proxy_cannot_register_a_script(
    trio: Trio, *, scripts: str, forwarded_for: str
) -> None:
    trust(trio, "127.0.0.5", scripts=scripts)
    target, check = "/v1/agent/check/register", {"Name": "s", "Args": ["true"], "Interval": "10s"}
    reply = await trio.ask("a", "PUT", target, check, client="127.0.0.5", forwarded_for=forwarded_for)
    assert (500, True) == (reply.status, "trusted-proxies" in reply.text)
    await trio.put("a", target, check, forwarded_for=forwarded_for)

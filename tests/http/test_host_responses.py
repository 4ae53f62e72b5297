"""The response cache and shared blocking queries never give one host the response for another."""

import pytest

from raftreg.model import Check, Node, Service
from raftreg.model.instances import SOURCE
from raftreg.state.commands import CheckUpdate, LevelRaise, Register
from raftreg.versions import LEVEL_MAX
from tests.asynchronous import async_test, until
from tests.http.test_bypass import Wire, turns
from tests.http.test_listener import get
from tests.http.test_response_cache import run

pytestmark = pytest.mark.real_time

CHECKS = "/v1/health/checks/web"
OWN, RENAMED, OTHER = "10.1.1.1", "10.1.1.2", "10.9.9.9"


class Client(Wire):
    """A connection from an address."""

    def __init__(self, door, address):
        self.address = address
        super().__init__(door.known.connect())

    def get_extra_info(self, name, default=None):
        return (self.address, 4711) if name == "peername" else default


async def two_hosts(door):
    """Register one ID from two hosts. Return connections that have each had a response."""
    await door.registry.write(LevelRaise(LEVEL_MAX))
    for host in (OWN, RENAMED):
        service = Service("n", "web", "web", address=host, extra={SOURCE: host})
        check = Check("n", "c", "c", service_id="web")
        await door.registry.write(Register("n", Node("n", "", "10.0.0.1"), service, (check,), moves=True))
    clients = [Client(door, address) for address in (OTHER, OTHER, RENAMED)]
    await turns()
    for client in clients:
        await door.ask(get("/v1/kv/a"), client)
    return clients


def sees_own_id(response):
    """Whether the response is the one for the host whose stored ID has a suffix."""
    assert (b"web~" + OWN.encode() in response) != (b"web~" + RENAMED.encode() in response)
    return b"web~" + OWN.encode() in response


@async_test(run)
async def test_common_response_is_cached_for_all_but_the_host_with_another_id(cluster, leader, follower):
    """That host gets its own response, which replaces nothing in the cache."""
    for door in (leader, follower):
        other, _, renamed = await two_hosts(door)
        assert not sees_own_id(await door.ask(get(CHECKS), other))
        cached = door.answers.find(get(CHECKS))
        for _ in range(2):
            assert sees_own_id(await door.ask(get(CHECKS), renamed))
            assert not sees_own_id(await door.ask(get(CHECKS), other))
        assert door.answers.find(get(CHECKS)) is cached is not None


@async_test(run)
async def test_hosts_that_wait_together_get_their_own_responses(cluster, leader, follower):
    """That holds whichever of them sent the first request."""
    clients = await two_hosts(leader)
    for status, order in (("passing", clients), ("warning", clients[::-1])):
        for client in order:
            client.answers = b""
            client.say(get(f"{CHECKS}?index={leader.registry.state.index}"))
            await turns(3)
        assert 2 == leader.answers.waits.members
        await leader.registry.write(CheckUpdate("n", "c", status, ""))
        await until(lambda: all(client.answers for client in clients))
        assert [False, False, True] == [sees_own_id(client.answers) for client in clients]
        await turns()

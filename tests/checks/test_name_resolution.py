"""Host name resolution: shared lookups and unresponsive name servers."""

import asyncio
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from raftreg.checks import host_names
from raftreg.checks.dial import NotProbed, TargetUnreachable, TLSContexts
from raftreg.checks.grpc import GRPCProbe, H2PingProbe
from raftreg.checks.host_names import HostResolver
from raftreg.checks.http import HTTPProbe
from raftreg.checks.tcp import TCPProbe
from raftreg.model import Probe
from tests.asynchronous import async_test
from tests.checks.targets import run


@async_test(run)
async def test_concurrent_callers_share_one_lookup() -> None:
    asked: list[str] = []
    answered = threading.Event()

    def lookup(host: str) -> list[str]:
        asked.append(host)
        answered.wait(10)
        return ["10.0.0.1"]

    resolver = HostResolver(lookup)
    waiting = [asyncio.ensure_future(resolver.addresses("web")) for _ in range(3)]
    await asyncio.sleep(0)
    waiting[0].cancel()
    answered.set()
    assert [["10.0.0.1"]] * 2 == await asyncio.gather(*waiting[1:])
    assert (["::1"], ["10.0.0.9"]) == (
        await resolver.addresses("::1"),
        await resolver.addresses("10.0.0.9"),
    )
    assert ["web"] == asked
    resolver.close()


@async_test(run)
async def test_failed_lookups_are_not_cached() -> None:
    answers: list[OSError | list[str]] = [OSError("none"), ["10.0.0.1"]]

    def lookup(host: str) -> list[str]:
        answer = answers.pop(0)
        if isinstance(answer, OSError):
            raise answer
        return answer

    resolver = HostResolver(lookup)
    with pytest.raises(OSError, match="none"):
        await resolver.addresses("web")
    assert ["10.0.0.1"] == await resolver.addresses("web")
    resolver.close()


@pytest.fixture
def stalled() -> Iterator[HostResolver]:
    """A resolver whose lookups hang, except for the name `quick`."""
    release = threading.Event()

    def lookup(host: str) -> list[str]:
        if host != "quick":
            release.wait(60)
        return ["127.0.0.1"]

    yield HostResolver(lookup)
    release.set()


async def test_hanging_lookups_do_not_block_other_names(stalled: HostResolver) -> None:
    hanging = [asyncio.ensure_future(stalled.addresses(f"slow{number}")) for number in range(200)]
    await asyncio.sleep(0)
    assert ["127.0.0.1"] == await stalled.addresses("quick")
    assert not any(one.done() for one in hanging)


async def test_lookup_beyond_the_limit_fails_no_check(stalled: HostResolver, monkeypatch) -> None:
    monkeypatch.setattr(host_names, "THREADS_MAX", 0)
    with pytest.raises(NotProbed, match="name lookups"):
        await TCPProbe(Probe("tcp", options={"TCP": "quick:1"}), stalled)()


@pytest.mark.parametrize("kind", [HTTPProbe, TCPProbe, GRPCProbe, H2PingProbe])
async def test_output_blames_a_lookup_that_times_out(stalled: HostResolver, kind) -> None:
    options = {"HTTP": "http://web/", "TCP": "web:1", "GRPC": "web:1", "H2PING": "web:1"}
    with pytest.raises(TargetUnreachable, match="lookup web: i/o timeout"):
        await kind(Probe("any", timeout_s=0.01, options=options), stalled, TLSContexts())()


@pytest.mark.slow
@pytest.mark.real_time
async def test_output_blames_a_lookup_that_leaves_the_target_little_time() -> None:
    def lookup(host: str) -> list[str]:
        time.sleep(0.6)
        return ["127.0.0.1"]

    with socket.create_server(("127.0.0.1", 0)) as silent:
        probe = Probe("http", timeout_s=1.0, options={"HTTP": f"http://web:{silent.getsockname()[1]}/"})
        with pytest.raises(TargetUnreachable, match="lookup web"):
            await HTTPProbe(probe, HostResolver(lookup), TLSContexts())()

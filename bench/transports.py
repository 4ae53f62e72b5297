"""Measures the CPU time that calling a service by name adds to a request, beside the plain HTTP library.

The requests go to one instance in another process, over a connection that stays open. Rounds of plain and balanced
requests alternate, and the table shows medians of the calling process's CPU time.
"""

import asyncio
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

import aiohttp
import httpx
import requests

from bench.harness.cli import new_parser, run_main, table
from raftreg.client import AsyncClient, Client, plugins
from raftreg.testing import ThrowAwayCluster

REQUESTS_PER_ROUND = 50

Request = Callable[[], Awaitable[None]]


async def cpu_us(request: Request) -> float:
    began = time.process_time()
    for _ in range(REQUESTS_PER_ROUND):
        await request()
    return (time.process_time() - began) / REQUESTS_PER_ROUND * 1e6


async def compare(name: str, plain: Request, by_name: Request, rounds: int) -> list[str]:
    await plain()
    await by_name()
    plain_us = []
    added_us = []
    for _ in range(rounds):
        plain_us.append(await cpu_us(plain))
        added_us.append(await cpu_us(by_name) - plain_us[-1])
    return [name, f"{statistics.median(plain_us):.0f}", f"{statistics.median(added_us):.0f}"]


async def get_blocking(http: httpx.Client | requests.Session, url: str) -> None:
    http.get(url).raise_for_status()  # noqa: ASYNC212  # one request runs at a time


async def get_httpx(http: httpx.AsyncClient, url: str) -> None:
    (await http.get(url)).raise_for_status()


async def get_aiohttp(http: aiohttp.ClientSession) -> None:
    async with http.get("/", raise_for_status=True) as response:
        await response.read()


async def get_using(registry: Client, http: httpx.Client) -> None:
    with registry.using("shop") as instance:
        await get_blocking(http, f"http://localhost:{instance.port}/")


async def measure(addresses: str, rounds: int) -> list[list[str]]:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        registry = stack.enter_context(Client(addresses))
        async_registry = await enter(AsyncClient(addresses))
        async with asyncio.timeout(60):
            while not registry.lookup("shop"):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        # A name on both sides, because the libraries take longer to parse an IP address.
        url = f"http://localhost:{registry.pick('shop').port}/"
        named = "http://shop/"

        plain = stack.enter_context(httpx.Client(trust_env=False))
        balanced = stack.enter_context(
            httpx.Client(transport=plugins.httpx.ServiceTransport(registry, "shop"))
        )
        async_plain = await enter(httpx.AsyncClient(trust_env=False))
        async_balanced = await enter(
            httpx.AsyncClient(transport=plugins.httpx.AsyncServiceTransport(async_registry, "shop"))
        )
        session = stack.enter_context(requests.Session())
        session.trust_env = False
        session.mount(named, plugins.requests.ServiceAdapter(registry, "shop"))
        aiohttp_plain = await enter(aiohttp.ClientSession(url))
        pairs: dict[str, tuple[Request, Request]] = {
            "httpx": (partial(get_blocking, plain, url), partial(get_blocking, balanced, named)),
            "httpx, asynchronous": (
                partial(get_httpx, async_plain, url),
                partial(get_httpx, async_balanced, named),
            ),
            "requests": (partial(get_blocking, session, url), partial(get_blocking, session, named)),
            "aiohttp": (
                partial(get_aiohttp, aiohttp_plain),
                partial(get_aiohttp, async_registry.http("shop")),
            ),
            "httpx inside the synchronous `using`": (
                partial(get_blocking, plain, url),
                partial(get_using, registry, plain),
            ),
        }
        return [await compare(name, *pair, rounds) for name, pair in pairs.items()]


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=60, help=f"rounds of {REQUESTS_PER_ROUND} requests")
    rounds = parser.parse_args().rounds
    if rounds < 1:
        parser.error("--rounds must be at least 1")
    with (
        ThrowAwayCluster(1) as cluster,
        subprocess.Popen(
            [sys.executable, "-m", "bench.harness.sample_service", cluster.addresses]
        ) as service,
    ):
        try:
            rows = asyncio.run(measure(cluster.addresses, rounds))
        finally:
            service.kill()
    print(table(["Library", "Plain request, µs", "Added, µs"], rows, align=False))
    return 0


if __name__ == "__main__":
    run_main(main)

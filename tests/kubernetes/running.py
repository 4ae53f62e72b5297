"""Runs the sync in the test's event loop, between a fake API server and a real node."""

import asyncio
from contextlib import aclosing, asynccontextmanager, suppress

from raftreg.client.core.transport import Requests
from raftreg.clock import SystemClock
from raftreg.kubernetes.api_server import KubernetesApi
from raftreg.kubernetes.plan import SyncScope
from raftreg.kubernetes.sync import NamespaceSync

SCOPE = SyncScope("prod", "shop")


@asynccontextmanager
async def in_background(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@asynccontextmanager
async def running_sync(kubeconfig, address, rejection_of=lambda request: None):
    """`rejection_of` may return an error that a request to the registry gets instead of being sent."""

    class RejectedRequests(Requests):
        async def send(self, asked, *arguments, **options):
            if error := rejection_of(asked):
                raise error
            return await super().send(asked, *arguments, **options)

    requests = RejectedRequests([f"http://{address}"], SystemClock(), lambda: "")
    api = KubernetesApi(None, {"KUBECONFIG": kubeconfig})
    try:
        async with aclosing(api), in_background(NamespaceSync(api, requests, SCOPE).run()):
            yield
    finally:
        await requests.close()

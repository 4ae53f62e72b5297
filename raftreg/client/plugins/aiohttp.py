"""For aiohttp's servers: `app.cleanup_ctx.append(plugins.aiohttp.registered("order", port=8080))`."""

from collections.abc import AsyncIterator, Callable
from typing import Unpack

from aiohttp import web

from raftreg.client.client import AsyncClient
from raftreg.client.plugins.instance_ids import declare
from raftreg.client.plugins.workers import Options, registered_worker

__all__ = ["registered"]


def registered(
    service: str, *, port: int, registry: AsyncClient | None = None, **options: Unpack[Options]
) -> Callable[[web.Application], AsyncIterator[None]]:
    """Return a cleanup context that keeps the application registered while it runs."""
    options = declare(service, port, options, registry)

    async def keep(app: web.Application) -> AsyncIterator[None]:
        async with registered_worker(registry, service, port, options):
            yield

    return keep

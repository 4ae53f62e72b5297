"""For Starlette and FastAPI: `FastAPI(lifespan=plugins.starlette.registered("order", port=8080, inner=lifespan))`."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Any, Unpack

from raftreg.client.client import AsyncClient
from raftreg.client.locking.termination import wait_for_cancelled_holders
from raftreg.client.plugins.instance_ids import declare
from raftreg.client.plugins.workers import Options, registered_worker

__all__ = ["registered"]

log = logging.getLogger("raftreg.client")

Lifespan = Callable[[Any], AbstractAsyncContextManager[Any]]


def registered(
    service: str,
    *,
    port: int,
    inner: Lifespan | None = None,
    registry: AsyncClient | None = None,
    **options: Unpack[Options],
) -> Lifespan:
    """Return a lifespan that keeps the application registered. `inner` is the application's own lifespan."""
    options = declare(service, port, options, registry)

    @asynccontextmanager
    async def lifespan(app: Any) -> AsyncIterator[Any]:
        _warn_of_event_handlers(app)
        async with (
            inner(app) if inner is not None else nullcontext() as state,
            registered_worker(registry, service, port, options),
        ):
            try:
                yield state
            except asyncio.CancelledError:
                log.error(
                    "The lifespan was cancelled, so this worker no longer registers %s. If the server keeps "
                    "running, restart it. The cause may be a lost lock, or an error in the lifespan's task group.",
                    service,
                )
                raise
        # uvicorn now ends the process with the signal, even if `inner` has not awaited the tasks that it cancelled.
        await wait_for_cancelled_holders()

    return lifespan


def _warn_of_event_handlers(app: Any) -> None:
    """The plugin cannot call them itself. The lists include those of routers, which would then run twice."""
    router = getattr(app, "router", None)
    handlers = [*getattr(router, "on_startup", ()), *getattr(router, "on_shutdown", ())]
    if handlers:
        log.warning(
            "FastAPI does not call `app.on_event` handlers once there is a lifespan, such as raftreg's plugin. "
            "Move the work of %s into a lifespan of your own, and pass that to the plugin as `inner`.",
            ", ".join(getattr(handler, "__name__", repr(handler)) for handler in handlers),
        )

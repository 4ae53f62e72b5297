"""Enables tracing if the OpenTelemetry environment variables name a collector."""

import asyncio
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from raftreg import __version__
from raftreg.clock import Clock
from raftreg.errors import ConfigError
from raftreg.tracing.settings import is_enabled, read_collector, read_resource, read_sampler
from raftreg.tracing.spans import Tracer

if TYPE_CHECKING:
    from raftreg.tracing.exporter import SpanSender

log = logging.getLogger(__name__)


class Traces:
    """A node's tracing service. `tracer` is None if tracing is disabled, which has no overhead."""

    def __init__(self, environ: Mapping[str, str], clock: Clock, node: str) -> None:
        """Read the environment. Without a valid endpoint, tracing stays disabled."""
        self.tracer: Tracer | None = None
        self._sender: SpanSender | None = None
        if is_enabled(environ):
            try:
                collector = read_collector(environ)
                sampler = read_sampler(environ)
            except ConfigError as error:
                log.warning("tracing is disabled: %s", error)
                return
            # Imported lazily, so that a node without tracing starts faster.
            from raftreg.tracing import exporter

            self.tracer = Tracer(clock, sampler)
            self._sender = exporter.SpanSender(
                clock, self.tracer, collector, read_resource(environ, node, __version__)
            )

    async def start(self) -> None:
        if self._sender is not None:
            self._sender.start()

    async def stop(self) -> None:
        """Flush the remaining spans, with a short timeout."""
        if self._sender is not None:
            await asyncio.to_thread(self._sender.stop)

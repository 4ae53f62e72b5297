"""Switches traces on, if the variables of OpenTelemetry name a collector."""

import asyncio
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from raftreg import __version__
from raftreg.clock import Clock
from raftreg.errors import ConfigError
from raftreg.tracing.spans import Tracer
from raftreg.tracing.variables import are_wanted, read_collector, read_resource, read_sampler

if TYPE_CHECKING:
    from raftreg.tracing.sender import SpanSender

log = logging.getLogger(__name__)


class Traces:
    """The traces of a node. `tracer` is None while they are off, which costs nothing."""

    def __init__(self, environ: Mapping[str, str], clock: Clock, node: str) -> None:
        """Read the variables. Without a valid endpoint, traces stay off."""
        self.tracer: Tracer | None = None
        self._sender: SpanSender | None = None
        if are_wanted(environ):
            try:
                collector, sampler = read_collector(environ), read_sampler(environ)
            except ConfigError as error:
                log.warning("there are no traces: %s", error)
                return
            # Without traces, a node does without this import.
            from raftreg.tracing import sender

            self.tracer = Tracer(clock, sampler)
            self._sender = sender.SpanSender(
                clock, self.tracer, collector, read_resource(environ, node, __version__)
            )

    async def start(self) -> None:
        """Begin to send."""
        if self._sender is not None:
            self._sender.start()

    async def stop(self) -> None:
        """Send what is left, if the collector accepts it soon."""
        if self._sender is not None:
            await asyncio.to_thread(self._sender.stop)

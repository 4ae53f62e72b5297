"""Starts the xDS gRPC server if the node's settings enable it."""

import ssl
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from raftreg.access import AclResolver
from raftreg.config import Config
from raftreg.errors import StartRefused
from raftreg.http.budgets import ClientBudgets
from raftreg.runtime.startup import check_free, refusal
from raftreg.xds.cache import Discovery

if TYPE_CHECKING:
    from raftreg.xds.ads import AdsServer

PURPOSE = "xDS (--xds)"


class XdsService:
    """A node's optional xDS gRPC server."""

    def __init__(
        self,
        config: Config,
        access: AclResolver,
        discovery: Discovery,
        tls: ssl.SSLContext | None,
        budgets: ClientBudgets | None = None,
    ) -> None:
        """`tls` enables TLS. The port is not opened until `start`."""
        self._listen = config.xds
        self._access = access
        self._discovery = discovery
        self._tls = tls
        self._budgets = budgets
        self._server: AdsServer | None = None

    async def start(self) -> None:
        """Start listening if enabled. Raises StartRefused if the port is in use or a package is missing."""
        if self._listen is None:
            return
        check_free(self._listen, PURPOSE)
        try:  # The packages are optional.
            from raftreg.xds.ads import AdsServer
        except ImportError as error:
            text = f"{PURPOSE} needs more packages: run pip install '.[xds]' in the clone ({error})"
            raise StartRefused(text) from None
        self._server = AdsServer(self._access, self._discovery, self._listen, self._tls, self._budgets)
        try:
            await self._server.start()
        except OSError as error:
            raise StartRefused(f"{PURPOSE}: {refusal(self._listen, error)}") from None

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop()


def start_and_stop(
    config: Config,
    access: AclResolver,
    discovery: Discovery,
    tls: ssl.SSLContext | None,
    budgets: ClientBudgets | None = None,
) -> tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[None]]]:
    service = XdsService(config, access, discovery, tls, budgets)
    return service.start, service.stop

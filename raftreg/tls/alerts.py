"""Saves TLS alerts, so that a server can tell the client why its handshake failed.

asyncio and uvloop discard the alert and close the socket, which looks like a network fault to the client.
"""

import ssl
from typing import Any


class _AlertingObject(ssl.SSLObject):
    outgoing: ssl.MemoryBIO

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLSyscallError):
            raise
        except ssl.SSLError as error:
            vars(error)["alert"] = self.outgoing.read()
            raise


class AlertingContext(ssl.SSLContext):
    """A context whose handshake errors carry the bytes that `alert_of` returns."""

    sslobject_class = _AlertingObject

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **kwargs: Any
    ) -> ssl.SSLObject:
        connection = super().wrap_bio(incoming, outgoing, *args, **kwargs)
        assert isinstance(connection, _AlertingObject)
        connection.outgoing = outgoing
        return connection


def alert_of(error: ssl.SSLError) -> bytes:
    """Return what remains to be sent to the client after a failed handshake."""
    return getattr(error, "alert", b"")

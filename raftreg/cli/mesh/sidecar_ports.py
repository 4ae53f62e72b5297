"""Makes sure that a program's requests reach its own sidecar. Another one would lend them its identity."""

import errno
import socket
import sys
from contextlib import ExitStack

from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address


def reserve(address: Address, option: str, reservations: ExitStack) -> Address:
    """Return the address, with a free port instead of port 0. Raises ConfigError if Envoy could not listen there.

    Envoy binds its ports only once a node responds, and releases them if it crashes. On Linux, no other
    `raftreg run` gets them until `reservations` is closed.
    """
    try:
        bound = reservations.enter_context(socket.socket(_family(address)))
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
        address = Address(address.host, bound.getsockname()[1])
        if sys.platform == "linux":
            # Others, such as Envoy, can share the port with a socket that does not listen. An abstract name is
            # exclusive, and like the port it belongs to the network namespace.
            reservations.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0raftreg sidecar {address}")
        else:
            bound.close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise in_use_error(address, option) from None
        raise ConfigError(f"Envoy cannot listen on {address}: {error.strerror}. Change {option}.") from None
    return address


def in_use_error(address: Address, option: str) -> ConfigError:
    return ConfigError(
        f"{address} is already in use. Choose another port, or omit {option} to get a free one."
    )


def accepts_connections(address: Address) -> bool:
    try:
        socket.create_connection(address, timeout=1.0).close()
    except OSError:
        return False
    return True


def is_in_use(address: Address) -> bool:
    try:
        socket.create_server(address, family=_family(address)).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def _family(address: Address) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET

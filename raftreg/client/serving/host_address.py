"""Chooses the address of an instance that reaches the registry over loopback, as behind a proxy on its own host."""

from typing import Final, NamedTuple

import raftreg.client.process.ports as ports
from raftreg.formats.addresses import is_here

# The response has the address from which the node sees the request, unless that is on the node's own machine.
SOURCE_PATH: Final = "/v1/status/leader"
SOURCE_HEADER: Final = "X-Raftreg-Source"


class AddressChoice(NamedTuple):
    address: str
    warning: str = ""


async def choose_address(service: str, port: int, *, loopback: str, source: str) -> AddressChoice | None:
    """Return the source address if the server is reachable there, else loopback. None until the port listens."""
    if not source:
        return AddressChoice(loopback)
    problem = f"{service} is registered at {loopback}, which other hosts cannot reach."
    if not is_here(source):
        reason = f"The registry sees it at {source}, which is not an address of this machine."
        return AddressChoice(loopback, f"{problem} {reason} Set the instance's address.")
    # Loopback comes first. Otherwise a server that starts between the two probes would seem to listen only there.
    listens_on_loopback = await ports.accepts_connections(loopback, port)
    if await ports.accepts_connections(source, port):
        return AddressChoice(source)
    if listens_on_loopback:
        return AddressChoice(loopback, f"{problem} Let the server listen on {source} or on 0.0.0.0.")
    return None

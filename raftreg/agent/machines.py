"""Finds the machine of an instance that a remote client registers, for its checks of `localhost`."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftreg.agent.caller import Caller
from raftreg.model import Service
from raftreg.model.instances import fold_address
from raftreg.model.probe_targets import is_loopback

_LOOKUP_S: Final = 1.0  # how long a registration waits for a name server


async def find_machine(
    caller: Caller, client: str | None, service: Service, resolve: Callable[[str], Awaitable[list[str]]]
) -> str | None:
    """Return the address or name of the instance's machine, or None if that is the machine of its member."""
    address = fold_address(service.address).strip("[]")
    member = caller.registry.state.catalog.host(service.node)

    def is_member(host: str) -> bool:
        if is_loopback(host) or (member is not None and host == fold_address(member.node.address)):
            return True
        return service.node == caller.node.node_name and caller.is_local(host)

    if not address or is_member(address) or (client is not None and is_member(client)):
        return None
    if address == client:
        return client
    try:
        # A handler may start outside a task, and a timeout needs one.
        resolved = await asyncio.create_task(asyncio.wait_for(resolve(address), _LOOKUP_S))
    except (TimeoutError, BlockingIOError):
        return address
    except OSError:
        # A name that the node cannot resolve is usually what the sender calls itself.
        return client or address
    if client in resolved:
        return client
    return None if any(map(is_member, resolved)) else address

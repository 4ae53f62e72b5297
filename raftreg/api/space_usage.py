"""Names what takes the space in the state, as far as the request's token may read it."""

from typing import Final

from raftreg.api.context import ApiContext
from raftreg.errors import RaftregError, Refused
from raftreg.http.message import Request
from raftreg.registry import Registry
from raftreg.registry.quota import FULL
from raftreg.registry.quota.usage import Consumer

_REJECTION_WAIT_S: Final = 1.0


async def largest_consumers(registry: Registry, wait_s: float) -> list[Consumer]:
    return await registry.whole.quota.usage.largest(
        lambda one: registry.has_permission(one.resource, "read", one.name), wait_s
    )


async def with_consumers(context: ApiContext, request: Request, rejection: RaftregError) -> RaftregError:
    """Return a 507 error with the largest consumers appended."""
    registry = context.registry
    access = context.access
    try:
        if access is not None and access.mode != "off":
            registry = access.enter(request.secret, "" if request.secret else request.peer or "")
        largest = await largest_consumers(registry, _REJECTION_WAIT_S)
    except Refused:
        # The token was deleted meanwhile.
        return rejection
    if not largest:
        return rejection
    return Refused(FULL, f"{rejection} Largest: {', '.join(one.text for one in largest)}.")

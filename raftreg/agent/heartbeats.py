"""Heartbeats of TTL checks. Only status changes enter the Raft log; the rest go to the leader's TTL timers."""

from collections.abc import Awaitable
from typing import Final

from raftreg.agent.caller import Caller
from raftreg.agent.lookup import find_check, unknown_check, vet_check
from raftreg.agent.registration import read_barrier
from raftreg.duties.messages import TTL_CALL, Heartbeat, no_ttl
from raftreg.errors import Refused
from raftreg.model import SERF_HEALTH, Check
from raftreg.registry import Registry
from raftreg.state.commands import CheckUpdate
from raftreg.state.queries import CheckById
from raftreg.versions import HOSTS

OUTPUT_MAX: Final = 4096  # bytes; longer check output is truncated
DELAY_S_MAX: Final = 0.05
_DELAY_S_MIN: Final = 0.01


async def heartbeat(
    caller: Caller, name: str, status: str, output: str, interval_s: float = 0.0
) -> Check | None:
    """Set the status of the check with the ID `name`, and reset its TTL. Return the check if nothing was written.

    `interval_s` is as in `renew_ttl`.
    """
    try:
        check = _ttl_check(caller, name)
        if check.status == status:
            await renew_ttl(caller.registry, check, status, output, interval_s)
            return check
        # A delayed heartbeat would bring the previous status back.
        caller.registry.whole.flush_messages()
        # On a stale node, the ID may still resolve to the sender's previous instance.
        index = caller.registry.state.index
        await read_barrier(caller.node)
        if caller.registry.state.index != index:
            check = _ttl_check(caller, name)
        return await _beat(caller, name, check, status, output, attempt=0)
    except Refused:  # The local state is stale, or the check just moved.
        await read_barrier(caller.node)
        return await _beat(caller, name, _ttl_check(caller, name), status, output, attempt=1)


def _ttl_check(caller: Caller, name: str) -> Check:
    """Resolve a heartbeat's check. Raises Refused unless it exists, is a TTL check and the token may write it."""
    check = find_check(caller, name, "write")
    vet_check(caller.node, check, name)
    if check is None and name != SERF_HEALTH:
        raise unknown_check(name)
    if check is None or check.probe is None or check.probe.kind != "ttl":
        raise no_ttl(name)
    return check


async def _beat(
    caller: Caller, name: str, check: Check, status: str, output: str, *, attempt: int
) -> Check | None:
    if check.status != status:
        update = CheckUpdate(check.node, check.id, status, output)
        if await _write_status(caller, name, update, attempt):
            return None
    await renew_ttl(caller.registry, check, status, output)
    return check


def renew_ttl(
    registry: Registry, check: Check, status: str, output: str, interval_s: float = 0.0
) -> Awaitable[object]:
    """Send a heartbeat to the leader. Unless it changes the status, it waits for others to share the round trip.

    `interval_s` is the time since the previous heartbeat on the client's connection. The delay is at most a third of
    it, and thus falls to zero for a client that sends one heartbeat after the other. It is at most 1% of the TTL.
    """
    ttl_s = check.probe.ttl_s if check.probe is not None and check.status == status else 0.0
    delay_s = min(DELAY_S_MAX, interval_s / 3, ttl_s / 100)
    message = ttl_message(registry, check, status, output)
    return registry.tell_leader(TTL_CALL, message, delay_s if delay_s >= _DELAY_S_MIN else 0.0)


def ttl_message(registry: Registry, check: Check, status: str, output: str) -> object:
    """Return the payload of the `TTL_CALL` that resets the check's TTL."""
    created = check.create_index if registry.state.level >= HOSTS else 0
    return Heartbeat(check.node, check.id, status, output, created).payload()


async def _write_status(caller: Caller, name: str, update: CheckUpdate, attempt: int) -> bool:
    """Write the new status. Return False if it was already set, because a no-op write does not reset the TTL."""
    written = await caller.write(update)
    if written.value is False and attempt:
        # With an Idempotency-Key, that was the first attempt's cached result.
        written = await caller.write(update, attempt)
    if written.value is False:  # concurrently removed or moved to another node
        raise unknown_check(name)
    now = caller.registry.whole.local(CheckById(update.node, update.check_id)).value
    return now is None or now.modify_index >= written.index


def truncate_output(output: str) -> str:
    """Truncate check output to OUTPUT_MAX bytes."""
    data = output.encode("utf-8", "surrogateescape")
    if len(data) <= OUTPUT_MAX:
        return output
    head = data[:OUTPUT_MAX].decode("utf-8", "ignore")
    return f"{head} ... (captured {OUTPUT_MAX} of {len(data)} bytes)"

"""Consumes the event stream, resuming without gaps after a failover."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import aiohttp

from raftreg.client.errors import TooOld
from raftreg.client.failover import KnownNode, RegistryRequest
from raftreg.client.transport import Requests

log = logging.getLogger("raftreg.client")

_SILENT_S: Final = 15.0  # a node sends a keep-alive at least every 10 s
_PAUSE_S: Final = 0.5  # before reconnecting
_PATH: Final = "/v1/raftreg/events"


@dataclass(frozen=True, slots=True)
class RegistryChange:
    """A record that was set or deleted, with the index of the command that changed it."""

    index: int
    kind: str  # such as "service", "check" or "key"
    action: str  # "set" or "delete"
    fields: Mapping[str, Any] = field(default_factory=dict, hash=False)  # named as in the HTTP API


async def changes(
    requests: Requests, since: int | None, filters: Mapping[str, object]
) -> AsyncIterator[RegistryChange]:
    position = since
    while True:
        node = requests.nodes.in_order()[0]
        try:
            async for number, name, data in _messages(requests, node, position, filters):
                requests.nodes.answered(node)
                if name == "change":
                    for one in data["Changes"]:
                        yield RegistryChange(number, one.pop("Kind"), one.pop("Action"), one)
                elif name == "reset":
                    raise TooOld(position or 0, number, number)
                position = number or position
        except (aiohttp.ClientError, OSError) as error:  # TimeoutError is an OSError.
            log.debug("events at %s: %s", node.url, str(error) or type(error).__name__)
            requests.nodes.failed(node)
        await asyncio.sleep(_PAUSE_S * requests.clock.uniform(0.2, 1.0))


async def _messages(
    requests: Requests, node: KnownNode, position: int | None, filters: Mapping[str, object]
) -> AsyncIterator[tuple[int, str, Any]]:
    """Yield the ID (0 if absent), name and data of each server-sent event."""
    request = RegistryRequest("GET", _PATH, {**filters, "since": position})
    async with requests.streamed(node, request, _SILENT_S) as response:
        if response.status == 410:
            body = await response.json()
            raise TooOld(position or 0, body["Oldest"], body["Newest"])
        rest = b""
        async for chunk in response.content.iter_any():
            *messages, rest = (rest + chunk).split(b"\n\n")
            for message in messages:
                fields = dict(line.split(": ", 1) for line in message.decode().splitlines() if ": " in line)
                if "data" in fields:
                    yield int(fields.get("id", 0)), fields.get("event", ""), json.loads(fields["data"])

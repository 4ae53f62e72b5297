"""Consumes the event stream, resuming without gaps after a failover."""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import aiohttp

from raftreg.client.core.blocking_queries import (
    OUTAGE_S,
    REJECTION_GRACE_S,
    hidden_error,
    leave_node_after,
    missing_permissions,
)
from raftreg.client.core.transport import Requests
from raftreg.client.errors import TooOld, Unavailable
from raftreg.client.failover import KnownNode, NodeFailure, RegistryRequest, Reply, Try
from raftreg.client.records import plain_text
from raftreg.client.supervision import WatchState, barrier_request
from raftreg.errors import ConfigError, Denied, Refused

log = logging.getLogger("raftreg.client")

_SILENT_S: Final = 12.0  # a node reports its progress about every 5 s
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
    """Implement `AsyncClient.events`."""
    stream = EventStream(requests, since, filters, requests.watches.new_state("event stream"))
    async with aclosing(requests.watches.iterate(stream.state, stream.resume)) as messages:
        async for message in messages:
            if message.name == "change":
                for row in message.data["Changes"]:
                    yield RegistryChange(message.id, row.pop("Kind"), row.pop("Action"), row)


class StreamMessage(NamedTuple):
    """A server-sent event."""

    id: int  # 0 if absent
    name: str
    data: Any


class EventStream:
    """One consumer's position in the event stream of one cluster."""

    def __init__(
        self, requests: Requests, since: int | None, filters: Mapping[str, object], state: WatchState
    ) -> None:
        self.state = state
        self._requests = requests
        self._position = since
        self._filters = filters
        self._cluster_id = ""
        self._has_connected = False
        self._visible_keys: dict[str, str] = {}  # for each prefix of the filters, a key that was delivered

    async def resume(self) -> AsyncGenerator[StreamMessage]:
        """Yield the `change` and `progress` messages. Raises TooOld rather than skip a change."""
        requests = self._requests
        while True:
            try:
                async with aclosing(self._read_from_one_node()) as messages:
                    async for message in messages:
                        yield message
            except Unavailable as error:
                # The request that failed is only a probe, whose path would confuse the reader.
                self.state.fail(Unavailable(f"GET {_PATH}", error.timeout, error.tries))
            except (Refused, ConfigError) as error:
                if not self._has_connected:
                    raise
                self.state.fail(_as_error_of_stream(error), grace_s=REJECTION_GRACE_S)
                leave_node_after(requests, error)
                await requests.watches.pause()
            await asyncio.sleep(_PAUSE_S * requests.clock.uniform(0.2, 1.0))

    async def _read_from_one_node(self) -> AsyncGenerator[StreamMessage]:
        """Yield messages until the node's stream ends. A connection error is recorded, and not raised."""
        requests = self._requests
        node = requests.nodes.in_order()[0]
        try:
            if await self._needs_current_node(node):
                barrier = await requests.send(barrier_request(), OUTAGE_S)
                node = requests.nodes.find(barrier.node)
                await self._check_position(node, barrier)
            async with aclosing(self._read(node)) as messages:
                async for message in messages:
                    yield message
        except (aiohttp.ClientError, OSError) as error:  # TimeoutError is an OSError.
            attempt = Try(node.url, f"failed: {str(error) or type(error).__name__}")
            log.debug("events at %s", attempt)
            requests.nodes.failed(node)
            self.state.fail(Unavailable(f"GET {_PATH}", OUTAGE_S, (attempt,)), grace_s=OUTAGE_S)

    async def _needs_current_node(self, node: KnownNode) -> bool:
        """Return whether the position must first be checked at a node that is up to date, which needs a leader."""
        if self._position is None:
            return False  # "From now on" must not wait for other requests, or it would miss changes.
        # A new stream can read a node's own history, which helps to investigate a lost quorum.
        return self._has_connected or await self._newest_index(node) < self._position

    async def _check_position(self, node: KnownNode, barrier: Reply) -> None:
        """Raise TooOld if the position is an index of another cluster. The node has just caught up."""
        position = self._position or 0
        # Older nodes send no ID. Then only a position beyond the newest index reveals a replacement.
        is_replaced = bool(barrier.cluster_id) and self._cluster_id not in ("", barrier.cluster_id)
        newest = await self._newest_index(node)
        if is_replaced or newest < position:
            error = TooOld(position, newest, newest)
            error.add_note(f"The cluster was replaced, so index {position} is not one of its own.")
            raise error

    async def _newest_index(self, node: KnownNode) -> int:
        """Return the node's newest index, which is the first ID in a stream without `since`."""
        request = RegistryRequest("GET", _PATH, self._filters)
        async with self._requests.streamed(node, request, _SILENT_S) as response:
            async for message in _messages(response):
                if message.id:
                    return message.id
        raise aiohttp.ClientError("the stream ended before its first event")

    async def _read(self, node: KnownNode) -> AsyncGenerator[StreamMessage]:
        """Yield the messages after the current position, and advance it. Raises TooOld at a gap."""
        request = RegistryRequest("GET", _PATH, {**self._filters, "since": self._position})
        async with self._requests.streamed(node, request, _SILENT_S) as response:
            if response.status == 410:
                body = await response.json()
                raise TooOld(self._position or 0, body["Oldest"], body["Newest"])
            head = Reply(response.status, response.headers, b"", node.url)
            self._cluster_id = head.cluster_id or self._cluster_id
            self._has_connected = True
            missing: set[str] = set()
            may_be_hidden = head.has_acls
            async for message in _messages(response):
                if message.name == "reset":
                    raise TooOld(self._position or 0, message.id, message.id)
                if message.name == "change":
                    self._position = message.id
                    self._note_visible(message)
                    self._report(missing)
                    yield message
                elif message.id:
                    self._position = message.id
                    # A node that is cut off from its leader also reports progress.
                    result = await self._requests.send_to(node, barrier_request(), OUTAGE_S)
                    if isinstance(result, NodeFailure):
                        raise aiohttp.ClientError(result.why)
                    if may_be_hidden:
                        # Once is enough, because the node sends `reset` when the permissions change.
                        missing = await self._missing_permissions()
                        may_be_hidden = False
                    self._report(missing)
                    yield message

    def _report(self, missing: set[str]) -> None:
        """Report the missing permissions, except for prefixes under which a key was delivered anyway."""
        missing = missing - {
            f"key:read:{prefix}" for prefix, key in self._visible_keys.items() if key != prefix
        }
        if missing:
            self.state.fail(hidden_error(missing))
        else:
            self.state.confirm()

    def _note_visible(self, message: StreamMessage) -> None:
        """Remember delivered keys. A token that may read a part of a prefix needs no permission for all of it."""
        for prefix in self._filter_values("under"):
            for change in message.data["Changes"]:
                if "Key" in change and change["Key"].startswith(prefix):
                    self._visible_keys[prefix] = change["Key"]

    async def _missing_permissions(self) -> set[str]:
        """Return what the token lacks to read the services and prefixes that the filters name."""
        needed = [f"service:read:{name}" for name in self._filter_values("service")]
        needed += [
            f"key:read:{self._visible_keys.get(prefix, prefix)}" for prefix in self._filter_values("under")
        ]
        return await missing_permissions(self._requests, needed)

    def _filter_values(self, parameter: str) -> list[str]:
        values: Any = self._filters.get(parameter) or ()
        return [plain_text(value) for value in ([values] if isinstance(values, str) else values)]


def _as_error_of_stream(error: Refused | ConfigError) -> Refused | ConfigError:
    """Name the stream in place of the probe that was denied, whose path would confuse the reader."""
    if not isinstance(error, Denied):
        return error
    return Denied(error.missing, text=str(error).replace(barrier_request().path, _PATH))


async def _messages(response: aiohttp.ClientResponse) -> AsyncIterator[StreamMessage]:
    """Parse server-sent events, each of which ends with an empty line."""
    rest = b""
    async for chunk in response.content.iter_any():
        *messages, rest = (rest + chunk).split(b"\n\n")
        for message in messages:
            # Not `splitlines`, which also splits at Unicode line separators inside a key.
            fields = dict(line.split(": ", 1) for line in message.decode().split("\n") if ": " in line)
            if "data" in fields:
                yield StreamMessage(
                    int(fields.get("id", 0)), fields.get("event", ""), json.loads(fields["data"])
                )

"""gRPC integration: `plugins.grpc.channel("greeter")` is a `grpc.aio.Channel` over the healthy instances.

grpcio does not support custom resolvers, so this channel has one of grpcio's for each instance, and picks one for each
call.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from weakref import WeakSet

import grpc.aio

from raftreg.client.client import AsyncClient
from raftreg.client.errors import NoInstance, Unavailable
from raftreg.client.plugins.grpc_calls import (
    CallOptions,
    CallType,
    DeferredCall,
    Method,
    StartCall,
    StreamStreamMethod,
    StreamUnaryMethod,
    UnaryStreamMethod,
    UnaryUnaryMethod,
    rpc_error,
)
from raftreg.client.records import Instances, ServiceInstance
from raftreg.client.services.calls import Balancer
from raftreg.client.services.load_balancing import Calls, Picker, healthy_with_tag, round_robin
from raftreg.client.sync import Client
from raftreg.errors import RaftregError

__all__ = ["channel"]

_CONNECT_S: Final = 1.0  # then another instance is tried; grpcio itself gives up only after 20 s
_POLL_S: Final = 0.05
_RECONNECT_OPTIONS: Final = (
    # By default, grpcio waits up to two minutes to reconnect to an address, even in a new channel. Calls to an
    # instance that is healthy again would fail for that long.
    ("grpc.max_reconnect_backoff_ms", 2000),
    ("grpc.use_local_subchannel_pool", 1),
    # By default, servers reject more than one ping in five minutes.
    ("grpc.keepalive_time_ms", 600_000),
    # With keepalive, this also limits how long sent data may stay unacknowledged. Linux would wait for 15 minutes.
    ("grpc.keepalive_timeout_ms", 20_000),
    # Keepalive also limits grpcio's flow control pings to a minute, which would end the calls of a busy server.
    ("grpc.http2.ping_timeout_ms", 2**31 - 1),
)
_DEFAULT_OPEN: Final = grpc.aio.insecure_channel  # Instrumentation may replace that function later.
_STATE: Final = grpc.ChannelConnectivity

# The statuses that correspond to HTTP's 5xx. Any other error, such as NOT_FOUND, is a working instance's response.
_SERVER_ERRORS: Final = (
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DATA_LOSS,
)


def channel(
    service: str,
    *,
    tag: str | None = None,
    by: Picker = round_robin,
    prefer: Mapping[str, str] | None = None,
    registry: AsyncClient | None = None,
    open_channel: Callable[[str], Any] = _DEFAULT_OPEN,
) -> "FollowingChannel":
    """Return a channel that balances calls over a service's instances. A started call stays on its instance.

    `open_channel` connects to `host:port`, by default without TLS.
    """
    if isinstance(registry, Client):
        raise TypeError("`registry` must be an `AsyncClient`, because the channel is asynchronous")
    return FollowingChannel(service, {"tag": tag, "by": by, "prefer": prefer}, registry, open_channel)


class FollowingChannel(grpc.aio.Channel):  # type: ignore[misc]  # grpcio has no types
    """A channel that routes each call to one instance of a service."""

    def __init__(
        self,
        service: str,
        choice: Mapping[str, Any],
        registry: AsyncClient | None,
        open_channel: Callable[[str], Any],
    ) -> None:
        self._service = service
        self._balancer = Balancer(
            service, choice.get("tag"), choice.get("by", round_robin), choice.get("prefer") or {}
        )
        self._open = open_channel
        if open_channel in (_DEFAULT_OPEN, grpc.aio.insecure_channel):
            self._open = _open_insecure_channel
        self._registry = registry or AsyncClient()
        self._owns_registry = registry is None
        self._is_closed = False
        self._channels: dict[str, Any] = {}  # by host:port
        self._connect_deadlines: dict[str, float] = {}  # by host:port
        self._started_calls: dict[str, WeakSet[Any]] = {}  # by host:port
        self._closing: set[asyncio.Task[None]] = set()
        self._recording: set[asyncio.Task[None]] = set()
        self._connecting: Future[None] | None = None
        self._accepts_calls = True
        self._polling = asyncio.Lock()
        # Weak, because grpcio cancels a stream that its caller has dropped.
        self._open_calls: WeakSet[Any] = WeakSet()
        self._own_loop: asyncio.AbstractEventLoop | None = None
        with suppress(RuntimeError):  # A channel may be created before its event loop.
            self._own_loop = asyncio.get_running_loop()

    def unary_unary(self, method: str, *codec: Any, **named: Any) -> Any:
        return UnaryUnaryMethod(self._starter("unary_unary", method, *codec, **named))

    def unary_stream(self, method: str, *codec: Any, **named: Any) -> Any:
        return UnaryStreamMethod(self._starter("unary_stream", method, *codec, **named))

    def stream_unary(self, method: str, *codec: Any, **named: Any) -> Any:
        return StreamUnaryMethod(self._starter("stream_unary", method, *codec, **named))

    def stream_stream(self, method: str, *codec: Any, **named: Any) -> Any:
        return StreamStreamMethod(self._starter("stream_stream", method, *codec, **named))

    async def __aenter__(self) -> "FollowingChannel":
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        """Close the channel, cancelling the calls that remain after `grace` seconds."""
        self._accepts_calls = False
        calls = [call for call in self._open_calls if not _has_ended(call)]
        if grace and calls:
            outcomes = asyncio.gather(*(call.code() for call in calls), return_exceptions=True)
            await asyncio.wait([outcomes], timeout=grace)
        for call in calls:
            if not _has_ended(call):  # It may have ended during `grace`.
                call.cancel()
        self._is_closed = True  # Until now, calls that had just begun could still look for an instance.
        if self._connecting is not None:
            self._connecting.cancel()
        for task in self._closing:
            task.cancel()
        for one in list(self._channels.values()):
            await one.close(grace)
        self._channels.clear()
        if self._owns_registry:
            await self._registry.close()

    def get_state(self, try_to_connect: bool = False) -> Any:
        """Return READY if there is a connection to an instance."""
        if self._is_closed:
            return _STATE.SHUTDOWN
        if try_to_connect and (self._connecting is None or self._connecting.done()):
            self._connecting = asyncio.run_coroutine_threadsafe(self._connect_in_background(), self._loop)
        states = {one.get_state(try_to_connect) for one in self._channels.values()}
        return _STATE.READY if _STATE.READY in states else next(iter(states), _STATE.IDLE)

    async def wait_for_state_change(self, last_observed_state: Any) -> None:
        while self.get_state() is last_observed_state:  # noqa: ASYNC110  # several channels have no common event
            await asyncio.sleep(_POLL_S)

    async def channel_ready(self) -> None:
        """Wait for a connection to an instance."""
        await self._find(wait_for_ready=True)

    async def _connect_in_background(self) -> None:
        with suppress(RaftregError):  # The lookup logs it, and the next call fails with it.
            await self.channel_ready()

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return self._own_loop or asyncio.get_event_loop()

    def _starter(
        self,
        call_type: CallType,
        name: str | bytes,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool = False,
    ) -> StartCall:
        """Return the function that begins the calls of one method of a stub."""
        return partial(self._begin_call, Method(call_type, name, request_serializer, response_deserializer))

    def _begin_call(
        self, method: Method, call_class: type[DeferredCall], request: Any, options: CallOptions
    ) -> DeferredCall:
        """Return a call at once, and start it at an instance in the background."""
        if not self._accepts_calls:
            raise grpc.aio.UsageError("Channel is closed.")
        deadline = None if options.timeout is None else self._loop.time() + options.timeout
        # The caller may change its metadata for the next call before this one has started.
        options = replace(options, metadata=tuple(options.metadata or ()))
        starting = self._loop.create_task(self._start_call(method, request, options, deadline))
        call = call_class(starting, deadline)
        self._open_calls.add(call)
        return call

    async def _start_call(
        self, method: Method, request: Any, options: CallOptions, deadline: float | None
    ) -> Any:
        """Start grpcio's call on the channel of an instance. Finding one counts toward the call's timeout."""
        try:
            async with asyncio.timeout_at(deadline):
                instance = await self._find(wait_for_ready=bool(options.wait_for_ready))
        except TimeoutError:
            text = f'Deadline Exceeded while waiting for an instance of "{self._service}"'
            raise rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, text) from None
        except RaftregError as error:
            raise rpc_error(grpc.StatusCode.UNAVAILABLE, str(error)) from error
        start = method.on(self._channel(str(instance)))
        call = start(
            request,
            timeout=None if deadline is None else max(0.0, deadline - self._loop.time()),
            metadata=options.metadata,
            credentials=options.credentials,
            wait_for_ready=False,  # `_find` has waited. This channel would wait for its one address, even if dead.
            compression=options.compression,
        )
        self._open_calls.add(call)  # grpcio may keep a stream running after its caller has dropped it.
        self._started_calls.setdefault(str(instance), WeakSet()).add(call)
        # A stream may last for hours, and end with a deadline as planned.
        if method.call_type == "unary_unary":
            self._record_outcome(call, instance)
        return call

    @property
    def _calls(self) -> Calls:
        return self._registry._lookups.calls(self._service)

    def _record_outcome(self, call: Any, instance: ServiceInstance) -> None:
        """Count a call towards the instance's latency and ejection. A task waits for it, beside the caller."""
        calls = self._calls
        began = calls.begin(instance)

        async def record() -> None:
            try:
                await call
            except grpc.aio.AioRpcError as error:
                calls.end(instance, began, succeeded=error.code() not in _SERVER_ERRORS)
            except asyncio.CancelledError:
                calls.cancel(instance, began)
                raise
            except Exception:
                # The call was never sent, as with invalid metadata. Its caller gets the same error.
                calls.end(instance, began, succeeded=None)
            else:
                calls.end(instance, began, succeeded=True)

        task = asyncio.create_task(record())
        self._recording.add(task)
        task.add_done_callback(self._recording.discard)

    async def _find(self, *, wait_for_ready: bool) -> ServiceInstance:
        """Return the instance for a call. With `wait_for_ready`, wait until some instance is connected.

        Otherwise raises RaftregError if there is no instance, or no node to look one up.
        """
        if not wait_for_ready:
            return await self._choose()
        with suppress(NoInstance, Unavailable):
            instance = await self._choose()
            if self._channel(str(instance)).get_state() is _STATE.READY:
                return instance
        # Only one call polls. A thousand would occupy the event loop for as long as the service is down.
        async with self._polling:
            return await self._poll_until_connected()

    async def _poll_until_connected(self) -> ServiceInstance:
        while True:
            try:
                instance = await self._choose()
            except (NoInstance, Unavailable):
                await asyncio.sleep(_POLL_S)
                continue
            chosen = self._channel(str(instance))
            state = chosen.get_state()
            if state is _STATE.READY:
                return instance
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await chosen.wait_for_state_change(state)

    async def _choose(self) -> ServiceInstance:
        """Return an instance, preferring one that is connected, and then one that still may."""
        failed: set[str] = set()
        while True:
            # The lookup would start its watch again, and nothing would close the new channel.
            if self._is_closed:
                raise grpc.aio.UsageError("Channel is closed.")
            found = await self._registry.lookup(self._service)
            # This comes before NoInstance is raised, so that a restarted instance gets a new channel.
            self._keep_only({str(one) for one in found})
            eligible = healthy_with_tag(found, self._balancer.tag)
            untried = [one for one in eligible if str(one) not in failed]
            if not untried:
                slow = [one for one in eligible if not self._has_failed(str(one))]
                return self._pick(found, slow or eligible)
            instance = self._pick(found, untried)
            if await self._connect(str(instance)):
                return instance
            failed.add(str(instance))
            # Skip all known failures at once, so that each call does not go through a large zone that is down.
            failed.update(filter(self._has_failed, self._channels))

    def _pick(self, found: Instances, candidates: Sequence[ServiceInstance]) -> ServiceInstance:
        """Return one of the candidates. Raises NoInstance if there is none."""
        return self._balancer.choose(replace(found, healthy=tuple(candidates)), self._calls, ()).instance

    def _channel(self, place: str) -> Any:
        if place not in self._channels:
            self._channels[place] = self._open(place)
        return self._channels[place]

    async def _connect(self, place: str) -> bool:
        """Return whether an instance is connected. Calls wait only for the first `_CONNECT_S` of an attempt."""
        chosen = self._channel(place)
        state = chosen.get_state(try_to_connect=True)
        now = asyncio.get_running_loop().time()
        if state is _STATE.IDLE:
            self._connect_deadlines[place] = now + _CONNECT_S
        deadline = self._connect_deadlines.get(place, now)
        if now < deadline:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    while state in (_STATE.IDLE, _STATE.CONNECTING):
                        await chosen.wait_for_state_change(state)
                        if chosen not in self._channels.values():
                            return False  # The instance was removed, and its channel closed.
                        state = chosen.get_state()
        return state is _STATE.READY

    def _has_failed(self, place: str) -> bool:
        return place in self._channels and self._channels[place].get_state() is _STATE.TRANSIENT_FAILURE

    def _keep_only(self, places: set[str]) -> None:
        """Close the channels to other instances, once their calls have ended."""
        for place in self._channels.keys() - places:
            self._connect_deadlines.pop(place, None)
            calls = self._started_calls.pop(place, WeakSet())
            task = asyncio.create_task(self._close_after_calls(self._channels.pop(place), calls))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def _close_after_calls(self, removed: Any, calls: WeakSet[Any]) -> None:
        # grpcio does not wait for a call that is still in an interceptor, such as one that fetches a token.
        while not all(map(_has_ended, calls)):  # noqa: ASYNC110  # A wait would keep a dropped stream open.
            await asyncio.sleep(_POLL_S)
        # Any limit would cancel a long stream, even if its instance was unhealthy only for a moment.
        await removed.close(math.inf)


def _has_ended(call: Any) -> bool:
    try:
        return bool(call.done())
    except Exception:  # grpcio 1.80 raises the error of an interceptor again, which has ended the call.
        return True


def _open_insecure_channel(place: str) -> Any:
    return grpc.aio.insecure_channel(place, options=_RECONNECT_OPTIONS)

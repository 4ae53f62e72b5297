"""The objects that a gRPC stub uses on a balancing channel.

A stub returns its call at once, but finding an instance may have to wait. So each call here stands in for grpcio's
own, which a task starts on the channel of the chosen instance.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator
from dataclasses import dataclass
from typing import Any, Literal

import grpc.aio

# The name of a channel's method for one type of call.
CallType = Literal["unary_unary", "unary_stream", "stream_unary", "stream_stream"]


@dataclass(frozen=True, slots=True)
class Method:
    """A method of a stub."""

    call_type: CallType
    name: str | bytes
    serializer: Any
    deserializer: Any

    def on(self, channel: Any) -> Any:
        """Return grpcio's callable for this method on the channel of an instance."""
        name = self.name if isinstance(self.name, str) else self.name.decode()
        return getattr(channel, self.call_type)(name, self.serializer, self.deserializer)


@dataclass(frozen=True, slots=True)
class CallOptions:
    """The options of one call, as grpcio names them."""

    timeout: float | None = None
    metadata: Any = None
    credentials: Any = None
    wait_for_ready: bool | None = None
    compression: Any = None


def rpc_error(code: Any, details: str) -> Any:
    """Return the error of a call that has reached no instance."""
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class DeferredCall(grpc.aio.Call):  # type: ignore[misc]  # grpcio has no types
    """Passes everything on to grpcio's call, once that exists."""

    # Before grpcio 1.83, closing any channel raises if a task runs a method of a call that lacks this attribute.
    _channel = None

    def __init__(self, starting: asyncio.Task[Any], deadline: float | None) -> None:
        """`starting` returns grpcio's call, or raises why there is none. `deadline` is in the event loop's time."""
        self._starting = starting
        self._deadline = deadline
        self._is_cancelled_early = False
        starting.add_done_callback(self._finish_starting)

    def _finish_starting(self, _: asyncio.Task[Any]) -> None:
        call = self._call
        if call is not None and self._is_cancelled_early:
            call.cancel()  # Python 3.11's `wait_for` can swallow the task's cancellation.

    @property
    def _call(self) -> Any:
        """grpcio's call, or None if it has not started."""
        task = self._starting
        has_started = task.done() and not task.cancelled() and task.exception() is None
        return task.result() if has_started else None

    async def _started(self) -> Any:
        """Wait for grpcio's call. As in grpcio, cancelling a task that sends or receives cancels the whole call."""
        try:
            return await self._starting
        except asyncio.CancelledError:
            self.cancel()
            raise

    async def _status(self, part: str) -> Any:
        """Return one part of the status, also of a call that never started. Cancelling this leaves the call running."""
        await asyncio.wait([self._starting])
        try:
            call = self._starting.result()
        except asyncio.CancelledError:
            return getattr(rpc_error(grpc.StatusCode.CANCELLED, "Locally cancelled by application!"), part)()
        except grpc.aio.AioRpcError as error:
            return getattr(error, part)()
        return await getattr(call, part)()

    def cancel(self) -> bool:
        if self._call is not None:
            return bool(self._call.cancel())
        if self.done():
            return False
        self._is_cancelled_early = True
        return self._starting.cancel()

    def cancelled(self) -> bool:
        if self._call is not None:
            return bool(self._call.cancelled())
        return self._is_cancelled_early or self._starting.cancelled()

    def done(self) -> bool:
        if self._call is not None:
            return bool(self._call.done())
        return self._is_cancelled_early or self._starting.done()

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        if not self._starting.done():
            self._starting.add_done_callback(lambda _: self.add_done_callback(callback))
        elif self._call is None:
            callback(self)
        else:
            self._call.add_done_callback(lambda _: callback(self))

    def time_remaining(self) -> float | None:
        if self._deadline is None:
            return None
        return max(0.0, self._deadline - self._starting.get_loop().time())

    async def initial_metadata(self) -> Any:
        return await self._status("initial_metadata")

    async def trailing_metadata(self) -> Any:
        return await self._status("trailing_metadata")

    async def code(self) -> Any:
        return await self._status("code")

    async def details(self) -> Any:
        return await self._status("details")

    async def debug_error_string(self) -> Any:
        return await self._status("debug_error_string")

    async def wait_for_connection(self) -> None:
        call = await asyncio.shield(self._starting)
        await call.wait_for_connection()


class _UnaryResponse(DeferredCall):
    def __await__(self) -> Generator[Any, None, Any]:
        call = yield from self._started().__await__()
        return (yield from call.__await__())


class _StreamResponse(DeferredCall):
    async def __aiter__(self) -> AsyncIterator[Any]:
        async for response in await self._started():
            yield response

    async def read(self) -> Any:
        call = await self._started()
        return await call.read()


class _StreamRequest(DeferredCall):
    async def write(self, request: Any) -> None:
        if self.cancelled():  # As in grpcio. CancelledError would end the writing task without a word.
            raise asyncio.InvalidStateError("RPC already finished.")
        call = await self._started()
        await call.write(request)

    async def done_writing(self) -> None:
        if not self.done():  # grpcio does nothing for a finished call, even a failed one.
            call = await self._started()
            await call.done_writing()


# Other libraries tell the four types of calls and methods apart with `isinstance`.


class _UnaryUnaryCall(_UnaryResponse, grpc.aio.UnaryUnaryCall):  # type: ignore[misc]
    pass


class _UnaryStreamCall(_StreamResponse, grpc.aio.UnaryStreamCall):  # type: ignore[misc]
    pass


class _StreamUnaryCall(_StreamRequest, _UnaryResponse, grpc.aio.StreamUnaryCall):  # type: ignore[misc]
    pass


class _StreamStreamCall(_StreamRequest, _StreamResponse, grpc.aio.StreamStreamCall):  # type: ignore[misc]
    pass


# Begins a call of this class, with a request or an iterator of requests.
StartCall = Callable[[type[DeferredCall], Any, CallOptions], DeferredCall]


class _StubMethod:
    """The callable that a stub has for each of its methods."""

    def __init__(self, start: StartCall) -> None:
        self._start = start


class UnaryUnaryMethod(_StubMethod, grpc.aio.UnaryUnaryMultiCallable):  # type: ignore[misc]
    def __call__(self, request: Any, **options: Any) -> DeferredCall:
        return self._start(_UnaryUnaryCall, request, CallOptions(**options))


class UnaryStreamMethod(_StubMethod, grpc.aio.UnaryStreamMultiCallable):  # type: ignore[misc]
    def __call__(self, request: Any, **options: Any) -> DeferredCall:
        return self._start(_UnaryStreamCall, request, CallOptions(**options))


class StreamUnaryMethod(_StubMethod, grpc.aio.StreamUnaryMultiCallable):  # type: ignore[misc]
    def __call__(self, request_iterator: Any = None, *positional: Any, **options: Any) -> DeferredCall:
        return self._start(_StreamUnaryCall, request_iterator, CallOptions(*positional, **options))


class StreamStreamMethod(_StubMethod, grpc.aio.StreamStreamMultiCallable):  # type: ignore[misc]
    def __call__(self, request_iterator: Any = None, *positional: Any, **options: Any) -> DeferredCall:
        return self._start(_StreamStreamCall, request_iterator, CallOptions(*positional, **options))

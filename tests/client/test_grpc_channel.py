"""A gRPC channel avoids an instance that it cannot connect to, or whose calls fail."""

import asyncio
import dataclasses
import os
import socket
import sys
from contextlib import ExitStack, asynccontextmanager, suppress

import grpc
import pytest

from raftreg.client import AsyncClient, plugins
from tests.asynchronous import until


@asynccontextmanager
async def greeter(name, port=0, *, delay_s=0, status=grpc.StatusCode.OK):
    """Yield the port of a server that responds with its name."""

    async def greet(request, context):
        await asyncio.sleep(delay_s)
        context.set_code(status)
        return name

    async def echo(requests, context):
        async for request in requests:
            yield request

    server = grpc.aio.server()
    methods = {
        "Greet": grpc.unary_unary_rpc_method_handler(greet),
        "Echo": grpc.stream_stream_rpc_method_handler(echo),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Greeter", methods)])
    port = server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


@pytest.mark.parametrize("fault", ["refusing", "silent"])
async def test_the_first_call_skips_an_unreachable_instance(node, fault):
    service = f"{fault}-greeter"
    with socket.socket() as unreachable:
        unreachable.bind(("127.0.0.1", 0))
        if fault == "silent":
            unreachable.listen()
        async with (
            greeter(b"remote") as port,
            AsyncClient(node.address) as registry,
            plugins.grpc.channel(service, prefer={"zone": "a"}, registry=registry) as channel,
        ):
            node.register(service, unreachable.getsockname()[1], Meta={"zone": "a"})
            node.register(service, port)
            greet = channel.unary_unary("/shop.Greeter/Greet")
            assert b"remote" == await greet(b"", timeout=5)
            assert b"remote" == await greet(b"", timeout=0.9), "only the first call waits for 1 s"


async def test_a_call_waits_for_the_connection_to_the_chosen_instance(node):
    async with (
        greeter(b"a") as first_port,
        greeter(b"b") as second_port,
        AsyncClient(node.address) as registry,
        plugins.grpc.channel("two-greeters", registry=registry) as channel,
    ):
        node.register("two-greeters", first_port)
        node.register("two-greeters", second_port)
        greet = channel.unary_unary("/shop.Greeter/Greet")
        assert {b"a", b"b"} == {await greet(b"", timeout=5) for _ in range(2)}


async def test_a_call_leaves_a_large_preferred_zone_that_is_unreachable(node):
    with ExitStack() as stack:
        for _ in range(12):
            refusing = stack.enter_context(socket.socket())
            refusing.bind(("127.0.0.1", 0))
            node.register("zoned-greeter", refusing.getsockname()[1], Meta={"zone": "a"})
        async with (
            greeter(b"remote") as port,
            AsyncClient(node.address) as registry,
            plugins.grpc.channel("zoned-greeter", prefer={"zone": "a"}, registry=registry) as channel,
        ):
            node.register("zoned-greeter", port)
            assert b"remote" == await channel.unary_unary("/shop.Greeter/Greet")(b"", timeout=5)


async def test_the_only_instance_is_called_as_soon_as_it_is_healthy_again(node):
    service = "restarted-greeter"
    async with (
        AsyncClient(node.address) as registry,
        plugins.grpc.channel(service, registry=registry) as channel,
    ):
        greet = channel.unary_unary("/shop.Greeter/Greet")
        with socket.socket() as refusing:
            refusing.bind(("127.0.0.1", 0))
            port = refusing.getsockname()[1]
            node.register(service, port)
            for status in ("pass", "fail"):
                node.put(f"/v1/agent/check/{status}/service:{service}-{port}")
                await registry.lookup(service, max_age=0)
                with pytest.raises(grpc.aio.AioRpcError):
                    await greet(b"", timeout=5)
        async with greeter(b"back", port):
            node.put(f"/v1/agent/check/pass/service:{service}-{port}")
            await registry.lookup(service, max_age=0)
            assert b"back" == await greet(b"", timeout=5)


@pytest.mark.parametrize(
    ("fault", "deadline_s", "cancel_s", "failures"),
    [
        ({"delay_s": 60}, 0.6, None, 5),
        ({"delay_s": 60}, None, 0.6, 5),
        ({"status": grpc.StatusCode.INTERNAL}, 5, None, 5),
        ({"status": grpc.StatusCode.NOT_FOUND}, 5, None, 8),
    ],
    ids=["deadline", "cancellation", "server error", "caller's error"],
)
async def test_an_instance_is_ejected_after_five_failures_of_its_own(
    node, fault, deadline_s, cancel_s, failures
):
    async with (
        greeter(b"faulty", **fault) as faulty_port,
        greeter(b"good") as good_port,
        AsyncClient(node.address) as registry,
    ):
        service = f"greeter-{faulty_port}"
        node.register(service, faulty_port, Meta={"zone": "a"})
        node.register(service, good_port)
        failed = 0
        async with plugins.grpc.channel(service, prefer={"zone": "a"}, registry=registry) as channel:
            await channel.channel_ready()
            for _ in range(8):
                try:
                    async with asyncio.timeout(cancel_s):
                        await channel.unary_unary("/shop.Greeter/Greet")(b"", timeout=deadline_s)
                except (grpc.aio.AioRpcError, TimeoutError):
                    failed += 1
    assert failures == failed


async def test_a_call_that_cannot_be_sent_does_not_stay_in_progress(node):
    async with (
        greeter(b"a") as port,
        AsyncClient(node.address) as registry,
        plugins.grpc.channel("picky-greeter", registry=registry) as channel,
    ):
        node.register("picky-greeter", port)
        with pytest.raises(grpc.aio.InternalError):
            await channel.unary_unary("/shop.Greeter/Greet")(b"", metadata=[("user", "é")])
        await asyncio.sleep(0.1)
        assert registry._lookups.calls("picky-greeter").load(await registry.pick("picky-greeter")) < 0.01


async def test_a_stub_rejects_calls_after_its_channel_is_closed(node):
    async with greeter(b"a") as port, AsyncClient(node.address) as registry:
        node.register("closed-greeter", port)
        async with plugins.grpc.channel("closed-greeter", registry=registry) as channel:
            greet = channel.unary_unary("/shop.Greeter/Greet")
            assert b"a" == await greet(b"", timeout=5)
        with pytest.raises(grpc.aio.UsageError, match="closed"):
            await greet(b"", timeout=5)


async def test_each_stub_keeps_its_own_codec(node):
    async with greeter(b"a") as port, AsyncClient(node.address) as registry:
        node.register("decoded-greeter", port)
        async with plugins.grpc.channel("decoded-greeter", registry=registry) as channel:
            as_text = channel.unary_unary("/shop.Greeter/Greet", response_deserializer=bytes.decode)
            as_bytes = channel.unary_unary("/shop.Greeter/Greet")
            assert ["a", b"a"] == [await greet(b"", timeout=5) for greet in (as_text, as_bytes)]


async def test_get_state_can_make_a_new_channel_connect(node):
    async with greeter(b"a") as port, AsyncClient(node.address) as registry:
        node.register("polled-greeter", port)
        async with plugins.grpc.channel("polled-greeter", registry=registry) as channel, asyncio.timeout(20):
            while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
                await channel.wait_for_state_change(state)
            assert grpc.ChannelConnectivity.READY is channel.get_state()


async def test_closing_with_a_grace_period_lets_a_new_call_finish(node):
    async with greeter(b"a") as port, AsyncClient(node.address) as registry:
        node.register("graceful-greeter", port)
        channel = plugins.grpc.channel("graceful-greeter", registry=registry)
        call = channel.unary_unary("/shop.Greeter/Greet")(b"", timeout=20)
        await channel.close(grace=20)
        assert b"a" == await call


async def test_instrumentation_does_not_remove_the_reconnect_limit(node, monkeypatch):
    def instrumented(target, **arguments):
        options_by_target[target] = dict(arguments.get("options", ()))
        return original(target, **arguments)

    options_by_target = {}
    original = grpc.aio.insecure_channel
    create_channel = plugins.grpc.channel  # imports the plugin first
    monkeypatch.setattr(grpc.aio, "insecure_channel", instrumented)
    async with greeter(b"a") as port, AsyncClient(node.address) as registry:
        node.register("traced-greeter", port)
        async with create_channel("traced-greeter", registry=registry) as channel:
            await asyncio.to_thread(channel.get_state, try_to_connect=True)
            await channel.channel_ready()
    assert 2000 == options_by_target[f"127.0.0.1:{port}"]["grpc.max_reconnect_backoff_ms"]


@asynccontextmanager
async def connected(node):
    """Yield a channel to one instance."""
    async with greeter(b"a") as port, AsyncClient(node.address) as registry:
        node.register(f"greeter-{port}", port)
        async with plugins.grpc.channel(f"greeter-{port}", registry=registry) as opened:
            yield opened


async def test_a_written_message_may_be_reused(node):
    async with connected(node) as channel:
        echo = channel.stream_stream("/shop.Greeter/Echo", request_serializer=bytes)
        assert isinstance(echo, grpc.aio.StreamStreamMultiCallable)
        call = echo(timeout=20)
        message = bytearray(1)
        for number in range(4):
            message[0] = number
            await call.write(message)
        await call.done_writing()
        assert [0, 1, 2, 3] == [response[0] async for response in call]


async def test_a_cancelled_read_does_not_look_like_the_end_of_the_stream(node):
    async with connected(node) as channel:
        call = channel.stream_stream("/shop.Greeter/Echo")(timeout=20)
        await call.write(b"first")
        assert b"first" == await call.read()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call.read(), 0.05)
        with pytest.raises(asyncio.CancelledError):
            await call.read()


async def test_a_call_does_not_wait_for_an_instance_that_died_after_it_was_chosen(node, monkeypatch):
    async with connected(node) as channel:

        async def find_dead_instance(wait_for_ready):
            return dataclasses.replace(await find(wait_for_ready=wait_for_ready), port=1)

        find = channel._find
        monkeypatch.setattr(channel, "_find", find_dead_instance)
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await channel.unary_unary("/shop.Greeter/Greet")(b"", wait_for_ready=True, timeout=20)
        assert grpc.StatusCode.UNAVAILABLE == raised.value.code()


async def test_a_channel_can_be_closed_twice_at_once(node):
    async with connected(node) as channel:
        await channel.channel_ready()
        await asyncio.gather(channel.close(1), channel.close(1))
        assert grpc.ChannelConnectivity.SHUTDOWN is channel.get_state()


@asynccontextmanager
async def without_instance(node):
    """Yield a channel to a service that has no instance."""
    async with (
        AsyncClient(node.address) as registry,
        plugins.grpc.channel("no-greeter", registry=registry) as opened,
    ):
        yield opened


async def test_a_stream_without_an_instance_fails_as_unavailable(node):
    async with without_instance(node) as channel:
        call = channel.stream_stream("/shop.Greeter/Echo")(timeout=60)
        finished = []
        call.add_done_callback(finished.append)
        with pytest.raises(grpc.aio.AioRpcError, match="no-greeter"):
            await call.write(b"first")
        await call.done_writing()
        assert grpc.StatusCode.UNAVAILABLE == await call.code()
        assert [call] == finished
        assert 0 < call.time_remaining() <= 60
        assert not call.cancel()


@pytest.mark.parametrize("end", ["cancel", "close"])
async def test_a_call_that_waits_for_an_instance_can_be_cancelled(node, end):
    async with without_instance(node) as channel:
        call = channel.unary_unary("/shop.Greeter/Greet")(b"", wait_for_ready=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call.code(), 0.2)
        assert not call.done(), "giving up on the status leaves the call running"
        if end == "cancel":
            assert call.cancel()
        else:
            await channel.close(grace=0.05)
        assert call.cancelled()
        assert grpc.StatusCode.CANCELLED == await call.code()
        with pytest.raises(asyncio.CancelledError):
            await call


async def test_a_call_keeps_the_metadata_that_it_was_given(node):
    async with connected(node) as channel:
        metadata = [("user", "first")]
        call = channel.unary_unary("/shop.Greeter/Greet")(b"", metadata=metadata, timeout=20)
        metadata[0] = ("user", "é")  # would make the call fail
        assert b"a" == await call


def test_a_channel_can_be_created_before_its_event_loop(node):
    channel = plugins.grpc.channel("early-greeter", registry=(registry := AsyncClient(node.address)))
    greet = channel.unary_unary("/shop.Greeter/Greet")

    async def call():
        async with greeter(b"a") as port, registry, channel:
            node.register("early-greeter", port)
            return await greet(b"", timeout=20)

    assert b"a" == asyncio.run(call())


def test_a_channel_rejects_the_synchronous_client(registry):
    with pytest.raises(TypeError, match="AsyncClient"):
        plugins.grpc.channel("greeter", registry=registry)


async def test_a_stream_outlasts_the_removal_of_its_instance(node, monkeypatch):
    async with (
        greeter(b"a") as port,
        AsyncClient(node.address) as registry,
        plugins.grpc.channel("removed-greeter", registry=registry) as channel,
    ):
        node.register("removed-greeter", port)
        call = channel.stream_stream("/shop.Greeter/Echo")()
        await call.write(b"first")
        assert b"first" == await call.read()
        node.put(f"/v1/agent/service/deregister/removed-greeter-{port}")
        await registry.lookup("removed-greeter", max_age=0)
        with pytest.raises(grpc.aio.AioRpcError):
            await channel.unary_unary("/shop.Greeter/Greet")(b"")
        await asyncio.sleep(0.05)

        loop = asyncio.get_running_loop()
        real_time = loop.time
        with monkeypatch.context() as patch:
            patch.setattr(loop, "time", lambda: real_time() + 7 * 24 * 3600)
            await asyncio.sleep(0.05)
        await call.write(b"a week later")
        assert b"a week later" == await call.read()


async def test_only_one_of_the_waiting_calls_polls_for_an_instance(node, monkeypatch):
    async with without_instance(node) as channel:

        async def counted_choose():
            choosing_tasks.append(asyncio.current_task())
            return await choose()

        choosing_tasks = []
        choose = channel._choose
        monkeypatch.setattr(channel, "_choose", counted_choose)
        greet = channel.unary_unary("/shop.Greeter/Greet")
        calls = [greet(b"", wait_for_ready=True) for _ in range(20)]
        await until(lambda: len(choosing_tasks) > 2 * len(calls))
        assert 1 == len(set(choosing_tasks[len(calls) :]))


async def test_a_write_to_a_cancelled_call_does_not_cancel_the_writing_task(node):
    async with without_instance(node) as channel:
        call = channel.stream_stream("/shop.Greeter/Echo")(wait_for_ready=True)
        call.cancel()
        with pytest.raises(asyncio.InvalidStateError):
            await call.write(b"first")


async def test_closing_ends_a_dropped_stream_of_a_removed_instance(node):
    async with greeter(b"a") as port, AsyncClient(node.address) as registry:
        node.register("dropped-greeter", port)
        async with plugins.grpc.channel("dropped-greeter", registry=registry) as channel:
            call = channel.stream_stream("/shop.Greeter/Echo")()
            await call.write(b"first")
            running = call._call  # as an unfinished iteration of the responses refers to it
            del call
            node.put(f"/v1/agent/service/deregister/dropped-greeter-{port}")
            await registry.lookup("dropped-greeter", max_age=0)
            with pytest.raises(grpc.aio.AioRpcError):
                await channel.unary_unary("/shop.Greeter/Greet")(b"")
        assert running.cancelled()


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_USER_TIMEOUT and /proc")
async def test_a_connection_gives_up_on_data_that_is_not_acknowledged(node):
    """The test reads the socket's option, because dropping packets would need privileges."""
    async with (
        greeter(b"hello") as port,
        AsyncClient(node.address) as registry,
        plugins.grpc.channel("forgotten-greeter", registry=registry) as channel,
    ):
        node.register("forgotten-greeter", port)
        await channel.unary_unary("/shop.Greeter/Greet")(b"", timeout=5)
        assert [20_000] == _user_timeouts_ms(port)


def _user_timeouts_ms(port):
    timeouts = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # It is not a connected socket.
            connection = socket.socket(fileno=descriptor)
            try:
                if connection.getpeername()[1:2] == (port,):
                    timeouts.append(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
            finally:
                connection.detach()
    return timeouts


async def test_calls_bypass_a_proxy_if_the_network_of_their_instance_is_exempt(node, monkeypatch):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{refusing.getsockname()[1]}")
        monkeypatch.setenv("no_grpc_proxy", "127.0.0.0/8")
        async with (
            greeter(b"direct") as port,
            AsyncClient(node.address) as registry,
            plugins.grpc.channel("direct-greeter", registry=registry) as channel,
        ):
            node.register("direct-greeter", port)
            assert b"direct" == await channel.unary_unary("/shop.Greeter/Greet")(b"", timeout=5)


async def test_a_call_in_an_interceptor_survives_the_removal_of_its_instance(node):
    has_arrived = asyncio.Event()

    class TokenFetcher(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, continuation, details, request):
            has_arrived.set()
            await may_continue.wait()
            return await continuation(details, request)

    def open_channel(place):
        return grpc.aio.insecure_channel(place, interceptors=[TokenFetcher()])

    may_continue = asyncio.Event()
    async with (
        greeter(b"draining") as port,
        AsyncClient(node.address) as registry,
        plugins.grpc.channel("intercepted", registry=registry, open_channel=open_channel) as channel,
    ):
        node.register("intercepted", port)
        greet = channel.unary_unary("/shop.Greeter/Greet")
        call = greet(b"", timeout=5)
        await has_arrived.wait()
        node.put(f"/v1/agent/service/deregister/intercepted-{port}")
        await registry.lookup("intercepted", max_age=0)
        # The next call makes the channel notice the removal.
        with pytest.raises(grpc.aio.AioRpcError):
            await greet(b"")
        may_continue.set()
        assert b"draining" == await call


async def test_a_stream_in_an_interceptor_survives_the_removal_of_its_instance(node):
    has_arrived = asyncio.Event()
    may_continue = asyncio.Event()

    class TokenFetcher(grpc.aio.StreamStreamClientInterceptor):
        async def intercept_stream_stream(self, continuation, details, requests):
            has_arrived.set()
            await may_continue.wait()
            return await continuation(details, requests)

    def open_channel(place):
        return grpc.aio.insecure_channel(place, interceptors=[TokenFetcher()])

    async with (
        greeter(b"draining") as port,
        AsyncClient(node.address) as registry,
        plugins.grpc.channel("streaming", registry=registry, open_channel=open_channel) as channel,
    ):
        node.register("streaming", port)
        call = channel.stream_stream("/shop.Greeter/Echo")(iter([b"hello"]), timeout=5)
        await has_arrived.wait()
        node.put(f"/v1/agent/service/deregister/streaming-{port}")
        await registry.lookup("streaming", max_age=0)
        # The next call makes the channel notice the removal.
        with pytest.raises(grpc.aio.AioRpcError):
            await channel.unary_unary("/shop.Greeter/Greet")(b"")
        may_continue.set()
        assert [b"hello"] == [response async for response in call]


class FailingInterceptor(grpc.aio.UnaryUnaryClientInterceptor):
    async def intercept_unary_unary(self, continuation, details, request):
        raise ConnectionError("no token")


def open_failing_channel(place):
    return grpc.aio.insecure_channel(place, interceptors=[FailingInterceptor()])


async def test_a_channel_closes_after_an_interceptor_has_raised(node, monkeypatch):
    def done_as_in_grpcio_1_80(call):
        raise ConnectionError("no token")

    async with greeter(b"one") as port, AsyncClient(node.address) as registry:
        node.register("tokenless", port)
        channel = plugins.grpc.channel("tokenless", registry=registry, open_channel=open_failing_channel)
        call = channel.unary_unary("/shop.Greeter/Greet")(b"")
        with pytest.raises(ConnectionError):
            await call
        monkeypatch.setattr("grpc.aio._interceptor.InterceptedCall.done", done_as_in_grpcio_1_80)
        await channel.close()
        assert grpc.ChannelConnectivity.SHUTDOWN is channel.get_state()


async def test_a_channel_closes_if_an_interceptor_raises_during_the_grace_period(node, monkeypatch):
    def cancel_as_in_grpcio_1_80(call):
        raise ConnectionError("no token")

    async with greeter(b"one") as port, AsyncClient(node.address) as registry:
        node.register("tokenless-at-close", port)
        channel = plugins.grpc.channel(
            "tokenless-at-close", registry=registry, open_channel=open_failing_channel
        )
        call = channel.unary_unary("/shop.Greeter/Greet")(b"")
        with monkeypatch.context() as patch:
            patch.setattr("grpc.aio._interceptor.InterceptedCall.cancel", cancel_as_in_grpcio_1_80)
            patch.setattr("grpc.aio._interceptor.InterceptedCall.__del__", lambda call: None)
            await channel.close(grace=10)
        assert grpc.ChannelConnectivity.SHUTDOWN is channel.get_state()
        with pytest.raises(ConnectionError):
            await call

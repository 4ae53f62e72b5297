"""TCP proxies between the nodes of a cluster, which inject partitions and latency."""

import asyncio
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import TracebackType

Pair = tuple[str, str]
READ_BYTES = 64 << 10
IN_FLIGHT_MAX = 256  # chunks per connection and direction
CALL_TIMEOUT_S = 10.0  # timeout for a call into the proxy thread


class Gate:
    """Passes, holds or delays traffic in one direction. Use only on the proxies' event loop."""

    def __init__(self) -> None:
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.delay_s = 0.0

    def set_open(self, is_open: bool) -> None:
        """Pass or hold traffic. Held bytes arrive late, as if retransmitted after packet loss."""
        self.is_open.set() if is_open else self.is_open.clear()


class FaultProxies:
    """A context manager that runs the proxies in their own thread. Any thread may inject and heal faults."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="wires")
        self._gates: defaultdict[Pair, Gate] = defaultdict(Gate)
        self._closed: set[Pair] = set()
        self._writers: defaultdict[Pair, set[asyncio.StreamWriter]] = defaultdict(set)
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopping = False

    def __enter__(self) -> "FaultProxies":
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        asyncio.run_coroutine_threadsafe(self._stop(), self._loop).result(CALL_TIMEOUT_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def lead(self, dialing: str, dialed: str, port: int) -> int:
        """Start a proxy from node `dialing` to the `port` of node `dialed`, and return its loopback port."""
        return self.lead_all(dialed, port, lambda _: dialing)

    def lead_all(self, dialed: str, port: int, dialer: Callable[[int], str]) -> int:
        """Start a proxy from all nodes to the `port` of node `dialed`, and return its loopback port.

        `dialer` maps a source port to the connecting node, or to "" if unknown. Such a connection is closed, because
        faults could not be applied to it, and the node reconnects.
        """
        begun = asyncio.run_coroutine_threadsafe(self._listen(dialer, dialed, port), self._loop)
        return begun.result(CALL_TIMEOUT_S)

    # Faults. `pairs` are ordered: (from, to).

    def hold(self, pairs: Iterable[Pair]) -> None:
        """Hold traffic in these directions until `heal`. Connections stay open."""
        self._for_each_pair(pairs, lambda pair: self._gates[pair].set_open(False))

    def close(self, pairs: Iterable[Pair]) -> None:
        """Close connections from the first to the second node, and refuse new ones until `heal`."""
        self._for_each_pair(pairs, self._close)

    def slow(self, pairs: Iterable[Pair], delay_s: float) -> None:
        """Delay all data in these directions by this time until `heal`."""
        self._for_each_pair(pairs, lambda pair: setattr(self._gates[pair], "delay_s", delay_s))

    def heal(self) -> None:
        """Remove all faults, and deliver held traffic."""
        self._for_each_pair(list(self._gates), self._heal)

    # On the loop.

    def _for_each_pair(self, pairs: Iterable[Pair], act: Callable[[Pair], None]) -> None:
        async def act_on_all() -> None:
            for pair in pairs:
                act(pair)

        asyncio.run_coroutine_threadsafe(act_on_all(), self._loop).result(CALL_TIMEOUT_S)

    def _close(self, pair: Pair) -> None:
        self._closed.add(pair)
        for writer in self._writers[pair]:
            writer.transport.abort()

    def _heal(self, pair: Pair) -> None:
        self._closed.discard(pair)
        self._gates[pair].delay_s = 0.0
        self._gates[pair].set_open(True)

    async def _listen(self, dialer: Callable[[int], str], dialed: str, port: int) -> int:
        """Listen for connections to `dialed`, and return the port."""

        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            pair = (dialer(writer.get_extra_info("peername")[1]), dialed)
            task = asyncio.current_task()
            assert task is not None
            self._tasks.add(task)
            try:
                await self._forward(pair, port, reader, writer)
            except asyncio.CancelledError:
                # `_stop` cancelled this task. Python 3.11's streams would report a cancelled task as a bug.
                if not self._stopping:
                    raise
            finally:
                self._tasks.discard(task)
                writer.transport.abort()

        server = await asyncio.start_server(accepted, "127.0.0.1", 0)
        self._servers.append(server)
        chosen: int = server.sockets[0].getsockname()[1]
        return chosen

    async def _forward(
        self, pair: Pair, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one connection, until either side closes it or a fault cuts it."""
        if self._stopping or not pair[0] or pair in self._closed:
            return
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            return
        both = {writer, far_writer}
        self._writers[pair] |= both
        there = self._gates[pair]
        back = self._gates[pair[1], pair[0]]
        pumps = [
            asyncio.ensure_future(_pump(reader, far_writer, there)),
            asyncio.ensure_future(_pump(far_reader, writer, back)),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._writers[pair] -= both
            for pump in pumps:
                pump.cancel()
            # Before the wait, which `_stop` may cancel.
            far_writer.transport.abort()
            await asyncio.gather(*pumps, return_exceptions=True)

    async def _stop(self) -> None:
        # asyncio leaks a socket that it has just accepted if the server closes before the connection is set up.
        # So stop accepting first, and close the servers last.
        for server in self._servers:
            self._loop.remove_reader(server.sockets[0])
        self._stopping = True
        for task in list(self._tasks):
            task.cancel()
        while remaining := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(remaining)
        for server in self._servers:
            server.close()


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, gate: Gate) -> None:
    """Forward bytes in one direction until EOF. Delays overlap, so they add latency without serializing chunks."""
    now = asyncio.get_running_loop().time
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(IN_FLIGHT_MAX)

    async def receive() -> None:
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                await in_flight.put((now() + gate.delay_s, data))
                await gate.is_open.wait()
        await in_flight.put((0.0, b""))

    receiving = asyncio.create_task(receive())
    try:
        with suppress(OSError):
            while (chunk := await in_flight.get())[1]:
                if chunk[0] > now():
                    await asyncio.sleep(chunk[0] - now())
                await gate.is_open.wait()
                writer.write(chunk[1])
                await writer.drain()
    finally:
        receiving.cancel()
        await asyncio.gather(receiving, return_exceptions=True)

"""The addresses at which programs reach the nodes. A test decides what is behind each."""

import asyncio
import ssl
import threading
from contextlib import suppress

from tests.e2e.cluster import free_ports
from tests.web_server import WebServer


class Gateway:
    """Forwards TCP connections to a local port. Runs in its own thread until `stop`."""

    def __init__(self):
        (self.port,) = free_ports(1)
        self._target = None
        self._server = None
        self._connections = set()
        self._is_silent = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()

    def route(self, target):
        """Close all connections. Forward new ones to the port `target`, or refuse them if it is None."""
        asyncio.run_coroutine_threadsafe(self._route(target), self._loop).result()

    def black_hole(self):
        """Discard all data until the next `route`, and close nothing."""
        self._is_silent = True

    def stop(self):
        self.route(None)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _route(self, target):
        self._target = target
        self._is_silent = False
        if target is None and self._server is not None:
            # asyncio leaks a socket that it has just accepted if the server closes before its transport exists.
            self._loop.remove_reader(self._server.sockets[0])
            await asyncio.sleep(0.01)
            self._server.close()
            self._server = None
        if target is not None and self._server is None:
            self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader, writer):
        connection = asyncio.create_task(self._forward(reader, writer))
        self._connections.add(connection)
        connection.add_done_callback(self._connections.discard)
        connection.add_done_callback(lambda _: writer.transport.abort())

    async def _forward(self, client_reader, client_writer):
        if self._target is None:
            return
        try:
            node_reader, node_writer = await asyncio.open_connection("127.0.0.1", self._target)
        except OSError:
            return
        try:
            await asyncio.gather(
                self._copy(client_reader, node_writer), self._copy(node_reader, client_writer)
            )
        finally:
            node_writer.transport.abort()

    async def _copy(self, reader, writer):
        with suppress(OSError):
            while data := await reader.read(65536):
                if not self._is_silent:
                    writer.write(data)
        if not self._is_silent:
            writer.close()


class _ClosingSocket(ssl.SSLSocket):
    def __del__(self):
        # If the peer has already reset a connection, `accept` raises an error and drops the socket unclosed.
        self.close()


class FixedResponse(WebServer):
    """A web server that has one response to everything. With `certificate` it serves HTTPS."""

    request_queue_size = 128

    def __init__(self, status, body, certificate=None):
        super().__init__()
        self._response = status, body.encode(), {}
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.sslsocket_class = _ClosingSocket
            context.load_cert_chain(*certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def respond(self, request):
        return self._response

    def handle_error(self, request, client_address):
        """Clients hang up when another address responds first."""

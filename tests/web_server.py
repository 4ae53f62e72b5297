"""A web server in a thread, which stands in for an application, a webhook or a collector."""

import socket
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class _Handler(BaseHTTPRequestHandler):
    def setup(self):
        super().setup()
        self.protocol_version = self.server.protocol_version
        self.server.connections.append(self.connection)

    def do_GET(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body, headers = self.server.respond(self)
        self.send_response(status)
        for header in ({"Content-Length": str(len(body))} | headers).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    do_PUT = do_POST = do_DELETE = do_GET

    def log_message(self, *_):
        """Keep the test output clean."""


class WebServer(ThreadingHTTPServer):
    """A context manager. Unless a subclass overrides `respond`, each response has the server's port as its body."""

    protocol_version = "HTTP/1.0"
    daemon_threads = False  # Closing the server joins them, so that none writes into a later test.

    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), _Handler)
        self.port, self.address, self.connections = self.server_port, f"127.0.0.1:{self.server_port}", []

    def respond(self, request):
        """Return the status, body and headers for a request, which has `path`, `headers` and `body`."""
        return 200, str(self.port).encode(), {}

    def handle_error(self, request, client_address):
        """A client may hang up at any time. The traceback would end up in the stderr of the command under test."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        for connection in self.connections:
            with suppress(OSError):  # It is closed already.
                connection.shutdown(socket.SHUT_RD)
        self.server_close()

"""An HTTP application with a health endpoint, run in a thread of the test."""

import http.server
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class Application(http.server.ThreadingHTTPServer):
    """Responds to every path with the configured status, and counts requests."""

    status = 200

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.asked: Counter[str] = Counter()  # by path
        # of requests by path, on time.monotonic
        self.times: defaultdict[str, list[float]] = defaultdict(list)


class Handler(http.server.BaseHTTPRequestHandler):
    server: Application

    def do_GET(self) -> None:
        self.server.asked[self.path] += 1
        self.server.times[self.path].append(time.monotonic())
        self.send_response(self.server.status)
        self.end_headers()
        self.wfile.write(f"number {self.server.asked[self.path]}".encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def application() -> Iterator[Application]:
    """An application on a free port."""
    with Application(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()

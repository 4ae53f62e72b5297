"""An HTTP application with a health endpoint, run in a thread of the test."""

import time
from collections import Counter, defaultdict

from tests.web_server import WebServer


class Application(WebServer):
    """Responds to every path with `status`. `asked` counts requests by path, and `times` has their monotonic times."""

    def __init__(self):
        super().__init__()
        self.status, self.asked, self.times = 200, Counter(), defaultdict(list)

    def respond(self, request):
        self.asked[request.path] += 1
        self.times[request.path].append(time.monotonic())
        return self.status, f"number {self.asked[request.path]}".encode(), {}

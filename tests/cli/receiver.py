"""A web server that accepts events, as users of `raftreg events --post` write one."""

import json

from tests.web_server import WebServer


class Receiver(WebServer):
    """`events` has the accepted events in order. The first requests get the statuses in `refusals`."""

    protocol_version = "HTTP/1.1"

    def __init__(self, port=0, refusals=()):
        super().__init__(port)
        self.events, self.headers, self.paths, self.refusals = [], [], [], list(refusals)
        self.url = f"http://{self.address}/changes"

    def respond(self, request):
        status = self.refusals.pop(0) if self.refusals else 204
        if status == 204:
            self.events.append(json.loads(request.body))
            self.headers.append(request.headers)
            self.paths.append(request.path)
        return status, b"", {}

    def changed(self):
        """The keys that changed, one for each arrival."""
        return [change["Key"] for event in self.events for change in event["data"].get("Changes", ())]

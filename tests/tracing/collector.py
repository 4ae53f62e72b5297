"""A collector for tests: it accepts OTLP over HTTP, and keeps the spans."""

import gzip

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.web_server import WebServer


class Collector(WebServer):
    """A context manager that responds to every request with `status`.

    `spans` has (service, node, name, span, parent, trace, kind) tuples. `requests` has headers and messages.
    """

    protocol_version = "HTTP/1.1"

    def __init__(self, status=200, retry_after=None):
        super().__init__()
        self.spans, self.requests, self.url = [], [], f"http://{self.address}"
        self._status, self._headers = status, {"Retry-After": retry_after} if retry_after else {}

    def respond(self, request):
        assert "/v1/traces" == request.path
        body = request.body
        if request.headers["Content-Encoding"] == "gzip":
            body = gzip.decompress(body)
        message = ExportTraceServiceRequest.FromString(body)
        self.requests.append((request.headers, message))
        for resource in message.resource_spans if self._status == 200 else ():
            of = {one.key: one.value.string_value for one in resource.resource.attributes}
            # The number is fixed. The xds-protos package replaces these messages with older ones that use
            # another name.
            scopes = getattr(resource, type(resource).DESCRIPTOR.fields_by_number[2].name)
            for span in (span for scope in scopes for span in scope.spans):
                where = of["service.name"], of.get("service.instance.id")
                ids = span.span_id.hex(), span.parent_span_id.hex(), span.trace_id.hex()
                self.spans.append((*where, span.name, *ids, span.kind))
        return self._status, b"", self._headers

"""An API server with the Services and EndpointSlices of one namespace, for tests that need no real Kubernetes.

It runs in threads, so blocking and asynchronous tests can both use it.
"""

import json
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

NAMESPACE = "shop"


class FakeApiServer:
    """Runs inside a with block. Its user acts as the operator and as the EndpointSlice controller."""

    def __init__(self):
        self.resources = {"services": {}, "endpointslices": {}}
        self.events = []  # pairs of kind and watch event; the resource version is their number
        self.changed = threading.Condition()
        self.is_closed = False
        # Called with each request. It may respond instead of the server, and then returns True.
        self.intercept = lambda request: False

    def __enter__(self):
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Request)
        self._server.api = self
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.05})
        self._thread.start()
        return self

    def __exit__(self, *_):
        with self.changed:
            self.is_closed = True
            self.changed.notify_all()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def kubeconfig(self, folder, user=None, cluster=None):
        """Write a kubeconfig into the folder, and return its path as text."""
        config = {
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": NAMESPACE}}],
            "clusters": [{"name": "c", "cluster": {"server": self.url} | (cluster or {})}],
            "users": [{"name": "u", "user": user or {"token": "t"}}],
        }
        (folder / "kubeconfig").write_text(json.dumps(config))
        return str(folder / "kubeconfig")

    def service(self, name, *directions, annotations=None, **spec):
        """Create or replace a Service, with a label for each direction: "register" or "import"."""
        labels = {f"raftreg/{direction}": "true" for direction in directions}
        metadata = {"name": name, "uid": name, "labels": labels, "annotations": annotations}
        spec = {"ports": [{"name": "http", "port": 80}], "ipFamilies": ["IPv4"]} | spec
        self.put("services", {"metadata": metadata, "spec": spec})

    def pods(self, service, ready_by_address, slice_name="a"):
        """Create or replace one slice of a Service. Its pods are named pod-ADDRESS, and listen on port 5000."""
        endpoints = [
            {
                "addresses": [address],
                "conditions": {"ready": is_ready},
                "targetRef": {"kind": "Pod", "name": f"pod-{address}"},
            }
            for address, is_ready in ready_by_address.items()
        ]
        metadata = {"name": f"{service}-{slice_name}", "labels": {"kubernetes.io/service-name": service}}
        ports = [{"name": "http", "port": 5000}]
        self.put("endpointslices", {"metadata": metadata, "ports": ports, "endpoints": endpoints})

    def imported(self, service):
        """Return whether each address is ready that the sync has added to the Service."""
        with self.changed:
            return {
                endpoint["addresses"][0]: endpoint["conditions"]["ready"]
                for name, one in self.resources["endpointslices"].items()
                if name.startswith(f"{service}.")
                for endpoint in one["endpoints"]
            }

    def put(self, kind, resource):
        name = resource["metadata"]["name"]
        with self.changed:
            action = "MODIFIED" if name in self.resources[kind] else "ADDED"
            self.resources[kind][name] = self._publish(kind, action, resource)
            return self.resources[kind][name]

    def delete(self, kind, name):
        with self.changed:
            return self._publish(kind, "DELETED", self.resources[kind].pop(name))

    def _publish(self, kind, action, resource):
        metadata = resource["metadata"] | {"resourceVersion": str(len(self.events) + 1)}
        resource = resource | {"metadata": metadata}
        self.events.append((kind, {"type": action, "object": resource}))
        self.changed.notify_all()
        return resource


class _Request(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def respond(self, status, body, headers=None):
        self.send_response(status)
        for name, value in ({"Content-Type": "application/json"} | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        if body is not None:
            self.wfile.write(json.dumps(body).encode() + b"\n")

    def reject(self, status, message="rejected", headers=None):
        """Send an error. Returns True, for use in `intercept`."""
        self.respond(status, {"kind": "Status", "code": status, "message": message}, headers)
        return True

    def _serve(self):
        api = self.server.api
        url = urlsplit(self.path)
        self.query = dict(parse_qsl(url.query))
        self.kind, _, self.name = url.path.partition(f"/namespaces/{NAMESPACE}/")[2].partition("/")
        self.body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", "0"))) or "null")
        with suppress(ConnectionError):
            if api.intercept(self):
                return
            if "watch" in self.query:
                self._watch(api)
            else:
                with api.changed:
                    self._list_or_write(api)

    do_GET = do_POST = do_PUT = do_DELETE = _serve

    def _list_or_write(self, api):
        stored = api.resources[self.kind]
        if self.command == "GET":
            metadata = {"resourceVersion": str(len(api.events))}
            self.respond(200, {"metadata": metadata, "items": list(stored.values())})
        elif self.command != "POST" and self.name not in stored:
            self.reject(404, "not found")
        elif self.command == "DELETE":
            self.respond(200, api.delete(self.kind, self.name))
        else:
            sent = self.body["metadata"]
            current = stored.get(sent["name"], {}).get("metadata", {})
            if sent.get("resourceVersion") == current.get("resourceVersion"):
                self.respond(200, api.put(self.kind, self.body))
            else:
                self.reject(409, "the object has been modified")

    def _watch(self, api):
        position = int(self.query["resourceVersion"])
        deadline = time.monotonic() + int(self.query.get("timeoutSeconds", "60"))
        self.respond(200, None)
        while not api.is_closed and time.monotonic() < deadline:
            with api.changed:
                if len(api.events) == position and not api.is_closed:
                    api.changed.wait(deadline - time.monotonic())
                events = api.events[position:]
            position += len(events)
            for kind, event in events:
                if kind == self.kind:
                    self.wfile.write(json.dumps(event).encode() + b"\n")

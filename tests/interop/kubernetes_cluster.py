"""A Kubernetes control plane with RBAC and the real EndpointSlice controller. Its user acts as the kubelet."""

import http.client
import json
import os
import re
import ssl
import subprocess
import sys
from contextlib import closing

from tests.deploy.api_server import ApiServer
from tests.e2e.cluster import wait_until
from tests.interop.installed import CLIENTS, ROOT

ZONE = "zone-a"
_GROUPS = {"endpointslices": "apis/discovery.k8s.io/v1", "rolebindings": "apis/rbac.authorization.k8s.io/v1"}


class ControlPlane(ApiServer):
    """Runs inside a with block."""

    def __init__(self, folder):
        super().__init__(folder)
        self.ca = folder / "certificates" / "apiserver.crt"
        self._commands[1].pop()
        self._commands[1].extend(
            [
                "10.0.0.0/20,fd00:10::/112",
                "--authorization-mode=RBAC",
                "--disable-admission-plugins=ServiceAccount",
                "--advertise-address=127.0.0.1",
                "--endpoint-reconciler-type=none",
            ]
        )

    def __enter__(self):
        super().__enter__()
        try:
            self._context = ssl.create_default_context(cafile=self.ca)
            node = {"metadata": {"name": "host", "labels": {"topology.kubernetes.io/zone": ZONE}}}
            self.call("POST", "/api/v1/nodes", node)
            self._processes.append(
                self._start(
                    CLIENTS / "kubernetes" / "package" / "bin" / "kube-controller-manager",
                    f"--kubeconfig={self.kubeconfig('admin', 'token')}",
                    "--controllers=endpointslice-controller",
                    *("--leader-elect=false", "--secure-port=0", "--kube-api-qps=500"),
                )
            )
        except BaseException:
            self.__exit__()
            raise
        return self

    def _start(self, *command):
        with (self._folder / f"{command[0].name}.log").open("ab") as log:
            return subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder)

    @property
    def processes(self):
        return self._processes

    @property
    def api_process(self):
        return self._processes[1]

    def stop_api(self):
        self.api_process.kill()
        self.api_process.wait()

    def start_api(self):
        self._processes[1] = self._start(*self._commands[1])
        wait_until("the API server is ready", lambda: self._get("/readyz") == b"ok", 120)

    def kubeconfig(self, name, token, namespace="default", ca=None):
        """Write a kubeconfig, and return its path."""
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(ca or self.ca)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": namespace}}],
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": {"token": token}}],
        }
        path = self._folder / f"{name}.kubeconfig"
        path.write_text(json.dumps(config))
        return path

    def call(self, method, path, body=None):
        """Send a request as the administrator, and return the parsed response."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": "Bearer token", "Content-Type": kind}
        with closing(
            http.client.HTTPSConnection("127.0.0.1", self.port, timeout=60, context=self._context)
        ) as to:
            to.request(method, path, None if body is None else json.dumps(body), headers)
            response = to.getresponse()
            content = response.read()
        assert response.status < 300, content
        return json.loads(content)


class Namespace:
    """A new namespace in which the chart has installed the sync's Role. `close` ends its syncs."""

    def __init__(self, plane, name, folder):
        self.plane, self.name, self._folder, self.syncs = plane, name, folder, []
        values = "nodes.enabled=false,sync.enabled=true,sync.cluster=prod,sync.address=127.0.0.1:1"
        plane.helm(
            "install", "raftreg", ROOT / "cluster/chart", "-n", name, "--create-namespace", "--set", values
        )
        self.token = self.call("POST", "serviceaccounts/raftreg-sync/token", {})["status"]["token"]
        self.kubeconfig = plane.kubeconfig(name, self.token, name)

    def call(self, method, path, body=None):
        group = _GROUPS.get(re.split("[/?]", path)[0], "api/v1")
        return self.plane.call(method, f"/{group}/namespaces/{self.name}/{path}", body)

    def service(self, name, *directions, annotations=None, **spec):
        """Create a Service that selects the pods of that name, with a label for each direction."""
        labels = {f"raftreg/{direction}": "true" for direction in directions}
        port = {"name": "http", "port": 80, "targetPort": 5000, "appProtocol": "http"}
        spec = {"selector": {"app": name}, "ports": [port]} | spec
        metadata = {"name": name, "labels": labels, "annotations": annotations}
        return self.call("POST", "services", {"metadata": metadata, "spec": spec})

    def change(self, service, **metadata):
        self.call("PATCH", f"services/{service}", {"metadata": metadata})

    def pod(self, app, name, *addresses, ready=True):
        spec = {"nodeName": "host", "containers": [{"name": "c", "image": "c"}]}
        self.call("POST", "pods", {"metadata": {"name": name, "labels": {"app": app}}, "spec": spec})
        self.set_ready(name, ready, podIP=addresses[0], podIPs=[{"ip": address} for address in addresses])

    def set_ready(self, pod, ready, **status):
        status |= {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
        self.call("PATCH", f"pods/{pod}/status", {"status": status})

    def delete_pod(self, pod):
        self.call("DELETE", f"pods/{pod}?gracePeriodSeconds=0")

    def slices(self, managed_by="raftreg-sync"):
        return [
            one
            for one in self.call("GET", "endpointslices")["items"]
            if one["metadata"]["labels"].get("endpointslice.kubernetes.io/managed-by") == managed_by
        ]

    def imported(self):
        """Whether each address in the sync's slices is ready."""
        endpoints = [endpoint for one in self.slices() for endpoint in one["endpoints"]]
        return {endpoint["addresses"][0]: endpoint["conditions"]["ready"] for endpoint in endpoints}

    def sync(self, address, *options, cluster="prod", **environ):
        """Start a sync with the service account's token. Its output is in the file `log`."""
        command = [sys.executable, "-m", "raftreg", "kubernetes", "sync", "--cluster", cluster, *options]
        environ = {"PATH": os.environ["PATH"], "KUBECONFIG": str(self.kubeconfig)} | environ
        log = self._folder / f"sync-{len(self.syncs)}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                [*command, "--http-addr", address], env=environ, cwd=ROOT, stdout=file, stderr=file
            )
        process.log = log
        self.syncs.append(process)
        return process

    def close(self):
        for process in self.syncs:
            process.kill()
            process.wait()

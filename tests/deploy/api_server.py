"""The API server of Kubernetes with its store, as far as Helm needs it: it keeps objects, and starts no pods."""

import http.client
import json
import os
import ssl
import subprocess

from tests.e2e.cluster import free_ports, wait_until
from tests.interop.installed import CLIENTS

HELM = CLIENTS / "helm" / "package" / "bin" / "helm"


class ApiServer:
    """Runs inside a with block."""

    def __init__(self, folder):
        self._folder = folder
        self.port, store, peer = free_ports(3)
        store, peer = f"http://127.0.0.1:{store}", f"http://127.0.0.1:{peer}"
        self._commands = (
            [
                CLIENTS / "etcd" / "package" / "bin" / "etcd",
                *(
                    "--data-dir",
                    folder / "etcd",
                    "--listen-client-urls",
                    store,
                    "--advertise-client-urls",
                    store,
                ),
                *("--listen-peer-urls", peer),
            ],
            [
                CLIENTS / "kubernetes" / "package" / "bin" / "kube-apiserver",
                *("--etcd-servers", store, "--bind-address", "127.0.0.1", "--secure-port", str(self.port)),
                *("--cert-dir", folder / "certificates", "--token-auth-file", folder / "tokens"),
                *("--service-account-issuer", "https://kubernetes.default.svc"),
                *(
                    "--service-account-key-file",
                    folder / "key",
                    "--service-account-signing-key-file",
                    folder / "key",
                ),
                *("--service-cluster-ip-range", "10.0.0.0/24"),
            ],
        )
        self._processes = []

    def __enter__(self):
        folder = self._folder
        (folder / "tokens").write_text("token,admin,admin,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", folder / "key", "2048"], check=True, capture_output=True)
        for command in self._commands:
            with (folder / f"{command[0].name}.log").open("wb") as log:
                self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=folder))
        try:
            wait_until("the API server is ready", lambda: self._request("GET", "/readyz") == b"ok", 180)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for process in reversed(self._processes):
            process.kill()
            process.wait()

    def _request(self, method, path, body=None):
        context = ssl._create_unverified_context()  # Its certificate is its own.
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=10, context=context)
        headers = {"Authorization": "Bearer token", "Content-Type": "application/merge-patch+json"}
        try:
            connection.request(method, path, body, headers)
            return connection.getresponse().read()
        except OSError:
            return b""
        finally:
            connection.close()

    def object(self, path):
        """One of the default namespace, such as secrets/NAME."""
        kind, _, _ = path.partition("/")
        group = {"statefulsets": "apis/apps/v1"}.get(kind, "api/v1")
        return json.loads(self._request("GET", f"/{group}/namespaces/default/{path}"))

    def report_ready(self, name, count):
        """Set the number of a StatefulSet's ready pods, as its controller would."""
        status = {"replicas": count, "readyReplicas": count}
        path = f"/apis/apps/v1/namespaces/default/statefulsets/{name}/status"
        patched = json.loads(self._request("PATCH", path, json.dumps({"status": status})))
        assert count == patched["status"]["readyReplicas"]

    def helm(self, *arguments, code=0):
        """Run Helm against it, and return its error output."""
        where = ("--kube-apiserver", f"https://127.0.0.1:{self.port}", "--kube-token", "token")
        environ = {"PATH": os.environ["PATH"], "HOME": str(self._folder)}
        command = [HELM, *arguments, *where, "--kube-insecure-skip-tls-verify"]
        done = subprocess.run(command, capture_output=True, text=True, env=environ, check=False)
        assert code == done.returncode, done.stderr
        return done.stderr

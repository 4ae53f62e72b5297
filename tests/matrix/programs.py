"""The rows of the matrix: how each program is started, and what proves that it works."""

import base64
import http.client
import json
import os
import re
import signal
import ssl
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

from tests.e2e.cluster import free_ports
from tests.interop.installed import ENVOY, ROOT
from tests.kubernetes.fake_api_server import FakeApiServer

TTL_S = 15  # of locks
RAFTREG = (sys.executable, "-m", "raftreg")
_SLEEP = ("--", "sleep", "3600")


class Program:
    """One process, which can be started again after it has ended."""

    needs = ()  # third-party programs
    can_fork = False
    watches = 1  # An outage causes at most one warning for each.
    warns_about = (
        ""  # is part of one warning in each outage; for a program with watches that other rows cover too
    )
    last_words = None  # matches its log if it has to end

    def __init__(self, row, deployment):
        self.row = row
        self.deployment = deployment
        self._process = None
        self._starts = 0

    def command(self):
        raise NotImplementedError

    def environment(self):
        return {}

    def challenge(self):
        """Give the program something to do, if the version that was just published does not."""

    def is_current(self):
        """Return whether the program has done its work since the last version was published."""
        return self.versions()[-1:] == [self.deployment.version]

    def versions(self):
        """Return the versions that it has shown since `forget`. 0 stands for a default or an empty result."""
        return []

    def is_healthy(self):
        """Return what `health()` says, or None for a command."""

    def start(self):
        self._starts += 1
        # A new name each time, so that the lock delay of its predecessor does not hold it up.
        self.name = re.sub(r"\W+", "-", f"{self.row} {self._starts}")
        self._stdout = _Lines(self.deployment.folder / f"{self.name}.out")
        self._stderr = _Lines(self.deployment.folder / f"{self.name}.log")
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
        environment |= self.deployment.environment() | self.environment()
        with self._stdout.path.open("ab") as stdout, self._stderr.path.open("ab") as stderr:
            self._process = subprocess.Popen(
                self.command(),
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                env=environment,
                process_group=0,
            )

    def signal(self, number):
        if not self.has_ended():
            os.killpg(self._process.pid, number)

    def stop(self):
        if self.has_ended():
            return
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(30)
        self.signal(signal.SIGKILL)
        self._process.wait()

    def has_ended(self):
        return self._process is None or self._process.poll() is not None

    @property
    def exit_code(self):
        return self._process.poll()

    def forget(self):
        """Disregard what it has printed so far."""
        self._stdout.forget()
        self._stderr.forget()

    def log(self):
        return self._stderr.recent()


class _Lines:
    """The complete lines of a file that is being written."""

    def __init__(self, path):
        self.path = path
        self._forgotten = 0

    def all(self):
        return self.path.read_text().split("\n")[:-1]

    def recent(self):
        return self.all()[self._forgotten :]

    def forget(self):
        self._forgotten = len(self.all())


class _Instance(Program):
    """Proves that it sends heartbeats, by resetting checks that the operator has set to warning."""

    def _checks(self):
        return self.deployment.get(f"/v1/health/checks/{self.name}")

    def challenge(self):
        for check in self._checks():
            self.deployment.call("PUT", f"/v1/agent/check/warn/{check['CheckID']}", accept=(200, 404))

    def is_current(self):
        return {"passing"} == {check["Status"] for check in self._checks()}


class _Holder(Program):
    """Proves that it holds its lock, with a session that was renewed after the last version was published."""

    last_words = "lock .* lost"

    def is_current(self):
        entries = self.deployment.get(f"/v1/kv/{self.name}/.lock")
        if not entries or "Session" not in entries[0]:
            return False
        left_without_renewal_s = TTL_S - (time.monotonic() - self.deployment.published_at)
        sessions = self.deployment.get(f"/v1/raftreg/sessions?id={entries[0]['Session']}")
        return any((session["Left"] or 0) > max(0, left_without_renewal_s) for session in sessions)


# --- The Python client


class Application(Program):
    """The function in application.py that is named like the row."""

    @property
    def can_fork(self):
        return not self.row.startswith("async")

    def command(self):
        script = Path(__file__).with_name("application.py")
        # Python 3.12 warns about every fork of a process with threads.
        python = (sys.executable, "-W", "ignore:This process:DeprecationWarning")
        return [*python, script, re.sub(r"\W+", "_", self.row), self.name]

    def environment(self):
        return {"TTL_S": str(TTL_S), "TRUST_DOMAIN": self.deployment.trust_domain}

    def reports(self, subject):
        return _values(self._stdout.recent(), subject)

    def versions(self):
        return self.reports("version")

    def is_healthy(self):
        return _values(self._stdout.all(), "healthy")[-1:] == [True]


def _values(lines, subject):
    return [report[subject] for report in map(json.loads, lines) if subject in report]


class EventsApplication(Application):
    last_words = "TooOld|Denied"


class IdentityApplication(Application):
    watches = 3  # the certificate, the roots and the intentions


class RegisteredApplication(_Instance, Application):
    pass


class LockApplication(_Holder, Application):
    watches = 2  # the session and the key


# --- Commands


class Run(_Instance):
    def command(self):
        return _run("--service", self.name)


def _run(*options):
    (port,) = free_ports(1)
    common = ("--address", "127.0.0.1", "--port", str(port), "--check", "none", "--drain", "0s")
    return [*RAFTREG, "run", *common, *options, *_SLEEP]


class RunMesh(Program):
    """Proves that Envoy has the newest root and intentions, by admitting the newest caller."""

    needs = ("envoy",)
    watches = 2  # the registration and the sidecar
    warns_about = "The sidecar"

    def command(self):
        (self._inbound,) = free_ports(1)
        return _run("--service", "db", "--id", "db", "--mesh", "--inbound", f"127.0.0.1:{self._inbound}")

    def environment(self):
        return {"PATH": f"{ENVOY.parent}{os.pathsep}{os.environ['PATH']}"}

    def challenge(self):
        leaf = self.deployment.get(f"/v1/agent/connect/ca/leaf/v{self.deployment.version:03}")
        file = self.deployment.folder / "caller.pem"
        file.write_text(leaf["PrivateKeyPEM"] + leaf["CertPEM"])
        self._caller = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._caller.check_hostname = False
        self._caller.load_verify_locations(cadata=_roots(self.deployment))
        self._caller.load_cert_chain(file)

    def is_current(self):
        connection = http.client.HTTPSConnection("127.0.0.1", self._inbound, timeout=5, context=self._caller)
        try:
            with closing(connection):
                connection.request("GET", "/")
                # A denied caller gets 403. An admitted one gets 503, because `sleep` does not listen.
                is_admitted = connection.getresponse().status == 503
        except (OSError, http.client.HTTPException):
            return False
        return is_admitted and bool(self.deployment.get("/v1/health/connect/db?passing"))

    def log(self):
        """Leave out Envoy's own lines."""
        return [line for line in super().log() if line.startswith(("raftreg:", "Traceback"))]


def _roots(deployment):
    return deployment.call("GET", "/v1/connect/ca/roots?pem=true").text


class Lock(_Holder):
    def command(self):
        return [*RAFTREG, "lock", self.name, "--ttl", f"{TTL_S}s", *_SLEEP]


class Watch(Program):
    def command(self):
        return [*RAFTREG, "watch", "prefix", "app/"]

    def versions(self):
        results = map(json.loads, self._stdout.recent())
        return [int(base64.b64decode(entries[0]["Value"])) if entries else 0 for entries in results]


class Events(Program):
    watches = 3  # A change of permissions causes a reset at its start and at its end.

    def _newest_index(self):
        return self.deployment.get("/v1/kv/app/version")[0]["ModifyIndex"]

    def command(self):
        return [*RAFTREG, "events", "--json", "--under", "app/", "--since", str(self._newest_index() - 1)]

    def is_current(self):
        return self._newest_index() in _values(self._stdout.recent(), "Index")


class MeshCerts(Program):
    def command(self):
        return [*RAFTREG, "mesh", "certs", "db", "--dir", self.deployment.folder / self.name]

    def is_current(self):
        file = self.deployment.folder / self.name / "ca.pem"
        return file.exists() and file.read_text() == _roots(self.deployment)


class KubernetesSync(Program):
    """The version is in the address of an instance that the sync imports, and of a pod that it registers."""

    watches = 5  # its lock's session and key, its check, its catalog node and the imported service

    def __init__(self, row, deployment):
        super().__init__(row, deployment)
        self._api = deployment.stack.enter_context(FakeApiServer())
        self._api.service("machine", "import")
        self._api.service("pod", "register")

    def command(self):
        return [*RAFTREG, "kubernetes", "sync", "--cluster", "prod"]

    def environment(self):
        return {"KUBECONFIG": self._api.kubeconfig(self.deployment.folder)}

    def challenge(self):
        self._api.pods("pod", {self.deployment.versioned_address: True})

    def versions(self):
        return [int(address.rpartition(".")[2]) for address in self._api.imported("machine")] or [0]

    def is_current(self):
        # After a restart, both sides still show the work of the previous process.
        if not any("in sync" in line for line in self._stderr.all()):
            return False
        addresses = [pod["ServiceAddress"] for pod in self.deployment.get("/v1/catalog/service/pod")]
        return [self.deployment.versioned_address] == addresses and super().is_current()


_KINDS = {
    "events": EventsApplication,
    "identity": IdentityApplication,
    "registered": RegisteredApplication,
    "ready": RegisteredApplication,
    "lock": LockApplication,
    "leader": LockApplication,
    "raftreg run": Run,
    "raftreg run --mesh": RunMesh,
    "raftreg lock": Lock,
    "raftreg watch": Watch,
    "raftreg events": Events,
    "raftreg mesh certs": MeshCerts,
    "raftreg kubernetes sync": KubernetesSync,
}


def kind_of(row):
    return _KINDS.get(row.removeprefix("async "), Application)

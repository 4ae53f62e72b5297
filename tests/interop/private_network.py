"""A private network of several hosts, made of Linux namespaces. It has no route to anything else."""

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster import wait_until
from tests.interop.installed import ROOT

_INSIDE = "IN_PRIVATE_NETWORK"
# The PID namespace ends all processes of a test with it.
_UNSHARE = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]


@functools.cache
def _is_possible():
    probe = [*_UNSHARE, "sh", "-c", "ip link add name br0 type bridge && ip link add type veth"]
    return (
        bool(shutil.which("unshare"))
        and subprocess.run(probe, capture_output=True, check=False).returncode == 0
    )


def isolated(test):
    """Run the test in a pytest process of its own, in new namespaces, and mark it as slow. It must take `tmp_path`."""
    if os.environ.get(_INSIDE):
        return test

    @functools.wraps(test)
    def outside(**fixtures):
        node_id = os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0]
        # The processes of the test are left to the end of the PID namespace.
        options = ["-q", "-pno:cacheprovider", "-pno:unraisableexception", "-Wignore::ResourceWarning"]
        command = [
            *_UNSHARE,
            sys.executable,
            "-m",
            "pytest",
            *options,
            f"--basetemp={fixtures['tmp_path']}/in",
            node_id,
        ]
        environ = os.environ | {_INSIDE: "1"}
        done = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, check=False)
        assert (0, True) == (done.returncode, "1 passed" in done.stdout), done.stdout + done.stderr

    needs_namespaces = pytest.mark.skipif(not _is_possible(), reason="network namespaces are not available")
    return pytest.mark.slow_client(needs_namespaces(outside))


def _shell(script, *prefix):
    subprocess.run([*prefix, "sh", "-ec", script], check=True)


class PrivateNetwork:
    """The subnet 10.0.0.0/24, for an `isolated` test. The test's own process has the addresses that end in 1 to 3."""

    def __init__(self, folder: Path):
        assert os.environ.get(_INSIDE), "this changes the network and /etc/hosts: mark the test as isolated"
        self._names = folder / "hosts"
        self._names.write_text("127.0.0.1 localhost\n")
        subprocess.run(["mount", "--bind", self._names, "/etc/hosts"], check=True)
        _shell(
            "ip link set lo up; ip link add name br0 address 02:00:00:00:00:01 type bridge; ip link set br0 up"
        )
        _shell("for last in 1 2 3; do ip address add 10.0.0.$last/24 dev br0; done")

    def add_host(self, name, address):
        """Add a host whose name resolves everywhere. Return the prefix that runs a command on it."""
        holder = subprocess.Popen(["unshare", "--net", "--uts", "sleep", "infinity"])
        program = Path(f"/proc/{holder.pid}/comm")
        wait_until(f"{name} has its namespaces", lambda: program.read_text() == "sleep\n")
        enter = ["nsenter", f"--target={holder.pid}", "--net", "--uts"]
        _shell(f"ip link add name {name} up master br0 type veth peer name eth0 netns {holder.pid}")
        _shell(
            f"hostname {name}; ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up",
            *enter,
        )
        with self._names.open("a") as names:
            names.write(f"{address} {name}\n")
        return enter

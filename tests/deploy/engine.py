"""Docker in its own network namespace, so that it needs no host ports.

It pulls nothing: `tests/interop/install.sh images` creates the base images.
"""

import ctypes
import os
import resource
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.e2e.cluster import wait_until
from tests.interop.installed import CLIENTS, ROOT

_OFFLINE = ("--change=ENV PIP_NO_INDEX=1", "--change=ENV PIP_FIND_LINKS=/wheels")  # the base has them
_NEW_NETWORK = 0x40000000  # CLONE_NEWNET
_PROGRAMS = ("docker", "dockerd", "docker-compose", "iptables")


def needs_engine():
    """Skip the tests where Docker cannot be started, and say what is missing."""
    missing = [program for program in _PROGRAMS if shutil.which(program) is None]
    if os.geteuid():
        missing.append("root")
    if not (CLIENTS / "images" / "installed").exists():
        missing.append("the base image (tests/interop/install.sh images)")
    return pytest.mark.skipif(bool(missing), reason=f"missing: {', '.join(missing)}")


class Engine:
    """A context manager. Inside it, this thread is in the network of the containers."""

    def __enter__(self):
        self._home = Path(tempfile.mkdtemp(prefix="raftreg-"))
        self._environ = os.environ | {"DOCKER_HOST": f"unix://{self._home}/socket", "DOCKER_BUILDKIT": "0"}
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._network = os.open("/proc/self/ns/net", os.O_RDONLY)
        assert 0 == self._libc.unshare(_NEW_NETWORK), os.strerror(ctypes.get_errno())
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        # In memory, images are built and deleted in half the time.
        subprocess.run(["mount", "-t", "tmpfs", "raftreg-tests", self._home], check=True)
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        options = {
            "data-root": self._home / "data",
            "exec-root": self._home / "run",
            "pidfile": self._home / "pid",
            "host": self._environ["DOCKER_HOST"],
            "default-ulimit": f"nofile={files}:{files}",
        }
        with (self._home / "log").open("wb") as log:
            command = ["dockerd", *(f"--{name}={value}" for name, value in options.items())]
            self._daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            wait_until("Docker answers", lambda: (self._home / "socket").exists() and self.docker("version"))
            self.docker("import", *_OFFLINE, CLIENTS / "images" / "base.tar", "python:3.11-slim")
        except BaseException:
            print((self._home / "log").read_text()[-2000:])
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self._daemon.terminate()
        self._daemon.wait(60)
        assert 0 == self._libc.setns(self._network, _NEW_NETWORK), os.strerror(ctypes.get_errno())
        os.close(self._network)
        subprocess.run(["umount", self._home], check=True)
        self._home.rmdir()

    def docker(self, *arguments):
        """What a command of Docker prints. AssertionError, with its errors, if it fails."""
        return self._run("docker", *arguments)

    def start(self, *arguments):
        """Start a command of Docker, and do not wait for its end."""
        return subprocess.Popen(["docker", *arguments], env=self._environ, stdout=subprocess.DEVNULL)

    def compose(self, *arguments):
        """The same for Compose, with the file of the project."""
        return self._run("docker-compose", "--file", ROOT / "cluster" / "compose.yml", *arguments)

    def _run(self, *command):
        done = subprocess.run(
            command, env=self._environ, capture_output=True, text=True, cwd=ROOT, check=False
        )
        assert 0 == done.returncode, done.stdout[-2000:] + done.stderr[-2000:]
        return done.stdout.strip()

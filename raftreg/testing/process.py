"""Runs a node as a child process, and finds free ports for it."""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftreg.checkers.randomness import Stream
from raftreg.errors import RaftregError
from raftreg.formats.addresses import Address

try:
    import resource
except ImportError:  # pragma: no cover - not a Unix
    resource = None  # type: ignore[assignment]

STOP_TIMEOUT_S = 20.0
HAS_QUOTA = hasattr(resource, "prlimit")
# Below the kernel's ephemeral port range, so that a node can bind its ports again after a restart.
PORTS = range(20_000, 30_000)


class CannotAct(RaftregError):
    """An action on a node failed or is not supported."""


def launch(
    arguments: Sequence[str],
    log: Path,
    environ: Mapping[str, str],
    module: str = "raftreg",
    *,
    detach: bool = True,
) -> "subprocess.Popen[bytes]":
    """Start `MODULE agent`. With `detach`, Ctrl-C reaches only the parent, which then stops its nodes."""
    command = [sys.executable, "-m", module, "agent", *arguments]
    environ = {"PYTHONPATH": os.pathsep.join(path for path in sys.path if path), **environ}
    with log.open("ab") as file:
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environ, start_new_session=detach
        )


def as_flags(**settings: str) -> list[str]:
    return [word for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", value)]


class Process:
    """One node and its process."""

    def __init__(self, name: str, folder: Path, arguments: list[str], http: Address) -> None:
        self.name = name
        self.data = folder / name
        self.http = http
        self.log = folder / f"{name}.log"
        self._arguments = ["--node", name, "--data-dir", str(self.data), "--http", str(http), *arguments]
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        return None if self._process is None else self._process.pid

    def start(self) -> None:
        """Start the process unless it is running. Does not wait until the node is ready."""
        if self._process is None:
            environ = {key: text for key, text in os.environ.items() if not key.startswith("RAFTREG_")}
            environ.pop("PYTHONPATH", None)  # `sys.path` includes it
            self._process = launch(self._arguments, self.log, environ)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is running."""
        if self._process is not None:
            self._process.send_signal(number)

    async def wait(self) -> None:
        """Wait for the process to exit after a signal. On a timeout, kill it and raise CannotAct."""
        if self._process is None:
            return
        process = self._process
        self._process = None
        try:
            await asyncio.to_thread(process.wait, STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise CannotAct(f"{self.name} did not exit within {STOP_TIMEOUT_S:g} s of SIGTERM") from None
        finally:
            # Also on Ctrl-C, or the process could write to a directory that is being removed.
            process.kill()
            process.wait()

    def end(self) -> None:
        """Kill the process and wait for it."""
        if self._process is not None:
            process = self._process
            self._process = None
            process.kill()
            process.wait()

    def death(self) -> str:
        """Describe an unexpected exit, or return "". Each exit is reported once."""
        if self._process is None or self._process.poll() is None:
            return ""
        code = self._process.returncode
        self._process = None
        return f"{self.name} exited unexpectedly with code {code}: {self.last_line()}"

    def last_line(self) -> str:
        """Return the last line of the node's log."""
        lines = self.log.read_text("utf-8", "replace").strip().splitlines() if self.log.exists() else []
        return lines[-1] if lines else "no log"

    def lose(self) -> None:
        """Kill the process, and delete its data."""
        self.end()
        shutil.rmtree(self.data, ignore_errors=True)

    def limit_files(self, *, is_full: bool) -> None:
        """Simulate a full disk by limiting file sizes to that of the largest file, or lift the limit."""
        if self._process is None or resource is None:
            return
        sizes = [path.stat().st_size for path in self.data.rglob("*") if path.is_file()]
        _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        soft = max([*sizes, 4096]) if is_full else hard
        resource.prlimit(self._process.pid, resource.RLIMIT_FSIZE, (soft, hard))


def local_nodes(folder: Path, ports: Mapping[str, tuple[int, int]], *flags: str) -> dict[str, Process]:
    """Return the unstarted nodes of one cluster. `ports` has the HTTP and the Raft port of each, by name."""
    peers = ",".join(f"{name}=127.0.0.1:{raft}" for name, (_, raft) in ports.items())
    shared = [*as_flags(peers=peers, dns="off"), *flags]
    return {
        name: Process(name, folder, ["--raft", f"127.0.0.1:{raft}", *shared], Address("127.0.0.1", http))
        for name, (http, raft) in ports.items()
    }


def free_ports(count: int, chance: Stream, among: Sequence[int] = PORTS) -> list[int]:
    """Return ports on 127.0.0.1 that are currently free for both TCP and UDP."""
    found: list[int] = []
    for port in chance.sample(among, len(among)):
        if len(found) == count:
            break
        kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
        if not _is_listening(port) and all(_can_bind(port, kind) for kind in kinds):
            found.append(port)
    return found


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _can_bind(port: int, kind: socket.SocketKind) -> bool:
    with socket.socket(type=kind) as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True

"""An existing cluster as a target, and the fault drivers that act on its nodes.

A driver (`way`) is a table of commands, in which `{}` stands for the node's pid, unit, container or pod. Each command
must have taken effect when it exits.
"""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from raftreg.formats.addresses import Address
from raftreg.testing.process import CannotAct
from raftreg.verify.proxies import Pair
from raftreg.verify.target import CUT, KILL, PAUSE, STOP

COMMAND_TIMEOUT_S = 60.0
NOT_POSSIBLE = 3  # exit code of a script for an action that it does not support

COMMANDS: dict[str, dict[str, tuple[str, ...]]] = {
    # Nothing would start a killed process again, so pids are only paused.
    "pids": {"pause": ("kill", "-STOP", "{}"), "resume": ("kill", "-CONT", "{}")},
    "systemd": {
        "kill": ("systemctl", "kill", "--signal=SIGKILL", "{}"),
        "stop": ("systemctl", "stop", "{}"),
        "start": ("systemctl", "start", "{}"),
        "pause": ("systemctl", "kill", "--signal=SIGSTOP", "{}"),
        "resume": ("systemctl", "kill", "--signal=SIGCONT", "{}"),
    },
    "docker": {
        "kill": ("docker", "kill", "{}"),
        "stop": ("docker", "stop", "{}"),
        "start": ("docker", "start", "{}"),
        "pause": ("docker", "pause", "{}"),
        "resume": ("docker", "unpause", "{}"),
    },
    # The pod's controller restarts it.
    "kubectl": {
        "kill": ("kubectl", "delete", "pod", "{}", "--grace-period=0", "--force"),
        "stop": ("kubectl", "delete", "pod", "{}"),
        "start": (),
    },
}


@dataclass(slots=True)
class Remote:
    """A `VerifyTarget` for an existing cluster.

    `way` is the fault driver, and `names` maps each node to its pid, unit, container or pod. `script` overrides both.
    """

    urls: Mapping[str, Address]
    way: str = ""
    names: Mapping[str, str] = field(default_factory=dict)
    script: Path | None = None

    @property
    def nodes(self) -> Mapping[str, Address]:
        return self.urls

    @property
    def abilities(self) -> frozenset[str]:
        """The actions of the fault driver. A script may still report some as unsupported when called."""
        if self.script is not None:
            return frozenset({KILL, STOP, PAUSE, CUT})
        return frozenset(COMMANDS.get(self.way, {})) & {KILL, STOP, PAUSE}

    async def open(self) -> None:
        """Do nothing: the cluster is already running."""

    async def act(self, action: str, node: str) -> None:
        if self.script is not None:
            await _run((str(self.script), action, node))
            return
        command = COMMANDS.get(self.way, {}).get(action)
        if command is None or node not in self.names:
            raise CannotAct(f"the fault driver cannot {action} {node}")
        if command:
            await _run(tuple(self.names[node] if word == "{}" else word for word in command))

    async def cut(self, pairs: Iterable[Pair], *, silently: bool) -> None:
        """Call the script for each pair. The script decides whether connections stay open."""
        for source, destination in pairs:
            await _run((str(self.script), "cut", source, destination))

    async def slow(self, pairs: Iterable[Pair], delay_s: float) -> None:
        raise CannotAct("no fault driver can delay the links of an existing cluster")

    async def heal(self) -> None:
        if self.script is not None:
            await _run((str(self.script), "heal"))

    def deaths(self) -> list[str]:
        """Return no crashes: the verifier cannot see the processes."""
        return []

    async def close(self) -> None:
        """Do nothing, because the verifier started nothing."""


async def _run(command: tuple[str, ...]) -> None:
    """Run a command. If it fails, raises CannotAct with the last line of its standard error."""
    command_line = " ".join(command)
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
        )
    except OSError as error:
        raise CannotAct(f"{command_line}: {error.strerror}") from None
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            _, stderr = await process.communicate()
    except (TimeoutError, asyncio.CancelledError) as error:
        process.kill()
        await process.wait()
        if isinstance(error, asyncio.CancelledError):
            raise
        raise CannotAct(f"{command_line}: not done within {COMMAND_TIMEOUT_S:g} s") from None
    if process.returncode == NOT_POSSIBLE:
        raise CannotAct(f"{command_line}: not supported")
    if process.returncode:
        lines = stderr.decode("utf-8", "replace").strip().splitlines()
        raise CannotAct(f"{command_line}: exit code {process.returncode}{': ' + lines[-1] if lines else ''}")

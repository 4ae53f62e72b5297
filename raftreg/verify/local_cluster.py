"""A temporary cluster on this machine: one process per node, connected through proxies."""

import base64
import shutil
import signal
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from raftreg.checkers.randomness import Stream
from raftreg.clock import SystemClock
from raftreg.formats.addresses import Address
from raftreg.testing.process import HAS_QUOTA, CannotAct, Process, free_ports
from raftreg.verify.membership import TRY_S, MembersClient, admit, expel
from raftreg.verify.proxies import FaultProxies, Pair
from raftreg.verify.target import CUT, FILL, KILL, MEMBERS, PAUSE, SLOW, STOP

START_TIMEOUT_S = 60.0
FREQUENT_SNAPSHOTS = ("--snapshot-entries", "2000")  # so that snapshots happen in a short run
SPARE = "spare"  # Sorts last: the node with the greater name dials, so its connections use the proxies.


class LocalCluster:
    """A `VerifyTarget` that this process starts and deletes afterwards."""

    def __init__(
        self,
        count: int,
        chance: Stream,
        data: Path | None = None,
        *,
        keep: bool = False,
        flags: Sequence[str] = FREQUENT_SNAPSHOTS,
        proxied: bool = True,
    ) -> None:
        """Prepare the cluster; `open` starts it. `data` is the parent directory for the nodes' data.

        `flags` are passed to every node. Without `proxied`, nodes connect directly and network faults have no effect.
        """
        self._keep = keep
        self._flags = flags
        self._proxied = proxied
        self._folder = Path(tempfile.mkdtemp(prefix="raftreg-verify-", dir=data))
        self._proxies: FaultProxies | None = None
        self._names = [f"n{number}" for number in range(1, count + 1)]
        self._ports = free_ports(3 * (count + 1), chance)
        self._processes: dict[str, Process] = {}
        self._members = MembersClient(self.nodes)

    @property
    def nodes(self) -> Mapping[str, Address]:
        return {
            name: Address("127.0.0.1", port) for name, port in zip(self._names, self._ports, strict=False)
        }

    @property
    def abilities(self) -> frozenset[str]:
        """The kinds of fault that can be injected: all of them, but a full disk only with `prlimit`."""
        return frozenset({KILL, STOP, PAUSE, CUT, SLOW, MEMBERS} | ({FILL} if HAS_QUOTA else set()))

    @property
    def folder(self) -> Path:
        """The directory with data and logs."""
        return self._folder

    async def open(self) -> None:
        self._proxies = transport = FaultProxies()
        transport.__enter__()
        all_names = [*self._names, SPARE]
        https, rafts, dnss = (
            self._ports[first : first + len(all_names)]
            for first in range(0, 3 * len(all_names), len(all_names))
        )
        raft = dict(zip(all_names, rafts, strict=True))
        key = self._folder / "cluster.key"  # encrypt traffic, as in production
        key.touch(mode=0o600)
        key.write_text(base64.b64encode(SystemClock().token(32)).decode("ascii"), encoding="ascii")
        for name, http, dns in zip(all_names, https, dnss, strict=True):
            # The spare node lists the others as peers, but they do not list it.
            reached = {
                other: transport.lead(name, other, port) if self._proxied and other != name else port
                for other, port in raft.items()
                if other in (name, *self._names)
            }
            peers = ",".join(f"{other}=127.0.0.1:{port}" for other, port in reached.items())
            arguments = ["--raft", f"127.0.0.1:{raft[name]}", "--dns", f"127.0.0.1:{dns}", "--peers", peers]
            arguments += [*self._flags, "--log-level", "warning"]
            arguments += ["--cluster-key-file", str(key)]
            self._processes[name] = Process(name, self._folder, arguments, Address("127.0.0.1", http))
        for name in self._names:
            self._processes[name].start()

    def pid_of(self, node: str) -> int | None:
        return self._processes[node].pid

    async def act(self, action: str, node: str) -> None:
        process = self._processes[node]
        match action:
            case "kill":
                process.signal(signal.SIGKILL)
                await process.wait()
            case "stop":
                process.signal(signal.SIGTERM)
                await process.wait()
            case "start":
                process.start()
            case "pause":
                process.signal(signal.SIGSTOP)
            case "resume":
                process.signal(signal.SIGCONT)
            case "fill" | "room":
                process.limit_files(is_full=action == "fill")
            case "wipe":
                process.lose()
            case "add" | "remove" | "replace":
                await self._change(action, process)
            case "mend":
                await self._restore_members()
            case _:
                raise CannotAct(f"cannot {action} {node}: unknown action")

    async def _change(self, action: str, process: Process) -> None:
        """Add the spare node, remove a member, or both. Skips a change that the cluster cannot make now."""
        if action != "remove":
            self._processes[SPARE].start()
            if not await self._members.reach(admit(SPARE), TRY_S):
                return
        if action != "add" and await self._members.reach(expel(process.name), TRY_S):
            process.lose()

    async def _restore_members(self) -> None:
        """Restore the original nodes as the voters, and restart the spare node with an empty data directory."""
        await self._members.mend(self._names)
        spare = self._processes[SPARE]
        if spare.data.exists():
            spare.lose()
            spare.start()

    async def cut(self, pairs: Iterable[Pair], *, silently: bool) -> None:
        if self._proxies is not None:
            (self._proxies.hold if silently else self._proxies.close)(pairs)

    async def slow(self, pairs: Iterable[Pair], delay_s: float) -> None:
        if self._proxies is not None:
            self._proxies.slow(pairs, delay_s)

    async def heal(self) -> None:
        if self._proxies is not None:
            self._proxies.heal()

    def deaths(self) -> list[str]:
        return [text for process in self._processes.values() if (text := process.death())]

    async def close(self) -> None:
        """Kill all processes and remove their files."""
        for process in self._processes.values():
            process.end()
        self._processes.clear()
        if self._proxies is not None:
            self._proxies.__exit__(None, None, None)
            self._proxies = None
        if not self._keep:
            shutil.rmtree(self._folder, ignore_errors=True)

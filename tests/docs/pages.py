"""Extracts and runs the manual's code blocks. CONTRIBUTING.md lists the comments that control them."""

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.failures import SetupFailed, exit_failure

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    path.relative_to(ROOT).as_posix() for pattern in ("*.md", "docs/**/*.md") for path in ROOT.glob(pattern)
)
TRANSLATIONS = [page for page in PAGES if page.startswith("docs/zh/")]
_BLOCK = re.compile(
    r"(?:^<!-- test: (?P<how>[^>\n]*?)-->\n)?^```(?P<language>\w+)\n(?P<code>.*?)^```$"
    r"|^<!-- test: (?P<hidden_how>run|background)\n(?P<hidden>.*?)^-->$",
    re.DOTALL | re.MULTILINE,
)
_PORTS = re.compile(r"\b(8500|8501|8502|8300|8600|5000|5001|5002|5003|9001|9901|50051)\b")
_IGNORED = shutil.ignore_patterns(".*", "__pycache__", "data", "bench-results", "build", "*.egg-info")
_PATIENCE_S = 20.0
_COMMAND_TIMEOUT_S = 300.0
_SYSTEM = "/usr/local/bin:/usr/bin:/bin:/usr/sbin"


@dataclass(frozen=True)
class Block:
    """Code of a page. `how` is the text of its `test:` comment, such as "background", or "" without one."""

    language: str
    code: str
    how: str


def blocks(page: str) -> Iterator[Block]:
    """All blocks of a page, those for tests alone included."""
    for found in _BLOCK.finditer((ROOT / page).read_text(encoding="utf-8")):
        if found["hidden"] is not None:
            yield Block("sh", found["hidden"], found["hidden_how"].removeprefix("run").strip())
        else:
            yield Block(found["language"], found["code"], (found["how"] or "").strip())


class Reader:
    """Does what a page says in a copy of the project, on ports and addresses of its own.

    Ports of the manual become free ones, hosts below 10.0.0.0 addresses of loopback, and /var/lib a directory here.
    Where dig is not installed, its lines are left out. A command that fails while something runs in the background is
    tried again, as a person would.
    """

    def __init__(self, home: Path, *programs: Path) -> None:
        """`programs` are folders of programs that the page needs beside those of the project."""
        self.home = home / "raftreg"
        shutil.copytree(ROOT, self.home, ignore=_IGNORED)
        self._ports: dict[str, str] = {}
        self._running: list[subprocess.Popen[bytes]] = []
        self._last_output = ""
        http, raft, dns = (f"127.0.0.1:{self.port(port)}" for port in ("8500", "8300", "8600"))
        folders = *programs, self.home / "venv" / "bin", Path(sys.executable).parent, _SYSTEM
        self._environment = {
            "PATH": ":".join(map(str, folders)),
            "HOME": str(home),
            "PIP_CACHE_DIR": os.environ.get("PIP_CACHE_DIR", str(Path.home() / ".cache/pip")),
            "RAFTREG_HTTP_ADDR": http,
            "CONSUL_HTTP_ADDR": http,
            "RAFTREG_HTTP": http,
            "RAFTREG_RAFT": raft,
            "RAFTREG_DNS": dns,
        }

    def check(self, block: Block) -> None:
        """Do what the block says; AssertionError if it does not work."""
        if block.how == "background" and "cluster/up.sh" in block.code:
            self._start_cluster(block.code)
            return
        code = self._here(block.code)
        if block.how.startswith("save "):
            (self.home / block.how.removeprefix("save ")).write_text(code, encoding="utf-8")
        elif block.how == "output":
            assert _matches(code.strip(), self._last_output), f"expected:\n{code}got:\n{self._last_output}"
        elif block.how.endswith("background"):
            self._start(code)
        elif block.language == "sh":
            self._run(code)
        elif block.language == "python":
            self._run(f"python - <<'PROGRAM'\n{code}PROGRAM\n")
        elif block.language == "console":
            for command, expected in _commands(code):
                self._run(command, expected)

    def close(self) -> None:
        """End what runs in the background."""
        for process in self._running:
            process.send_signal(signal.SIGTERM)
        try:
            for process in self._running:
                process.wait(20)
        finally:
            # A process that is left over would fail an unrelated test with a ResourceWarning.
            for process in self._running:
                process.kill()
                process.wait()

    def port(self, port: str) -> str:
        """The free port that stands for one of the manual."""
        if port not in self._ports:
            with socket.socket() as listener:
                listener.bind(("127.0.0.1", 0))
                self._ports[port] = str(listener.getsockname()[1])
        return self._ports[port]

    def _here(self, code: str) -> str:
        code = _PORTS.sub(lambda found: self.port(found[1]), code)
        if shutil.which("dig") is None:
            code = re.sub(r"^.*\bdig @.*\n", "", code, flags=re.MULTILINE)
        code = code.replace("10.0.0.", "127.0.0.").replace("/var/lib/", f"{self.home}/var-")
        return re.sub(
            r"(cluster/up\.sh.*?)(?: --base-port \d+)?$",
            rf"\1 --base-port {_cluster_base()}",
            code,
            flags=re.M,
        )

    def _start_cluster(self, code: str) -> None:
        """Start cluster/up.sh, wait until it is ready, and give later commands its addresses."""
        base = _cluster_base()
        self._ports |= {str(8500 + node): str(base + node) for node in range(3)}
        self._ports["8600"] = str(base + 200)
        # A reader exports this in each terminal.
        self._environment["RAFTREG_HTTP_ADDR"] = ",".join(f"127.0.0.1:{base + node}" for node in range(3))
        log = self.home.parent / "up.log"
        log.write_text("", "utf-8")
        self._start(f"{code.strip()} --base-port {base} >>{shlex.quote(str(log))}")
        script = self._running[-1]
        deadline = time.monotonic() + _COMMAND_TIMEOUT_S
        while "what to try next" not in (output := log.read_text("utf-8")):
            assert script.poll() is None, f"cluster/up.sh has exited:\n{output}"
            assert time.monotonic() < deadline, f"cluster/up.sh is not ready:\n{output}"
            time.sleep(0.1)

    def _start(self, code: str) -> None:
        """`exec`, so that the signal at the end reaches the program itself. `env` accepts variables before it."""
        process = subprocess.Popen(
            ["bash", "-c", f"exec env {code}"],
            cwd=self.home,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        self._running.append(process)

    def _run(self, code: str, expected: str | None = None) -> None:
        end = time.monotonic() + (_PATIENCE_S if self._running else 0.0)
        while True:
            done = subprocess.run(
                ["bash", "-ec", code],
                cwd=self.home,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=_COMMAND_TIMEOUT_S,
                check=False,
            )
            fits = expected is None or _matches(expected, done.stdout)
            if done.returncode == 0 and fits:
                self._last_output = done.stdout
                return
            if time.monotonic() >= end:
                message = f"{code}\nexit code {done.returncode}\n{done.stdout}{done.stderr}"
                raise exit_failure(message, done.stderr.strip().rpartition("\n")[2])
            time.sleep(0.2)


def _commands(code: str) -> Iterator[tuple[str, str]]:
    """Each command of a console with what it prints. A backslash continues a command on the next line."""
    for part in re.split(r"^\$ ", code, flags=re.MULTILINE)[1:]:
        command, output = re.split(r"(?<!\\)\n", part, maxsplit=1)
        yield command, output.strip()


def _matches(expected: str, output: str) -> bool:
    """In `expected`, `...` matches any text and spaces match any number of spaces."""
    words = (re.escape(part) for part in expected.split("..."))
    pattern = re.sub(r"(\\ )+", r" +", ".*?".join(words))
    return re.fullmatch(pattern, output.strip(), re.DOTALL) is not None


def _cluster_base() -> int:
    """The base port for cluster/up.sh, in a range that only this pytest worker uses.

    The script binds its ports long after they are chosen, so a test that runs in parallel would also find them free.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    # A cluster needs five ports at its base, and at 100 and 200 above it. So 20 workers fit in each block of 300.
    block, place = divmod(worker, 20)
    return free_base(10100 + 300 * block + 5 * place)


def free_base(first: int) -> int:
    """A port that is free, with the 300 above it likely to be."""
    for base in range(first, 30000, 300):
        with socket.socket() as listener:
            try:
                listener.bind(("127.0.0.1", base))
            except OSError:
                continue
            return base
    raise SetupFailed("no free ports")

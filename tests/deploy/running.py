"""`raftreg run` as a process, with the service of the tests as COMMAND."""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.e2e.cluster import free_ports
from tests.processes import children

SERVICE = (sys.executable, str(Path(__file__).with_name("service.py")))


class Running:
    """Starts it. As a context manager it ends it too; what it printed is in `log`."""

    def __init__(
        self, folder, nodes, *flags, command=SERVICE, before=(), name="web", listens=True, **environ
    ):
        """`nodes` are addresses of the registry. `before` is a program that starts it."""
        folder.mkdir(exist_ok=True)
        self.name, self.port = name, free_ports(1)[0]
        self.log, self._listen = folder / "log", folder / "listen"
        self.id = f"{name}-{self.port}"
        if listens:
            self.listen()
        own = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": os.pathsep.join(sys.path),
            "RAFTREG_HTTP_ADDR": ",".join(nodes),
            "NODES": ",".join(nodes),
            "LISTEN": str(self._listen),
            "SERVICE_NAME": name,
            "SERVICE_PORT": str(self.port),
            "SERVICE_ID": self.id,
        }
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [*before, sys.executable, "-m", "raftreg", "run", *flags, "--", *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,  # as under a shell with job control
                env={key: value for key, value in (own | environ).items() if value is not None},
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for pid in (*self.children(), self.process.pid):
            if self.process.poll() is None:
                os.kill(pid, 9)
        self.process.wait()

    def listen(self):
        """Let the service take connections."""
        self._listen.touch()

    def children(self):
        return children(self.process.pid)

    def said(self):
        """The lines of raftreg."""
        return [line for line in self.log.read_text().splitlines() if line.startswith("raftreg: ")]

    def environ(self):
        """What the service found in its environment; None before it runs."""
        lines = [line for line in self.log.read_text().splitlines() if line.startswith("{")]
        return json.loads(lines[0]) if lines else None

"""The health check of the image, run against real nodes outside a container."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster import free_ports, wait_until
from tests.interop.installed import ROOT

RAFTREG = Path(sys.executable).with_name("raftreg")


@pytest.mark.parametrize("mode", ["http", "https", "mutual TLS"])
def test_a_node_is_healthy_while_it_responds(tmp_path: Path, mode: str) -> None:
    """Also with RAFTREG_HTTP=off, and if the check lacks the client certificate that the node requires."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    env = os.environ | {"RAFTREG_HTTP": address, "RAFTREG_DNS": "off"}
    if mode != "http":
        for words in ("tls ca create", "tls cert create --server"):
            subprocess.run([RAFTREG, *words.split()], cwd=tmp_path, check=True, capture_output=True)
        env |= {
            "RAFTREG_HTTP": "off",
            "RAFTREG_HTTPS": address,
            "RAFTREG_TLS_CERT_FILE": "dc1-server-raftreg-0.pem",
            "RAFTREG_TLS_KEY_FILE": "dc1-server-raftreg-0-key.pem",
        }
    if mode == "mutual TLS":
        env["RAFTREG_TLS_CLIENT_CA_FILE"] = "raftreg-agent-ca.pem"
    with subprocess.Popen([RAFTREG, "dev"], cwd=tmp_path, env=env) as node:

        def is_healthy() -> bool:
            command = [str(ROOT / "cluster" / "healthy.sh"), str(node.pid)]
            return 0 == subprocess.run(command, env=env, capture_output=True, check=False).returncode

        try:
            wait_until("the command line", lambda: b"dev" in Path(f"/proc/{node.pid}/cmdline").read_bytes())
            wait_until("it is healthy", is_healthy)
            assert node.poll() is None
            if mode == "https":
                node.send_signal(signal.SIGSTOP)
                assert not is_healthy()
        finally:
            node.kill()

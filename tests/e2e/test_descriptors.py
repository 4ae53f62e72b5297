"""A node whose clients want more file descriptors than it has."""

import os
import resource
import socket
import subprocess
from contextlib import ExitStack

from tests.docs.pages import blocks
from tests.e2e.cluster import Cluster, wait_until

OPEN_FILES = 128
WATCH = "/v1/kv/a?index=999999&wait="


def test_probes_go_on_and_the_documented_procedure_ends_the_shortage(tmp_path):
    with Cluster(tmp_path, 1, http_max_conns_per_client="off") as cluster, ExitStack() as stack:
        cluster.start()
        node = cluster["n1"]
        _, hard = resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (OPEN_FILES, hard))
        for _ in range(2 * OPEN_FILES):
            watcher = stack.enter_context(socket.create_connection(("127.0.0.1", node.http)))
            watcher.sendall(f"GET {WATCH}5m HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        assert 503 == node.get(f"{WATCH}1ms").status
        assert "client connections" in node.get("/v1/raftreg/doctor?findings").text

        target = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        check = b'{"Name": "web", "TCP": "127.0.0.1:%d", "Interval": "1s"}' % target.getsockname()[1]
        assert 200 == node.put("/v1/agent/check/register", check).status
        wait_until(
            "the probe passes", lambda: node.get("/v1/agent/checks").json()["web"]["Status"] == "passing"
        )

        [procedure] = [block.code for block in blocks("docs/recovery.md") if "prlimit" in block.code]
        # Without root, the limit can rise only to the hard limit.
        procedure = procedure.replace("8500", str(node.http)).replace("65536", str(hard))
        stand_ins = f'sudo() {{ "$@"; }}; systemctl() {{ echo {node.process.pid}; }}\n'
        environ = {"PATH": os.environ["PATH"]}
        printed = subprocess.check_output(["bash", "-ec", stand_ins + procedure], text=True, env=environ)
        assert "raftreg_client_connections_max 48" in printed
        assert 404 == node.get(f"{WATCH}1ms").status

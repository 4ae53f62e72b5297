"""Runs HAProxy 2.6, also as the local proxy of a host with the configuration from the manual."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.interop.installed import HAPROXY, ROOT

# Long enough for both the cluster and HAProxy to declare a node failed.
DOWN_S = 3.5


@contextlib.contextmanager
def haproxy(config: str, path: Path) -> Iterator[None]:
    """Write the configuration to `path` and run HAProxy with it. It may not listen yet."""
    path.write_text(config)
    libraries = HAPROXY / "usr" / "lib" / "x86_64-linux-gnu"
    with subprocess.Popen(
        [str(HAPROXY / "usr" / "sbin" / "haproxy"), "-db", "-f", str(path)],
        env={"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": str(libraries)},
    ) as process:
        try:
            yield
        finally:
            process.kill()


@contextlib.contextmanager
def local_proxy(cluster: Cluster, host: str, folder: Path, first: int = 0) -> Iterator[int]:
    """Run the proxy of the host at this loopback address, and yield its port. It prefers the node at index `first`."""
    (port,) = free_ports(1)
    config = (ROOT / "docs" / "cluster.md").read_text().partition("```haproxy\n")[2].partition("```")[0]
    config = config.replace("bind 127.0.0.1:8500", f"bind 127.0.0.1:{port}\n    source {host}")
    nodes = list(cluster.nodes.values())
    for number, node in enumerate(nodes[first:] + nodes[:first], 1):
        config = config.replace(f"10.0.0.{number}:8500", f"127.0.0.1:{node.http}")
    assert "10.0.0." not in config
    with haproxy(config, folder / f"{host}.cfg"):
        wait_until("the proxy forwards", lambda: status(port, "GET", "/readyz") == 200)
        yield port


@contextlib.contextmanager
def three_hosts(cluster: Cluster, folder: Path) -> Iterator[list[int]]:
    """Yield the ports of three hosts' proxies, each of which prefers another node."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(local_proxy(cluster, f"127.0.0.{n + 2}", folder, n)) for n in range(3)]


def status(port: int, method: str, path: str, body: bytes = b"") -> int | None:
    """Return the status of a response, or None without one."""
    try:
        return request(port, method, path, body).status
    except OSError:
        return None


def rolling_restart(cluster: Cluster) -> None:
    """Stop each node gracefully, start it again after DOWN_S, and continue as soon as it is ready."""
    for node in cluster.nodes.values():
        node.signal(signal.SIGTERM)
        assert 0 == node.wait()
        time.sleep(DOWN_S)
        cluster.start(node.name)

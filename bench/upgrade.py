"""Upgrades a cluster from an earlier commit while clients use it, and enables ACLs.

    bench/run.sh upgrade --release COMMIT

The first cluster shows which locks are lost at each restart: during the upgrade, and in a rolling restart after it. The
second is upgraded and switched to default deny; only the client without a token should have lacked a permission.
The exit code is 1 at the first error, or if a lock is lost at a feature level that protects locks. Needs the git
history of this repository.
"""

import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.harness.cli import new_parser, run_main, table_head, table_row
from raftreg.versions import LEVEL_MAX, MEMBER_GRACE
from tests.e2e.cluster import Cluster, Node, wait_until
from tests.e2e.enabling_acls import Load, close

# Replaces the checksum package that release 0.1.0 imports.
CHECKSUMS = (
    "from crc32c import crc32c as value\n\n\ndef extend(start, data):\n    return value(data, start)\n"
)
ROOT = Path(__file__).resolve().parent.parent
HEAD = ("Restart of", "Feature level", "Leader meanwhile", "Lost the locks taken through")
UseRelease = Callable[[Node], None]


class Holder:
    """Holds a lock with a session that has the default checks. The session is created through `home`."""

    def __init__(self, home: Node) -> None:
        self.home, self.session = home, ""

    def acquire(self) -> None:
        def create() -> str | None:
            # This fails until the node's own check passes again.
            reply = self.home.put("/v1/session/create", b'{"TTL": "30s", "LockDelay": "1ms"}')
            return reply.json()["ID"] if reply.status == 200 else None

        self.session = wait_until(f"a session of {self.home.name}", create)
        path = f"/v1/kv/lock/{self.home.name}?acquire={self.session}"
        wait_until(f"the lock of {self.home.name}", lambda: self.home.put(path).json())

    def holds(self, node: Node) -> bool:
        """Renew the session through a node, and return whether it still has the lock."""
        renewed = node.put(f"/v1/session/renew/{self.session}")
        assert renewed.status in (200, 404), renewed.text
        return bool(node.get(f"/v1/kv/lock/{self.home.name}").json()[0].get("Session") == self.session)


def follow_locks(cluster: Cluster, use_previous: UseRelease, use_current: UseRelease, down_s: float) -> None:
    """Restart all nodes twice under load, the first time as the current release, and print the lost locks."""
    nodes, upgraded = list(cluster.nodes.values()), set()
    for node in nodes:
        use_previous(node)
    cluster.start()
    holders = [Holder(node) for node in nodes]
    for holder in holders:
        holder.acquire()
    print(table_head(HEAD))
    with Load(nodes) as load:
        for node in nodes * 2:
            load.go_on()
            if node.name in upgraded:
                wait_until(
                    "the level", lambda: all(one.status()["FeatureLevel"] == LEVEL_MAX for one in nodes)
                )
            level = node.status()["FeatureLevel"]
            node.signal(signal.SIGTERM)
            node.wait()
            time.sleep(down_s)
            leader = cluster.leader(other_than=node.name)
            leading = f"{leader.name}, {'current' if leader.name in upgraded else 'previous'}"
            use_current(node)
            upgraded.add(node.name)
            cluster.start(node.name)
            lost = [holder for holder in holders if not holder.holds(leader)]
            names = ", ".join(holder.home.name for holder in lost) or "none"
            print(table_row([node.name, level, leading, names], HEAD))
            assert level < MEMBER_GRACE or not lost, f"a lock was lost at feature level {level}"
            for holder in lost:
                holder.acquire()
    errors = [error for client in (*load.clients, load.forgotten) for error in client.errors]
    assert not errors, f"{len(errors)} requests failed, first: {errors[0]}"


def unpack_release(commit: str, folder: Path) -> UseRelease:
    """Unpack a commit into an empty folder, and return a function that makes a node run it from its next start."""
    command = ["git", "-C", str(ROOT), "archive", commit, "raftreg"]
    archive = subprocess.run(command, check=True, capture_output=True).stdout
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive, check=True)
    (folder / "google_crc32c.py").write_text(CHECKSUMS, encoding="utf-8")

    def use_release(node: Node) -> None:
        node.environ |= {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}

    return use_release


def use_checkout(node: Node) -> None:
    """Make a node run the code of this clone from its next start."""
    node.environ.clear()


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--release", default="7ae5135", help="the commit to upgrade from (default 7ae5135)")
    parser.add_argument(
        "--verify", type=int, default=20, help="seconds of `raftreg verify` at the end (default 20)"
    )
    parser.add_argument(
        "--down",
        type=float,
        default=3.0,
        help="seconds that each node of the first cluster is down (default 3)",
    )
    options = parser.parse_args()
    if not 0 <= options.down <= 20:
        parser.error("--down must be between 0 and 20, because the sessions are renewed once per restart")
    with tempfile.TemporaryDirectory() as folder:
        use_previous = unpack_release(options.release, Path(folder, "release"))
        try:
            with Cluster(Path(folder, "locks")) as cluster:
                follow_locks(cluster, use_previous, use_checkout, options.down)
            with Cluster(Path(folder, "acls")) as cluster:
                results = close(cluster, use_previous, use_checkout, options.verify)
        except AssertionError as error:
            print("FAILED:", error)
            return 1
    print()
    for title, result in results.items():
        print(f"{title}:", result)
    return 0


if __name__ == "__main__":
    run_main(main)

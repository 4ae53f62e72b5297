"""Replays the recorded Consul scenarios against three nodes, several times, while a follower restarts repeatedly.

    bench/run.sh conformance [--rounds 3] [--nodes 3] [--restart-every 5]
    bench/run.sh conformance --acl deny --nodes 1       with ACLs and a management token; also --acl allow

Requests go to the nodes that stay up. One scenario is expected to fail during a restart: it queries
/v1/operator/autopilot/health, which returns 429 while a node is down. `--restart-every 0` disables the restarts.
The exit code is 1 if a scenario failed.
"""

import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

from bench.harness.cli import new_parser, run_main
from tests.conformance.corpus import TOKEN, load, replay_all
from tests.conformance.replay import Scenario, Target
from tests.conformance.test_scenarios import start, targets_of
from tests.e2e.cluster import Cluster, Node


@contextmanager
def restarting(node: Node, every_s: float) -> Iterator[None]:
    """Kill and restart a node periodically during the block."""
    stop = threading.Event()

    def restart() -> None:
        count = 0
        while not stop.wait(every_s):
            node.kill()
            node.start()
            count += 1
        print(f"{count} restarts of a follower")

    thread = threading.Thread(target=restart)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--acl", choices=("off", "allow", "deny"), default="off")
    parser.add_argument("--restart-every", type=float, default=5.0, metavar="SECONDS")
    arguments = parser.parse_args()
    every_s = arguments.restart_every if arguments.nodes > 2 else 0.0
    with tempfile.TemporaryDirectory(prefix="raftreg-conformance-") as folder:
        cluster = start(Path(folder), arguments.nodes, acl=arguments.acl)
        token = "" if arguments.acl == "off" else TOKEN
        for node in cluster.nodes.values():
            node.environ |= {"RAFTREG_ACL_MANAGEMENT_TOKEN": token} if token else {}
        # The other scenarios expect ACLs to be disabled.
        folders = () if arguments.acl == "off" else ("recorded",)
        scenarios = [one for one in load(*folders).values() if _applies(one, arguments.acl)]
        with cluster:
            cluster.start()
            failed = _replay(cluster, scenarios, token, arguments.rounds, every_s)
    return 1 if failed else 0


def _applies(scenario: Scenario, mode: str) -> bool:
    """Return whether a scenario applies in this ACL mode. DNS has no token, so it finds nothing under default deny."""
    return str(scenario.get("acl", mode)) == mode and not (
        scenario.get("dns") and "acl" not in scenario and mode == "deny"
    )


def _replay(cluster: Cluster, scenarios: list[Scenario], token: str, rounds: int, every_s: float) -> int:
    """Return the number of failed scenarios in all rounds."""
    restarted = cluster.followers()[0] if every_s else None
    targets = [
        target
        for node, target in zip(cluster.nodes.values(), targets_of(cluster, token), strict=True)
        if node is not restarted
    ]
    with restarting(restarted, every_s) if restarted is not None else nullcontext():
        return _rounds(rounds, scenarios, targets)


def _rounds(rounds: int, scenarios: list[Scenario], targets: list[Target]) -> int:
    failed = 0
    for round_ in range(1, rounds + 1):
        began = time.monotonic()
        differences = {name: str(error) for name, error in replay_all(scenarios, targets).items() if error}
        failed += len(differences)
        for name, text in differences.items():
            print(f"{name}: {text}")
        passed, took_s = len(scenarios) - len(differences), time.monotonic() - began
        print(f"round {round_}: {passed} of {len(scenarios)} in {took_s:.0f} s")
    return failed


if __name__ == "__main__":
    run_main(main)

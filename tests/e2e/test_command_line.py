"""Every command against three nodes of which one is dead, the one that is named first."""

import functools
import itertools
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from raftreg.cli.root import raftreg
from tests.cli.test_cli import Runner
from tests.cli.test_streaming_commands import following, line_of
from tests.e2e.cluster import Cluster, Node, free_ports, wait_until

# The fields that scripts may rely on, of an object or of each object in a list.
FIELDS = {
    "status": {"ClusterID", "Leader", "FeatureLevel", "Nodes", "Notes"},
    "members": {"Name", "Addr", "Port", "Tags", "Status", "State"},
    "operator raft list": {"ClusterID", "Leader", "Members", "Strangers", "Advice", "Warnings"},
    "services": {"Name", "Instances", "Passing", "Warning", "Critical"},
    "services --stale": {"Name", "Instances"},
    "services list": {"web", "consul"},
    "services find web": {"Node", "Service", "Checks"},
    "checks": {"Node", "CheckID", "Name", "Status", "Output", "ServiceID", "ServiceName"},
    "checks --state critical": {"Node", "CheckID", "Status", "Output"},
    "session list --stale": {"ID", "Name"},
    "session list": {"ID", "Name", "Node", "TTL", "Behavior", "LockDelay"},
    "kv get a": {"Key", "Value", "Flags", "CreateIndex", "ModifyIndex", "LockIndex"},
    "kv get a --recurse": {"Key", "Value", "Flags"},
    "version": {"Version"},
}
NODE_FIELDS = {
    "Name",
    "HTTP",
    "Role",
    "Term",
    "CommitIndex",
    "AppliedIndex",
    "Lag",
    "State",
    "CertificateExpires",
}
# Commands that contact no node, or have their own multi-node tests.
ELSEWHERE = {"agent", "bench", "dev", "init", "keygen", "recover", "verify", "config", "completion", "help"}
ELSEWHERE |= {"kv rollout", "kv rule update", "kv sync"}  # tests/cli
ELSEWHERE |= {"operator compact"}  # test_compaction.py
ELSEWHERE |= {"intention"}  # tests/cli/test_intention.py
ELSEWHERE |= {"run", "ready"}  # tests/deploy
ELSEWHERE |= {"acl bootstrap", "acl missing", "acl policy", "acl role", "acl set-agent-token"}  # tests/cli
ELSEWHERE |= {"acl auth-method", "acl binding-rule", "acl templated-policy", "acl token", "login", "logout"}
ELSEWHERE |= {"consul", "kubernetes"}  # tests/interop
ELSEWHERE |= {"demo", "doctor", "envoy", "events", "explain", "export", "fault", "maint", "tls", "top"}
ELSEWHERE |= {"mesh"}  # tests/mesh
FOLLOWING = {"watch services": '"web"', "monitor": "rejected a request from"}
CHANGES = [
    ("kv rule set b", 'stored the rule for "b"'),
    ("kv put b 0", "stored b"),
    ("kv put b 1", "stored b"),
    ("kv history b", "set"),
    ("kv rollback b", "rolled back b"),
    ("kv diff b --from 0s", ""),
    ("kv rule list", "History"),
    ("kv rule delete b", "deleted the rule"),
    ("kv list", "b"),
    ("kv edit b", "b is unchanged"),
    ("kv export b", '"key": "b"'),
    ("kv import -", "stored 1 key"),
    ("kv delete b --recurse", 'deleted 1 key with the prefix "b"'),
    ("services register api --address 10.0.0.9", "registered api"),
    ("services deregister api", "deregistered api"),
    ("services wait api --count 0", ""),
    ("snapshot save {folder}/a.snap", "a.snap"),
    ("snapshot inspect {folder}/a.snap", ""),
    ("snapshot check {folder}/a.snap", ""),
    ("snapshot restore {folder}/a.snap", ""),
    ("acl mode", "off"),
    ("lock jobs -- true", ""),
    ("session destroy {session}", "destroyed"),
    ("operator accept-scale-down", "no longer suspend deregistration: 0"),
    ("operator raft add {alive}", "is already a member"),
    ("operator raft replace {dead} n4 --standby", "replaces"),
    ("operator raft promote {alive}", "is already a voter"),
    ("operator raft transfer-leader", " is the leader"),
    ("operator raft remove n4", "removed"),
]


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, str]]:
    """Three nodes with a key, a service, a session, and the name of one that is dead."""
    with Cluster(tmp_path_factory.mktemp("trio")) as cluster:
        cluster.start()
        dead = cluster.leader()
        runner = Runner(f"127.0.0.1:{dead.http}")
        runner.output("kv", "put", "a", "1")
        runner.output("services", "register", "web", "--address", "10.0.0.7", "--ttl", "60s")
        dead.put("/v1/session/create", b'{"Name": "test", "Checks": []}')
        dead.kill()
        cluster.leader(other_than=dead.name)
        yield cluster, dead.name


@pytest.fixture
def cli(scene: tuple[Cluster, str]) -> Runner:
    """Runs commands with the addresses of all nodes, the dead one first."""
    cluster, dead = scene
    names = [dead, *(node.name for node in cluster.running())]
    return Runner(",".join(f"127.0.0.1:{cluster[name].http}" for name in names))


def document(cli: Runner, command: str) -> Any:
    """A command's JSON output, requested in both ways."""
    shown = [json.loads(cli.run(*command.split(), *option).stdout) for option in (["--json"], ["-o", "json"])]
    assert type(shown[0]) is type(shown[1])
    return shown[0]


def test_node_state_has_the_same_name_in_every_command_and_the_web_ui(
    scene: tuple[Cluster, str], cli: Runner
) -> None:
    cluster, dead = scene
    expected = {name: "failed" if name == dead else "alive" for name in cluster.nodes}

    def states(command: str, *where: str) -> dict[str, str]:
        found = document(cli, command)
        for name in where:
            found = found[name]
        return {row["Name"]: row["State"] for row in found}

    def are_told(command: str, *where: str) -> bool:
        return states(command, *where) == expected

    for command, *where in (("members",), ("status", "Nodes"), ("operator raft list", "Members")):
        wait_until(command, functools.partial(are_told, command, *where))
        rows = [line.split() for line in cli.run(*command.split()).stdout.splitlines()]
        for name, state in expected.items():
            assert any(row[0] == name and state in row for row in rows), rows
    # The web UI shows the role of a node that is alive.
    assert 'down: "Failed"' in cluster.running()[0].get("/ui/locales/en.js").text


@pytest.mark.parametrize("command", FIELDS)
def test_json_has_the_documented_fields(cli: Runner, command: str) -> None:
    """The fields do not depend on the state of the cluster."""
    found = document(cli, command)
    rows = found if isinstance(found, list) else [found]
    assert rows
    for row in rows:
        assert FIELDS[command] <= row.keys()


def test_status_exits_with_1_when_failure_tolerance_is_zero(scene: tuple[Cluster, str], cli: Runner) -> None:
    _, dead = scene
    for option in ([], ["--json"]):
        result = cli.run("status", *option)
        assert 1 == result.exit_code
        assert f"one more failure would lose the quorum: {dead} (failed)" in result.stderr
    assert all(row.keys() == NODE_FIELDS for row in json.loads(result.stdout)["Nodes"])


@pytest.mark.parametrize("command", FOLLOWING)
def test_following_commands_skip_the_dead_node(scene: tuple[Cluster, str], cli: Runner, command: str) -> None:
    """They print the current state, or the next change."""
    cluster, _ = scene
    is_over = threading.Event()

    def make_mistakes() -> None:
        for number in itertools.count():
            if is_over.wait(0.1):
                return
            cluster.running()[0].put(f"/v1/agent/service/deregister/none-{number}")

    thread = threading.Thread(target=make_mistakes)
    thread.start()
    try:
        with following(cli.address, *command.split()) as process:
            assert FOLLOWING[command] in line_of(process)
    finally:
        is_over.set()
        thread.join()


def test_remaining_commands_work_with_a_dead_node(
    scene: tuple[Cluster, str], cli: Runner, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cluster, dead = scene
    monkeypatch.setenv("EDITOR", "true")
    newcomer(cluster).start()
    names = {
        "dead": dead,
        "alive": cluster.running()[0].name,
        "session": document(cli, "session list")[0]["ID"],
        "folder": tmp_path,
    }
    exported = b""
    for command, expected in CHANGES:
        words = command.format(**names).split()
        result = cli.run(*words, given=exported if "import" in command else None)
        assert (0, True) == (result.exit_code, expected in result.stdout), result.output
        exported = result.stdout_bytes if "export" in command else exported


def newcomer(cluster: Cluster) -> Node:
    """A node n4 that waits to be let in once it is started."""
    http, raft = free_ports(2)
    folder = cluster.running()[0].data.parent
    seeds = ",".join(f"127.0.0.1:{node.raft}" for node in cluster.running())
    flags = {
        "node": "n4",
        "data-dir": str(folder / "n4"),
        "http": f"127.0.0.1:{http}",
        "raft": f"127.0.0.1:{raft}",
        "dns": "off",
        "join": seeds,
    }
    arguments = [text for name, value in flags.items() for text in (f"--{name}", value)]
    node = Node("n4", http, raft, folder / "n4", folder / "n4.log", arguments)
    cluster.guests.append(node)
    return node


def test_every_command_is_covered_here() -> None:
    named = {*FIELDS, *ELSEWHERE, *FOLLOWING, *(command for command, _ in CHANGES)}
    context = click.Context(raftreg)

    def check_all(group: click.Group, words: str) -> None:
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            path = f"{words} {name}".strip()
            if isinstance(command, click.Group):
                check_all(command, path)
            else:
                is_elsewhere = any(f"{path} ".startswith(f"{one} ") for one in ELSEWHERE)
                assert is_elsewhere or any(f"{one} ".startswith(f"{path} ") for one in named), path

    check_all(raftreg, "")

"""`raftreg doctor` finds each injected fault and nothing else."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from raftreg.cli.cluster.doctor import _fetch_report
from raftreg.cli.cluster.overview import _peer_row
from raftreg.cli.root import raftreg
from raftreg.formats.addresses import HttpsAddress
from raftreg.runtime.cluster_findings import cluster_notes
from raftreg.runtime.findings import CHECKED, NodeReport, examine
from tests.e2e.cluster import Cluster, wait_until

FACTS: dict[str, Any] = {
    "Node": "n1",
    "Version": "1",
    "Leader": "n1",
    "CommitIndex": 5000,
    "AppliedIndex": 4990,
    "Settings": {"dc": "dc1", "timing": "lan"},
    "HasClusterKey": True,
    "ElectionSeconds": 0.15,
    "LateSeconds": 0.001,
    "RoundSeconds": 0.002,
    "SyncSeconds": 0.004,
    "DiskFree": 50 << 30,
    "OpenFilesMax": 65536,
    "Names": {"n2.example": {"Seconds": 0.01, "Error": None}},
    "DNS": {"Address": "127.0.0.1:8600", "Error": None},
    "Critical": [{"Node": "n3", "CheckID": "c", "Service": "web", "Since": 99_000.0}],
    "Flapping": [],
    "Shed": {"Requests": 7, "SecondsAgo": 601.0},
    "Time": 100_000.0,
}
DAY_S = 24 * 3600.0
HEALTHY = [NodeReport(name, facts=FACTS, doubt_s=0.01) for name in ("n1", "n2", "n3")]


def planted(**facts: object) -> list[NodeReport]:
    """Return a cluster with this fault at n3."""
    return [*HEALTHY[:2], replace(HEALTHY[2], facts=FACTS | facts)]


def noted(note_id: str, text: str = "Something is wrong. Fix it.") -> list[NodeReport]:
    """Return the report of a node with this note, which is all that the web UI has."""
    return [
        NodeReport("n3", facts=FACTS | {"Notes": [{"ID": note_id, "Text": text, "Values": {"Name": "n2"}}]})
    ]


FAULTS = {
    "two-clusters": ("error", [*HEALTHY[:2], NodeReport("n3", other_cluster="b")]),
    "cut-off": ("error", planted(Leader=None)),
    "failed": ("error", noted("failed")),
    "back-empty": ("error", noted("back-empty")),
    "too-old": ("error", [*HEALTHY[:2], *noted("too-old")]),
    "key-mismatch": ("error", noted("key-mismatch")),
    "no-link": ("warning", noted("no-link")),
    "key-rotation": ("warning", noted("key-rotation")),
    "certificate": ("warning", [*HEALTHY[:2], *noted("certificate", "it expires in 1 day: renew it")]),
    "second-process": ("warning", noted("second-process")),
    "waits": ("note", noted("waits")),
    "level-held": ("note", noted("level-held")),
    "node-unreachable": ("error", [*HEALTHY[:2], NodeReport("n3", error="no answer")]),
    "no-leader": ("error", [replace(one, facts=FACTS | {"Leader": None}) for one in HEALTHY]),
    "not-member": (
        "error",
        planted(NotMember="raftreg operator raft replace n3", CaughtUp=False, AppliedIndex=1),
    ),
    "not-caught-up": ("error", planted(CaughtUp=False)),
    "lag": ("warning", planted(AppliedIndex=100)),
    "clock-skew": ("warning", [*HEALTHY[:2], replace(HEALTHY[2], offset_s=-4.0)]),
    "slow-disk": ("warning", planted(SyncSeconds=0.06)),
    "state-quota": ("warning", planted(StateBytes=81 << 20, StateQuota=100 << 20, StateQuotaNode="n3")),
    "disk-room": ("warning", planted(DiskFree=500 << 20)),
    "open-files": ("warning", planted(OpenFilesMax=1023)),
    "settings-differ": ("warning", planted(Settings={"dc": "dc1", "timing": "wan"})),
    "version-differs": ("note", planted(Version="2")),
    "timing": ("warning", planted(RoundSeconds=0.09)),
    "no-cluster-key": ("note", planted(HasClusterKey=False)),
    "even-voters": ("warning", [*HEALTHY, NodeReport("n4", facts=FACTS)]),
    "name-resolution": ("error", planted(Names={"n1.example": {"Seconds": 0.1, "Error": "unknown"}})),
    "dns-port": ("warning", planted(DNS={"Address": "127.0.0.1:8600", "Error": "no answer"})),
    "flapping": (
        "warning",
        planted(AppliedIndex=5000, Flapping=[{"Node": "n3", "CheckID": "c", "Service": "", "Changes": 7}]),
    ),
    "ghosts": (
        "warning",
        planted(AppliedIndex=5000, Critical=[FACTS["Critical"][0] | {"Since": 100_000 - DAY_S - 1}]),
    ),
    "kubernetes-sync": (
        "warning",
        planted(AppliedIndex=5000, Critical=[FACTS["Critical"][0] | {"Service": "raftreg-sync"}]),
    ),
    "removals-held": (
        "warning",
        [
            replace(HEALTHY[0], facts=FACTS | {"RemovalsHeld": {"Text": "30 of 40 are silent"}}),
            *planted(Node="n3")[1:],
        ],
    ),
    "unreachable-targets": ("warning", planted(Unreachable={"Checks": 2, "Services": ["db"]})),
    "overloaded": ("warning", planted(Shed={"Requests": 7, "SecondsAgo": 30.0})),
    "unwatched": ("note", planted(Hosts={"Unchecked": {"Count": 2, "Names": ["web"]}})),
    "member-drains-hosts": ("note", planted(Hosts={"DrainedByMember": {"Count": 2, "Names": ["n1"]}})),
    "host-without-instances": (
        "note",
        planted(Hosts={"WithoutInstances": {"Count": 1, "Names": ["10.0.0.7"]}}),
    ),
    "mesh-open": ("warning", planted(MeshOpen=True)),
    "busy": ("warning", planted(LateSeconds=0.2)),
    "mesh-not-enforcing": ("warning", planted(XDS={"NotEnforcing": ["web"]})),
    "mesh-plain-text": ("warning", planted(XDS={"PlainText": [{"Service": "web", "Problem": "fails over"}]})),
    "xds-skipped": ("warning", planted(XDS={"Skipped": [{"Service": "web", "Problem": "bad port"}]})),
    "datacenter-link": ("warning", planted(Datacenters=[{"Name": "dc2", "State": "up", "Warnings": ["x"]}])),
    "datacenter-down": (
        "warning",
        planted(Datacenters=[{"Name": "dc2", "State": "down", "Error": ""}, {"Name": "dc3", "State": "up"}]),
    ),
    "xds-rejected": (
        "warning",
        planted(XDS={"Rejected": [{"Client": "e", "Type": "routes", "Message": ""}]}),
    ),
}


def test_a_healthy_cluster_has_no_finding() -> None:
    """Nor has one node alone, in memory and without DNS."""
    assert [] == examine(HEALTHY, DAY_S)
    alone = (
        FACTS | dict.fromkeys(("RoundSeconds", "SyncSeconds", "DiskFree", "DNS")) | {"HasClusterKey": False}
    )
    assert [] == examine([NodeReport("dev", facts=alone)], DAY_S)


@pytest.mark.parametrize("fault", CHECKED)
def test_each_fault_is_found_alone_and_with_a_remedy(fault: str) -> None:
    """At the node where it is."""
    level, reports = FAULTS[fault]
    (finding,) = examine(reports, DAY_S)
    assert (fault, level) == (finding.id, finding.level)
    assert finding.node in ("", "n3")
    assert all((finding.what, finding.why, finding.fix))


def test_a_cut_off_member_that_cannot_verify_the_token_is_not_called_unreachable():
    reports = [*noted("failed"), HEALTHY[0], NodeReport("n2", error="No cluster leader", is_running=True)]
    assert ["cut-off"] == [finding.id for finding in examine(reports, DAY_S)]


def test_a_cut_off_member_does_not_advise_a_recovery():
    (own,) = noted("no-majority")
    reports = [replace(own, facts=own.facts | {"Leader": None}), *HEALTHY[:2]]
    assert ["cut-off"] == [note.id for note in cluster_notes(reports)]


GHOST = FACTS["Critical"][0] | {"Since": 0}


@pytest.mark.parametrize(
    ("setting", "fault", "already_set"),
    [
        ("timing = wan", {"RoundSeconds": 0.09}, {"Settings": {"timing": "wan"}}),
        ("nofile=65536", {"ClientConnections": 1, "OpenFilesMax": 4096}, {"OpenFilesMax": 65536}),
        ("DeregisterCritical", {"Critical": [GHOST]}, {"Critical": [GHOST | {"DeregisterSeconds": 60}]}),
    ],
)
def test_a_setting_that_is_already_set_is_not_advised(setting, fault, already_set):
    [before] = examine([NodeReport("n1", facts=FACTS | fault)], DAY_S)
    [after] = examine([NodeReport("n1", facts=FACTS | fault | already_set)], DAY_S)
    assert (True, False) == (setting in before.fix, setting in after.fix)


def test_doctor_examines_all_nodes_of_a_real_cluster(tmp_path: Path) -> None:
    key = tmp_path / "key"
    assert 0 == CliRunner().invoke(raftreg, ["keygen", str(key)]).exit_code

    def examined(node: int, *wanted: str, options: tuple[str, ...] = ()) -> int:
        """Wait for just these findings, because other tests may keep the machine busy; return the exit code."""

        def look() -> int | None:
            words = ["doctor", "--json", "--http-addr", str(node), *options]
            result = CliRunner().invoke(raftreg, words)
            found = [finding["ID"] for finding in json.loads(result.stdout)["Findings"]]
            return result.exit_code + 1 if sorted(wanted) == sorted(found) else None

        return wait_until(f"only {wanted}", look) - 1

    with Cluster(tmp_path / "nodes", cluster_key_file=str(key)) as cluster:
        cluster.start()
        assert 0 == examined(cluster["n2"].http)
        cluster["n1"].put("/v1/agent/check/register", b'{"Name": "c", "TTL": "9m"}')
        for status in ("pass", "fail", "pass", "fail", "pass", "fail"):
            cluster["n1"].put(f"/v1/agent/check/{status}/c")
        faults = ("flapping", "ghosts")
        assert 3 == examined(cluster["n3"].http, *faults, options=("--ghosts-after", "100ms"))
        assert 3 == examined(cluster["n3"].http, "flapping")
        cluster["n1"].put("/v1/agent/check/deregister/c")
        odd = cluster["n3"]
        odd.kill()
        odd.open_files_max = 512
        odd.arguments += ["--register-address", "node"]
        cluster.start("n3")
        assert 3 == examined(cluster["n1"].http, "open-files", "settings-differ")
        odd.kill()
        assert 4 == examined(cluster["n1"].http, "node-unreachable")
        cluster["n2"].kill()
        assert 4 == examined(cluster["n1"].http, "node-unreachable", "node-unreachable", "no-leader")


def test_a_follower_gives_the_manuals_advice_on_a_lost_node(tmp_path):
    """With ACLs, a node that is back with an empty data directory cannot verify the token of `doctor`."""
    with Cluster(tmp_path / "nodes") as cluster:
        cluster.start()
        leader = cluster.leader()
        follower, lost = (cluster[name] for name in ("n1", "n2", "n3") if name != leader.name)
        options = ["--http-addr", str(follower.http), "--token-file", str(tmp_path / "token")]
        assert 0 == CliRunner().invoke(raftreg, ["acl", "bootstrap", *options]).exit_code

        def advises(command, text):
            return wait_until(text, lambda: text in CliRunner().invoke(raftreg, [command, *options]).stdout)

        lost.kill()
        for command in ("status", "doctor"):
            advises(command, f"start a new node and run `raftreg operator raft replace {lost.name} NEW`")
            advises(command, "its log says that it has halted, keep its data")
        shutil.rmtree(lost.data)
        lost.arguments += ["--acl", "deny"]
        lost.start()
        advises("doctor", f"To readmit it, run `raftreg operator raft replace {lost.name}`")
        assert "node-unreachable" not in CliRunner().invoke(raftreg, ["doctor", *options]).stdout


def test_https_token_is_never_sent_to_a_plain_http_port():
    peer = {"Name": "n2", "Voter": True, "HTTP": "127.0.0.1:1", "HTTPS": None}
    client = SimpleNamespace(address=HttpsAddress("127.0.0.1", 2))
    assert "its HTTPS port is not known" == _fetch_report(client, "n1", peer).error
    assert _peer_row({**peer, "Connected": True}, {"Node": "n1"}, client).address is None


def test_a_disk_with_few_inodes_is_reported():
    (finding,) = examine(planted(InodesFree=3, DiskUsage=10.0), 3600.0)
    assert ("error", True) == (finding.json()["Level"], "3 inodes left" in str(finding.json()))


def _run(*words, at):
    return CliRunner().invoke(
        raftreg, [*words, "--http-addr", ",".join(f"127.0.0.1:{node.http}" for node in at)]
    )


def test_a_node_that_missed_a_key_rotation_is_reported_everywhere(tmp_path):
    for name in ("old", "new"):
        assert 0 == CliRunner().invoke(raftreg, ["keygen", str(tmp_path / name)]).exit_code

    def use_keys(node, *names):
        (tmp_path / node.name).write_text("".join((tmp_path / name).read_text() for name in names))
        assert 200 == node.put("/v1/agent/reload").status

    def shows(text, *words, at):
        wait_until(text, lambda: text in _run(*words, at=[at]).output)

    with Cluster(tmp_path / "nodes", timing="wan") as cluster:
        n1, n2, n3 = cluster.nodes.values()
        for node in (n1, n2, n3):
            node.arguments += ["--cluster-key-file", str(shutil.copy(tmp_path / "old", tmp_path / node.name))]
        cluster.start()
        use_keys(n1, "old", "new")
        use_keys(n2, "old", "new")
        shows("More than one cluster key is accepted by n1, n2", "doctor", at=n3)
        use_keys(n1, "new", "old")
        problem = "n1 and n3 could not reconnect"
        shows(problem, "doctor", at=n2)
        shows(problem, "status", at=n2)
        shows(f"n2 must not stop now: {problem}", "ready", "--to-stop", at=n2)
        shows("n3 may stop", "ready", "--to-stop", at=n3)
        wait_until(
            "the finding of the web UI",
            lambda: problem in str(n2.get("/v1/raftreg/doctor?findings").json()["Findings"]),
        )
        wait_until("the metric", lambda: 'problem="key-mismatch"} 1' in n2.get("/metrics").text)
        n1.kill()
        n1.start()
        shows("n1 and n3 have no connection", "status", at=n2)
        use_keys(n3, "old", "new")
        shows("n2 may stop", "ready", "--to-stop", at=n2)


def test_addresses_of_two_clusters_are_reported_although_one_rejects_the_token(tmp_path):
    with Cluster(tmp_path / "a", 1) as first, Cluster(tmp_path / "b", 1, acl="deny") as second:
        first.start()
        second.start()
        for command, exit_code in (("doctor", 4), ("status", 1)):
            result = _run(command, at=[first["n1"], second["n1"]])
            assert f"{second['n1'].http} belongs to another cluster" in result.stdout
            assert exit_code == result.exit_code

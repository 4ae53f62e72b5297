"""The checks of `raftreg doctor`: pure functions that turn the nodes' diagnostics into findings with fixes."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from statistics import median
from typing import Any, Final

from raftreg.formats.durations import format_duration
from raftreg.runtime import SYNC_SERVICE, host_findings
from raftreg.runtime.cluster_findings import NOTE_FINDINGS, cluster_findings, cut_off_members
from raftreg.runtime.node_reports import Finding, Level, NodeReport, Reports

__all__ = ["CHECKED", "CHECKS", "Finding", "Level", "NodeReport", "Reports", "examine"]

_LAG_MAX: Final = 1000  # log entries
_SKEW_S_MAX: Final = 0.5
_SYNC_S_MAX: Final = 0.05
_INODES_MIN: Final = 1000
_FREE_MIN: Final = 1 << 30  # bytes
_FREE_CRITICAL: Final = 100 << 20
_USAGE_MAX: Final = 0.8  # of the storage quota, and of the available disk space
_OPEN_FILES_MIN: Final = 1024
_OPEN_FILES_ADVISED: Final = 65536
_LOOP_LAG_S_MAX: Final = 0.05
_RESOLVING_S_MAX: Final = 1.0
_SHED_RECENT_S: Final = 600.0


def _facts_by_node(reports: Reports) -> Iterator[tuple[str, Mapping[str, Any]]]:
    return ((report.name, report.facts) for report in reports if report.facts is not None)


def _unreachable(reports: Reports) -> Iterator[Finding]:
    has_leader = any(facts["Leader"] for _, facts in _facts_by_node(reports))
    cut_off = list(cut_off_members(reports))
    for report in reports:
        if report.facts is None and not (report.advice or report.other_cluster or report in cut_off):
            fix = (
                "restart it, or allow connections from this machine to its HTTP port; "
                "if its log says that it has halted, keep its data and follow that message"
            )
            if has_leader:
                command = f"raftreg operator raft replace {report.name} NEW"
                fix += f"; if its data is lost, start a new node and run `{command}`"
            yield Finding(
                "node-unreachable",
                "error",
                report.name,
                f"it is unreachable: {report.error}",
                "it is down, or cannot be reached from this machine",
                fix,
            )


def _non_members(reports: Reports) -> Iterator[Finding]:
    why = "it does not vote and receives no writes"
    for report in reports:
        if report.facts is None and report.advice:
            yield Finding("not-member", "error", report.name, "it has lost its data", why, report.advice)
        elif report.facts and (text := report.facts.get("NotMember")):
            fix = "run that command against a member, or stop this node"
            yield Finding("not-member", "error", report.name, text, why, fix)


def _not_caught_up(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        if not facts.get("CaughtUp", True) and not facts.get("NotMember"):
            yield Finding(
                "not-caught-up",
                "error",
                name,
                "it has not caught up with a leader since it started",
                "until then it serves no data, not even to ?stale reads and DNS",
                "wait if it has just started; otherwise start the other voters, or let it reach their Raft ports",
            )


def _leaderless(reports: Reports) -> Iterator[Finding]:
    facts_by_node = [(name, facts) for name, facts in _facts_by_node(reports) if not facts.get("NotMember")]
    if facts_by_node and not any(facts["Leader"] for _, facts in facts_by_node):
        yield Finding(
            "no-leader",
            "error",
            "",
            "there is no leader",
            "writes fail until a quorum elects a leader",
            "restart the voters that are down, which `raftreg status` lists; if their data is lost, stop a "
            "surviving node and run `raftreg recover --data-dir DIR`",
        )


def _lag_findings(reports: Reports) -> Iterator[Finding]:
    committed = max((facts["CommitIndex"] for _, facts in _facts_by_node(reports)), default=0)
    for name, facts in _facts_by_node(reports):
        behind = committed - facts["AppliedIndex"]
        if behind > _LAG_MAX and not facts.get("NotMember"):
            yield Finding(
                "lag",
                "warning",
                name,
                f"it is {behind} log entries behind",
                "its reads are slow, or outdated with ?stale",
                "wait if it has just started; otherwise give it a faster disk or CPU",
            )


def _clock_findings(reports: Reports) -> Iterator[Finding]:
    reachable = [report for report in reports if report.facts is not None]
    middle = median(report.offset_s for report in reachable) if reachable else 0.0
    uncertainty_s = max((report.doubt_s for report in reachable), default=0.0)
    for report in reachable:
        skew_s = report.offset_s - middle
        if abs(skew_s) > _SKEW_S_MAX + 2 * uncertainty_s:
            side = "ahead of" if skew_s > 0 else "behind"
            yield Finding(
                "clock-skew",
                "warning",
                report.name,
                f"its clock is {format_duration(round(abs(skew_s), 1))} {side} the others",
                "certificates expire too early or too late there; a second wrong clock would affect tokens too",
                "run chrony or systemd-timesyncd on that host",
            )


def _slow_disks(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        took = facts["SyncSeconds"]
        if took is not None and took > _SYNC_S_MAX:
            yield Finding(
                "slow-disk",
                "warning",
                name,
                f"its fsync latency is {format_duration(took)}",
                "every write waits for an fsync on a quorum of nodes",
                "put data-dir on a dedicated SSD",
            )


def _top_usage(facts: Mapping[str, Any]) -> str:
    names = ", ".join(one["Text"] for one in facts.get("Largest", ()))
    return f"; largest: {names}" if names else ""


def _full_disks(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        free = facts["DiskFree"]
        usage = facts.get("DiskUsage") or 0.0
        if (inodes := facts.get("InodesFree")) is not None and inodes < _INODES_MIN:
            yield Finding(
                "disk-room",
                "error" if usage >= 1 else "warning",
                name,
                f"its disk has {inodes} inodes left",
                "a node stops when it cannot create files for its Raft log",
                "delete files on that file system, or move data-dir to another one",
            )
        elif free is not None and (free < _FREE_MIN or usage >= _USAGE_MAX):
            yield Finding(
                "disk-room",
                "error" if free < _FREE_CRITICAL or usage >= 1 else "warning",
                name,
                f"its disk has {free >> 20} MiB left{_top_usage(facts)}",
                "a node stops when it cannot write its Raft log",
                "free disk space, delete data and run `raftreg operator compact`, or move data-dir to a larger disk",
            )


def _full_state(reports: Reports) -> Iterator[Finding]:
    limited = [facts for _, facts in _facts_by_node(reports) if facts.get("StateQuota")]
    facts = min(limited, key=lambda facts: facts["StateQuota"], default=None)
    if facts is not None and (usage := facts["StateBytes"] / facts["StateQuota"]) >= _USAGE_MAX:
        yield Finding(
            "state-quota",
            "error" if usage >= 0.99 else "warning",
            facts["StateQuotaNode"],
            f"the state takes {usage:.0%} of its storage quota of {facts['StateQuota'] >> 20} MiB{_top_usage(facts)}",
            "at the quota, writes that grow the state are rejected with 507",
            "delete data, or raise the memory limit or max-state-bytes of this node",
        )


def _low_file_limit(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        limit = facts["OpenFilesMax"]
        # Nodes of the previous release report no connections.
        used = facts.get("ClientConnections", 0)
        allowed = facts.get("ClientConnectionsMax", 1)
        if used >= 0.8 * allowed:
            fix = "find the client that holds them, or spread the clients over more nodes"
            if limit >= 0:
                larger = max(2 * limit, _OPEN_FILES_ADVISED)
                fix = f"raise LimitNOFILE in its unit, and run `prlimit --pid PID --nofile={larger}`"
            yield Finding(
                "open-files",
                "warning",
                name,
                f"it has {used} of at most {allowed} client connections",
                "at this limit, it rejects new blocking queries, streams and gRPC clients",
                fix,
            )
        elif 0 <= limit < _OPEN_FILES_MIN:
            yield Finding(
                "open-files",
                "warning",
                name,
                f"its limit of open files is {limit}",
                "every client connection and blocking query needs a file descriptor",
                "set LimitNOFILE=65536 in its unit, or ulimit -n 65536",
            )


def _differing_settings(reports: Reports) -> Iterator[Finding]:
    facts_by_node = list(_facts_by_node(reports))
    for setting in sorted({name for _, facts in facts_by_node for name in facts["Settings"]}):
        # A node of an older release may not have the setting.
        values = {
            name: facts["Settings"][setting] for name, facts in facts_by_node if setting in facts["Settings"]
        }
        most_common = Counter(values.values()).most_common(1)[0][0]
        for name, value in values.items():
            if value != most_common:
                yield Finding(
                    "settings-differ",
                    "warning",
                    name,
                    f'it has {setting} = "{value}", but the other nodes have "{most_common}"',
                    "clients get different results from it, or the cluster behaves differently when "
                    "it is the leader",
                    f'set {setting} = "{most_common}" on that node and restart it',
                )


def _differing_versions(reports: Reports) -> Iterator[Finding]:
    versions = {name: facts["Version"] for name, facts in _facts_by_node(reports)}
    if len(set(versions.values())) > 1:
        summary = ", ".join(f"{name} runs {version}" for name, version in versions.items())
        yield Finding(
            "version-differs",
            "note",
            "",
            summary,
            "new features stay disabled until all members support them",
            "finish the rolling upgrade",
        )


def _tight_timing(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        took = (facts["RoundSeconds"] or 0.0) + (facts["SyncSeconds"] or 0.0)
        if facts["ElectionSeconds"] and took > facts["ElectionSeconds"] / 2:
            limit = format_duration(facts["ElectionSeconds"])
            fix = "reduce network and disk latency"
            if facts["Settings"].get("timing") != "wan":
                fix = f"set timing = wan on all nodes, or {fix}"
            yield Finding(
                "timing",
                "warning",
                name,
                f"a replication round takes {format_duration(round(took, 3))}, and the election "
                f"timeout is {limit}",
                "a slow leader triggers unnecessary elections",
                fix,
            )


def _no_cluster_key(reports: Reports) -> Iterator[Finding]:
    names = [name for name, facts in _facts_by_node(reports) if not facts["HasClusterKey"]]
    if names and len(reports) > 1:
        yield Finding(
            "no-cluster-key",
            "note",
            "",
            f"there is no cluster key on {', '.join(names)}",
            "any process on these machines can join the cluster",
            "generate one with `raftreg keygen`, and set cluster-key-file on all nodes",
        )


def _even_voters(reports: Reports) -> Iterator[Finding]:
    voters = sum(report.voter for report in reports)
    if voters and voters % 2 == 0:
        yield Finding(
            "even-voters",
            "warning",
            "",
            f"there are {voters} voters",
            f"{voters} voters tolerate no more failures than {voters - 1}",
            "remove one, or add one with `raftreg operator raft add NAME`",
        )


def _slow_resolution(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        for host, found in facts["Names"].items():
            if found["Error"] or found["Seconds"] > _RESOLVING_S_MAX:
                message = found["Error"] or f"it takes {format_duration(found['Seconds'])}"
                yield Finding(
                    "name-resolution",
                    "error" if found["Error"] else "warning",
                    name,
                    f"resolving {host}: {message}",
                    "it cannot reconnect to that member",
                    "fix the name server or /etc/hosts on that host",
                )


def _failing_dns(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        if facts["DNS"] is not None and facts["DNS"]["Error"]:
            yield Finding(
                "dns-port",
                "warning",
                name,
                f"DNS on {facts['DNS']['Address']} fails: {facts['DNS']['Error']}",
                "DNS clients of this node cannot discover services",
                "allow UDP traffic to that port, and check the node's log",
            )


def _long_critical(reports: Reports, after_s: float) -> Iterator[Finding]:
    for check in _latest_checks(reports, "Critical"):
        age = check["Now"] - check["Since"]
        if age > after_s:
            fix = "remove it with `raftreg services deregister`"
            if not check.get("DeregisterSeconds"):
                fix += f", or set DeregisterCriticalServiceAfter for {_name(check)}"
            yield Finding(
                "ghosts",
                "warning",
                check["Node"],
                f"{_name(check)} has been critical for {format_duration(round(age))}",
                "the instance is probably gone, but still appears in the catalog",
                fix,
            )


def _failing_syncs(reports: Reports) -> Iterator[Finding]:
    for check in _latest_checks(reports, "Critical"):
        if check["Service"] == SYNC_SERVICE:
            yield Finding(
                "kubernetes-sync",
                "warning",
                "",
                f"{_name(check)} is critical",
                "pods and instances are not synchronized, so callers may get outdated addresses",
                f"read the log of the sync, and run `raftreg explain {SYNC_SERVICE}`",
            )


def _removals_held(reports: Reports) -> Iterator[Finding]:
    # The leader's setting decides. Older releases do not send the field.
    facts_by_node = sorted(
        _facts_by_node(reports),
        key=lambda named_facts: (named_facts[0] == named_facts[1]["Leader"], named_facts[1]["AppliedIndex"]),
    )
    hold = facts_by_node[-1][1].get("RemovalsHeld") if facts_by_node else None
    if hold is not None:
        yield Finding(
            "removals-held",
            "warning",
            "",
            hold["Text"],
            "so many missed heartbeats or failed probes suggest a network fault, so DeregisterCriticalServiceAfter "
            "is suspended",
            "check the network between the instances and the nodes; if they were stopped on purpose, run "
            "`raftreg operator accept-scale-down`",
        )


def _flapping(reports: Reports) -> Iterator[Finding]:
    for check in _latest_checks(reports, "Flapping"):
        yield Finding(
            "flapping",
            "warning",
            check["Node"],
            f"{_name(check)} changed its status {check['Changes']} times in 10 minutes",
            "every change adds or removes the instance for all clients",
            "see its output in `raftreg checks`, or raise FailuresBeforeCritical",
        )


def _latest_checks(reports: Reports, kind: str) -> Iterator[dict[str, Any]]:
    """Yield the checks reported by the most up-to-date node. The state is replicated, so one node suffices."""
    facts_by_node = [facts for _, facts in _facts_by_node(reports)]
    if facts_by_node:
        latest = max(facts_by_node, key=lambda facts: facts["AppliedIndex"])
        yield from ({**check, "Now": latest["Time"]} for check in latest[kind])


def _name(check: Mapping[str, Any]) -> str:
    return f"check {check['CheckID']}" + (f" of {check['Service']}" if check["Service"] else "")


def _busy(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        late = facts["LateSeconds"]
        if late > _LOOP_LAG_S_MAX:
            yield Finding(
                "busy",
                "warning",
                name,
                f"its event loop lags by {format_duration(round(late, 3))}",
                "a delayed heartbeat triggers an election",
                "give the node more CPU, or move other workloads off the host",
            )


def _overloaded(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        # Nodes of the previous release shed no load.
        shed = facts.get("Shed")
        if shed and shed["Requests"] and shed["SecondsAgo"] < _SHED_RECENT_S:
            ago = format_duration(max(1, round(shed["SecondsAgo"])))
            yield Finding(
                "overloaded",
                "warning",
                name,
                f"it was overloaded {ago} ago, and has rejected {shed['Requests']} reads since it started",
                "clients get 503, and not all of them retry",
                "spread clients over more nodes, replace polling with blocking queries, or set client-rate",
            )


def _unreachable_targets(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        # Nodes of earlier releases do not report this.
        unreachable = facts.get("Unreachable")
        if unreachable and unreachable["Checks"]:
            services = f" ({', '.join(unreachable['Services'])})" if unreachable["Services"] else ""
            yield Finding(
                "unreachable-targets",
                "warning",
                name,
                f"it cannot reach the targets of {unreachable['Checks']} of its checks{services}, but others can",
                "those members probe for it, so failures are noticed later",
                "check the routes, firewall rules and DNS resolver of this node",
            )


def _xds_skipped(reports: Reports) -> Iterator[Finding]:
    found = (one for _, facts in _facts_by_node(reports) for one in facts.get("XDS", {}).get("Skipped", ()))
    for what in dict.fromkeys(f"service {one['Service']}: {one['Problem']}" for one in found):
        why = "Envoy and gRPC clients do not get this part of the service"
        yield Finding("xds-skipped", "warning", "", what, why, "correct the instance or the config entry")


def _xds_rejected(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        for one in facts.get("XDS", {}).get("Rejected", ()):
            yield Finding(
                "xds-rejected",
                "warning",
                name,
                f"xDS client {one['Client']!r} rejected the {one['Type']}: {one['Message']!r}",
                "that client keeps its previous configuration",
                "correct what the message names, or upgrade the client",
            )


def _links_down(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        for link in facts.get("Datacenters", ()):
            if link["State"] == "down" or (link["State"] == "copying" and link.get("Error")):
                yield Finding(
                    "datacenter-down",
                    "warning",
                    name,
                    f"its link to datacenter {link['Name']} is down: {link['Error'] or 'no response'}",
                    "lookups there are outdated or fail, other requests fail, and failover skips it",
                    "check that datacenter, the network, and the settings datacenters and datacenter-tokens-file",
                )


def _link_warnings(reports: Reports) -> Iterator[Finding]:
    for name, facts in _facts_by_node(reports):
        texts = list(facts.get("DatacenterWarnings", ()))
        for link in facts.get("Datacenters", ()):
            texts += [f"its link to datacenter {link['Name']}: {text}" for text in link.get("Warnings", ())]
        for text in texts:
            yield Finding(
                "datacenter-link",
                "warning",
                name,
                text,
                "requests for that datacenter may fail or find nothing",
                "check that datacenter, and the settings whose names begin with datacenter",
            )


def _not_enforcing(reports: Reports) -> Iterator[Finding]:
    names = (
        one for _, facts in _facts_by_node(reports) for one in facts.get("XDS", {}).get("NotEnforcing", ())
    )
    for name in dict.fromkeys(names):
        yield Finding(
            "mesh-not-enforcing",
            "warning",
            "",
            f"service {name} is in audit mode, and is not enforcing its intentions",
            "its Envoy sidecars allow every service, and only log the calls that they would deny",
            f"allow the callers that it needs, then run `raftreg intention enforce {name}`",
        )


def _plain_text(reports: Reports) -> Iterator[Finding]:
    found = (one for _, facts in _facts_by_node(reports) for one in facts.get("XDS", {}).get("PlainText", ()))
    for what in dict.fromkeys(f"service {one['Service']}: {one['Problem']}" for one in found):
        why = "calls in plain text are not encrypted, and no intention applies to them"
        yield Finding(
            "mesh-plain-text", "warning", "", what, why, "make each service that gets the calls strict"
        )


def _open_mesh(reports: Reports) -> Iterator[Finding]:
    if any(facts.get("MeshOpen") for _, facts in _facts_by_node(reports)):
        yield Finding(
            "mesh-open",
            "warning",
            "",
            "mutual TLS is enabled, but clients need no token for certificates",
            "anyone who reaches a node can get the certificates of services",
            "enable default-deny ACLs, and give the anonymous and default tokens no write on services",
        )


CHECKS: Final[Mapping[str, Callable[[Reports], Iterator[Finding]]]] = {
    "not-member": _non_members,
    "node-unreachable": _unreachable,
    "no-leader": _leaderless,
    "not-caught-up": _not_caught_up,
    "lag": _lag_findings,
    "clock-skew": _clock_findings,
    "slow-disk": _slow_disks,
    "disk-room": _full_disks,
    "state-quota": _full_state,
    "open-files": _low_file_limit,
    "settings-differ": _differing_settings,
    "version-differs": _differing_versions,
    "timing": _tight_timing,
    "no-cluster-key": _no_cluster_key,
    "mesh-open": _open_mesh,
    "mesh-not-enforcing": _not_enforcing,
    "mesh-plain-text": _plain_text,
    "even-voters": _even_voters,
    "flapping": _flapping,
    "unwatched": host_findings.unwatched,
    "member-drains-hosts": host_findings.drained_by_member,
    "host-without-instances": host_findings.hosts_without_instances,
    "kubernetes-sync": _failing_syncs,
    "removals-held": _removals_held,
    "name-resolution": _slow_resolution,
    "dns-port": _failing_dns,
    "busy": _busy,
    "overloaded": _overloaded,
    "unreachable-targets": _unreachable_targets,
    "xds-skipped": _xds_skipped,
    "xds-rejected": _xds_rejected,
    "datacenter-down": _links_down,
    "datacenter-link": _link_warnings,
}


CHECKED: Final = (*NOTE_FINDINGS, *CHECKS, "ghosts")


def examine(reports: Reports, ghosts_after_s: float) -> list[Finding]:
    """Return all findings, most severe first. Checks critical for over `ghosts_after_s` are reported as `ghosts`."""
    found = list(cluster_findings(reports))
    found += [finding for check in CHECKS.values() for finding in check(reports)]
    found += _long_critical(reports, ghosts_after_s)
    return sorted(found, key=lambda finding: ("error", "warning", "note").index(finding.level))

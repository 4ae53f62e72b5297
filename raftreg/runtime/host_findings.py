"""Findings about application hosts. Each may be intended, so they are notes, which leave the exit code alone."""

from collections.abc import Iterator

from raftreg.runtime.node_reports import Finding, Reports


def unwatched(reports: Reports) -> Iterator[Finding]:
    instances = _summary(reports, "Unchecked", "instances without a check")
    sessions = _summary(reports, "Sessions", "sessions without a TTL or a check of their own")
    if instances or sessions:
        yield Finding(
            "unwatched",
            "note",
            "",
            "; ".join(filter(None, (instances, sessions))),
            "if a host other than a member dies, such instances stay in the lookups and such sessions keep their locks",
            "give each instance or its host a check, and each session a TTL",
        )


def drained_by_member(reports: Reports) -> Iterator[Finding]:
    if what := _summary(reports, "DrainedByMember", "instances of other hosts that their node takes out"):
        yield Finding(
            "member-drains-hosts",
            "note",
            "",
            what,
            "a node's maintenance or failing check applies to everything that was registered through that node",
            "if it was meant for one host, remove it from the node and set agent-scope = host",
        )


def hosts_without_instances(reports: Reports) -> Iterator[Finding]:
    if what := _summary(
        reports, "WithoutInstances", "hosts with checks or maintenance, but without instances"
    ):
        yield Finding(
            "host-without-instances",
            "note",
            "",
            what,
            "the next machine with that address inherits them",
            "for a host that is gone, send PUT /v1/agent/check/deregister/ID with the IDs from `raftreg checks`",
        )


def _summary(reports: Reports, kind: str, title: str) -> str:
    """Describe one kind of problem, or return "". All nodes have the same state, so the first report is enough."""
    for report in reports:
        if found := (report.facts or {}).get("Hosts", {}).get(kind):
            return f"{title}: {found['Count']} ({', '.join(found['Names'])})"
    return ""

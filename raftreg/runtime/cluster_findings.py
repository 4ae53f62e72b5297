"""Decides whether the nodes are one healthy cluster, for `raftreg status`, `raftreg doctor` and the web UI.

Each node describes what it sees in the `Notes` of its status and of its diagnostics. `cluster_notes` merges those, and
adds what only a comparison of the nodes shows. A note's first sentence states the problem, and the rest is the fix.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftreg.runtime.node_reports import Finding, Level, NodeReport, Reports


@dataclass(frozen=True, slots=True)
class ClusterNote:
    """`node` is set if the text does not name the node that it concerns."""

    id: str
    text: str
    node: str = ""

    def __str__(self) -> str:
        return f"{self.node}: {self.text}" if self.node else self.text


# The severity and the consequence of each note that is a finding. The others describe a choice of the operator, or
# repeat a check in `findings`.
NOTE_FINDINGS: Final[dict[str, tuple[Level, str]]] = {
    "two-clusters": ("error", "clients get different data from each, and a lock can have two holders"),
    "cut-off": ("error", "it receives no writes, and does not count towards the quorum"),
    "failed": ("error", "the cluster tolerates one failure less"),
    "back-empty": ("error", "the cluster tolerates one failure less"),
    "too-old": ("error", "it cannot apply the cluster's writes"),
    "key-mismatch": ("error", "the next restart or network fault may lose the quorum"),
    "no-link": ("warning", "they cannot form a quorum together if another voter fails"),
    "key-rotation": ("warning", "anyone who has the old key can still connect"),
    "certificate": ("warning", "HTTPS and gRPC clients reject a certificate that is expired or not valid"),
    "second-process": ("warning", "it serves no data to clients that reach it"),
    "waits": ("note", "it serves no data until it is a member"),
    "level-held": ("note", "new features stay disabled"),
}
_ABOUT_THE_REPORTER: Final = ("too-old", "certificate")
_ABOUT_ANY_MEMBER: Final = ("failed", "no-link", "key-mismatch", "key-rotation")


def cluster_notes(reports: Reports) -> list[ClusterNote]:
    """Return all notes of the queried node, whose report is the first, and those that only the others can give."""
    too_old = {report.name for report in reports for note in report.notes if note["ID"] == "too-old"}
    foreign = [report for report in reports if report.other_cluster]
    cut_off = [report.name for report in cut_off_members(reports) if report.name not in too_old]
    notes = [*map(_two_clusters_note, foreign), *map(_cut_off_note, cut_off)]
    # These look down to the leader, but a restart or a replacement would not help.
    running = {*too_old, *cut_off, *(report.name for report in foreign)}
    for report in reports:
        for note in report.notes:
            if note["ID"] == "failed" and note["Values"]["Name"] in running:
                continue
            # A node that is cut off would advise recovering a cluster that still has its quorum.
            if note["ID"] == "no-majority" and report.name in cut_off:
                continue
            if note["ID"] in _ABOUT_THE_REPORTER:
                notes.append(ClusterNote(note["ID"], note["Text"], report.name))
            elif report is reports[0] or note["ID"] in _ABOUT_ANY_MEMBER:
                notes.append(ClusterNote(note["ID"], note["Text"]))
    return list(dict.fromkeys(notes))


def cut_off_members(reports: Reports) -> Iterator[NodeReport]:
    """Yield the members that respond to clients, but have no contact with the leader that the others follow."""
    if not any(report.facts and report.facts["Leader"] for report in reports):
        return
    down = {note["Values"]["Name"] for report in reports for note in report.notes if note["ID"] == "failed"}
    for report in reports:
        if report.facts is None:
            # With ACLs, such a node cannot verify the token, and so sends no facts.
            if report.is_running and report.name in down:
                yield report
        elif report.facts.get("CaughtUp", True) and not report.facts["Leader"]:
            is_member = all(note["ID"] != "outside" for note in report.notes)
            if is_member:
                yield report


def _two_clusters_note(report: NodeReport) -> ClusterNote:
    return ClusterNote(
        "two-clusters",
        f"{report.name} belongs to another cluster than the queried node, with the ID {report.other_cluster}. "
        "Save a backup of both clusters, and decide which one stays. Stop the nodes of the other one, and add "
        "them again with empty data directories.",
    )


def _cut_off_note(name: str) -> ClusterNote:
    return ClusterNote(
        "cut-off",
        f"{name} is running, but is cut off from the leader. Check the network between the Raft ports, the "
        f"cluster key, and the log of {name}.",
    )


def cluster_findings(reports: Reports) -> Iterator[Finding]:
    """Yield the notes that need attention as findings."""
    for note in cluster_notes(reports):
        # The report of the member itself says more, but the web UI has only that of the queried node.
        if note.id in ("failed", "back-empty") and len(reports) > 1:
            continue
        if note.id in NOTE_FINDINGS:
            level, why = NOTE_FINDINGS[note.id]
            what, _, fix = note.text.partition(". " if ". " in note.text else ": ")
            yield Finding(note.id, level, note.node, what, why, fix or "see the log of that node")

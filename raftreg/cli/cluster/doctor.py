"""`raftreg doctor`: diagnoses cluster problems and suggests fixes."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

import click

from raftreg.cli.cluster.cluster_ids import fetch_cluster_ids, probe_client, with_cluster_ids
from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output, seconds
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.client.environment import parse_node
from raftreg.clock import SystemClock
from raftreg.formats.addresses import HttpsAddress
from raftreg.runtime.findings import CHECKED, examine
from raftreg.runtime.node_reports import Finding, NodeReport

_EXIT_CODES: Final = {"error": 4, "warning": 3}


@click.command()
@click.option(
    "--ghosts-after",
    metavar="DURATION",
    callback=seconds,
    default="24h",
    help="Report checks that have been critical for this long.  [24h]",
)
@output
@http_address
@click.pass_context
def doctor(context: click.Context, as_json: bool, http_addr: str | None, ghosts_after: float) -> None:
    """Diagnose cluster problems and suggest fixes.

    Each member briefly measures its disk, clock and latency. Exits with 4 on an error, 3 on a warning, and 0
    otherwise.

    \b
      raftreg doctor
      raftreg doctor --json
    """
    client = client_for(http_addr)
    own = client.get("/v1/raftreg/status").table("Node", "Peers")
    peers = own["Peers"]
    if own["Node"] not in {peer["Name"] for peer in peers}:
        peers = [*peers, {"Name": own["Node"], "Voter": not peers}]
    peers.sort(key=lambda peer: peer["Name"] != own["Node"])
    with ThreadPoolExecutor() as pool:
        cluster_ids = pool.submit(fetch_cluster_ids, probe_client(http_addr), client.address, own)
        reports = list(pool.map(lambda peer: _fetch_report(client, own["Node"], peer), peers))
    reports = with_cluster_ids(reports, cluster_ids.result(), own.get("ClusterID", ""))
    findings = examine([_with_advice(report, own.get("Notes", ())) for report in reports], ghosts_after)
    if as_json:
        table.show_json({"Findings": [finding.json() for finding in findings], "Checked": list(CHECKED)})
    else:
        _print(findings, len(reports))
    context.exit(max((_EXIT_CODES.get(finding.level, 0) for finding in findings), default=0))


def _fetch_report(client: Client, own: str, peer: dict[str, Any]) -> NodeReport:
    """Fetch one member's diagnostics and estimate its clock offset."""
    name = peer["Name"]
    voter = bool(peer["Voter"])
    clock = SystemClock()
    if name != own:
        is_https = isinstance(client.address, HttpsAddress)  # never send the token over plain HTTP then
        scheme = "HTTPS" if is_https else "HTTP"
        served = peer.get(scheme)
        if not served:
            lost = "" if peer.get("Connected", True) else f", and {own} has no connection to it"
            return NodeReport(name, voter, error=f"its {scheme} port is not known{lost}")
        client = client.beside(parse_node(served, is_https=is_https))
    try:
        facts = client.get("/v1/raftreg/doctor").table("Time")
        sent = clock.wall()
        client.get("/v1/status/leader")  # This round trip bounds the error of the clock offset.
    except CommandFailed as failed:
        if name == own:
            raise
        return NodeReport(name, voter, error=str(failed))
    return NodeReport(name, voter, facts, facts["Time"] - sent, clock.wall() - sent)


def _with_advice(report: NodeReport, notes: Sequence[dict[str, Any]]) -> NodeReport:
    """Add the queried node's advice, if the member is back with an empty data directory."""
    for note in notes:
        if note["ID"] in ("back-empty", "majority-empty"):
            names = note["Values"].get("Names") or [note["Values"]["Name"]]
            if report.name in names:
                return replace(report, advice=note["Text"])
    return report


def _print(findings: list[Finding], nodes: int) -> None:
    for finding in findings:
        where = f"{finding.node}: " if finding.node else ""
        table.say(f"{finding.level}: {where}{finding.what} ({finding.id})")
        table.say(f"  why: {finding.why}")
        table.say(f"  fix: {finding.fix}")
    if not findings:
        table.say(f"no problems found: {len(CHECKED)} checks on {nodes} node{'s' * (nodes != 1)}")

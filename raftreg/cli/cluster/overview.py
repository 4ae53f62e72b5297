"""`raftreg members` and `raftreg status`: list the nodes of the cluster and their states.

The state names match `raftreg operator raft list` and the web UI:
    alive
    failed      the other nodes cannot reach it
    not ready   it is starting or catching up
    waiting     it is not a member yet
"""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import click

from raftreg.cli.cluster.cluster_ids import fetch_cluster_ids, probe_client, with_cluster_ids
from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.client.environment import parse_node
from raftreg.errors import RaftregError
from raftreg.formats.addresses import Address, HttpsAddress
from raftreg.runtime.cluster_findings import cluster_notes
from raftreg.runtime.node_reports import NodeReport

_MEMBER_STATES = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}


@click.command()
@output
@http_address
def members(as_json: bool, http_addr: str | None) -> None:
    """List the nodes of the cluster, as the queried node sees them."""
    found = client_for(http_addr).get("/v1/agent/members").rows()
    for member in found:
        member["State"] = _MEMBER_STATES.get(member["Status"], "unknown")
    if as_json:
        table.show_json(found)
        return
    rows = [(member["Name"], member["Addr"], member["Port"], member["State"]) for member in found]
    table.show(("Node", "Address", "Port", "State"), rows)


_CERT_COLUMN = "Certificate until"  # only shown where HTTPS is served
_COLUMNS = {
    "Node": "Name",
    "HTTP": "HTTP",
    "Role": "Role",
    "Term": "Term",
    "Commit": "CommitIndex",
    "Applied": "AppliedIndex",
    "Lag": "Lag",
    "Health": "State",
    _CERT_COLUMN: "CertificateExpires",
}


@dataclass(frozen=True, slots=True)
class _Row:
    """One row of `raftreg status`. `view` is the node's own status, or None if it did not respond."""

    name: str
    address: Address | None
    view: dict[str, Any] | None
    state: str
    voter: bool = True


@click.command()
@output
@http_address
def status(as_json: bool, http_addr: str | None) -> None:
    """Show the Raft role, term, indexes, lag and health of each node.

    Lag is the number of committed log entries that a node has not applied yet. Exits with 1 if there is no leader,
    if one more failure would lose the quorum, or if the nodes belong to different clusters. Links to other
    datacenters are listed too, but do not affect the exit status.

    \b
      raftreg status
      raftreg status --http-addr 10.0.0.2:8500
      raftreg status --json
    """
    client = client_for(http_addr)
    own = client.get("/v1/raftreg/status", {"links": True}).table("Node", "Peers")
    with ThreadPoolExecutor() as pool:  # Query in parallel, so that the timeouts of failed hosts overlap.
        cluster_ids = pool.submit(fetch_cluster_ids, probe_client(http_addr), client.address, own)
        rows = list(pool.map(lambda peer: _fetch_row(peer, own, client), own["Peers"]))
    reports = with_cluster_ids(_reports(own, rows), cluster_ids.result(), own.get("ClusterID", ""))
    foreign = [report.name for report in reports if report.other_cluster]
    rows = [replace(row, view=None, state="other cluster") if row.name in foreign else row for row in rows]
    committed = max((row.view["CommitIndex"] for row in rows if row.view is not None), default=0)
    nodes = [_node(row, committed) for row in rows]
    waiting = [
        {"Name": node["Name"], "Role": "stranger", "State": "waiting"} for node in own.get("Strangers", ())
    ]
    node_rows = [{name: node.get(name) for name in _COLUMNS.values()} for node in (*nodes, *waiting)]
    notes = [str(note) for note in cluster_notes(reports)]
    # 403: the token lacks operator:read. 404: an older release. 500: no leader to authorize the request.
    response = client.call("GET", "/v1/raftreg/datacenters", {"stale": True}, accept=(200, 403, 404, 500))
    links = response.rows() if response.status == 200 else []
    if as_json:
        top = {name: own.get(name) or None for name in ("ClusterID", "Leader", "FeatureLevel")}
        table.show_json(
            {**top, "Nodes": node_rows, "Notes": notes} | ({"Datacenters": links} if links else {})
        )
    else:
        _print(own, node_rows, notes)
        _print_links(links)
    if foreign:
        raise CommandFailed(f"these nodes belong to another cluster than {own['Node']}: {', '.join(foreign)}")
    _check_quorum(own, rows)


def _reports(own: dict[str, Any], rows: list[_Row]) -> list[NodeReport]:
    others = [NodeReport(row.name, row.voter, row.view) for row in rows if row.name != own["Node"]]
    return [NodeReport(own["Node"], facts=own), *others]


def _print(own: dict[str, Any], nodes: list[dict[str, Any]], notes: list[str]) -> None:
    columns = {title: name for title, name in _COLUMNS.items() if title != _CERT_COLUMN}
    if any(node[_COLUMNS[_CERT_COLUMN]] for node in nodes):
        columns = _COLUMNS
    nodes = [node | {"Role": "pending"} if node["Role"] == "stranger" else node for node in nodes]
    table.show(tuple(columns), [tuple(node[name] for name in columns.values()) for node in nodes])
    for note in notes:
        table.say(f"note: {note}")
    level = own.get("FeatureLevel")  # absent in older releases
    level_text = "" if level is None or not own.get("CaughtUp", True) else f"feature level {level}, "
    cluster = own["ClusterID"] or ("none yet" if own.get("Role") == "starting" else "in memory")
    table.say(f"cluster {cluster}, {level_text}leader {own['Leader'] or 'none'}")


def _print_links(links: list[dict[str, Any]]) -> None:
    """Print the queried node's links to other datacenters, if it has any."""
    if not links:
        return
    rows = [
        (
            *(link[name] for name in ("Name", "State", "Address", "Index", "Instances")),
            *(None if link[name] is None else f"{link[name]:.0f}ms" for name in ("AgeMs", "RoundTripMs")),
        )
        for link in links
    ]
    table.say("")
    table.show(("Datacenter", "State", "Address", "Index", "Instances", "Age", "Round trip"), rows)
    for link in links:
        for text in filter(None, (link["Error"], *link.get("Warnings", ()))):
            table.say(f"note: {link['Name']}: {text}")


def _fetch_row(peer: dict[str, Any], own: dict[str, Any], client: Client) -> _Row:
    return replace(_peer_row(peer, own, client), voter=bool(peer["Voter"]))


def _peer_row(peer: dict[str, Any], own: dict[str, Any], client: Client) -> _Row:
    name = peer["Name"]
    heard = "alive" if peer["Connected"] else "not started" if _is_forming(own) else "failed"
    if name == own["Node"]:
        return _Row(name, client.address, own, _state(own))
    is_https = isinstance(client.address, HttpsAddress)  # never send the token over plain HTTP then
    served = peer.get("HTTPS" if is_https else "HTTP")
    if not served:
        return _Row(name, None, None, heard)
    address = parse_node(served, is_https=is_https)
    try:
        view = client.beside(address).get("/v1/raftreg/status").table()
    except RaftregError:
        return _Row(name, address, None, "no response" if peer["Connected"] else heard)
    return _Row(name, address, view, _state(view))


def _is_forming(own: dict[str, Any]) -> bool:
    """Return whether the node still waits for the first election of a new cluster."""
    return bool(own.get("Role") == "starting" or not own.get("Term", 1))


def _state(view: dict[str, Any]) -> str:
    return "alive" if view["Ready"] else "not ready"


def _node(row: _Row, committed: int) -> dict[str, Any]:
    """Return a node's output fields. Unknown values are missing or None."""
    fields = {"Name": row.name, "HTTP": None if row.address is None else str(row.address), "State": row.state}
    if row.view is None:
        return fields
    view = row.view
    return fields | {
        "Role": view["Role"] if row.voter or view["Role"] == "starting" else "learner",
        "Term": view["Term"],
        "CommitIndex": view["CommitIndex"],
        "AppliedIndex": view["AppliedIndex"],
        "Lag": max(0, committed - view["AppliedIndex"]),
        "CertificateExpires": view.get("CertificateExpires"),  # absent in older releases
    }


def _check_quorum(own: dict[str, Any], rows: list[_Row]) -> None:
    """Raise CommandFailed if the cluster cannot accept writes, or one more failure would lose the quorum."""
    is_non_member = any(note["ID"] == "outside" for note in own.get("Notes", ()))
    if is_non_member or (not own["Leader"] and own["Node"] not in {peer["Name"] for peer in own["Peers"]}):
        raise CommandFailed(f"{own['Node']} is not a cluster member: see its log, or query another node")
    if not own["Leader"] and (absent := [row.name for row in rows if row.state == "not started"]):
        raise CommandFailed(f"the cluster has not formed yet: waiting for {', '.join(absent)}")
    if not own["Leader"]:
        has_notes = own.get("Advice") and own.get("Role") != "starting"
        hint = "see the notes above" if has_notes else "see the logs of the nodes"
        raise CommandFailed(f"there is no leader, so writes fail; {hint}")
    voters = [row for row in rows if row.voter]
    others = ", ".join(f"{row.name} ({row.state})" for row in voters if row.state != "alive")
    alive = sum(row.state == "alive" for row in voters)
    majority = len(voters) // 2 + 1
    if len(voters) > 1 and alive < majority:
        raise CommandFailed(f"no quorum: only {alive} of {len(voters)} voters are alive; {others}")
    if len(voters) > 2 and alive == majority:
        raise CommandFailed(f"one more failure would lose the quorum: {others}")

"""Finds the nodes that belong to another cluster than the queried one.

The cluster ID is in a response header, so this works although another cluster rejects the token.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

from raftreg.cli.common.environment import client_for
from raftreg.cli.common.transport import Client, CommandFailed, Timeouts
from raftreg.client.environment import parse_node
from raftreg.formats.addresses import Address, HttpsAddress
from raftreg.runtime.node_reports import NodeReport

_TIMEOUTS: Final = Timeouts(connect_s=2.0, answer_s=2.0, tells=False)


def probe_client(http_addr: str | None) -> Client:
    """Return the client for `fetch_cluster_ids`. Call it in the main thread, which has the command's options."""
    return client_for(http_addr, _TIMEOUTS).without_token()


def fetch_cluster_ids(client: Client, queried: Address, own: Mapping[str, Any]) -> dict[str, str]:
    """Return the cluster ID at each member's address by name, and at the client's other addresses by address.

    `own` is the status of the node at `queried`. The ID is "" for a node that is down or has no cluster yet.
    """
    is_https = isinstance(queried, HttpsAddress)
    names = {address: str(address) for address in client.addresses}
    for peer in own["Peers"]:
        served = peer.get("HTTPS" if is_https else "HTTP")
        if served and peer["Name"] != own["Node"]:
            names[parse_node(served, is_https=is_https)] = peer["Name"]
    names.pop(queried, None)
    with ThreadPoolExecutor() as pool:
        cluster_ids = pool.map(_cluster_id, map(client.beside, names))
        return dict(zip(names.values(), cluster_ids, strict=True))


def _cluster_id(node: Client) -> str:
    try:
        return node.get("/v1/status/leader").headers.get("x-raftreg-cluster-id", "")
    except CommandFailed:
        return ""


def with_cluster_ids(
    reports: Sequence[NodeReport], cluster_ids: Mapping[str, str], own_id: str
) -> list[NodeReport]:
    """Mark the reports of running nodes. A node of another cluster gets a report without facts."""
    by_name = {report.name: report for report in reports}
    for name, cluster_id in cluster_ids.items():
        report = by_name.get(name)
        if own_id and cluster_id and cluster_id != own_id:
            by_name[name] = NodeReport(
                name, voter=report is not None and report.voter, other_cluster=cluster_id
            )
        elif cluster_id and report is not None:
            by_name[name] = replace(report, is_running=True)
    return list(by_name.values())

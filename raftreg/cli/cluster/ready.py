"""`raftreg ready`: checks whether a node can serve requests, or can be stopped safely."""

import threading
from collections.abc import Callable
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output, seconds
from raftreg.cli.common.transport import Client, CommandFailed, Timeouts
from raftreg.clock import SystemClock
from raftreg.errors import ConfigError

_TIMEOUTS: Final = Timeouts(connect_s=5.0, answer_s=15.0, tells=False)
_POLL_S: Final = 0.5


@click.command()
@click.option(
    "--to-stop", is_flag=True, help="Check instead that the cluster keeps its quorum if this node stops now."
)
@click.option(
    "--wait",
    default="0s",
    callback=seconds,
    metavar="DURATION",
    help="Keep checking for up to this long.  [0s]",
)
@output
@http_address
def ready(to_stop: bool, wait: float, as_json: bool, http_addr: str | None) -> None:
    """Check that nodes are ready to serve requests.

    A node is ready when it has joined the cluster and caught up with the leader. With several addresses in
    --http-addr, all must be ready. Otherwise the command prints the reason and exits with 1.

    For a rolling upgrade, run this on one node at a time:

    \b
      raftreg ready --to-stop --wait 5m && systemctl restart raftreg && raftreg ready --wait 5m
    """
    client = client_for(http_addr, _TIMEOUTS)
    if to_stop and len(client.addresses) > 1:
        raise ConfigError("--to-stop checks one node: choose it with --http-addr HOST:PORT")
    nodes = [client.beside(address) for address in client.addresses] if client.addresses[1:] else [client]
    check = _check_stop if to_stop else _check_ready
    clock = SystemClock()
    previous = ""
    end = clock.now() + wait
    while True:
        results = [_result(node, check) for node in nodes]
        reasons = "; ".join(result["Message"] for result in results if not result["Ready"])
        if not reasons or clock.now() >= end:
            break
        if reasons != previous:
            previous = reasons
            table.warn(f"waiting: {reasons}")
        threading.Event().wait(_POLL_S)
    if as_json or len(results) > 1:
        table.show_records(("Address", "Message"), results, as_json=as_json)
    elif not reasons:
        table.say(results[0]["Message"])
    if reasons:
        raise CommandFailed(reasons)


def _result(node: Client, check: Callable[[Client], str]) -> dict[str, Any]:
    try:
        return {"Address": str(node.address), "Ready": True, "Message": check(node)}
    except CommandFailed as reason:
        return {"Address": str(node.address), "Ready": False, "Message": str(reason)}


def _check_ready(client: Client) -> str:
    """Return the node's /readyz message. Raises CommandFailed with the reason if it is not ready."""
    response = client.call("GET", "/readyz", accept=(200, 503))
    text = response.body.decode("utf-8", "replace").strip()
    if response.status != 200:
        raise CommandFailed(f"{client.address} is {text}")
    return text


def _check_stop(client: Client) -> str:
    """Return the reason why the node may stop. Raises CommandFailed if it would leave too few healthy voters."""
    own = client.get("/v1/raftreg/status", {"links": True}).table("Node", "NodeID", "Role", "Removed")
    if own["Removed"] or own["Role"] == "starting":
        return f"{own['Node']} may stop: it is not a cluster member"
    # The status is 429 if any server is unhealthy.
    health = client.call("GET", "/v1/operator/autopilot/health", accept=(200, 429)).table("Servers")
    voters = [server for server in health["Servers"] if server["Voter"]]
    others = [server for server in voters if server["ID"] != own["NodeID"]]
    if len(others) == len(voters):
        return f"{own['Node']} may stop: it is not a voter"
    needed = len(voters) // 2 + 1
    healthy = sum(server["Healthy"] for server in others)
    if healthy < needed:
        unhealthy = ", ".join(server["Name"] for server in others if not server["Healthy"])
        raise CommandFailed(
            f"{own['Node']} must not stop now: {healthy} of {len(voters)} voters would be left, and {needed} are needed"
            + (f"; {unhealthy} failed or is still catching up" if unhealthy else "")
        )
    _check_links(own, {server["Name"] for server in others if server["Healthy"]}, needed)
    return f"{own['Node']} may stop: {healthy} of {len(voters)} voters are left"


def _check_links(own: dict[str, Any], remaining: set[str], needed: int) -> None:
    """Raise CommandFailed unless one of the remaining voters can connect to enough of them to be their leader."""
    faults = [
        note
        for note in own.get("Notes", ())
        if note["ID"] in ("no-link", "key-mismatch") and remaining.issuperset(note["Values"]["Names"])
    ]
    broken_pairs = [set(note["Values"]["Names"]) for note in faults]
    for candidate in remaining:
        votes = sum({candidate, voter} not in broken_pairs for voter in remaining)
        if votes >= needed:
            return
    raise CommandFailed(f"{own['Node']} must not stop now: {faults[0]['Text']}")

"""`raftreg operator` shows and changes the members of the cluster, and maintains it."""

import sys
import threading
from contextlib import suppress
from typing import Any

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import CommandGroup, http_address, output, seconds, wide
from raftreg.cli.common.transport import Client, CommandFailed, Timeouts
from raftreg.clock import SystemClock
from raftreg.consensus.members import goes_by

# --- Waiting for a node to become a voter

_POLL_S = 0.5
_CONNECT_WAIT_S = 30.0  # time for a node to start and connect, on a busy machine
_PROMOTION_HINT = (
    "the leader will promote it when it has caught up. To follow that, run `raftreg operator raft list`."
)


def wait_for_voter(
    client: Client, member: str, timeout_s: float, *, left: str = _PROMOTION_HINT
) -> list[str]:
    """Wait until the member is a voter, and return the cluster's current warnings.

    Raises CommandFailed if the member is removed or a standby, on timeout, and on Ctrl-C. In the last two cases it may
    still be promoted, so the message ends with `left`, which says what happens next.
    """
    try:
        return _wait_for_voter(client, member, timeout_s, left)
    except KeyboardInterrupt:
        raise CommandFailed(f"stopped waiting for {member}; {left}") from None


def _wait_for_voter(client: Client, member: str, timeout_s: float, left: str) -> list[str]:
    clock = SystemClock()
    pause = threading.Event()
    began = clock.now()
    last_message = ""
    while True:
        state, warnings = _member_state(client, member)
        if state != last_message:
            _show(state)
            last_message = state
        if state == "voter":
            table.say(f"{member} is a voter, after {clock.now() - began:.0f} s")
            return warnings
        if clock.now() - began >= timeout_s:
            raise CommandFailed(f"{member} is not a voter yet ({state}); {left}")
        pause.wait(_POLL_S)


def wait_until_pending(client: Client, name: str, timeout_s: float) -> None:
    """Wait until the node `name` is pending or a member, for at most 30 s or `timeout_s`.

    A script may start a node and add it before it has connected.
    """
    clock = SystemClock()
    pause = threading.Event()
    end = clock.now() + min(timeout_s, _CONNECT_WAIT_S)
    is_reported = False
    while True:
        table = client.get("/v1/raftreg/members").table("Members", "Strangers")
        if any(is_called(row, name) for row in [*table["Strangers"], *table["Members"]]):
            return
        if clock.now() >= end:
            return  # The request that follows fails with the reason.
        if not is_reported:
            is_reported = True
            _show(f"waiting for node {name} to connect")
        pause.wait(_POLL_S)


def is_called(row: dict[str, Any], name: str) -> bool:
    """Return whether `name` identifies the node in a row of /v1/raftreg/members."""
    return goes_by(name, row["ID"], row["Name"], row["Address"])


def _member_state(client: Client, member: str) -> tuple[str, list[str]]:
    """Return a member's state and the cluster's warnings. Raises CommandFailed if it was removed or is a standby."""
    try:
        table = client.get("/v1/raftreg/members").table("Members", "Warnings")
    except CommandFailed as failed:
        return f"waiting: {failed}", []  # An election may be under way.
    for row in table["Members"]:
        if row["ID"] == member and row["Role"] == "standby":
            name = row["Name"]
            raise CommandFailed(
                f"{name} is a standby and does not vote. To change that, run `raftreg operator raft "
                f"promote {name}`."
            )
        if row["ID"] == member:
            return _describe(row), table["Warnings"]
    raise CommandFailed(f"{member} was removed from the cluster")


def _describe(row: dict[str, Any]) -> str:
    if row["Role"] == "voter":
        return "voter"
    if not row["Connected"]:
        return "not connected to the leader"
    if row["CaughtUp"]:
        return "caught up; it will be promoted if it keeps up for a few seconds"
    return f"catching up, {row['Lag']} entries behind"


def _show(state: str) -> None:
    """Print progress to standard error."""
    if state != "voter":
        click.echo(f"  {table.plain(state)}", err=True)
        sys.stderr.flush()


MEMBERS = "/v1/raftreg/members"
_TIMEOUT_S = 600.0
_COMPACT_TIMEOUTS = Timeouts(answer_s=_TIMEOUT_S)
_SILENT_S = 1.0  # The leader considers a member dead after this time without contact.


def _timeout_seconds(context: click.Context, parameter: click.Parameter, text: str) -> float:
    """Parse a duration. A number alone is in seconds."""
    with suppress(ValueError):
        if (number := float(text)) >= 0:
            return number
    return seconds(context, parameter, text)


_timeout = click.option(
    "--timeout",
    "timeout_s",
    metavar="DURATION",
    callback=_timeout_seconds,
    type=str,
    default=_TIMEOUT_S,
    help=f"How long to wait for the node to become a voter.  [{_TIMEOUT_S:g}s]",
)
_no_wait = click.option("--no-wait", is_flag=True, help="Do not wait for the node to become a voter.")
_standby = click.option(
    "--standby", is_flag=True, help="Add it as a standby: a read replica that does not vote."
)


@click.group(cls=CommandGroup)
def operator() -> None:
    """Add, remove and replace nodes, free disk space, and accept a scale-down."""


@operator.command()
@output
@http_address
def compact(as_json: bool, http_addr: str | None) -> None:
    """Remove deleted data from the disks of all members.

    Each member writes a snapshot, and deletes its older snapshots and its Raft log. Exits with 1 if deleted data may
    remain on a member, for example because it is down.
    """
    with table.progress(lambda: "compacting"):
        response = client_for(http_addr, _COMPACT_TIMEOUTS).post("/v1/raftreg/compact", {}, accept=(200, 409))
    if not response.body.startswith(b"{"):
        raise CommandFailed(response.body.decode("utf-8", "replace"))
    nodes = response.table("Nodes")["Nodes"]
    if as_json:
        table.show_json({"Nodes": nodes})
    else:
        rows = [
            (row["Node"], row["BytesBefore"], row["BytesAfter"], row["Error"] or "compacted") for row in nodes
        ]
        table.show(("Node", "Bytes before", "Bytes after", "Result"), rows)
    if failed := [row["Node"] for row in nodes if row["Error"]]:
        raise CommandFailed(
            f"Deleted data may remain on {', '.join(failed)}. Fix the cause, and compact again."
        )


@operator.command(name="accept-scale-down")
@output
@http_address
def accept_scale_down(as_json: bool, http_addr: str | None) -> None:
    """Declare that the instances that are silent now were stopped on purpose.

    They no longer count towards self-preservation, so DeregisterCriticalServiceAfter applies again after its full
    delay. Instances that fall silent later count as usual.
    """
    result = client_for(http_addr).post("/v1/raftreg/scale-down", {}).table("Accepted", "RemovalsHeld")
    if as_json:
        table.show_json(result)
        return
    table.say(f"silent instances that no longer suspend deregistration: {result['Accepted']}")
    if result["RemovalsHeld"] is not None:
        _print_notes([f"more have fallen silent meanwhile; {result['RemovalsHeld']['Text']}"])


@operator.group(cls=CommandGroup)
def raft() -> None:
    """Manage the members of the Raft cluster.

    Identify a node by its name, ID or Raft address. These commands can be sent to any node.

    \b
      raftreg operator raft list
      raftreg operator raft add n4
      raftreg operator raft remove n2
      raftreg operator raft replace n3
    """


@raft.command(name="list")
@click.option("--stale", is_flag=True, help="Show the local view of the queried node, even without a leader.")
@wide
@output
@http_address
def list_members(stale: bool, wide: bool, as_json: bool, http_addr: str | None) -> None:
    """List the members, and the pending nodes that are waiting to be added.

    Lag is the number of Raft log entries that a member is missing. Only the leader knows it.
    """
    listing = _members(client_for(http_addr), stale=stale)
    for row in listing["Members"]:
        row["State"] = _state(row)
    for row in listing["Strangers"]:
        row["State"] = "waiting"
    if as_json:
        table.show_json(listing)
        return
    rows = [_member_cells(row) for row in listing["Members"]]
    for row in listing["Strangers"]:
        state = f"waiting {row['ConnectedSeconds']:.0f}s"
        rows.append((row["Name"], "pending", state, None, "now", row["Address"], row["ID"]))
    table.show(("Node", "Role", "State", "Lag", "Contact", "Address", "Id"), rows, long=("Id",), wide=wide)
    count = sum(row["Role"] == "voter" for row in listing["Members"])
    voters = "1 voter" if count == 1 else f"{count} voters"
    table.say(
        f"cluster {listing['ClusterID'] or 'in memory'}, leader {listing['Leader'] or 'none'}, {voters}"
    )
    _print_notes([*listing["Advice"], *listing["Warnings"]])


def _members(client: Client, *, stale: bool = False) -> dict[str, Any]:
    listing = client.get(MEMBERS, {"stale": stale})
    return listing.table("Members", "Strangers", "Advice", "Warnings", "Leader", "ClusterID")


def _member_cells(row: dict[str, Any]) -> tuple[object, ...]:
    role = "leader" if row["Leader"] else row["Role"]
    heard = row["LastContactSeconds"]
    ago = "never" if heard is None else "now" if heard < 1 else f"{heard:.0f}s ago"
    return (row["Name"], role, row["State"], row["Lag"], ago, row["Address"], row["ID"])


def _state(row: dict[str, Any]) -> str:
    """Return a member's state as other commands name it, or a connected learner's catch-up progress."""
    if not row["Connected"] or (row["LastContactSeconds"] or 0) > _SILENT_S:
        return "failed"
    if row["Role"] == "learner" and row["CaughtUp"] is not None:
        return "caught up" if row["CaughtUp"] else "catching up"
    return "alive"


def _print_notes(lines: list[str]) -> None:
    for line in lines:
        table.say(f"note: {line}")


@raft.command()
@click.argument("name")
@_standby
@_no_wait
@_timeout
@http_address
def add(name: str, standby: bool, no_wait: bool, timeout_s: float, http_addr: str | None) -> None:
    """Add the pending node NAME, which was started with --join.

    The node joins as a learner, and the leader promotes it to a voter once it has caught up. The command waits for
    that. With --standby it is never promoted. To turn a voter into a standby, remove it first.

    \b
      raftreg agent --node n4 --data-dir D --raft 10.0.0.4:8300 --join 10.0.0.1:8300
      raftreg operator raft add n4
    """
    client = client_for(http_addr)
    if not no_wait:
        wait_until_pending(client, name, timeout_s)
    changed = _change(client, "add", {"Member": name, "Standby": standby})
    _print_result(changed, f"added {changed['Member']}", f"{changed['Member']} is already a member")
    if not standby and not no_wait:
        _print_notes(wait_for_voter(client, changed["Member"], timeout_s))


@raft.command()
@click.argument("name")
@http_address
def promote(name: str, http_addr: str | None) -> None:
    """Promote the standby or learner NAME to a voter. Learners are also promoted automatically."""
    changed = _change(client_for(http_addr), "promote", {"Member": name})
    _print_result(changed, f"{changed['Member']} is a voter", f"{changed['Member']} is already a voter")


@raft.command()
@click.argument("name")
@click.option("--force", is_flag=True, help="Remove a healthy node even though another one has failed.")
@http_address
def remove(name: str, force: bool, http_addr: str | None) -> None:
    """Remove the member NAME permanently, even if it is the leader.

    Afterwards, stop its process and delete its data. The request is rejected if it would lose the quorum or remove
    the last voter.
    """
    changed = _change(client_for(http_addr), "remove", {"Member": name, "Force": force})
    member = changed["Member"]
    _print_result(changed, f"removed {member}: stop it if it is still running", f"{member} is not a member")


@raft.command()
@click.argument("old")
@click.argument("new", required=False)
@click.option("--standby/--voter", default=None, help="Role of the new node.  [the role of OLD]")
@click.option("--force", is_flag=True, help="Replace a healthy node even though another one has failed.")
@_no_wait
@_timeout
@http_address
def replace(
    old: str,
    new: str | None,
    standby: bool | None,
    force: bool,
    no_wait: bool,
    timeout_s: float,
    http_addr: str | None,
) -> None:
    """Replace the member OLD with the pending node NEW, which was started with --join.

    Without NEW, the replacement has the same name as OLD, for example after a disk failure. If OLD is alive, NEW
    becomes a voter before OLD is removed; if that is interrupted, run the command again. If OLD has failed, it is
    replaced in one step. A standby is replaced by a standby.

    \b
      raftreg operator raft replace n3
      raftreg operator raft replace n1 n4
    """
    client = client_for(http_addr)
    if new is not None and not no_wait:
        wait_until_pending(client, new, timeout_s)
    if new is not None and not standby:
        rows = _members(client)["Members"]
        connected = _connected_voter(rows, old, new)
        if connected is not None:
            if not force:
                _check_others_live(rows, connected)
            _replace_connected(client, connected, new, force, no_wait, timeout_s)
            return
    body: dict[str, object] = {"Old": old, "New": new or ""}
    if standby is not None:
        body["Standby"] = standby
    if force:
        body["Force"] = True
    changed = _change(client, "replace", body)
    member = changed["Member"]
    _print_result(changed, f"{member} replaces {changed['Old']}", f"{member} has already replaced it")
    if not changed.get("Standby", standby) and not no_wait:  # absent in older releases
        _print_notes(wait_for_voter(client, changed["Member"], timeout_s))


def _connected_voter(rows: list[dict[str, Any]], old: str, new: str) -> dict[str, Any] | None:
    """Return the voter named `old` if it is connected and `new` names a different node, else None."""
    found = [row for row in rows if is_called(row, old)]
    if len(found) != 1 or found[0]["Role"] != "voter" or not found[0]["Connected"]:
        return None
    return None if is_called(found[0], new) else found[0]


def _check_others_live(rows: list[dict[str, Any]], connected: dict[str, Any]) -> None:
    """Reject replacing a live voter while another has failed, before adding any node, as the leader later would."""
    if _is_unresponsive(connected):
        return
    old = connected["Name"]
    voter_rows = [row for row in rows if row["Role"] == "voter"]
    dead = [row["Name"] for row in voter_rows if not row["Connected"] or _is_unresponsive(row)]
    if dead:
        raise CommandFailed(
            f"Removing {old} would endanger the quorum, because other voters are down "
            f"({', '.join(dead)}). Remove or replace {dead[0]} first. To accept the risk, pass `--force`."
        )


def _is_unresponsive(row: dict[str, Any]) -> bool:
    heard = row["LastContactSeconds"]
    return not row["Leader"] and (heard is None or heard > _SILENT_S)


def _replace_connected(
    client: Client, connected: dict[str, Any], new: str, force: bool, no_wait: bool, timeout_s: float
) -> None:
    old = connected["Name"]
    if no_wait:
        raise CommandFailed(
            f"{old} is alive, so it is removed only after {new} has become a voter: omit --no-wait, "
            f"or add {new} and remove {old} yourself"
        )
    changed = _change(client, "add", {"Member": new})
    _print_result(changed, f"added {changed['Member']}", f"{changed['Member']} is already a member")
    left = f"{old} has not been removed yet: run the same command again"
    wait_for_voter(client, changed["Member"], timeout_s, left=left)
    removed = _change(client, "remove", {"Member": connected["ID"], "Force": force})
    _print_result(removed, f"removed {removed['Member']}: stop it", f"{removed['Member']} is not a member")


@raft.command(name="transfer-leader")
@click.argument("name", required=False)
@http_address
def transfer_leader(name: str | None, http_addr: str | None) -> None:
    """Transfer leadership to the voter NAME, or to the most up-to-date voter."""
    response = client_for(http_addr).call("POST", "/v1/operator/raft/transfer-leader", {"id": name})
    table.say(f"{response.table('Leader')['Leader']} is the leader")


def _change(client: Client, kind: str, body: dict[str, object]) -> dict[str, Any]:
    return client.post(f"{MEMBERS}/{kind}", body).table("Member", "Old", "Changed", "Warnings")


def _print_result(changed: dict[str, Any], done: str, unchanged_text: str) -> None:
    table.say(done if changed["Changed"] else unchanged_text)
    _print_notes(changed["Warnings"])

"""`raftreg session`: lists and destroys sessions."""

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import CommandGroup, consistency, http_address, output, wide
from raftreg.formats.durations import format_duration


@click.group(cls=CommandGroup)
def session() -> None:
    """List and destroy sessions, which hold locks.

    \b
      raftreg session list
      raftreg session destroy 5d4e...
    """


@session.command(name="list")
@click.option("--node", metavar="NAME", help="Only the sessions of this node.")
@consistency
@wide
@output
@http_address
def list_sessions(
    node: str | None, stale: bool, consistent: bool, wide: bool, as_json: bool, http_addr: str | None
) -> None:
    """List sessions.

    \b
      raftreg session list
      raftreg session list --node n1
    """
    path = "/v1/session/list" if node is None else f"/v1/session/node/{node}"
    rows = client_for(http_addr).get(path, {"stale": stale, "consistent": consistent}).rows()
    if as_json:
        table.show_json(rows)
        return
    lines = []
    for row in rows:
        delay = format_duration(row["LockDelay"] / 1e9)
        lines.append((row["ID"], row["Name"] or "-", row["Node"], row["TTL"] or "-", row["Behavior"], delay))
    head = ("ID", "Name", "Node", "TTL", "Behavior", "LockDelay")
    table.show(head, lines, long=("Behavior", "LockDelay"), wide=wide)


@session.command()
@click.argument("session_id", metavar="ID")
@http_address
def destroy(session_id: str, http_addr: str | None) -> None:
    """Destroy the session ID and release its locks.

    If the session's behavior is delete, the keys that it holds are deleted.

    \b
      raftreg session destroy 5d4e1f2a-0000-0000-0000-000000000000
    """
    client = client_for(http_addr)
    existing = client.get(f"/v1/session/info/{session_id}").rows()
    if not existing:
        raise client.not_found(f"no such session {session_id}")
    client.call("PUT", f"/v1/session/destroy/{session_id}")
    click.echo(f"destroyed {session_id}")

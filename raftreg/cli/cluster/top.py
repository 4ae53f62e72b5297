"""`raftreg top`: a live view of members, write load and the least healthy services."""

import threading
from collections.abc import Iterator
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, output
from raftreg.cli.common.transport import Client, CommandFailed

_REFRESH_S: Final = 1.0
_SERVICES_MAX: Final = 10
_STATES: Final = ("Critical", "Warning", "Passing")


@click.command()
@click.option("--once", is_flag=True, help="Print once and exit.")
@output
@http_address
def top(once: bool, as_json: bool, http_addr: str | None) -> None:
    """Show a live view of members, write throughput and the least healthy services.

    The view refreshes every second until Ctrl-C. --json prints it once.

    \b
      raftreg top
      raftreg top --once
    """
    client = client_for(http_addr)
    if as_json:
        view = client.get("/v1/raftreg/cluster").table("Members", "Samples")
        services = client.get("/v1/raftreg/services", {"stale": not view["Leader"]}).rows()
        table.show_json(view | {"Services": services})
        return
    if once:
        _show(client)
        return
    try:
        while True:
            _redraw(client)
            _pause()
    except KeyboardInterrupt:
        return


def _pause() -> None:
    threading.Event().wait(_REFRESH_S)


def _redraw(client: Client) -> None:
    """Redraw the screen. Errors are displayed instead of raised, because they may be temporary."""
    click.clear()
    try:
        _show(client)
    except CommandFailed as failed:
        table.say(f"raftreg: {failed}")


def _show(client: Client) -> None:
    view = client.get("/v1/raftreg/cluster").table("Members", "Samples")
    for line in _summary(view):
        table.say(line)
    click.echo()
    columns = ("Node", "Role", "Alive", "Lag", "Version", "Disk free")
    table.show(columns, [_member(member) for member in view["Members"]])
    click.echo()
    if not view.get("CaughtUp", True):
        raise CommandFailed(
            f"{client.address} has not caught up with a leader since it started, so it cannot show services; "
            "`raftreg status` shows why"
        )
    _show_services(client.get("/v1/raftreg/services", {"stale": not view["Leader"]}).rows())
    if not view["Leader"]:
        raise CommandFailed("there is no leader, so the services may be outdated; `raftreg status` shows why")


def _show_services(services: list[dict[str, Any]]) -> None:
    worst = sorted(services, key=lambda row: [-row[state] for state in _STATES[:2]] + [row["Name"]])
    rows = worst[:_SERVICES_MAX]
    table.show(("Service", *_STATES), [(row["Name"], *(row[state] for state in _STATES)) for row in rows])
    if len(services) > len(rows):
        click.echo(f"and {len(services) - len(rows)} more")


def _summary(view: dict[str, Any]) -> Iterator[str]:
    """Yield the header lines: leader, term and the latest write metrics."""
    leader = f"leader {view['Leader']}" if view["Leader"] else "there is no leader"
    yield f"{leader}, term {view['Term']}"
    if hold := view.get("RemovalsHeld"):
        yield hold["Text"]
    if view["Samples"]:
        last = view["Samples"][-1]
        yield (
            f"{last['Writes']} writes/s, commit latency {_ms(last['CommitP50Ms'])} (median), "
            f"{_ms(last['CommitP99Ms'])} (p99)"
        )


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:g} ms"


def _member(member: dict[str, Any]) -> tuple[object, ...]:
    free = member["DiskFree"]
    room = None if free is None else f"{free / (1 << 30):.1f} GiB"
    alive = "yes" if member["Alive"] else "no"
    return member["Name"], member["Role"], alive, member["Lag"], member["Version"], room

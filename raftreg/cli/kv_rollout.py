"""`raftreg kv rollout`: tries new values on some instances of a service before all of them get the values."""

import base64
from typing import Any, Final

import click

from raftreg.cli import output as table
from raftreg.cli.environment import client_for
from raftreg.cli.options import (
    CommandGroup,
    author,
    datacenter,
    http_address,
    output,
    read_value,
    seconds,
    why_option,
    wide,
)
from raftreg.cli.transport import Client, CommandResponse
from raftreg.cli.typos import warn_about_keys
from raftreg.errors import ConfigError

_ROLLOUTS: Final = "/v1/raftreg/kv/rollouts"
_FIELDS: Final = ("ID", "Service", "Status", "Reason", "Instances", "Percent", "Steps", "Keys", "Who", "Why")


@click.group(cls=CommandGroup)
def rollout() -> None:
    """Try new values on some instances of a service first.

    A rollout is aborted automatically when one of its instances turns critical or disappears.
    """


def _steps(context: click.Context, parameter: click.Parameter, text: str | None) -> list[int] | None:
    try:
        return None if text is None else [int(step) for step in text.split(",")]
    except ValueError:
        raise click.BadParameter(f'expected percentages such as 10,50, got "{text}"') from None


def _duration(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    return None if text is None else f"{seconds(context, parameter, text):.3f}s"


@rollout.command()
@click.argument("service")
@click.argument("pairs", metavar="KEY=VALUE...", nargs=-1)
@click.option("--delete", "deleted", metavar="KEY", multiple=True, help="Also delete this key. Repeatable.")
@click.option(
    "--instance", "instances", metavar="ID", multiple=True, help="Choose this instance. Repeatable."
)
@click.option(
    "--percent", type=click.IntRange(1, 100), metavar="N", help="Choose this share of the healthy instances."
)
@click.option(
    "--steps",
    metavar="N,N,...",
    callback=_steps,
    help="Advance through these percentages, then promote automatically.",
)
@click.option("--wait", metavar="DURATION", callback=_duration, help="Duration of each step.  [5m]")
@click.option(
    "--grace",
    metavar="DURATION",
    callback=_duration,
    help="Abort when a chosen instance is critical or gone for this long.  [3s]",
)
@why_option
@output
@datacenter
@http_address
def start(
    service: str,
    pairs: tuple[str, ...],
    deleted: tuple[str, ...],
    instances: tuple[str, ...],
    percent: int | None,
    steps: list[int] | None,
    wait: str | None,
    grace: str | None,
    why: str | None,
    as_json: bool,
    http_addr: str | None,
) -> None:
    """Give new values to some instances of SERVICE. Every key needs a rule.

    Use KEY=@FILE to read a value from a file, or KEY=- for standard input.

    \b
      raftreg kv rollout start web app/timeout=5 --instance web-1
      raftreg kv rollout start web app/config=@config.json --steps 10,50 --wait 10m
    """
    if not pairs and not deleted:
        raise ConfigError("no change was given: add KEY=VALUE or --delete KEY")
    if sum(map(bool, (instances, percent, steps))) != 1:
        raise ConfigError("choose the instances with exactly one of --instance, --percent and --steps")
    if wait and not steps:
        raise ConfigError("--wait needs --steps; without steps, a rollout runs until you promote or abort it")
    changes = [*map(_change, pairs), *({"Key": key, "Delete": True} for key in deleted)]
    warn_about_keys(pair.partition("=")[0] for pair in pairs)
    options = {"Instances": instances, "Percent": percent, "Steps": steps, "Wait": wait, "Grace": grace}
    body = {"Service": service, "Changes": changes} | {name: one for name, one in options.items() if one}
    started = client_for(http_addr).post(_ROLLOUTS, body, headers=author(why)).table(*_FIELDS)
    if as_json:
        table.show_json(started)
    else:
        table.say(f"started rollout {started['ID']} on {', '.join(started['Instances'])}")


def _change(pair: str) -> dict[str, object]:
    key, equals, value = pair.partition("=")
    if not key or not equals:
        raise ConfigError(f'expected KEY=VALUE, got "{pair}"')
    return {"Key": key, "Base64": base64.b64encode(read_value(value)).decode()}


@rollout.command()
@click.argument("rollout_id", metavar="[ID]", required=False)
@wide
@output
@datacenter
@http_address
def status(rollout_id: str | None, wide: bool, as_json: bool, http_addr: str | None) -> None:
    """List the rollouts, newest first, or show the one with this ID."""
    client = client_for(http_addr)
    if rollout_id:
        response = client.call("GET", f"{_ROLLOUTS}/{rollout_id}", accept=(200, 404))
        found = _rollout_in(response, client, rollout_id)
        if as_json:
            table.show_json(found)
            return
        for name in _FIELDS:
            table.say(f"{name:11}{_cell(found[name]) or '-'}")
        return
    rollouts = client.get(_ROLLOUTS).rows()
    if as_json:
        table.show_json(rollouts)
        return
    columns = ("ID", "Service", "Status", "Instances", "Keys", "Who", "Reason")
    rows = [[_cell(one[column]) for column in columns] for one in rollouts]
    table.show(columns, rows, long=("Instances", "Who", "Reason"), wide=wide)


def _cell(value: object) -> object:
    return ",".join(map(str, value)) if isinstance(value, list) else value


def _rollout_in(response: CommandResponse, client: Client, rollout_id: str) -> dict[str, Any]:
    if response.status == 404:
        raise client.not_found(f'no such rollout "{rollout_id}"', "raftreg kv rollout status lists them")
    return response.table(*_FIELDS)


@rollout.command()
@click.argument("rollout_id", metavar="ID")
@why_option
@output
@datacenter
@http_address
def promote(rollout_id: str, why: str | None, as_json: bool, http_addr: str | None) -> None:
    """Store the values of a rollout, all at one index, so that every reader gets them."""
    _end(client_for(http_addr), rollout_id, "promote", why, as_json)


@rollout.command()
@click.argument("rollout_id", metavar="ID")
@why_option
@output
@datacenter
@http_address
def abort(rollout_id: str, why: str | None, as_json: bool, http_addr: str | None) -> None:
    """End a rollout. Its instances get the stored values again."""
    _end(client_for(http_addr), rollout_id, "abort", why, as_json)


def _end(client: Client, rollout_id: str, verb: str, why: str | None, as_json: bool) -> None:
    response = client.post(f"{_ROLLOUTS}/{rollout_id}/{verb}", {}, accept=(200, 404), headers=author(why))
    ended = _rollout_in(response, client, rollout_id)
    if as_json:
        table.show_json(ended)
    else:
        table.say(f"{ended['Status']} rollout {ended['ID']} of {', '.join(ended['Keys'])}")

"""`raftreg kv rollout`: tries new values on some instances of a service before all of them get the values."""

import base64
import shlex
import threading
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import (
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
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse, Forbidden
from raftreg.cli.common.typos import warn_about_keys
from raftreg.cli.kv.changes import rollout_command, target_options
from raftreg.clock import SystemClock
from raftreg.errors import ConfigError

_ROLLOUTS: Final = "/v1/raftreg/kv/rollouts"
_FIELDS: Final = ("ID", "Service", "Status", "Reason", "Instances", "Percent", "Steps", "Keys", "Who", "Why")
_TARGET_FIELDS: Final = ("Instance", "Address", "Health", "Version", "FetchedAt", "Waiting")
_POLL_S: Final = 0.5


@click.group(cls=CommandGroup)
def rollout() -> None:
    """Try new values on some instances of a service first.

    A step passes when each chosen instance has fetched the new values, and has then been healthy for the whole wait.
    A rollout is aborted automatically when one of its instances stays critical or disappears.
    """


def _steps(context: click.Context, parameter: click.Parameter, text: str | None) -> list[int] | None:
    try:
        steps = None if text is None else [int(step) for step in text.split(",")]
    except ValueError:
        raise click.BadParameter(f'expected percentages such as 10,50, got "{text}"') from None
    if steps and (steps != sorted(set(steps)) or steps[0] < 1 or steps[-1] > 100):
        raise click.BadParameter(f'expected percentages that increase from 1 to at most 100, got "{text}"')
    return steps


def _duration(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    return None if text is None else f"{seconds(context, parameter, text):.3f}s"


@rollout.command()
@click.argument("service")
@click.argument("pairs", metavar="KEY=VALUE...", nargs=-1)
@click.option("--delete", "deleted", metavar="KEY", multiple=True, help="Also delete this key. Repeatable.")
@click.option(
    "--instance",
    "instances",
    metavar="ID",
    multiple=True,
    help="Choose this instance, as ID~ADDRESS if several have the ID. Repeatable.",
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
@click.option(
    "--wait",
    metavar="DURATION",
    callback=_duration,
    help="How long the instances must be healthy in each step.  [5m]",
)
@click.option(
    "--grace",
    metavar="DURATION",
    callback=_duration,
    help="Abort when a chosen instance was critical or gone for this long in total.  [3s]",
)
@click.option(
    "--health-only",
    is_flag=True,
    help="Let steps pass on health alone, even if no instance has fetched the values.",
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
    health_only: bool = False,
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
    if health_only and not steps:
        raise ConfigError(
            "--health-only needs --steps; without steps, a rollout runs until you promote or abort it"
        )
    changes = [*map(_change, pairs), *({"Key": key, "Delete": True} for key in deleted)]
    warn_about_keys(pair.partition("=")[0] for pair in pairs)
    options = {
        "Instances": instances,
        "Percent": percent,
        "Steps": steps,
        "Wait": wait,
        "Grace": grace,
        "HealthOnly": health_only,
    }
    body = {"Service": service, "Changes": changes} | {name: one for name, one in options.items() if one}
    started = start_rollout(client_for(http_addr), body, why)
    if as_json:
        table.show_json(started)
    else:
        table.say(f"started rollout {started['ID']} on {', '.join(started['Instances'])}")


def start_rollout(client: Client, body: dict[str, Any], why: str | None) -> dict[str, Any]:
    response = client.post(_ROLLOUTS, body, accept=(200, 400), headers=author(why))
    if response.status == 200:
        return response.table(*_FIELDS)
    if b'unknown field "HealthOnly"' in response.body:
        raise CommandFailed(f"{client.address} is too old for --health-only. Upgrade all nodes first.")
    raise client.failure(response)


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
    """List the rollouts, newest first, or show one with the version that each instance has fetched."""
    client = client_for(http_addr)
    if rollout_id:
        response = client.call("GET", f"{_ROLLOUTS}/{rollout_id}", accept=(200, 404))
        found = _rollout_in(response, client, rollout_id)
        if as_json:
            table.show_json(found)
            return
        for name in _FIELDS:
            table.say(f"{name:11}{_cell(found[name]) or '-'}")
        if found.get("Waiting"):
            table.say(f"{'Waiting':11}{found['Waiting']}")
        if found.get("Targets"):
            table.say("")
            table.show_records(_TARGET_FIELDS, found["Targets"], as_json=False)
        return
    rollouts = client.get(_ROLLOUTS).rows()
    if as_json:
        table.show_json(rollouts)
        return
    columns = ("ID", "Service", "Status", "Instances", "Keys", "Who", "Reason")
    rollouts = [one | {"Reason": one["Reason"] or one.get("Waiting")} for one in rollouts]
    rows = [[_cell(one[column]) for column in columns] for one in rollouts]
    table.show(columns, rows, long=("Instances", "Who", "Reason"), wide=wide)


def _cell(value: object) -> object:
    return ",".join(map(str, value)) if isinstance(value, list) else value


def _rollout_in(response: CommandResponse, client: Client, rollout_id: str) -> dict[str, Any]:
    if response.status == 404:
        raise client.not_found(
            f'no such rollout "{rollout_id}"', f"{rollout_command(client, 'status')} lists them"
        )
    return response.table(*_FIELDS)


def _timeout(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    return None if text is None else seconds(context, parameter, text)


@rollout.command()
@click.argument("rollout_id", metavar="ID")
@click.option(
    "--timeout", metavar="DURATION", callback=_timeout, help="Exit with 1 if it still runs after this long."
)
@output
@datacenter
@http_address
def wait(rollout_id: str, timeout: float | None, as_json: bool, http_addr: str | None) -> None:
    """Wait until a rollout ends, and print its progress. Exits with 1 if it was aborted.

    The rollout continues if this command is interrupted or times out.
    """
    if not rollout_id:
        raise ConfigError("the ID is empty; raftreg kv rollout status lists the rollouts")
    client = client_for(http_addr)
    ended = wait_for_rollout(client, rollout_id, timeout, quiet=as_json)
    revert = [_revert_command(client, ended)] if ended["Status"] == "promoted" else []
    if as_json:
        table.show_json(ended | {"Revert": revert})
    if ended["Status"] != "promoted":
        raise CommandFailed(f"rollout {rollout_id} was aborted: {ended['Reason']}")
    if not as_json:
        table.say(f"promoted rollout {rollout_id} of {', '.join(ended['Keys'])}: {ended['Reason']}")
        table.say("to revert this, run:")
        table.say(f"  {revert[0]}")


def _revert_command(client: Client, promoted: dict[str, Any]) -> str:
    keys = promoted["Keys"]
    index = str(promoted["ModifyIndex"])
    folders = [keys[0][: end + 1] for end, char in enumerate(keys[0]) if char == "/"]
    folder = max((one for one in folders if all(key.startswith(one) for key in keys)), default="")
    return shlex.join(["raftreg", "kv", "rollback", folder, "--undo", index, *target_options(client)])


def wait_for_rollout(
    client: Client, rollout_id: str, timeout_s: float | None = None, *, quiet: bool = False
) -> dict[str, Any]:
    """Return a rollout once it is promoted or aborted. Errors after the first response are retried."""
    clock = SystemClock()
    path = f"{_ROLLOUTS}/{rollout_id}"
    deadline = float("inf") if timeout_s is None else clock.now() + timeout_s
    last_line = ""
    while True:
        try:
            response = client.call("GET", path, accept=(200, 404))
        except CommandFailed as failed:
            if not last_line or isinstance(failed, Forbidden):
                raise
            line = f"{failed}; retrying"
            if line != last_line:
                table.warn(line)
        else:
            found = _rollout_in(response, client, rollout_id)
            if found["Status"] != "running":
                return found
            line = _progress_line(found)
            if line != last_line and not quiet:
                table.say(line)
        last_line = line
        if clock.now() >= deadline:
            raise CommandFailed(
                f"rollout {rollout_id} has not ended after {timeout_s:g}s. "
                f"To end it, run `{rollout_command(client, 'abort', rollout_id)}`."
            )
        threading.Event().wait(max(0.0, min(_POLL_S, deadline - clock.now())))


def _progress_line(found: dict[str, Any]) -> str:
    steps = found["Steps"]
    percent = found["Percent"]
    count = len(found["Instances"])
    line = f"{count} instance{'' if count == 1 else 's'}"
    if percent in steps:
        line = f"step {steps.index(percent) + 1} of {len(steps)} ({percent}%), {line}"
    return f"{line}: {found['Waiting']}" if found.get("Waiting") else line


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

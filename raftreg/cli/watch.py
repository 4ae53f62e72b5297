"""`raftreg watch`: prints a query's result, or runs a command, on every change."""

import json
import os
import subprocess
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from raftreg.cli import output
from raftreg.cli.environment import client_for
from raftreg.cli.options import always_json, datacenter, http_address
from raftreg.cli.transport import Client, CommandFailed
from raftreg.errors import ConfigError

_COMMAND: Final = "raftreg.command"
_WAIT: Final = "20s"  # below the client's response timeout
_PAUSE_S: Final = 1.0  # after a failure
# Watch type -> (path with a NAME, path without one)
_PATHS: Final[dict[str, tuple[str | None, str | None]]] = {
    "key": ("/v1/kv/", None),
    "prefix": ("/v1/kv/", None),
    "service": ("/v1/health/service/", None),
    "services": (None, "/v1/catalog/services"),
    "checks": ("/v1/health/checks/", "/v1/health/state/any"),
}


class _WithCommand(click.Command):
    """Splits off the arguments after `--`, because click would take the first one for NAME."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        ctx.meta[_COMMAND] = args[end + 1 :]
        return super().parse_args(ctx, args[:end])


@click.command(
    cls=_WithCommand,
    short_help="Print a key or service on every change, or run a command.",
    options_metavar="[OPTIONS]",
)
@click.argument("what", type=click.Choice(list(_PATHS)), metavar="|".join(_PATHS))
@click.argument("name", required=False, metavar="[NAME] [-- COMMAND...]")
@click.option(
    "--instance",
    metavar="ID",
    help="For key and prefix: include the values that a rollout gives this instance.",
)
@always_json
@datacenter
@http_address
@click.pass_context
def watch(
    context: click.Context, what: str, name: str | None, http_addr: str | None, instance: str | None = None
) -> None:
    """Print a key, a prefix, a service, all services or checks, and again on every change, until Ctrl-C.

    Each result is the HTTP API's response as one line of JSON; a missing key is null. With COMMAND, the result goes
    to its standard input and the index to CONSUL_INDEX, as with consul watch.

    \b
      raftreg watch service web
      raftreg watch key app/colour -- ./reload.sh
      raftreg watch checks web
    """
    named_path, without = _PATHS[what]
    if (named_path if name else without) is None:
        raise ConfigError(
            f"watch {what} takes no name" if name else f"NAME is missing: raftreg watch {what} NAME"
        )
    path = f"{named_path}{name}" if name else str(without)
    if instance is not None:
        if what not in ("key", "prefix"):
            raise ConfigError("--instance applies only to watch key and watch prefix")
        path = f"/v1/raftreg/kv/value/{name}"
    try:
        for index, response in _changes(client_for(http_addr), path, what, instance):
            _deliver(context.meta[_COMMAND], index, json.dumps(response))
    except KeyboardInterrupt:
        return


def _changes(client: Client, path: str, what: str, instance: str | None) -> Iterator[tuple[int, Any]]:
    """Yield (index, value) now and whenever the value changes. Errors after the first result are retried."""
    index, last, is_first, failure = 0, None, True, ""
    while True:
        wait = {"index": index, "wait": _WAIT} if index else {}
        try:
            parameters = {"recurse": what == "prefix", "instance": instance, **wait}
            response = client.call("GET", path, parameters, accept=(200, 404))
        except CommandFailed as failed:
            if is_first:
                raise
            if str(failed) != failure:
                failure = str(failed)
                output.warn(f"{failure}; retrying")
            threading.Event().wait(_PAUSE_S)
            continue
        new_index = response.index
        # A restored cluster may have a lower index.
        index, failure = (new_index if new_index >= index else 0), ""
        found = response.json() if response.status == 200 else []
        if what == "key":
            found = response.rows()[0] if found else None
        if is_first or found != last:
            yield new_index, found
        last, is_first = found, False


def _deliver(command: Sequence[str], index: int, text: str) -> None:
    """Print the text, or run the command with it as input. Raises CommandFailed if the command cannot run."""
    if not command:
        click.echo(text)
        return
    environ = os.environ | {"CONSUL_INDEX": str(index)}
    try:
        subprocess.run(command, input=text.encode() + b"\n", env=environ, check=False)
    except OSError as error:
        raise CommandFailed(f"{command[0]} cannot be run: {error.strerror}") from None

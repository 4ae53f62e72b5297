"""`raftreg watch`: prints a query's result, or runs a command, on every change."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import click

from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import always_json, datacenter, http_address
from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.supervisor.child import run_handler
from raftreg.cli.supervisor.signals import reap_orphans_as_pid_1
from raftreg.client.failover import RegistryRequest
from raftreg.errors import ConfigError

_COMMAND: Final = "raftreg.command"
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
    to its standard input and the index to CONSUL_INDEX, as with consul watch. With --instance, a rollout counts the
    values as fetched only once COMMAND has succeeded.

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
    client = client_for(http_addr)
    parameters = {
        "dc": client.datacenter or None,
        "recurse": what == "prefix",
        "instance": instance,
        "peek": instance is not None,
    }
    request = RegistryRequest("GET", path, parameters, accept=(200, 404))
    reap_orphans_as_pid_1()
    with suppress(KeyboardInterrupt):
        # A wrong address, token or name ends the command here. Later failures are retried.
        first = client.call("GET", path, parameters, accept=request.accept)
        if "x-consul-index" not in first.headers:
            raise CommandFailed(
                f"{client.address} cannot watch {path}. Upgrade that node, or use another one."
            )
        from raftreg.cli.watches.following import FollowedQuery, library_requests

        with library_requests(client) as requests:
            query = FollowedQuery(requests, request, what, name or "")
            for result in query.results():
                code = _deliver(context.meta[_COMMAND], result.raft_index, json.dumps(result.document))
                query.is_applied = code == 0
                if code and instance is not None:
                    output.warn(
                        f"The command exited with code {code}, so a rollout of these values will not advance."
                    )
                elif code:
                    output.warn(f"The command exited with code {code}. It runs again at the next change.")


def _deliver(command: Sequence[str], index: int, text: str) -> int:
    """Print the text, or run the command with it as input. Return the exit code, or raise CommandFailed."""
    if not command:
        click.echo(text)
        return 0
    environ = os.environ | {"CONSUL_INDEX": str(index)}
    try:
        return run_handler(command, environ, text.encode() + b"\n")
    except OSError as error:
        raise CommandFailed(f"{command[0]} cannot be run: {error.strerror}") from None

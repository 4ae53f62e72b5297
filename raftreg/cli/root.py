"""The top-level `raftreg` command, and error reporting for all subcommands."""

import sys
from collections.abc import Iterable, Mapping
from functools import partial

import click

from raftreg import __version__
from raftreg.cli.common import output as table
from raftreg.cli.common.options import WORDS, CommandGroup, output, tls_options, token_file
from raftreg.cli.common.standard_output import OutputFailed, checked_output
from raftreg.errors import ConfigError, RaftregError

# The sections of `raftreg --help`, with the module of each command. Only the requested module is imported.
_SECTIONS = {
    "Try it out": {
        "dev": "cluster.agent",
        "demo": "trials.demo",
        "bench": "trials.bench",
        "verify": "trials.verify",
    },
    "Services": {
        "services": "services.group",
        "checks": "services.checks",
        "explain": "services.explain",
        "maint": "services.maint",
        "run": "services.run",
        "kubernetes": "services.kubernetes",
    },
    "Keys and locks": {"kv": "kv.group", "lock": "kv.lock", "session": "kv.session"},
    "Follow changes": {"watch": "watches.watch", "events": "watches.events"},
    "Traffic routing": {"envoy": "mesh.envoy", "fault": "mesh.fault", "export": "services.export"},
    "Mutual TLS": {"mesh": "mesh.group", "intention": "mesh.intention"},
    "Set up a cluster": {
        "agent": "cluster.agent",
        "init": "cluster.init",
        "config": "cluster.config",
        "keygen": "cluster.keygen",
        "tls": "cluster.tls",
    },
    "Monitor a cluster": {
        "status": "cluster.overview",
        "members": "cluster.overview",
        "top": "cluster.top",
        "doctor": "cluster.doctor",
        "ready": "cluster.ready",
        "monitor": "cluster.monitor",
    },
    "Maintain a cluster": {
        "operator": "cluster.operator",
        "snapshot": "cluster.snapshot",
        "recover": "cluster.recover",
    },
    "Access control": {"acl": "acl", "login": "login", "logout": "login"},
    "Migrate": {"consul": "consul.group"},
    "Other": {"completion": "completion", "help": "root", "version": "root"},
}
_LAZY_COMMANDS = {
    name: f"{module}:{name}"
    for names in _SECTIONS.values()
    for name, module in names.items()
    if module != "root"
}


class _Commands(CommandGroup):
    """Reports expected errors in one line on standard error, with exit code 1, or 2 for wrong usage."""

    def sections(self, ctx: click.Context) -> Mapping[str, Iterable[str]]:
        return _SECTIONS

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[WORDS] = tuple(args)
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            return _end(ctx, error)

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            return _end(ctx, error)
        except RaftregError as error:
            ctx.exit(show_error(error))


def show_error(error: RaftregError) -> int:
    """Print one line for an expected error. Return the exit code."""
    table.warn(str(error))
    return 2 if isinstance(error, ConfigError) else 1


def _end(context: click.Context, error: click.UsageError) -> list[str]:
    """Print a one-line usage error and exit with 2. A group without a subcommand shows its help instead."""
    # By name, because click 8.1 lacks the class. It prints the help without raising an error.
    if type(error).__name__ == "NoArgsIsHelpError":
        raise error
    # Imported late, because only usage errors need it.
    from raftreg.cli.common.usage_errors import one_line

    table.warn(one_line(error, context))
    context.exit(2)


@click.group(
    cls=_Commands,
    lazy_commands=_LAZY_COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(__version__, "--version", message="raftreg %(version)s")
@click.option(
    "--http-addr", metavar="HOST:PORT,...", help="Nodes to send requests to. Also accepted after the command."
)
@token_file
@partial(tls_options, hidden=False)
def raftreg(http_addr: str | None) -> None:
    """A Raft-replicated service registry and key-value store with a Consul-compatible API.

    \b
    Try it:
      raftreg dev
      raftreg kv put greeting hello
      raftreg kv get greeting
    """


@raftreg.command()
@output
def version(as_json: bool) -> None:
    """Print the version."""
    click.echo(f'{{"Version": "{__version__}"}}' if as_json else f"raftreg {__version__}")


@raftreg.command(name="help")
@click.argument("words", metavar="[COMMAND]...", nargs=-1)
@click.pass_context
def show_help(context: click.Context, words: tuple[str, ...]) -> None:
    """Show the help of a command, as in raftreg help kv put."""
    here = context.find_root()
    for word in words:
        group = here.command
        command = group.get_command(here, word) if isinstance(group, click.Group) else None
        if command is None:
            raise click.UsageError(f"No such command '{word}'.", here)
        here = click.Context(command, info_name=word, parent=here)
    click.echo(here.get_help())


def main() -> None:
    """Run the command line and exit."""
    try:
        with checked_output():
            sys.exit(raftreg.main(prog_name="raftreg", standalone_mode=True))
    except OutputFailed as error:
        sys.exit(show_error(error))
    finally:
        _discard_unwritable_warnings()


def _discard_unwritable_warnings() -> None:
    """Keep the command's exit code, which Python replaces with 120 if it cannot flush standard error at the end."""
    try:
        if sys.stderr is not None:
            sys.stderr.flush()
    except OSError:
        sys.stderr = None

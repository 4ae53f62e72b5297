"""Options, file arguments and the click group class that several commands share."""

import functools
import getpass
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from raftreg.cli.common.output import warn
from raftreg.cli.common.transport import CommandFailed
from raftreg.client.environment import ReloadingTls, find_variable
from raftreg.client.keys.authors import author_headers
from raftreg.formats.durations import parse_duration
from raftreg.formats.text_files import decode_text
from raftreg.tls.client import ClientTls

# --- TLS options and environment variables, named as in `consul`

F = TypeVar("F", bound=Callable[..., object])
_META: Final = "raftreg.tls"  # context key for the TLS option values
# (option, variable without its RAFTREG_ or CONSUL_ prefix, help text)
_OPTIONS: Final = (
    ("--ca-file", "CACERT", "PEM file with the CAs to trust for https://"),
    ("--ca-path", "CAPATH", "Directory of PEM files with the CAs to trust"),
    ("--client-cert", "CLIENT_CERT", "PEM file with the client certificate for mutual TLS"),
    ("--client-key", "CLIENT_KEY", "PEM file with its private key"),
    ("--tls-server-name", "TLS_SERVER_NAME", "Host name to expect in the node's certificate"),
)


def tls_options(function: F, *, hidden: bool = True) -> F:
    """Add the TLS options. Every client command accepts them, but only `raftreg --help` lists them."""
    for option, variable, meaning in reversed(_OPTIONS):
        function = click.option(
            option,
            metavar="NAME" if "name" in option else "DIR" if "path" in option else "FILE",
            expose_value=False,
            callback=_remember_tls,
            hidden=hidden,
            help=f"{meaning}.  [RAFTREG_{variable} or CONSUL_{variable}]",
        )(function)
    return function


def _remember_tls(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value:
        context.meta.setdefault(_META, {})[parameter.opts[0]] = value


def find_tls(environ: Mapping[str, str] = os.environ) -> Callable[[], ClientTls]:
    """Return a function that builds the current command's TLS settings, and can be called from any thread.

    The function reads files again when they change. It raises ConfigError if a file has never been usable.
    """
    return ReloadingTls(environ, _options_as_env(), warn, inform=warn)


def tls_files(environ: Mapping[str, str] = os.environ) -> dict[str, str | None]:
    """Return the current command's TLS options, with environment fallbacks, keyed by variable name."""
    given = _options_as_env()
    return {variable: given.get(variable) or find_variable(variable, environ) for _, variable, _ in _OPTIONS}


def _options_as_env() -> dict[str, str]:
    context = click.get_current_context(silent=True)
    given: dict[str, str] = context.meta.get(_META, {}) if context else {}
    return {variable: given[option] for option, variable, _ in _OPTIONS if option in given}


# --- Command groups

WORDS = "raftreg.words"  # context key for the raw command line arguments
_LENGTH_MAX = 500  # summary length; click's default depends on the terminal


class CommandGroup(click.Group):
    """A click group that lists its commands in sections, and can import a command when it is first needed."""

    def __init__(self, *arguments: Any, lazy_commands: Mapping[str, str] | None = None, **named: Any) -> None:
        """`lazy_commands` maps command names to `module:attribute`, for modules in `raftreg.cli`."""
        super().__init__(*arguments, **named)
        self._lazy_commands = lazy_commands or {}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*super().list_commands(ctx), *self._lazy_commands})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._lazy_commands:
            return super().get_command(ctx, cmd_name)
        module, _, attribute = self._lazy_commands[cmd_name].partition(":")
        command = getattr(import_module(f"raftreg.cli.{module}"), attribute)
        assert isinstance(command, click.Command)
        return command

    def sections(self, ctx: click.Context) -> Mapping[str, Iterable[str]]:
        """Return the names of the commands under each heading."""
        return {"Commands": self.list_commands(ctx)}

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write all sections, with their descriptions in the same column."""
        width = max(map(len, self.list_commands(ctx)))
        for heading, names in self.sections(ctx).items():
            commands = [(name.ljust(width), self.get_command(ctx, name)) for name in names]
            rows = [(name, one.get_short_help_str(_LENGTH_MAX)) for name, one in commands if one is not None]
            with formatter.section(heading):
                formatter.write_dl(rows)


# --- File arguments


def read_given(name: str) -> str:
    """Return the text of a file, or of standard input for `-`. Raises CommandFailed if it cannot be read."""
    content = sys.stdin.buffer.read() if name == "-" else read_bytes(name)
    try:
        return decode_text(content)
    except ValueError as error:
        raise CommandFailed(f"{display_name(name)} {error}") from None


def display_name(name: str) -> str:
    """Return what error messages call a file argument."""
    return "standard input" if name == "-" else name


def read_bytes(name: str) -> bytes:
    """Return the content of a file. Raises CommandFailed if it cannot be read."""
    try:
        return Path(name).expanduser().read_bytes()
    except (OSError, RuntimeError) as error:
        raise CommandFailed(f"{name} cannot be read: {getattr(error, 'strerror', None) or error}") from None


def read_value(text: str) -> bytes:
    """Return the value for a key: the text itself, standard input for `-`, or a file's content for `@FILE`."""
    if text == "-":
        return sys.stdin.buffer.read()
    if text.startswith("@"):
        return read_bytes(text[1:])
    return text.encode("utf-8", "surrogateescape")


_AUTHOR_MAX: Final = 64
_WHY_MAX: Final = 256


def _check_why(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    if text and len(text) > _WHY_MAX:
        raise click.BadParameter(f"must be at most {_WHY_MAX} characters, got {len(text)}")
    return text


why_option = click.option(
    "--why", metavar="TEXT", callback=_check_why, help="The reason, for histories and the event stream."
)


def author(why: str | None) -> dict[str, str]:
    """Return the headers that record the user's login name and the reason for a write."""
    try:
        who = getpass.getuser()[:_AUTHOR_MAX]
    except (KeyError, OSError):
        # The user ID has no name, as in many containers.
        who = None
    return author_headers(who, why)


TOKEN_FILE: Final = "raftreg.token-file"  # context key for the --token-file value


def http_address(function: F) -> F:
    """Add --http-addr, --token-file and the TLS options.

    The command gets only `http_addr`, to pass to `client_for`, which reads the others from the click context.
    """
    return click.option(
        "--http-addr",
        metavar="[https://]HOST:PORT,...",
        help="Nodes to send requests to, in failover order.  [RAFTREG_HTTP_ADDR, CONSUL_HTTP_ADDR or "
        "127.0.0.1:8500]",
    )(token_file(tls_options(function)))


def token_file(function: F) -> F:
    """Add --token-file. Its value is stored in the click context, where `find_token` reads it."""
    return click.option(
        "--token-file",
        metavar="FILE",
        expose_value=False,
        callback=_remember_token_file,
        help="File with the ACL token.  [RAFTREG_HTTP_TOKEN or CONSUL_HTTP_TOKEN, or their _FILE variants]",
    )(function)


def _remember_token_file(context: click.Context, parameter: click.Parameter, name: str | None) -> None:
    if name:
        context.meta[TOKEN_FILE] = name


DATACENTER: Final = "raftreg.datacenter"  # context key for the --dc value


def datacenter(function: F) -> F:
    """Add --dc. Its value is stored in the click context, where `client_for` reads it."""
    return click.option(
        "--dc",
        metavar="NAME",
        expose_value=False,
        callback=_remember_datacenter,
        help="Datacenter to send requests to.  [that of the node]",
    )(function)


def _remember_datacenter(context: click.Context, parameter: click.Parameter, name: str | None) -> None:
    # Usually an unset shell variable. Ignoring it would send writes to the local datacenter.
    if name == "":
        raise click.BadParameter("must not be empty")
    if name:
        context.meta[DATACENTER] = name


def consistency(function: F) -> F:
    """Add --stale and --consistent to a command that reads."""
    stale = click.option(
        "--stale",
        is_flag=True,
        help="Read the node's local state, even without a leader. It may be outdated.",
    )
    consistent = click.option(
        "--consistent",
        is_flag=True,
        help="Linearizable read: the leader first confirms its leadership with a quorum.",
    )
    return stale(consistent(function))


def output(function: Callable[..., None]) -> Callable[..., None]:
    """Add --output table|json and --json to a command, which gets `as_json`."""

    @functools.wraps(function)
    def run(*arguments: Any, output: str, is_json: bool, **named: Any) -> None:
        function(*arguments, as_json=is_json or output == "json", **named)

    formats = click.Choice(["table", "json"])
    choice = click.option("-o", "--output", type=formats, default="table", help="Output format.  [table]")
    return choice(click.option("--json", "is_json", is_flag=True, help="Short for --output json.")(run))


json_flag = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
always_json = click.option(
    "--json", is_flag=True, expose_value=False, help="Print JSON, which is the default."
)
wide = click.option("--wide", is_flag=True, help="Show all columns in full on a terminal, as in a pipe.")


def seconds(context: click.Context, parameter: click.Parameter, text: str) -> float:
    """Option callback: parse a duration such as 1m30s into seconds."""
    try:
        found = parse_duration(text.strip())
    except ValueError:
        found = -1.0
    if found < 0:
        raise click.BadParameter(
            f'expected a duration such as 500ms, 10s or 5m, got "{text}"', context, parameter
        )
    return found


def parse_pairs(texts: Iterable[str], option: str = "--meta") -> dict[str, str]:
    """Parse the values of an option that accepts KEY=VALUE. Raises BadParameter for other text."""
    pairs = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise click.BadParameter(f'expected KEY=VALUE, got "{text}"', param_hint=option)
        pairs[key] = value
    return pairs

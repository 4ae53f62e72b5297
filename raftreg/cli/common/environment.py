"""Finds the node addresses and the token for a command, in its options and in the environment."""

import os
from collections.abc import Mapping
from functools import partial

import click

from raftreg.cli.common.options import DATACENTER, TOKEN_FILE, find_tls
from raftreg.cli.common.output import warn
from raftreg.cli.common.transport import Client, CommandFailed, Timeouts, TokenSource
from raftreg.client.environment import (
    THIS_MACHINE,
    find_variable,
    parse_node,
    parse_nodes,
    token_place,
    token_source,
    wants_https,
)
from raftreg.errors import ConfigError

# --- The ACL token, from a file or an environment variable
#
# There is no --token option, because other users can read the process list.


def find_token(environ: Mapping[str, str] = os.environ) -> TokenSource:
    """Return a function that gets the current command's token for each request.

    It rereads the token file every time, so the token can be rotated while a command runs. For an invalid token it
    raises CommandFailed, without revealing the value.
    """
    file = _given_file()
    source: TokenSource | None = None

    def token() -> str:
        nonlocal source
        try:
            source = source or token_source(None, environ, file)
            return source()
        except ConfigError as error:
            raise CommandFailed(str(error)) from None

    return token


def find_place(environ: Mapping[str, str] = os.environ) -> tuple[str, str]:
    """Return the (file, variable) that holds the current command's token. Both are "" if there is no token."""
    return token_place(environ, _given_file())


def _given_file() -> str | None:
    context = click.get_current_context(silent=True)
    return context.meta.get(TOKEN_FILE) if context else None


def client_for(http_addr: str | None, patience: Timeouts | None = None) -> Client:
    """Return a client for `http_addr`, else a parent command's --http-addr, else the environment's address.

    The client uses the command's token, TLS options and --dc. Raises ConfigError for an invalid address.
    """
    context = click.get_current_context(silent=True)
    datacenter = context.meta.get(DATACENTER, "") if context else ""
    create = partial(Client, patience=patience, token=find_token(), tls=find_tls(), datacenter=datacenter)
    while context is not None and not http_addr:
        http_addr = context.params.get("http_addr")
        context = context.parent
    chosen = http_addr or find_variable("HTTP_ADDR", os.environ)
    if chosen is None:
        here = parse_node(THIS_MACHINE, is_https=wants_https(os.environ))
        return create(here, is_default=True)
    addresses = parse_nodes(chosen.split(","), os.environ, warn)
    if not addresses:
        raise ConfigError(f'expected HOST:PORT, or several separated by commas, got "{chosen}"')
    return create(*dict.fromkeys(addresses))

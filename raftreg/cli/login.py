"""`raftreg login` and `raftreg logout`: exchange a workload's JWT for an ACL token, and revoke it."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, json_flag, parse_pairs, read_given
from raftreg.cli.common.output import show_json
from raftreg.cli.common.transport import Client, CommandFailed


@click.command()
@click.option("--method", "-method", required=True, metavar="NAME", help="Name of the auth method.")
@click.option(
    "--bearer-token-file",
    "-bearer-token-file",
    "proof",
    required=True,
    metavar="FILE|-",
    help="File with the JWT to log in with.",
)
@click.option(
    "--token-sink-file",
    "-token-sink-file",
    "sink",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the new token to this file instead of printing it.",
)
@click.option(
    "--meta",
    "-meta",
    "pairs",
    metavar="KEY=VALUE",
    multiple=True,
    help="Metadata for the token's description. Repeatable.",
)
@json_flag
@http_address
def login(
    http_addr: str | None,
    method: str,
    proof: str,
    sink: Path | None,
    pairs: tuple[str, ...],
    as_json: bool = False,
) -> None:
    """Exchange a JWT (workload identity) for an ACL token.

    \b
      raftreg login --method ci --bearer-token-file job.jwt --token-sink-file token
      raftreg kv get app/greeting --token-file token
      raftreg logout --token-file token
    """
    body = {"AuthMethod": method, "BearerToken": read_given(proof).strip(), "Meta": parse_pairs(pairs)}
    token = _log_in(client_for(http_addr).without_token(), body)
    if sink is not None:
        _store(sink, token.pop("SecretID"))
    if as_json:
        show_json(token)
    elif sink is None:
        click.echo(token["SecretID"])


def _log_in(client: Client, body: Mapping[str, object]) -> dict[str, Any]:
    """Log in and return the new token. Raises CommandFailed if the login is rejected."""
    response = client.post("/v1/acl/login", body, accept=(200, 403))
    if response.status == 200:
        return response.table("SecretID")
    message = response.body.decode("utf-8", "replace").strip()
    if message == "ACL not found":
        raise CommandFailed(f'no such auth method "{body["AuthMethod"]}"')
    hint = response.headers.get("x-raftreg-hint")
    raise CommandFailed(f"login rejected: {message}" + (f"; {hint}" if hint else ""))


def _store(file: Path, secret: str) -> None:
    """Write the secret with mode 0600. The write is atomic, because other programs may read the file at any time."""
    new = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        with open(
            os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="ascii"
        ) as handle:
            handle.write(secret)
        new.replace(file)
    except OSError as error:
        new.unlink(missing_ok=True)
        raise CommandFailed(f"{file} cannot be written: {error.strerror}") from None


@click.command()
@http_address
def logout(http_addr: str | None) -> None:
    """Delete the current token, if it came from raftreg login."""
    client_for(http_addr).call("POST", "/v1/acl/logout")

"""`raftreg acl bootstrap`, `missing` and `mode`: enabling ACLs on a running cluster."""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from raftreg.cli.acl.objects import TOKEN
from raftreg.cli.acl.options import OutputFormat, with_client, with_output
from raftreg.cli.common import output as table
from raftreg.cli.common.options import TOKEN_FILE, output
from raftreg.cli.common.transport import Client, CommandFailed, Forbidden, Unreachable
from raftreg.client.environment import parse_node
from raftreg.errors import ConfigError

_SUMMARY_PATH: Final = "/v1/raftreg/acl"
_MISSING_PATH: Final = "/v1/raftreg/acl/missing"
_RESET_FILE: Final = "acl-bootstrap-reset"
_NEXT_STEPS: Final = (
    "\nStore the SecretID safely. Commands read it from RAFTREG_HTTP_TOKEN or --token-file FILE.\n"
    "Clients without a token still work. Give each one a token, check with `raftreg acl missing`, then run "
    "`raftreg acl mode deny`."
)


@click.command()
@click.option("--reset", is_flag=True, help="Create a new management token because the first one is lost.")
@click.option(
    "--data-dir",
    metavar="DIR",
    envvar="RAFTREG_DATA_DIR",
    type=click.Path(path_type=Path),
    help="With --reset: the local data directory of the node at --http-addr.",
)
@with_output
def bootstrap(client: Client, form: OutputFormat, reset: bool, data_dir: Path | None) -> None:
    """Enable ACLs and create the first management token.

    The mode starts as allow, so clients without a token keep working. With --token-file, the secret is written to
    that file instead of being printed. The file must not exist.

    If the token is lost, --reset creates another one. Existing tokens stay valid.

    \b
      raftreg acl bootstrap --token-file management.token
      raftreg acl bootstrap --reset --data-dir /var/lib/raftreg
    """
    if reset and data_dir is None:
        raise ConfigError("--reset writes a file into the data directory of a node: give --data-dir DIR")
    file = click.get_current_context().meta.get(TOKEN_FILE)
    sender = client.without_token() if file else client
    create = partial(_reset, sender, data_dir) if reset and data_dir else partial(_bootstrap, sender)
    if file:
        created = _save_token(Path(file).expanduser(), create)
        form.show(TOKEN, {name: value for name, value in created.items() if name != "SecretID"})
        table.warn(f"saved the secret of the management token to {file}")
    else:
        form.show(TOKEN, create())
    mode = client.get(_SUMMARY_PATH).table("Mode")["Mode"]
    if mode == "allow":
        click.echo(_NEXT_STEPS, err=True)


def _save_token(file: Path, create: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Write the secret to a new, private file. The file is created first, because a token is issued only once."""
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise CommandFailed(f"{file} already exists and is never overwritten: choose another file") from None
    except OSError as error:
        raise CommandFailed(f"cannot write {file}: {error.strerror}") from None
    try:
        created = create()
    except BaseException:
        os.close(descriptor)
        file.unlink()
        raise
    try:
        with os.fdopen(descriptor, "w", encoding="ascii") as stream:
            stream.write(f"{created['SecretID']}\n")
            stream.flush()
            os.fsync(descriptor)
    except OSError as error:
        click.echo(f"SecretID: {created['SecretID']}")
        raise CommandFailed(f"cannot write {file}: {error.strerror}; save the SecretID above") from None
    return created


def _bootstrap(client: Client) -> dict[str, Any]:
    response = client.call("PUT", "/v1/acl/bootstrap", {"mode": "allow"}, accept=(200, 403))
    if response.status == 403:
        raise CommandFailed(
            "ACLs are already bootstrapped. If the token is lost, go to a node and run `raftreg acl "
            "bootstrap --reset --data-dir DIR`."
        )
    return response.table(TOKEN.key)


def _reset(client: Client, folder: Path) -> dict[str, Any]:
    """Bootstrap again. Writing the reset file proves that the user has access to the node's data directory."""
    file = folder / _RESET_FILE
    index = client.get(_SUMMARY_PATH).table("ResetIndex")["ResetIndex"]
    try:
        file.write_text(f"{index}\n", encoding="ascii")
    except OSError as error:
        raise CommandFailed(f"{file} cannot be written: {error.strerror}") from None
    try:
        response = client.call("PUT", "/v1/acl/bootstrap", {"mode": "allow"}, accept=(200, 403))
    finally:
        file.unlink(missing_ok=True)  # Otherwise anyone could bootstrap next.
    if response.status == 403:
        raise CommandFailed(
            f"{folder} is not the data directory of {client.address}: choose the right node with --http-addr"
        )
    return response.table(TOKEN.key)


@click.command()
@click.argument(
    "wanted", metavar="[off|allow|deny]", type=click.Choice(["off", "allow", "deny"]), required=False
)
@output
@with_client
def mode(client: Client, wanted: str | None, as_json: bool) -> None:
    """Show the ACL mode, or change it on all nodes at once.

    \b
      off      tokens are ignored
      allow    allow by default: only deny rules and unknown tokens are rejected
      deny     deny by default: every request needs a rule that allows it

    The mode cannot be lower than the acl setting of any node.
    """
    try:
        response = (
            client.put(f"{_SUMMARY_PATH}/mode", {"Mode": wanted}) if wanted else client.get(_SUMMARY_PATH)
        )
    except Forbidden:
        if client.get(_SUMMARY_PATH).table("Bootstrapped")["Bootstrapped"]:
            raise
        raise CommandFailed("there is no management token yet; run `raftreg acl bootstrap` first") from None
    found = response.table("Mode")
    if as_json:
        table.show_json(found)
    else:
        click.echo(f"the mode is {found['Mode']}")


@click.command()
@click.option("--clear", is_flag=True, help="Reset the counters on all nodes.")
@output
@with_client
def missing(client: Client, clear: bool, as_json: bool) -> None:
    """List the clients that would be rejected in deny mode, and the permissions they lack.

    Clients are identified by their token, or by their address if they send none. Grant these permissions before you
    switch to deny mode. In deny mode, the list shows rejected requests.
    """
    if client.get(_SUMMARY_PATH).table("Mode")["Mode"] == "off":
        raise CommandFailed("ACLs are disabled, so nothing is counted; run `raftreg acl bootstrap` first")
    own = client.get("/v1/raftreg/status").table("Node", "Peers")
    with ThreadPoolExecutor() as pool:  # Query in parallel, so that the timeouts of failed hosts overlap.
        responses = list(pool.map(lambda peer: _fetch_from(client, own["Node"], peer, clear), own["Peers"]))
    if not clear:
        _show([row for rows in responses for row in rows or ()], as_json)
    silent = [peer["Name"] for peer, rows in zip(own["Peers"], responses, strict=True) if rows is None]
    if silent:
        raise CommandFailed(f"{', '.join(silent)} did not respond, so the list may be incomplete; try again")


def _fetch_from(
    client: Client, own_name: str, peer: dict[str, Any], clear: bool
) -> list[dict[str, Any]] | None:
    """Fetch or clear one node's report. Return None if it is unreachable; raise CommandFailed on an error response."""
    if peer["Name"] != own_name:
        if not peer.get("HTTP"):
            return None
        client = client.beside(parse_node(peer["HTTP"]))
    try:
        if clear:
            client.call("DELETE", _MISSING_PATH)
            return []
        return client.get(_MISSING_PATH).rows()
    except Unreachable:
        return None


def _show(rows: list[dict[str, Any]], as_json: bool) -> None:
    rows.sort(key=lambda row: (row["Who"], row["Needs"], row["Node"]))
    if as_json:
        table.show_json(rows)
        return
    columns = ("Who", "Needs", "Count", "Last", "Node", "AccessorID")
    table.show(columns, [tuple(row[column] for column in columns) for row in rows], long=("AccessorID",))

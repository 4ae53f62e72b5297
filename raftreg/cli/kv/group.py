"""`raftreg kv` reads and writes keys."""

import base64
import os
import shlex
import sys
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import (
    CommandGroup,
    author,
    consistency,
    datacenter,
    http_address,
    output,
    read_value,
    why_option,
)
from raftreg.cli.common.output import format_key_count, say
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.cli.common.typos import warn_about_keys
from raftreg.errors import ConfigError


def value_of(entry: dict[str, Any]) -> bytes:
    """Decode the value of a KV entry from the API."""
    return base64.b64decode(entry["Value"] or "")


# `raftreg kv edit` opens a value in the user's editor.


@click.command()
@click.argument("key")
@why_option
@datacenter
@http_address
def edit(key: str, http_addr: str | None, why: str | None = None) -> None:
    """Edit the value of KEY in $VISUAL, $EDITOR or vi.

    If the key changes while you edit, or a rule rejects the value, nothing is stored and your text is saved to a
    file. A final newline added by the editor is removed if the value had none.

    \b
      raftreg kv edit app/config
      EDITOR="code --wait" raftreg kv edit app/config
    """
    client = client_for(http_addr)
    before, place = _read(client, key)
    path = _temporary_file(before, Path(key).suffix[:16])
    _run_editor(path, before)
    after = path.read_bytes()
    if after.endswith(b"\n") and not before.endswith(b"\n"):
        after = after.removesuffix(b"\n").removesuffix(b"\r")
    if after == before:
        path.unlink()
        say(f"{key} is unchanged")
        return
    try:
        stored = client.call("PUT", f"/v1/kv/{key}", place, after, headers=author(why)).json()
        if stored is not True:
            raise CommandFailed(f"{key} was changed while you were editing it")
    except CommandFailed as failed:
        raise CommandFailed(f"not stored: {failed}; your text is in {path}") from None
    path.unlink()
    say(f"stored {key}")
    warn_about_keys([key])


def _temporary_file(content: bytes, suffix: str) -> Path:
    import tempfile  # imported late for faster startup

    name = None
    try:
        descriptor, name = tempfile.mkstemp(prefix="raftreg-", suffix=suffix)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
    except OSError as error:
        if name is not None:
            os.unlink(name)
        raise CommandFailed(
            f"cannot write a temporary file: {error.strerror}; free space, or set TMPDIR"
        ) from None
    return Path(name)


def _read(client: Client, key: str) -> tuple[bytes, dict[str, int]]:
    """Return the value, and the `cas` and `flags` parameters for writing it back."""
    response = client.call("GET", f"/v1/kv/{key}", accept=(200, 404))
    if response.status == 404:
        return b"", {"cas": 0}
    (entry,) = response.rows()
    return value_of(entry), {"cas": entry["ModifyIndex"], "flags": entry["Flags"]}


def _run_editor(path: Path, before: bytes) -> None:
    """Run the editor. Raises CommandFailed if it fails; the file is then preserved if it was modified."""
    import subprocess  # imported late for faster startup

    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    try:
        code = subprocess.run([*shlex.split(editor), str(path)], check=False).returncode
    except (OSError, ValueError) as error:
        path.unlink()
        why = getattr(error, "strerror", None) or error
        raise CommandFailed(f"cannot run the editor {editor}: {why}; set EDITOR to another one") from None
    if not code:
        return
    summary = f"the editor {editor} exited with code {code}, so nothing was stored"
    if path.read_bytes() == before:
        path.unlink()
        raise CommandFailed(summary)
    raise CommandFailed(f"{summary}; your text is in {path}")


@click.group(
    cls=CommandGroup,
    lazy_commands={
        "diff": "kv.history:diff",
        "export": "kv.export:export_keys",
        "history": "kv.history:history",
        "import": "kv.export:import_keys",
        "rollback": "kv.history:rollback",
        "rollout": "kv.rollout:rollout",
        "rule": "kv.rules:rule",
        "sync": "kv.sync:sync",
    },
)
@datacenter
def kv() -> None:
    """Read and write the key-value store.

    \b
      raftreg kv put app/colour blue
      raftreg kv get app/colour
      raftreg kv list app/
      raftreg kv delete app/ --recurse
      raftreg kv export app/ >app.json
      raftreg kv sync config/ app/ --dry-run
      raftreg kv rule set app/                  (turns on history)
      raftreg kv rollback app/colour
    """


kv.add_command(edit)


@kv.command()
@click.argument("key")
@click.option("--recurse", is_flag=True, help="Print all keys with the prefix KEY, as key:value lines.")
@click.option("--detailed", is_flag=True, help="Also show flags and indexes.")
@click.option("--at", metavar="INDEX|TIME", help="Read from the history, at this index or RFC 3339 time.")
@click.option("--instance", metavar="ID", help="Include the values that a rollout gives this instance.")
@click.option(
    "--fetch", is_flag=True, help="Count this read as a fetch by --instance, so that a rollout can advance."
)
@consistency
@output
@datacenter
@http_address
def get(
    key: str,
    recurse: bool,
    detailed: bool,
    stale: bool,
    consistent: bool,
    as_json: bool,
    http_addr: str | None,
    at: str | None = None,
    instance: str | None = None,
    fetch: bool = False,
) -> None:
    """Print the value of KEY. Exits with 1 if it does not exist.

    Control characters are escaped on a terminal. A pipe or a file gets the exact bytes, followed by a newline.

    \b
      raftreg kv get app/colour
      raftreg kv get app/ --recurse
      raftreg kv get app/colour --detailed        (shows the ModifyIndex for --cas)
    """
    if fetch and not instance:
        raise ConfigError("--fetch needs --instance ID")
    parameters = {
        "recurse": recurse,
        "stale": stale,
        "consistent": consistent,
        "at": at,
        "instance": instance,
        "peek": instance is not None and not fetch,
    }
    path = "/v1/kv/" if at is None and instance is None else "/v1/raftreg/kv/value/"
    client = client_for(http_addr)
    response = client.call("GET", path + key, parameters, accept=(200, 404))
    if response.status == 404:
        raise client.not_found(f'no key starts with "{key}"' if recurse else f'no such key "{key}"')
    entries = response.rows()
    if as_json:
        table.show_json(entries)
        return
    if detailed:
        rows = [
            (
                entry["Key"],
                value_of(entry).decode("utf-8", "replace"),
                entry["Flags"],
                entry["CreateIndex"],
                entry["ModifyIndex"],
            )
            for entry in entries
        ]
        table.show(("Key", "Value", "Flags", "CreateIndex", "ModifyIndex"), rows)
        return
    for entry in entries:
        table.show_bytes((_key_bytes(entry["Key"]) + b":" if recurse else b"") + value_of(entry))


def _key_bytes(key: str) -> bytes:
    """Encode a key for output, escaping control characters on a terminal."""
    return (table.plain(key) if sys.stdout.isatty() else key).encode("utf-8", "surrogateescape")


@kv.command()
@click.argument("key")
@click.argument("value", required=False)
@click.option(
    "--cas",
    type=click.IntRange(min=0),
    metavar="INDEX",
    help="Check-and-set: write only if KEY has this ModifyIndex (0: does not exist).",
)
@click.option(
    "--flags", type=click.IntRange(0, 2**64 - 1), help="An unsigned integer to store with the value."
)
@why_option
@datacenter
@http_address
def put(
    key: str,
    value: str | None,
    cas: int | None,
    flags: int | None,
    http_addr: str | None,
    why: str | None = None,
) -> None:
    """Store VALUE under KEY.

    Use - to read the value from standard input, or @FILE to read it from a file. Without VALUE, the value is empty.

    \b
      raftreg kv put app/colour blue
      raftreg kv put app/config @config.json
      raftreg kv put app/colour red --cas 42
    """
    parameters = {"cas": cas, "flags": flags}
    body = read_value(value or "")
    response = client_for(http_addr).call("PUT", f"/v1/kv/{key}", parameters, body, headers=author(why))
    if response.json() is not True:
        raise CommandFailed(_refusal("stored", key, cas))
    table.say(f"stored {key}")
    warn_about_keys([key])
    if value is None:
        table.warn("no VALUE was given, so the value is empty; use - to read it from standard input")


@kv.command()
@click.argument("key", default="")
@click.option(
    "--recurse",
    is_flag=True,
    help="Delete all keys with the prefix KEY. The prefix app also matches apple; app/ does not.",
)
@click.option("--all", "every", is_flag=True, help="Delete every key.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt, which appears only on a terminal.")
@click.option(
    "--cas",
    type=click.IntRange(min=0),
    metavar="INDEX",
    help="Check-and-set: delete only if KEY has this ModifyIndex.",
)
@why_option
@datacenter
@http_address
def delete(
    key: str,
    recurse: bool,
    every: bool,
    yes: bool,
    cas: int | None,
    http_addr: str | None,
    why: str | None = None,
) -> None:
    """Delete KEY. A missing key is not an error.

    \b
      raftreg kv delete app/colour
      raftreg kv delete app/ --recurse
    """
    is_given = click.get_current_context().get_parameter_source("key") is ParameterSource.COMMANDLINE
    if not key and not every and not (recurse and is_given):
        raise ConfigError("KEY is missing: use raftreg kv delete KEY, or --all to delete every key")
    if key and every:
        raise ConfigError("KEY and --all cannot be used together")
    client = client_for(http_addr)
    recurse = recurse or every
    found = client.call("GET", f"/v1/kv/{key}", {"keys": recurse}, accept=(200, 403, 404))
    what = _describe_keys(len(found.texts()) if found.status == 200 else 0, key) if recurse else key
    if recurse and not yes and found.status != 404 and sys.stdin.isatty():
        _confirm(what)
    response = client.call("DELETE", f"/v1/kv/{key}", {"recurse": recurse, "cas": cas}, headers=author(why))
    if response.json() is not True:
        raise CommandFailed(_refusal("deleted", key, cas))
    table.say(f'no such key "{key}"' if found.status == 404 and not recurse else f"deleted {what}")


def _describe_keys(count: int, prefix: str) -> str:
    return f'{format_key_count(count)} with the prefix "{prefix}"' if prefix else f"all keys ({count})"


def _confirm(what: str) -> None:
    """Prompt for confirmation. Raises CommandFailed if the user declines."""
    if not click.confirm(f"delete {table.plain(what)}?", err=True):
        raise CommandFailed("nothing was deleted")


@kv.command(name="list")
@click.argument("prefix", default="")
@click.option(
    "--separator",
    metavar="TEXT",
    help="List keys only up to the first separator after the prefix, like a directory.",
)
@consistency
@output
@datacenter
@http_address
def list_keys(
    prefix: str, separator: str | None, stale: bool, consistent: bool, as_json: bool, http_addr: str | None
) -> None:
    """List the keys with the prefix PREFIX, sorted.

    \b
      raftreg kv list
      raftreg kv list app/ --separator /
    """
    parameters = {"keys": True, "separator": separator, "stale": stale, "consistent": consistent}
    response = client_for(http_addr).call("GET", f"/v1/kv/{prefix}", parameters, accept=(200, 404))
    keys = response.texts() if response.status == 200 else []
    if as_json:
        table.show_json(keys)
        return
    for key in keys:
        click.echo(_key_bytes(key))


def _refusal(what: str, key: str, cas: int | None) -> str:
    if cas is None:
        return f"not {what}: the response is not from a raftreg node"
    return f'not {what}: "{key}" is not at index {cas}'

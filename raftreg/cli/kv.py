"""`raftreg kv` reads and writes keys."""

import base64
import json
import os
import re
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftreg.cli import output as table
from raftreg.cli.environment import client_for
from raftreg.cli.kv_changes import (
    VALUE_MAX,
    BatchWriter,
    PlannedChange,
    StoredKey,
    batches,
    fail_on,
    format_keys,
    print_applied,
    read_keys,
    revert_obstacle,
    stopped,
    stored_keys,
    target_options,
    validate_changes,
)
from raftreg.cli.kv_files import folder_prefix, is_folder_key, write_directory
from raftreg.cli.kv_history import diff, format_key_count, history, rollback, rule
from raftreg.cli.kv_rollout import rollout
from raftreg.cli.kv_sync import sync
from raftreg.cli.options import (
    CommandGroup,
    always_json,
    author,
    consistency,
    datacenter,
    display_name,
    http_address,
    output,
    read_bytes,
    read_value,
    why_option,
)
from raftreg.cli.output import progress, say
from raftreg.cli.transport import Client, CommandFailed
from raftreg.cli.typos import warn_about_keys
from raftreg.errors import ConfigError
from raftreg.formats.text_files import decode_text
from raftreg.model.keys import LOCK_FLAG, SEMAPHORE_FLAG

# `raftreg kv export` and `raftreg kv import`, in the format of `consul kv export`.

_FLAGS_MAX = 2**64 - 1
# The fields of an export, and those that `kv get --json` adds. The cluster assigns the latter.
_FIELDS = (
    "key",
    "flags",
    "value",
    "namespace",
    "partition",
    "createindex",
    "modifyindex",
    "lockindex",
    "session",
)


@click.command(name="export")
@click.argument("prefix", default="")
@click.option(
    "--dir",
    "directory",
    metavar="DIR",
    type=click.Path(file_okay=False),
    help="Write one file per key into this directory, as `raftreg kv sync` reads it.",
)
@consistency
@always_json
@datacenter
@http_address
def export_keys(
    prefix: str, stale: bool, consistent: bool, http_addr: str | None, directory: str | None = None
) -> None:
    """Export the keys with the prefix PREFIX as JSON, in the format of `consul kv export`, or as files.

    \b
      raftreg kv export app/ >app.json
      raftreg kv export app/ --dir config/
      raftreg kv export | raftreg kv import - --http-addr 10.0.0.9:8500
    """
    if directory == "":
        raise ConfigError("--dir must not be empty")
    prefix = prefix if directory is None else folder_prefix(prefix)
    parameters = {"recurse": True, "stale": stale, "consistent": consistent}
    client = client_for(http_addr)
    with progress(lambda: "exporting keys"):
        response = client.call("GET", f"/v1/kv/{prefix}", parameters, accept=(200, 404))
    entries = response.rows() if response.status == 200 else []
    if not entries and client.hidden(response):  # An empty export would pass for a backup.
        raise client.not_found("no key to export")
    if directory is not None:
        _export_files(Path(directory), prefix, stored_keys(entries))
        return
    rows = [
        {"key": entry["Key"], "flags": entry["Flags"], "value": entry["Value"] or ""} for entry in entries
    ]
    click.echo(json.dumps(rows, indent="\t"))
    non_utf8_count = sum("\ufffd" in entry["Key"] for entry in entries)
    if non_utf8_count:
        table.warn(
            f"{non_utf8_count} of the keys are not valid UTF-8, and were exported with replacement characters"
        )


def _export_files(directory: Path, prefix: str, stored: dict[str, StoredKey]) -> None:
    files: dict[str, bytes] = {}
    for key, entry in stored.items():
        if entry.is_held:
            table.warn(f'"{key}" is not exported, because a session holds its lock')
        elif entry.flags in (LOCK_FLAG, SEMAPHORE_FLAG):
            table.warn(f'"{key}" is not exported, because it is a lock')
        elif not is_folder_key(key, entry.value):
            files[key.removeprefix(prefix)] = entry.value
    try:
        problems = write_directory(directory, files)
    except OSError as error:
        raise CommandFailed(f"cannot write to {directory}: {error.strerror}") from None
    if keys_with_flags := [prefix + name for name in files if stored[prefix + name].flags]:
        keys_text = format_keys(keys_with_flags)
        table.warn(f"files cannot store the flags of {keys_text}; an export as JSON has them")
    summary = f"exported {format_key_count(len(files) - len(problems))} to {directory}"
    fail_on([f'"{prefix}{name}" is not exported: {reason}' for name, reason in problems.items()], summary)
    say(summary)


@click.command(name="import")
@click.argument("file")
@click.option("--prune", metavar="PREFIX", help="Also delete the keys with this prefix that the file lacks.")
@click.option("--dry-run", is_flag=True, help="Validate and list the changes, but do not make them.")
@click.option("--namespace", metavar="ID", help="The namespace for a ZIP file from Nacos.  [public]")
@why_option
@datacenter
@http_address
def import_keys(
    file: str,
    http_addr: str | None,
    prune: str | None = None,
    dry_run: bool = False,
    why: str | None = None,
    namespace: str | None = None,
) -> None:
    """Import the output of `raftreg kv export` or `consul kv export`, or a ZIP file that Nacos exported.

    Use - for standard input. All values are validated first. Up to 128 changes (500 KiB) are one transaction. A
    larger import takes several, deletes last, and can be run again if it is interrupted.

    \b
      raftreg kv import app.json
      raftreg kv import app.json --prune app/ --dry-run
      raftreg kv import nacos_config_export.zip --namespace prod
      consul kv export | raftreg kv import -
    """
    if prune == "":
        raise ConfigError("--prune needs a prefix; to replace all keys, run raftreg kv delete --all first")
    writes = _read_export(file.removeprefix("@"), namespace)
    warn_about_keys(one.key for one in writes)
    client = client_for(http_addr)
    changes = writes
    obstacle = ""
    # A single transaction is validated and applied as a whole, so it needs no plan.
    needs_plan = bool(dry_run or prune or len(batches(writes)) > 1)
    keys = [one.key for one in writes] + ([prune] if prune else [])
    prefix = os.path.commonprefix(keys)  # noqa: RUF071 (keys match by characters, not by path segments)
    if needs_plan:
        changes = _plan_import(writes, read_keys(client, prefix) if keys else {}, prune)
        report = validate_changes(client, changes, dry_run=dry_run)
        if report is None:
            table.warn(f"{client.address} runs an older release, so values are not validated in advance")
        else:
            fail_on(list(report.errors.values()))
            obstacle = revert_obstacle(changes, report)
    if dry_run:
        for change in changes:
            say(f"{change.action} {change.key}")
        say(f"dry run: {format_key_count(len(changes))} would change")
        return
    writer = BatchWriter(client, author(why), check_index=needs_plan)
    reason = writer.apply(changes, lambda done: f"imported {done} of {len(changes)} keys")
    if prune and changes and not reason:
        reason = writer.check_result(
            lambda: _plan_import(writes, read_keys(client, prefix), prune, warns=False)
        )
    if reason:
        folder = prefix[: prefix.rfind("/") + 1]
        print_applied(writer, writer.revert_commands(folder, target_options(client)), obstacle)
        raise stopped(writer, len(changes), reason)
    deleted = sum(change.value is None for change in changes)
    say(f"stored {format_key_count(len(writes))}{f', deleted {format_key_count(deleted)}' if prune else ''}")


def _read_export(file: str, namespace: str | None) -> list[PlannedChange]:
    content = sys.stdin.buffer.read() if file == "-" else read_bytes(file)
    is_zip = content.startswith((b"PK\x03\x04", b"PK\x05\x06"))
    if namespace is not None and not is_zip:
        raise ConfigError("--namespace applies only to a ZIP file from Nacos")
    try:
        text = "" if is_zip else decode_text(content)
    except ValueError as error:
        raise CommandFailed(f"{display_name(file)} {error}") from None
    try:
        if not is_zip:
            return _parse_export(text)
        from raftreg.cli.nacos_export import read_nacos_export  # imported late for faster startup

        return read_nacos_export(content, namespace)
    except ValueError as error:
        raise CommandFailed(f"{display_name(file)}: {error}") from None


def _plan_import(
    writes: list[PlannedChange], stored: dict[str, StoredKey], prune: str | None, *, warns: bool = True
) -> list[PlannedChange]:
    """Return the writes that change a key, followed by the deletions for --prune."""
    changes = [
        replace(write, before=before)
        for write in writes
        if (before := stored.get(write.key)) is None
        or (before.value, before.flags) != (write.value, write.flags)
    ]
    extra = stored.keys() - {write.key for write in writes}
    for key in sorted(key for key in extra if prune and key.startswith(prune)):
        if not stored[key].is_held:
            changes.append(PlannedChange(key, None, 0, stored[key]))
        elif warns:
            table.warn(f'"{key}" is not deleted, because a session holds its lock')
    return changes


def value_of(entry: dict[str, Any]) -> bytes:
    """Decode the value of a KV entry from the API."""
    return base64.b64decode(entry["Value"] or "")


def _parse_export(text: str) -> list[PlannedChange]:
    """Return a write for each key of an export. Raises ValueError if any entry is invalid."""
    try:
        entries = json.loads(text, object_pairs_hook=tuple)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"not valid JSON: {error}; expected the output of raftreg kv export") from None
    if not isinstance(entries, list):
        raise ValueError("expected a JSON array, as written by raftreg kv export")
    writes: dict[str, PlannedChange] = {}
    for number, entry in enumerate(entries, 1):
        try:
            write = _parse_entry(entry)
        except ValueError as error:
            raise ValueError(f"entry {number}: {error}") from None
        if writes.get(write.key, write) != write:
            table.warn(f'entry {number} replaces an earlier entry for "{write.key}"')
        writes[write.key] = write
    return list(writes.values())


def _parse_entry(entry: object) -> PlannedChange:
    if not isinstance(entry, tuple):
        raise ValueError("expected an object with key, flags and value")
    given: dict[str, Any] = {}
    for name, value in entry:
        if name.lower() not in _FIELDS:
            raise ValueError(f'unknown field "{name}": expected key, flags and value')
        if name.lower() in given:
            raise ValueError(f"{name} is set twice")
        if name.lower() in ("namespace", "partition") and value not in (None, "", "default"):
            raise ValueError(f"only the default {name} is supported")
        if value is not None:
            given[name.lower()] = value
    key = given.get("key")
    value = given.get("value", "")
    flags = given.get("flags", 0)
    if not isinstance(key, str) or not key:
        raise ValueError("key must be a non-empty string")
    if type(flags) is not int or not 0 <= flags <= _FLAGS_MAX:
        raise ValueError(f'flags of "{key}" must be a whole number from 0 to {_FLAGS_MAX}')
    try:
        content = base64.b64decode(re.sub("[\r\n]", "", value), validate=True)
    except (ValueError, TypeError):
        raise ValueError(f'the value of "{key}" is not valid base64') from None
    if len(content) > VALUE_MAX:
        raise ValueError(f'the value of "{key}" has {len(content)} bytes, and the limit is {VALUE_MAX}')
    return PlannedChange(key, content, flags)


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


@click.group(cls=CommandGroup)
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


for _command in (edit, export_keys, import_keys, sync, rule, history, diff, rollback, rollout):
    kv.add_command(_command)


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

"""`raftreg kv export` and `raftreg kv import`, in the format of `consul kv export`."""

import base64
import json
import os
import re
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import (
    always_json,
    author,
    consistency,
    datacenter,
    display_name,
    http_address,
    read_bytes,
    why_option,
)
from raftreg.cli.common.output import format_key_count, progress, say
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.cli.common.typos import warn_about_keys
from raftreg.cli.kv.changes import (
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
from raftreg.cli.kv.files import folder_prefix, is_folder_key, write_directory
from raftreg.errors import ConfigError
from raftreg.formats.text_files import decode_text
from raftreg.model.keys import LOCK_FLAG, SEMAPHORE_FLAG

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
    _warn_about_held_keys(changes if needs_plan else _plan_import(writes, _read_each(client, writes), None))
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


def _read_each(client: Client, writes: list[PlannedChange]) -> dict[str, StoredKey]:
    """Read only the keys of one transaction, because their common prefix may cover the whole store."""
    if not writes:
        return {}
    operations = [{"KV": {"Verb": "get-or-empty", "Key": write.key}} for write in writes]
    response = client.put("/v1/txn", operations, accept=(200, 400, 403, 409, 413))
    if response.status != 200:
        return {}  # The write is rejected too, and reports why.
    return stored_keys([result["KV"] for result in response.table("Results")["Results"] or ()])


def _warn_about_held_keys(changes: list[PlannedChange]) -> None:
    for change in changes:
        if change.before is not None and change.before.is_held:
            table.warn(f'the import overwrites "{change.key}", although a session holds its lock')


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
        from raftreg.cli.kv.nacos_export import read_nacos_export  # imported late for faster startup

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

"""`raftreg kv rule`, `history`, `diff` and `rollback`: validation rules, and the versions of the keys they cover."""

import base64
import json
from collections.abc import Iterator
from typing import Any, Final

import click

from raftreg.cli import output as table
from raftreg.cli.environment import client_for
from raftreg.cli.options import (
    CommandGroup,
    author,
    datacenter,
    display_name,
    http_address,
    output,
    read_given,
    why_option,
)
from raftreg.cli.transport import Client, CommandFailed
from raftreg.cli.typos import warn_about_keys
from raftreg.errors import ConfigError, RaftregError
from raftreg.formats.documents import FORMATS, InvalidDocument, check_schema_text

_RULES: Final = "/v1/raftreg/kv/rules"
_PREVIEW_MAX: Final = 40  # characters of a value in the table of versions
_LISTED_MAX: Final = 10  # keys in an error message

Version = dict[str, Any]


def count_keys(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"


@click.group(cls=CommandGroup)
def rule() -> None:
    """Turn on history and validation for the keys with a prefix.

    The rule with the longest matching prefix applies.
    """


@rule.command(name="set")
@click.argument("prefix")
@click.option(
    "--history", type=click.IntRange(0, 100), metavar="N", help="Earlier versions to keep per key.  [10]"
)
@click.option(
    "--format",
    "syntax",
    type=click.Choice(FORMATS),
    help="Reject values in any other format. auto goes by the extension of each key.",
)
@click.option(
    "--schema", metavar="@FILE", help="JSON Schema that values must match: @FILE, - or the JSON text."
)
@why_option
@output
@datacenter
@http_address
def set_rule(
    prefix: str,
    history: int | None,
    syntax: str | None,
    schema: str | None,
    why: str | None,
    as_json: bool,
    http_addr: str | None,
) -> None:
    """Create or replace the rule for PREFIX. Existing values that fail it are listed, and stay as they are.

    \b
      raftreg kv rule set app/
      raftreg kv rule set app/db/ --format yaml --schema @db.schema.json --history 20
    """
    fields = {
        "History": history,
        "Format": syntax,
        "Schema": None if schema is None else _read_schema(schema),
    }
    body = {name: value for name, value in fields.items() if value is not None}
    result = client_for(http_addr).put(f"{_RULES}/{prefix}", body, headers=author(why)).table("Failing")
    warn_about_keys([prefix])
    if as_json:
        table.show_json(result)
        return
    table.say(f'stored the rule for "{prefix}"')
    for failing in result["Failing"] or ():
        table.warn(f"already stored: {failing['Error']}")


def _read_schema(given: str) -> object:
    is_file = given == "-" or given.startswith("@")
    name = given.removeprefix("@")
    text, source = (read_given(name), display_name(name)) if is_file else (given, "--schema")
    try:
        schema = json.loads(text)
        check_schema_text(text)
    except InvalidDocument as error:
        raise CommandFailed(f"{source}: {error}") from None
    except (ValueError, RecursionError) as error:
        hint = "" if is_file else "; use @FILE to read a file"
        raise CommandFailed(f"{source} is not valid JSON: {error}{hint}") from None
    if not isinstance(schema, dict | bool):
        raise CommandFailed('a JSON Schema must be an object, such as {"type": "integer"}')
    return schema


@rule.command(name="list")
@output
@datacenter
@http_address
def list_rules(as_json: bool, http_addr: str | None) -> None:
    """List the rules. --json includes their schemas."""
    rules = client_for(http_addr).get(_RULES).rows()
    if as_json:
        table.show_json(rules)
        return
    rows = [
        (one["Prefix"] or '""', one["History"], one["Format"], None if one["Schema"] is None else "yes")
        for one in rules
    ]
    table.show(("Prefix", "History", "Format", "Schema"), rows)


@rule.command(name="delete")
@click.argument("prefix")
@why_option
@datacenter
@http_address
def delete_rule(prefix: str, why: str | None, http_addr: str | None) -> None:
    """Delete the rule for PREFIX and the histories that it kept. The keys keep their current values."""
    client = client_for(http_addr)
    if all(one["Prefix"] != prefix for one in client.get(_RULES).rows()):
        raise client.not_found(f'no rule for "{prefix}"', "raftreg kv rule list shows the rules")
    client.call("DELETE", f"{_RULES}/{prefix}", headers=author(why))
    table.say(f'deleted the rule for "{prefix}"')


@click.command()
@click.argument("key")
@click.option(
    "--purge", is_flag=True, help="Permanently delete the earlier versions, such as a leaked secret."
)
@output
@datacenter
@http_address
def history(key: str, purge: bool, as_json: bool, http_addr: str | None) -> None:
    """List the versions of KEY, newest first: who wrote each, when and why.

    \b
      raftreg kv history app/timeout
      raftreg kv get app/timeout --at 42        (prints one version in full)
    """
    client = client_for(http_addr)
    versions = _versions(client, key)
    if purge:
        client.call("DELETE", f"/v1/raftreg/kv/history/{key}")
        if not as_json:
            table.say(f"purged the earlier versions of {key}")
            return
        versions = versions[:1]
    if as_json:
        table.show_json(versions)
        return
    columns = ("Index", "Time", "Kind", "Who", "From", "Why")
    rows = [(*(one[column] for column in columns), _preview(one)) for one in versions]
    table.show((*columns, "Value"), rows)


def _versions(client: Client, key: str) -> list[Version]:
    response = client.call("GET", f"/v1/raftreg/kv/history/{key}", accept=(200, 404))
    if response.status == 404:
        raise client.not_found(
            f'no history of "{key}"', "only keys with a rule have one: see raftreg kv rule"
        )
    return response.rows()


def _content(version: Version) -> bytes:
    return base64.b64decode(version["Value"] or "")


def _is_text(content: bytes) -> bool:
    return b"\0" not in content and content.decode("utf-8", "ignore").encode() == content


def _preview(version: Version) -> str:
    content = _content(version)
    if version["Deleted"]:
        return "(deleted)"
    if not _is_text(content):
        return f"({len(content)} bytes)"
    text = " ".join(content.decode().split())
    return text if len(text) <= _PREVIEW_MAX else f"{text[: _PREVIEW_MAX - 3]}..."


@click.command()
@click.argument("key")
@click.option(
    "--from",
    "old",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="The old side.  [the version before --to]",
)
@click.option(
    "--to", "new", type=click.IntRange(min=1), metavar="INDEX", help="The new side.  [the current one]"
)
@datacenter
@http_address
@click.pass_context
def diff(context: click.Context, key: str, old: int | None, new: int | None, http_addr: str | None) -> None:
    """Compare two versions of KEY. Like diff, exits with 1 if they differ and with 2 after an error.

    \b
      raftreg kv diff app/config                (shows the last change)
      raftreg kv diff app/config --from 42 --to 57
    """
    try:
        client = client_for(http_addr)
        versions = _versions(client, key)
        after = _version_at(client, key, versions, new or versions[0]["Index"])
        before = _version_at(client, key, versions, old or max(after["Index"] - 1, 1))
        lines = list(_differences(before, after))
        for mark, version in (("---", before), ("+++", after)) if lines else ():
            table.say(f"{mark} {key} at index {version['Index']}{' (absent)' if version['Deleted'] else ''}")
        for line in lines:
            table.show_bytes(line)
    except RaftregError as error:
        table.warn(str(error))
        context.exit(2)
    if lines:
        context.exit(1)


def _version_at(client: Client, key: str, versions: list[Version], index: int) -> Version:
    """Return the version that was current at an index. Raises CommandFailed if it is no longer kept."""
    for version in versions:
        if version["Index"] <= index:
            return version
    # Only the node knows whether the key did not exist yet (404) or older versions were dropped (410).
    client.call("GET", f"/v1/raftreg/kv/value/{key}", {"at": index}, accept=(404,))
    return {"Index": index, "Deleted": True, "Value": None, "Flags": 0}


def _differences(before: Version, after: Version) -> Iterator[bytes]:
    """Yield the hunks of a unified diff, and a line for each difference that hunks cannot show."""
    import difflib  # imported late for faster startup

    old, new = _content(before), _content(after)
    if old == new:
        if before["Deleted"] != after["Deleted"]:
            yield b"the key was deleted" if after["Deleted"] else b"the key was created with an empty value"
    elif not _is_text(old) or not _is_text(new):
        yield b"binary values differ: %d and %d bytes" % (len(old), len(new))
    else:
        hunks = difflib.diff_bytes(difflib.unified_diff, _lines(old), _lines(new), lineterm=b"")
        yield from list(hunks)[2:]
        if old and new and old.endswith(b"\n") != new.endswith(b"\n"):
            yield b"the final newline was " + (b"added" if new.endswith(b"\n") else b"removed")
    if before["Flags"] != after["Flags"] and not (before["Deleted"] or after["Deleted"]):
        yield b"the flags changed from %d to %d" % (before["Flags"], after["Flags"])


def _lines(content: bytes) -> list[bytes]:
    return content.removesuffix(b"\n").split(b"\n") if content else []


@click.command()
@click.argument("target", metavar="KEY|PREFIX/")
@click.option(
    "--to",
    metavar="INDEX|TIME",
    help="Restore the values at this index or RFC 3339 time.  [for a key, its previous version]",
)
@click.option(
    "--undo",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="Revert only the write or transaction at this index.",
)
@click.option("--force", is_flag=True, help="Skip validation, and let --undo overwrite later changes.")
@why_option
@output
@datacenter
@http_address
def rollback(
    target: str,
    to: str | None,
    undo: int | None,
    force: bool,
    why: str | None,
    as_json: bool,
    http_addr: str | None,
) -> None:
    """Restore earlier values of a key, or of all keys with a prefix that ends in /.

    A rollback is one new change, so it can be rolled back too. Keys that did not exist then are deleted.

    \b
      raftreg kv rollback app/timeout --why "requests time out"
      raftreg kv rollback app/ --to 2030-01-15T09:00:00Z
      raftreg kv rollback app/ --undo 57
    """
    is_prefix = target.endswith("/") or not target
    if to is not None and undo is not None:
        raise ConfigError("--to and --undo cannot be used together")
    if is_prefix and to is None and undo is None:
        raise ConfigError("a prefix needs --to INDEX, --to TIME or --undo INDEX")
    if undo is not None and not is_prefix:
        raise ConfigError("--undo needs a prefix that ends in /; for one key, use --to INDEX")
    fields = {"Prefix" if is_prefix else "Key": target, "To": to, "Undo": undo, "Force": force or None}
    body = {name: value for name, value in fields.items() if value is not None}
    client = client_for(http_addr)
    response = client.post("/v1/raftreg/kv/rollback", body, accept=(200, 409), headers=author(why))
    if response.status == 409:
        if not response.body.startswith(b"{"):
            raise client.failure(response)
        raise CommandFailed(_describe_stale(response.table("Stale")["Stale"], None if force else undo))
    result = response.table("Index", "Keys")
    if as_json:
        table.show_json(result)
    elif not result["Keys"]:
        table.say("nothing to roll back: the values are the same")
    elif not is_prefix:
        table.say(f"rolled back {target} at index {result['Index']}")
    else:
        table.say(f"rolled back {count_keys(len(result['Keys']))} at index {result['Index']}")
        for key in result["Keys"]:
            table.say(f"  {key}")
    for rollout_id in () if as_json else result.get("AbortedRollouts", ()):
        table.say(f"aborted rollout {rollout_id}")


def _describe_stale(keys: list[str], undo: int | None) -> str:
    more = f" and {len(keys) - _LISTED_MAX} more" if len(keys) > _LISTED_MAX else ""
    when = f"after index {undo}; --force overwrites later changes" if undo else "in the meantime; try again"
    return f"nothing was rolled back: {', '.join(keys[:_LISTED_MAX])}{more} changed {when}"

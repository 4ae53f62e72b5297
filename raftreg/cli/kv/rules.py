"""`raftreg kv rule`: the rules that give keys a history, a format and a schema."""

import json
import sys
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.conditional_writes import put_if_unchanged
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import (
    CommandGroup,
    author,
    datacenter,
    display_name,
    http_address,
    output,
    read_given,
    why_option,
)
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse
from raftreg.cli.common.typos import warn_about_keys
from raftreg.errors import ConfigError
from raftreg.formats.documents import FORMATS, InvalidDocument, check_schema_text
from raftreg.model.keys import HISTORY_DEFAULT

_RULES: Final = "/v1/raftreg/kv/rules"

Rule = dict[str, Any]  # with the fields of the HTTP API

_format_option = click.option(
    "--format",
    "syntax",
    type=click.Choice(FORMATS),
    help="Reject values in any other format. auto goes by the extension of each key.",
)
_schema_option = click.option(
    "--schema", metavar="@FILE", help="JSON Schema that values must match: @FILE, - or the JSON text."
)
_yes_option = click.option("--yes", is_flag=True, help="Do not ask before history or validation is dropped.")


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
@_format_option
@_schema_option
@_yes_option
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
    yes: bool = False,
) -> None:
    """Create or replace the rule for PREFIX. Existing values that fail it are listed, and stay as they are.

    Options that you omit get their defaults. To keep them, use `raftreg kv rule update`.

    \b
      raftreg kv rule set app/
      raftreg kv rule set app/db/ --format yaml --schema @db.schema.json --history 20
    """
    new = _given_fields(history, syntax, schema)
    client = client_for(http_addr)
    previous = _applying_rule(client, prefix)
    losses = _losses(previous, new) if previous else []
    if previous and previous["Prefix"] == prefix:
        advice = "To change only some options, use `raftreg kv rule update`."
    else:
        advice = "A rule inherits no options from the rule for a shorter prefix."
    if losses:
        _announce([*losses, advice], yes=yes)
    _show_stored(prefix, client.put(f"{_RULES}/{prefix}", new, headers=author(why)), as_json=as_json)


@rule.command(name="update")
@click.argument("prefix")
@click.option("--history", type=click.IntRange(0, 100), metavar="N", help="Earlier versions to keep per key.")
@_format_option
@_schema_option
@_yes_option
@why_option
@output
@datacenter
@http_address
def update_rule(
    prefix: str,
    history: int | None,
    syntax: str | None,
    schema: str | None,
    yes: bool,
    why: str | None,
    as_json: bool,
    http_addr: str | None,
) -> None:
    """Change the given options of the rule for PREFIX, and keep the others.

    \b
      raftreg kv rule update app/ --format json
    """
    changed = _given_fields(history, syntax, schema)
    if not changed:
        raise ConfigError("There is nothing to change. Give --history, --format or --schema.")
    client = client_for(http_addr)
    previous = _applying_rule(client, prefix)
    if previous is None or previous["Prefix"] != prefix:
        raise client.not_found(f'no rule for "{prefix}"', "raftreg kv rule set creates one")
    new = {name: previous[name] for name in ("History", "Format", "Schema")} | changed
    if losses := _losses(previous, new):
        _announce(losses, yes=yes)
    response = put_if_unchanged(
        client, f"{_RULES}/{prefix}", new, previous["ModifyIndex"], headers=author(why)
    )
    _show_stored(prefix, response, as_json=as_json)


def _given_fields(history: int | None, syntax: str | None, schema: str | None) -> Rule:
    fields = {
        "History": history,
        "Format": syntax,
        "Schema": None if schema is None else _read_schema(schema),
    }
    return {name: value for name, value in fields.items() if value is not None}


def _applying_rule(client: Client, prefix: str) -> Rule | None:
    """Return the rule for the prefix itself, or else the one for the longest prefix that includes it."""
    matching = [one for one in client.get(_RULES).rows() if prefix.startswith(one["Prefix"])]
    return max(matching, key=lambda one: len(one["Prefix"]), default=None)


def _losses(previous: Rule, new: Rule) -> list[str]:
    """Describe what keys lose when the new rule applies to them instead of the previous one."""
    losses = []
    history = new.get("History", HISTORY_DEFAULT)
    if history < previous["History"]:
        losses.append(
            f"This shortens the history from {previous['History']} to {history} versions per key, "
            "and permanently deletes the older ones."
        )
    has_schema = new.get("Schema") is not None
    if previous["Schema"] is not None and not has_schema:
        losses.append("This drops the schema.")
    # A schema without a format implies JSON.
    keeps_json = has_schema and previous["Format"] == "json"
    if previous["Format"] and not new.get("Format") and not keeps_json:
        losses.append(f"This drops the format {previous['Format']}.")
    return losses


def _announce(sentences: list[str], *, yes: bool) -> None:
    """Print the warning, and ask at a terminal. Raises CommandFailed if the user declines."""
    table.warn(" ".join(sentences))
    if not yes and _is_terminal() and not click.confirm("store the rule?", err=True):
        raise CommandFailed("the rule was not stored")


def _is_terminal() -> bool:
    """Return whether a user can both see a question and answer it."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def _show_stored(prefix: str, response: CommandResponse, *, as_json: bool) -> None:
    result = response.table("Failing")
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

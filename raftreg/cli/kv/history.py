"""`raftreg kv history`, `diff` and `rollback`: the versions of the keys that a rule covers."""

import base64
import sys
from collections.abc import Iterator
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import (
    author,
    datacenter,
    http_address,
    output,
    why_option,
)
from raftreg.cli.common.output import format_key_count
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse
from raftreg.cli.kv.value_diff import is_text, value_differences
from raftreg.errors import ConfigError, RaftregError

_ROLLBACK: Final = "/v1/raftreg/kv/rollback"
_PREVIEW: Final = f"{_ROLLBACK}/preview"
_STATUSES: Final = (200, 409, 410)  # of a rollback, which `_result` explains
_POINT_METAVAR: Final = "INDEX|TIME|AGE"
_OMISSIONS: Final = {
    "no-history": '"{}": its history does not go back that far',
    "deleted-keys": 'deleted keys under "{}": their histories are no longer kept',
    "no-rule": '"{}": it has no rule, so it has no history',
    "locked": '"{}": it is in use as a lock',
    "restored": 'keys under "{}": a backup was restored since then',
    "held": '"{}": a session holds its lock',
}
_PREVIEW_MAX: Final = 40  # characters of a value in the table of versions
_LISTED_MAX: Final = 10  # keys in an error message

Version = dict[str, Any]


@click.command()
@click.argument("key", metavar="KEY|PREFIX/")
@click.option(
    "--purge", is_flag=True, help="Permanently delete the earlier versions, such as a leaked secret."
)
@click.option(
    "--recurse",
    is_flag=True,
    help="Cover all keys with the prefix. --purge needs this if PREFIX/ is also a key.",
)
@click.option(
    "--since", metavar=_POINT_METAVAR, help="List only versions after this index, time or age, such as 1h."
)
@click.option("--limit", type=click.IntRange(1, 10_000), metavar="N", help="List at most N versions.  [1000]")
@output
@datacenter
@http_address
def history(
    key: str,
    purge: bool,
    as_json: bool,
    http_addr: str | None,
    since: str | None = None,
    limit: int | None = None,
    recurse: bool = False,
) -> None:
    """List the versions of KEY, or of all keys with a prefix that ends in /: who wrote each, when and why.

    \b
      raftreg kv history app/timeout
      raftreg kv history app/ --since 1h        (includes deleted keys)
      raftreg kv get app/timeout --at 42        (prints one version in full)
    """
    if purge and (since is not None or limit is not None):
        raise ConfigError(
            "--purge deletes all earlier versions, so it cannot be used with --since or --limit"
        )
    if purge and not key:
        raise ConfigError("--purge needs a key, or a prefix that ends in /")
    client = client_for(http_addr)
    path = f"/v1/raftreg/kv/history/{key}"
    if _is_prefix(key) and not recurse:
        # A purge cannot be undone, so an ambiguous name gets its narrower meaning.
        if purge and _is_or_was_key(client, key):
            table.warn(
                f'"{key}" is itself a key, so the keys below it are not purged. To purge them, add `--recurse`.'
            )
        else:
            recurse = True
    parameters = {"recurse": recurse, "since": since, "limit": limit}
    if purge:
        if not _history(client, key, path, {"recurse": recurse, "limit": 1})["Versions"]:
            raise client.not_found(f'no history under "{key}"')
        client.call("DELETE", path, {"recurse": recurse})
        if not as_json:
            table.say(f"purged the earlier versions of {f'all keys under {key}' if recurse else key}")
            return
    result = _history(client, key, path, parameters)
    versions = result["Versions"]
    if as_json:
        table.show_json(versions)
    else:
        columns = ("Index", "Time", *(("Key",) if recurse else ()), "Kind", "Who", "From", "Why")
        table.show(
            (*columns, "Value"), [(*(one[name] for name in columns), _preview(one)) for one in versions]
        )
    if result.get("Total", 0) > len(versions):
        table.warn(f"only the newest {len(versions)} of {result['Total']} versions are listed; see --limit")
    _warn_omitted(result, "Incomplete", "changes may be missing for")


def _is_prefix(target: str) -> bool:
    return target.endswith("/") or not target


def _is_or_was_key(client: Client, key: str) -> bool:
    paths = (f"/v1/kv/{key}", f"/v1/raftreg/kv/history/{key}")
    return any(client.call("GET", path, accept=(200, 403, 404)).status == 200 for path in paths)


def _history(client: Client, key: str, path: str, parameters: dict[str, Any]) -> dict[str, Any]:
    response = client.call("GET", path, parameters, accept=(200, 404))
    if response.status == 404 and parameters["recurse"] and not response.body:
        raise _failure(client, response, "the history of a prefix")
    if response.status == 404:
        hint = "" if _is_prefix(key) else ", and a prefix must end in /"
        raise client.not_found(
            f'no history of "{key}"', f"only keys with a rule have one (see raftreg kv rule){hint}"
        )
    return response.table("Versions") if parameters["recurse"] else {"Versions": response.rows()}


def _warn_omitted(result: dict[str, Any], field: str, consequence: str) -> None:
    """Print a warning for each key in a list of omissions, such as `Skipped`."""
    rows = result.get(field, ())
    for row in rows:
        table.warn(f"{consequence} {_OMISSIONS.get(row['Reason'], '{}').format(row['Key'])}")
    if (more := result.get(f"{field}Count", 0) - len(rows)) > 0:
        table.warn(f"{consequence} {more} more keys")


def _content(version: Version) -> bytes:
    return base64.b64decode(version["Value"] or "")


def _preview(version: Version) -> str:
    content = _content(version)
    if version["Deleted"]:
        return "(deleted)"
    if not is_text(content):
        return f"({len(content)} bytes)"
    text = " ".join(content.decode().split())
    return text if len(text) <= _PREVIEW_MAX else f"{text[: _PREVIEW_MAX - 3]}..."


@click.command()
@click.argument("key", metavar="KEY|PREFIX/")
@click.option(
    "--from",
    "--since",
    "old",
    metavar=_POINT_METAVAR,
    help="The old side.  [before the last change up to --to]",
)
@click.option("--to", "new", metavar=_POINT_METAVAR, help="The new side.  [now]")
@datacenter
@http_address
@click.pass_context
def diff(context: click.Context, key: str, old: str | None, new: str | None, http_addr: str | None) -> None:
    """Compare two versions of KEY, or of all keys with a prefix that ends in /.

    Like diff, exits with 1 if they differ, and with 2 after an error or if some keys cannot be compared.

    \b
      raftreg kv diff app/config                (shows the last change)
      raftreg kv diff app/config --from 42 --to 57
      raftreg kv diff app/ --since 1h
    """
    try:
        parameters = {"recurse": _is_prefix(key), "from": old, "to": new}
        client = client_for(http_addr)
        response = client.call("GET", f"/v1/raftreg/kv/diff/{key}", parameters, accept=(200, 404))
        if response.status == 404:
            raise _failure(client, response, "kv diff")
        result = response.table("Changes", "From", "To")
        for change in result["Changes"]:
            _show_change(change, result["From"], result["To"])
    except RaftregError as error:
        table.warn(str(error))
        context.exit(2)
    _warn_omitted(result, "Incomplete", "cannot compare")
    context.exit(2 if result.get("Incomplete") or client.hidden(response) else 1 if result["Changes"] else 0)


def _show_change(change: dict[str, Any], old: int, new: int | None) -> None:
    """Print a unified diff. `old` and `new` are the indexes to name for a key that had not been created."""
    absent = {"Deleted": True, "Value": None, "Flags": 0}
    before = change["Before"] or {"Index": old, **absent}
    after = change["After"] or {"Index": new, **absent}
    for mark, version in (("---", before), ("+++", after)):
        index = "" if version["Index"] is None else f" at index {version['Index']}"
        table.say(f"{mark} {change['Key']}{index}{' (absent)' if version['Deleted'] else ''}")
    for line in _differences(before, after):
        table.show_bytes(line)


def _differences(before: Version, after: Version) -> Iterator[bytes]:
    """Yield the hunks of a unified diff, and a line for each difference that hunks cannot show."""
    yield from value_differences(*(None if one["Deleted"] else _content(one) for one in (before, after)))
    if before["Flags"] != after["Flags"] and not (before["Deleted"] or after["Deleted"]):
        yield b"the flags changed from %d to %d" % (before["Flags"], after["Flags"])


@click.command()
@click.argument("target", metavar="KEY|PREFIX/")
@click.option(
    "--to",
    metavar=_POINT_METAVAR,
    help="Restore the values at this index, RFC 3339 time or age.  [for a key, its previous version]",
)
@click.option(
    "--undo",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="Revert only the write or transaction at this index.",
)
@click.option("--force", is_flag=True, help="Skip validation, and let --undo overwrite later changes.")
@click.option("--dry-run", is_flag=True, help="Validate and print the changes without making them.")
@click.option("--skip-missing", is_flag=True, help="Leave out the keys that cannot be rolled back.")
@click.option("--yes", is_flag=True, help="Delete keys without the prompt, which appears only on a terminal.")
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
    dry_run: bool = False,
    skip_missing: bool = False,
    yes: bool = False,
) -> None:
    """Restore earlier values of a key, or of all keys with a prefix that ends in /.

    A rollback is one new change, so it can be rolled back too. Keys that did not exist then are deleted. Under
    a prefix, keys that a session holds or that have no rule are left alone. If one of them has changed and is not
    just a lock, the command exits with 1.

    \b
      raftreg kv rollback app/timeout --why "requests time out"
      raftreg kv rollback app/ --to 2030-01-15T09:00:00Z
      raftreg kv rollback app/ --to 1h --dry-run
      raftreg kv rollback app/ --undo 57
    """
    is_prefix = _is_prefix(target)
    if to is not None and undo is not None:
        raise ConfigError("--to and --undo cannot be used together")
    if is_prefix and to is None and undo is None:
        raise ConfigError("a prefix needs --to INDEX, --to TIME or --undo INDEX")
    if undo is not None and not is_prefix:
        raise ConfigError("--undo needs a prefix that ends in /; for one key, use --to INDEX")
    if skip_missing and not is_prefix:
        raise ConfigError("--skip-missing needs a prefix that ends in /")
    fields = {"Prefix" if is_prefix else "Key": target, "To": to, "Undo": undo}
    body = {name: value for name, value in fields.items() if value is not None}
    body |= {name: True for name, is_set in (("Force", force), ("SkipMissing", skip_missing)) if is_set}
    client = client_for(http_addr)
    if dry_run:
        preview = _result(client, client.post(_PREVIEW, body, accept=(*_STATUSES, 404)), body)
        _show_preview(preview, as_json)
        _check_complete(preview, body, "would be")
        return
    if not yes and _is_terminal():
        body = _confirm_rollback(client, body)
    result = _result(client, client.post(_ROLLBACK, body, accept=_STATUSES, headers=author(why)), body)
    if as_json:
        table.show_json(result)
    elif not result["Keys"]:
        table.say(f"nothing to roll back: the {'other ' if 'Skipped' in result else ''}values are the same")
    elif not is_prefix:
        table.say(f"rolled back {target} at index {result['Index']}")
    else:
        table.say(f"rolled back {format_key_count(len(result['Keys']))} at index {result['Index']}")
        for key in result["Keys"]:
            table.say(f"  {key}")
    for rollout_id in () if as_json else result.get("AbortedRollouts", ()):
        table.say(f"aborted rollout {rollout_id}")
    _warn_omitted(result, "Skipped", "did not roll back")
    _check_complete(result, body, "is")


def _is_partial(result: dict[str, Any]) -> bool:
    """Return whether a rollback leaves out a key that is not just a lock."""
    count: int = result.get("SkippedCount", 0)
    return count > sum(row["Reason"] == "locked" for row in result.get("Skipped", ()))


def _check_complete(result: dict[str, Any], body: dict[str, Any], verb: str) -> None:
    if _is_partial(result) and "SkipMissing" not in body:
        raise CommandFailed(f"the rollback {verb} incomplete. To accept that, add `--skip-missing`.")


def _is_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def _result(client: Client, response: CommandResponse, body: dict[str, Any]) -> dict[str, Any]:
    """Return the body of a successful rollback or preview. Raises CommandFailed for any other response."""
    if response.status == 200:
        return response.table("Index")
    if response.status == 409 and response.body.startswith(b"{"):
        undo = None if "Force" in body or "UnchangedSince" in body else body.get("Undo")
        raise CommandFailed(_describe_stale(response.table("Stale")["Stale"], undo))
    if response.status == 410 and "Prefix" in body:
        advice = "Nothing was rolled back. To roll back the other keys, add `--skip-missing`."
        raise CommandFailed(f"{response.table('Error')['Error']}. {advice}")
    raise _failure(client, response, "--dry-run")


def _failure(client: Client, response: CommandResponse, feature: str) -> CommandFailed:
    """A 404 without a message means that the node lacks the route."""
    if response.status == 404 and not response.body:
        return CommandFailed(
            f"{client.address} is too old for {feature}; upgrade that node, or use another one"
        )
    return client.failure(response)


def _show_preview(preview: dict[str, Any], as_json: bool) -> None:
    if as_json:
        table.show_json(preview)
    else:
        for change in preview["Changes"]:
            _show_change(change, preview["Index"], None)
        for rollout_id in preview["AbortedRollouts"]:
            table.say(f"would abort rollout {rollout_id}")
        changed = len(preview["Changes"])
        deleted = len(_deleted_keys(preview))
        table.say(f"dry run: {format_key_count(changed)} would change, of which {deleted} would be deleted")
    _warn_omitted(preview, "Skipped", "would not roll back")


def _deleted_keys(preview: dict[str, Any]) -> list[str]:
    return [one["Key"] for one in preview["Changes"] if one["After"] is None or one["After"]["Deleted"]]


def _confirm_rollback(client: Client, body: dict[str, Any]) -> dict[str, Any]:
    """Prompt before keys are left out or deleted. Return the request for exactly what the user has confirmed."""
    response = client.post(_PREVIEW, body, accept=(*_STATUSES, 404))
    # Either the rollback gets the same error, or the node is too old for a preview.
    if response.status == 404:
        return body
    if response.status == 410 and "Prefix" in body:
        _warn_omitted(response.table("Missing"), "Missing", "cannot roll back")
        _confirm("roll back the other keys?")
        body = {**body, "SkipMissing": True}
        response = client.post(_PREVIEW, body, accept=_STATUSES)
    preview = _result(client, response, body)
    if _is_partial(preview) and "SkipMissing" not in body:
        _warn_omitted(preview, "Skipped", "cannot roll back")
        _confirm("roll back the other keys?")
        body = {**body, "SkipMissing": True}
    if deleted := _deleted_keys(preview):
        for key in deleted:
            click.echo(f"  {table.plain(key)}", err=True)
        _confirm(f"the rollback deletes the {format_key_count(len(deleted))} above; continue?")
    return {**body, "UnchangedSince": preview["Index"]}


def _confirm(question: str) -> None:
    if not click.confirm(question, err=True):
        raise CommandFailed("nothing was rolled back")


def _describe_stale(keys: list[str], undo: int | None) -> str:
    more = f" and {len(keys) - _LISTED_MAX} more" if len(keys) > _LISTED_MAX else ""
    when = f"after index {undo}; --force overwrites later changes" if undo else "in the meantime; try again"
    return f"nothing was rolled back: {', '.join(keys[:_LISTED_MAX])}{more} changed {when}"

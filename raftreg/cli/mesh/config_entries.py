"""`raftreg config write`, `read`, `list` and `delete`: configuration entries, as in `consul config`."""

import re
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.documents import Members, as_json, as_list, read_document
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import always_json, consistency, display_name, http_address, output
from raftreg.cli.common.transport import CommandFailed

# Fields whose repeated blocks form one object, not a list.
_MAP_FIELDS: Final = ("subsets", "failover", "meta")
# Rewrites the Go type names in the API's Consul-compatible decoding errors.
_ERROR_REWRITES: Final = {
    r"^Bad request: Request decoding failed: (\d+ error\S* \w+:)?|\* ": "",
    r"'?\b(u?int|float)\d*\b'?": "number",
    r"'?(\[\]interface \{\}|\bslice\b)'?": "list",
    r"'?map\[string\]interface \{\}'?": "object",
    r"\bunconvertible type ": "",
}


def _not_empty(context: click.Context, parameter: click.Parameter, text: str) -> str:
    if not text:
        raise click.BadParameter("must not be empty", context, parameter)
    return text


_kind = click.option(
    "--kind",
    required=True,
    callback=_not_empty,
    metavar="KIND",
    help="Kind of entry, such as service-defaults.",
)
_name = click.option("--name", required=True, callback=_not_empty, metavar="NAME", help="Name of the entry.")
_cas = click.option(
    "--cas",
    type=click.IntRange(0),
    metavar="INDEX",
    help="Only if the entry has this ModifyIndex (0: is absent).",
)


@click.command()
@click.argument("file")
@_cas
@http_address
def write(file: str, cas: int | None, http_addr: str | None) -> None:
    """Create or replace the configuration entry in FILE (JSON, HCL or TOML; - for standard input)."""
    source = display_name(file)
    try:
        entry = as_json(_join_maps(read_document(file)))
    except (ValueError, RecursionError) as error:
        raise CommandFailed(f"{source}: {error}") from None
    fields = {key.lower(): value for key, value in entry.items()}
    if "kind" not in fields and fields.keys() & {"service", "services"}:
        raise CommandFailed(f"{source} is a service definition: use raftreg services register")
    if "kind" not in fields:
        raise CommandFailed(f'{source}: Kind is missing, such as Kind = "service-defaults"')
    response = client_for(http_addr).put("/v1/config", entry, {"cas": cas}, accept=(200, 400, 500))
    if response.status != 200:
        reason = " ".join(response.body.decode("utf-8", "replace").split())
        for pattern, word in _ERROR_REWRITES.items():
            reason = re.sub(pattern, word, reason)
        raise CommandFailed(f"{source} was not written: {reason.strip()}")
    path = f"{fields['kind']}/{fields.get('name', '')}".rstrip("/")
    if response.json() is not True:
        raise CommandFailed(f"not written: {path} is not at index {cas}")
    table.say(f"wrote {path}")
    for warning in re.findall(r'299 raftreg "(.*?)"(?=, 299|$)', response.headers.get("warning", "")):
        table.warn(warning)


def _join_maps(document: Members) -> Members:
    maps: dict[str, Members] = {}
    others = []
    for key, value in document:
        blocks = as_list(value)
        if key.lower() in _MAP_FIELDS and all(isinstance(block, tuple) for block in blocks):
            maps[key] = maps.get(key, ()) + tuple(member for block in blocks for member in block)
        else:
            others.append((key, value))
    return (*others, *maps.items())


@click.command()
@_kind
@_name
@consistency
@always_json
@http_address
def read(kind: str, name: str, http_addr: str | None, **modes: bool) -> None:
    """Print a configuration entry as JSON, which raftreg config write accepts."""
    client = client_for(http_addr)
    response = client.call("GET", f"/v1/config/{kind}/{name}", modes, accept=(200, 404))
    if response.status == 404:
        raise client.not_found(f"no such configuration entry: {kind}/{name}")
    table.show_json(response.table("Kind"))


@click.command(name="list")
@click.option("--kind", default="", metavar="KIND", help="Only entries of this kind.")
@consistency
@output
@http_address
def list_entries(kind: str, as_json: bool, http_addr: str | None, **modes: bool) -> None:
    """List configuration entries."""
    entries: list[dict[str, Any]] = client_for(http_addr).get(f"/v1/config/{kind}", modes).rows()
    table.show_records(("Kind", "Name", "ModifyIndex"), entries, as_json=as_json)


@click.command()
@_kind
@_name
@_cas
@http_address
def delete(kind: str, name: str, cas: int | None, http_addr: str | None) -> None:
    """Delete a configuration entry. A missing entry is not an error."""
    client = client_for(http_addr)
    path = f"{kind}/{name}"
    is_missing = client.call("GET", f"/v1/config/{path}", accept=(200, 404)).status == 404
    if client.call("DELETE", f"/v1/config/{path}", {"cas": cas}).json() is False:
        raise CommandFailed(f"not deleted: {path} is not at index {cas}")
    table.say(f"no such configuration entry: {path}" if is_missing else f"deleted {path}")

"""`raftreg acl token`."""

from typing import Any, Final

import click

from raftreg.cli.acl.commands import add_shared
from raftreg.cli.acl.objects import POLICY, ROLE, TOKEN
from raftreg.cli.acl.options import (
    FIELDS,
    LinksSource,
    OutputFormat,
    begin,
    description,
    given,
    link_options,
    merged,
    read_secret,
    require_links,
    with_client,
    with_options,
    with_output,
)
from raftreg.cli.common.options import CommandGroup, seconds
from raftreg.cli.common.transport import Client

_MERGE_FIELDS: Final = {
    "merge_policies": ("Policies", "TemplatedPolicies"),
    "merge_roles": ("Roles",),
    "merge_service_identities": ("ServiceIdentities",),
    "merge_node_identities": ("NodeIdentities",),
}


@click.group(cls=CommandGroup)
def token() -> None:
    """Manage tokens. Clients send the SecretID; the AccessorID identifies a token without revealing it.

    \b
      raftreg acl token create --description "web on n1" --service-identity web
      raftreg acl token create --policy-name app --expires-ttl 8h
      raftreg acl token update --id anonymous --templated-policy builtin/dns
    """


add_shared(token, TOKEN)


@token.command()
@click.option("--accessor", "AccessorID", metavar="UUID", help="Use this AccessorID instead of a random one.")
@click.option(
    "--secret",
    "SecretID",
    metavar="@FILE|-",
    callback=read_secret,
    help="Use this SecretID instead of a random one.",
)
@click.option(
    "--expires-ttl",
    metavar="DURATION",
    callback=seconds,
    default="0s",
    help="Lifetime of the token.  [unlimited]",
)
@click.option("--local", "Local", is_flag=True, help="Make the token valid in this datacenter only.")
@description
@link_options(POLICY, ROLE)
@with_output
def create(
    client: Client, form: OutputFormat, rights: LinksSource, expires_ttl: float, **fields: Any
) -> None:
    """Create a token and print its secret."""
    body = given(fields) | require_links(rights(client), "token")
    if expires_ttl:
        body["ExpirationTTL"] = round(expires_ttl * 1e9)
    form.show(TOKEN, TOKEN.put(client, body))


@token.command()
@begin
@click.option("--self", "is_self", is_flag=True, help="Show the token that this command sends.")
@with_output
def read(client: Client, form: OutputFormat, begin: str | None, is_self: bool) -> None:
    """Show one token."""
    form.show(TOKEN, TOKEN.read(client, "self" if is_self else TOKEN.find(client, begin)))


@token.command()
@begin
@description
@link_options(POLICY, ROLE)
@with_options(
    click.option(f"--{name.replace('_', '-')}", is_flag=True, help="Keep the existing links of this kind.")
    for name in _MERGE_FIELDS
)
@with_output
def update(
    client: Client,
    form: OutputFormat,
    rights: LinksSource,
    begin: str | None,
    Description: str | None,
    **merges: bool,
) -> None:
    """Update a token. Given policies, roles and identities replace all existing ones, unless merged."""
    key = TOKEN.find(client, begin)
    old = TOKEN.read(client, key)
    new = rights(client)
    if new:
        fields = [field for name, is_set in merges.items() if is_set for field in _MERGE_FIELDS[name]]
        preserved = {name: value for name, value in old.items() if name not in FIELDS}
        old = preserved | merged(old, new, fields)
    form.show(TOKEN, TOKEN.update(client, old, old | given({"Description": Description})))


@token.command()
@begin
@description
@with_output
def clone(client: Client, form: OutputFormat, begin: str | None, **fields: Any) -> None:
    """Create a token with the same permissions as another one."""
    key = TOKEN.find(client, begin)
    form.show(TOKEN, TOKEN.put(client, given(fields), f"{key}/clone"))


@token.command()
@begin
@click.option("--force", is_flag=True, help="Allow deleting the last token with acl write permission.")
@with_client
def delete(client: Client, begin: str | None, force: bool) -> None:
    """Delete a token. Requests that use it are rejected immediately."""
    TOKEN.delete(client, TOKEN.find(client, begin), force=force)

"""`raftreg acl role`."""

from typing import Any

import click

from raftreg.cli.acl.commands import add_shared
from raftreg.cli.acl.objects import POLICY, ROLE
from raftreg.cli.acl.options import (
    LinksSource,
    OutputFormat,
    begin,
    description,
    given,
    link_options,
    merged,
    no_merge,
    require_links,
    with_output,
)
from raftreg.cli.common.options import CommandGroup
from raftreg.cli.common.transport import Client


@click.group(cls=CommandGroup)
def role() -> None:
    """Manage roles: named sets of policies and identities that tokens link to.

    \b
      raftreg acl role create --name ops --policy-name kv --policy-name nodes
      raftreg acl role update --name ops --service-identity web
    """


add_shared(role, ROLE)


@role.command()
@click.option("--name", "Name", required=True, metavar="NAME", help="Name (letters, digits, - and _).")
@description
@link_options(POLICY)
@with_output
def create(client: Client, form: OutputFormat, rights: LinksSource, **fields: Any) -> None:
    """Create a role."""
    form.show(ROLE, ROLE.put(client, given(fields) | require_links(rights(client), "role")))


@role.command()
@begin
@click.option("--name", "Name", metavar="NAME", help="Name of the role. With --id, its new name.")
@description
@link_options(POLICY)
@no_merge
@with_output
def update(
    client: Client, form: OutputFormat, rights: LinksSource, begin: str | None, no_merge: bool, **fields: Any
) -> None:
    """Update a role. The given policies and identities are added to the existing ones."""
    key = ROLE.find(client, begin, fields["Name"])
    old = ROLE.read(client, key)
    preserved = {"ID": key, "Name": old["Name"]} if no_merge else old
    form.show(ROLE, ROLE.update(client, old, preserved | merged(preserved, rights(client)) | given(fields)))

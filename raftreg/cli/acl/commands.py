"""The `read`, `delete` and `list` commands shared by the ACL object kinds."""

from collections.abc import Callable
from typing import Any

import click

from raftreg.cli.acl.objects import ObjectKind
from raftreg.cli.acl.options import OutputFormat, begin, with_client, with_options, with_output
from raftreg.cli.common.transport import Client


def add_shared(group: click.Group, kind: ObjectKind, *filters: Callable[[Any], Any]) -> None:
    """Add `read`, `delete` and `list` to the group. `filters` are extra options for `list`."""
    name = click.option("--name", metavar="NAME", help="Name of the object.")
    which = with_options([begin] * kind.has_ids + [name] * kind.has_names)

    @group.command(help=f"Show one {kind.word}.")
    @which
    @with_output
    def read(client: Client, form: OutputFormat, begin: str | None = None, name: str | None = None) -> None:
        form.show(kind, kind.read(client, kind.find(client, begin, name)))

    @group.command(help=f"Delete one {kind.word}.")
    @which
    @with_client
    def delete(client: Client, begin: str | None = None, name: str | None = None) -> None:
        kind.delete(client, kind.find(client, begin, name))

    add_list(group, kind, *filters)


def add_list(group: click.Group, kind: ObjectKind, *filters: Callable[[Any], Any]) -> None:

    @group.command(name="list", help=f"List all {kind.many.replace('-', ' ')}.")
    @with_options(filters)
    @with_output
    def list_all(client: Client, form: OutputFormat, **parameters: str | None) -> None:
        rows = kind.rows(client, parameters)
        # The API lists the secrets of all tokens, which should not end up in a terminal or a CI log.
        form.show_all(kind, [{name: row[name] for name in row if name != "SecretID"} for row in rows])

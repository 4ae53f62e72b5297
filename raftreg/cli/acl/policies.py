"""`raftreg acl policy` and `raftreg acl templated-policy`."""

import re
from typing import Any

import click

from raftreg.cli.acl.commands import add_shared
from raftreg.cli.acl.objects import POLICY
from raftreg.cli.acl.options import (
    OutputFormat,
    begin,
    description,
    given,
    no_merge,
    read_text,
    template_variables,
    with_options,
    with_output,
)
from raftreg.cli.common import output
from raftreg.cli.common.options import CommandGroup, display_name
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.model.acl_rules import parse_rules, unknown_words

_TEMPLATES = "/v1/acl/templated-policy"
_FILE_NAME = re.compile(r"[\w./~-]*[./][\w-]+")


def read_rules(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    """Read rules like `read_text`. A file without rules is an error, because it would revoke all permissions."""
    if text and _FILE_NAME.fullmatch(text):
        raise click.BadParameter(f"to read the rules from a file, write @{text}", context, parameter)
    rules = read_text(context, parameter, text)
    if text is None or rules is None or rules is text:
        return rules
    source = display_name(text.removeprefix("@"))
    try:
        has_rules = parse_rules(rules) or unknown_words(rules)
    except ValueError as error:
        raise CommandFailed(f"{source}: {error}") from None
    if not has_rules:
        raise CommandFailed(f'{source} contains no rules; use --rules "" for an empty policy')
    return rules


_rules = click.option(
    "--rules",
    "Rules",
    metavar="TEXT|@FILE|-",
    callback=read_rules,
    help="Rules in HCL or JSON: inline, from a file, or from standard input.",
)
_datacenter = click.option(
    "--valid-datacenter",
    "Datacenters",
    metavar="NAME",
    multiple=True,
    help="Datacenter in which the policy is valid. Repeatable.  [all]",
)
_fields = with_options((description, _rules, _datacenter))


@click.group(cls=CommandGroup)
def policy() -> None:
    """Manage policies: named sets of rules that tokens and roles link to.

    \b
      raftreg acl policy create --name web --rules @web.hcl
      raftreg acl policy create --name app --rules 'key_prefix "app/" { policy = "read" }'
      raftreg acl policy read --name web
    """


add_shared(policy, POLICY)


@policy.command()
@click.option("--name", "Name", required=True, metavar="NAME", help="Name (letters, digits, - and _).")
@_fields
@with_output
def create(client: Client, form: OutputFormat, **fields: Any) -> None:
    """Create a policy."""
    form.show(POLICY, POLICY.put(client, given(fields)))


@policy.command()
@begin
@click.option("--name", "Name", metavar="NAME", help="Name of the policy. With --id, its new name.")
@_fields
@no_merge
@with_output
def update(client: Client, form: OutputFormat, begin: str | None, no_merge: bool, **fields: Any) -> None:
    """Update a policy. Fields that are not given are kept."""
    key = POLICY.find(client, begin, fields["Name"])
    old = POLICY.read(client, key)
    preserved = {"ID": key, "Name": old["Name"]} if no_merge else old
    form.show(POLICY, POLICY.update(client, old, preserved | given(fields)))


@click.group(cls=CommandGroup, name="templated-policy")
def templated_policy() -> None:
    """Inspect the built-in policy templates for services, nodes and DNS.

    \b
      raftreg acl templated-policy list
      raftreg acl templated-policy preview --name builtin/service --var name:web
    """


_template = click.option(
    "--name", required=True, metavar="NAME", help="Name of the template, such as builtin/service."
)


@templated_policy.command(name="list")
@with_output
def list_templates(client: Client, form: OutputFormat) -> None:
    """List all templates."""
    found = client.get("/v1/acl/templated-policies").table()
    if form.as_json:
        output.show_json(found)
    else:
        rows = [(name, "name" if found[name].get("Schema") else None) for name in sorted(found)]
        output.show(("Name", "Variables"), rows)


@templated_policy.command(name="read")
@_template
@with_output
def read_template(client: Client, form: OutputFormat, name: str) -> None:
    """Show one template."""
    found = client.get(f"{_TEMPLATES}/name/{name}").table("TemplateName", "Template")
    if form.as_json:
        output.show_json(found)
        return
    needs = "Name" if found.get("Schema") else "None"
    click.echo(f"Name:            {name}\nInput variables: {needs}\nRules:\n{found['Template']}".rstrip())


@templated_policy.command()
@_template
@template_variables
@with_output
def preview(client: Client, form: OutputFormat, name: str, variables: dict[str, str]) -> None:
    """Show the policy that a template generates."""
    form.show(POLICY, client.post(f"{_TEMPLATES}/preview/{name}", variables).table("ID", "Rules"))

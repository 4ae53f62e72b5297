"""`raftreg acl auth-method` and `raftreg acl binding-rule`: configure login with a JWT."""

from typing import Any

import click

from raftreg.cli.acl.commands import add_shared
from raftreg.cli.acl.objects import AUTH_METHOD, BINDING_RULE
from raftreg.cli.acl.options import (
    OutputFormat,
    begin,
    description,
    given,
    no_merge,
    read_object,
    read_text,
    read_variables,
    with_options,
    with_output,
)
from raftreg.cli.common.options import CommandGroup
from raftreg.cli.common.transport import Client
from raftreg.model.acl import BIND_TYPES

# --- Conversion of a key set (JWKS, RFC 7517) to the PEM keys that auth methods store


def read_key_set(context: click.Context, parameter: click.Parameter, text: str | None) -> list[str] | None:
    """Option callback: read a JWKS like `read_text` and return its PEM keys. Raises BadParameter if it is invalid."""
    text = read_text(context, parameter, text)
    if text is None:
        return None
    # Imported late: it is slow to load and rarely needed.
    from raftreg.tls.jwks import parse_key_set

    try:
        return [key.pem for key in parse_key_set(text)]
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None


@click.group(cls=CommandGroup, name="auth-method")
def auth_method() -> None:
    """Manage auth methods, which let workloads log in with a JWT.

    \b
      raftreg acl auth-method create --name pods --type jwt --config @pods.json --key-set @keys.json
      raftreg acl binding-rule create --method pods --bind-type service --bind-name '${value.name}'
    """


add_shared(auth_method, AUTH_METHOD)
_method_fields = with_options(
    (
        click.option(
            "--display-name", "DisplayName", metavar="TEXT", help="Name to show in user interfaces."
        ),
        description,
        click.option(
            "--max-token-ttl",
            "MaxTokenTTL",
            metavar="DURATION",
            help="Lifetime of the tokens that it issues.",
        ),
        click.option(
            "--token-locality",
            "TokenLocality",
            type=click.Choice(["local", "global"]),
            help="Locality of issued tokens.  [local]",
        ),
        click.option(
            "--config",
            "Config",
            metavar="JSON|@FILE|-",
            callback=read_object,
            help="Configuration for validating JWTs.",
        ),
        click.option(
            "--key-set",
            metavar="JWKS|@FILE|-",
            callback=read_key_set,
            help="The issuer's public keys. They replace those in the configuration.",
        ),
        click.option(
            "--token-name-format",
            "TokenNameFormat",
            metavar="TEXT",
            help="Description of issued tokens, such as 'job ${value.id}'.",
        ),
    )
)


@auth_method.command(name="create")
@click.option("--name", "Name", required=True, metavar="NAME", help="Name (letters, digits, - and _).")
@click.option("--type", "Type", required=True, metavar="TYPE", help="Type of auth method, such as jwt.")
@_method_fields
@with_output
def create_method(client: Client, form: OutputFormat, key_set: list[str] | None, **fields: Any) -> None:
    """Create an auth method."""
    form.show(AUTH_METHOD, AUTH_METHOD.put(client, _with_keys(given(fields), key_set)))


def _with_keys(method: dict[str, Any], key_set: list[str] | None) -> dict[str, Any]:
    """Return the auth method with its public keys replaced by `key_set`, if one is given."""
    if key_set is None:
        return method
    return method | {"Config": method.get("Config", {}) | {"JWTValidationPubKeys": key_set}}


@auth_method.command(name="update")
@click.option("--name", required=True, metavar="NAME", help="Name of the auth method.")
@_method_fields
@no_merge
@with_output
def update_method(
    client: Client, form: OutputFormat, name: str, no_merge: bool, key_set: list[str] | None, **fields: Any
) -> None:
    """Update an auth method. Fields that are not given are kept."""
    old = AUTH_METHOD.read(client, AUTH_METHOD.find(client, None, name))
    preserved = {"Name": name, "Type": old["Type"]} if no_merge else old
    form.show(AUTH_METHOD, AUTH_METHOD.update(client, old, _with_keys(preserved | given(fields), key_set)))


@click.group(cls=CommandGroup, name="binding-rule")
def binding_rule() -> None:
    """Manage binding rules, which grant permissions to tokens from a login."""


_method_option = click.option(
    "--method", "authmethod", metavar="NAME", help="Only the rules of this auth method."
)
add_shared(binding_rule, BINDING_RULE, _method_option)
_rule_fields = with_options(
    (
        description,
        click.option(
            "--selector",
            "Selector",
            metavar="FILTER",
            help="Filter expression for the logins that the rule applies to.  [all]",
        ),
        click.option(
            "--bind-name",
            "BindName",
            metavar="NAME",
            help="Name of the service, node, role, policy or template, such as '${value.name}'.",
        ),
        click.option(
            "--bind-vars",
            metavar="NAME:VALUE",
            multiple=True,
            callback=read_variables,
            help="Template variable, such as 'name:${value.name}'.",
        ),
    )
)
_bind_type = click.option(
    "--bind-type", "BindType", type=click.Choice(BIND_TYPES), help="What --bind-name refers to."
)


@binding_rule.command(name="create")
@click.option("--method", "AuthMethod", required=True, metavar="NAME", help="Name of the auth method.")
@_bind_type
@_rule_fields
@with_output
def create_rule(client: Client, form: OutputFormat, bind_vars: dict[str, str], **fields: Any) -> None:
    """Create a binding rule."""
    form.show(BINDING_RULE, BINDING_RULE.put(client, given(fields) | _bound(bind_vars)))


def _bound(variables: dict[str, str]) -> dict[str, Any]:
    return {"BindVars": variables} if variables else {}


@binding_rule.command(name="update")
@begin
@_bind_type
@_rule_fields
@no_merge
@with_output
def update_rule(
    client: Client,
    form: OutputFormat,
    begin: str | None,
    no_merge: bool,
    bind_vars: dict[str, str],
    **fields: Any,
) -> None:
    """Update a binding rule. Fields that are not given are kept."""
    key = BINDING_RULE.find(client, begin)
    old = BINDING_RULE.read(client, key)
    preserved = {name: old[name] for name in ("ID", "AuthMethod", "BindType")} if no_merge else old
    form.show(BINDING_RULE, BINDING_RULE.update(client, old, preserved | given(fields) | _bound(bind_vars)))

"""Options shared by the ACL commands.

An option that sets an API field uses the field's name as its parameter name, so commands can pass it straight through.
"""

import difflib
import functools
import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import click
from click.core import ParameterSource

from raftreg.cli.acl.objects import ObjectKind
from raftreg.cli.acl.output import table_of, text_of, text_of_all
from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, read_given
from raftreg.cli.common.transport import Client
from raftreg.errors import ConfigError
from raftreg.model.acl_rules import NAMED, PLAIN, unknown_words

# --- Warnings about unknown keywords, because the API accepts and ignores misspelled rules

_RULE_KEYWORDS: Final = [*PLAIN, *NAMED, *(f"{word}_prefix" for word in NAMED)]


def warn_unknown_keywords(rules: str) -> None:
    """Print a warning, with a suggestion if possible, for each unknown keyword."""
    try:
        words = unknown_words(rules)
    except ValueError as error:  # stored by a different release
        output.warn(f"this release cannot parse the rules: {error}")
        return
    for word in words:
        close = difflib.get_close_matches(word, _RULE_KEYWORDS, n=1)
        suggestion = f": did you mean {close[0]}?" if close else ""
        output.warn(f'the rules for "{word}" have no effect{suggestion}')


description = click.option("--description", "Description", metavar="TEXT", help="Free-form description.")
begin = click.option("--id", "begin", metavar="ID", help="ID, or a unique prefix of it.")
no_merge = click.option(
    "--no-merge", is_flag=True, help="Clear the fields that are not given, instead of keeping them."
)


def read_variables(
    context: click.Context, parameter: click.Parameter, texts: tuple[str, ...]
) -> dict[str, str]:
    """Option callback: parse NAME:VALUE template variables, capitalizing the names as the API expects."""
    found = {}
    for text in texts:
        name, colon, value = text.partition(":")
        if not colon:
            raise click.BadParameter(
                f'expected NAME:VALUE, such as name:web, got "{text}"', context, parameter
            )
        found[name.capitalize()] = value
    return found


template_variables = click.option(
    "--var",
    "variables",
    metavar="NAME:VALUE",
    multiple=True,
    callback=read_variables,
    help="Template variable, such as name:web.",
)


@dataclass(frozen=True, slots=True)
class OutputFormat:
    as_json: bool
    with_meta: bool = False
    as_table: bool = False  # for lists

    def show(self, kind: ObjectKind, one: dict[str, Any]) -> None:
        """Print one object, and warn about unknown keywords in its rules."""
        if self.as_json:
            output.show_json(one)
        else:
            click.echo(text_of(kind, one, with_meta=self.with_meta))
        warn_unknown_keywords(one.get("Rules", ""))

    def show_all(self, kind: ObjectKind, rows: list[dict[str, Any]]) -> None:
        """Print a list of objects. In Consul's layout, an empty list prints nothing."""
        if self.as_json:
            output.show_json(rows)
        elif self.as_table:
            output.show(*table_of(kind, rows))
        elif rows:
            click.echo(text_of_all(kind, rows, with_meta=self.with_meta))


def with_client(function: Callable[..., None]) -> Callable[..., None]:
    """Add the connection options, and pass the command a `client`."""

    @functools.wraps(function)
    def run(http_addr: str | None, **named: Any) -> None:
        function(client=client_for(http_addr), **named)

    return http_address(run)


def with_output(function: Callable[..., None]) -> Callable[..., None]:
    """Like `with_client`, but also add --format and --meta, and pass the command a `form`."""

    @functools.wraps(function)
    def run(form: str, is_json: bool, with_meta: bool, **named: Any) -> None:
        is_explicit = click.get_current_context().get_parameter_source("form") is ParameterSource.COMMANDLINE
        function(
            form=OutputFormat(is_json or form == "json", with_meta, not (is_explicit or with_meta)), **named
        )

    forms = click.Choice(["pretty", "json"])
    options = (
        click.option("--meta", "with_meta", is_flag=True, help="Also show the hash and the indexes."),
        click.option(
            "-o",
            "--output",
            "--format",
            "form",
            type=forms,
            default="pretty",
            help="Output format. pretty is Consul's layout; without this option, lists are tables.",
        ),
        click.option("--json", "is_json", is_flag=True, help="Short for --format json."),
    )
    return with_options(options)(with_client(run))


def with_options(
    options: Iterable[Callable[[Any], Any]],
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds options in their order."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        for option in reversed(tuple(options)):
            function = option(function)
        return function

    return decorate


def given(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the fields that were set on the command line."""
    return {name: value for name, value in fields.items() if value not in (None, ())}


def read_text(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    """Option callback: return the value, or the contents of `@FILE`, or standard input for `-`."""
    if text is None or not (text == "-" or text.startswith("@")):
        return text
    return read_given(text.removeprefix("@"))


def read_secret(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    """Like `read_text`, but rejects a literal value, because it would be visible in the process list."""
    if text is not None and text != "-" and not text.startswith("@"):
        raise click.BadParameter(
            "a secret on the command line is visible in the process list: use @FILE, or - for standard input",
            context,
            parameter,
        )
    found = read_text(context, parameter, text)
    return None if found is None else found.strip()


def read_object(context: click.Context, parameter: click.Parameter, text: str | None) -> Any:
    """Like `read_text`, but parses the text as a JSON object. Raises BadParameter if it is not one."""
    text = read_text(context, parameter, text)
    try:
        found = None if text is None else json.loads(text)
    except ValueError as error:
        raise click.BadParameter(f"not valid JSON: {error}", context, parameter) from None
    if text is not None and not isinstance(found, dict):
        raise click.BadParameter("expected a JSON object", context, parameter)
    return found


# --- Links to policies, roles and identities

LinkFields = dict[str, list[dict[str, Any]]]  # link fields of a token or role
LinksSource = Callable[[Client], LinkFields]  # needs a client to resolve ID prefixes
FIELDS: Final = ("Policies", "Roles", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies")


def link_options(*kinds: ObjectKind) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add options to link identities and objects of these kinds. The command gets `rights`, a RightsSource."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(function)
        def run(
            services: tuple[str, ...],
            nodes: tuple[str, ...],
            template: str | None,
            variables: dict[str, str],
            **named: Any,
        ) -> None:
            if variables and not template:
                raise ConfigError("--var requires --templated-policy")
            links = {kind: (named.pop(f"{kind.word}_id"), named.pop(f"{kind.word}_name")) for kind in kinds}
            templated = {"TemplateName": template, "TemplateVariables": variables}
            identities = {
                "ServiceIdentities": [_service(text) for text in services],
                "NodeIdentities": [_node(text) for text in nodes],
                "TemplatedPolicies": [templated] if template else [],
            }
            function(rights=functools.partial(_fields, links, identities), **named)

        return with_options(_options(kinds))(run)

    return decorate


def _fields(
    links: Mapping[ObjectKind, tuple[tuple[str, ...], tuple[str, ...]]],
    identities: LinkFields,
    client: Client,
) -> LinkFields:
    """Return the non-empty link fields, with ID prefixes resolved. Raises CommandFailed for an unknown ID."""
    fields = {
        kind.many.capitalize(): [{"ID": kind.find(client, begin)} for begin in ids]
        + [{"Name": name} for name in names]
        for kind, (ids, names) in links.items()
    }
    return {field: rows for field, rows in (fields | identities).items() if rows}


def _options(kinds: Iterable[ObjectKind]) -> Iterable[Callable[[Any], Any]]:
    for kind in kinds:
        yield click.option(
            f"--{kind.word}-name", metavar="NAME", multiple=True, help="Link by name. Repeatable."
        )
        yield click.option(f"--{kind.word}-id", metavar="ID", multiple=True, help="Link by ID. Repeatable.")
    yield click.option(
        "--service-identity",
        "services",
        metavar="NAME[:DATACENTER,...]",
        multiple=True,
        help="Grant the permissions that the service NAME needs. Repeatable.",
    )
    yield click.option(
        "--node-identity",
        "nodes",
        metavar="NAME:DATACENTER",
        multiple=True,
        help="Grant the permissions that the node NAME needs. Repeatable.",
    )
    yield click.option(
        "--templated-policy", "template", metavar="NAME", help="Link a templated policy, such as builtin/dns."
    )
    yield template_variables


def require_links(rights: LinkFields, what: str) -> LinkFields:
    """Return `rights`, or raise ConfigError if it is empty."""
    if not rights:
        raise ConfigError(f"a {what} needs at least one permission: give --policy-name NAME, or see --help")
    return rights


def merged(old: Mapping[str, Any], rights: LinkFields, fields: Iterable[str] = FIELDS) -> LinkFields:
    """Return `rights`, with the existing links of `old` preserved in `fields`."""
    found = dict(rights)
    for field in fields:
        before = old.get(field) or []
        # A link by name alone duplicates an existing link that has that name and an ID.
        new = [one for one in rights.get(field, ()) if not any(one.items() <= row.items() for row in before)]
        if before or new:
            found[field] = before + new
    return found


def _service(text: str) -> dict[str, Any]:
    name, _, places = text.partition(":")
    return {"ServiceName": name} | ({"Datacenters": places.split(",")} if places else {})


def _node(text: str) -> dict[str, Any]:
    name, _, place = text.partition(":")
    if not name or not place:
        raise ConfigError(f'--node-identity: expected NAME:DATACENTER, got "{text}"')
    return {"NodeName": name, "Datacenter": place}

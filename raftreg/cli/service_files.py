"""Reads service files of Consul's agents, `service { ... }` or `services = [ ... ]`, in JSON, HCL or TOML.

Names may be written as in these files (`tagged_addresses`) or as in the HTTP API (`TaggedAddresses`). The body of an
HTTP registration is accepted as well.
"""

import difflib
import json
import tomllib
from collections import Counter
from collections.abc import Callable
from pathlib import PurePath
from typing import Any

from raftreg.api.schema.agent import SERVICE_DEFINITION
from raftreg.api.schema.decode import ListOf, MapOf, Object, Shape
from raftreg.cli.client import CommandFailed
from raftreg.cli.files import read_given
from raftreg.hcl import grouped, parse_hcl

_LISTS = ("service", "services")


def read_services(name: str) -> list[dict[str, Any]]:
    """Return the services of a file, or of standard input for `-`, as the API accepts them.

    Raises CommandFailed with the cause.
    """
    text = read_given(name)
    what = "standard input" if name == "-" else name
    if not text.strip():
        raise CommandFailed(f"{what} is empty")
    language, parse = _language(name, text)
    try:
        document = parse(text)
    except (ValueError, RecursionError) as error:
        raise CommandFailed(f"{what}: is no valid {language}: {error}") from None
    try:
        return [_definition(one) for one in _services(document)]
    except ValueError as error:
        raise CommandFailed(f"{what}: {error}") from None


def _language(name: str, text: str) -> tuple[str, Callable[[str], Any]]:
    """Choose the language by the suffix, else by the first character."""
    languages: dict[str, Callable[[str], Any]] = {
        "JSON": _parse_json,
        "HCL": parse_hcl,
        "TOML": tomllib.loads,
    }
    by_start = {"{": "JSON", "[": "TOML"}.get(text.lstrip()[:1], "HCL")
    suffix = PurePath(name).suffix[1:].upper()
    chosen = suffix if suffix in languages else by_start
    return chosen, languages[chosen]


def _parse_json(text: str) -> Any:
    return json.loads(text, object_pairs_hook=_json_object)


def _json_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Treat repeated keys as HCL does: objects form a list, and anything else is an error."""
    counts = Counter(name for name, _ in members)
    for name, value in members:
        if counts[name] > 1 and not isinstance(value, dict):
            raise ValueError(f"{name} is there twice")
    return grouped(members)


def _services(document: Any) -> list[Any]:
    """Return the definitions of a file. Raises ValueError if it has none."""
    if not isinstance(document, dict):
        raise ValueError('an object is expected, such as {"service": {"name": "web", "port": 80}}')
    found: list[Any] = []
    for wanted in _LISTS:
        for name, value in document.items():
            if name.lower() == wanted:
                found += value if isinstance(value, list) else [value]
    if found:
        return found
    if "name" in map(str.lower, document):
        return [document]  # the body of an HTTP registration
    raise ValueError(
        'there is no service in it: write service { name = "web" }, or {"service": {"name": "web"}}'
    )


def _definition(value: Any) -> dict[str, Any]:
    if not isinstance(value, dict) or not value:
        raise ValueError(f"a service is an object with a name, not {json.dumps(value)[:40]}")
    named: dict[str, Any] = _named(value, SERVICE_DEFINITION, "")
    name = named.get("Name")
    if not name:
        raise ValueError("a service in it has no name")
    if not isinstance(name, str) or name != name.strip() or not name.isprintable():
        raise ValueError(
            f"the name {json.dumps(name)} is none that could be found: use letters, digits and hyphens"
        )
    return named


def _named(value: Any, shape: Shape, where: str) -> Any:
    """Return the value with the names of the API. Raises ValueError for an unknown name, with the nearest one."""
    if isinstance(shape, ListOf) and isinstance(value, dict | list):
        elements = value if isinstance(value, list) else [value]  # a single block is a list of one
        return [_named(element, shape.element, where) for element in elements]
    if isinstance(shape, Object) and isinstance(value, list) and len(value) == 1:
        value = value[0]
    if not isinstance(value, dict):
        return value
    if isinstance(shape, MapOf):
        return {name: _named(inner, shape.value, f"{where}{name}.") for name, inner in value.items()}
    if not isinstance(shape, Object):
        return value
    named = {}
    for name, inner in value.items():
        known = shape.find(name) or shape.find(name.replace("_", ""))
        if known is None and shape.strict:
            raise ValueError(f'unknown key "{where}{name}"{_did_you_mean(name, shape)}')
        if known in named:
            raise ValueError(f'the key "{where}{name}" is there twice, in different spellings')
        named[known or name] = _named(inner, shape.fields[known], f"{where}{name}.") if known else inner
    return named


def _did_you_mean(name: str, shape: Object) -> str:
    known = {field.lower(): field for field in shape.fields}
    close = difflib.get_close_matches(name.replace("_", "").lower(), known, n=1)
    return f": did you mean {known[close[0]].lower()}?" if close else ""

"""Reads Consul's service files: `service` and `check` blocks, or `services` and `checks` lists.

Field names may be written as in those files (`tagged_addresses`) or as in the HTTP API (`TaggedAddresses`). The body of
an HTTP registration is accepted as well.
"""

import difflib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from raftreg.api.schema.agent import CHECK_DEFINITION, SERVICE_DEFINITION
from raftreg.api.schema.decode import ListOf, MapOf, Object, Scalar, Shape
from raftreg.cli.cluster.config import AGENT_KEYS
from raftreg.cli.common import output
from raftreg.cli.common.documents import Members, as_json, as_list, describe, read_document
from raftreg.cli.common.options import display_name
from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.services.instances import definition_id, host_problem
from raftreg.formats.durations import parse_duration

Definition = dict[str, Any]
_BLOCKS: Final = ("service", "services", "check", "checks")
_CHECK: Final = CHECK_DEFINITION
# Consul's files allow more than its API: several `check` blocks in a service, and a token in each.
_SERVICE: Final = Object(
    "",
    {**SERVICE_DEFINITION.fields, "Check": ListOf(_CHECK), "Checks": ListOf(_CHECK)},
    SERVICE_DEFINITION.aliases,
)
_SCALARS: Final[dict[str, tuple[tuple[type, ...], str]]] = {
    "bool": ((bool,), "true or false"),
    "int": ((int,), "a whole number without quotes"),
    "float": ((int, float), "a number without quotes"),
}
_NANOSECONDS_MIN: Final = 10**6  # The API reads numbers as nanoseconds. A smaller one is missing its unit.


@dataclass(frozen=True, slots=True)
class ServiceFile:
    """The definitions in one file. `checks` has only those that belong to none of its services."""

    source: str
    services: list[Definition] = field(default_factory=list)
    checks: list[Definition] = field(default_factory=list)


def read_service_file(name: str) -> ServiceFile:
    """Read a file, or standard input for `-`. Raises CommandFailed with the file name and the field."""
    document = read_document(name)
    file = ServiceFile(display_name(name))
    top = {key.lower(): value for key, value in document}
    if isinstance(kind := top.get("kind"), str) and kind.startswith(("service-", "proxy-")):
        raise CommandFailed(f"{file.source} is a {kind} configuration entry: use raftreg config write")
    if "name" in top:
        document = (("service", document),)  # the body of an HTTP registration
    try:
        checks = _read_blocks(document, file)
    except (ValueError, RecursionError) as error:
        raise CommandFailed(f"{file.source}: {error}") from None
    by_id = {definition_id(service): service for service in file.services}
    for check in checks:
        if check.get("ServiceID") in by_id:
            _attach(check, by_id[check["ServiceID"]])
        else:
            file.checks.append(check)
    return file


def read_services(name: str) -> list[Definition]:
    """Return only the services of a file."""
    return read_service_file(name).services


def _read_blocks(document: Members, file: ServiceFile) -> list[Definition]:
    """Add the services to `file`, and return the top-level checks."""
    checks = []
    ignored = []
    for key, value in document:
        if key.lower() not in _BLOCKS:
            if key not in AGENT_KEYS:
                raise ValueError(
                    f'unknown key "{key}"{_suggest(key, _BLOCKS) or ": expected service or check"}'
                )
            ignored.append(key)
            continue
        for number, block in enumerate(as_list(value)):
            path = f"{key}[{number}]" if isinstance(value, list) else key
            if key.lower().startswith("service"):
                file.services.append(_service(block, path))
            else:
                checks.append(_parse_definition(block, _CHECK, path))
    if ignored:
        output.warn(f"{file.source}: ignored the Consul agent settings {', '.join(dict.fromkeys(ignored))}")
    return checks


def _service(block: Any, path: str) -> Definition:
    service = _parse_definition(block, _SERVICE, path)
    name = service["Name"]
    if name != name.strip() or not name.isprintable():
        raise ValueError(f"{path}.name: expected letters, digits and hyphens, got {describe(name)}")
    if problem := host_problem(service.get("Address", "")):
        raise ValueError(f"{path}.address: {problem}")
    if not 0 <= service.get("Port", 0) <= 65535:
        raise ValueError(f"{path}.port: expected a number from 0 to 65535, got {service['Port']}")
    return _for_api(service)


def _for_api(service: Definition) -> Definition:
    """Move all checks of a service and its sidecar to `Checks`, with the field names that the API has there."""
    checks = [check for check in service.pop("Check", []) + service.pop("Checks", []) if any(check.values())]
    for check in checks:
        _add_check(check, service)
    if sidecar := service.get("Connect", {}).get("SidecarService"):
        _for_api(sidecar)
    return service


def _add_check(check: Definition, service: Definition) -> None:
    if "ID" in check:
        check["CheckID"] = check.pop("ID")
    if "Token" in check:
        service.setdefault("Token", check.pop("Token"))
    service.setdefault("Checks", []).append(check)


def _attach(check: Definition, service: Definition) -> None:
    """Put a top-level check into its service, so that the service is never registered without it."""
    if len(service.get("Checks", ())) == 1:
        # Pin the existing check's default ID, which would otherwise get a numeric suffix.
        service["Checks"][0].setdefault("CheckID", f"service:{definition_id(service)}")
    _add_check(check | {"ID": definition_id(check)}, service)


def _parse_definition(block: Any, shape: Object, path: str) -> Definition:
    definition: Definition = _convert(block, shape, path)
    if not definition.get("Name"):
        if shape is not _CHECK or "ID" not in definition:
            raise ValueError(f"{path}: name is missing")
        definition["Name"] = definition["ID"]
    return definition


def _convert(value: Any, shape: Shape, path: str) -> Any:
    """Return the value as the API accepts it. Raises ValueError for an unknown field or a wrong type."""
    if isinstance(shape, Scalar):
        return _scalar(value, shape, path)
    if isinstance(shape, ListOf):
        if isinstance(value, tuple):
            return [_convert(value, shape.element, path)]
        if not isinstance(value, list):
            raise ValueError(f"{path}: expected a list in [brackets], got {describe(value)}")
        return [_convert(inner, shape.element, f"{path}[{number}]") for number, inner in enumerate(value)]
    if isinstance(value, list) and all(isinstance(block, tuple) for block in value):
        value = tuple(member for block in value for member in block)  # HCL's JSON form of blocks
    if not isinstance(value, tuple):
        raise ValueError(f"{path}: expected an object, got {describe(value)}")
    return _object(_without_label(value, shape), shape, path)


def _without_label(members: Members, shape: Object | MapOf) -> Members:
    """Read `service "web" { ... }` as `service { name = "web" ... }`, and likewise for a check."""
    if (shape is _SERVICE or shape is _CHECK) and len(members) == 1:
        label, block = members[0]
        if isinstance(block, tuple) and _field_name(label, shape) is None:
            has_name = any(key.lower() == "name" for key, _ in block)
            return (("id" if has_name else "name", label), *block)
    return members


def _object(members: Members, shape: Object | MapOf, path: str) -> Definition:
    """Convert the members of an object. Repeated lists and blocks are joined, as in Consul."""
    given: dict[str, tuple[str, Any]] = {}
    for key, value in members:
        name = key if isinstance(shape, MapOf) else _field_name(key, shape)
        if name is None:
            assert isinstance(shape, Object)
            raise ValueError(f'{path}: unknown key "{key}"{_suggest(key, shape.fields)}')
        if name in given:
            if not all(isinstance(one, tuple | list) for one in (given[name][1], value)):
                raise ValueError(f"{path}.{key} is set twice")
            value = as_list(given[name][1]) + as_list(value)
        if value is not None:
            given[name] = key, value
    return {
        name: _convert(value, _field_shape(name, shape), f"{path}.{key}")
        for name, (key, value) in given.items()
    }


def _field_name(key: str, shape: Object) -> str | None:
    return shape.find(key) or shape.find(key.replace("_", ""))


def _field_shape(name: str, shape: Object | MapOf) -> Shape:
    if isinstance(shape, MapOf):
        return shape.value
    return _SERVICE if name == "SidecarService" else shape.fields[name]


def _scalar(value: Any, shape: Scalar, path: str) -> Any:
    if shape.kind == "any":
        return as_json(value)
    if shape.kind == "duration":
        is_valid = _is_duration(value)
        expected = 'a duration with a unit, such as "10s"'
    else:
        types, expected = _SCALARS.get(shape.kind, ((str,), "a string in quotes"))
        is_valid = type(value) in types
    if not is_valid:
        raise ValueError(f"{path}: expected {expected}, got {describe(value)}")
    return value


def _is_duration(value: Any) -> bool:
    if isinstance(value, str):
        with suppress(ValueError):
            return parse_duration(value) >= 0
    return type(value) is int and (value == 0 or value >= _NANOSECONDS_MIN)


def _suggest(key: str, names: Iterable[str]) -> str:
    close = difflib.get_close_matches(key.replace("_", "").lower(), [name.lower() for name in names], n=1)
    return f": did you mean {close[0]}?" if close else ""

"""Makes the JSON records of Consul and raftreg comparable, and finds the fields that raftreg does not know."""

from typing import Any

from raftreg.api.schema.decode import ListOf, Object, Shape

Record = dict[str, Any]


def compact(value: Any) -> Any:
    """Drop empty fields, which the two systems spell differently. In metadata, an empty value is data."""
    if isinstance(value, list):
        return [compact(element) for element in value]
    if not isinstance(value, dict):
        return value
    fields = {name: inner if name.endswith("Meta") else compact(inner) for name, inner in value.items()}
    return {name: inner for name, inner in fields.items() if inner}


def pick(record: Record, *fields: str) -> Record:
    """Return those of the fields that are not empty."""
    picked: Record = compact({name: record.get(name) for name in fields})
    return picked


def omit(record: Record, *fields: str) -> Record:
    """Return the other fields that are not empty, except those that each cluster assigns itself."""
    omitted = {*fields, "CreateIndex", "ModifyIndex", "CreateTime", "Hash", "Namespace", "Partition"}
    return pick(record, *(name for name in record if name not in omitted))


def differing_fields(first: Record, second: Record) -> list[str]:
    return sorted(name for name in first | second if first.get(name) != second.get(name))


def unknown_fields(value: object, shape: Shape) -> set[str]:
    """Return the paths of the fields that have a value, but no place in the shape."""
    paths: set[str] = set()
    if isinstance(shape, ListOf) and isinstance(value, list):
        for element in value:
            paths |= unknown_fields(element, shape.element)
    elif isinstance(shape, Object) and isinstance(value, dict):
        for name, inner in value.items():
            if field := shape.find(name):
                paths |= {f"{name}.{path}" for path in unknown_fields(inner, shape.fields[field])}
            elif compact(inner):
                paths.add(name)
    return paths


def describe_unknown(fields: set[str]) -> str:
    return f"raftreg does not know or copy the field {', '.join(sorted(fields))}"

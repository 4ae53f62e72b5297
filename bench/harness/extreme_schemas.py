"""Generates recursive and branching JSON Schemas, with deep or wide values that mostly violate them."""

import json
import random
from typing import Any, Final

from bench.harness.extreme_requests import Extreme

_SELF: Final = {"$ref": "#"}
_PATTERNS: Final = ("^(a+)+$", "[ab]*a[ab]{200}c", r"^\pL{50}$", "(x{0,100}){10}")
_VALUES: Final = 3  # per schema
_RULES: Final = "/v1/raftreg/kv/rules/"


def _schema(rng: random.Random, depth: int) -> Any:
    if depth == 0:
        leaves = ({"type": "integer"}, {"pattern": rng.choice(_PATTERNS)}, {"uniqueItems": True}, False)
        return rng.choice(({"items": _SELF}, {"additionalProperties": _SELF}, *leaves))
    inner = _schema(rng, depth - 1)
    branches = [_schema(rng, depth - 1) for _ in range(rng.choice((1, 3)))]
    recursive = [{"type": "array", "items": _SELF}, {"type": "object", "additionalProperties": _SELF}]
    return rng.choice(
        (
            {rng.choice(("oneOf", "anyOf", "allOf")): [*branches, *recursive * rng.choice((1, 2, 4))]},
            {"if": inner, "then": branches[0], "else": {"not": inner}},
            {"allOf": branches, "unevaluatedProperties": _SELF, "unevaluatedItems": _SELF},
            {"contains": inner, "propertyNames": {"pattern": rng.choice(_PATTERNS)}},
        )
    )


def _value(rng: random.Random) -> tuple[Any, str]:
    """Return a value and its description."""
    depth, width = rng.choice((1, 4, 10, 30, 60)), rng.choice((1, 1, 100, 20_000))
    leaf: Any = rng.choice((None, 1.5, "a" * 40 + "!", "ab" * 100))
    value: Any = [leaf if width < 1000 else {"n": number} for number in range(width)]
    for _ in range(depth):
        value = rng.choice(([value], {"a": value}))
    return value, f"depth {depth}, width {width}"


def schema_requests(rng: random.Random) -> list[Extreme]:
    """Return a request that sets a rule, and writes of values under it."""
    schema, prefix = _schema(rng, rng.choice((1, 1, 2, 3))), f"schema{rng.randrange(4)}/"
    rule, shown = json.dumps({"Schema": schema}).encode(), json.dumps(schema)[:80]
    requests = [Extreme("PUT", _RULES, _RULES + prefix, "management", body=rule, changes=[shown])]
    for number in range(_VALUES):
        value, what = _value(rng)
        write = Extreme("PUT", "/v1/kv/", f"/v1/kv/{prefix}{number}", "management", changes=[what, shown])
        write.body = json.dumps(value).encode()
        requests.append(write)
    return requests

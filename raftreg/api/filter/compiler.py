"""Compiles a syntax tree and a schema into a predicate on rows.

Selectors, operators and values are checked at compile time, so an invalid expression fails even without rows. Two cases
have special semantics:

* A field in a list of structs matches if any element does, also for `!=`.
* A missing map key equals nothing, contains nothing, is empty, and differs from everything. As in Consul, it also
  `matches` every pattern.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from msgspec import field

from raftreg.api.filter.schema import (
    Kind,
    ListField,
    MapField,
    Operator,
    ScalarField,
    Struct,
    operators_of,
    subfield,
)
from raftreg.api.filter.syntax import And, Expression, FilterError, FilterLimitError, Match, Not, Or, parse
from raftreg.formats.regex import SEARCH_COST_MAX, Pattern, PatternError, check_complexity
from raftreg.structs import FrozenStruct

Predicate = Callable[[object], bool]

LENGTH_MAX: Final = 8192  # characters
COMPARISONS_MAX: Final = 128
PATTERNS_MAX: Final = 16
PATTERNS_SIZE_MAX: Final = 10_000  # total instructions of all regular expressions
ROW_COST_MAX: Final = SEARCH_COST_MAX
_STEP_COST: Final = 100  # cost of one comparison, about a microsecond

_TRUE = frozenset({"1", "t", "T", "TRUE", "true", "True"})
_FALSE = frozenset({"0", "f", "F", "FALSE", "false", "False"})
_NEGATED: Mapping[Operator, Operator] = {
    "Not Equal": "Equal",
    "Not In": "In",
    "Is Not Empty": "Is Empty",
    "Not Matches": "Matches",
}
_TRUE_WHEN_ABSENT: frozenset[Operator] = frozenset(
    {"Not Equal", "Not In", "Is Empty", "Matches", "Not Matches"}
)


class FilterCost:
    """Tracks the evaluation cost of a filter, in the unit of `Pattern.cost`, and enforces the limit per row."""

    __slots__ = ("patterns", "row", "size", "total")

    def __init__(self, patterns: list[str] | None = None) -> None:
        """`patterns` collects the filter's regular expressions. With None, their size is not limited."""
        self.patterns = patterns
        self.size = 0  # instructions of these expressions
        self.row = 0
        self.total = 0  # cost since the caller last yielded

    def add(self, cost: int) -> None:
        """Count work that is about to be done. Raises FilterLimitError if it is too much for one row."""
        self.row += cost
        if self.row > ROW_COST_MAX:
            limit = f"{ROW_COST_MAX // _STEP_COST} comparisons for one row, or as much work in searches"
            raise FilterLimitError(f"the filter is too expensive for these results (limit: {limit})")

    def pattern(self, raw: str) -> Pattern:
        """Compile one more regular expression of the filter."""
        if self.patterns is None:
            return _pattern(raw)
        self.patterns.append(raw)
        if len(self.patterns) > PATTERNS_MAX:
            raise FilterLimitError(f"too many regular expressions (limit: {PATTERNS_MAX})")
        try:
            check_complexity(*self.patterns)
        except PatternError as error:
            raise FilterLimitError(f"regular {error}") from None
        pattern = _pattern(raw)
        self.size += pattern.size
        if self.size > PATTERNS_SIZE_MAX:
            raise FilterLimitError(f"regular expressions too large (limit: {PATTERNS_SIZE_MAX} instructions)")
        return pattern


class Filter(FrozenStruct, frozen=True):
    text: str
    predicate: Predicate
    cost: FilterCost = field(default_factory=FilterCost)
    row_cost: int = 0  # fixed cost per row, excluding list elements

    def matches(self, row: object) -> bool:
        """Return whether the filter accepts the JSON-shaped row. Raises FilterLimitError if that costs too much."""
        cost = self.cost
        cost.row = 0
        is_accepted = self.predicate(row)
        cost.total += cost.row + self.row_cost
        return is_accepted

    def select(self, rows: Sequence[dict[str, object]]) -> list[dict[str, object]]:
        return [row for row in rows if self.matches(row)]


def compile_filter(text: str, schema: Struct, *, is_stored: bool = False) -> Filter:
    """Compile a filter for rows of `schema`. Raises FilterError if it is invalid.

    `is_stored` disables the size limits, because an earlier release may have accepted the filter.
    """
    if not is_stored and len(text) > LENGTH_MAX:
        raise FilterLimitError(f"the filter has {len(text)} characters (limit: {LENGTH_MAX})")
    tree = parse(text, None if is_stored else COMPARISONS_MAX)
    cost = FilterCost(None if is_stored else [])
    return Filter(text, _compile(tree, schema, cost), cost, _size(tree) * _STEP_COST)


def _size(expression: Expression) -> int:
    """Return the number of nodes in a tree."""
    match expression:
        case Match():
            return 1
        case Not(operand):
            return 1 + _size(operand)
        case And(operands) | Or(operands):
            return 1 + sum(map(_size, operands))


def _compile(expression: Expression, schema: Struct, cost: FilterCost) -> Predicate:
    """Compile a tree into a predicate. The parser's nesting limit bounds the recursion."""
    match expression:
        case Match():
            return _compile_match(expression, schema, cost)
        case Not(operand):
            inner = _compile(operand, schema, cost)
            return lambda row: not inner(row)
        case And(operands):
            parts = [_compile(operand, schema, cost) for operand in operands]
            return lambda row: all(part(row) for part in parts)
        case Or(operands):
            parts = [_compile(operand, schema, cost) for operand in operands]
            return lambda row: any(part(row) for part in parts)


def _compile_match(match: Match, schema: Struct, cost: FilterCost) -> Predicate:
    kind = _resolve(match.selector, schema)
    name = ".".join(match.selector)
    if match.operator not in operators_of(kind):
        raise FilterError(f"Invalid match operator {_quote(match.operator)} for selector {_quote(name)}")
    test = _test(match, kind, name, cost)
    return _at_selector(match.selector, schema, test, match.operator in _TRUE_WHEN_ABSENT, cost)


def _resolve(selector: tuple[str, ...], schema: Struct) -> Kind:
    kind: Kind = schema
    for depth, name in enumerate(selector, start=1):
        inner = subfield(kind, name)
        if inner is None:
            raise FilterError(f"Selector {_quote('.'.join(selector[:depth]))} is not valid")
        kind = inner
    return kind


def _at_selector(
    selector: tuple[str, ...], kind: Kind, test: Predicate, when_absent: bool, cost: FilterCost
) -> Predicate:
    """Return a predicate that applies `test` to the selected part of a value of `kind`."""
    if not selector:
        return test
    if isinstance(kind, ListField):
        each = _at_selector(selector, kind.element, test, when_absent, cost)

        def test_any(value: object) -> bool:
            rows = _list(value)
            cost.add(len(rows) * _STEP_COST)
            return any(map(each, rows))

        return test_any
    inner = subfield(kind, selector[0])
    if inner is None:
        raise FilterError(f"Selector {_quote('.'.join(selector))} is not valid")
    nested = _at_selector(selector[1:], inner, test, when_absent, cost)
    return _field(selector[0], nested, isinstance(kind, MapField), when_absent)


def _field(name: str, inner: Predicate, in_map: bool, when_absent: bool) -> Predicate:
    """Return a predicate that applies `inner` to the entry `name` of a mapping."""

    def test_map(row: object) -> bool:
        return inner(row[name]) if isinstance(row, Mapping) and name in row else when_absent

    def test_struct(row: object) -> bool:
        return inner(row.get(name) if isinstance(row, Mapping) else None)

    return test_map if in_map else test_struct


def _test(match: Match, kind: Kind, name: str, cost: FilterCost) -> Predicate:
    """Return a predicate on the selected value. It treats None as the zero value of the type."""
    positive = _NEGATED.get(match.operator)
    if positive is not None:
        test = _positive_test(Match(match.selector, positive, match.value), kind, name, cost)
        return lambda value: not test(value)
    return _positive_test(match, kind, name, cost)


def _positive_test(match: Match, kind: Kind, name: str, cost: FilterCost) -> Predicate:
    if match.operator == "Is Empty":
        return lambda value: not value
    raw = match.value or ""
    if match.operator == "Matches":
        return partial(_search, cost.pattern(raw), cost)
    if match.operator == "In" and isinstance(kind, ScalarField):
        return partial(_has_text, raw, cost)
    element = kind.element if isinstance(kind, ListField) else kind
    operand = _coerce(raw, element, name)
    if match.operator == "In":
        return partial(_has_element, operand, cost)
    zero = type(operand)()
    return lambda value: (zero if value is None else value) == operand


def _search(pattern: Pattern, cost: FilterCost, value: object) -> bool:
    text = value if isinstance(value, str) else ""
    cost.add(pattern.cost(text))
    return pattern.search(text)


def _has_text(operand: str, cost: FilterCost, value: object) -> bool:
    text = value if isinstance(value, str) else ""
    cost.add(len(text) // 4)
    return operand in text


def _has_element(operand: object, cost: FilterCost, value: object) -> bool:
    if not isinstance(value, Mapping | list | tuple):
        return False
    cost.add(2 * len(value))
    return operand in value


def _coerce(raw: str, kind: Kind, name: str) -> str | int | bool:
    """Convert the raw text to the type of the selected value."""
    if kind == ScalarField("int"):
        why, value = _parse_int(raw)
    elif kind == ScalarField("bool"):
        why = "" if raw in _TRUE | _FALSE else "strconv.ParseBool"
        value = raw in _TRUE
    else:
        return raw
    if why:
        problem = "value out of range" if why.endswith("!") else "invalid syntax"
        raise FilterError(
            f"Failed to coerce value {_quote(raw)} for selector {_quote(name)}: "
            f"{why.rstrip('!')}: parsing {_quote(raw)}: {problem}"
        )
    return value


def _parse_int(raw: str) -> tuple[str, int]:
    """Parse an integer in Go syntax. Return (failed Go function or "", value); a trailing "!" means out of range."""
    if len(raw) > 100 or not raw.isascii() or raw != raw.strip():
        return "strconv.ParseInt", 0
    try:
        digits = raw.lstrip("+-")
        octal = len(digits) > 1 and digits[0] == "0" and digits.isdigit()
        value = int(raw, 8) if octal else int(raw, 0)
    except ValueError:
        return "strconv.ParseInt", 0
    return ("" if -(2**63) <= value < 2**63 else "strconv.ParseInt!"), value


def _pattern(raw: str) -> Pattern:
    try:
        return Pattern(raw)
    except PatternError as error:
        raise FilterError(f"Failed to compile regular expression {_quote(raw)}: {error}") from None


def _list(rows: object) -> Sequence[object]:
    return rows if isinstance(rows, list | tuple) else ()


def _quote(text: str) -> str:
    """Quote a string approximately like Go's %q."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + escaped.replace("\n", "\\n").replace("\r", "\\r").replace("\t", "\\t") + '"'

"""Parses filter expressions by recursive descent, without backtracking beyond one comparison.

    expression = conjunction { "or" conjunction }
    conjunction = negation { "and" negation }
    negation = "not" negation | "(" expression ")" | comparison
    comparison = selector ("==" | "!=" | ["not"] "contains" | ["not"] "matches") value
               | selector "is" ["not"] "empty"
               | value ["not"] "in" selector
    selector = identifier { "." identifier | "[" string "]" }
    value = selector | number | string

Words need white space around them, `==` and `!=` do not. A value that looks like a selector is a bare word.
"""

import re

from raftreg.api.filter.schema import Operator
from raftreg.errors import Refused
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.structs import FrozenStruct

FILTER_REFUSED = "Failed to create boolean expression evaluator: "  # prefix of every filter error
NESTING_MAX = 100  # levels of parentheses, to bound the recursion

_SPACE = lazy_pattern(r"[ \t\r\n]+")
_IDENTIFIER = lazy_pattern(r"[a-zA-Z][a-zA-Z0-9_]*")
_NUMBER = lazy_pattern(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?")
_AFTER_NUMBER = lazy_pattern(r"[ \t\r\n)]|\Z")
_QUOTED = lazy_pattern(r'"[^"]*"|`[^`]*`')
_AFTER_SELECTOR: tuple[tuple[re.Pattern[str], Operator], ...] = (
    (lazy_pattern(r"[ \t\r\n]*==[ \t\r\n]*"), "Equal"),
    (lazy_pattern(r"[ \t\r\n]*!=[ \t\r\n]*"), "Not Equal"),
    (lazy_pattern(r"[ \t\r\n]+contains[ \t\r\n]+"), "In"),
    (lazy_pattern(r"[ \t\r\n]+not[ \t\r\n]+contains[ \t\r\n]+"), "Not In"),
    (lazy_pattern(r"[ \t\r\n]+matches[ \t\r\n]+"), "Matches"),
    (lazy_pattern(r"[ \t\r\n]+not[ \t\r\n]+matches[ \t\r\n]+"), "Not Matches"),
)
_EMPTINESS: tuple[tuple[re.Pattern[str], Operator], ...] = (
    (lazy_pattern(r"[ \t\r\n]+is[ \t\r\n]+empty"), "Is Empty"),
    (lazy_pattern(r"[ \t\r\n]+is[ \t\r\n]+not[ \t\r\n]+empty"), "Is Not Empty"),
)
_AFTER_VALUE: tuple[tuple[re.Pattern[str], Operator], ...] = (
    (lazy_pattern(r"[ \t\r\n]+in[ \t\r\n]+"), "In"),
    (lazy_pattern(r"[ \t\r\n]+not[ \t\r\n]+in[ \t\r\n]+"), "Not In"),
)
_OR = lazy_pattern(r"[ \t\r\n]+or[ \t\r\n]+")
_AND = lazy_pattern(r"[ \t\r\n]+and[ \t\r\n]+")
_NOT = lazy_pattern(r"not[ \t\r\n]+")
_ESCAPE = lazy_pattern(
    r"\\(?:([abfnrtv\\\"])|x([0-9a-fA-F]{2})|([0-7]{3})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.?))", re.S
)
_SHORT_ESCAPES = {
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    "\\": "\\",
    '"': '"',
}


class FilterError(Refused):
    """The expression does not parse, or does not match the schema."""

    def __init__(self, why: str) -> None:
        super().__init__(500, FILTER_REFUSED + why)


class FilterSyntaxError(FilterError):
    """The expression does not parse."""


class FilterLimitError(FilterError):
    """The expression is too large, or too expensive to evaluate."""

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self.status = 400


class Match(FrozenStruct, frozen=True):
    """A comparison. `value` is the raw operand, or None for `is empty` and `is not empty`."""

    selector: tuple[str, ...]
    operator: Operator
    value: str | None


class Not(FrozenStruct, frozen=True):
    operand: "Expression"


class And(FrozenStruct, frozen=True):
    """Matches if all operands do."""

    operands: tuple["Expression", ...]


class Or(FrozenStruct, frozen=True):
    """Matches if any operand does."""

    operands: tuple["Expression", ...]


Expression = Match | Not | And | Or


def parse(text: str, comparisons_max: int | None = None) -> Expression:
    """Parse an expression into its tree. Raises FilterError for other text, or for too many comparisons."""
    parser = _Parser(text, comparisons_max)
    parser.take(_SPACE)
    expression = parser.expression(0)
    parser.take(_SPACE)
    if parser.at != len(text):
        raise parser.error()
    return expression


class _Parser:
    """A recursive descent parser. Each method consumes the grammar element of its name, or raises FilterError."""

    def __init__(self, text: str, comparisons_max: int | None) -> None:
        self.text = text
        self.at = 0
        self._comparisons = 0
        self._comparisons_max = comparisons_max

    def error(self, at: int | None = None, why: str = "no match found") -> FilterSyntaxError:
        """Return an error at an offset. Line, column and offset are counted as in Consul's parser."""
        offset = self.at if at is None else at
        line = self.text.count("\n", 0, offset) + 1
        column = offset - (self.text.rfind("\n", 0, offset) + 1) + 1
        return FilterSyntaxError(f"{line}:{column} ({offset}): {why}")

    def take(self, pattern: re.Pattern[str]) -> str | None:
        """Consume what `pattern` matches here and return it, or None."""
        match = pattern.match(self.text, self.at)
        if match is None:
            return None
        self.at = match.end()
        return match[0]

    def take_operator(self, table: tuple[tuple[re.Pattern[str], Operator], ...]) -> Operator | None:
        """Consume and return the first operator in `table` that matches here, or None."""
        for pattern, operator in table:
            if self.take(pattern) is not None:
                return operator
        return None

    def expression(self, depth: int) -> Expression:
        operands = [self.conjunction(depth)]
        while self.take(_OR) is not None:
            operands.append(self.conjunction(depth))
        return operands[0] if len(operands) == 1 else Or(tuple(operands))

    def conjunction(self, depth: int) -> Expression:
        operands = [self.negation(depth)]
        while self.take(_AND) is not None:
            operands.append(self.negation(depth))
        return operands[0] if len(operands) == 1 else And(tuple(operands))

    def negation(self, depth: int) -> Expression:
        negated = False
        while self.take(_NOT) is not None:
            negated = not negated
        operand = self.operand(depth)
        return Not(operand) if negated else operand

    def operand(self, depth: int) -> Expression:
        """Parse a group or a comparison."""
        if not self.text.startswith("(", self.at):
            return self.comparison()
        if depth >= NESTING_MAX:
            raise self.error(why=f"expression is nested too deeply (limit: {NESTING_MAX} levels)")
        self.at += 1
        self.take(_SPACE)
        inner = self.expression(depth + 1)
        self.take(_SPACE)
        if not self.text.startswith(")", self.at):
            raise self.error(why='rule "grouping": Unmatched parentheses')
        self.at += 1
        return inner

    def comparison(self) -> Expression:
        if self._comparisons == self._comparisons_max:
            raise FilterLimitError(f"too many comparisons (limit: {self._comparisons_max})")
        self._comparisons += 1
        here = self.at
        selector = self.selector()
        if selector is not None:
            after = self.at
            operator = self.take_operator(_AFTER_SELECTOR)
            if operator is not None:
                return Match(selector, operator, self.value())
            operator = self.take_operator(_EMPTINESS)
            if operator is not None:
                return Match(selector, operator, None)
            self.at = after
            value = ".".join(selector)
        else:
            self.at = here
            value = self.value()
        operator = self.take_operator(_AFTER_VALUE)
        if operator is None:
            raise self.error()
        selector = self.selector()
        if selector is None:
            raise self.error(why='rule "match": Invalid selector')
        return Match(selector, operator, value)

    def selector(self) -> tuple[str, ...] | None:
        """Parse identifiers joined by dots or indexes. Return None if there is no identifier here."""
        first = self.take(_IDENTIFIER)
        if first is None:
            return None
        path = [first]
        while True:
            here = self.at
            if self.text.startswith(".", here):
                self.at += 1
                name = self.take(_IDENTIFIER)
                if name is None:
                    self.at = here
                    return tuple(path)
                path.append(name)
            elif self.text.startswith("[", here):
                path.append(self.index())
            else:
                return tuple(path)

    def index(self) -> str:
        """Parse `["key"]` from its opening bracket."""
        self.at += 1
        self.take(_SPACE)
        key = self.string()
        if key is None:
            raise self.error(why='rule "index": Invalid index')
        self.take(_SPACE)
        if not self.text.startswith("]", self.at):
            raise self.error(why='rule "index": Unclosed index expression')
        self.at += 1
        return key

    def value(self) -> str:
        """Return the raw text of a bare word, a number or a string."""
        word = self.selector()
        if word is not None:
            return ".".join(word)
        number = self.take(_NUMBER)
        if number is not None:
            if _AFTER_NUMBER.match(self.text, self.at) is None:
                raise self.error(why='rule "number": Invalid number literal')
            return number
        string = self.string()
        if string is None:
            raise self.error()
        return string

    def string(self) -> str | None:
        """Parse a string literal. Return None if there is no opening quote here."""
        start = self.at
        if not self.text.startswith(('"', "`"), start):
            return None
        quoted = self.take(_QUOTED)
        if quoted is None:
            raise self.error(why='rule "string": Unterminated string literal')
        if quoted[0] == "`":
            return quoted[1:-1].replace("\r", "")
        unquoted = _unescape(quoted[1:-1])
        if unquoted is None:
            raise self.error(start, 'rule "string": invalid syntax')
        return unquoted


def _unescape(text: str) -> str | None:
    """Resolve escapes as Go does in a quoted string. Return None for an invalid one."""
    if "\n" in text:
        return None
    if "\\" not in text:
        return text
    parts: list[str] = []
    end = 0
    for match in _ESCAPE.finditer(text):
        short, byte, octal, hex4, hex8, unknown = match.groups()
        if unknown is not None:
            return None
        code = int(byte or hex4 or hex8 or "0", 16) if octal is None else int(octal, 8)
        if (octal is not None and code > 0xFF) or code > 0x10FFFF or 0xD800 <= code < 0xE000:
            return None
        parts.append(text[end : match.start()])
        parts.append(_SHORT_ESCAPES[short] if short is not None else chr(code))
        end = match.end()
    return "".join(parts) + text[end:]

"""Client-supplied regular expressions, matched in linear time by google-re2.

Python's `re` backtracks, so it is unsafe for untrusted patterns. google-re2 is imported on first use and may be
missing, since it has no wheels for musl. So the state machine must never evaluate an expression.
"""

from functools import lru_cache
from typing import Any, Final

from raftreg.errors import Refused
from raftreg.formats.lazy_regex import lazy_pattern

_CACHED_MAX: Final = 128  # cached expressions, as many as in the library's own cache
# Without these limits, RE2 takes seconds and gigabytes to reject a repeated `x{0,1000}`.
_LENGTH_MAX: Final = 512  # characters
_MEMORY_MAX: Final = 256 * 1024  # bytes of each compiled expression
# Limits for new expressions. Each Unicode class and every thousand repetitions take milliseconds to compile.
CLASSES_MAX: Final = 8
REPETITIONS_MAX: Final = 2000
# Text length times program size. RE2 takes up to 10 ns per unit.
SEARCH_COST_MAX: Final = 2_000_000
_CALL_COST: Final = 500  # fixed cost per search
_REPETITION: Final = lazy_pattern(r"\{(?:[0-9]+,)?([0-9]{1,9}),?\}")
# Maps RE2's error messages to Go's.
_GO_ERRORS: Final = {
    "bad repetition operator": "invalid nested repetition operator",
    "invalid UTF-8": "invalid escape sequence",  # `\x{` at the end
    "invalid named capture group": "invalid named capture",
    "invalid perl operator": "invalid or unsupported Perl syntax",
    "invalid repetition size": "invalid repeat count",
    "missing )": "missing closing )",
    "missing ]": "missing closing ]",
    "no argument for repetition operator": "missing argument to repetition operator",
    "trailing \\": "trailing backslash at end of expression",
}


class PatternError(Refused, ValueError):
    """The expression is invalid or too expensive, or RE2 is missing. The message follows Go's wording."""

    def __init__(self, why: str) -> None:
        super().__init__(500, why)


class Pattern:
    """A compiled expression. Raises PatternError."""

    def __init__(self, text: str) -> None:
        self._compiled = _compile(text)
        self.size: int = self._compiled.programsize  # instructions

    def cost(self, text: str) -> int:
        """Return an upper bound for the work of a search, to compare with SEARCH_COST_MAX."""
        return _CALL_COST + len(text) * self.size

    def search(self, text: str) -> bool:
        """Whether the expression matches anywhere in `text`."""
        return self._compiled.search(_encode(text)) is not None


class Captures:
    """A compiled expression with groups. Raises PatternError."""

    def __init__(self, text: str) -> None:
        self._compiled = _compile(text)

    def search(self, text: str) -> tuple[str, ...] | None:
        """Return the first match and its groups ("" for unmatched ones), or None.

        Raises PatternError if the search would exceed SEARCH_COST_MAX.
        """
        if len(text) * self._compiled.programsize > SEARCH_COST_MAX:
            limit = SEARCH_COST_MAX // self._compiled.programsize
            raise PatternError(f"text too long for this regular expression (limit: {limit} characters)")
        match = self._compiled.search(_encode(text))
        if match is None:
            return None
        return tuple(part.decode("utf-8", "surrogatepass") for part in (match[0], *match.groups(b"")))


def check_complexity(*texts: str) -> None:
    """Raise PatternError if these expressions together would take too long to compile. For new input only."""
    plain = [text.replace("\\\\", "_") for text in texts]
    if sum(text.count("\\p") + text.count("\\P") for text in plain) > CLASSES_MAX:
        raise PatternError(f"expression too large: too many Unicode classes (limit: {CLASSES_MAX})")
    counts = [int(count) for text in plain for count in _REPETITION.findall(text)]
    # The library rejects a single count above 1,000 with its own message.
    if sum(min(count, 1000) for count in counts) > REPETITIONS_MAX:
        raise PatternError(f"expression too large: too many repetitions (limit: {REPETITIONS_MAX} in total)")


def _encode(text: str) -> bytes:
    """Encode for RE2. Invalid bytes are surrogates in `text`, and each matches as one character."""
    return text.encode("utf-8", "surrogatepass")


@lru_cache(_CACHED_MAX)
def _compile(text: str) -> Any:
    if len(text) > _LENGTH_MAX:
        raise PatternError(f"expression too large: {len(text)} characters, limit {_LENGTH_MAX}")
    try:
        import re2
    except ImportError as error:
        raise PatternError(f"regular expressions need google-re2: pip install google-re2 ({error})") from None
    if "\\C" in text.replace("\\\\", ""):  # any byte, which may be half a character
        raise PatternError("error parsing regexp: invalid escape sequence: `\\C`")
    options = re2.Options()
    options.log_errors = False
    options.max_mem = _MEMORY_MAX
    try:
        return re2.compile(_encode(text), options)
    except re2.error as error:
        what, _, where = error.args[0].decode("utf-8", "surrogatepass").partition(": ")
    if what.startswith("pattern too large"):
        raise PatternError("expression too large")
    raise PatternError(f"error parsing regexp: {_GO_ERRORS.get(what, what)}: `{where}`")

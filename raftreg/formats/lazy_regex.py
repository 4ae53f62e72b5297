"""Lazily compiled regular expressions."""

import re
from typing import Any, cast


class _LazyPattern:
    """A proxy for a pattern that is compiled on first use."""

    def __init__(self, text: str, flags: int) -> None:
        self._text = text
        self._flags = flags

    def __getattr__(self, name: str) -> Any:
        found = vars(self)[name] = getattr(re.compile(self._text, self._flags), name)
        return found


def lazy_pattern(text: str, flags: int = 0) -> re.Pattern[str]:
    """Like `re.compile`, but compile on first use, which saves 0.1 ms or more per pattern at start-up."""
    return cast("re.Pattern[str]", _LazyPattern(text, flags))

"""Recognizes read-only gRPC methods by the words in their names.

Clients match the names themselves, with RE2. It has no lookahead, so "any word except" is spelled out by letter.
"""

import re
from collections.abc import Collection
from functools import lru_cache
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Final

# The first words of reads, each with the second words that turn it into a write.
_VERBS: Final[dict[str, tuple[str, ...]]] = {
    "Get": (),
    "List": (),
    "Find": (),
    "Search": (),
    "Watch": (),
    "Lookup": (),
    "Check": ("In", "Out"),
    "Read": ("Modify", "Write"),
    "Count": ("Down", "Up"),
}
# These introduce a second action, as in GetOrCreate and FindOneAndUpdate.
_CONJUNCTIONS: Final = ("And", "Or", "Then")


def is_read(method: str) -> bool:
    return re.fullmatch(any_read(), method) is not None


def any_read() -> str:
    """Return an expression for all read-only method names."""
    return _reads_with(tuple(_VERBS))


def reads_beginning_with(prefix: str) -> str | None:
    """Return an expression for the reads with this prefix, which may end within a word. None if there are none."""
    verbs = tuple(verb for verb in _VERBS if verb.startswith(prefix))
    if verbs:
        return _reads_with(verbs)
    found = re.fullmatch("(.+)([A-Z0-9][a-z]*)", prefix)
    if found is None or not is_read(found[1]):
        return None
    whole_words, begun = found.groups()
    excluded = [word.removeprefix(begun) for word in _excluded_after(whole_words) if word.startswith(begun)]
    return f"{prefix}{_ending_except(excluded)}{_word_except(_CONJUNCTIONS)}*"


def reads_longer_than(method: str) -> str:
    """Return an expression for the reads that add at least one word to a read-only method's name."""
    return f"{method}{_word_except(_excluded_after(method))}{_word_except(_CONJUNCTIONS)}*"


def _excluded_after(words: str) -> tuple[str, ...]:
    return (*_CONJUNCTIONS, *_VERBS.get(words, ()))


@lru_cache
def _reads_with(verbs: tuple[str, ...]) -> str:
    starts = (verb + _word_except(_excluded_after(verb)) if _VERBS[verb] else verb for verb in verbs)
    return f"({'|'.join(verbs)}|({'|'.join(starts)}){_word_except(_CONJUNCTIONS)}*)"


@lru_cache
def _word_except(excluded: tuple[str, ...]) -> str:
    """A word is a capital letter or a digit, followed by any small letters."""
    return _text_except(excluded, digits + ascii_uppercase)


def _ending_except(excluded: Collection[str]) -> str:
    """Return an expression for any small letters, or none, other than the excluded strings."""
    if not any(excluded):
        return "[a-z]+" if excluded else "[a-z]*"
    return _text_except(excluded, ascii_lowercase) + ("" if "" in excluded else "?")


def _text_except(excluded: Collection[str], first_characters: str) -> str:
    """A text differs from the excluded ones in its first character, or else in its ending."""
    initials = sorted({text[0] for text in excluded if text})
    options = [f"{_character_class(set(first_characters) - set(initials))}[a-z]*"]
    for initial in initials:
        options.append(initial + _ending_except([text[1:] for text in excluded if text.startswith(initial)]))
    return f"({'|'.join(options)})"


def _character_class(characters: set[str]) -> str:
    """Write consecutive characters as ranges, because every route carries the expression."""
    firsts = sorted(one for one in characters if chr(ord(one) - 1) not in characters)
    lasts = sorted(one for one in characters if chr(ord(one) + 1) not in characters)
    return "[" + "".join(f"{first}-{last}" for first, last in zip(firsts, lasts, strict=True)) + "]"

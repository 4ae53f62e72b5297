"""Parsers for setting values. Each raises ValueError with a message for the user."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftreg.formats.durations import parse_duration

# --- `max-state-bytes`

AUTO: Final = -1  # derived from the memory that the process may use
OFF: Final = 0
_UNITS: Final = {
    "": 1,
    "b": 1,
    "kb": 10**3,
    "mb": 10**6,
    "gb": 10**9,
    "kib": 1 << 10,
    "mib": 1 << 20,
    "gib": 1 << 30,
}


def parse_quota(text: str) -> int:
    """Parse a number of bytes with an optional unit, `auto` or `off`."""
    word = text.lower()
    if word in ("auto", "off"):
        return AUTO if word == "auto" else OFF
    unit = word.lstrip("0123456789")
    digits = word.removesuffix(unit)
    if not digits or len(digits) > 18 or unit.strip() not in _UNITS:
        raise ValueError(f'"{text}" is not a size: write a number of bytes, 512MiB, 2GiB, auto or off')
    return min(int(digits) * _UNITS[unit.strip()], 1 << 62)


def parse_timeout(text: str) -> float:
    """Parse a positive duration into seconds."""
    try:
        seconds = parse_duration(text)
    except ValueError:
        raise ValueError(
            f'bad duration "{text}": write a number with a unit, such as 500ms, 10s or 1m30s'
        ) from None
    if seconds <= 0:
        raise ValueError(f'bad duration "{text}": it must be above zero')
    return seconds


def parse_path(text: str) -> Path:
    """Expand `~` to the home directory, because a shell does not expand it in a file or a variable.

    Raises ValueError if the home directory is unknown.
    """
    try:
        return Path(text).expanduser()
    except RuntimeError as error:
        raise ValueError(f'"{text}": {error}') from None


def parse_switch(text: str) -> bool:
    """Parse true or false, 1 or 0, on or off."""
    values = {"true": True, "1": True, "on": True, "false": False, "0": False, "off": False}
    if text.lower() not in values:
        raise ValueError(f'"{text}" is neither true nor false')
    return values[text.lower()]


def parse_count(text: str) -> int:
    """Parse a positive integer."""
    if not text.isascii() or not text.isdigit() or int(text) < 1:
        raise ValueError(f'"{text}" is not a positive integer')
    return int(text)


def parse_level(text: str) -> int | None:
    """Parse a feature level, and `auto` into None."""
    if text.lower() == "auto":
        return None
    if not text.isascii() or not text.isdigit() or len(text) > 9 or int(text) < 1:
        raise ValueError(
            f'"{text}" is not a feature level: write the number that `raftreg status` shows, or auto'
        )
    return int(text)


def parse_percent(text: str) -> float | None:
    """Parse a percentage such as `30%` into 30.0, and `off` into None."""
    if text.lower() == "off":
        return None
    number = text.removesuffix("%").strip()
    is_number = text.endswith("%") and number.isascii() and number.replace(".", "", 1).isdigit()
    if not is_number or float(number) > 100:
        raise ValueError(f'bad percentage "{text}": write one from 0% to 100%, such as 30%, or off')
    return float(number)


def one_of(*choices: str) -> Callable[[str], str]:
    """Return a parser that accepts only these words."""

    def parse(text: str) -> str:
        if text.lower() not in choices:
            raise ValueError(f'"{text}" is not one of {", ".join(choices)}')
        return text.lower()

    return parse

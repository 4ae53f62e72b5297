"""Parses JSON, HCL and TOML into a common form: objects are tuples of (name, value), keeping duplicates."""

import json
import tomllib
from collections.abc import Callable
from pathlib import Path, PurePath
from typing import Any, Final

from raftreg.cli.common import output
from raftreg.cli.common.options import display_name, read_given
from raftreg.cli.common.transport import CommandFailed
from raftreg.formats.hcl import parse_members

Members = tuple[tuple[str, Any], ...]
SUFFIXES: Final = (".json", ".hcl", ".toml")
_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    "JSON": lambda text: json.loads(text, object_pairs_hook=tuple),
    "HCL": parse_members,
    "TOML": lambda text: _as_members(tomllib.loads(text)),
}


def read_document(name: str) -> Members:
    """Parse a file, or standard input for `-`. Raises CommandFailed with the file name and the line."""
    text = read_given(name)
    source = display_name(name)
    if not text.strip():
        raise CommandFailed(f"{source} is empty")
    language = PurePath(name).suffix[1:].upper()
    first = text.lstrip()[0]
    if first == "{":  # Consul accepts JSON in a .hcl file.
        language = "JSON"
    elif language in ("YAML", "YML"):
        raise CommandFailed(f"{source}: YAML is not supported: use JSON, HCL or TOML")
    elif language not in _PARSERS:
        language = "TOML" if first == "[" else "HCL"
    try:
        document = _PARSERS[language](text)
    except RecursionError:
        raise CommandFailed(f"{source} is not valid {language}: it is nested too deeply") from None
    except ValueError as error:
        raise CommandFailed(f"{source} is not valid {language}: {error}{_json_hint(error)}") from None
    if not isinstance(document, tuple):
        raise CommandFailed(f"{source}: expected an object at the top level, got {describe(document)}")
    return document


def _json_hint(error: ValueError) -> str:
    """Name the cause of the common mistakes in handwritten JSON, which the parser only locates."""
    if not isinstance(error, json.JSONDecodeError):
        return ""
    before = error.doc[: error.pos].rstrip()
    after = error.doc[error.pos :]
    if after.startswith(("//", "/*", "#")):
        return "; JSON does not allow comments"
    if before.endswith(",") and after.startswith(("}", "]")):
        return "; remove the comma before it"
    if after.startswith(("'", "\u201c", "\u201d")):
        return '; strings need straight double quotes (")'
    return ""


def files_in(directory: str) -> list[str]:
    """Return the documents in a directory, sorted by name. Warn about other entries, except hidden ones."""
    try:
        paths = sorted(path for path in Path(directory).iterdir() if not path.name.startswith("."))
    except OSError as error:
        raise CommandFailed(f"cannot read {directory}: {error.strerror}") from None
    files = []
    for path in paths:
        if path.suffix.lower() in SUFFIXES and not path.is_dir():
            files.append(str(path))
        else:
            output.warn(f"skipped {path}: not a .json, .hcl or .toml file")
    return files


def as_json(value: Any) -> Any:
    """Convert members to dictionaries. Repeated blocks and lists become one list.

    Raises ValueError for any other repeated name.
    """
    if isinstance(value, list):
        return [as_json(element) for element in value]
    if not isinstance(value, tuple):
        return value
    result: dict[str, Any] = {}
    for name, inner in value:
        if name not in result:
            result[name] = as_json(inner)
        elif isinstance(inner, tuple | list) and isinstance(result[name], dict | list):
            result[name] = as_list(result[name]) + as_list(as_json(inner))
        else:
            raise ValueError(f"{name} is set twice")
    return result


def as_list(value: Any) -> list[Any]:
    """Treat a single block as a list of one."""
    return value if isinstance(value, list) else [value]


def describe(value: Any) -> str:
    if isinstance(value, tuple | list):
        return "an object" if isinstance(value, tuple) else "a list"
    return json.dumps(value, ensure_ascii=False)[:60]


def _as_members(value: Any) -> Any:
    if isinstance(value, dict):
        return tuple((name, _as_members(inner)) for name, inner in value.items())
    if isinstance(value, list):
        return [_as_members(element) for element in value]
    if not isinstance(value, str | int | float):
        raise ValueError(f"put the date or time {value} in quotes")
    return value

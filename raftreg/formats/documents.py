"""Validates JSON, YAML, TOML and Java properties, optionally against a JSON Schema. Libraries load on first use."""

import json
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import Any, Final, NoReturn

from raftreg.formats.lazy_regex import lazy_pattern

DEPTH_MAX: Final = 64
_TOO_DEEP: Final = f"nested deeper than {DEPTH_MAX} levels"
_ALIASED_MAX: Final = 500_000  # characters and values that the aliases of a YAML document may add
_REASON_MAX: Final = 300  # characters
_PATTERN_BYTES_MAX: Final = 1 << 20  # of a compiled regular expression
# tomllib needs quadratic time and memory for the parts of a dotted key. The group matches if there are too many.
_KEY_PART: Final = r"""\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+"""
_DOTTED_KEY: Final = lazy_pattern(f"(?:{_KEY_PART}){{1,{2 * DEPTH_MAX}}}({_KEY_PART})?")
_EMPTY: Final = object()  # a YAML document without content
_TOML_ERROR: Final = lazy_pattern(r"(?s)(.*) \(at (.*)\)")
# A comment of a properties file, or an entry with its continuation lines.
_LOGICAL_LINE: Final = lazy_pattern(r"(?s)[ \t\f]*+[#!][^\r\n]*+|(?:[^\\\r\n]++|\\\r\n|\\.?)++")
_CONTINUATION: Final = lazy_pattern(r"\\(?:\r\n?|\n)[ \t\f]*+|(\\.)")
_SPRING_SEPARATOR: Final = lazy_pattern(r"[#!]---\s*")  # a comment that begins the next document
_SCALAR: Final = lazy_pattern(r"true|false|-?(?:0|[1-9][0-9]{0,99})(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_TYPE_KEYWORDS: Final = ("type", "enum", "const", "anyOf", "oneOf")
# JSON Schema has no infinity or NaN, so a document with one is validated with each of these numbers in its place.
# Together they violate every maximum, every minimum and the type `integer`. An infinity keeps its own sign.
_STAND_INS: Final = (sys.float_info.max, -sys.float_info.max, 2**51 + 0.5)
AUTO: Final = "auto"  # the format that follows from the extension of a key


class InvalidDocument(ValueError):
    """The text names the position and the reason in one line."""

    def __init__(self, position: str, reason: str) -> None:
        if len(reason) > _REASON_MAX:  # Schema errors quote the value first, and end with the reason.
            reason = f"{reason[: _REASON_MAX // 2]}...{reason[-_REASON_MAX // 2 :]}"
        text = f"{position[:_REASON_MAX]}: {reason}"
        super().__init__("".join(one if one.isprintable() else repr(one)[1:-1] for one in text))


class DocumentValidator:
    """Validates values of one format. With a schema its cost has no bound, so nodes use `validation_worker`."""

    def __init__(self, format_name: str, schema: str = "") -> None:
        """`schema` is a JSON Schema as text. Raises InvalidDocument if it is invalid or has a remote `$ref`."""
        self._parse = _PARSERS[format_name]
        self._is_untyped = format_name == "properties"
        self._schema: Any = _compile(schema) if schema else None

    def check(self, value: bytes) -> None:
        """Raise InvalidDocument unless the value is valid."""
        if mismatches := self.mismatches(self.parse(value)):
            raise self.explain(mismatches[0])

    def parse(self, value: bytes) -> list[object]:
        """Return the documents to validate for a value. Raises InvalidDocument if it does not have the format."""
        try:
            return [variant for one in self._parse(value.decode()) for variant in _finite_variants(one)]
        except InvalidDocument:
            raise
        except UnicodeDecodeError as error:
            raise InvalidDocument(f"byte {error.start}", "not valid UTF-8") from None
        except RecursionError:
            raise InvalidDocument(_pointer(()), _TOO_DEEP) from None
        except ValueError as error:  # a number that is too long
            raise _schema_error(error) from None

    def mismatches(self, documents: Sequence[object]) -> list[object]:
        """Return the documents that violate the schema. This can be far cheaper than `explain`."""
        if self._schema is None:
            return []
        try:
            typed = map(self._with_types, documents) if self._is_untyped else documents
            return [one for one in typed if not self._schema.is_valid(one)]
        except ValueError as error:  # a string that is not valid Unicode
            raise _schema_error(error) from None

    def _with_types(self, properties: Any) -> object:
        """Convert values that look like numbers or booleans, except those that the schema expects to be strings."""
        typed = {name: _scalar(text) for name, text in properties.items()}
        for error in list(self._schema.iter_errors(typed)):
            name = str(error.instance_path[0]) if error.instance_path else None
            if name in typed and error.schema_path and error.schema_path[-1] in _TYPE_KEYWORDS:
                typed[name] = properties[name]
        return typed

    def explain(self, mismatch: object) -> InvalidDocument:
        """Return the error for one of the `mismatches`."""
        try:
            self._schema.validate(mismatch)
        except ValueError as error:
            instance = getattr(error, "instance", None)
            if isinstance(instance, float) and abs(instance) in _STAND_INS:
                reason = "the number is infinite, NaN or too large, which the schema does not allow here"
                return InvalidDocument(_pointer(getattr(error, "instance_path", ())), reason)
            return _schema_error(error)
        return InvalidDocument(_pointer(()), "the value does not match the schema")


def format_of(key: str) -> str:
    """Return the format that the extension of a key names, or ""."""
    _, dot, extension = key.lower().rpartition(".")
    extension = "yaml" if extension == "yml" else extension
    return extension if dot and extension in _PARSERS else ""


def check_schema_text(text: str) -> None:
    """Raise InvalidDocument if JSON text has what `json.loads` accepts silently: duplicate names, infinity or NaN."""

    def members(pairs: list[tuple[str, object]]) -> None:
        names: set[str] = set()
        for name, _ in pairs:
            if name in names:
                raise InvalidDocument(f'duplicate name "{name}"', "merge the two members into one")
            names.add(name)

    def number(literal: str) -> None:
        if not math.isfinite(float(literal)):
            raise InvalidDocument(literal, "not a finite number")

    json.JSONDecoder(object_pairs_hook=members, parse_float=number, parse_constant=number).raw_decode(
        text.lstrip()
    )


def _compile(schema: str) -> Any:
    import jsonschema_rs

    def reject(uri: str) -> NoReturn:
        raise ValueError("a remote $ref is not allowed")

    patterns = jsonschema_rs.RegexOptions(size_limit=_PATTERN_BYTES_MAX)
    try:
        return jsonschema_rs.validator_for(json.loads(schema), retriever=reject, pattern_options=patterns)
    except (ValueError, jsonschema_rs.ReferencingError) as error:
        raise _schema_error(error) from None


def _schema_error(error: Exception) -> InvalidDocument:
    return InvalidDocument(
        _pointer(getattr(error, "instance_path", ())), getattr(error, "message", str(error))
    )


def _pointer(path: Iterable[object]) -> str:
    return "at /" + "/".join(map(str, path))


def _position(text: str, offset: int) -> str:
    line = text.count("\n", 0, offset) + 1
    column = offset - text.rfind("\n", 0, offset)
    return f"line {line}, column {column}"


class _Pairs(list[tuple[str, object]]):
    """The members of a JSON object, with any duplicates."""


class _Constant(str):
    """NaN or Infinity, which Python accepts but JSON does not."""


class _StandIn:
    """Replaces infinity and NaN with one of `_STAND_INS`, and records whether there was any."""

    def __init__(self, number: float) -> None:
        self._number = number
        self.is_used = False

    def replace(self, value: float) -> float:
        self.is_used = True
        return self._number if math.isnan(value) else math.copysign(self._number, value)


def _finite_variants(document: object) -> Iterator[object]:
    """Yield the document in JSON's types: once, or for each of `_STAND_INS` if it contains infinity or NaN."""
    for stand_in in map(_StandIn, _STAND_INS):
        yield _plain(document, (), stand_in)
        if not stand_in.is_used:
            return


def _plain(value: object, path: tuple[object, ...], stand_in: _StandIn) -> object:
    """Convert parsed data to JSON's types. Dates and the names of members become strings."""
    if type(value) is _Constant:
        raise InvalidDocument(_pointer(path), f"{value} is not valid JSON")
    if isinstance(value, float) and not math.isfinite(value):
        return stand_in.replace(value)
    if value is None or isinstance(value, str | int | float):
        return value
    if not isinstance(value, dict | list | tuple | set):
        return value.isoformat() if hasattr(value, "isoformat") else str(value)
    if len(path) == DEPTH_MAX:
        raise InvalidDocument(_pointer(path), _TOO_DEEP)
    if not isinstance(value, dict | _Pairs):
        return [_plain(item, (*path, place), stand_in) for place, item in enumerate(value)]
    members: dict[str, object] = {}
    for given, item in value.items() if isinstance(value, dict) else value:
        if (name := str(given)) in members:
            raise InvalidDocument(_pointer(path), f'duplicate name "{name}"')
        members[name] = _plain(item, (*path, name), stand_in)
    return members


def _reject_bom(text: str, format_name: str) -> None:
    """Many parsers fail on a byte order mark, and editors do not show it."""
    if text.startswith("\ufeff"):
        reason = f"not valid {format_name}: it begins with a byte order mark; save it as UTF-8 without BOM"
        raise InvalidDocument(_position(text, 0), reason)


def _json(text: str) -> Sequence[object]:
    _reject_bom(text, "JSON")
    try:
        return [json.loads(text, object_pairs_hook=_Pairs, parse_constant=_Constant)]
    except json.JSONDecodeError as error:
        raise InvalidDocument(_position(text, error.pos), f"not valid JSON: {error.msg}") from None


def _toml(text: str) -> Sequence[object]:
    import tomllib

    _reject_bom(text, "TOML")
    for dotted in _DOTTED_KEY.finditer(text):
        if dotted[1]:
            raise InvalidDocument(_position(text, dotted.start()), _TOO_DEEP)
    try:
        return [tomllib.loads(text)]
    except tomllib.TOMLDecodeError as error:
        found = _TOML_ERROR.fullmatch(str(error))
        reason, position = found.groups() if found else (str(error), _pointer(()))
        raise InvalidDocument(position, f"not valid TOML: {reason}") from None


def _properties(text: str) -> Sequence[object]:
    """Return the names and values of each document that is not empty. If all are, return one."""
    import javaproperties

    _reject_bom(text, "properties")
    documents: list[dict[str, str]] = [{}]
    for line in _LOGICAL_LINE.finditer(text):
        if _SPRING_SEPARATOR.fullmatch(line[0]):
            documents.append({})
        try:
            # The library needs quadratic time to join continuation lines.
            entry = javaproperties.loads(_CONTINUATION.sub(r"\1", line[0]))
        except javaproperties.InvalidUEscapeError as error:
            raise InvalidDocument(_position(text, line.start()), f"not valid properties: {error}") from None
        for name, value in entry.items():
            # Java accepts an empty name, but that is usually the ======= of a merge conflict.
            if not name or name in documents[-1]:
                reason = f'duplicate name "{name}"' if name else "the property has no name"
                raise InvalidDocument(_position(text, line.start()), reason)
            documents[-1][name] = value
    return [one for one in documents if one] or [{}]


def _scalar(text: str) -> object:
    """Return the number or boolean that the value of a property looks like, or else the text."""
    value = json.loads(text.strip()) if _SCALAR.fullmatch(text.strip()) else text
    # A commit such as 12e4567 overflows. The largest float violates the same limits, and the schema can compare it.
    return math.copysign(sys.float_info.max, value) if value in (math.inf, -math.inf) else value


def _yaml(text: str) -> Sequence[object]:
    """Return each document of the text, without empty ones such as after a final `---`. If all are, return one null."""
    import yaml

    try:
        _check_yaml_events(yaml.parse(text, _yaml_loader()))
        return [one for one in yaml.load_all(text, _yaml_loader()) if one is not _EMPTY] or [None]
    except yaml.MarkedYAMLError as error:
        raise InvalidDocument(
            _position_text(error.problem_mark), f"not valid YAML: {error.problem}"
        ) from None
    # PyYAML raises the built-in errors for a value that contradicts its tag, such as `!!bool maybe`.
    except (yaml.YAMLError, LookupError, AttributeError, TypeError, OverflowError) as error:
        raise InvalidDocument(_pointer(()), f"not valid YAML: {error}") from None


@cache
def _yaml_loader() -> Any:
    """Return the safe loader, changed to keep names, dates and `=` as they are written.

    Otherwise the name `on` would be True, and `yes` would overwrite it before the schema sees its value.
    """
    import yaml

    base: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)

    def construct_document(self: Any, node: Any) -> object:
        return _EMPTY if node.start_mark.index == node.end_mark.index else base.construct_document(self, node)

    def construct_mapping(self: Any, node: Any, deep: bool = False) -> object:
        if not isinstance(node, yaml.MappingNode):
            return base.construct_mapping(self, node, deep)  # raises the error with its position
        self.flatten_mapping(node)
        return {self.construct_scalar(name): self.construct_object(item, deep) for name, item in node.value}

    methods = {"construct_document": construct_document, "construct_mapping": construct_mapping}
    loader: Any = type("Loader", (base,), methods)
    for tag in ("timestamp", "value", "merge"):
        loader.add_constructor(f"tag:yaml.org,2002:{tag}", loader.construct_scalar)
    return loader


def _position_text(mark: Any) -> str:
    return _pointer(()) if mark is None else f"line {mark.line + 1}, column {mark.column + 1}"


class _YamlCollection:
    """A sequence or mapping whose end has not been read yet. `names` is None for a sequence."""

    def __init__(self, anchor: str | None, began: int, *, is_mapping: bool) -> None:
        self.anchor = anchor
        self.began = began
        self.children = 0
        self.names: set[str] | None = set() if is_mapping else None


def _check_yaml_events(events: Iterable[Any]) -> None:
    """Reject duplicate names, deep nesting and alias bombs, before a recursive loader sees the text."""
    import yaml

    stack = [_YamlCollection(None, 0, is_mapping=False)]
    sizes: dict[str | None, int] = {}  # by anchor, with aliases expanded
    size = aliased = 0
    for event in events:
        if isinstance(event, yaml.CollectionEndEvent):
            ended = stack.pop()
            sizes[ended.anchor] = size - ended.began
        if not isinstance(event, yaml.NodeEvent):
            continue
        parent = stack[-1]
        problem = ""
        parent.children += 1
        if isinstance(event, yaml.ScalarEvent):
            sizes[event.anchor] = 1 + len(event.value)
            size += sizes[event.anchor]
            if parent.names is not None and parent.children % 2:
                problem = f'duplicate name "{event.value}"' if event.value in parent.names else ""
                parent.names.add(event.value)
        elif isinstance(event, yaml.AliasEvent):
            size += sizes.get(event.anchor, 0)
            aliased += sizes.get(event.anchor, 0)
            problem = "aliases expand to too much data" if aliased > _ALIASED_MAX else ""
        else:
            stack.append(
                _YamlCollection(event.anchor, size, is_mapping=isinstance(event, yaml.MappingStartEvent))
            )
            sizes[event.anchor] = _ALIASED_MAX + 1  # An alias inside its own anchor expands forever.
            size += 1
            problem = _TOO_DEEP if len(stack) > DEPTH_MAX + 1 else ""
        if problem:
            raise InvalidDocument(_position_text(event.start_mark), problem)


_PARSERS: Final[dict[str, Callable[[str], Sequence[object]]]] = {
    "json": _json,
    "yaml": _yaml,
    "toml": _toml,
    "properties": _properties,
}
FORMATS: Final = (*_PARSERS, AUTO)

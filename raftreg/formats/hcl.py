"""Parses HCL 1, the format of Consul's files: blocks, attributes, lists, comments and heredocs.

HCL 1 has no expressions, and `${...}` is literal text. Spec: https://github.com/hashicorp/hcl/tree/hcl1
"""

import re
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

T = TypeVar("T")
DEPTH_MAX: Final = 64
_TOKENS: Final = re.compile(
    r"""(?P<blank>(?:\s|\#[^\n]*|//[^\n]*|/\*.*?\*/)+)
    |(?P<heredoc><<-?[^\W\d]\w*\r?\n)
    |(?P<text>"(?:[^"\\\n$]|\\.|\$\{[^}\n]*\}|\$(?!\{))*")
    |(?P<number>-?(?:0[xX][0-9a-fA-F]+|(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?)(?![\w.]))
    |(?P<word>[^\W\d][\w.-]*)
    |(?P<sign>[{}\[\]=,:])""",
    re.VERBOSE | re.DOTALL,
)
_LAST_LINE: Final = re.compile(r"^[ \t]*+(\w++)\r?$", re.MULTILINE)  # may end a heredoc
# HCL 1 leaves everything between ${ and } unchanged, including backslashes.
_ESCAPE: Final = re.compile(
    r"\$\{[^}]*\}|\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|([0-7]{3})|(.))"
)
_ESCAPE_CHARS: Final = {"n": "\n", "t": "\t", "r": "\r", "a": "\a", "b": "\b", "f": "\f", "v": "\v"} | {
    sign: sign for sign in "\"\\/'"
}


class _Token(NamedTuple):
    kind: str
    text: str
    line: int


def parse_hcl(text: str, *, labels: bool = False) -> dict[str, Any]:
    """Return the attributes and blocks of a file. A block that occurs more than once is a list of its objects.

    With `labels`, the block `key "a" { ... }` is the object {"a": {...}}, and a repeated attribute is a list too.
    Otherwise both are errors. Raises ValueError, with the line, for malformed HCL.
    """
    found: dict[str, Any] = _Parser(_tokens(text), labels, grouped).members("end")
    return found


def parse_members(text: str) -> tuple[tuple[str, Any], ...]:
    """Parse HCL with labels. Every object is a tuple of its names and values in order, including repeated names."""
    found: tuple[tuple[str, Any], ...] = _Parser(_tokens(text), True, tuple).members("end")
    return found


def grouped(members: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return the members as a dictionary in which a repeated name has the list of its values."""
    values: dict[str, list[Any]] = {}
    for name, value in members:
        values.setdefault(name, []).append(value)
    return {name: found if len(found) > 1 else found[0] for name, found in values.items()}


def _tokens(text: str) -> list[_Token]:
    tokens: list[_Token] = []
    position = 0
    line = 1
    # Twice as fast as the constructor of a NamedTuple.
    new = tuple.__new__
    while position < len(text):
        match = _TOKENS.match(text, position)
        if match is None:
            _fail(line, f"unexpected {text[position : position + 20].splitlines()[0]!r}")
        kind = match.lastgroup or ""
        found = match[0]
        end = match.end()
        if kind == "heredoc":
            found, end = _heredoc(text, match, line)
        if kind != "blank":
            tokens.append(new(_Token, (kind, found, line)))
        if kind != "sign":
            line += text.count("\n", position, end)
        position = end
    return [*tokens, _Token("end", "the end of the file", line)]


def _heredoc(text: str, start: re.Match[str], line: int) -> tuple[str, int]:
    """Return the body of a heredoc and the position after it. `<<-` removes the common indentation."""
    word = start[0].lstrip("<-").rstrip()
    end = next((one for one in _LAST_LINE.finditer(text, start.end()) if one[1] == word), None)
    if end is None:
        _fail(line, f"the heredoc <<{word} has no closing line {word}")
    found = text[start.end() : end.start()]
    if start[0].startswith("<<-"):
        lines = found.splitlines(keepends=True)
        indent = min((len(one) - len(one.lstrip(" \t")) for one in lines if one.strip()), default=0)
        found = "".join(one[indent:] if one.strip() else one.lstrip(" \t") for one in lines)
    return found, end.end()


class _Parser:
    def __init__(
        self, tokens: list[_Token], labels: bool, build: Callable[[list[tuple[str, Any]]], Any]
    ) -> None:
        """`build` constructs an object from its (name, value) pairs."""
        self._tokens = tokens
        self._build = build
        self._labels = labels
        self._next = 0
        self._depth = 0

    def _take(self) -> _Token:
        token = self._tokens[self._next]
        self._next += 1
        return token

    def _accept(self, *symbols: str) -> bool:
        """Consume the next token if it is one of these punctuation marks, and return whether it was."""
        token = self._tokens[self._next]
        is_there = token.kind == "sign" and token.text in symbols
        self._next += is_there
        return is_there

    def members(self, end: str) -> Any:
        """Parse an object, up to its closing brace or the end of the file."""
        found: list[tuple[str, Any]] = []
        was_block: dict[str, bool] = {}
        while True:
            token = self._take()
            if token.text == end if token.kind == "sign" else token.kind == end:
                return self._build(found)
            if token.kind not in ("word", "text"):
                _fail(token.line, f"expected a name, got {token.text}")
            name = _name(token)
            is_block = not self._accept("=", ":")
            found.append((name, self._block(name) if is_block else self._value()))
            if name in was_block and not (self._labels or (is_block and was_block[name])):
                _fail(token.line, f"{name} is set twice")
            was_block[name] = is_block
            self._accept(",")

    def _block(self, name: str) -> Any:
        token = self._take()
        if token.kind in ("word", "text") and self._labels:
            return self._read_nested(token, lambda: self._build([(_name(token), self._block(name))]))
        if token.kind == "text":
            _fail(token.line, f"{name} takes no label: write {name} {{ name = {token.text} ... }}")
        if token.text != "{" or token.kind != "sign":
            _fail(token.line, f"expected = or {{ after {name}, got {token.text}")
        return self._read_nested(token, lambda: self.members("}"))

    def _value(self) -> Any:
        token = self._take()
        match token.kind, token.text:
            case "text", _:
                return _unquoted(token)
            case "heredoc", text:
                return text
            case "number", text:
                return _number(text)
            case "word", "true" | "false":
                return token.text == "true"
            case "sign", "{":
                return self._read_nested(token, lambda: self.members("}"))
            case "sign", "[":
                return self._read_nested(token, self._elements)
        return _fail(token.line, f"expected a value, got {token.text}; strings need double quotes")

    def _elements(self) -> list[Any]:
        found: list[Any] = []
        while not self._accept("]"):
            found.append(self._value())
            if not self._accept(","):
                token = self._take()
                if token.text != "]":
                    _fail(token.line, f"expected , or ], got {token.text}")
                break
        return found

    def _read_nested(self, token: _Token, read: Callable[[], T]) -> T:
        if self._depth == DEPTH_MAX:
            _fail(token.line, "nested too deeply")
        self._depth += 1
        found = read()
        self._depth -= 1
        return found


def _number(text: str) -> int | float:
    if text.lstrip("-")[:2].lower() == "0x":
        return int(text, 16)
    if re.fullmatch("-?0[0-7]+", text):
        return int(text, 8)
    return int(text) if text.lstrip("-").isdecimal() else float(text)


def _name(token: _Token) -> str:
    return token.text if token.kind == "word" else _unquoted(token)


def _unquoted(token: _Token) -> str:
    if "\\" not in token.text:
        return token.text[1:-1]

    def letter(found: re.Match[str]) -> str:
        if found[0].startswith("$"):
            return found[0]
        code = found[1] or found[2] or found[3]
        if code or found[4]:
            number = int(code, 16) if code else int(found[4], 8)
            if number > 0x10FFFF or 0xD800 <= number < 0xE000:
                _fail(token.line, f"{found[0]} is not a valid character")
            is_byte = bool(found[1] or found[4]) and 0x80 <= number <= 0xFF
            return chr(0xDC00 + number if is_byte else number)
        if found[5] not in _ESCAPE_CHARS:
            _fail(token.line, f"{found[0]} is not a valid escape sequence")
        return _ESCAPE_CHARS[found[5]]

    text = _ESCAPE.sub(letter, token.text[1:-1])
    # As in Go, hexadecimal and octal escapes are bytes of UTF-8.
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "surrogateescape")


def _fail(line: int, what: str) -> NoReturn:
    raise ValueError(f"line {line}: {what}")

"""Reads UTF-8 text files, tolerating Windows line endings and a byte order mark."""

import codecs
from pathlib import Path

_OTHER_BOMS = {
    codecs.BOM_UTF32_LE: "UTF-32",  # checked first, since it starts with UTF-16's BOM
    codecs.BOM_UTF32_BE: "UTF-32",
    codecs.BOM_UTF16_LE: "UTF-16",
    codecs.BOM_UTF16_BE: "UTF-16",
}


def read_text(path: Path) -> str:
    """Read a file and decode it by `decode_text`. Raises OSError if it cannot be read."""
    return decode_text(path.read_bytes())


def decode_text(content: bytes) -> str:
    """Decode UTF-8, strip the BOM and normalize line endings. Raises ValueError for other encodings."""
    for mark, name in _OTHER_BOMS.items():
        if content.startswith(mark):
            raise ValueError(f"is text in {name}: save it as UTF-8")
    if b"\0" in content[:4]:
        raise ValueError("is text in UTF-16, or no text at all: save it as UTF-8")
    try:
        text = content.removeprefix(codecs.BOM_UTF8).decode("utf-8")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"is not valid UTF-8 in line {line}: save it as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")

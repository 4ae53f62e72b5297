"""Output helpers: aligned tables, JSON, terminal-safe text and a progress line."""

import json
import sys
import threading
import unicodedata
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

import click

from raftreg.clock import SystemClock


def show(
    header: Sequence[str],
    rows: Sequence[Sequence[object]],
    *,
    long: Collection[str] = (),
    cut: bool = False,
    wide: bool = False,
) -> None:
    """Print an aligned table. Empty cells are shown as a hyphen.

    On a terminal, unless `wide` is set, the columns in `long` are omitted to fit 80 characters, and `cut` truncates
    lines to the terminal's width.
    """
    line_width = None
    if not wide and sys.stdout.isatty():
        line_width = _terminal_width() if cut else None
        columns = [column for column, name in enumerate(header) if name not in long]
        header = [header[column] for column in columns]
        rows = [[row[column] for column in columns] for row in rows]
    texts = [list(header)] + [[_format_cell(cell) for cell in row] for row in rows]
    widths = [max(_width(row[column]) for row in texts) for column in range(len(header))]
    for row in texts:
        cells = (cell + " " * (width - _width(cell)) for cell, width in zip(row, widths, strict=True))
        click.echo("  ".join(cells).rstrip()[:line_width])


def show_json(document: object) -> None:
    click.echo(json.dumps(document, indent=2))


def show_records(columns: Sequence[str], records: Sequence[Mapping[str, object]], *, as_json: bool) -> None:
    """Print these fields of each record as a table, or all fields as JSON."""
    if as_json:
        show_json(records)
    else:
        show(columns, [[record.get(column) for column in columns] for record in records])


def show_bytes(line: bytes) -> None:
    """Print a line of user data: unchanged into a pipe or file, escaped on a terminal."""
    if sys.stdout.isatty():
        click.echo(plain(line.decode("utf-8", "backslashreplace"), keep="\n\t"))
    else:
        click.echo(line)


def say(text: str) -> None:
    """Print a line that may contain untrusted text, escaping control characters."""
    click.echo(plain(text))


def warn(text: str) -> None:
    """Print a warning or an error on standard error, unless that cannot be written.

    A full disk or a closed pipe must not end the caller, which may be the thread that renews a lock or an instance.
    """
    with suppress(OSError):
        click.echo(f"raftreg: {plain(text)}", err=True)


def plain(text: str, keep: str = "") -> str:
    """Escape control characters except those in `keep`, so that untrusted text cannot control the terminal."""
    return "".join(char if char.isprintable() or char in keep else ascii(char)[1:-1] for char in text)


def _format_cell(cell: object) -> str:
    return "-" if cell is None or cell == "" else plain(str(cell))


def _width(text: str) -> int:
    """Return the display width of a string, counting East Asian wide characters as two columns."""
    if text.isascii():
        return len(text)
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in text)


# --- The progress line

_REDRAW_S = 0.25
_CLEAR_LINE = "\r\x1b[K"


@contextmanager
def progress(text: Callable[[], str]) -> Iterator[None]:
    """Show `text()` and the elapsed time while the block runs, then clear the line."""
    if not sys.stderr.isatty():
        yield
        return
    clock = SystemClock()
    done = threading.Event()
    start = clock.now()

    def redraw() -> None:
        while True:
            click.echo(f"{_CLEAR_LINE}{plain(text())} ({clock.now() - start:.0f}s)", nl=False, err=True)
            if done.wait(_REDRAW_S):
                click.echo(_CLEAR_LINE, nl=False, err=True)
                return

    thread = threading.Thread(target=redraw, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _terminal_width() -> int:
    import shutil  # imported late for faster startup

    return shutil.get_terminal_size().columns


def format_key_count(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"

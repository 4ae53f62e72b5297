"""The options, output format and exit codes that all benchmarks share."""

import argparse
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

INTERRUPTED = 130
ERROR_LENGTH_MAX = 400


def new_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--data", type=_use_directory, metavar="DIR", help="where nodes keep temporary data")
    return parser


def _use_directory(path: str) -> str:
    if not Path(path).is_dir():
        raise argparse.ArgumentTypeError(f"{path} is not a directory")
    tempfile.tempdir = str(Path(path).resolve())
    return path


def run_main(main: Callable[[], int]) -> NoReturn:
    """Exit with the result of `main`, or with 130 after Ctrl-C or SIGTERM once it has cleaned up."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    # Background jobs of a shell start with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # asyncio cancels its main task on SIGINT. Raising KeyboardInterrupt here would hit an arbitrary task instead.
    signal.signal(signal.SIGTERM, lambda number, frame: signal.raise_signal(signal.SIGINT))
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("\ninterrupted: all nodes were stopped", file=sys.stderr)
        sys.exit(INTERRUPTED)


def describe_error(error: Exception) -> str:
    """Return the error as one line. Unexpected kinds of errors also print their traceback."""
    if not isinstance(error, AssertionError | OSError):
        traceback.print_exception(error)
    kind = "" if isinstance(error, AssertionError) else f"{type(error).__name__}: "
    return (kind + " ".join(str(error).split()))[:ERROR_LENGTH_MAX] or "an assertion failed"


def number(value: float) -> str:
    """Format with three significant digits, or as a whole number from 1,000 on."""
    return f"{value:,.0f}" if abs(value) >= 999.5 else f"{value:.3g}"


def table_row(cells: Sequence[object], head: Sequence[str]) -> str:
    """Format one Markdown row, with each cell as wide as its title."""
    texts = (number(cell) if isinstance(cell, float) else str(cell) for cell in cells)
    return f"| {' | '.join(text.ljust(len(title)) for text, title in zip(texts, head, strict=True))} |"


def table_head(head: Sequence[str]) -> str:
    return f"{table_row(head, head)}\n{table_row(['-' * max(3, len(title)) for title in head], head)}"


def table(head: Sequence[str], rows: Sequence[Sequence[str]], *, align: bool = True) -> str:
    """Format a Markdown table. Aligned columns also read well in a terminal."""
    if align:
        head = [column[0].ljust(max(3, *map(len, column))) for column in zip(head, *rows, strict=True)]
        return "\n".join([table_head(head), *(table_row(row, head) for row in rows)])
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))

"""Log levels and filtering."""

import io
import logging
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from raftreg.runtime import logs

LIBRARIES = ("hpack.hpack", "h2", "pysyncobj.syncobj", "a.library.of.tomorrow")


@pytest.fixture(autouse=True)
def _as_before() -> Iterator[None]:
    root, own = logging.getLogger(), logging.getLogger("raftreg")
    handlers, levels = root.handlers[:], (root.level, own.level)
    yield
    root.handlers[:] = handlers
    root.setLevel(levels[0])
    own.setLevel(levels[1])


def _say_all() -> None:
    for name in ("raftreg.part", *LIBRARIES):
        for level in (logging.DEBUG, logging.INFO, logging.WARNING):
            logging.getLogger(name).log(level, "said at %d", level)


@pytest.mark.parametrize(("level", "own"), [("debug", 3), ("info", 2), ("warning", 1), ("error", 0)])
def test_log_level_does_not_apply_to_libraries(level: str, own: int) -> None:
    stream = io.StringIO()
    logs.configure(level, as_json=False, stream=stream)
    _say_all()
    lines = stream.getvalue().splitlines()
    assert own == sum(" part: said" in line for line in lines)
    assert [name for name in LIBRARIES if own] == [
        line.split()[2].rstrip(":") for line in lines if " part: " not in line
    ]


def test_log_tap_gets_no_library_debug_lines() -> None:
    stream, heard = io.StringIO(), list[str]()
    logs.configure("warning", as_json=False, stream=stream)
    with logs.Tap("debug", heard.append):
        _say_all()
    assert 3 + len(LIBRARIES) == len(heard)
    _say_all()
    assert 3 + len(LIBRARIES) == len(heard)
    assert 2 * (1 + len(LIBRARIES)) == len(stream.getvalue().splitlines())


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_stalled_reader_loses_lines_and_learns_how_many(is_blocking: bool) -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, is_blocking)
    with open(reading) as reader, open(writing, "w") as writer:
        logs.configure("info", as_json=False, stream=writer, in_background=True)
        logging.captureWarnings(False)
        for number in range(1500):
            logging.getLogger("raftreg.part").info("%s %d", "x" * 1000, number)
        dropped = logs.dropped_lines()
        assert 0 < dropped < 600
        numbers = [int(reader.readline().split()[-1]) for _ in range(1500 - dropped)]
        assert sorted(set(numbers)) == numbers
        assert f" {dropped} log lines were dropped" in reader.readline()


@pytest.mark.slow
def test_a_process_exits_although_its_log_is_not_read() -> None:
    program = (
        "import logging; from raftreg.runtime import logs; logs.FLUSH_S = 0.01\n"
        "logs.configure('info', as_json=False, in_background=True)\n"
        "for _ in range(500): logging.error('x' * 1000)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:
        assert 0 == process.wait(30)

"""A command whose output cannot be written fails with one line."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def _shell(script, node, folder, unbuffered=""):
    """Run a script in which `raftreg` is the command line."""
    environ = os.environ | {
        "RAFTREG_HTTP_ADDR": node.address,
        "PYTHONUNBUFFERED": unbuffered,
        "DIR": str(folder),
    }
    command = ["bash", "-c", f'raftreg() {{ "$0" -B -m raftreg "$@"; }}; {script}', sys.executable]
    return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(
    ("script", "unbuffered", "code"),
    [
        ("ulimit -f 8; raftreg kv export big >$DIR/out", "1", 1),
        ("ulimit -f 8; raftreg kv get big >$DIR/out", "", 1),
        ("ulimit -f 0; raftreg --help >$DIR/out", "", 1),
        ("raftreg kv list >&-", "", 1),
        # 1 would mean that the versions differ.
        ("ulimit -f 0; raftreg kv diff big >$DIR/out", "", 2),
    ],
)
def test_a_failed_or_partial_write_is_an_error(script, unbuffered, code, cli, node, tmp_path):
    cli.output("kv", "rule", "set", "big")
    cli.output("kv", "put", "big", "-", given=b"x" * 100_000)
    ended = _shell(script, node, tmp_path, unbuffered)
    (line,) = ended.stderr.splitlines()
    assert (code, True) == (ended.returncode, line.startswith("raftreg: cannot write the output: "))


def test_a_reader_that_stops_early_causes_no_message(cli, node, tmp_path):
    cli.output("kv", "put", "long", "-", given=b"x" * 400_000)
    ended = _shell("set -o pipefail; raftreg kv get long | head -c 1", node, tmp_path)
    assert (1, "x", "") == (ended.returncode, ended.stdout, ended.stderr)


def test_edit_reports_that_its_temporary_file_cannot_be_written(cli, node, tmp_path):
    cli.output("kv", "put", "edited", "-", given=b"x" * 100_000)
    ended = _shell("ulimit -f 8; TMPDIR=$DIR EDITOR=true raftreg kv edit edited", node, tmp_path)
    assert (1, 1, []) == (ended.returncode, len(ended.stderr.splitlines()), list(tmp_path.iterdir()))


def test_program_that_calls_the_command_line_can_print_afterwards():
    program = """
import sys, raftreg.cli
sys.argv = ["raftreg", "--version"]
try:
    raftreg.cli.main()
except SystemExit:
    print("afterwards")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "afterwards" == done.stdout.splitlines()[-1]

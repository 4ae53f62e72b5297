"""`raftreg kubernetes sync` before it connects. tests/interop/test_kubernetes.py covers the rest."""

import subprocess
import sys

import pytest

WITHOUT_CLIENT = (
    "import sys; sys.modules.update(lightkube=None, httpx2=None); from raftreg.cli import main; main()"
)


def run_without_client(*arguments):
    return subprocess.run([sys.executable, "-c", WITHOUT_CLIENT, *arguments], capture_output=True, text=True)


def test_only_the_sync_needs_the_extra_and_says_how_to_install_it():
    assert "kubernetes" in run_without_client("--help").stdout
    result = run_without_client("kubernetes", "sync", "--cluster", "prod")
    (line,) = result.stderr.splitlines()
    assert (1, True) == (result.returncode, "pip install '.[kubernetes]'" in line)


@pytest.mark.parametrize("name", ["", "Prod", "a.b", "a/b", "a-", "a\nb", "x" * 64])
def test_an_invalid_cluster_name_gets_one_line(cli, name):
    result = cli.run("kubernetes", "sync", "--cluster", name)
    (line,) = result.stderr.splitlines()
    assert (1, True) == (result.exit_code, line.startswith("raftreg: --cluster"))

"""The import hook for old paths, on a small package with a table of its own."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftreg

TABLE = """\
# A comment.
oldest middle A=B  # another one
middle new B=C
plain step
step new
first merged LIMIT=FIRST_LIMIT
first = helper=new:C
# A comment inside an entry.
    other=merged:LIMIT
second merged
stayed = Old=Newer gone=oldest:A
stayed = Newer=Newest
old_package package
old_package.renamed package.inner
old_package.inner new
dissolved.part new
grown grown.main
shrunk.parse shrunk
to_package package
there back
back there
lazy = Old=C
lazy new
"""
FILES = {
    "new.py": "C = object()",
    "merged.py": "LIMIT = 2\nFIRST_LIMIT = 1",
    "stayed.py": "Newest = object()",
    "package/__init__.py": "TOP = 1",
    "package/inner.py": "",
    "package/unlisted.py": "",
    "grown/__init__.py": "",
    "grown/main.py": "def run(): ...",
    "shrunk.py": "def parse(): ...",
    "lazy.py": "def __getattr__(name):\n    if name == 'own': return 1\n    raise AttributeError(name)",
    # What a move leaves behind in a checkout.
    "old_package/__pycache__/stale.pyc": "",
}
PROGRAMS = {
    "a moved module is the same object": "import raftreg.plain, raftreg.new; assert raftreg.plain is raftreg.new",
    "it keeps its own name": "from raftreg import plain; assert plain.__spec__.name == 'raftreg.new'",
    "renames chain": "from raftreg.oldest import A; from raftreg.new import C; assert A is C",
    "renames chain in one module": "from raftreg.stayed import Old, Newest; assert Old is Newest",
    "a name leads to an old module": "from raftreg import stayed, new; assert stayed.gone is new.C",
    "lines add up": "from raftreg import first, new; assert (first.helper, first.other) == (new.C, 2)",
    "merges keep values": "from raftreg import first, second; assert (first.LIMIT, second.LIMIT) == (1, 2)",
    "import star": "from raftreg.first import *; assert (LIMIT, other) == (1, 2)",
    "patches reach the new name": """
from unittest import mock
from raftreg import merged
with mock.patch("raftreg.first.LIMIT", 9):
    assert (merged.FIRST_LIMIT, merged.LIMIT) == (9, 2)
assert (merged.FIRST_LIMIT, merged.LIMIT) == (1, 2)
""",
    "a package moves": """
import raftreg.package.inner
from raftreg.old_package import TOP, inner, renamed, unlisted
assert (inner, renamed, unlisted) == (raftreg.new, raftreg.package.inner, raftreg.package.unlisted)
assert raftreg.package.inner.__name__ == "raftreg.package.inner"
""",
    "a package is dissolved": "import raftreg.dissolved.part; assert raftreg.dissolved.part is raftreg.new",
    "a module becomes a package": "from raftreg.grown import run, main; assert run is main.run",
    "a module moves to a package": "from raftreg.to_package import TOP",
    "a package becomes a module": """
from raftreg.shrunk.parse import parse
from raftreg import shrunk
assert shrunk.parse is parse
""",
    "a module keeps its own __getattr__": "from raftreg.lazy import own, Old",
    "what never existed is an error": """
from importlib import import_module
for name in ("never", "old_package.never", "shrunk.never", "package.never"):
    try:
        import_module(f"raftreg.{name}")
    except ModuleNotFoundError:
        continue
    raise AssertionError(name)
for name in ("oldest", "plain", "stayed", "there"):
    assert not hasattr(import_module(f"raftreg.{name}"), "never")
""",
    "current names parse nothing": """
from raftreg import new, stayed
from raftreg.grown import main
from raftreg.shrunk import parse
from raftreg._compat import finder
assert finder._changes.cache_info().misses == 0
""",
}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A directory with a package `raftreg` that has the real hook."""
    package = tmp_path_factory.mktemp("old_paths") / "raftreg"
    source = Path(raftreg.__file__).parent
    shutil.copytree(source / "_compat", package / "_compat")
    shutil.copy(source / "__init__.py", package)
    for name, text in {**FILES, "_compat/names.txt": TABLE}.items():
        (package / name).parent.mkdir(parents=True, exist_ok=True)
        (package / name).write_text(text)
    return package.parent


@pytest.mark.parametrize("case", PROGRAMS)
def test_old_paths_resolve(root, case):
    """Each program runs in a process of its own, without the installed raftreg."""
    command = [sys.executable, "-S", "-c", PROGRAMS[case]]
    done = subprocess.run(command, cwd=root, env={}, capture_output=True, text=True, check=False)
    assert (0, "") == (done.returncode, done.stderr)


def test_client_can_be_imported_from_a_zip_archive(tmp_path):
    """zipapp and Spark's `--py-files` do not unpack the table."""
    archive = shutil.make_archive(tmp_path / "app", "zip", Path(raftreg.__file__).parents[1], "raftreg")
    command = [sys.executable, "-c", "from raftreg.client import Client, plugins; print(plugins.__file__)"]
    done = subprocess.run(
        command, cwd=tmp_path, env={"PYTHONPATH": archive}, capture_output=True, text=True, check=False
    )
    assert "" == done.stderr
    assert done.stdout.startswith(archive)

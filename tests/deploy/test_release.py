"""`.ci/release` builds the files of a release from the last commit, and runs the wheel."""

import hashlib
import re
import shutil
import subprocess
import sys
import zipfile

import pytest

from tests.deploy.api_server import HELM
from tests.docs.pages import free_base
from tests.interop.installed import ROOT, needs

pytestmark = pytest.mark.skipif(not (ROOT / ".git").exists(), reason="a release is built from a git clone")


def run(*words, code=0):
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert code == done.returncode, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    # The ports are used only after the build, so they lie below those that other tests may take meanwhile.
    output = run(ROOT / ".ci" / "release", folder, "--base-port", str(free_base(17100)))
    assert "all checks passed" in output
    return folder, re.search(r"== raftreg (\S+) is in", output)[1]


@pytest.mark.timeout(600)
def test_a_release_has_a_checksum_for_each_of_its_four_files(release):
    folder, version = release
    names = [f"raftreg-{version}{ending}" for ending in ("-py3-none-any.whl", ".tar.gz", ".tgz", "-docs.zip")]
    expected = {f"{hashlib.sha256((folder / name).read_bytes()).hexdigest()}  {name}" for name in names}
    assert expected == set((folder / "SHA256SUMS").read_text().splitlines())


def test_the_wheel_has_every_file_of_the_package(release):
    [wheel] = release[0].glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        packed = {name for name in archive.namelist() if name.startswith("raftreg/")}
    assert set(run("git", "ls-tree", "-r", "--name-only", "HEAD", "raftreg").split()) == packed


def test_an_installation_from_a_clone_shares_no_files_with_other_builds(tmp_path):
    clone = tmp_path / "clone"
    (clone / "raftreg").mkdir(parents=True)
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE", "raftreg/__init__.py"):
        shutil.copy(ROOT / name, clone / name)
    earlier_build = clone / "build" / "lib" / "raftreg"
    earlier_build.mkdir(parents=True)
    (earlier_build / "removed.py").touch()

    target = tmp_path / "target"
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--target", target, clone)

    assert ["__init__.py"] == [path.name for path in (target / "raftreg").glob("*.py")]
    # After a downgrade, the earlier release installs everything in this directory.
    assert ["removed.py"] == [path.name for path in earlier_build.iterdir()]


def test_the_release_has_the_documentation_site(release):
    folder, version = release
    with zipfile.ZipFile(folder / f"raftreg-{version}-docs.zip") as archive:
        assert f"raftreg-{version}-docs/docs/quickstart.html" in archive.namelist()


@needs("helm")
def test_helm_renders_the_packaged_chart(release):
    [chart] = release[0].glob("*.tgz")
    assert "kind: StatefulSet" in run(HELM, "template", "raftreg", chart)


def test_an_earlier_release_is_not_overwritten(tmp_path):
    (tmp_path / "SHA256SUMS").write_text("earlier")
    assert "is not empty" in run(ROOT / ".ci" / "release", tmp_path, code=1)
    assert "earlier" == (tmp_path / "SHA256SUMS").read_text()

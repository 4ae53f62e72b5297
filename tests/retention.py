"""A pytest plugin that keeps the temporary files of a run in which a test failed or was retried."""

import shutil
import tempfile

import pytest

_ROOT = pytest.StashKey[str]()
# The temporary directory of this run, for helpers that have no fixture.
directory = None


def use_own_directory(config):
    """Replace pytest's default directory, which later runs delete. Some tests start such runs themselves."""
    if config.option.basetemp is None:
        config.stash[_ROOT] = tempfile.mkdtemp(prefix="raftreg-tests-")
        config.option.basetemp = config.stash[_ROOT]


@pytest.fixture(scope="session", autouse=True)
def _publish_directory(tmp_path_factory):
    global directory
    directory = tmp_path_factory.getbasetemp()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and hasattr(report.longrepr, "addsection"):
        folder = item.funcargs.get("tmp_path", item.config.option.basetemp)
        report.longrepr.addsection("Logs and data", str(folder))
    return report


def pytest_terminal_summary(terminalreporter, config):
    if terminalreporter.stats.keys() & {"failed", "error", "rerun"}:
        terminalreporter.write_line(f"The logs and data of this run are kept in {config.option.basetemp}")
    elif _ROOT in config.stash:
        shutil.rmtree(config.stash[_ROOT], ignore_errors=True)

"""What all tests share: a clean environment, markers, retries, and `async def` tests."""

import asyncio
import inspect
import os
import signal
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, is_hypothesis_test, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

from tests import retention, retries

# The markers that every test in these directories has. A test marked `quick` is exempt from `slow`.
DIRECTORY_MARKERS = {
    "access": ("safety",),
    "bench": ("slow", "real_time"),
    "bench_command": ("slow", "real_time"),
    "cli": ("slow", "real_time"),
    "client": ("slow", "real_time"),
    "interop": ("slow", "real_time"),
    "conformance": ("slow", "real_time"),
    "crash": ("slow",),
    "deploy": ("slow", "real_time"),
    "e2e": ("slow", "real_time"),
    "matrix": ("slow", "real_time"),
    "sim": ("slow",),
    "ui": ("slow", "real_time"),
}
MARKERS = (
    "slow: runs only with ./tests/run.sh --all",
    "quick: runs by default, although it is a property test or its directory is slow",
    "newest: runs with ./tests/run.sh --newest, although it is slow",
    "real_time: depends on real clocks, sockets or processes, so --retry applies to it",
    "safety: a timeout may mean lost data, two holders or forbidden access, so it is never retried",
)

# Hypothesis deadlines would measure the machine's load, not the code. Every run tries the same examples, and
# --hypothesis-profile=explore tries new ones.
settings.register_profile("explore", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("raftreg", settings.get_profile("explore"), derandomize=True)
settings.load_profile("raftreg")
# Hypothesis also draws the literals of all imported modules, so its examples would depend on the tests that ran before.
providers._get_local_constants = Constants


# A shell that starts the tests in the background lets them, and all that they start, ignore Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)

_set_up_connection = asyncio.SelectorEventLoop._accept_connection2


async def _set_up_or_close_connection(loop, factory, connection, extra, tls, server, *rest, **named):
    """asyncio leaks a socket if its server closes just after accepting it. Real nodes use uvloop instead."""
    if server.is_serving():
        await _set_up_connection(loop, factory, connection, extra, tls, server, *rest, **named)
    else:
        connection.close()


asyncio.SelectorEventLoop._accept_connection2 = _set_up_or_close_connection


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith(("RAFTREG_", "CONSUL_")):
            monkeypatch.delenv(name)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of this test suite."""
    parser.addoption("--rewrite", action="store_true", help="rewrite the golden scripts; read the diff")
    parser.addoption(
        "--retry", action="store_true", help="retry once after a setup failure or missed deadline"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins and markers, before pytest chooses its temporary directory."""
    retention.use_own_directory(config)
    config.pluginmanager.register(retention)
    if config.getoption("--retry"):
        config.pluginmanager.register(retries)
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)


@cache
def _directory_of(path: Path) -> str:
    """The directory below tests/. Links are resolved, because tests/clients is one to tests/interop."""
    return path.resolve().relative_to(Path(__file__).resolve().parent).parts[0]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the implied markers, before `-m` selects by them. Property tests are slow."""
    for item in items:
        implied = set(DIRECTORY_MARKERS.get(_directory_of(item.path), ()))
        if is_hypothesis_test(getattr(item, "function", None)):
            implied.add("slow")
        if item.get_closest_marker("quick"):
            implied.discard("slow")
        for marker in implied:
            item.add_marker(marker)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an `async def` test on a new event loop. `tests.asynchronous` runs one on other runners."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    asyncio.run(test(**{name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}))
    return True

"""The pytest plugin behind `--retry`: a `real_time` test runs once more if all its failures are retryable."""

import asyncio
import concurrent.futures
import gc
import sys
import warnings

import pytest

from tests.failures import is_retryable

_IS_FINAL = pytest.StashKey[bool]()
_failed_attempts = set()  # by node ID, until their garbage is collected


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    for item in items:
        if item.get_closest_marker("real_time"):
            _allow_retry(item)


def _allow_retry(item):
    # pytest-rerunfailures retries if the error of any phase meets the condition, so the condition covers all phases.
    item.stash[_IS_FINAL] = False
    item.add_marker(pytest.mark.flaky(reruns=1, condition=lambda: not item.stash[_IS_FINAL]))


# As the innermost wrapper, this sees each report before pytest-rerunfailures does.
@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed:
        _failed_attempts.add(item.nodeid)
        deadlines = item.get_closest_marker("safety") is None
        may_retry = call.excinfo is not None and is_retryable(call.excinfo.value, deadlines=deadlines)
        if not may_retry or _failed_in_background(report):
            item.stash[_IS_FINAL] = True
    return report


def pytest_runtest_logfinish(nodeid):
    """Close what a failed attempt has left open. Its ResourceWarning would fail the retry, or any later test."""
    if nodeid not in _failed_attempts:
        return
    _failed_attempts.remove(nodeid)
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):
        # pytest keeps the last exception for debuggers, and with it the test's variables.
        for name in ("last_type", "last_value", "last_traceback", "last_exc"):
            vars(sys).pop(name, None)
        gc.collect()


def _failed_in_background(report):
    """Return whether an assertion failed in a task or callback. The test itself then sees only a timeout."""
    if "\nAssertionError" in report.caplog:
        return True
    for candidate in gc.get_objects():
        # `isinstance` would evaluate lazy proxies, such as Django's settings.
        is_future = issubclass(type(candidate), (asyncio.Future, concurrent.futures.Future))
        if is_future and candidate.done() and not candidate.cancelled():
            error = candidate.exception()
            if isinstance(error, AssertionError) and not is_retryable(error):
                report.sections.append(("Failed in the background", repr(error)))
                return True
    return False


@pytest.hookimpl(tryfirst=True)
def pytest_handlecrashitem():
    """Keep pytest-rerunfailures from retrying a test that crashed its worker: the first result ends this hook."""
    return True

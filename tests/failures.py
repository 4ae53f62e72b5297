"""The two kinds of failure that a busy machine can cause. CI retries a test for these, and for nothing else."""

import asyncio
import errno
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from raftreg.errors import StartRefused

_TAKEN_PORT = re.compile(r":\d+ is taken\b|address already in use", re.IGNORECASE)


class SetupFailed(AssertionError):
    """The test did not get what it needs from the machine, such as a free port."""


class DeadlineMissed(AssertionError):
    """Something did not happen in time, and nothing wrong was seen meanwhile."""


# Matched exactly, because a subclass of TimeoutError can be a result of the code under test.
_TIMEOUTS = (DeadlineMissed, TimeoutError, subprocess.TimeoutExpired)


def exit_failure(message: str, last_line: str) -> AssertionError:
    """Return the exception for a process that should be running, given the last line of its log."""
    return SetupFailed(message) if _TAKEN_PORT.search(last_line) else AssertionError(message)


@contextmanager
def safety_check() -> Iterator[None]:
    """Make a timeout in the block final. Use it if the timeout means that something wrong persists."""
    try:
        yield
    except _TIMEOUTS as error:
        raise AssertionError(f"a safety check failed: {error}") from error


def is_retryable(error: BaseException, *, deadlines: bool = True) -> bool:
    """Return whether the error, and all that led to it, are setup failures or (optionally) missed deadlines.

    The earlier errors count because a timeout in a `finally` block replaces a failed assertion.
    """
    earlier = {error.__cause__, error.__context__} - {None}
    if isinstance(error, BaseExceptionGroup):
        earlier.update(error.exceptions)
    elif isinstance(error, StartRefused):
        # Only the OSError behind it can show that a port was taken.
        if not earlier:
            return False
    elif deadlines and type(error) in _TIMEOUTS:
        earlier = {_before_cancellation(one) for one in earlier} - {None}
    elif not _is_setup_failure(error):
        return False
    return all(is_retryable(one, deadlines=deadlines) for one in earlier)


def _is_setup_failure(error: BaseException) -> bool:
    return isinstance(error, SetupFailed) or (isinstance(error, OSError) and error.errno == errno.EADDRINUSE)


def _before_cancellation(error: BaseException | None) -> BaseException | None:
    """Skip the cancellation by which asyncio implements a timeout."""
    while isinstance(error, asyncio.CancelledError):
        error = error.__context__
    return error

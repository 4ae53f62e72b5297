"""The retry and ejection policy that `http()`, the httpx transports and the requests adapter share."""

import logging
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from raftreg.client.records import ServiceInstance
from raftreg.client.services.calls import ChosenInstance

log = logging.getLogger("raftreg.client")

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
# Proxies return these, and so do servers that are overloaded or shutting down.
_RETRIED_STATUSES: Final = frozenset({502, 503, 504})
_ATTEMPTS_MAX: Final = 4
_SEARCH_S: Final = 5.0  # how long a request that was never sent may go on beyond _ATTEMPTS_MAX
_CONNECT_S: Final = 1.0
# This includes the handshake. Those of a burst share one event loop, and would all time out together.
_TLS_CONNECT_S: Final = 5.0


def connect_limit_s(timeout_s: float | None, *, is_tls: bool = False) -> float:
    """Return how long to wait for a connection, so that a dead host leaves time for the other attempts."""
    if timeout_s is None:
        return _TLS_CONNECT_S if is_tls else _CONNECT_S
    return max(_CONNECT_S, timeout_s / _ATTEMPTS_MAX)


class AttemptFailure(Enum):
    """What an exception of an HTTP library means."""

    NOT_SENT = auto()
    # Not sent either. One lost packet exceeds the short connect timeout of `http()`, so the same instance may do.
    SLOW_TO_CONNECT = auto()
    # The instance may have acted on the request.
    SENT = auto()
    # The caller has waited for a response as long as it wanted to.
    TIMED_OUT = auto()
    # The instance is not to blame, as with an invalid header or a full connection pool.
    LOCAL = auto()


class HttpAttempts:
    """The attempts of one HTTP request. It records their outcomes and decides on retries, but does no I/O.

    Each `begin` must be followed by `finish`, `fail`, `retry_after_error`, or a `retry_after_status` that returns True.
    """

    def __init__(self, classify: Callable[[Exception], AttemptFailure], *, is_repeatable: bool) -> None:
        """`is_repeatable` means that the method is safe and the body can be sent again."""
        self.tried: tuple[ServiceInstance, ...] = ()
        self._classify = classify
        self._is_repeatable = is_repeatable
        self._unsent_attempts = 0

    def begin(self, chosen: ChosenInstance) -> ServiceInstance:
        self._calls = chosen.calls
        self._eligible = chosen.eligible
        self._began = self._calls.begin(chosen.instance)
        if not self.tried:
            self._first_began = self._began
            self._calls.retry_budget.deposit()
        self.tried += (chosen.instance,)
        return chosen.instance

    @property
    def has_alternative(self) -> bool:
        """Whether another instance is sure to be tried if this attempt gets no connection."""
        return len(self.tried) < min(_ATTEMPTS_MAX, len(self._eligible))

    def finish(self, status: int) -> None:
        """End the attempt. Any server error is a failure, or an instance that fails fast would attract calls."""
        self._calls.end(self.tried[-1], self._began, succeeded=status < 500)

    def retry_after_status(self, status: int) -> bool:
        """Return whether to discard this response and retry. If so, the attempt has ended."""
        if status not in _RETRIED_STATUSES or not self._may_send_again():
            return False
        log.debug("%s at %s returned %d", self.tried[-1].name, self.tried[-1], status)
        self.finish(status)
        return True

    def fail(self, error: BaseException) -> AttemptFailure | None:
        """End the attempt, and return the kind of failure, or None for a cancellation."""
        instance = self.tried[-1]
        if not isinstance(error, Exception):
            self._calls.cancel(instance, self._began)
            return None
        log.debug("%s at %s failed with %s", instance.name, instance, type(error).__name__)
        failure = self._classify(error)
        self._calls.end(instance, self._began, succeeded=None if failure is AttemptFailure.LOCAL else False)
        return failure

    def retry_after_error(self, error: BaseException) -> bool:
        """End the attempt, and return whether to retry."""
        failure = self.fail(error)
        if failure is None:
            return False
        if failure in (AttemptFailure.NOT_SENT, AttemptFailure.SLOW_TO_CONNECT):
            self._unsent_attempts += 1
            if failure is AttemptFailure.SLOW_TO_CONNECT and len(self.tried) < _ATTEMPTS_MAX:
                return True
            if self._may_connect_elsewhere():
                return True
            # An instance that an earlier attempt has reached may succeed now.
            if self._unsent_attempts < len(self.tried) and self._may_send_again():
                return True
        if failure is AttemptFailure.SENT and self._may_send_again():
            return True
        service = self.tried[-1].name
        error.add_note(f'Instances of "{service}" that were tried: {", ".join(map(str, self.tried))}')
        return False

    def _may_connect_elsewhere(self) -> bool:
        """A request that was never sent has caused no load, so it needs no budget."""
        untried = [one for one in self._eligible if one not in self.tried]
        if len(self.tried) < _ATTEMPTS_MAX:
            return bool(untried)
        # When a large service is down, each request must not wait for every instance.
        has_time = self._calls.clock.now() - self._first_began < _SEARCH_S
        return has_time and not all(map(self._calls.keeps_failing, untried))

    def _may_send_again(self) -> bool:
        """Return whether to repeat a request that an instance may have received. If so, charge the retry budget."""
        if not self._is_repeatable or len(self.tried) >= _ATTEMPTS_MAX:
            return False
        if all(map(self._calls.keeps_failing, self._eligible)):
            return False  # The whole service is failing, and retries would only add to its load.
        return self._calls.retry_budget.withdraw()

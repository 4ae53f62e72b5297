"""The backoff of the sync's retries."""

from typing import Final

_FIRST_S: Final = 0.2
_LONGEST_S: Final = 10.0


class RetryDelay:
    """A delay that doubles with each failure, up to a limit."""

    def __init__(self) -> None:
        self._delay_s = _FIRST_S / 2

    def next_s(self) -> float:
        self._delay_s = min(2 * self._delay_s, _LONGEST_S)
        return self._delay_s

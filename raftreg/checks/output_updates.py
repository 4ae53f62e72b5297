"""Decides when the new output of a check is replicated although its status is unchanged.

Operators need the current reason of a failure. But every write wakes the service's watchers, and many outputs contain
a time or a request ID.
"""

from typing import Final

from raftreg.checks.result import CheckOutcome
from raftreg.formats.url_passwords import hide_password
from raftreg.model import Check

PAUSE_S_MIN: Final = 5.0
PAUSE_S_MAX: Final = 300.0
_NO_DIGITS: Final = str.maketrans("", "", "0123456789abcdefABCDEF")  # IDs are often hexadecimal.


class OutputUpdates:
    """For one check: a new reason is written after a pause, which doubles while the reason keeps changing.

    An output whose numbers change with every probe gets the longest pause.
    """

    __slots__ = ("_pause_s", "_previous_output", "_written_at")

    def __init__(self) -> None:
        self._pause_s = PAUSE_S_MIN
        self._previous_output = ""
        self._written_at: float | None = None

    def take_due(self, check: Check, outcome: CheckOutcome, now: float) -> bool:
        """Count a result, and return whether to write it for the sake of its output."""
        if self._written_at is None or check.status != outcome.status:
            self._written_at = now
            self._pause_s = PAUSE_S_MIN
        if _shows_password(check):
            return True
        if outcome.status == "passing":
            return False
        is_repeated = outcome.output == self._previous_output
        self._previous_output = outcome.output
        if outcome.output == check.output:
            return False
        has_new_words = outcome.output.translate(_NO_DIGITS) != check.output.translate(_NO_DIGITS)
        is_new_reason = is_repeated or has_new_words
        pause_s = self._pause_s if is_new_reason else PAUSE_S_MAX
        if now - self._written_at < pause_s:
            return False
        was_quiet = now - self._written_at > 2 * PAUSE_S_MAX
        self._written_at = now
        if is_new_reason:
            self._pause_s = PAUSE_S_MIN if was_quiet else min(2 * self._pause_s, PAUSE_S_MAX)
        return True


def _shows_password(check: Check) -> bool:
    """Releases up to 0.4.0 stored the whole URL at the start of the output."""
    if "@" not in check.output or check.probe is None:
        return False
    url = str((check.probe.options or {}).get("HTTP", ""))
    return url != hide_password(url) and url in check.output.partition(" Output: ")[0]

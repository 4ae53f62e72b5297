"""Logs each warning about a peer once, not at every attempt."""

import logging

logger = logging.getLogger("raftreg.consensus.network.transport")

SUBJECTS_MAX = 256
TEXTS_MAX = 16


class LogOnce:
    """Warnings that are not repeated until `forget` is called for their subject."""

    def __init__(self) -> None:
        self._logged: dict[str, set[str]] = {}

    def say(self, subject: str, text: str, *, same: str | None = None) -> None:
        """Log a warning once per subject. `same` overrides `text` as the deduplication key."""
        key = same or text
        logged = self._logged.setdefault(subject, set())
        if key in logged:
            return
        if len(logged) >= TEXTS_MAX:
            logged.clear()
        logged.add(key)
        if len(self._logged) > SUBJECTS_MAX:
            del self._logged[next(iter(self._logged))]
        logger.warning("%s", text)

    def forget(self, subject: str) -> None:
        """Allow warnings about the subject again, after it has recovered."""
        self._logged.pop(subject, None)

"""Keeps the other members' quotas in the data directory, so that they apply after a restart while a member is down.

The file is only a cache of what the members report. A node works without it, and older releases ignore it.
"""

import json
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

log = logging.getLogger(__name__)

_NAME: Final = "quotas.json"


class MemberQuotas:
    """The file of one node. Both creating this and `save` block."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / _NAME
        self._has_failed = False
        self.saved: Mapping[str, int | None] = {}  # bytes by name; None for no quota
        try:
            self.saved = msgspec.json.decode(self._path.read_bytes(), type=dict[str, int | None])
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("ignoring %s, so the quotas of stopped members are unknown: %s", self._path, error)

    def save(self, quotas: Mapping[str, int | None]) -> None:
        """Replace the file atomically. After a failure, which is logged once, `saved` is unchanged."""
        new = self._path.with_suffix(".new")
        try:
            with open(
                os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="ascii"
            ) as file:
                file.write(json.dumps(quotas))
                file.flush()
                os.fsync(file.fileno())
            new.replace(self._path)
        except OSError as error:
            if not self._has_failed:
                log.warning("cannot write %s, will retry: %s", self._path, error.strerror)
            self._has_failed = True
        else:
            self.saved = quotas
            self._has_failed = False

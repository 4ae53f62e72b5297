"""The updates that xDS clients of this node have rejected (NACKs)."""

import logging
from collections.abc import Hashable
from typing import Final, NamedTuple

from raftreg.clock import SystemClock
from raftreg.runtime.lru_cache import put_bounded
from raftreg.xds.caches import size_of
from raftreg.xds.envoy import Kind

log = logging.getLogger(__name__)

_ENTRIES_MAX: Final = 100
_CLIENT_MAX: Final = 100  # characters
_MESSAGE_MAX: Final = 500
_NAMES_BYTES_MAX: Final = 100_000  # A rejection with more names is shown for every service.
_RETENTION_S: Final = 3600.0


class Rejection(NamedTuple):
    """A client's latest NACK for a resource type. `names` is its subscription, empty for a wildcard."""

    client: str
    kind: Kind
    message: str
    names: tuple[str, ...]
    at: float


class Rejections:
    """Recent NACKs. Each is listed until its client accepts an update or disconnects, for at most an hour."""

    def __init__(self) -> None:
        self.count = 0
        self._open: dict[tuple[Hashable, Kind], Rejection] = {}
        self._now = SystemClock().now

    def add(self, owner: Hashable, client: str, kind: Kind, message: str, names: tuple[str, ...]) -> None:
        """Record a NACK. `owner` identifies the stream, or the client that polls."""
        self.count += 1
        names = names if size_of(names) <= _NAMES_BYTES_MAX else ()
        found = Rejection(client[:_CLIENT_MAX], kind, message[:_MESSAGE_MAX], names, self._now())
        before = self._open.pop((owner, kind), None)
        if before is None:
            log.warning("xDS client %r rejected the %s: %r", found.client, kind, found.message)
        put_bounded(self._open, (owner, kind), found, _ENTRIES_MAX)

    def clear(self, owner: Hashable, *kinds: Kind) -> None:
        """Forget a client's rejections of these kinds."""
        for kind in kinds:
            self._open.pop((owner, kind), None)

    def current(self) -> list[Rejection]:
        """Return the unresolved NACKs, newest first."""
        oldest = self._now() - _RETENTION_S
        return [one for one in reversed(self._open.values()) if one.at > oldest]

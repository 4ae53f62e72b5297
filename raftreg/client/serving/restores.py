"""Notices that a backup was restored, whose record of an instance may come from an earlier run of its program.

Heartbeats would keep that record passing. Comparing it with the program's own definition would not do: an operator may
have changed its tags, and the workers of a server may register one instance with different metadata.

`raftreg run` shares this module, so it sends no requests itself.
"""

import math
from typing import Final

from raftreg.client.failover import Reply
from raftreg.client.supervision import ClusterTracker
from raftreg.clock import Clock

_CHECK_S: Final = 15.0  # the least time between two checks
# Half of `raftreg.state.restore.RESERVE`, by which a restore raises all indexes.
# Mistaking a busy cluster for a restored one only repeats the registration.
_RESTORE_JUMP: Final = 500_000


class RestoreDetector:
    """Whenever `begin_check` returns True, send `barrier_request()` and pass its reply to `was_restored`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._cluster = ClusterTracker()
        self._index: int | None = None
        self._checked_at = -math.inf

    def begin_check(self) -> bool:
        """Begin a check if one is due. A failed one counts too, to spare a node that sheds reads."""
        now = self._clock.now()
        if now - self._checked_at < _CHECK_S:
            return False
        self._checked_at = now
        return True

    def was_restored(self, reply: Reply) -> bool:
        """Return whether the cluster's data was exchanged since the previous check."""
        has_jumped = self._index is not None and reply.index - self._index > _RESTORE_JUMP
        self._index = reply.index
        return self._cluster.is_replaced(reply) or has_jumped

"""The rule for programs that follow the registry: go on correctly, or keep the last good data and say so.

The command line shares this module, so it imports neither asyncio nor aiohttp.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftreg.client.errors import Unavailable, Unknown
from raftreg.client.failover import RegistryRequest, Reply
from raftreg.clock import Clock
from raftreg.errors import Denied, RaftregError
from raftreg.runtime.redaction import redact

log = logging.getLogger("raftreg.client")

STALE_S: Final = 30.0  # a working watch is confirmed about every 10 s


class ClusterReplaced(RaftregError):
    """The nodes belong to a new cluster, which lacks data that the previous one had."""


@dataclass(frozen=True, slots=True)
class WatchHealth:
    """The state of one watch."""

    subject: str  # such as "lookup of web"
    age: float  # seconds since a node confirmed the data, or else since the watch began
    error: str | None  # None while the watch works

    @property
    def ok(self) -> bool:
        return self.error is None


@dataclass(frozen=True, slots=True)
class Health:
    """The state of all watches of a client. It is true if none has an error."""

    ok: bool
    watches: tuple[WatchHealth, ...]

    def __bool__(self) -> bool:
        return self.ok


def log_recovery(message: str) -> None:
    """Log the end of a problem. Without a handler, Python prints only warnings, and the problem would seem to last."""
    log.log(logging.INFO if log.hasHandlers() else logging.WARNING, "%s", message)


class WatchState:
    """Tracks the age of one watch's data, and logs the beginning and the end of each outage."""

    def __init__(
        self,
        subject: str,
        clock: Clock,
        *,
        stale_s: float | None = None,
        warn: Callable[[str], object] = log.warning,
        inform: Callable[[str], object] = log_recovery,
    ) -> None:
        """`subject` is a singular noun without an article. Data older than `stale_s` is unhealthy even without a
        failure, as when the event loop has stopped.
        """
        self.subject = subject
        self.confirmed_at = clock.now()
        self.failure: Exception | str | None = None  # the latest one, even within its grace period
        self.invalid_data: str | None = None  # why current data is not in use; the owner logs that
        self.has_moved = False  # whether the watch is on a new event loop, and has had no response there
        self.consequence = ""  # a sentence to add to the warning
        self.on_failure: Callable[[], object] = lambda: None
        self.callback_error: Callable[[], str | None] = lambda: None  # why a callback misses changes
        self._clock = clock
        self._stale_s = stale_s
        self._warn = warn
        self._inform = inform
        self._failing_since = 0.0
        self._reported_kinds: set[type] = set()

    @property
    def age(self) -> float:
        """The seconds since a node confirmed the data."""
        return max(0.0, self._clock.now() - self.confirmed_at)

    def confirm(self, age_s: float = 0.0) -> None:
        """Record that the data was current `age_s` seconds ago. This ends an outage."""
        self.confirmed_at = self._clock.now() - age_s
        self.failure = None
        self.has_moved = False
        if self._reported_kinds:
            self._reported_kinds = set()
            self._inform(_printable(f"The {self.subject} has recovered."))

    def fail(self, cause: Exception | str, *, grace_s: float = 0.0) -> None:
        """Record a failure. It is an outage once the failures have lasted for `grace_s`.

        An outage is logged once, and again only for another type of cause, since that has another remedy.
        """
        now = self._clock.now()
        if self.failure is None:
            self._failing_since = now
        self.failure = cause
        kind = Unavailable if isinstance(cause, Unknown) else type(cause)
        if now - self._failing_since >= grace_s and kind not in self._reported_kinds:
            self._reported_kinds.add(kind)
            warning = f"The {self.subject} is not up to date. {describe_failure(cause)} {self.consequence}"
            self._warn(_printable(warning.rstrip()))
        self.on_failure()

    def forget_failure(self) -> None:
        """End an outage without confirming the data, so that the next failure is logged again."""
        self.failure = None
        self._reported_kinds = set()

    def fail_without_warning(self, cause: str) -> None:
        """Record an outage that the caller has logged itself."""
        self.failure = cause
        self._reported_kinds.add(str)

    def health(self) -> WatchHealth:
        """Return the current state. Any thread may call this."""
        failure = self.failure
        age = self.age
        error = self.invalid_data or self.callback_error()
        if failure is not None and self._reported_kinds:
            error = describe_failure(failure)
        elif self._stale_s is not None and age > self._stale_s:
            error = f"No node has confirmed the data for {age:.0f} s."
        return WatchHealth(self.subject, age, error)


def describe_failure(cause: Exception | str) -> str:
    """Return the cause and its remedy. A text, and an error of another type than those below, must name its own."""
    text = redact(str(cause)).rstrip(".")
    if isinstance(cause, Unavailable | Unknown):
        if any("returned 429" in attempt.why for attempt in cause.tries):
            return f"{text}."  # A node is reachable, and its response names the limit and the remedy.
        return f"{text}. Check the addresses and the network, and run `raftreg doctor`."
    if isinstance(cause, Denied):
        return f"{text}. Give the program a valid token with the permission."
    if isinstance(cause, RaftregError | str):
        return f"{text}."
    return f"It raised {type(cause).__name__} ({text}). The debug log has the traceback."


def _printable(text: str) -> str:
    """Escape control characters, which keys and other servers' responses may contain."""
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in text)


def barrier_request() -> RegistryRequest:
    """Return a linearizable read that needs no permission. It succeeds only at a node that is up to date."""
    return RegistryRequest("GET", "/v1/session/info/00000000-0000-0000-0000-000000000000")


class ClusterTracker:
    """Notices when the responses to one query begin to come from another cluster."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self._index = 0

    def is_replaced(self, reply: Reply, *, compare_index: bool = True) -> bool:
        """Record a response, and return whether it is the first one from another cluster.

        A lower index counts too: older nodes send no ID, and disks that were rolled back keep theirs. Restoring a
        snapshot raises all indexes, so it does not count. Pass `compare_index=False` where an index may decrease, as
        in a stale read or a result that ACLs hide.
        """
        replaced = False
        if reply.cluster_id:
            replaced = self.cluster_id not in ("", reply.cluster_id)
            self.cluster_id = reply.cluster_id
        if compare_index:
            replaced = replaced or reply.index < self._index
        if compare_index or replaced:
            self._index = reply.index
        return replaced

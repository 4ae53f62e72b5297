"""Handles log entries and snapshots written by a newer release: the member logs an error and waits for an upgrade.

    * After such an entry it applies nothing more and skips nothing. It still stores and acknowledges entries and votes,
      so that the cluster keeps its quorum. The entries that it holds in memory are bounded.
    * It rejects such a snapshot and keeps its own state.
    * In both cases it stops campaigning and transfers leadership, because a leader must apply what it commits.

A newer release started on the same data directory resumes where this one stopped.
"""

import logging
from collections.abc import Callable

from raftreg.consensus.core.member import Member
from raftreg.errors import NewerFormat

_log = logging.getLogger(__name__)
RETAINED_BYTES = 64 << 20  # of log entries kept in memory that cannot be applied
_REMEDY = "upgrade raftreg on this node; until then it applies nothing more and cannot become the leader"


class NewerFormats:
    """Tracks data that this release cannot read. `stopped` describes the log entry at which applying stopped."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.stopped = ""
        self._snapshot: tuple[int, int] | None = None  # (index, term) of a rejected snapshot
        self._snapshot_text = ""
        self._logged = ""

    @property
    def text(self) -> str:
        """A message that names the unreadable data and the fix, or "" if there is none."""
        newer_entries = self.member.log.newer
        if not self.stopped and not newer_entries and self._snapshot is None:
            return ""
        if self.stopped:
            return self.stopped
        if newer_entries:
            return _entry_text(*newer_entries[0])
        return self._snapshot_text

    def guarded(self, apply: Callable[[], None]) -> None:
        """Apply committed entries up to the first one that was written by a newer release."""
        if self.stopped:
            self._forget_committed()
            return
        try:
            apply()
        except NewerFormat as newer:
            self.stopped = _entry_text(self.member.applied_index + 1, str(newer))
            self.log_once()

    def _forget_committed(self) -> None:
        """Drop committed entries from memory, except the last two. The next release reads them from disk.

        As after a snapshot, two entries are enough for a follower to accept any AppendEntries.
        """
        member = self.member
        log = self.member.log
        if member.leading:
            return
        if len(log) > member.snapshot_entries or log.size_bytes > RETAINED_BYTES:
            log.deleteEntriesTo(member.commit_index - 1 - log.first)

    def check_members(self, index: int) -> None:
        """Raise NewerFormat if the configuration in this entry cannot be read."""
        for newer_index, text in self.member.log.newer:
            if newer_index == index:
                raise NewerFormat(text)

    def refuses(self, index: int, term: int) -> bool:
        """Return whether this snapshot was already rejected as too new."""
        return self._snapshot == (index, term)

    def refused(self, index: int, term: int, error: NewerFormat) -> None:
        """Record that the leader's snapshot was written by a newer release."""
        self._snapshot = index, term
        self._snapshot_text = f"snapshot {index} of the leader: {error}; {_REMEDY}"
        self.log_once()

    def on_snapshot_loaded(self, index: int) -> None:
        """Clear the errors that a newly loaded, readable snapshot supersedes."""
        self.stopped = ""
        if self._snapshot is not None:
            rejected_index, _ = self._snapshot
            if rejected_index <= index:
                self._snapshot = None

    def resign(self) -> None:
        """Step down without changing the term, since the transfer target may be as outdated as this member."""
        self.member.resign()
        self.member.want_tick()

    def log_once(self) -> None:
        """Log the error, once for each unreadable entry or snapshot."""
        text = self.text
        if text and text != self._logged:
            self._logged = text
            _log.error("%s", text)
            self.member.callbacks.on_change()

    # Their released names.
    say = log_once
    went_past = on_snapshot_loaded


def _entry_text(index: int, what: str) -> str:
    return f"entry {index} of the log: {what}; {_REMEDY}"

"""Remembers the commit index on disk, so that a restarted member still knows which entries it must never drop.

At most one record is written per second. It shares the fsync of the next entry, and gets its own only after a second
without entries. So the record lags by up to two seconds, which weakens the checks but never makes them fire.
"""

from raftreg.consensus.core.member import Member


class CommitRecords:
    def __init__(self, member: Member) -> None:
        self._member = member

    def replay(self) -> None:
        """At the start, extend the snapshot's history to the recorded commit index, before any peer connects."""
        log = self._member.log
        history = self._member.history
        first = max(history.last_index + 1, log.recorded_origin)
        for entry in log.entries:
            if first <= entry.index <= log.recorded_commit:
                history.add(*entry)

    def tick(self) -> None:
        """Called every second."""
        member = self._member
        is_idle = member.log.before_add is not None
        if is_idle and self._is_outdated:
            self.write()
            member.want_sync()
        member.log.before_add = self.write
        member.history.prune(member.applied_index)

    def write(self) -> None:
        """Append a record if more entries were committed since the last one."""
        if self._is_outdated:
            log = self._member.log
            history = self._member.history
            log.record_commit(history.last_index, history.origin)
            log.before_add = None

    @property
    def _is_outdated(self) -> bool:
        # `log.committed` comes from the snapshot at the start, which is no evidence (`Member.check_leader_entry`).
        log = self._member.log
        return self._member.history.last_index > max(log.recorded_commit, log.committed)

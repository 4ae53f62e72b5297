"""InstallSnapshot: chunked, resumable, flow-controlled transfer to members that are behind the compacted log.

The leader sends an empty chunk first. The member replies to every chunk with the number of bytes that it has. At most
WINDOW_BYTES are in flight, so that one lagging member does not starve the others. The complete file is verified and
synced in a worker thread before it is installed. A member that already has the entries acknowledges them without a
transfer.

If a member cannot use the file, or the leader cannot read it, the leader verifies its copy and, if that is corrupt,
writes a new snapshot from memory.
"""

import errno
import logging
from collections.abc import Callable, Iterable, Iterator

from raftreg.consensus import messages as m
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member, Message
from raftreg.consensus.core.newer_formats import NewerFormats
from raftreg.consensus.core.progress import STALLED_S, OutgoingSnapshot, Progress
from raftreg.consensus.core.snapshots import RETRY_S, Snapshotter
from raftreg.consensus.storage.checksum import crc32c
from raftreg.consensus.storage.disk import NO_HANDLE_ERRNOS
from raftreg.consensus.storage.snapshot_files import Snapshot
from raftreg.errors import Damaged, NewerFormat, StartRefused
from raftreg.structs import FrozenStruct, MutableStruct

_log = logging.getLogger(__name__)
CHUNK_BYTES = 256 << 10
WINDOW_BYTES = 1 << 20
DECODED_BYTES = 64 << 10  # decoded between two pauses: up to 2,000 small records
SIZE_MAX = 1 << 40


class IncomingSnapshot(MutableStruct):
    """An incoming snapshot. `complete` is set while the worker thread verifies it."""

    handle: int
    index: int
    term: int
    size: int
    have: int = 0  # bytes received so far
    complete: bool = False

    def is_for(self, index: int, term: int, size: int) -> bool:
        return (self.index, self.term, self.size) == (index, term, size)


class ReceivedSnapshot(FrozenStruct, frozen=True):
    """A received, durable snapshot, with its decoded state and its size in bytes."""

    snapshot: Snapshot
    decoded: object
    size: int


Install = Callable[[Snapshot, object, int], None]
"""(snapshot, decoded state, size in bytes): replaces the state and the log."""


class SnapshotTransfer:
    """Sends and receives snapshots for one member."""

    def __init__(
        self,
        member: Member,
        progress: Progress,
        election: Election,
        newer: NewerFormats,
        snapshotter: Snapshotter,
        install: Install,
    ) -> None:
        self.member = member
        self.progress = progress
        self.election = election
        self.newer = newer
        self.snapshotter = snapshotter
        self.store = snapshotter.store
        self.install = install
        self.receiving: IncomingSnapshot | None = None
        self._is_verifying = False
        snapshotter.send_snapshot = self.begin

    # Leader side.
    @property
    def active(self) -> dict[str, OutgoingSnapshot]:
        """The transfers under way, by member."""
        followers = self.progress.followers
        return {peer: one.snapshot for peer, one in followers.items() if one.snapshot is not None}

    def begin(self, peer: str) -> None:
        """Start sending the newest snapshot, unless a transfer is in progress or waiting for a retry."""
        if self.serves(peer):
            return
        follower = self.progress.of(peer)
        follower.window = None  # The follower's position is determined again after the snapshot.
        try:
            handle, index, term, size = self.store.open_newest()
        except (OSError, Damaged) as error:
            self._retry_later(peer, error)
            return
        _log.info("sending snapshot %d (%d KiB) to %s", index, size >> 10, peer)
        sending = follower.snapshot = OutgoingSnapshot(
            handle, index, term, size, progress_at=self.member.now()
        )
        self._send(peer, sending, b"")

    def _retry_later(self, peer: str, error: OSError | Damaged) -> None:
        """Schedule a retry. Until then the member is sent no entries either, since it would reject them."""
        self.forget(peer)
        self.progress.of(peer).snapshot_retry_at = self.member.now() + RETRY_S
        _log.error("cannot send a snapshot to %s, retrying in %.0f s: %s", peer, RETRY_S, error)
        if isinstance(error, Damaged) or error.errno not in NO_HANDLE_ERRNOS:
            self._verify_newest()

    def serves(self, peer: str) -> bool:
        """Return whether a transfer to the member is in progress or scheduled, so that it needs no entries."""
        follower = self.progress.followers.get(peer)
        return follower is not None and not (follower.snapshot is None and follower.snapshot_retry_at is None)

    def _send(self, peer: str, sending: OutgoingSnapshot, data: bytes) -> bool:
        chunk = m.InstallSnapshot(
            term=self.member.term,
            last_index=sending.index,
            last_term=sending.term,
            size=sending.size,
            offset=sending.sent,
            checksum=crc32c(data),
            data=data,
        )
        return self.member.send(peer, chunk.to_wire())

    def _fill_window(self, peer: str, sending: OutgoingSnapshot) -> None:
        """Send chunks until WINDOW_BYTES are in flight, the file ends, or the send buffer is full."""
        while sending.sent < sending.size and sending.sent - sending.acked < WINDOW_BYTES:
            try:
                data = self.store.disk.read(sending.handle, sending.sent, CHUNK_BYTES)
                if not data:
                    raise OSError(
                        errno.EIO, f"snapshot {sending.index} ends at {sending.sent} of {sending.size} bytes"
                    )
            except OSError as error:
                self._retry_later(peer, error)
                return
            if not self._send(peer, sending, data):
                return
            sending.sent += len(data)

    def acked(self, peer: str, following: int) -> None:
        """Finish the member's transfer if its acknowledged entries, those below `following`, cover the snapshot."""
        sending = self.progress.of(peer).snapshot
        if sending is not None and following > sending.index:
            self.progress.snapshot_done_at = self.member.now()
            self.forget(peer)
            self.member.want_broadcast()

    def forget(self, peer: str) -> None:
        """End the transfer to a member."""
        follower = self.progress.of(peer)
        sending = follower.snapshot
        follower.snapshot = None
        follower.snapshot_retry_at = None
        if sending is not None:
            self.store.disk.close(sending.handle)

    def stop_sending(self) -> None:
        """Abort all outgoing transfers after losing leadership."""
        for peer in list(self.progress.followers):
            self.forget(peer)

    def close(self) -> None:
        """Abort all transfers, outgoing and incoming."""
        self.stop_sending()
        self._discard()

    def tick(self) -> None:
        """Rewind stalled transfers to the last acknowledged offset, and retry failed ones."""
        now = self.member.now()
        followers = self.progress.followers
        for peer, follower in followers.items():
            if follower.snapshot_retry_at is not None and now >= follower.snapshot_retry_at:
                self.forget(peer)
                self.member.want_broadcast()
        active = self.active
        for peer, sending in active.items():
            # Release an outdated snapshot file if its receiver is disconnected.
            if not followers[peer].connected and sending.index < self.snapshotter.durable_index:
                self.forget(peer)
            elif now - sending.progress_at > STALLED_S:
                sending.progress_at = now
                sending.sent = sending.acked
                sending.probed = False
                self._send(peer, sending, b"")

    def on_chunk_ack(self, peer: str, message: Message) -> None:
        """Handle a member's report of how many bytes it has."""
        ack = m.ChunkAck.from_wire(message)
        member = self.member
        sending = self.progress.of(peer).snapshot
        if ack.term != member.term or not member.leading:
            return
        if peer in member.members.all:
            member.note_contact(peer)
        if sending is None or (sending.index, sending.term) != (ack.last_index, ack.last_term):
            return
        if ack.received_bytes < sending.acked:
            # The member discarded the file or restarted. Start over, possibly with a newer snapshot.
            self.forget(peer)
            member.want_broadcast()
            self._verify_newest()
            return
        if ack.received_bytes != sending.acked:
            sending.progress_at = member.now()
        sending.acked = ack.received_bytes
        # After an empty chunk, continue where the member is. It may have a part from an earlier attempt.
        if not sending.probed or sending.sent < ack.received_bytes:
            sending.probed = True
            sending.sent = ack.received_bytes
        self._fill_window(peer, sending)

    def _verify_newest(self) -> None:
        """Verify this member's newest snapshot in the worker thread."""
        if not self._is_verifying:
            self._is_verifying = True
            self.member.callbacks.jobs(self.store.check_newest, self._on_newest_verified)

    def _on_newest_verified(self, outcome: object) -> None:
        self._is_verifying = False
        if isinstance(outcome, Damaged):
            what = f"{outcome.path}: {outcome.what} at offset {outcome.offset}"
            _log.error("%s, so a member could not use it: rewriting it from memory", what)
            self.snapshotter.write_now()
        elif isinstance(outcome, (StartRefused, OSError)):
            _log.error("cannot check the newest snapshot, rewriting it from memory: %s", outcome)
            self.snapshotter.write_now()
        elif isinstance(outcome, BaseException):
            raise outcome

    # Follower side.
    def on_install_snapshot(self, peer: str, message: Message) -> None:
        """Store one chunk of the leader's snapshot, and report how much of the file has arrived."""
        chunk = m.InstallSnapshot.from_wire(message)
        member = self.member
        if chunk.term < member.term:
            member.send(peer, m.NewerTerm(member.term).to_wire())
            return
        if chunk.term > member.term:
            member.adopt_term(peer, chunk.term)
        member.check_leader_entry(chunk.last_index, chunk.last_term)
        self.election.heard_leader()
        if not self._needs_snapshot(chunk.last_index, chunk.last_term):
            self._confirm(peer, chunk.last_index)
            return
        if self.newer.refuses(chunk.last_index, chunk.last_term):
            return  # The leader retries periodically, and may later offer a snapshot in a known format.
        receiving = self._incoming_for(chunk.last_index, chunk.last_term, chunk.size)
        if receiving is None:
            return
        is_next_chunk = chunk.offset == receiving.have and not receiving.complete
        if chunk.data and is_next_chunk and crc32c(chunk.data) == chunk.checksum:
            self._store(receiving, chunk.data)
        ack = m.ChunkAck(chunk.term, chunk.last_index, chunk.last_term, received_bytes=receiving.have)
        member.send(peer, ack.to_wire())

    def _confirm(self, leader: str, index: int) -> None:
        """Acknowledge all entries up to the snapshot's index."""
        ack = m.Ack(term=self.member.term, next_index=index + 1, reset=False, success=True, stamp=0)
        self.member.send_when_durable(leader, ack.to_wire())

    def _needs_snapshot(self, index: int, term: int) -> bool:
        """Return whether this member lacks the snapshot's last entry.

        Otherwise it must keep its log, whose later entries it may have acknowledged (paper, section 7).
        """
        return index > self.member.applied_index and self.member.log.term_at(index) != term

    def _incoming_for(self, index: int, term: int, size: int) -> IncomingSnapshot | None:
        """Return the transfer of this snapshot, which replaces any other. Return None if it cannot begin now."""
        current = self.receiving
        if current is not None and current.is_for(index, term, size):
            return current
        if (current is not None and current.complete) or not 0 < size <= SIZE_MAX:
            return None
        self._discard()
        try:
            handle = self.store.open_incoming()
        except OSError as error:
            _log.error("cannot store an incoming snapshot: %s", error)
            return None
        _log.info("receiving snapshot %d (%d KiB)", index, size >> 10)
        self.receiving = IncomingSnapshot(handle, index, term, size)
        return self.receiving

    def _store(self, receiving: IncomingSnapshot, data: bytes) -> None:
        try:
            self.store.disk.write(receiving.handle, receiving.have, data)
        except OSError as error:
            _log.error("cannot store an incoming snapshot: %s", error)
            return
        receiving.have += len(data)
        if receiving.have >= receiving.size:
            receiving.complete = True
            self.member.callbacks.jobs(self._adopt, self._on_adopted)

    def _adopt(self) -> ReceivedSnapshot:
        """Verify, sync and decode the received file. Runs in the worker thread."""
        snapshot = self.store.adopt()
        size = sum(map(len, snapshot.state))
        try:
            decoded = self.snapshotter.machine.decode(self._in_slices(snapshot.take_state()))
        except NewerFormat:
            self.store.drop(snapshot.index)
            raise
        return ReceivedSnapshot(snapshot, decoded, size)

    def _in_slices(self, state: Iterable[bytes]) -> Iterator[bytes]:
        """Yield small slices, pausing after each, so that decoding does not starve the event loop."""
        for chunk in state:
            for begin in range(0, len(chunk), DECODED_BYTES):
                yield chunk[begin : begin + DECODED_BYTES]
                self.member.callbacks.rest()

    def _on_adopted(self, outcome: object) -> None:
        """Install the snapshot that `_adopt` returned, or handle the exception that it raised."""
        member = self.member
        receiving = self.receiving
        self._discard()
        if isinstance(outcome, NewerFormat):
            if receiving is not None:
                self.newer.refused(receiving.index, receiving.term, outcome)
        elif isinstance(outcome, (StartRefused, OSError)):
            _log.error("a received snapshot is unusable, it will be sent again: %s", outcome)
        elif isinstance(outcome, BaseException):
            raise outcome
        elif isinstance(outcome, ReceivedSnapshot):
            snapshot = outcome.snapshot
            # Check again, because entries may have arrived while the worker thread ran.
            if self._needs_snapshot(snapshot.index, snapshot.newest.term):
                self.install(snapshot, outcome.decoded, outcome.size)
                _log.info("installed snapshot %d", snapshot.index)
            if member.leader is not None and not member.leading:
                self._confirm(member.leader, snapshot.index)
        member.want_tick()

    def _discard(self) -> None:
        if self.receiving is not None:
            self.store.disk.close(self.receiving.handle)
            self.receiving = None

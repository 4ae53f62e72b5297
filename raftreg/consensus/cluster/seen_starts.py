"""Records the newest process seen of each member, to detect a member that runs on a stale copy of its data.

Each start that became active has an increasing number and a nonce. A process with a lower number, or the same number
and another nonce, runs on a restored backup or a copy. It may have lost votes and acknowledged writes that the cluster
relies on, so it must not take part under its old identity.

Each member's last address is stored too. All members may have moved since the configuration's address hints were
written, and a node that starts together with them has no newer source.

Another thread writes the file after a new process became active. A crash just before that loses one observation, as if
the two nodes had not met.
"""

import asyncio
import logging
from collections.abc import Iterable
from pathlib import Path

from raftreg.consensus.cluster.address_book import RAFT
from raftreg.consensus.network.handshake import Hello
from raftreg.consensus.storage.atomic_files import OLD_COPY_HINT, read_checked, write_checked
from raftreg.consensus.storage.disk import Disk, SyncFailed
from raftreg.errors import Damaged, StartRefused

logger = logging.getLogger(__name__)

MAGIC = b"RAFTRPRS"
VERSION = 1
REMEDY = (
    "It only detects peers restored from old backups: if none was restored lately, delete it and start again"
)


class SeenStarts:
    """A checksummed file that maps each member ID to its highest start count, that start's nonce, and its address."""

    def __init__(self, path: Path, disk: Disk | None = None) -> None:
        """Reads the file if it exists. Raises Damaged or StartRefused."""
        self._path = path
        self._disk = disk
        self._seen: dict[str, tuple[int, str, str]] = {}
        self._writing: asyncio.Future[None] | None = None
        self._changed = False
        try:
            value = read_checked(path, MAGIC, VERSION, REMEDY, disk=disk)
        except FileNotFoundError:
            return
        if not isinstance(value, dict):
            raise Damaged(str(path), 0, "not a table", REMEDY)
        for member_id, seen in value.items():
            # Earlier releases wrote no address.
            self._seen[str(member_id)] = (int(seen[0]), str(seen[1]), str(seen[2]) if len(seen) > 2 else "")

    @property
    def addresses(self) -> dict[str, str]:
        """The last address, host:port, of each member that gave one."""
        return {member: address for member, (_, _, address) in self._seen.items() if address}

    def judge(self, hello: Hello) -> str | None:
        """Return a rejection if a newer process of this member was seen, else None."""
        starts, nonce, _ = self._seen.get(hello.member_id, (-1, "", ""))
        if hello.starts < starts or (hello.starts == starts and hello.nonce != nonce):
            return (
                f"The data directory of {hello.member_id} is an old copy: it reports start "
                f"{hello.starts}, but start {starts} was seen already. It lacks later writes and votes. "
                f"{OLD_COPY_HINT}"
            )
        return None

    def note(self, hello: Hello) -> None:
        """Record an accepted process that has become active."""
        seen = hello.starts, hello.nonce, hello.advertise.get(RAFT, "")
        if self._seen.get(hello.member_id) != seen:
            self._seen[hello.member_id] = seen
            self._changed = True
            self._write_soon()

    def keep(self, members: Iterable[str]) -> None:
        """Forget all other members, which are neither connected nor in a configuration that may become active.

        If one of them is added again, it starts as a learner without acknowledgements, in a higher term than any that
        it voted in.
        """
        gone = set(self._seen) - set(members)
        for member in gone:
            del self._seen[member]
        if gone:
            self._changed = True
            self._write_soon()

    async def close(self) -> None:
        """Return when the file is up to date."""
        while self._writing is not None:
            await asyncio.wait([self._writing])
            await asyncio.sleep(0)  # The callback may begin the next write.

    def _write_soon(self) -> None:
        if self._writing is not None:
            return
        self._changed = False
        loop = asyncio.get_running_loop()
        rows: dict[str, list[object]] = {member_id: list(seen) for member_id, seen in self._seen.items()}
        self._writing = loop.run_in_executor(None, self._write, rows)
        self._writing.add_done_callback(self._on_written)

    def _write(self, rows: dict[str, list[object]]) -> None:
        try:
            write_checked(self._path, MAGIC, VERSION, rows, disk=self._disk)
        except (StartRefused, SyncFailed) as error:
            logger.warning("cannot record the start counts of peers: %s", error)

    def _on_written(self, _: asyncio.Future[None]) -> None:
        self._writing = None
        if self._changed:
            self._write_soon()

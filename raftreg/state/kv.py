"""The key-value table with the locks on its keys, and key listings. `locks` validates lock requests."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from os.path import commonprefix

from msgspec.structs import replace

from raftreg.model import KVEntry
from raftreg.state.changes import DELETE, SET, TREE, Changes
from raftreg.state.changes import TOPICS_MAX as TOPICS_MAX
from raftreg.state.commands import KVDelete, KVDeleteTree, KVLock, KVSet, KVUnlock
from raftreg.state.ordered_table import ChunkedSequence, OrderedTable, Range, end_of
from raftreg.state.sizes import entry_size
from raftreg.state.tombstones import Tombstones, as_name, as_text


class KVTable:
    """Entries sorted by key, and the tombstones of deleted keys.

    `changed` is the index of the last change to any key. `locks_changed` is at least that of the last lock change.

    `held` has the locked keys by session ID, each with the index and time at which it was locked, if known. They are
    usually inserted in key order, so sorting them is cheap.

    A key's `name` is its text as bytes, by which Consul sorts keys.
    """

    def __init__(self, gone: Tombstones, changed: int = 1, entries: Iterable[KVEntry] = ()) -> None:
        self.changed = changed
        self.locks_changed = changed
        self.tombstones = gone
        self.entries: OrderedTable[KVEntry] = OrderedTable(entry_size)
        self.held: dict[str, dict[bytes, tuple[int, int] | None]] = {}
        self.restore(entries)

    @property
    def gone(self) -> Tombstones:
        """The released name of `tombstones`."""
        return self.tombstones

    @gone.setter
    def gone(self, tombstones: Tombstones) -> None:
        self.tombstones = tombstones

    def restore(self, entries: Iterable[KVEntry]) -> None:
        """Add entries of a snapshot, without touching the restored indexes."""
        for entry in entries:
            name = as_name(entry.key)
            self.entries.put(name, entry)
            if entry.session is not None:
                self.held.setdefault(entry.session, {})[name] = None

    def copy(self, gone: Tombstones) -> "KVTable":
        """Return a copy with the same entries and locks, but without the tombstones."""
        table = KVTable(gone, self.changed)
        table.entries = self.entries.copy()
        table.held = {session_id: names.copy() for session_id, names in self.held.items()}
        return table

    def set(self, changes: Changes, command: KVSet) -> bool:
        """Store a value. Return False if `cas` does not match.

        As in Consul, the holder keeps the lock, but the lock index is reset.
        """
        name = as_name(command.key)
        old = self.entries.get(name)
        if command.cas is not None and command.cas != (0 if old is None else old.modify_index):
            return False
        index = changes.index
        if old is None:
            entry = KVEntry(
                command.key,
                command.value,
                command.flags,
                lock_index=0,
                session=None,
                create_index=index,
                modify_index=index,
            )
            self.tombstones.forget(name)
        elif old.value == command.value and old.flags == command.flags and old.lock_index == 0:
            return True  # Nothing changes, so no blocking query is woken.
        else:
            entry = replace(old, value=command.value, flags=command.flags, lock_index=0, modify_index=index)
        self._change(changes, name, entry)
        return True

    def lock(self, changes: Changes, command: KVLock) -> bool:
        """Store a value and lock the key for an existing session. Return False if another session holds the lock."""
        name = as_name(command.key)
        old = self.entries.get(name)
        if old is not None and old.session is not None:
            if old.session != command.session:
                return False
            if (old.value, old.flags) != (command.value, command.flags):
                self._replace(changes, name, replace(old, value=command.value, flags=command.flags))
            return True
        locked_at = (changes.index, changes.time) if changes.time else None
        self.held.setdefault(command.session, {})[name] = locked_at
        self.locks_changed = changes.index
        if old is None:
            self.tombstones.forget(name)
            old = KVEntry(
                command.key,
                b"",
                flags=0,
                lock_index=0,
                session=None,
                create_index=changes.index,
                modify_index=changes.index,
            )
        count = (old.lock_index + 1) % 2**64  # A backup may contain any 64-bit number.
        entry = replace(old, value=command.value, flags=command.flags, lock_index=count)
        self._replace(changes, name, replace(entry, session=command.session))
        return True

    def unlock(self, changes: Changes, command: KVUnlock) -> bool:
        """Store a value and release the lock. Return False if that session does not hold it."""
        name = as_name(command.key)
        old = self.entries.get(name)
        if old is None or old.session is None or old.session != command.session:
            return False
        self._release_lock(name, old.session)
        self.locks_changed = changes.index
        self._replace(changes, name, replace(old, value=command.value, flags=command.flags, session=None))
        return True

    def end_locks(self, changes: Changes, session_id: str, *others: str, delete: bool) -> list[bytes]:
        """Release or delete all keys that the sessions hold. Return their sorted names."""
        names = sorted(chain.from_iterable([self.held.pop(one, ()) for one in (session_id, *others)]))
        if not names:
            return names
        index = changes.index
        records = changes.records
        first = len(records)
        if delete:
            removed = self.entries.remove_all(names)
            self.tombstones.add_sorted(names, index)
            records += [("key", DELETE, old.key) for old in removed]
            changes.debris.append(removed)
        else:
            self.entries.replace(names, partial(_unlocked_entries, changes))
        if len(names) > TOPICS_MAX:  # One topic for all, because a topic for each would block the event loop.
            changes.touch((TREE, as_text(_common_prefix(names[0], names[-1]))))
        else:
            for _kind, _action, key, *_ in records[first:]:
                changes.touch(("kv", key))
        self.changed = index
        self.locks_changed = index
        return names

    def delete(self, changes: Changes, command: KVDelete) -> bool:
        """Delete a key. Return False if `cas` does not match. An absent key counts as deleted."""
        name = as_name(command.key)
        old = self.entries.get(name)
        if old is None:
            return True
        if command.cas is not None and command.cas != old.modify_index:
            return False
        self._remove(changes, name)
        return True

    def delete_tree(self, changes: Changes, command: KVDeleteTree) -> bool:
        """Delete every key that begins with the prefix."""
        prefix = as_name(command.prefix)
        removed = self.entries.remove_under(prefix)
        if not removed.rows:
            return True
        if self._release_locks(prefix, removed):
            self.locks_changed = changes.index
        if len(removed.rows) <= TOPICS_MAX:
            for entry in removed.rows:
                changes.touch(("kv", entry.key))
        else:
            changes.touch((TREE, command.prefix))
            changes.debris += [*removed.rows.lists, *removed.names.lists]
        changes.records.append(("tree", DELETE, command.prefix, len(removed.rows)))
        self.changed = changes.index
        self.tombstones.add_sorted(removed.names, changes.index)
        return True

    def _remove(self, changes: Changes, name: bytes) -> None:
        entry = self.entries.remove(name)
        if entry.session is not None:
            self._release_lock(name, entry.session)
            self.locks_changed = changes.index
        self.tombstones.add(name, changes.index)
        changes.records.append(("key", DELETE, entry.key))
        changes.touch(("kv", entry.key))
        self.changed = changes.index

    def _replace(self, changes: Changes, name: bytes, entry: KVEntry) -> None:
        self._change(changes, name, replace(entry, modify_index=changes.index))

    def _change(self, changes: Changes, name: bytes, entry: KVEntry) -> None:
        """Store an entry, add its change event, and wake the blocking queries on its key."""
        self.entries.put(name, entry)
        key = entry.key
        value = entry.value
        changes.records.append(("key", SET, key, entry.flags, len(value), entry.session, value))
        changes.topics["kv", key] = None
        self.changed = changes.index

    def _release_lock(self, name: bytes, session_id: str) -> None:
        names = self.held[session_id]
        del names[name]
        if not names:
            del self.held[session_id]

    def _release_locks(self, prefix: bytes, removed: Range[KVEntry]) -> bool:
        """Release the locks on all removed keys, and return whether there were any.

        This scans the locks or the keys, whichever are fewer.
        """
        count = len(removed.rows)
        if len(self.held) < count and sum(map(len, self.held.values())) < count:
            held = [(name, session_id) for session_id, names in self.held.items() for name in names]
            released = [(name, session_id) for name, session_id in held if name.startswith(prefix)]
        else:
            rows = zip(removed.names, removed.rows, strict=True)
            released = [(name, entry.session) for name, entry in rows if entry.session is not None]
        for name, session_id in released:
            self._release_lock(name, session_id)
        return bool(released)

    def get(self, key: str) -> KVEntry | None:
        return self.entries.get(as_name(key))

    def under(self, prefix: str) -> Range[KVEntry]:
        """Return a point-in-time view of the entries under the prefix, in bytewise order."""
        return self.entries.under(as_name(prefix))

    def index_under(self, prefix: str, found: Range[KVEntry]) -> int:
        """Return the index of the last change under the prefix. `found` holds its entries.

        A prefix that never had entries has the index of the whole table. One whose entries were deleted has that of
        `folder_around`, so that its tombstones do not hide the writes beside it.
        """
        if not prefix:
            return self.changed
        newest = max(found.newest, self.tombstones.newest_under(as_name(prefix)))
        if newest and not found.rows:
            folder = self.folder_around(prefix)
            if not folder:
                return self.changed
            newest = self.tombstones.newest_since(as_name(folder), self.under(folder).newest)
        # A deletion whose tombstone was dropped may be as recent as the floor.
        return max(newest, self.tombstones.floor) if newest else self.changed

    def folder_around(self, prefix: str) -> str:
        """Return the folder in which a write counts as beside a prefix without entries. The root is "".

        It is the innermost folder that has entries. If only the root has any, a prefix whose entries were deleted gets
        its top-level folder: as in Consul, writes elsewhere then leave its index unchanged.
        """
        name = as_name(prefix)
        shared = max(
            (_common_prefix(name, other) for other in self.entries.neighbours(name)), key=len, default=b""
        )
        end = shared.rfind(b"/") + 1
        if not end and self.tombstones.newest_under(name):
            end = name.find(b"/") + 1 or len(name)
        return as_text(name[:end])


def _unlocked_entries(changes: Changes, entries: Iterable[KVEntry]) -> list[KVEntry]:
    """Return the entries without their locks, and record each change."""
    index = changes.index
    changes.records += [("key", SET, old.key, old.flags, len(old.value), None, old.value) for old in entries]
    return [
        KVEntry(old.key, old.value, old.flags, old.lock_index, None, old.create_index, index)
        for old in entries
    ]


def _common_prefix(one: bytes, other: bytes) -> bytes:
    return commonprefix((one, other)) or b""  # noqa: RUF071  # These are keys, not paths.


class Keys(Iterable[str]):
    """A lazy key listing: unique sorted names, each cut after the first separator that follows the prefix.

    Keys that are cut to the same name are adjacent, so iteration skips all but the first.
    """

    __slots__ = ("_names", "_separator", "_start")

    def __init__(self, names: ChunkedSequence[bytes], start: int, separator: bytes) -> None:
        """`start` is the length of the common prefix in bytes. With the separator b"", names are not cut."""
        self._names = names
        self._start = start
        self._separator = separator

    def __bool__(self) -> bool:
        return bool(self._names)

    def __iter__(self) -> Iterator[str]:
        if not self._separator:
            return map(as_text, self._names)
        return self._truncated_names()

    def is_folder(self, name: str) -> bool:
        """Return whether a name of this listing was cut, so that it stands for all keys that begin with it."""
        return bool(self._separator) and as_name(name).find(self._separator, self._start) >= 0

    def firsts(self, folder: bytes, bounds: Iterable[bytes]) -> Iterator[str]:
        """Yield for each bound the first key that is not before it, if that key is in the folder."""
        lists = self._names.lists
        if not self._names:
            return
        # Only the first and the last list may be empty.
        begin = 0 if lists[0] else 1
        end = len(lists) if lists[-1] else len(lists) - 1
        for bound in bounds:
            at = bisect_left(lists, bound, begin, end, key=lambda names: names[-1])
            if at >= end:
                continue
            name = lists[at][bisect_left(lists[at], bound)]
            if name.startswith(folder):
                yield as_text(name)

    def _truncated_names(self) -> Iterator[str]:
        """Yield each name, or its folder. After a folder, a binary search skips the rest of its keys."""
        separator = self._separator
        next_name = b""  # the least name that is not cut to the last one
        for names in self._names.lists:
            place = bisect_left(names, next_name)
            while place < len(names):
                name = names[place]
                end = name.find(separator, self._start)
                if end < 0:
                    yield as_text(name)
                    place += 1
                    continue
                cut = name[: end + len(separator)]
                yield as_text(cut)
                after = end_of(cut)
                if after is None:
                    return
                next_name = after
                place = bisect_left(names, next_name, place)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Iterable) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(tuple(self))

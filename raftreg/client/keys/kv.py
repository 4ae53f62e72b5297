"""The key-value API: reads, exactly-once writes, atomic updates, watches, history and rollback."""

import asyncio
import base64
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Any, Final

from raftreg.client.core.blocking_queries import FollowedRows, Row, RowKind, responses, why_empty
from raftreg.client.core.transport import Requests
from raftreg.client.errors import Conflict, StaleRollback
from raftreg.client.failover import RegistryRequest, Reply, error_text
from raftreg.client.keys.authors import author_headers
from raftreg.client.keys.lock_keys import is_only_a_lock
from raftreg.client.keys.transactions import Fence, KeyOperation, KeyTransaction, TxnResult
from raftreg.client.records import Entry, HistoryEntry, RolledBack, plain_text
from raftreg.errors import RaftregError, Refused

log = logging.getLogger("raftreg.client")

_BACKOFF_S: Final = 0.01  # initial backoff after a conflict in `update`
_BACKOFF_MAX_S: Final = 0.5

KEYS: Final = RowKind(
    identify=lambda row: row["Key"],
    name=lambda row: row["Key"],
    permissions=lambda row: {f"key:read:{row['Key']}"},
    refill_s=60.0,  # enough for an import to finish
    remedy="Write the keys again, or restore a backup.",
)


class AsyncKeyValues:
    """The key-value store, available as `AsyncClient.kv`."""

    def __init__(self, requests: Requests, timeout_s: float) -> None:
        self._requests = requests
        self._timeout_s = timeout_s
        self._has_reported_hidden_keys = False

    async def _send(self, request: RegistryRequest) -> Reply:
        request.is_traced = True
        return await self._requests.send(request, self._timeout_s)

    async def get(self, key: str) -> Entry | None:
        """Return the entry, or None if the key does not exist."""
        request = RegistryRequest("GET", f"/v1/kv/{_checked(key)}", accept=(200, 404))
        reply = await self._send(request)
        return entry_of(reply.json()[0]) if reply.status == 200 else None

    async def list(self, prefix: str = "") -> tuple[Entry, ...]:
        """Return the entries under the prefix that the token may read, sorted by key."""
        prefix = _checked(prefix)
        request = RegistryRequest("GET", f"/v1/kv/{prefix}", {"recurse": True}, accept=(200, 404))
        reply = await self._send(request)
        if reply.status == 404 and not self._has_reported_hidden_keys:
            # This is not an error, because the token may be meant to read only a part of the prefix.
            denied = await why_empty(self._requests, reply, f"key:read:{prefix}")
            if denied is not None:
                self._has_reported_hidden_keys = True
                log.warning(
                    "ACLs may hide the keys under %r. To list them, give the token key:read for that prefix.",
                    prefix,
                )
        return tuple(map(entry_of, reply.json())) if reply.status == 200 else ()

    async def put(
        self, key: str, value: bytes | str, *, cas: int | None = None, flags: int = 0, why: str | None = None
    ) -> int:
        """Store a value and return the index of the write.

        That index is the key's new `modify_index`, unless the key already had this value and these flags.

        With `cas`, raises Conflict unless the key still has that `modify_index`; 0 requires that the key does not
        exist. If the key has a rule, `why` is stored in its history, and an invalid value raises Refused.
        """
        body = value.encode() if isinstance(value, str) else value
        if not isinstance(body, bytes | bytearray | memoryview):
            raise TypeError(f"the value of {key} is {type(value).__name__}: write bytes or text")
        _warn_if_false(cas, key)
        parameters = {"cas": cas, "flags": flags or None}
        request = RegistryRequest(
            "PUT", f"/v1/kv/{_checked(key)}", parameters, body, headers=author_headers(None, why)
        )
        reply = await self._send(request)
        if reply.json() is not True:
            raise Conflict(key, cas or 0)
        return reply.index

    async def delete(
        self, key: str, *, cas: int | None = None, recurse: bool = False, why: str | None = None
    ) -> None:
        """Delete a key, or with `recurse` all keys that begin with it.

        With `cas`, raises Conflict if the key has changed, but not if it is already deleted. To detect that too,
        use `Delete` in a transaction.
        """
        _warn_if_false(cas, key)
        parameters = {"cas": cas, "recurse": bool(recurse)}
        request = RegistryRequest(
            "DELETE", f"/v1/kv/{_checked(key)}", parameters, headers=author_headers(None, why)
        )
        reply = await self._send(request)
        if reply.json() is not True:
            raise Conflict(key, cas or 0)

    async def update(
        self, key: str, change: Callable[[bytes | None], bytes], *, why: str | None = None
    ) -> bytes:
        """Atomically replace the value with `change(value)`, and return the new value.

        `change` gets None if the key does not exist. It is called again after a concurrent modification.
        Raises Conflict if other writers keep winning for longer than the client's `timeout`.
        """
        update = KeyUpdate(self, key, why)
        while True:
            value = change(await update.read())
            if await update.write(value):
                return value

    async def txn(
        self, operations: Iterable[KeyOperation], *, lock: Fence | None = None, why: str | None = None
    ) -> TxnResult:
        """Apply `Put`, `Delete`, `Expect` and `Get` operations in order: either all of them, or none.

        Raises Conflict if a `cas` does not match. With `lock`, raises LockLost unless that lock is still held at the
        moment when the registry applies the transaction.
        """
        return await self._commit(KeyTransaction(operations, lock), why)

    async def _commit(self, transaction: KeyTransaction, why: str | None) -> TxnResult:
        # Like Consul, a node applies the writes and then omits the forbidden reads. Denied must come before the writes.
        if reads := transaction.reads_beside_writes():
            await self.txn(reads)
        request = RegistryRequest(
            "PUT", "/v1/txn", body=transaction.body, accept=(200, 409), headers=author_headers(None, why)
        )
        reply = await self._send(request)
        if reply.status == 409:
            if not reply.body.startswith(b"{"):
                raise Refused(reply.status, f"{request.what}: {error_text(reply.body)}")
            raise transaction.error(reply.json()["Errors"])
        entries = map(entry_of, transaction.rows(reply.json()["Results"] or []))
        return TxnResult(reply.index, {entry.key: entry for entry in entries})

    async def history(self, key: str) -> tuple[HistoryEntry, ...]:
        """Return the versions of a key, newest first. A key without a rule has none."""
        request = RegistryRequest("GET", f"/v1/raftreg/kv/history/{_checked(key)}", accept=(200, 404))
        reply = await self._send(request)
        return tuple(_version_of(key, row) for row in reply.json()) if reply.status == 200 else ()

    async def rollback(
        self,
        key: str,
        *,
        to: int | datetime | None = None,
        undo: int | None = None,
        force: bool = False,
        why: str | None = None,
        skip_missing: bool = False,
    ) -> RolledBack:
        """Restore earlier values of a key, or of all keys with a prefix that ends in `/`, as one new change.

        `to` is an index or a time; for a key, it defaults to the previous version. For a prefix, `undo` instead reverts
        only the change at that index. Raises StaleRollback if a key has changed since, and Refused if an old value is
        invalid now or no longer kept. `force` skips validation, and lets `undo` overwrite later changes.
        `skip_missing` leaves out the keys of a prefix whose history is too short. Locked keys are always left out.
        """
        fields = {
            "Prefix" if key.endswith("/") or not key else "Key": key,
            "To": to.astimezone(UTC).isoformat() if isinstance(to, datetime) else to,
            "Undo": undo,
            "Force": force,
            "Why": why,
            "SkipMissing": skip_missing or None,
        }
        body = json.dumps({name: value for name, value in fields.items() if value is not None}).encode()
        request = RegistryRequest("POST", "/v1/raftreg/kv/rollback", body=body, accept=(200, 409))
        reply = await self._send(request)
        if reply.status == 200:
            result = reply.json()
            skipped = tuple(row["Key"] for row in result.get("Skipped", ()))
            return RolledBack(result["Index"], tuple(result["Keys"]), skipped)
        if reply.body.startswith(b"{"):
            raise StaleRollback(key, 0 if force else undo or 0, tuple(reply.json()["Stale"]))
        raise Refused(reply.status, f"{request.what}: {error_text(reply.body)}")

    async def watch(self, prefix: str) -> AsyncIterator[Entry]:
        """Yield all entries under the prefix, then each entry that changes.

        Deletions are reported with `deleted` set. Rapid changes of one key may be coalesced. The iteration ends
        when the client is closed.
        """
        previous: dict[str, Entry] = {}
        async with aclosing(follow_keys(self._requests, prefix)) as results:
            async for entries in results:
                current = {entry.key: entry for entry in entries}
                for key, entry in previous.items():
                    if key not in current:
                        yield Entry(key, b"", entry.modify_index, entry.create_index, deleted=True)
                for key, entry in current.items():
                    if entry != previous.get(key):
                        yield entry
                previous = current


class KeyUpdate:
    """The two steps of `update`. They are separate, so that the caller's own thread can compute the value."""

    def __init__(self, kv: AsyncKeyValues, key: str, why: str | None) -> None:
        self._kv = kv
        self._why = why
        self._clock = kv._requests.clock
        self._entry = Entry(key, b"", 0)
        self._deadline = self._clock.now() + kv._timeout_s
        self._pause_s = _BACKOFF_S

    async def read(self) -> bytes | None:
        """Return the current value. A key that exists only because it is locked has none."""
        entry = await self._kv.get(self._entry.key)
        if entry is None or is_only_a_lock(entry):
            self._entry = Entry(self._entry.key, b"", entry.modify_index if entry else 0)
            return None
        self._entry = entry
        return self._entry.value

    async def write(self, value: bytes) -> bool:
        """Store the value, or return False if the key has changed since `read`. Raises Conflict after the timeout."""
        entry = self._entry
        try:
            await self._kv.put(entry.key, value, cas=entry.modify_index, flags=entry.flags, why=self._why)
        except Conflict:
            if self._clock.now() >= self._deadline:
                raise
            await asyncio.sleep(self._pause_s * self._clock.uniform(0.0, 1.0))
            self._pause_s = min(2 * self._pause_s, _BACKOFF_MAX_S)
            return False
        return True


def follow_keys(requests: Requests, prefix: str) -> AsyncGenerator[tuple[Entry, ...]]:
    """Yield all entries whose key begins with the prefix, and again whenever one changes."""
    prefix = _checked(prefix)
    request = RegistryRequest("GET", f"/v1/kv/{prefix}", {"recurse": True}, accept=(200, 404))
    followed = FollowedRows(requests, request, KEYS, f"key:read:{prefix}")
    state = requests.watches.new_state(f'watch of the keys under "{prefix}"')
    last: list[Row] | None = None

    async def resume() -> AsyncGenerator[tuple[Entry, ...]]:
        nonlocal last
        async for reply in responses(requests, request, state):
            try:
                await followed.update(reply)
            except RaftregError as error:
                state.fail(error)
                continue
            followed.report(state)
            if followed.rows is not last:
                entries = tuple(map(entry_of, followed.rows))
                last = followed.rows
                yield entries

    return requests.watches.iterate(state, resume)


def _checked(key: str | bytes | bytearray | None) -> str:
    """Reject a key whose text in a URL is not what the caller means. That of a number or a UUID is."""
    if key is None or isinstance(key, bytes | bytearray):
        raise TypeError(f"a key must be a string, not {key!r}")
    return plain_text(key)


def _warn_if_false(cas: int | None, key: str) -> None:
    """False equals 0, but released programs may use it for an unconditional write. So it keeps that meaning."""
    if cas is False:
        log.warning(
            "`cas=False` changes the key %r unconditionally. Pass None for that, or 0 if the key must not exist.",
            key,
        )


def entry_of(row: dict[str, Any]) -> Entry:
    """Convert an element of a /v1/kv response."""
    return Entry(
        key=row["Key"],
        value=base64.b64decode(row["Value"] or ""),
        modify_index=row["ModifyIndex"],
        create_index=row["CreateIndex"],
        flags=row["Flags"],
        session=row.get("Session"),
    )


def _version_of(key: str, row: dict[str, Any]) -> HistoryEntry:
    return HistoryEntry(
        key=key,
        value=base64.b64decode(row["Value"] or ""),
        index=row["Index"],
        time=datetime.fromisoformat(row["Time"]) if row["Time"] else None,
        kind=row["Kind"],
        who=row["Who"],
        why=row["Why"],
        accessor_id=row["AccessorID"],
        source=row["From"],
        flags=row["Flags"],
        deleted=row["Deleted"],
    )

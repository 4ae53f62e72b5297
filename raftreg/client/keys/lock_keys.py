"""Consul's conventions for lock keys, which `raftreg lock` and the library share with `consul lock` and Go's `api`."""

import base64
import os
import re
import shlex
import socket
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftreg.client.records import Entry
from raftreg.model.keys import LOCK_FLAG as LOCK_FLAG
from raftreg.model.keys import SEMAPHORE_FLAG as SEMAPHORE_FLAG

RENEWALS_PER_TTL: Final = 4
VALID_TTL_RATIO: Final = 0.9  # of the TTL; the rest allows for clock drift and for the holder to stop
RETRY_S: Final = 0.5  # after a failed renewal or read
WATCH_S: Final = 2.0  # short, so that a hung node is noticed quickly
WATCH_TIMEOUT_S: Final = 3.0
_HOST_NAME: Final = socket.gethostname()  # read once, so that a holder always recognizes its own value


def is_only_a_lock(entry: Entry) -> bool:
    """Return whether a key holds no data: its value is empty, or the host name and process ID that a lock wrote."""
    if entry.flags == 0:  # Early releases set no flag.
        return entry.key.endswith("/.lock") and not entry.value
    return entry.flags == LOCK_FLAG and re.fullmatch(rb"([\w.-]+ \d+)?", entry.value) is not None


def is_mistakable_for_a_lock(entry: Entry) -> bool:
    """Return whether a key that this process holds was given data that the next holder would overwrite.

    That is a value such as `apples 40` with the flags of the lock. The holder clears the flags to protect it.
    """
    return is_only_a_lock(entry) and entry.value not in (b"", _holder_name())


def names_this_process(entry: Entry) -> bool:
    """Return whether a key is only a lock, and this process has written it."""
    return is_only_a_lock(entry) and entry.value == _holder_name()


def _holder_name() -> bytes:
    return f"{_HOST_NAME} {os.getpid()}".encode()


def acquire_operations(key: str, session: str, modify_index: int, data: Entry | None = None) -> list[object]:
    """Return a transaction that locks the key unless it has changed since it was read; index 0 means it was absent.

    A plain `?acquire` would overwrite a semaphore that was created in between. The key keeps the value and flags of
    `data`; without that, its value names this process.
    """
    unchanged = (
        {"Verb": "check-index", "Index": modify_index} if modify_index else {"Verb": "check-not-exists"}
    )
    value = data.value if data else _holder_name()
    flags = data.flags if data else LOCK_FLAG
    lock = {"Verb": "lock", "Session": session, "Flags": flags, "Value": base64.b64encode(value).decode()}
    return [{"KV": {"Key": key, **operation}} for operation in (unchanged, lock)]


def release_operations(entry: Entry) -> list[object]:
    """Return a transaction that unlocks a key unless it has changed since it was read. The key keeps its data.

    A plain `?release` would replace the value and the flags.
    """
    value = entry.value
    flags = entry.flags
    if is_mistakable_for_a_lock(entry):
        flags = 0
    elif is_only_a_lock(entry):
        value = b""
        flags = LOCK_FLAG
    unchanged = {"Verb": "check-index", "Index": entry.modify_index}
    unlock = {
        "Verb": "unlock",
        "Session": entry.session,
        "Flags": flags,
        "Value": base64.b64encode(value).decode(),
    }
    return [{"KV": {"Key": entry.key, **operation}} for operation in (unchanged, unlock)]


def transfer_operations(entry: Entry, session: str) -> list[object]:
    """Return a transaction that passes a lock to another session, unless the key has changed since it was read."""
    flags = 0 if is_mistakable_for_a_lock(entry) else entry.flags
    value = base64.b64encode(entry.value).decode()
    lock = {"Key": entry.key, "Verb": "lock", "Session": session, "Flags": flags, "Value": value}
    return [*release_operations(entry), {"KV": lock}]


def acquire_error(key: str, errors: Sequence[Mapping[str, Any]]) -> str | None:
    """Return the message for errors of `acquire_operations` that waiting cannot fix, or None if there is none."""
    for error in errors:
        what = str(error["What"])
        if what.startswith("invalid value for key"):
            advice = f"Choose another key, or exempt this one with `raftreg kv rule set {shlex.quote(key)}`."
            return f"a rule does not allow a lock here ({what}). {advice}"
        if what.startswith("Permission denied"):
            return f'cannot lock "{key}": {what}'
    return None


def too_large_to_lock(key: str) -> str:
    """Return the error message for a key whose value does not fit into a transaction."""
    return f'The value of "{key}" is too large to keep under a lock. Lock another key.'


def semaphore_conflict(key: str) -> str:
    """Return the error message for a key that belongs to a semaphore."""
    return (
        f'the key "{key}" belongs to a semaphore (consul lock -n) and cannot be used as a lock: '
        "choose another name, or delete the key once the semaphore is unused"
    )

"""The operations of `kv.txn`, and their translation to and from `/v1/txn`."""

import base64
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Protocol

from raftreg.client.errors import Conflict, LockLost
from raftreg.client.records import Entry
from raftreg.errors import Denied, RaftregError, Refused

# The nodes' limits, which are those of Consul.
OPERATIONS_MAX: Final = 128
BODY_MAX: Final = 512 * 1024

_VERBS_WITHOUT_RESULT: Final = ("delete", "check-not-exists")
_WRITE_VERBS: Final = ("set", "cas", "delete")
_CONFLICTS: Final = ("failed to set key", "failed to check index", "failed index check", "key ")


@dataclass(frozen=True, slots=True)
class Put:
    """Store a value. With `cas`, the key must still have that `modify_index`; 0 means that it must not exist."""

    key: str
    value: bytes | str
    _: KW_ONLY
    cas: int | None = None
    flags: int = 0


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a key. `cas` is as for `Put`."""

    key: str
    _: KW_ONLY
    cas: int | None = None


@dataclass(frozen=True, slots=True)
class Expect:
    """Require that a key still has the `modify_index` `cas`, or with 0 that it does not exist."""

    key: str
    cas: int


@dataclass(frozen=True, slots=True)
class Get:
    """Read a key, as the earlier operations of the transaction have left it."""

    key: str


KeyOperation = Put | Delete | Expect | Get


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of `kv.txn`."""

    index: int  # the index of the transaction, or 0 if it only reads
    entries: Mapping[str, Entry]  # the keys of `Put` and `Get` that exist after the transaction


class Fence(Protocol):
    """A lock that must still be held when a transaction is applied."""

    @property
    def key(self) -> str: ...

    @property
    def session(self) -> str: ...


class KeyTransaction:
    """One request to `/v1/txn`."""

    def __init__(self, operations: Iterable[KeyOperation], lock: Fence | None) -> None:
        """Raises TypeError or ValueError for invalid operations, and LockLost if the lock is known to be lost."""
        if not isinstance(operations, Iterable):
            raise TypeError("`operations` must be a list of Put, Delete, Expect and Get")
        self._steps: list[dict[str, Any]] = []
        if lock is not None:
            if not hasattr(lock, "session"):
                raise TypeError("`lock` must be the value of `with registry.lock(key) as lock`")
            self._steps.append({"Verb": "check-session", "Key": lock.key, "Session": lock.session})
        for operation in operations:
            _validate(operation)
            self._steps += _steps_of(operation)
            if len(self._steps) > OPERATIONS_MAX:
                raise ValueError(
                    f"`operations` exceeds the limit of {OPERATIONS_MAX}, in which `lock` counts as one operation "
                    "and a Delete with `cas` as two. Split the transaction."
                )
        self.body = json.dumps([{"KV": step} for step in self._steps], separators=(",", ":")).encode()
        if len(self.body) > BODY_MAX:
            raise ValueError(
                f"`operations` take {len(self.body)} bytes with their values in Base64, and the limit is {BODY_MAX}. "
                "Split the transaction."
            )

    def reads_beside_writes(self) -> list[Get]:
        """Return the reads of keys that are not written, or nothing if the transaction only reads."""
        written = {step["Key"] for step in self._steps if step["Verb"] in _WRITE_VERBS}
        read = [step["Key"] for step in self._steps if step["Verb"] == "get-or-empty"]
        return [Get(key) for key in read if written and key not in written]

    def rows(self, results: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the keys that were read or stored, in the format of `/v1/kv`."""
        rows: dict[str, dict[str, Any]] = {}
        remaining = iter(results)
        for step in self._steps:
            if step["Verb"] in _VERBS_WITHOUT_RESULT:
                rows.pop(step["Key"], None)
                continue
            row = next(remaining, {}).get("KV")
            if row is None or row["Key"] != step["Key"]:
                # With writes, this means that the permission was revoked just after it was checked.
                applied = "the transaction was applied, but " if self.reads_beside_writes() else ""
                raise Denied("", text=f'{applied}the token may not read the key "{step["Key"]}"')
            if "Value" in step:  # The result of a write omits the value.
                rows[step["Key"]] = row | {"Value": step["Value"]}
            elif step["Verb"] == "get-or-empty" and row["ModifyIndex"]:
                rows[step["Key"]] = row
        return list(rows.values())

    def error(self, errors: list[dict[str, Any]]) -> RaftregError:
        """Return the exception for the first operation that failed."""
        step = self._steps[errors[0]["OpIndex"]]
        reason = str(errors[0]["What"])
        if reason.startswith("Permission denied"):
            return Denied("", text=f'the transaction may not use the key "{step["Key"]}": {reason}')
        if step["Verb"] == "check-session":
            return LockLost(step["Key"])
        if reason.startswith(_CONFLICTS):
            return Conflict(step["Key"], step.get("Index", 0))
        return Refused(409, f"the transaction was rejected: {reason}")


def _validate(operation: object) -> None:
    if not isinstance(operation, KeyOperation):
        raise TypeError(
            f"`operations` may contain Put, Delete, Expect and Get, not {type(operation).__name__}"
        )
    key: object = operation.key
    if not isinstance(key, str) or not key:
        raise ValueError(f"`key` must be a string that is not empty, not {key!r}")
    if isinstance(operation, Put) and not isinstance(operation.value, str | bytes | bytearray | memoryview):
        raise TypeError(f"`value` of {key} must be bytes or text, not {type(operation.value).__name__}")
    flags: object = operation.flags if isinstance(operation, Put) else 0
    if not isinstance(flags, int) or not 0 <= flags < 2**64:
        raise ValueError(f"`flags` of {key} must be an unsigned 64-bit integer, not {flags!r}")
    if isinstance(operation, Get) or (operation.cas is None and not isinstance(operation, Expect)):
        return
    if type(operation.cas) is not int or operation.cas < 0:
        raise ValueError(f"`cas` of {key} must be an entry's `modify_index`, or 0")


def _steps_of(operation: KeyOperation) -> Iterator[dict[str, Any]]:
    match operation:
        case Put(key, value, cas=cas, flags=flags):
            content = value.encode() if isinstance(value, str) else value
            condition = {"Verb": "set"} if cas is None else {"Verb": "cas", "Index": cas}
            yield {"Key": key, "Value": base64.b64encode(content).decode(), "Flags": flags, **condition}
        case Delete(key, cas=cas):
            # The verb delete-cas succeeds for a missing key, so two programs could both move the same key.
            if cas is not None:
                yield from _steps_of(Expect(key, cas))
            yield {"Verb": "delete", "Key": key}
        case Expect(key, 0):
            yield {"Verb": "check-not-exists", "Key": key}
        case Expect(key, cas):
            yield {"Verb": "check-index", "Key": key, "Index": cas}
        case Get(key):
            yield {"Verb": "get-or-empty", "Key": key}

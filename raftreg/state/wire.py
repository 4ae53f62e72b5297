"""The bytes of requests in the Raft log, and of their results between nodes.

A request is a version byte and the msgpack array [ID, after, command number, fields], optionally followed by its
precondition as a fifth element. Most functions first try a fast path with msgspec, and then the general codec.

Decoding is strict (see `raftreg.state.codec`). It raises ValueError for malformed bytes, and NewerFormat for a version
or a command number above those that this release knows.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any, Final, Literal

import msgspec

from raftreg.errors import NewerFormat
from raftreg.model import Check, KVEntry, Node, Service, Session
from raftreg.runtime.memory import LARGE_BYTES, pack_chunks
from raftreg.state import codec
from raftreg.state.codec import (
    UNSIGNED,
    Convert,
    Shape,
    many,
    raw,
    risen,
    row_decoder,
    shape_of,
    unsigned,
)
from raftreg.state.commands import (
    COMMAND_NUMBERS,
    COMMAND_TYPES,
    Command,
    Failed,
    KVLock,
    KVSet,
    KVUnlock,
    Ok,
    OperationError,
    Precondition,
    Record,
    Result,
    Transaction,
    TxnOutcome,
    WriteRequest,
)

# The number of a kind of result or record is its position here: append, never reorder.
_RESULTS: tuple[Shape[Any], ...] = (shape_of(Ok), shape_of(Failed))
_RECORDS: tuple[Shape[Any], ...] = tuple(map(shape_of, (KVEntry, Node, Service, Check, Session)))
_RESULT_NUMBER = {shape.kind: number for number, shape in enumerate(_RESULTS)}
_RECORD_NUMBER = {shape.kind: number for number, shape in enumerate(_RECORDS)}

_encode = msgspec.msgpack.Encoder().encode
_VERSION_PREFIX = bytes((codec.VERSION,))
_decode_views = msgspec.msgpack.Decoder(list[int | memoryview]).decode
_SMALL_BYTES = 4096  # bytes
_VALUE_COMMANDS = frozenset(COMMAND_NUMBERS[kind] for kind in (KVSet, KVLock, KVUnlock))
_VALUE_EFFORT = 128  # A longer value takes no more work.
_OPERATION_EFFORT = 128
_TRANSACTION = COMMAND_NUMBERS[Transaction]
# The types after a request's command, by the msgpack header of an array of four or five elements.
_OPTIONAL_FIELDS: dict[int, tuple[type, ...]] = {0x94: (), 0x95: (Precondition,)}
# Sizes of numbers in msgpack, by their first byte; all others have one byte.
_NUMBER_BYTES = {0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}


def encode_request(request: WriteRequest) -> bytes:
    """Encode one request. Raises the same errors as `request_chunks`."""
    return b"".join(request_chunks(request))


def request_chunks(request: WriteRequest) -> list[bytes]:
    """Encode one request. A large one is returned in chunks, because joining them takes as long as encoding it.

    Raises ValueError for a lone surrogate, a number beyond 64 bits, or data that is nested too deeply.
    """
    command = request.command
    number = COMMAND_NUMBERS[type(command)]
    command.check_depth()
    plan = COMMAND_TYPES[number].plan
    more = () if request.precondition is None else (request.precondition,)
    if plan is not None and plan.write is not None:
        try:
            data = _encode((request.id, request.after, number, plan.write(command), *more))
            return [_VERSION_PREFIX + data] if len(data) < LARGE_BYTES else [_VERSION_PREFIX, data]
        except (TypeError, ValueError, OverflowError):
            pass  # `pack` handles text that is not UTF-8, and produces the error message.
    return [codec.pack((request.id, request.after, number, COMMAND_TYPES[number].row(command), *more))]


def _number_at(data: bytes) -> int:
    """Return the offset of the command number in an encoded request.

    The version byte is followed by an array that starts with the ID (its length is the fourth byte) and `after`.
    """
    after = 4 + data[3]
    return after + _NUMBER_BYTES.get(data[after], 1)


def id_of(data: bytes) -> bytes:
    """Return the id of an encoded request, without decoding the rest."""
    return data[4 : 4 + data[3]]


def kind_of(data: bytes) -> type[Command] | None:
    """Return the command class of an encoded request without decoding it, or None if this release does not know it."""
    try:
        return COMMAND_TYPES[data[_number_at(data)]].kind
    except LookupError:
        return None


def effort(data: bytes) -> int:
    """Estimate the work of applying an encoded request, in bytes of ordinary commands.

    This reads only a few bytes. The row of a transaction starts with the number of its operations.
    """
    at = _number_at(data)
    if data[at] in _VALUE_COMMANDS:
        return min(len(data), _VALUE_EFFORT)
    if data[at] != _TRANSACTION:
        return len(data)
    count = data[at + 2] - 0x90 if data[at + 2] < 0xA0 else int.from_bytes(data[at + 3 : at + 5])
    return len(data) + _OPERATION_EFFORT * count


@cache
def _fast_reader(array_header: int, number: int) -> tuple[Convert, Convert]:
    """Return the functions that decode a request's array and build its command. Raises KeyError if there are none."""
    plan = COMMAND_TYPES[number].plan
    if plan is None or plan.read is None:
        raise KeyError(number)
    return row_decoder(bytes, UNSIGNED, int, plan.type, *_OPTIONAL_FIELDS[array_header]), plan.read


def decode_request(data: bytes) -> WriteRequest:
    """Decode what `encode_request` wrote. Raises ValueError for any other bytes."""
    try:
        after_id = 4 + data[3]  # as in `_number_at`: most requests come here
        number = data[after_id + _NUMBER_BYTES.get(data[after_id], 1)]
        decode, read = _fast_reader(data[1], number)
        if data[:1] == _VERSION_PREFIX:
            # Copying a short request is cheaper than creating a view.
            fields = decode(data[1:] if len(data) < _SMALL_BYTES else memoryview(data)[1:])
            return WriteRequest(fields[0], fields[1], read(fields[3]), *fields[4:])
    except (IndexError, KeyError, ValueError, RecursionError):
        pass  # The slow path handles all bytes, and produces the error message.
    row = codec.unpack(data, "request")
    if type(row) is not list or len(row) not in (4, 5):
        raise ValueError("request: not an array of 4 or 5 fields")
    identity = raw(row[0])
    after = unsigned(row[1])
    shape = _command_shape(row[2])
    return WriteRequest(identity, after, shape.record(row[3]), *map(precondition_of, row[4:]))


def encode_batch(requests: Sequence[bytes], time_ms: int | None = None) -> bytes:
    """Pack encoded requests into one Raft log entry. From the level `versions.TIMES` on, the time comes first."""
    batch = requests if time_ms is None else (time_ms, *requests)
    if len(max(requests, key=len, default=b"")) >= LARGE_BYTES:
        return b"".join((_VERSION_PREFIX, *pack_chunks(batch)))
    return codec.pack(batch)


def decode_entry(data: bytes | memoryview) -> tuple[int, list[bytes]]:
    """Return the time of a Raft log entry (0 if it has none) and its requests, still encoded.

    The requests of a large entry are memory views. Raises ValueError for malformed bytes.
    """
    rows = _views(data) if len(data) >= LARGE_BYTES else codec.unpack(data, "batch")
    if type(rows) is not list:
        raise ValueError("batch: not an array")
    time_ms = risen(rows.pop(0)) if len(rows) > 1 and type(rows[0]) is int else 0
    for row in rows:
        if type(row) is not bytes and type(row) is not memoryview:
            raw(row)
    return time_ms, rows


def _views(data: bytes | memoryview) -> object:
    """Unpack a batch without copying its requests: allocating 4 MB can take 4 ms."""
    try:
        if data[:1] == _VERSION_PREFIX:
            return _decode_views(memoryview(data)[1:])
    except msgspec.MsgspecError:
        pass  # The slow path produces the error message.
    return codec.unpack(data, "batch")


def decode_batch(data: bytes) -> list[bytes]:
    """Return the encoded requests of a Raft log entry. Raises the same errors as `decode_entry`."""
    return [bytes(request) for request in decode_entry(data)[1]]


def encode_results(results: Sequence[Result]) -> bytes:
    """Encode the results of a batch, in its order."""
    return codec.pack([result_row(result) for result in results])


def decode_results(data: bytes) -> list[Result]:
    """Decode what `encode_results` wrote. Raises ValueError for any other bytes."""
    rows = codec.unpack(data, "results")
    if type(rows) is not list:
        raise ValueError("results: not an array")
    return [result_from_row(row) for row in rows]


def result_row(result: Result) -> tuple[object, ...]:
    """Return a result as an array: the number of its kind, then its fields."""
    number = _RESULT_NUMBER[type(result)]
    return (number, *_RESULTS[number].row(result))


def result_from_row(row: object) -> Result:
    """Convert an unpacked array to a result, or raise ValueError."""
    if type(row) is not list or not row:
        raise ValueError("result: not an array")
    if len(row) == 3 and row[0] == 0 and type(row[1]) is int and row[1] >= 0 and type(row[2]) is bool:
        return Ok(row[1], row[2])  # the result of most writes
    result: Result = _shape_by_number(_RESULTS, row[0], "result").record(row[1:])
    return result


def _command_shape(number: object) -> Shape[Any]:
    if type(number) is int and number in COMMAND_TYPES:
        return COMMAND_TYPES[number]
    if type(number) is int and number > max(COMMAND_TYPES):
        raise NewerFormat(f"command number {number}; this release knows those up to {max(COMMAND_TYPES)}")
    raise ValueError(f"command number {str(number)[:40]} is not known to this release")


def _shape_by_number(shapes: Sequence[Shape[Any]], number: object, what: str) -> Shape[Any]:
    if type(number) is not int or not 0 <= number < len(shapes):
        raise ValueError(f"{what} number {str(number)[:40]} is not known to this release")
    return shapes[number]


def record_row(record: Record) -> tuple[object, ...]:
    """Return a record as an array: the number of its kind, then its fields."""
    number = _RECORD_NUMBER[type(record)]
    return number, _RECORDS[number].row(record)


def record_from_row(row: object) -> Record:
    """Convert an unpacked array to a record, or raise ValueError."""
    if type(row) is not list or len(row) != 2:
        raise ValueError("record: not an array of 2 fields")
    record: Record = _shape_by_number(_RECORDS, row[0], "record").record(row[1])
    return record


def encode_record(record: Record) -> bytes:
    return codec.pack(record_row(record))


def decode_record(data: bytes) -> Record:
    """Decode what `encode_record` wrote. Raises ValueError for any other bytes."""
    return record_from_row(codec.unpack(data, "record"))


def encode_outcome(outcome: TxnOutcome) -> bytes:
    return codec.pack((tuple(map(record_row, outcome.results)), outcome.errors))


def decode_outcome(data: bytes) -> TxnOutcome:
    """Decode what `encode_outcome` wrote. Raises ValueError for any other bytes."""
    try:
        if data[:1] == _VERSION_PREFIX:
            return TxnOutcome(tuple([KVEntry(*row) for _, row in _decode_entries(data[1:])[0]]))
    except ValueError:
        pass  # The slow path handles other records and errors, and produces the error message.
    row = codec.unpack(data, "outcome")
    if type(row) is not list or len(row) != 2:
        raise ValueError("outcome: not an array of 2 fields")
    return TxnOutcome(_outcome_records(row[0]), _outcome_errors(row[1]))


# An outcome that consists of key-value entries.
_ENTRY_ROW: Final = codec.PLANS[shape_of(KVEntry).record].type
_decode_entries = row_decoder(list[tuple[Literal[0], _ENTRY_ROW]], tuple[()])  # type: ignore[valid-type]
_outcome_records = many(record_from_row)
_outcome_errors = many(shape_of(OperationError).record)


def precondition_of(row: object) -> Precondition:
    """Convert an unpacked array, or raise ValueError."""
    try:
        return msgspec.convert(row, Precondition)
    except msgspec.ValidationError as error:
        raise ValueError(f"precondition: {error}") from None

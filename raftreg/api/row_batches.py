"""Encodes long lists of the catalog in batches, which later results of the query reuse while they are unchanged.

A change usually affects one row of thousands, so its watchers need only one batch to be encoded again.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Final, TypeVar, cast

from raftreg.formats.json_text import json_bytes
from raftreg.http.encoded_rows import EncodedRows
from raftreg.registry.read_cache import Encodings

T = TypeVar("T")

REUSED_ROWS_MIN: Final = 64  # A shorter list takes less than a millisecond to encode.
_BATCH_ROWS_MEAN: Final = 64
_BATCH_ROWS_MAX: Final = 256  # They are encoded in one step, which takes 2 ms.


def reused_batches(
    encodings: Encodings,
    records: Iterable[T],
    key_of: Callable[[T], Hashable],
    to_json: Callable[[Sequence[T]], object],
) -> Iterator[EncodedRows]:
    """Yield the rows of a response that is not pretty-printed.

    `key_of` identifies a record. `to_json` returns the array or object for some records, and must depend only on them.
    """

    def encode(batch: Sequence[T]) -> EncodedRows:
        return EncodedRows(json_bytes(to_json(batch))[1:-1])  # without the brackets

    for batch in _batches(records, key_of):
        yield cast("EncodedRows", encodings.row(key_of(batch[0]), batch, encode))


def _batches(records: Iterable[T], key_of: Callable[[T], Hashable]) -> Iterator[list[T]]:
    """Split the records after certain keys. With a fixed length, one insertion would shift all later batches."""
    batch: list[T] = []
    for record in records:
        batch.append(record)
        if hash(key_of(record)) % _BATCH_ROWS_MEAN == 0 or len(batch) == _BATCH_ROWS_MAX:
            yield batch
            batch = []
    if batch:
        yield batch

"""Small commands that cause much work do not share a log entry, which is applied without a pause."""

import asyncio
from collections.abc import Callable

import pytest

from raftreg.model import Check, Service
from raftreg.registry.writes import READING_EFFORT, ForwardedBatch, ForwardedWrite
from raftreg.runtime.event_loop import Wake
from raftreg.state.commands import Command, KVOperand, Register, Transaction, TxnOperation, WriteRequest
from raftreg.state.wire import encode_request
from tests.api.in_process import Node, run
from tests.asynchronous import async_test


def _tagged(number: int) -> Service:
    return Service("n1", "s", "s", (str(number),))


@pytest.mark.parametrize(
    ("make", "entries"),
    [
        (lambda number: Register("n1", service=_tagged(number)), 10),
        (lambda number: Transaction((TxnOperation("set", service=_tagged(number)),)), 10),
        (lambda number: Register("n1", service=Service("n1", "s", "s", port=number)), 1),
    ],
    ids=["tags", "transaction", "port"],
)
@async_test(run)
async def test_changes_that_rewrite_many_checks_get_their_own_entries(
    node: Node, *, make: Callable[[int], Command], entries: int
) -> None:
    """New tags are copied into every check of the service; a new port is not."""
    checks = tuple(Check("n1", str(number), "", service_id="s") for number in range(300))
    await node.registry.write(Register("n1", service=Service("n1", "s", "s"), checks=checks))
    before = node.consensus.status().last_index
    await asyncio.gather(*(node.registry.write(make(number)) for number in range(10)))
    assert entries == node.consensus.status().last_index - before


def test_forwarded_transaction_that_reads_counts_as_at_its_origin() -> None:
    """The leader merges the batches of several followers, and each such result may take 1 MiB."""

    async def efforts() -> list[int]:
        commands = [Transaction((TxnOperation(verb, KVOperand("a")),)) for verb in ("set", "get-tree")]
        encoded = [encode_request(WriteRequest(b"id", 1, command)) for command in commands]
        return [ForwardedWrite(data, ForwardedBatch(1, Wake()), 0, 0.0, None).effort for data in encoded]

    writing, reading = asyncio.run(efforts())
    assert writing < READING_EFFORT < reading

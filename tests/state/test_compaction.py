"""A compaction removes the values from stored transaction outcomes, in the same way on all replicas."""

from raftreg.state import State
from raftreg.state.commands import KVDelete, KVOperand, KVSet, Transaction, TxnOperation, WriteRequest
from raftreg.state.compaction import COMPACT, Compact


def _apply(state, command):
    return state.apply(WriteRequest(b"%d" % state.index, state.index, command))


def _txn(verb, key):
    return Transaction((TxnOperation("set", KVOperand("other", b"1")), TxnOperation(verb, KVOperand(key))))


def test_outcomes_with_values_are_dropped_in_batches():
    state = State(results_max=700)
    _apply(state, KVSet("small", b"secret"))
    _apply(state, KVSet("large", b"secret" * 200))
    for _ in range(400):
        _apply(state, _txn("get", "small"))
        _apply(state, _txn("get", "large"))
    failed_id, failed = b"%d" % state.index, _apply(state, _txn("get", "missing")).result
    _apply(state, KVDelete("small"))
    _apply(state, KVDelete("large"))
    assert b"secret" in state.dump()
    replica = State(results_max=700)
    replica.load(state.dump())
    for each in (state, replica):
        through, batches = each.index, [_apply(each, Compact(0, each.index))]
        while after := batches[-1].result.value:
            batches.append(_apply(each, Compact(after, through)))
        assert [()] * 5 + [(COMPACT,)] == [batch.topics for batch in batches]
    assert b"secret" not in state.dump()
    assert state.dump() == replica.dump()
    assert failed == state.result_of(failed_id), "a retry must still learn that it was rolled back"

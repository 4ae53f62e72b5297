"""How a replica applies log entries and notifies listeners."""

import pytest

from raftreg.model import Node
from raftreg.registry.replica import Replica
from raftreg.runtime.memory import LARGE_BYTES
from raftreg.state import State
from raftreg.state.commands import KVSet, Register, WriteRequest
from raftreg.state.wire import encode_batch, encode_request

WRITE = encode_batch(
    [encode_request(WriteRequest(b"1", 0, KVSet("key", bytes(LARGE_BYTES))))], 1_700_000_000_000
)


@pytest.mark.parametrize("data", [WRITE, WRITE[:-1], b"\x01\x93\x01" + bytes(LARGE_BYTES)])
def test_predecoded_entry_is_applied_like_any_other(data: bytes) -> None:
    usual = Replica(State())
    results = usual.apply(7, data)
    for index, decoded in ((7, data), (6, WRITE)):
        ahead = Replica(State())
        ahead.prepare(index, memoryview(decoded))
        assert results == ahead.apply(7, memoryview(data))
        assert usual.state.digest() == ahead.state.digest()


def test_listener_without_keys_is_notified_of_non_kv_changes():
    replica, of_all, of_some = Replica(State()), [], []
    replica.on_topics(of_all.append)
    replica.on_topics(of_some.append, keys=False)
    entries = [KVSet("a", b"")], [KVSet("b", b""), Register("n", Node("n", "", "10.0.0.1"))]
    for index, commands in enumerate(entries, 1):
        requests = [WriteRequest(bytes((index, place)), 0, one) for place, one in enumerate(commands)]
        replica.apply(index, encode_batch(list(map(encode_request, requests))))
    assert (2, of_all[1:]) == (len(of_all), of_some)

"""`kv.txn` applies all operations or none."""

from types import SimpleNamespace

import pytest

from raftreg.client import Client, Conflict, Delete, Denied, Expect, Get, LockLost, Put, Refused
from tests.client.test_hidden_data import Secured
from tests.dev_node import DevNode
from tests.e2e.cluster import request

pytestmark = pytest.mark.quick


@pytest.fixture
def registry(node):
    with Client(node.address) as client:
        client.kv.delete("txn/", recurse=True)
        yield client


def test_the_result_has_the_entries_that_were_read_or_stored(registry):
    old = registry.kv.put("txn/old", "1")
    registry.kv.put("txn/read", b"\xff")
    operations = [
        Delete("txn/old", cas=old),
        Put("txn/new", "ä", cas=0, flags=3),
        Get("txn/old"),
        Get("txn/read"),
    ]
    result = registry.kv.txn(operations)
    assert {entry.key: entry for entry in registry.kv.list("txn/")} == result.entries
    assert result.index == result.entries["txn/new"].modify_index
    assert ["txn/read"] == list(registry.kv.txn([Get("txn/read"), Get("txn/old")]).entries)
    assert {} == registry.kv.txn([]).entries


@pytest.mark.parametrize(
    "failing",
    [
        Put("txn/a", "", cas=1),
        Put("txn/a", "", cas=0),
        Expect("txn/a", 0),
        Expect("txn/a", 1),
        Delete("txn/x", cas=1),
    ],
)
def test_a_conflict_names_its_key_and_changes_nothing(registry, failing):
    registry.kv.put("txn/a", "1")
    with pytest.raises(Conflict, match=failing.key):
        registry.kv.txn([Put("txn/b", "2"), failing])
    assert registry.kv.get("txn/b") is None


def test_the_registry_rejects_a_holder_that_has_not_noticed_its_loss(registry):
    with registry.lock("txn/lock") as lock:
        registry.kv.txn([Put("txn/a", "first")], lock=lock)
        unaware = SimpleNamespace(key=lock.key, session=lock.session)
    with registry.lock("txn/lock"), pytest.raises(LockLost):
        registry.kv.txn([Put("txn/a", "late")], lock=unaware)
    assert "first" == registry.kv.get("txn/a").text


def test_a_generator_of_operations_may_use_the_client(registry):
    registry.kv.put("txn/a", "1")
    registry.kv.txn(Put(key, "2", cas=registry.kv.get(key).modify_index) for key in ["txn/a"])
    assert "2" == registry.kv.get("txn/a").text


@pytest.mark.slow
def test_a_denied_read_changes_nothing():
    with DevNode(acl="allow") as node:
        secured = Secured(node)
        secured.allow('key_prefix "txn/" { policy = "write" }')
        with secured.client() as registry:
            with pytest.raises(Denied, match="pool/size"):
                registry.kv.txn([Put("txn/a", "1"), Get("pool/size")])
            assert registry.kv.get("txn/a") is None


def test_rules_apply_and_record_the_reason(registry, node):
    request(node.port, "PUT", "/v1/raftreg/kv/rules/txn-ruled/", b'{"Format": "json"}')
    with pytest.raises(Refused, match="txn-ruled/a"):
        registry.kv.txn([Put("txn-ruled/a", "{")])
    registry.kv.txn([Put("txn-ruled/a", "1")], why="a test")
    assert "a test" == registry.kv.history("txn-ruled/a")[0].why


@pytest.mark.parametrize(
    ("operations", "argument"),
    [
        ([Get("a")] * 129, "operations"),
        ([Put("a", bytes(400_000))], "operations"),
        (Get("a"), "operations"),
        ({"a": "1"}, "operations"),
        ([Put("a", 1)], "value"),
        ([Put("a", "", flags=-1)], "flags"),
        ([Get("")], "key"),
        ([Expect("a", None)], "cas"),
    ],
)
def test_bad_input_names_the_argument(registry, operations, argument):
    with pytest.raises((TypeError, ValueError), match=f"`{argument}`"):
        registry.kv.txn(operations)

"""Applying any command takes time and memory in proportion to the records that it names, changes or returns.

Time is counted in executed lines of Python and memory with tracemalloc, so the results do not depend on the machine.
The state is large enough that one pass over a table that the command does not concern exceeds the bound.
"""

import hashlib
import sys
import tracemalloc
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

import pytest
from msgspec.structs import replace

from raftreg import model as m
from raftreg.errors import Refused
from raftreg.model.acl import MANAGEMENT, AclPolicy, AclRole, AclToken, AuthMethod, BindingRule
from raftreg.state import State, commands, transactions
from raftreg.state import commands as c
from raftreg.state.absence import CHECKS_MAX
from raftreg.state.commands import KVOperand, Transaction, TxnOperation
from raftreg.state.compaction import Compact
from raftreg.state.configuration.history import HistoryEvict, HistoryPurge, HistoryTrim
from raftreg.state.configuration.rollout_targets import TargetFetch
from raftreg.state.configuration.rollouts import (
    FETCHES_MAX,
    KeyChange,
    Rollout,
    RolloutAdvance,
    RolloutEnd,
    RolloutFetch,
    RolloutStart,
)
from raftreg.state.configuration.ruled_writes import KVRollback, RuledWrite
from raftreg.state.configuration.rules import Author, KeyRule, RuleDelete, RuleSet
from raftreg.state.features import acl
from raftreg.state.features.autopilot import AutopilotSet
from raftreg.state.features.config_entries import ConfigDelete, ConfigSet, IntentionDelete, IntentionSet
from raftreg.state.features.coordinates import CoordinatesUpdate
from raftreg.state.features.events import FireEvent
from raftreg.state.features.mesh_ca import CaRoot, MeshCa, MeshCaSet
from raftreg.state.features.prepared_queries import QueryDelete, QueryPut
from raftreg.state.placement import MOVED_MAX
from raftreg.state.queries import TransactionRead
from raftreg.state.scale_down import SilenceAccept
from raftreg.state.snapshot import objects
from raftreg.versions import LEVEL_MAX

BASE_LINES, LINES_PER_RECORD = 300, 300
BASE_BYTES, BYTES_PER_RECORD = 128 << 10, 2 << 10
KEYS, MANY, OPERATIONS = 3000, 500, 128


def _id(number: int) -> str:
    return f"00000000-0000-0000-0000-{number:012d}"


def _apply(state: State, command: c.Command) -> c.Result:
    if hasattr(command, "rules_index"):
        command = replace(command, rules_index=state.kv_rules.changed)
    return state.apply(c.WriteRequest(b"%d" % state.index, state.index, command)).result


def _node(name: str, address: str = "192.0.2.1", node_id: str = "") -> m.Node:
    return m.Node(name, node_id, address)


def _checks(node: str, service_id: str, count: int = MANY) -> tuple[m.Check, ...]:
    return tuple(m.Check(node, f"c{n}", "", "passing", service_id=service_id) for n in range(count))


def _contents() -> Iterable[c.Command]:
    """Node `wide` has many services, `deep` a service with many checks, and `locks` many sessions with locks."""
    yield commands.LevelRaise(LEVEL_MAX)
    yield from (c.KVSet(f"tree/{n}", b"") for n in range(KEYS))
    yield from (c.KVSet(f"large/{n}", bytes(300_000)) for n in range(4))
    yield c.Register("wide", _node("wide", node_id=_id(1)))
    yield c.Register("deep", _node("deep"), m.Service("deep", "s", "s"), _checks("deep", "s"))
    yield c.Register("locks", _node("locks"), checks=_checks("locks", "", 1))
    yield acl.TokenPut(AclToken("root", "root secret", policies=(MANAGEMENT,)), is_new=True)
    yield acl.PolicyPut(AclPolicy("p", "p"), is_new=True)
    yield acl.RolePut(AclRole("r", "r", policies=("p",)), is_new=True)
    yield acl.AuthMethodPut(AuthMethod("jwt", "jwt"))
    yield acl.BindingRulePut(BindingRule("b", "jwt", "role", "r"), is_new=True)
    sources = [{"Name": f"s{n}", "Action": "allow"} for n in range(1000)]
    yield ConfigSet(m.ConfigEntry("service-intentions", "db", {"Sources": sources}))
    for n in range(MANY):
        yield c.Register("wide", service=m.Service("wide", f"s{n}", f"s{n}", address="192.0.2.2"))
        yield c.Register(f"n{n}", _node(f"n{n}"))
        yield CoordinatesUpdate((m.Coordinate(f"n{n}", "", (0.0,), 0.0, 0.0, 0.0),))
        yield c.SessionCreate(m.Session(_id(n), "locks", node_checks=("c0",), lock_delay_ns=1))
        yield c.KVLock(f"lock/{n}", b"", 0, _id(n))
        yield acl.Login(AclToken(f"t{n}", f"secret {n}", policies=("p",), roles=("r",), auth_method="jwt"))
        yield QueryPut(m.PreparedQuery(f"q{n}", f"name{n}", m.ServiceQuery("s")), False)
        yield ConfigSet(m.ConfigEntry("service-defaults", f"s{n}", {}))


@cache
def _dump() -> bytes:
    state = State()
    for command in _contents():
        assert isinstance(_apply(state, command), c.Ok), command
    return b"".join(state.freeze_archive()())


def _large_state() -> State:
    state = State()
    state.load(_dump())
    _apply(state, commands.LevelRaise(LEVEL_MAX))
    return state


@dataclass(frozen=True)
class Bound:
    """A worst case. `records` is how many the command names, changes or returns; `before` prepares the state."""

    command: c.Command
    records: int = 1
    status: int = 200
    before: tuple[c.Command, ...] = ()


def _kv(verb: str, key: str) -> TxnOperation:
    return TxnOperation(verb, KVOperand(key))


def _txn(*steps: TxnOperation) -> Transaction:
    return Transaction(steps)


_FAILS = _kv("get", "missing")
_SMALL_DUMP = b"".join(objects([State().dump()]))
_BEGIN, _CHUNK = commands.RestoreBegin("r", 1), commands.RestoreChunk("r", 0, _SMALL_DUMP)
_NEW_TOKEN = AclToken("new", "new secret", policies=("p",))
_NODE_CHECKS = _checks("wide", "", 100)
_SHARED_ID = c.Register(
    "n1", service=m.Service("n1", "s", "s", address="192.0.2.7"), checks=_checks("n1", "s"), moves=True
)
_RULES = RuleSet(KeyRule("tree/")), RuleSet(KeyRule("tree/1"))
_CHANGES = tuple(KeyChange(f"tree/new/{n}", b"1") for n in range(OPERATIONS))
_ROLLOUT = RolloutStart(Rollout("r", "s1", _CHANGES, percent=50, steps=(50, 100)))
_TREE_DELETIONS = _txn(*[_kv("delete-tree", "tree/")] * OPERATIONS)

BOUNDS: dict[str, Bound] = {
    "set": Bound(c.KVSet("tree/1", b"1")),
    "delete": Bound(c.KVDelete("tree/1")),
    # Whole blocks of keys are removed at once.
    "delete tree": Bound(c.KVDeleteTree("tree/"), KEYS // 10),
    "lock": Bound(c.KVLock("tree/1", b"", 0, _id(1))),
    "unlock": Bound(c.KVUnlock("lock/1", b"", 0, _id(1))),
    "create session": Bound(c.SessionCreate(m.Session(_id(MANY), "locks"))),
    "destroy session": Bound(c.SessionDestroy(_id(1)), 2),
    "keep sessions": Bound(c.SessionsKeep()),
    "expire session": Bound(c.SessionExpire(_id(1), 0), 2),
    "end lock delays": Bound(c.LockDelaysEnd((("lock/1", 1),)), before=(c.Deregister("locks"),)),
    "register on a wide node": Bound(c.Register("wide", service=m.Service("wide", "new", "new"), moves=True)),
    "register a wide node again": Bound(c.Register("wide", _node("wide"))),
    "change a wide node": Bound(c.Register("wide", _node("wide", "192.0.2.9")), MANY // 10),
    "add checks to a wide node": Bound(c.Register("wide", checks=_NODE_CHECKS), 100 + MANY // 10),
    # Each removed service also adds a departure.
    "rename a wide node": Bound(c.Register("other", _node("other", node_id=_id(1))), 2 * MANY),
    "retag a service with many checks": Bound(
        c.Register("deep", service=m.Service("deep", "s", "s", ("t",))), MANY
    ),
    "register many checks again, under a shared ID": Bound(_SHARED_ID, MANY, before=(_SHARED_ID,)),
    "deregister a small node": Bound(c.Deregister("n1")),
    "deregister a wide node": Bound(c.Deregister("wide"), 2 * MANY),
    "deregister a service with many checks": Bound(c.Deregister("deep", "s"), MANY),
    "update one of many checks": Bound(c.CheckUpdate("deep", "c1", "critical", "")),
    "fail the check of many sessions": Bound(c.CheckUpdate("locks", "c0", "critical", ""), 2 * MANY),
    "rehome": Bound(c.Rehome("wide", "n1"), 3 * MOVED_MAX),
    "move": Bound(c.Move("wide", "n1", tuple(f"s{n}" for n in range(MOVED_MAX))), 3 * MOVED_MAX),
    "mark a wide node as absent": Bound(c.AbsenceSet("wide", True), 2 * CHECKS_MAX + MANY // 10),
    "list large values": Bound(_txn(_kv("set", "a"), *[_kv("get-tree", "large/")] * 127), OPERATIONS, 413),
    "get a large value": Bound(_txn(_kv("set", "a"), *[_kv("get", "large/1")] * 127), OPERATIONS, 413),
    # 1 MiB holds 70,000 of these keys, at a few lines each.
    "list many keys": Bound(_txn(_kv("set", "a"), *[_kv("get-tree", "tree/")] * 127), 2000, 413),
    "roll back tree deletions": Bound(_txn(*[_kv("delete-tree", "tree/")] * 127, _FAILS), OPERATIONS),
    "roll back a wide node's deletion": Bound(_txn(TxnOperation("delete", node=_node("wide")), _FAILS), 3),
    "roll back the end of sessions": Bound(_txn(TxnOperation("delete", node=_node("locks")), _FAILS), 3),
    # Each new address also moves the node in the index of hosts.
    "change a wide node repeatedly": Bound(
        _txn(*[TxnOperation("set", node=_node("wide", str(n))) for n in range(OPERATIONS)]), 3 * OPERATIONS
    ),
    "delete many nodes": Bound(
        _txn(*[TxnOperation("delete", node=_node(f"n{n}")) for n in range(OPERATIONS)]), 3 * OPERATIONS
    ),
    "set checks of a wide node": Bound(_txn(*[TxnOperation("set", check=one) for one in _NODE_CHECKS]), 300),
    # Only the keys in the first and the last block are visited.
    "set a rule over many keys": Bound(_RULES[0], KEYS // 200),
    "delete a rule": Bound(RuleDelete("tree/"), 2, before=_RULES),
    "set with a rule": Bound(RuledWrite.of(c.KVSet("tree/1", b"1"), 0, Author()), before=_RULES),
    "delete trees with a rule": Bound(RuledWrite.of(_TREE_DELETIONS, 0, Author()), KEYS, before=_RULES),
    "purge a history": Bound(HistoryPurge("tree/1"), before=_RULES),
    "trim histories": Bound(
        HistoryTrim(tuple(change.key for change in _CHANGES)),
        OPERATIONS,
        before=(*_RULES, KVRollback(_CHANGES)),
    ),
    "evict histories": Bound(
        HistoryEvict(0), KEYS, before=(*_RULES, RuledWrite.of(_TREE_DELETIONS, 0, Author()))
    ),
    "roll back keys": Bound(KVRollback(_CHANGES), OPERATIONS, before=_RULES),
    "start a rollout": Bound(_ROLLOUT, OPERATIONS, before=_RULES),
    "advance a rollout": Bound(RolloutAdvance("r", 0), OPERATIONS, before=(*_RULES, _ROLLOUT)),
    "record fetches": Bound(
        RolloutFetch((TargetFetch("r", "s1", b"\1", "s1", "", 2**40, True),) * FETCHES_MAX),
        FETCHES_MAX,
        before=(*_RULES, _ROLLOUT),
    ),
    # Each key changes two records: its entry and its history.
    "promote a rollout": Bound(RolloutEnd("r", True), 2 * OPERATIONS, before=(*_RULES, _ROLLOUT)),
    "fire event": Bound(FireEvent(m.Event("e", "e", b""))),
    "set config": Bound(ConfigSet(m.ConfigEntry("service-defaults", "s1", {"a": 1}))),
    # These scan the 1,000 sources of the destination, but do not measure them.
    "set intention": Bound(IntentionSet("db", {"Name": "s999", "Action": "deny"}), records=30),
    "delete intention": Bound(IntentionDelete("db", "s999"), records=30),
    "delete config": Bound(ConfigDelete("service-defaults", "s1")),
    "update coordinates": Bound(CoordinatesUpdate((m.Coordinate("n1", "a", (0.0,), 0.0, 0.0, 0.0),))),
    "set autopilot": Bound(AutopilotSet(m.Autopilot())),
    "set mesh CA": Bound(
        MeshCaSet(MeshCa("a.consul", 30, (CaRoot("x" * 800, "x" * 800, 1),) * 16, "k", 1), 0)
    ),
    "raise level": Bound(commands.LevelRaise(LEVEL_MAX)),
    "accept silence": Bound(SilenceAccept((("n1", "c1"),), 2)),
    "compact": Bound(Compact(0, 2**40), 8),
    "begin restore": Bound(_BEGIN, 3),
    "restore chunk": Bound(_CHUNK, before=(_BEGIN,)),
    # A restore has a fixed cost for each table.
    "commit restore": Bound(
        commands.RestoreCommit("r", hashlib.sha256(_SMALL_DUMP).hexdigest()), 4, before=(_BEGIN, _CHUNK)
    ),
    "abandon restore": Bound(commands.RestoreAbandon("r"), before=(_BEGIN, _CHUNK)),
    "put query": Bound(QueryPut(m.PreparedQuery("q", "name", m.ServiceQuery("s")), False)),
    "delete query": Bound(QueryDelete("q1")),
    "put token": Bound(acl.TokenPut(_NEW_TOKEN, is_new=True)),
    "delete token": Bound(acl.TokenDelete("t1")),
    "put a policy of many tokens": Bound(acl.PolicyPut(AclPolicy("p", "renamed"), is_new=False)),
    "delete a policy of many tokens": Bound(acl.PolicyDelete("p")),
    "put a role of many tokens": Bound(acl.RolePut(AclRole("r", "renamed"), is_new=False)),
    "delete a role of many tokens": Bound(acl.RoleDelete("r")),
    # These look for another management token, at a few lines per token.
    "delete the last management token": Bound(acl.TokenDelete("root"), MANY // 20, 409),
    "set ACL mode": Bound(acl.AclModeSet("deny"), MANY // 20),
    "bootstrap": Bound(acl.AclBootstrap(_NEW_TOKEN)),
    "put auth method": Bound(acl.AuthMethodPut(AuthMethod("jwt", "jwt", "renamed"))),
    "delete an auth method of many tokens": Bound(acl.AuthMethodDelete("jwt"), MANY),
    "put binding rule": Bound(acl.BindingRulePut(BindingRule("new", "jwt", "role", "r"), is_new=True)),
    "delete binding rule": Bound(acl.BindingRuleDelete("b")),
    "log in": Bound(acl.Login(replace(_NEW_TOKEN, auth_method="jwt"))),
}


def _measure(state: State, command: c.Command) -> tuple[c.Result, int, int]:
    """Return the result, the executed lines, and the peak of allocated bytes."""
    lines = 0

    def count(*_: object) -> object:
        nonlocal lines
        lines += 1
        return count

    previous = sys.gettrace()
    tracemalloc.start()
    sys.settrace(count)
    try:
        result = _apply(state, command)
    finally:
        sys.settrace(previous)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    return result, lines, peak


def test_every_command_type_has_a_bound() -> None:
    """A new command type needs its worst case in BOUNDS."""
    assert {shape.kind for shape in c.COMMAND_TYPES.values()} == {
        type(bound.command) for bound in BOUNDS.values()
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", BOUNDS)
def test_command_stays_within_its_bound(name: str) -> None:
    """Work and memory do not depend on records that the command leaves alone, or on how often it names one."""
    bound, state = BOUNDS[name], _large_state()
    for command in bound.before:
        assert isinstance(_apply(state, command), c.Ok)
    result, lines, peak = _measure(state, bound.command)
    assert bound.status == (result.status if isinstance(result, c.Failed) else 200), result
    assert lines <= BASE_LINES + LINES_PER_RECORD * bound.records
    assert peak <= BASE_BYTES + BYTES_PER_RECORD * bound.records


def test_read_only_transaction_may_return_everything_but_not_many_times() -> None:
    """It is not bound by the 1 MiB of a write, so large trees can still be read atomically."""
    state = _large_state()
    assert KEYS + MANY + 4 == len(TransactionRead((_kv("get-tree", ""),)).run(state).value.results)
    for step in (_kv("get-tree", "large/"), _kv("get-tree", "tree/"), _kv("get", "large/1")):
        with pytest.raises(Refused, match="Transaction result too large") as refused:
            TransactionRead((step,) * OPERATIONS).run(state)
        assert 413 == refused.value.status


def test_setting_a_service_with_many_checks_repeatedly_is_rejected_before_the_proposal() -> None:
    """Each repetition would rewrite all its checks."""
    catalog = _large_state().catalog
    steps = [TxnOperation("set", service=m.Service("deep", "s", "s", (str(n),))) for n in range(OPERATIONS)]
    transactions.check_work(catalog, _txn(*steps[:2]))
    with pytest.raises(Refused, match="same checks too often"):
        transactions.check_work(catalog, _txn(*steps))

"""Pins the bytes of every command and of full snapshots, because Raft logs and backups contain them.

The layout of a record follows from its annotations, so reordering its fields changes the format and fails here. After
adding a command, append an example to REQUESTS and run `python -m tests.state.test_formats`. Pins must never change.
"""

import json
from io import BytesIO
from pathlib import Path

import msgpack
import pytest
from msgspec.structs import replace

from raftreg import model as m
from raftreg.model.acl import MANAGEMENT, AclIdentity, AclPolicy, AclRole, AclToken, AuthMethod, BindingRule
from raftreg.model.instances import SOURCE
from raftreg.state import State, commands, machine, wire
from raftreg.state import commands as c
from raftreg.state.commands import KVOperand, Precondition, Transaction, TxnOperation
from raftreg.state.compaction import Compact
from raftreg.state.configuration.history import HistoryEvict, HistoryPurge, HistoryTrim
from raftreg.state.configuration.rollout_targets import TargetFetch
from raftreg.state.configuration.rollouts import (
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
from raftreg.state.scale_down import SilenceAccept
from raftreg.state.sections import LAYOUT
from tests.state.restores import restore_commands

PINNED = Path(__file__).with_name("pinned_formats.json")

# Fields of the same type have different values, so that swapping two of them changes the bytes.
NODE = m.Node("n1", "id", "192.0.2.1", {"lan": "l"}, {"rack": "r"}, 1, 2)
SERVICE = m.Service(
    "n1", "web1", "web", ("tag",), "192.0.2.7", -80, {"wan": {"Port": 1}}, {"k": "v"}, m.Weights(-3, -4), True,
    {SOURCE: "192.0.2.7"}, 5, 6,
)  # fmt: skip
PROBE = m.Probe("ttl", 1.5, 2.5, 3.5, 4.5, -5, -6, {"Header": [1, None]})
CHECK = m.Check(
    "n1", "c", "name", "passing", "notes", "output", "web1", "web", ("tag",), "type", {"a": 1.5}, PROBE, 7, 8
)  # fmt: skip
SESSION = m.Session("s1", "n1", "name", "release", "10s", 10.0, -9, (), ("c",), (("c", "space"),), 10, 11)
SERVICE_QUERY = m.ServiceQuery(
    "web", True, ("i",), "near", ("t",), {"n": "1"}, {"s": "2"}, False, -1, ("dc2",)
)
QUERY = m.PreparedQuery(
    "q1", "name", SERVICE_QUERY, "s1", "token", m.Template("type", "re", True), "5s", 12, 13
)
IDENTITY = AclIdentity("service", "web", ("dc1",))
TOKEN = AclToken("t1", "secret", "description", ("p1",), ("r1",), (IDENTITY,), True, 14, 15, 16, 17)
OPERATIONS = (
    TxnOperation("set", KVOperand("txn", b"value", 1, 2, "session")),
    TxnOperation("get", node=NODE),
    TxnOperation("get", service=SERVICE),
    TxnOperation("get", check=CHECK),
)
# Every command, in an order that leaves rows in every section of a snapshot.
HISTORY = {
    "level": commands.LevelRaise(6),
    "set": c.KVSet("a", b"value", 1, 0),
    "set, not UTF-8": c.KVSet("b/\udcff", b"value"),
    "delete": c.KVDelete("a", 99),
    "delete tree": c.KVDeleteTree("b/"),
    "register": c.Register("n1", NODE, SERVICE, (CHECK,), True, False, ("c",)),
    "register, later field": c.Register(
        "n2", replace(NODE, id="id2", extra={"PeerName": "p"}), replace(SERVICE, id="db1", name="db")
    ),
    "deregister": c.Deregister("n2", "service", "check", "cause", 99),
    "deregister node": c.Deregister("n2"),
    "update check": c.CheckUpdate("n1", "c", "warning", "output", 7),
    "rehome": c.Rehome("from", "to"),
    "event": FireEvent(m.Event("id", "name", b"payload", "node", "service", "tag", 1)),
    "config": ConfigSet(m.ConfigEntry("kind", "name", {"a": [True]}, 1, 2), 0),
    "delete config": ConfigDelete("kind", "other"),
    "delete config, later field": ConfigDelete("kind", "other", 3),
    "coordinates": CoordinatesUpdate((m.Coordinate("n1", "segment", (0.5, 1.5), 2.5, 3.5, 4.5),)),
    "autopilot": AutopilotSet(m.Autopilot(True, -1, 2, 3, -4, "zone", False, "version", 5, 6), 1),
    "session": c.SessionCreate(SESSION),
    "session with a lock delay": c.SessionCreate(
        replace(SESSION, id="s2", behavior="delete", lock_delay_ns=9)
    ),
    "lock": c.KVLock("held", b"value", 1, "s1"),
    "lock to delay": c.KVLock("delayed", b"value", 1, "s2"),
    "unlock": c.KVUnlock("free", b"value", 2, "s1"),
    "destroy session": c.SessionDestroy("s2"),
    "keep sessions": c.SessionsKeep(),
    "expire session": c.SessionExpire("s1", 3),
    "end lock delays": c.LockDelaysEnd((("delayed", 4),)),
    "query": QueryPut(QUERY, False),
    "query, later field": QueryPut(replace(QUERY, service=replace(SERVICE_QUERY, extra={"a": 1})), True),
    "delete query": QueryDelete("q2"),
    "transaction": Transaction(OPERATIONS),
    "policy": acl.PolicyPut(AclPolicy("p1", "name", "description", "rules", ("dc1",), 1, 2), True),
    "delete policy": acl.PolicyDelete("p2"),
    "role": acl.RolePut(AclRole("r1", "name", "description", ("p1",), (IDENTITY,), 1, 2), True),
    "delete role": acl.RoleDelete("r2"),
    "token": acl.TokenPut(TOKEN, True, False),
    "delete token": acl.TokenDelete("t2", True),
    "bootstrap": acl.AclBootstrap(AclToken("root", "root secret", policies=(MANAGEMENT,)), 1, "allow"),
    "mode": acl.AclModeSet("deny", True),
    "auth method": acl.AuthMethodPut(
        AuthMethod("method", "jwt", "display", "description", 1, "local", "format", {"a": "b"}, 2, 3)
    ),
    "delete auth method": acl.AuthMethodDelete("other"),
    "binding rule": acl.BindingRulePut(
        BindingRule("b1", "method", "role", "name", "variable", "selector", "description", 1, 2), True
    ),
    "delete binding rule": acl.BindingRuleDelete("b2"),
    "login": acl.Login(replace(TOKEN, accessor="t3", secret="secret3", auth_method="method")),
    "commit restore": commands.RestoreCommit("old", "digest"),
    "commit restore, later field": commands.RestoreCommit("old", "digest", "root"),
    "abandon restore": commands.RestoreAbandon("old"),
    "begin restore": commands.RestoreBegin("new", 5),
    "restore chunk": commands.RestoreChunk("new", 0, msgpack.packb([1] * 9)),
}
REQUESTS = {name: c.WriteRequest(b"%d" % at, 1, HISTORY[name]) for at, name in enumerate(HISTORY)}
REQUESTS["precondition"] = c.WriteRequest(
    b"p", 1, c.KVDelete("a"), Precondition("t1", 2, (("service", "n1", "web1", "web>"),))
)

# These come last, so that the snapshots of earlier levels stay pinned as they were.
AUTHOR = Author("who", "why", "address", "accessor")
CHANGE = KeyChange("r/a", b"value", 1, 0)
LEVEL_7 = {
    "level 7": c.LevelRaise(7),
    "rule": RuleSet(KeyRule("r/", 2, "json", "{}", 1, 3)),
    "delete rule": RuleDelete("other/"),
    "rollback": KVRollback((CHANGE, KeyChange("r/b", b"")), True, 52, AUTHOR),
    **{
        f"with a rule: {name}": RuledWrite.of(command, 52, AUTHOR)
        for name, command in {
            "set": c.KVSet("r/a", b"other"),
            "delete": c.KVDelete("r/b"),
            **{name: HISTORY[name] for name in ("delete tree", "lock", "unlock", "transaction")},
        }.items()
    },
    "purge": HistoryPurge("r/b"),
    "start rollout": RolloutStart(
        Rollout("id", "web", (CHANGE,), ("web1",), 1, (2, 3), 4.5, 5.5, "running", "reason", AUTHOR, 6, 7),
        52,
        AUTHOR,
    ),
    "advance rollout": RolloutAdvance("id", 1),
    "end rollout": RolloutEnd("id", True, "reason", 1, 2, AUTHOR),
}
UP_TO_LEVEL_6 = tuple(REQUESTS)
REQUESTS |= {name: c.WriteRequest(b"7.%d" % at, 1, LEVEL_7[name]) for at, name in enumerate(LEVEL_7)}
UP_TO_LEVEL_7 = tuple(REQUESTS)
LEVEL_8 = {
    "absence": c.AbsenceSet("n1", True),
    "move": c.Move("from", "to", ("web1",), ("s1",), True),
}
REQUESTS |= {name: c.WriteRequest(b"8.%d" % at, 1, LEVEL_8[name]) for at, name in enumerate(LEVEL_8)}
REQUESTS["compact"] = c.WriteRequest(b"8.c", 1, Compact(2, 3))
REQUESTS["accept silence"] = c.WriteRequest(b"8.s", 1, SilenceAccept((("n1", "c"),), 2))
REQUESTS["fetch rollout"] = c.WriteRequest(
    b"9.f", 1, RolloutFetch((TargetFetch("id", "web1", b"\1", "web1~h", "192.0.2.7", 900, True),))
)
REQUESTS["overrule rollouts"] = c.WriteRequest(b"9.o", 1, KVRollback((CHANGE,), True, 2, AUTHOR, ("r/c",)))
REQUESTS["trim histories"] = c.WriteRequest(b"9.t", 1, HistoryTrim(("r/a",)))
REQUESTS["rollback of a deletion"] = c.WriteRequest(b"9.d", 1, KVRollback((KeyChange("r/d", b""),), True, 52))
REQUESTS["second deletion"] = c.WriteRequest(b"9.g", 1, RuledWrite.of(c.KVDelete("r/d"), 52, AUTHOR))
REQUESTS["evict histories"] = c.WriteRequest(b"9.e", 1, HistoryEvict(1000))
REQUESTS["intention"] = c.WriteRequest(b"10.i", 1, IntentionSet("db", {"Name": "web", "Action": "deny"}))
REQUESTS["delete intention"] = c.WriteRequest(b"10.d", 1, IntentionDelete("db", "api", "id"))
REQUESTS["mesh CA"] = c.WriteRequest(
    b"10.c", 1, MeshCaSet(MeshCa("a.consul", 30, (CaRoot("root", "cross", 1, 2),), "key", 3, 4, 5, "30s"), 0)
)


def _state(*names, time_ms=None):
    state = State()
    for at, name in enumerate(names):
        state.apply_entry(
            wire.encode_batch([wire.encode_request(REQUESTS[name])], time_ms and time_ms + 60 * at)
        )
    return state


def _restored(dump):
    state = _state("level", "event", time_ms=5000)
    for at, command in enumerate(restore_commands(dump, chunk_size=len(dump))):
        assert isinstance(state.apply(c.WriteRequest(b"r%d" % at, 1, command)).result, c.Ok)
    return state


def _snapshots():
    full = _state(*UP_TO_LEVEL_6, time_ms=1000)
    backup = b"".join(full.freeze_archive()())
    return {
        "empty": State().dump(),
        "with a level": _state("level").dump(),
        "with a policy": _state("policy").dump(),
        "with an auth method": _state("auth method").dump(),
        "with a time": _state("set", time_ms=1000).dump(),
        "full": full.dump(),
        "backup": backup,
        "restored from the backup": _restored(backup).dump(),
        "restored from the full snapshot": _restored(full.dump()).dump(),
        "restored from an empty snapshot": _restored(State().dump()).dump(),
        "level 7": _state(*UP_TO_LEVEL_7, time_ms=1000).dump(),
    }


def _pinned(kind):
    return {name: bytes.fromhex(text) for name, text in json.loads(PINNED.read_text("utf-8"))[kind].items()}


def test_every_command_type_is_pinned():
    """A new command needs an example in REQUESTS."""
    assert {shape.kind for shape in c.COMMAND_TYPES.values()} == {
        type(one.command) for one in REQUESTS.values()
    }


@pytest.mark.parametrize("name", REQUESTS)
def test_request_has_its_pinned_bytes(name):
    data = _pinned("requests")[name]
    assert data == wire.encode_request(REQUESTS[name])
    assert REQUESTS[name] == wire.decode_request(data)


def test_snapshots_have_their_pinned_bytes():
    """This includes the shorter headers that older releases can read, and what a restore makes of a backup."""
    assert _pinned("snapshots") == _snapshots()


def test_pinned_snapshots_load_without_loss():
    """Each is written back unchanged."""
    for data in _pinned("snapshots").values():
        state = State()
        state.load(data)
        assert data == state.dump()


def _records(dump, section):
    """Return the records of a section, without the index that a restore raises."""
    _, *chunks, _ = msgpack.Unpacker(BytesIO(dump[1:]), unicode_errors="surrogateescape")
    rows = [row for number, rows in chunks if number == section.number for row in rows]
    if section.number in (5, 7, 16):
        return [row[:-1] for row in rows]
    return [
        replace(one, modify_index=0) if "modify_index" in getattr(one, "__struct_fields__", ()) else one
        for one in section.parse(rows, None)
    ]


@pytest.mark.parametrize("section", LAYOUT.sections.values(), ids=lambda one: f"{one.number} {one.feature}")
def test_every_section_survives_a_snapshot_and_a_restore(section, monkeypatch):
    """Apart from what a feature changes on purpose, in `on_restore`."""
    monkeypatch.setattr(machine, "FEATURES", [replace(one, on_restore=None) for one in machine.FEATURES])
    state, loaded = _state(*REQUESTS, time_ms=1000), State()
    records = _records(state.dump(), section)
    assert records, "add a command to REQUESTS that leaves a row in this section"
    loaded.load(state.dump())
    assert records == _records(loaded.dump(), section)
    if section.in_backup and section.is_restored:
        assert records == _records(_restored(b"".join(state.freeze_archive()())).dump(), section)


if __name__ == "__main__":
    current = {
        "requests": {name: wire.encode_request(request).hex() for name, request in REQUESTS.items()},
        "snapshots": {name: data.hex() for name, data in _snapshots().items()},
    }
    PINNED.write_text(json.dumps(current, indent=1) + "\n", "utf-8")

"""Large pieces of work: what one request, one change or one lost node sets in motion."""

import json
import signal
from collections.abc import Iterator
from functools import partial
from itertools import repeat

from bench.harness.dialects import Call
from bench.harness.load import fill, sequential
from bench.harness.watchers import watching
from bench.turns.contents import BIG, SMALL, locks, node_with_services
from bench.turns.rows import Action, Answer, Bench, Scene, turn_of
from raftreg.duties.liveness import LOST
from tests.e2e.cluster import Node, wait_until

MIB = 1 << 20
SNAPSHOT_ENTRIES = 2000
_TIMEOUT_S = 300.0
_WATCHED = "/v1/kv/watched"


def scenes() -> Iterator[tuple[str, Scene]]:
    """All of them, by name, in an order in which each finds what it needs."""
    yield "PUT /v1/kv/large, 512 KiB", _value
    yield "PUT /v1/txn, 512 KiB", _transaction
    yield "PUT /v1/txn, get-tree of all below big/", _tree_by_transaction
    yield "PUT /v1/catalog/register, 4 MiB", _registration
    yield "a change that many watch", _wake
    yield "a session that holds many locks ends", _end_session
    yield "a check fails on which many sessions depend", _fail_check
    yield "a node with many services is deregistered", _deregister
    yield "GET /v1/snapshot", _save
    yield "DELETE half of small/, ?recurse", _delete
    yield "PUT /v1/snapshot", _restore
    yield "all nodes write snapshots of their logs", _write_snapshots
    yield "a lagging follower gets a snapshot", _catch_up
    yield "kill -9 of a node: its services move", _lose_node


def _address(node: Node) -> tuple[str, int]:
    return "127.0.0.1", node.http


def _request(method: str, path: str, body: bytes, leader: Node, _: Node) -> Answer:
    reply = leader.request(method, path, body, timeout_s=_TIMEOUT_S)
    return Answer(str(reply.status), len(reply.body))


def _put(path: str, body: object = b"") -> Action:
    """A PUT at the leader, of bytes or of what is then sent as JSON."""
    return partial(_request, "PUT", path, body if isinstance(body, bytes) else json.dumps(body).encode())


def _value(bench: Bench) -> Action:
    return _put("/v1/kv/large", b"x" * (MIB // 2))


def _transaction(bench: Bench) -> Action:
    """64 values, nearly as large as the limit of such a body allows."""
    operation = {"Verb": "set", "Value": "eHh4" * (MIB // 2 // 64 // 4 - 20)}
    return _put("/v1/txn", [{"KV": operation | {"Key": f"large/{number}"}} for number in range(64)])


def _tree_by_transaction(bench: Bench) -> Action:
    return _put("/v1/txn", [{"KV": {"Verb": "get-tree", "Key": BIG}}])


def _registration(bench: Bench) -> Action:
    """A node with 200 checks that say much."""
    check = {"Name": "a check of the large node", "Status": "passing", "Notes": "x" * (4 * MIB // 200 - 200)}
    checks = [check | {"CheckID": f"check-{number:03d}"} for number in range(200)]
    return _put("/v1/catalog/register", {"Node": "large", "Address": "10.4.0.1", "Checks": checks})


def _wake(bench: Bench) -> Action:
    """All watch the same key at the leader."""
    leader = bench.cluster.leader()
    leader.put(_WATCHED, b"before")
    watchers = bench.afterwards.enter_context(watching(leader.http, bench.sizes.many, _WATCHED))

    def change(leader: Node, _: Node) -> Answer:
        leader.put(_WATCHED, b"after")
        return Answer(f"{len(watchers.answered())} woke")

    return change


def _end_session(bench: Bench) -> Action:
    """Its locks are released."""
    leader = bench.cluster.leader()
    session = leader.put("/v1/session/create").json()["ID"]
    fill(_address(leader), locks("locked/", bench.sizes.many, session))
    return _put(f"/v1/session/destroy/{session}")


def _fail_check(bench: Bench) -> Action:
    """All these sessions end, and half of them hold a lock."""
    leader = bench.cluster.leader()
    node, check = {"Node": "leaned-on", "Address": "10.4.0.2"}, {"CheckID": "alive", "Name": "alive"}
    leader.put("/v1/catalog/register", json.dumps(node | {"Check": check | {"Status": "passing"}}).encode())
    create = Call("PUT", "/v1/session/create", json.dumps({"Node": node["Node"], "NodeChecks": ["alive"]}))
    fill(_address(leader), repeat(create, bench.sizes.sessions))
    holders = [session["ID"] for session in leader.get("/v1/session/node/leaned-on").json()[::2]]
    fill(_address(leader), (Call("PUT", f"/v1/kv/held/{one}?acquire={one}") for one in holders))
    return _put("/v1/catalog/register", node | {"Check": check | {"Status": "critical"}})


def _deregister(bench: Bench) -> Action:
    """A node that is no member of the cluster, with all that is on it."""
    fill(_address(bench.cluster.leader()), node_with_services("full", bench.sizes.many), clients=1)
    return _put("/v1/catalog/deregister", {"Node": "full"})


def _save(bench: Bench) -> Action:
    """The archive is kept, to be restored."""

    def save(leader: Node, _: Node) -> Answer:
        reply = leader.get("/v1/snapshot", timeout_s=_TIMEOUT_S)
        bench.archive = reply.body
        return Answer(str(reply.status), len(reply.body))

    return save


def _restore(bench: Bench) -> Action:
    if not bench.archive:
        bench.archive = bench.cluster.leader().get("/v1/snapshot", timeout_s=_TIMEOUT_S).body
    return _put("/v1/snapshot", bench.archive)


def _delete(bench: Bench) -> Action:
    return partial(_request, "DELETE", f"/v1/kv/{SMALL}a?recurse", b"")


def _snapshot_index(node: Node) -> int:
    return int(node.status()["SnapshotIndex"])


def _write(node: Node) -> None:
    """Some entries for the log, one after the other."""
    sequential(_address(node), Call("PUT", "/v1/kv/log/{k}", "{n}"), SNAPSHOT_ENTRIES // 20)


def _write_snapshots(bench: Bench) -> Action:
    """Small writes, until each node has a newer snapshot on its disk."""
    nodes = bench.cluster.running()

    def write(leader: Node, _: Node) -> Answer:
        before = [_snapshot_index(node) for node in nodes]
        while any(map(int.__eq__, before, map(_snapshot_index, nodes))):
            _write(leader)
        return Answer("written")

    return write


def _catch_up(bench: Bench) -> Action:
    """A follower is paused until the leader has forgotten what it lacks; its turns count from when it goes on."""

    def lag_and_catch_up(leader: Node, follower: Node) -> Answer:
        last = int(follower.status()["LastIndex"])
        follower.signal(signal.SIGSTOP)
        bench.afterwards.callback(follower.signal, signal.SIGCONT)
        while _snapshot_index(leader) <= last:
            _write(leader)
        follower.signal(signal.SIGCONT)
        for node in bench.cluster.running():
            turn_of(node)
        wait_until("it has caught up", lambda: _snapshot_index(follower) > last, _TIMEOUT_S)
        return Answer("caught up")

    return lag_and_catch_up


def _lose_node(bench: Bench) -> Action:
    """A follower, through which a third of the instances is registered."""

    def lose(leader: Node, lost: Node) -> Answer:
        said = leader.said().count(LOST)
        lost.kill()
        bench.afterwards.callback(bench.cluster.start, lost.name)
        # What moves goes before the node is called critical.
        wait_until("the node is missed", lambda: leader.said().count(LOST) > said, _TIMEOUT_S)
        return Answer("moved")

    return lose

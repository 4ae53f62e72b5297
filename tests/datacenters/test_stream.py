"""The replication stream between a state and its copy, without a network."""

import random
from itertools import count

import msgpack
import pytest
from msgspec.structs import replace

from raftreg.datacenters.catalog_copy import CatalogCopy
from raftreg.datacenters.export import CatalogExport
from raftreg.datacenters.frames import CatalogFrame, CatalogUnit, decode_frame, encode_frame, frame_length
from raftreg.model import REGISTERED_AT, Check, Node, Probe, Service
from raftreg.model.acl_rules import PermissionSet, merge, stored_rules
from raftreg.registry.event_buffer import EventBuffer
from raftreg.state import EVERYTHING, State, queries
from raftreg.state.commands import CheckUpdate, Deregister, KVSet, LevelRaise, Register, Rehome, WriteRequest
from raftreg.versions import LEVEL_MAX
from tests.state.restores import restore_commands

NODES, SERVICES = ("n1", "N1", "n2", "private"), ("web", "Web", "db", "secret")
QUERIES = (
    queries.Nodes(),
    queries.ServiceTags(),
    queries.StateChecks("any"),
    queries.ConnectHealth("web"),
    *(kind(name) for kind in (queries.NodeServices, queries.NodeChecks) for name in NODES[1:]),
    *(queries.ServiceHealth(name) for name in SERVICES[1:]),
)


def rights_of(rules):
    return PermissionSet(merge(stored_rules(rules)), allows=True)


LIMITED = rights_of('service "secret" { policy = "deny" } node "private" { policy = "deny" }')


class Origin:
    def __init__(self, partial=True):
        self.time_ms, self.partial = 0, partial
        self.state, self.recent, self._ids = State(), EventBuffer(1), count()
        self.apply(LevelRaise(LEVEL_MAX))

    def apply(self, *commands):
        for command in commands:
            request = WriteRequest(next(self._ids).to_bytes(16), self.state.index, command)
            self.recent.add([self.state.apply(request)], self.time_ms)

    def export(self, copy, rights=None, cluster="c1"):
        return CatalogExport(
            self.state, self.recent, cluster, rights, copy.state.index, copy.epoch or "", self.partial
        )

    def send(self, copy, rights=None, cluster="c1"):
        """Bring the copy up to date, and return the frames."""
        sent = [decode_frame(data[4:]) for data in self.export(copy, rights, cluster).catch_up() if data]
        for frame in sent:
            copy.receive(frame)
        return sent


def new_copy():
    return CatalogCopy(lambda topics: None)


def registration(name, instance="", node="n1", checks=()):
    return Register(node, Node(node, "", "10.0.0.1"), Service(node, instance or name, name), checks)


def random_command(chance):
    pick = chance.choice
    node, instance, check_id = pick(NODES), pick("abcd"), pick("wxyz")
    status = pick(("passing", "critical"))
    extra = pick((None, {"Connect": {"Native": True}}))
    service = Service(
        node, instance, pick(SERVICES), pick((None, ("v1",))), pick(("", "10.1.0.1")), extra=extra
    )
    check = Check(node, check_id, "up", status, service_id=pick((instance, instance, "")))
    record = Node(node, pick(("", "", "1" * 36)), pick(("10.0.0.1", "10.0.0.1", "10.0.0.2")))
    register = Register(node, record, service, (check,), pick((False, True)), pick((False, True)))
    others = (
        Register(node, None, None, (check,)),
        CheckUpdate(node, check_id, status, ""),
        Deregister(node, instance),
        Deregister(node, None, check_id),
        pick((Deregister(node), Rehome(node, pick(NODES)), KVSet("key", b""))),
    )
    return pick((register, register, register, *others))


def records(state, rights=None):
    def may(kind, name):
        return rights is None or rights.level(kind, name)

    def visible(service):
        """A moved instance remembers the node at which it was registered."""
        extra = {
            key: one for key, one in (service.extra or {}).items() if key != REGISTERED_AT or may("node", one)
        }
        return replace(service, extra=extra)

    return [
        (
            host.node,
            [visible(one) for one in host.listed_services if may("service", one.name)],
            [
                one
                for one in host.listed_checks
                if not one.service_id or may("service", host.services[one.service_id].name)
            ],
        )
        for host in state.catalog.all_hosts()
        if may("node", host.node.name)
    ]


class Observer:
    """Checks after each frame that every changed result has a higher index, and that its watchers were woken."""

    def __init__(self):
        self._topics = set()
        self.copy = CatalogCopy(self._topics.update)
        self._seen = None

    def receive(self, data):
        self.copy.receive(decode_frame(data[4:]))
        if self.copy.epoch is not None:
            seen = [query.run(self.copy.state) for query in QUERIES]
            for query, old, new in zip(QUERIES, self._seen or seen, seen, strict=True):
                if new.value != old.value:
                    assert new.index > old.index, query
                    assert self._topics & {EVERYTHING, *query.topics()}, query
            self._seen = seen
        self._topics.clear()


@pytest.mark.parametrize("rights", [None, LIMITED], ids=["all", "limited"])
@pytest.mark.parametrize("partial", [True, False], ids=["partial", "older receiver"])
def test_copy_converges_wherever_the_stream_is_cut(monkeypatch, rights, partial):
    monkeypatch.setattr("raftreg.datacenters.export._CHANGES_BATCH", 5)
    monkeypatch.setattr("raftreg.datacenters.export._FRAME_BYTES", 1500)
    monkeypatch.setattr("raftreg.datacenters.export.UNITS_MAX", 2)
    for seed in range(40):
        chance, origin, observer = random.Random(seed), Origin(partial), Observer()
        copy = observer.copy
        origin.recent.bytes_max = chance.choice((10_000, 10**9))
        for _ in range(12):
            origin.apply(*(random_command(chance) for _ in range(chance.randrange(12))))
            if chance.random() < 0.05:
                origin.apply(*restore_commands(origin.state.dump(), chunk_size=10**6))
            for data in filter(None, origin.export(copy, rights).catch_up()):
                for unit in decode_frame(data[4:]).units if rights else ():
                    names = {unit.node_name, unit.service_name, unit.service and unit.service.name}
                    assert names.isdisjoint({"secret", "private"}), seed
                observer.receive(data)
                if chance.random() < 0.3:
                    origin.apply(random_command(chance))
                if chance.random() < 0.1:
                    break
            copy.interrupt()
            if chance.random() < 0.5:
                for data in filter(None, origin.export(copy, rights).catch_up()):
                    observer.receive(data)
                assert records(copy.state) == records(origin.state, rights), seed
                for query in QUERIES if rights is None else ():
                    copied, own = query.run(copy.state), query.run(origin.state)
                    assert copied.value == own.value, (seed, query)
                    assert copied.index >= own.index or not own.value, (seed, query)


def test_frames_have_at_most_64_units_and_a_command_is_applied_at_once():
    origin, copy = Origin(), new_copy()
    origin.apply(*(registration("web", f"web-{number}") for number in range(150)))
    assert [len(frame.units) for frame in origin.send(copy)] == [0, 64, 64, 23, 0]
    origin.apply(Deregister("n1"))
    left = []
    for data in origin.export(copy).catch_up():
        assert frame_length(data[:4]) == len(data) - 4
        copy.receive(decode_frame(data[4:]))
        left.append(len(queries.ServiceNodes("web").run(copy.state).value))
    assert left == [150, 150, 0, 0]


def test_options_of_probes_and_keys_are_not_sent():
    origin, copy = Origin(), new_copy()
    probe = Probe("http", interval_s=5, options={"Header": {"Authorization": ["hunter2"]}})
    check = Check("n1", "c", "up", service_id="web", probe=probe)
    for status in ("passing", "critical"):
        origin.apply(registration("web", checks=(replace(check, status=status),)), KVSet("a", b"hunter2"))
        assert "hunter2" not in repr(origin.send(copy))
        assert copy.state.catalog.host("n1").checks["c"].probe == Probe("http", interval_s=5)


def test_only_another_cluster_a_restore_or_other_rules_force_a_full_copy():
    origin, copy = Origin(), new_copy()

    def is_full(*arguments):
        return origin.send(copy, *arguments)[0].kind == "begin"

    origin.apply(registration("web"), registration("secret"))
    assert [is_full(LIMITED), is_full(LIMITED)] == [True, False]
    unrelated = (
        'key "a" { policy = "read" } node "private" { policy = "deny" } service "secret" { policy = "deny" }'
    )
    assert not is_full(rights_of(unrelated))
    origin.apply(KVSet("stands for the change of a policy", b""))
    hidden = queries.ServiceTags().run(copy.state)
    assert is_full(None)
    assert queries.ServiceTags().run(copy.state).index > hidden.index
    origin.apply(*restore_commands(origin.state.dump()))
    assert [is_full(), is_full(), is_full(None, "c2")] == [True, False, True]


@pytest.mark.parametrize("writes", [0, 1, 5])
def test_a_cluster_that_restarts_from_older_files_is_copied_again(writes):
    """It has the same ID, and may have reached the copy's index with other changes."""
    origin, replica, older, copy = Origin(), Origin(), Origin(), new_copy()
    for one in (origin, replica, older):
        one.apply(registration("web"))
    for one in (origin, replica):
        one.apply(registration("lost"))
    origin.send(copy)
    assert [frame.kind for frame in replica.send(copy)] == ["complete"]
    older.time_ms = 1
    older.apply(*(registration(f"new-{number}") for number in range(writes)))
    older.send(copy)
    assert records(copy.state) == records(older.state)


def test_a_copy_has_no_index_by_id():
    origin, copy = Origin(), new_copy()
    origin.apply(registration("web"))
    origin.send(copy)
    assert [bool(one.state.catalog.service_nodes.of("web")) for one in (origin, copy)] == [True, False]


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"", "malformed"),
        (b"\xc1", "malformed"),
        (msgpack.packb([1, ["complete"]]), "malformed frame"),
        (msgpack.packb([1, ["other", 0, [], [0, 0, 0], [0, 0], ""]]), "kind"),
        (msgpack.packb([2, {}]), "version 2.*upgrade"),
        (encode_frame(CatalogFrame("begin", counters=()))[4:], "contradict"),
        (
            encode_frame(CatalogFrame("rows", 0, (CatalogUnit(1, "a", node=Node("b", "", "")),)))[4:],
            "contradict",
        ),
    ],
)
def test_malformed_frames_are_rejected(body, reason):
    with pytest.raises(ValueError, match=reason):
        decode_frame(body)


def test_frames_out_of_order_change_nothing():
    origin, copy = Origin(), new_copy()
    with pytest.raises(ValueError, match="does not begin"):
        copy.receive(CatalogFrame("complete", 5))
    origin.apply(registration("web"))
    origin.send(copy)
    for frame in (CatalogFrame("changes", 9, (CatalogUnit(2, "n1"),)), CatalogFrame("complete", 1)):
        with pytest.raises(ValueError, match="do not rise"):
            copy.receive(frame)
    assert records(copy.state) == records(origin.state)
